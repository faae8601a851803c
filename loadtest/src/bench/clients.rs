//! Clients of any peer, made in one place.

use std::path::Path;
use std::time::Duration;

use super::peer::Peer;
use crate::driver::etcd::EtcdDriver;
use crate::driver::lockd::{LockdDriver, LockdOptions};
use crate::driver::mariadb::{self, MariadbDriver};
use crate::driver::postgres::{self, PostgresDriver};
use crate::driver::redis::{self, RedisDriver};
use crate::driver::redlock::RedlockDriver;
use crate::driver::zookeeper::{self, ZookeeperDriver};
use crate::driver::{AnyDriver, DriverError, Start};

/// Which clients are wanted.
#[derive(Clone, Copy, Debug)]
pub struct Clients<'a> {
    pub peer: Peer,
    /// Where its servers are; of lockd, the cell's `client.toml`.
    pub urls: &'a [String],
    /// To which member of a cluster they connect at first.
    pub start: Start,
    pub count: usize,
    /// Connections that they share, where [they can](Peer::shares_connections).
    pub connections: usize,
    /// TTL of sessions or locks.
    pub ttl: Duration,
    /// Whether grants are to come with their tickets.
    pub tickets: bool,
}

impl Clients<'_> {
    /// Connects them.
    ///
    /// # Errors
    /// [`DriverError`] of the first that cannot.
    pub async fn connect(self) -> Result<Vec<AnyDriver>, DriverError> {
        let Clients {
            peer,
            urls,
            start,
            count,
            connections,
            ttl,
            ..
        } = self;
        let first = urls.first().map_or("", String::as_str);
        match peer {
            Peer::Lockd => {
                let options = LockdOptions {
                    clients: count,
                    connections,
                    ttl,
                    tickets: self.tickets,
                };
                let clients = LockdDriver::connect_all(Path::new(first), options).await;
                any(clients
                    .map_err(|e| DriverError::new(format!("cannot connect to the cell: {e}"))))
            }
            Peer::Etcd => any(EtcdDriver::connect_all(urls, start, count, connections, ttl).await),
            Peer::ZookeeperHerd | Peer::ZookeeperCurator => {
                let scheme = match peer {
                    Peer::ZookeeperHerd => zookeeper::Scheme::Herd,
                    _ => zookeeper::Scheme::Curator,
                };
                any(ZookeeperDriver::connect_all(urls, start, scheme, count, ttl).await)
            }
            Peer::Redlock => any(RedlockDriver::connect_all(urls, count, connections, ttl).await),
            Peer::PostgresAdvisory | Peer::PostgresForUpdate => {
                let scheme = match peer {
                    Peer::PostgresAdvisory => postgres::Scheme::Advisory,
                    _ => postgres::Scheme::ForUpdate,
                };
                any(PostgresDriver::connect_all(first, scheme, count).await)
            }
            Peer::MariadbGetLock | Peer::MariadbInsert | Peer::MariadbForUpdate => {
                let scheme = match peer {
                    Peer::MariadbGetLock => mariadb::Scheme::GetLock,
                    Peer::MariadbInsert => mariadb::Scheme::Insert,
                    _ => mariadb::Scheme::ForUpdate,
                };
                any(MariadbDriver::connect_all(first, scheme, count).await)
            }
            Peer::Redis
            | Peer::RedisEverysec
            | Peer::RedisAlways
            | Peer::RedisSetnxExpire
            | Peer::RedisGetset
            | Peer::Liar => {
                let scheme = match peer {
                    Peer::RedisSetnxExpire => redis::Scheme::SetnxExpire,
                    Peer::RedisGetset => redis::Scheme::Getset,
                    Peer::Liar => redis::Scheme::Liar,
                    _ => redis::Scheme::SetNxPx,
                };
                any(RedisDriver::connect_all(first, scheme, count, connections, ttl).await)
            }
        }
    }
}

fn any<D: Into<AnyDriver>>(
    clients: Result<Vec<D>, DriverError>,
) -> Result<Vec<AnyDriver>, DriverError> {
    Ok(clients?.into_iter().map(Into::into).collect())
}
