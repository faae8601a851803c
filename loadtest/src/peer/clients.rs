//! Connects the benchmark clients of any of the compared lock services.

use std::path::Path;
use std::time::Duration;

use lockd_client::{Background, Transport};

use super::Peer;
use crate::driver::etcd::EtcdDriver;
use crate::driver::lockd::{LockdDriver, LockdOptions};
use crate::driver::mariadb::{self, MariadbDriver};
use crate::driver::postgres::{self, PostgresDriver};
use crate::driver::redis::{self, RedisDriver};
use crate::driver::redlock::RedlockDriver;
use crate::driver::zookeeper::{self, ZookeeperDriver};
use crate::driver::{AnyDriver, DriverError, Start};

/// The settings of a group of clients.
#[derive(Clone, Copy, Debug)]
pub struct Clients<'a> {
    pub peer: Peer,
    /// Server URLs; for lockd, the path of the cell's `client.toml`.
    pub urls: &'a [String],
    /// The cluster member that each client first connects to.
    pub start: Start,
    pub count: usize,
    /// The number of connections, if the lock service's clients [can share
    /// them](Peer::shares_connections).
    pub connections: usize,
    /// TTL of sessions or locks.
    pub ttl: Duration,
    /// Whether to request a ticket with each grant.
    pub tickets: bool,
    /// The transport (QUIC or TCP) over which the benchmark's lockd clients connect.
    pub transport: Transport,
}

impl Clients<'_> {
    /// Connects all clients as tasks that share one connection and one session.
    ///
    /// # Errors
    /// [`DriverError`], also if the lock service [has no sessions](Peer::shares_sessions).
    pub async fn connect_with_one_session(self) -> Result<Vec<AnyDriver>, DriverError> {
        let first = Clients { count: 1, ..self };
        match first.connect().await?.pop() {
            Some(AnyDriver::Lockd(driver)) => any(Ok(vec![driver; self.count])),
            Some(AnyDriver::Etcd(driver)) => any(Ok(vec![driver; self.count])),
            Some(AnyDriver::Zookeeper(driver)) => any(Ok(vec![driver; self.count])),
            _ => Err(DriverError::new(
                "this service's clients cannot share a session",
            )),
        }
    }

    /// Connects all clients.
    ///
    /// # Errors
    /// The [`DriverError`] of the first client that cannot connect.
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
            Peer::Lockd | Peer::LockdTickets | Peer::LockdDefaults => {
                let options = LockdOptions {
                    clients: count,
                    connections,
                    ttl,
                    tickets: self.tickets,
                    transport: Some(self.transport),
                    background: match peer {
                        Peer::LockdDefaults => Background::default(),
                        // The clients share one thread, as those of the other services do.
                        _ => Background::CallersRuntime,
                    },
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
