//! A connection as the job's driver would open it, to either kind of server. Every step has a
//! timeout, and no statement writes.

use std::collections::BTreeSet;

use gateway_core::config::Endpoint;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};

use super::answer::{Error, ErrorKind, Server};
use super::url::{Dialect, JobUrl};
use super::{mysql, postgres};
use crate::cli::verify::limits::{VERIFY_RETRY_PAUSE, VERIFY_STEP_TIMEOUT};

pub(super) enum Connection {
    Postgres(postgres::Connection),
    Mysql(mysql::Connection),
}

impl Connection {
    /// Logs in with `prefix` in front of the URL's user.
    pub(super) async fn open(
        url: &JobUrl,
        at: &Endpoint,
        prefix: &str,
    ) -> Result<Connection, Error> {
        let (user, begun) = (format!("{prefix}{}", url.user), Instant::now());
        loop {
            let opening = Box::pin(async {
                Ok(match url.dialect {
                    Dialect::Postgres => {
                        Connection::Postgres(postgres::open(url, at, &user).await?)
                    }
                    Dialect::Mysql => Connection::Mysql(mysql::open(url, at, &user).await?),
                })
            });
            let opened = in_time(opening).await;
            // The server may still count the previous step's connection.
            let is_at_limit = matches!(&opened, Err(error) if error.kind == ErrorKind::AtLimit);
            if !is_at_limit || begun.elapsed() > VERIFY_STEP_TIMEOUT {
                return opened;
            }
            sleep(VERIFY_RETRY_PAUSE).await;
        }
    }

    /// Reads a system table. A stale connection may still answer a query that uses no table.
    pub(super) async fn query(&mut self) -> Result<(), Error> {
        match self {
            Connection::Postgres(connection) => in_time(connection.query()).await,
            Connection::Mysql(connection) => in_time(connection.query()).await,
        }
    }

    pub(super) async fn server(&mut self) -> Result<Server, Error> {
        match self {
            Connection::Postgres(connection) => in_time(connection.server()).await,
            Connection::Mysql(connection) => in_time(connection.server()).await,
        }
    }

    /// Returns the needs of the job's driver that a successful login does not reveal.
    pub(super) async fn advice(&mut self, url: &JobUrl) -> Result<Option<String>, Error> {
        match self {
            Connection::Postgres(_) => Ok(None),
            Connection::Mysql(connection) => in_time(connection.advice(url)).await,
        }
    }

    pub(super) async fn close(self) {
        // A connection that does not close in time is dropped.
        let _ = match self {
            Connection::Postgres(it) => timeout(VERIFY_STEP_TIMEOUT, it.close()).await,
            Connection::Mysql(it) => timeout(VERIFY_STEP_TIMEOUT, Box::pin(it.close())).await,
        };
    }
}

/// Returns the warnings on a gateway's certificates, if the URL verifies them.
pub(super) async fn expiries(url: &JobUrl, at: &Endpoint) -> Vec<String> {
    let warnings = match url.dialect {
        _ if at.host.starts_with('/') => return Vec::new(),
        Dialect::Postgres => Box::pin(postgres::expiries(url, at)).await,
        Dialect::Mysql => Box::pin(mysql::expiries(url, at)).await,
    };
    let unknown = |error| {
        vec![format!(
            "cannot tell when the certificate at {at} expires: {error}"
        )]
    };
    warnings.unwrap_or_else(unknown)
}

/// Returns an endpoint for each address of a host that has several, and otherwise the host itself.
pub(super) async fn resolve(host: &Endpoint) -> Vec<Endpoint> {
    let mut addresses = BTreeSet::new();
    if host.address.is_none() && !host.host.starts_with('/') {
        let lookup = tokio::net::lookup_host((host.host.as_str(), host.port));
        // The login reports a name that cannot be resolved.
        if let Ok(Ok(found)) = timeout(VERIFY_STEP_TIMEOUT, lookup).await {
            addresses.extend(found.map(|it| Some(it.ip())));
        }
    }
    if addresses.len() < 2 {
        return vec![host.clone()];
    }
    let at = |address| Endpoint {
        address,
        ..host.clone()
    };
    addresses.into_iter().map(at).collect()
}

/// Whether the endpoint is a loopback address on which nothing listens. On another machine, a
/// refused connection may mean only that an unchecked server is down.
pub(super) async fn is_vacant_loopback(endpoint: &Endpoint) -> bool {
    let Some(address) = endpoint.address.filter(|it| it.is_loopback()) else {
        return false;
    };
    let connecting = TcpStream::connect((address, endpoint.port));
    matches!(timeout(VERIFY_STEP_TIMEOUT, connecting).await, Ok(Err(_)))
}

async fn in_time<T>(step: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
    let outcome = timeout(VERIFY_STEP_TIMEOUT, step).await;
    outcome.unwrap_or_else(|_| {
        let message = format!("no answer within {} s", VERIFY_STEP_TIMEOUT.as_secs());
        Err(Error::new(ErrorKind::Other, message))
    })
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn a_loopback_address_is_vacant_only_without_a_listener() {
        let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let listening = silent.local_addr().unwrap();
        // A client's port has no listener, and no other test can take it.
        let client = TcpStream::connect(listening).await.unwrap();
        for (at, is_vacant) in [(listening, false), (client.local_addr().unwrap(), true)] {
            let mut endpoint = Endpoint::new("localhost", at.port());
            endpoint.address = Some(at.ip());
            assert_eq!(is_vacant_loopback(&endpoint).await, is_vacant);
        }
    }
}
