//! The gateway's own entry in the queue of an etcd lock. It is created as `concurrency.Mutex` does
//! it: as a key that is deleted when its lease ends.

use std::time::Duration;

use lockd_client::{Time, now};
use lockd_protocol::types::{LockName, Token};
use serde::Deserialize;
use serde_json::json;

use super::{EtcdCell, encoded, number};
use crate::limits::ACTIVE_TTL;
use crate::lock_service::place::{self, QueuePlace};
use crate::lock_service::{CellError, OwnLock};

/// The gateway's etcd key under a lock's name, which exists as long as its lease is renewed.
struct OwnKey {
    etcd: EtcdCell,
    lock: LockName,
    lease: u64,
    /// The etcd key, encoded in base64.
    key: String,
}

#[derive(Deserialize)]
struct Granted {
    #[serde(rename = "ID", deserialize_with = "number")]
    lease: u64,
    #[serde(rename = "TTL", deserialize_with = "number")]
    seconds: u64,
}

/// One message of etcd's lease keep-alive stream. The gateway requests one at a time.
#[derive(Deserialize)]
struct Renewed {
    result: Renewal,
}

#[derive(Deserialize)]
struct Renewal {
    /// The lease's remaining TTL, or zero if the lease has expired.
    #[serde(rename = "TTL", default, deserialize_with = "number")]
    seconds: u64,
}

/// Waits for the lock for as long as it takes.
pub(super) async fn hold(etcd: EtcdCell, lock: &LockName) -> Result<Box<dyn OwnLock>, CellError> {
    let asked = now();
    let question = json!({ "TTL": ACTIVE_TTL.as_secs().to_string() });
    let granted: Granted = etcd.ask("lease/grant", &question).await?;
    let lease = granted.lease;
    let place = OwnKey {
        etcd,
        lock: lock.clone(),
        lease,
        key: encoded(&format!("{lock}/{lease:x}")),
    };
    // The key is unique to the new lease, so a retried put is harmless.
    let question = json!({ "key": place.key, "lease": lease.to_string() });
    let _: serde::de::IgnoredAny = place.etcd.ask("kv/put", &question).await?;
    place::hold(place, end(asked, granted.seconds)).await
}

impl QueuePlace for OwnKey {
    const LATE: &'static str = "the gateway's lease in etcd was not renewed in time";
    const GONE: &'static str = "the gateway's key in etcd is not there any more";

    /// If the gateway's key is first in the lock's queue, returns etcd's next revision, which is
    /// above every token granted so far.
    async fn is_first(&self) -> Result<Option<Token>, CellError> {
        let found = self.etcd.first(&self.lock).await?;
        let is_first = found.kvs.first().is_some_and(|first| first.key == self.key);
        Ok(is_first.then_some(Token(found.header.revision + 1)))
    }

    async fn renew(&self) -> Result<Time, CellError> {
        let asked = now();
        let question = json!({ "ID": self.lease.to_string() });
        let renewed: Renewed = self.etcd.ask("lease/keepalive", &question).await?;
        match renewed.result.seconds {
            0 => Err(CellError("the gateway's lease in etcd has ended".into())),
            seconds => Ok(end(asked, seconds)),
        }
    }
}

impl Drop for OwnKey {
    fn drop(&mut self) {
        let (etcd, question) = (self.etcd.clone(), json!({ "ID": self.lease.to_string() }));
        // Without an async runtime the lease cannot be revoked, so it is left to expire.
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(async move {
                let revoked: Result<serde::de::IgnoredAny, _> =
                    etcd.ask("lease/revoke", &question).await;
                if let Err(error) = revoked {
                    tracing::debug!(
                        %error,
                        "cannot revoke the gateway's lease in etcd; it will expire"
                    );
                }
            });
        }
    }
}

/// Returns the earliest expiry of a lease that was requested at `asked`.
fn end(asked: Time, seconds: u64) -> Time {
    place::end(asked, Duration::from_secs(seconds))
}
