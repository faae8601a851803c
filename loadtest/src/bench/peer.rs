//! The peers to compare: lockd, and the common ways to take locks without it.

use std::sync::LazyLock;

use clap::ValueEnum;
use clap::builder::PossibleValue;
use lockd_demo::keeper::Kept;
use lockd_demo::names::Named as _;
use serde::Serialize;

/// A way of taking a lock, in the order in which they are compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Peer {
    /// A cell of three nodes.
    Lockd,
    /// A lease, a transaction and watches in three nodes of etcd.
    Etcd,
    /// One ephemeral node that all clients watch, in three servers of ZooKeeper.
    ZookeeperHerd,
    /// Sequential ephemeral nodes, each of which is watched by the next.
    ZookeeperCurator,
    /// `SET NX PX` in a Redis server that keeps nothing on disk.
    Redis,
    /// The same in one that syncs its append-only file every second.
    RedisEverysec,
    /// The same in one that syncs its append-only file before it answers.
    RedisAlways,
    /// `SETNX`, then `EXPIRE`.
    RedisSetnxExpire,
    /// `SETNX` of a time, and `GETSET` when it has passed.
    RedisGetset,
    /// Redlock over five Redis servers.
    Redlock,
    /// `pg_advisory_lock`.
    PostgresAdvisory,
    /// `SELECT ... FOR UPDATE` in PostgreSQL.
    PostgresForUpdate,
    /// `GET_LOCK`.
    MariadbGetLock,
    /// A row that the holder has inserted.
    MariadbInsert,
    /// `SELECT ... FOR UPDATE` in MariaDB.
    MariadbForUpdate,
    /// Grants what is held, to prove that the oracle sees it.
    #[value(hide = true)]
    Liar,
}

/// A value of `--peers`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Chosen {
    All,
    One(Peer),
}

/// The servers that store a peer's locks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Service {
    /// A cell, by its `client.toml`.
    Cell,
    /// Servers of another project, by their URLs.
    Kept(Kept),
}

impl Peer {
    /// Returns all peers except the liar, lockd first.
    #[must_use]
    pub fn all() -> &'static [Peer] {
        Peer::value_variants()
            .split_last()
            .map_or(&[], |(_, all)| all)
    }

    /// Returns the service that stores this peer's locks.
    #[must_use]
    pub fn service(self) -> Service {
        match self {
            Peer::Lockd => Service::Cell,
            Peer::Redis | Peer::RedisSetnxExpire | Peer::RedisGetset | Peer::Liar => {
                Service::Kept(Kept::Redis)
            }
            Peer::RedisEverysec => Service::Kept(Kept::RedisEverysec),
            Peer::RedisAlways => Service::Kept(Kept::RedisAlways),
            Peer::Redlock => Service::Kept(Kept::Redlock),
            Peer::PostgresAdvisory | Peer::PostgresForUpdate => Service::Kept(Kept::Postgres),
            Peer::MariadbGetLock | Peer::MariadbInsert | Peer::MariadbForUpdate => {
                Service::Kept(Kept::Mariadb)
            }
            Peer::Etcd => Service::Kept(Kept::Etcd),
            Peer::ZookeeperHerd | Peer::ZookeeperCurator => Service::Kept(Kept::Zookeeper),
        }
    }

    /// Describes where a grant is stored by the time its holder receives it.
    #[must_use]
    pub fn grant_is_in(self) -> &'static str {
        match self {
            Peer::Lockd | Peer::Etcd | Peer::ZookeeperHerd | Peer::ZookeeperCurator => {
                "2 of 3 disks"
            }
            Peer::RedisAlways | Peer::MariadbInsert => "1 disk",
            Peer::RedisEverysec => "memory, in 1 s 1 disk",
            Peer::Redlock => "3 of 5 memories",
            Peer::PostgresAdvisory | Peer::MariadbGetLock => "memory, a connection",
            Peer::PostgresForUpdate | Peer::MariadbForUpdate => "memory, a transaction",
            Peer::Redis | Peer::RedisSetnxExpire | Peer::RedisGetset | Peer::Liar => "memory",
        }
    }

    /// Returns whether grants carry a rising number that the oracle can check.
    #[must_use]
    pub fn has_tokens(self) -> bool {
        matches!(
            self,
            Peer::Lockd | Peer::Etcd | Peer::ZookeeperHerd | Peer::ZookeeperCurator
        )
    }

    /// Returns whether the peer's driver supports renewed sessions and watches.
    #[must_use]
    pub fn has_sessions(self) -> bool {
        // These peers' tokens come from their sessions, so the two sets are equal.
        self.has_tokens()
    }

    /// Returns whether several clients can share a connection. For the other peers, the connection
    /// is the session or holds the lock.
    #[must_use]
    pub fn shares_connections(self) -> bool {
        !matches!(
            self,
            Peer::ZookeeperHerd
                | Peer::ZookeeperCurator
                | Peer::PostgresAdvisory
                | Peer::PostgresForUpdate
                | Peer::MariadbGetLock
                | Peer::MariadbInsert
                | Peer::MariadbForUpdate
        )
    }
}

impl ValueEnum for Chosen {
    fn value_variants<'a>() -> &'a [Chosen] {
        static CHOICES: LazyLock<Vec<Chosen>> = LazyLock::new(|| {
            let peers = Peer::value_variants().iter().copied().map(Chosen::One);
            [Chosen::All].into_iter().chain(peers).collect()
        });
        &CHOICES
    }

    fn to_possible_value(&self) -> Option<PossibleValue> {
        match self {
            Chosen::All => Some(PossibleValue::new("all")),
            Chosen::One(peer) => {
                let value = peer.to_possible_value()?;
                Some(value.help(None::<&'static str>))
            }
        }
    }
}

impl Service {
    /// Returns the service's name, as used on the command line.
    #[must_use]
    pub fn name(self) -> String {
        match self {
            Service::Cell => "lockd".to_owned(),
            Service::Kept(kept) => kept.name(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_peer_but_the_liar_is_offered_by_its_name() {
        let mut offered = Vec::new();
        for peer in Peer::value_variants() {
            let value = peer.to_possible_value().unwrap();
            assert_eq!(Peer::from_str(value.get_name(), false), Ok(*peer));
            if !value.is_hide_set() {
                offered.push(*peer);
            }
        }
        assert_eq!(offered, Peer::all());
        assert_eq!(Peer::all()[0], Peer::Lockd);
    }
}
