//! A place in the queue of a lock in ZooKeeper for the gateway itself, taken as Curator's
//! `InterProcessMutex` takes it: a node that ends with its session.

use std::sync::Arc;

use lockd_client::{Time, now};
use lockd_protocol::types::Token;

use super::message::{Kind, Refused, Reply, Request};
use super::session::{Ensemble, Session, barrier};
use crate::limits::ACTIVE_TTL;
use crate::lock_service::place::{self, Place};
use crate::lock_service::{CellError, Hold};

/// How much of its timeout a session is relied on, in thirds. The server that a client talks to
/// reports its live sessions to the leader only twice a tick, and a timeout has two ticks or more.
const RELIED_THIRDS: u32 = 2;

/// A node under the lock's, in a session of its own.
struct Node {
    session: Arc<Session>,
    /// The path of the lock.
    lock: String,
    /// The node's name without its sequence number.
    name: String,
}

/// Waits for the lock at this path for as long as it takes.
pub(super) async fn hold(
    ensemble: Arc<Ensemble>,
    lock: String,
) -> Result<Box<dyn Hold>, CellError> {
    let has_login = ensemble.has_login();
    let place = Node {
        session: Arc::new(Session::new(ensemble, ACTIVE_TTL, false)),
        name: format!("_c_{:032x}-lock-", rand::random::<u128>()),
        lock,
    };
    // If this is asked a second time there are two such nodes. Both end with the session.
    let node = format!("{}/{}", place.lock, place.name);
    let node = [Request::create(&node, Kind::EphemeralSequential, has_login)];
    if is_missing_parent(&place.session.ask(&node).await?) {
        let ends = place.lock.match_indices('/').skip(1).map(|(end, _)| end);
        let parents = ends.chain([place.lock.len()]);
        let parents = parents.filter_map(|end| place.lock.get(..end));
        let parents = parents.map(|path| Request::create(path, Kind::Persistent, has_login));
        place.session.ask(&parents.collect::<Vec<_>>()).await?;
        if is_missing_parent(&place.session.ask(&node).await?) {
            return Err(CellError("the lock's node in ZooKeeper was deleted".into()));
        }
    }
    let until = place.renew().await?;
    place::hold(place, until).await
}

fn is_missing_parent(replies: &[Reply]) -> bool {
    let is_missing = |reply: &Reply| reply.error == Some(Refused::NoNode);
    replies.iter().any(is_missing)
}

impl Place for Node {
    const LATE: &'static str = "its session in ZooKeeper was not renewed in time";
    const GONE: &'static str = "its node in ZooKeeper is not there any more";

    /// The next `zxid`: the node of every lock that was ever granted has a lower one.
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
        // Where there is no runtime any more, it ends by itself.
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(async move {
                if let Err(error) = session.ask(&[Request::close()]).await {
                    tracing::debug!(%error, "a session in ZooKeeper ends by itself");
                }
            });
        }
    }
}
