//! Locks in ZooKeeper, as Curator's `InterProcessMutex` and kazoo's `Lock` take them: each client
//! has a node under that of the lock, and the one with the lowest number holds it. The transaction
//! that created the node (`czxid`) is the token: it rises from holder to holder, also where the
//! lock's own node was deleted in between and the numbers begin again.
//!
//! Nothing is signed here, so ZooKeeper must confirm each presented ticket. Beyond that, the fence
//! makes the same queries as to a lockd cell.

mod connection;
#[cfg(any(test, feature = "fuzz"))]
pub(crate) mod fuzz;
mod hold;
mod message;
mod queue;
mod session;
mod ticket;

use std::sync::Arc;

use lockd_fence::refusal::Refusal;
use lockd_fence::set::VerifiedTicket;
use lockd_protocol::types::{LockName, Token};

use self::message::{Children, Garbled, Reply, Request};
use self::session::{Ensemble, Session, barrier};
use self::ticket::Ticket;
use super::{Answer, Cell, CellError, OwnLock, Witness};
use crate::config::ZookeeperConfig;
use crate::limits::ZOOKEEPER_SESSION_TIMEOUT;
use crate::net::tls::TlsError;

/// An ensemble of ZooKeeper. Clones share one session.
#[derive(Clone)]
pub struct ZookeeperCell(Arc<Shared>);

struct Shared {
    session: Session,
    /// The znode that clients' paths are relative to, or empty.
    root: String,
}

impl From<Garbled> for CellError {
    fn from(garbled: Garbled) -> CellError {
        CellError(format!("ZooKeeper: {garbled}"))
    }
}

impl ZookeeperCell {
    /// Builds a client without connecting. Must be called in the runtime that will use it.
    ///
    /// # Errors
    /// [`TlsError`] names the file that cannot be used.
    pub fn new(config: &ZookeeperConfig) -> Result<ZookeeperCell, TlsError> {
        let ensemble = Arc::new(Ensemble::new(&config.servers)?);
        Ok(ZookeeperCell(Arc::new(Shared {
            session: Session::new(ensemble, ZOOKEEPER_SESSION_TIMEOUT, true),
            root: config.root.clone(),
        })))
    }

    fn path(&self, lock: &LockName) -> String {
        format!("{}/{lock}", self.0.root)
    }

    /// Verifies a ticket without a write to ZooKeeper. `sync` makes the server catch up with the
    /// leader, but the leader does not confirm with a quorum that it still leads. So for some
    /// seconds, a server that is partitioned together with a former leader can report the previous
    /// holder. The fence refuses that holder once the next one is admitted, and calls
    /// [`Cell::grants`] if it may have lost its marks.
    async fn judge(
        &self,
        ticket: Ticket<'_>,
    ) -> Result<Result<VerifiedTicket, Refusal>, CellError> {
        let lock = self.path(&ticket.presented.lock);
        let node = format!("{}{}", self.0.root, ticket.path);
        // List the lock's queue before reading the ticket's node: `Children::are_led_by` relies on
        // this order.
        let questions = [
            Request::sync(&lock),
            Request::children(&lock),
            Request::exists(&node),
        ];
        let replies = self.0.session.ask(&questions).await?;
        let [_, children, node] = &replies[..] else {
            return Err(Garbled.into());
        };
        Ok(ticket.judge(&children.children()?, node.created()?))
    }
}

/// Sends the request `before`, then lists the lock's queue. Returns the queue and the `zxid` of the
/// reply to `before`.
async fn queue(
    session: &Session,
    before: Request,
    lock: &str,
) -> Result<(Children, Token), CellError> {
    let replies = session.ask(&[before, Request::children(lock)]).await?;
    match &replies[..] {
        [before, children] => Ok((children.children()?, before.zxid)),
        _ => Err(Garbled.into()),
    }
}

impl Witness for ZookeeperCell {
    fn name(&self) -> &'static str {
        "ZooKeeper"
    }

    fn confirm<'a>(&'a self, ticket: &'a str) -> Answer<'a, VerifiedTicket, Refusal> {
        Box::pin(async move {
            let ticket = Ticket::parse(ticket).map_err(Refusal::BadTicket)?;
            let judged = self.judge(ticket).await;
            judged.unwrap_or_else(|error| Err(Refusal::Unavailable(error.to_string())))
        })
    }
}

impl Cell for ZookeeperCell {
    fn grants<'a>(&'a self, lock: &'a LockName, token: Token) -> Answer<'a, bool> {
        Box::pin(async move {
            let (session, lock) = (&self.0.session, self.path(lock));
            let (queue, _) = queue(session, barrier(), &lock).await?;
            let Some(first) = queue.first() else {
                return Ok(false);
            };
            let replies = session
                .ask(&[Request::exists(&format!("{lock}/{first}"))])
                .await?;
            let created = replies.first().map(Reply::created).transpose()?.flatten();
            Ok(created == Some(token) && queue.are_led_by(first, token))
        })
    }

    /// Returns the next `zxid`, which is above the token of every lock granted so far.
    fn draw(&self) -> Answer<'_, Token> {
        Box::pin(async move {
            let replies = self.0.session.ask(&[barrier()]).await?;
            let newest = replies.first().ok_or(Garbled)?.zxid;
            Ok(Token(newest.0 + 1))
        })
    }

    fn hold<'a>(&'a self, lock: &'a LockName) -> Answer<'a, Box<dyn OwnLock>> {
        let ensemble = Arc::clone(self.0.session.ensemble());
        Box::pin(hold::hold(ensemble, self.path(lock)))
    }
}
