//! The gateway's own entry in the queue of a ZooKeeper lock. It is created as Curator's
//! `InterProcessMutex` does it: as a node that is deleted when its session ends.

use std::sync::Arc;

use lockd_client::{Time, now};
use lockd_protocol::types::Token;

use super::message::{Kind, Refused, Reply, Request};
use super::session::{Ensemble, Session, barrier};
use crate::limits::ACTIVE_TTL;
use crate::lock_service::place::{self, QueuePlace};
use crate::lock_service::{CellError, OwnLock};

/// The share of a session's timeout that the gateway relies on, in thirds. A server reports its
/// live sessions to the leader only twice a tick, and a timeout is at least two ticks.
const RELIED_THIRDS: u32 = 2;

/// The gateway's ephemeral znode under a lock's znode, with a ZooKeeper session of its own.
struct Node {
    session: Arc<Session>,
    /// The path of the lock's znode.
    lock: String,
    /// The name of the gateway's znode, without the sequence number that ZooKeeper appends.
    name: String,
}

/// Waits for the lock at this path for as long as it takes.
pub(super) async fn hold(
    ensemble: Arc<Ensemble>,
    lock: String,
) -> Result<Box<dyn OwnLock>, CellError> {
    let has_credentials = ensemble.has_credentials();
    let place = Node {
        session: Arc::new(Session::new(ensemble, ACTIVE_TTL, false)),
        name: format!("_c_{:032x}-lock-", rand::random::<u128>()),
        lock,
    };
    // A retried request may create a second ephemeral znode. That is harmless: both are deleted
    // when the session ends.
    let node = format!("{}/{}", place.lock, place.name);
    let node = [Request::create(
        &node,
        Kind::EphemeralSequential,
        has_credentials,
    )];
    if is_missing_parent(&place.session.ask(&node).await?) {
        let ends = place.lock.match_indices('/').skip(1).map(|(end, _)| end);
        let parents = ends.chain([place.lock.len()]);
        let parents = parents.filter_map(|end| place.lock.get(..end));
        let parents = parents.map(|path| Request::create(path, Kind::Persistent, has_credentials));
        place.session.ask(&parents.collect::<Vec<_>>()).await?;
        if is_missing_parent(&place.session.ask(&node).await?) {
            return Err(CellError(
                "the lock's parent node in ZooKeeper was deleted while the gateway acquired the \
                 lock"
                    .into(),
            ));
        }
    }
    let until = place.renew().await?;
    place::hold(place, until).await
}

fn is_missing_parent(replies: &[Reply]) -> bool {
    let is_missing = |reply: &Reply| reply.error == Some(Refused::NoNode);
    replies.iter().any(is_missing)
}

impl QueuePlace for Node {
    const LATE: &'static str = "the gateway's session in ZooKeeper was not renewed in time";
    const GONE: &'static str = "the gateway's node in ZooKeeper is not there any more";

    /// If the gateway's znode is first in the lock's queue, returns the next `zxid`, which is above
    /// every token granted so far.
    async fn is_first(&self) -> Result<Option<Token>, CellError> {
        let (queue, zxid) = super::queue(&self.session, barrier(), &self.lock).await?;
        let is_first = queue
            .first()
            .is_some_and(|first| first.starts_with(&self.name));
        Ok(is_first.then_some(Token(zxid.0 + 1)))
    }

    async fn renew(&self) -> Result<Time, CellError> {
        let asked = now();
        self.session.ask(&[Request::sync(&self.lock)]).await?;
        let relied = self.session.lasts().await * RELIED_THIRDS / 3;
        Ok(place::end(asked, relied))
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        let session = Arc::clone(&self.session);
        // Without an async runtime the ZooKeeper session cannot be closed, so it is left to expire.
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(async move {
                if let Err(error) = session.ask(&[Request::close()]).await {
                    tracing::debug!(
                        %error,
                        "cannot close the gateway's session in ZooKeeper; it will expire"
                    );
                }
            });
        }
    }
}
