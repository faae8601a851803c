//! Locks in etcd, as its Go package `concurrency` and `etcdctl lock` take them: each client has a
//! key under the lock's name, and the key that was created first holds the lock. The revision at
//! which it was created is the token: it rises from holder to holder.
//!
//! Nothing is signed here, so etcd must confirm each presented ticket. Beyond that, the fence makes
//! the same queries as to a lockd cell. All reads are linearizable, which is etcd's default.

mod connections;
mod hold;
mod link;
mod ticket;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use lockd_fence::refusal::Refusal;
use lockd_fence::set::VerifiedTicket;
use lockd_protocol::types::{LockName, Token};
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer};
use serde_json::{Value, json};
use tokio::sync::Semaphore;

use self::link::Link;
use self::ticket::Ticket;
use super::{Answer, Cell, CellError, OwnLock, Witness};
use crate::config::LockServers;
use crate::limits::ETCD_LOCKS_ASKED_MAX;
use crate::net::tls::TlsError;

/// A lock that no client takes. The gateway queries it to learn etcd's revision.
const NO_LOCK: &str = "lockd/gateway";

/// An etcd cluster. Clones share its login, its connections and its highest known revision.
#[derive(Clone)]
pub struct EtcdCell(Arc<Shared>);

struct Shared {
    link: Link,
    /// The highest revision that the cluster has reported.
    newest: AtomicU64,
    /// Limits the concurrent etcd queries made on behalf of clients. Requests for the gateway's own
    /// lock bypass the limit.
    places: Semaphore,
}

/// The result of a range query, at one revision of the store.
#[derive(Deserialize)]
struct Found {
    header: Header,
    #[serde(default)]
    kvs: Vec<Key>,
}

#[derive(Deserialize)]
struct Header {
    #[serde(deserialize_with = "number")]
    revision: u64,
}

#[derive(Deserialize)]
struct Key {
    /// The etcd key, encoded in base64.
    key: String,
    #[serde(deserialize_with = "number")]
    create_revision: u64,
}

/// JSON has no numbers of 64 bits, so etcd writes text.
fn number<'de, D: Deserializer<'de>>(json: D) -> Result<u64, D::Error> {
    String::deserialize(json)?.parse().map_err(D::Error::custom)
}

fn encoded(key: &str) -> String {
    STANDARD.encode(key)
}

impl EtcdCell {
    /// Builds a client without connecting. Must be called in the runtime that will use it.
    ///
    /// # Errors
    /// [`TlsError`] names the file that cannot be used.
    pub fn new(config: &LockServers) -> Result<EtcdCell, TlsError> {
        Ok(EtcdCell(Arc::new(Shared {
            link: Link::new(config)?,
            newest: AtomicU64::new(0),
            places: Semaphore::new(ETCD_LOCKS_ASKED_MAX),
        })))
    }

    /// Finds the key that holds this lock, if any. As in `concurrency.Mutex`, every key that begins
    /// with the lock's name and a slash counts.
    async fn first(&self, lock: &LockName) -> Result<Found, CellError> {
        self.find(&json!({
            "key": encoded(&format!("{lock}/")),
            // End the key range at '0', the character after '/', so that it covers all keys under
            // the lock's name.
            "range_end": encoded(&format!("{lock}0")),
            "sort_target": "CREATE",
            "sort_order": "ASCEND",
            "limit": "1",
            "keys_only": true,
        }))
        .await
    }

    /// Reads keys. An etcd that was rolled back is not trusted: it may reuse revisions.
    async fn find(&self, question: &Value) -> Result<Found, CellError> {
        let before = self.0.newest.load(Ordering::SeqCst);
        let found: Found = self.ask("kv/range", question).await?;
        let now = found.header.revision;
        if now < before {
            return Err(CellError(format!(
                "etcd's revision went back from {before} to {now}, so tokens could repeat: restore \
                 it with --bump-revision, or else see docs/gateway/etcd.md"
            )));
        }
        self.0.newest.fetch_max(now, Ordering::SeqCst);
        Ok(found)
    }

    async fn ask<A: DeserializeOwned>(&self, path: &str, question: &Value) -> Result<A, CellError> {
        self.0.link.ask(path, question).await
    }
}

impl Witness for EtcdCell {
    fn name(&self) -> &'static str {
        "etcd"
    }

    fn confirm<'a>(&'a self, ticket: &'a str) -> Answer<'a, VerifiedTicket, Refusal> {
        Box::pin(async move {
            let _place = self.0.places.acquire().await;
            let failed = |error: CellError| Refusal::Unavailable(error.to_string());
            let ticket = Ticket::parse(ticket).map_err(Refusal::BadTicket)?;
            let key = encoded(&ticket.key);
            let first = self.first(&ticket.presented.lock).await.map_err(failed)?;
            let (first, presented) = (first.kvs.first(), &ticket.presented);
            if first.is_some_and(|at| at.key == key && at.create_revision == presented.token.0) {
                return Ok(ticket.presented);
            }
            let found = self.find(&json!({ "key": key, "keys_only": true })).await;
            let found = found.map_err(failed)?.kvs;
            Err(ticket.refusal(found.first().map(|key| key.create_revision)))
        })
    }
}

impl Cell for EtcdCell {
    fn grants<'a>(&'a self, lock: &'a LockName, token: Token) -> Answer<'a, bool> {
        Box::pin(async move {
            let _place = self.0.places.acquire().await;
            let first = self.first(lock).await?.kvs;
            Ok(first
                .first()
                .is_some_and(|key| key.create_revision == token.0))
        })
    }

    /// Returns etcd's next revision, which is above the token of every lock granted so far.
    fn draw(&self) -> Answer<'_, Token> {
        Box::pin(async move {
            let lock = LockName::new(NO_LOCK).map_err(|error| CellError(error.to_string()))?;
            Ok(Token(self.first(&lock).await?.header.revision + 1))
        })
    }

    fn hold<'a>(&'a self, lock: &'a LockName) -> Answer<'a, Box<dyn OwnLock>> {
        Box::pin(hold::hold(self.clone(), lock))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use hyper::header::HeaderValue;
    use tokio::net::TcpListener;
    use tokio::task::JoinSet;

    use super::*;
    use crate::config::HttpUrl;

    #[tokio::test]
    async fn concurrent_ticket_queries_are_limited() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let member = HttpUrl {
            host: "127.0.0.1".into(),
            port: listener.local_addr().unwrap().port(),
            authority: HeaderValue::from_static("etcd"),
            encrypted: false,
        };
        let config = LockServers {
            endpoints: vec![member],
            ca: None,
            certificate: None,
            credentials: None,
        };
        let etcd = EtcdCell::new(&config).unwrap();
        let mut asking = JoinSet::new();
        for _ in 0..=ETCD_LOCKS_ASKED_MAX {
            let etcd = etcd.clone();
            asking.spawn(async move { etcd.confirm("etcd:a/1f:1").await });
        }
        let mut asked = Vec::new();
        for _ in 0..ETCD_LOCKS_ASKED_MAX {
            asked.push(listener.accept().await.unwrap());
        }
        let further = tokio::time::timeout(Duration::from_millis(100), listener.accept());
        assert!(further.await.is_err(), "all are asked about at once");
        // Closing one connection fails its query, so a query that waited at the concurrency limit
        // can start.
        asked.pop();
        listener.accept().await.unwrap();
    }
}
