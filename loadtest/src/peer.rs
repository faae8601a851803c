//! The lock implementations to compare, called peers: lockd, and the common ways to take locks
//! without it.

pub mod clients;
pub mod servers;
pub mod version;

use std::sync::LazyLock;

use clap::ValueEnum;
use clap::builder::PossibleValue;
use lockd_harness::keeper::Kept;
use lockd_harness::names::Named as _;
use serde::Serialize;

/// A lock implementation to compare. The variants are in the order in which they are compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Peer {
    /// A lockd cell of three nodes.
    Lockd,
    /// The same cell, with a signed ticket for each grant.
    LockdTickets,
    /// The same cell, with the client library's defaults: tickets, and a thread for each
    /// connection.
    LockdDefaults,
    /// Locks built from a lease, a transaction and watches, in three nodes of etcd.
    Etcd,
    /// A lock as one ephemeral node that all clients watch, in three servers of ZooKeeper.
    ZookeeperHerd,
    /// A lock as sequential ephemeral ZooKeeper nodes, each of which is watched by the next waiter.
    ZookeeperCurator,
    /// `SET NX PX` in a Redis server that keeps nothing on disk.
    Redis,
    /// `SET NX PX` in a Redis server that syncs its append-only file every second.
    RedisEverysec,
    /// `SET NX PX` in a Redis server that syncs its append-only file before it answers.
    RedisAlways,
    /// A Redis lock taken with `SETNX`, then `EXPIRE`.
    RedisSetnxExpire,
    /// A Redis lock taken with `SETNX` of an expiry time, and with `GETSET` when that time has
    /// passed.
    RedisGetset,
    /// Redlock over five Redis servers.
    Redlock,
    /// PostgreSQL's advisory locks (`pg_advisory_lock`).
    PostgresAdvisory,
    /// `SELECT ... FOR UPDATE` in PostgreSQL.
    PostgresForUpdate,
    /// MariaDB's named locks (`GET_LOCK`).
    MariadbGetLock,
    /// A lock as a row that the holder has inserted in MariaDB.
    MariadbInsert,
    /// `SELECT ... FOR UPDATE` in MariaDB.
    MariadbForUpdate,
    /// A faulty lock service that grants locks that are already held, to prove that the safety
    /// checker notices.
    #[value(hide = true)]
    Liar,
}

/// One value of the `--peers` flag, which selects the lock implementations to compare.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Chosen {
    All,
    One(Peer),
}

/// The servers in which a compared lock implementation stores its locks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Service {
    /// A lockd cell, addressed by its `client.toml`.
    Cell,
    /// Third-party servers, addressed by their URLs.
    Kept(Kept),
}

impl Peer {
    /// Returns all lock implementations except the deliberately faulty one and lockd's variants,
    /// lockd first.
    #[must_use]
    pub fn all() -> &'static [Peer] {
        static ALL: LazyLock<Vec<Peer>> = LazyLock::new(|| {
            let peers = Peer::value_variants().iter().copied();
            (peers.filter(|&it| it != Peer::Liar && !it.is_variant_of_lockd())).collect()
        });
        &ALL
    }

    /// Returns whether this is lockd with other client settings, which only change its cost.
    #[must_use]
    pub fn is_variant_of_lockd(self) -> bool {
        matches!(self, Peer::LockdTickets | Peer::LockdDefaults)
    }

    /// Returns the service in which this lock implementation stores its locks.
    #[must_use]
    pub fn service(self) -> Service {
        match self {
            Peer::Lockd | Peer::LockdTickets | Peer::LockdDefaults => Service::Cell,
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
            Peer::Lockd
            | Peer::LockdTickets
            | Peer::LockdDefaults
            | Peer::Etcd
            | Peer::ZookeeperHerd
            | Peer::ZookeeperCurator => "2 of 3 disks",
            Peer::RedisAlways | Peer::MariadbInsert => "1 disk",
            Peer::RedisEverysec => "memory, in 1 s 1 disk",
            Peer::Redlock => "3 of 5 memories",
            Peer::PostgresAdvisory | Peer::MariadbGetLock => "memory, a connection",
            Peer::PostgresForUpdate | Peer::MariadbForUpdate => "memory, a transaction",
            Peer::Redis | Peer::RedisSetnxExpire | Peer::RedisGetset | Peer::Liar => "memory",
        }
    }

    /// Returns whether grants have a rising number that the safety checker can verify.
    #[must_use]
    pub fn has_tokens(self) -> bool {
        matches!(
            self.service(),
            Service::Cell | Service::Kept(Kept::Etcd | Kept::Zookeeper)
        )
    }

    /// Returns whether this lock implementation's driver supports renewed sessions and watches.
    #[must_use]
    pub fn has_sessions(self) -> bool {
        // The lock implementations with sessions are exactly those with tokens.
        self.has_tokens()
    }

    /// Returns whether concurrent tasks can take locks in one session.
    #[must_use]
    pub fn shares_sessions(self) -> bool {
        self.service() == Service::Cell
            || matches!(
                self,
                Peer::Etcd | Peer::ZookeeperHerd | Peer::ZookeeperCurator
            )
    }

    /// Returns whether several clients can share a connection. In the other lock implementations,
    /// the connection is the session or holds the lock.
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
    /// Returns whether the servers run on a JVM, which is slow until it has compiled their code.
    #[must_use]
    pub fn runs_on_jvm(self) -> bool {
        self == Service::Kept(Kept::Zookeeper)
    }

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
            if !value.is_hide_set() && !peer.is_variant_of_lockd() {
                offered.push(*peer);
            }
        }
        assert_eq!(offered, Peer::all());
        assert_eq!(Peer::all()[0], Peer::Lockd);
    }
}
