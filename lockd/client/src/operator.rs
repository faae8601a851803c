//! The methods of a client that inspect or administer a cell.

use std::time::Duration;

use lockd_protocol::client::{
    Answer, Labels, LockDetail, LockSummary, MemberChange, Operation, Query, Refusal,
    SessionSummary, Status,
};
use lockd_protocol::{LockName, SessionId, Token};
use tokio::sync::oneshot;

use crate::ask::{self, Ask as _, Page};
use crate::check::check_reason;
use crate::client::Client;
use crate::error::{BreakError, QueryError, ReconfigureError};
use crate::handle::command::{Broken, Command, Waiter};
use crate::name::NameArg;
use crate::pause::ask_for_pause;

/// # For operators
///
/// These methods inspect or administer a cell. A program that only takes locks needs none of them.
impl Client {
    /// Returns the connected node's own status. All other queries are answered for the whole cell.
    ///
    /// # Errors
    /// [`QueryError`].
    pub async fn status(&self) -> Result<Status, QueryError> {
        ask::status(self).await
    }

    /// Asks the leader to change the cell's members, as an operator. `Ok` means that the change has
    /// begun; it is complete when the nodes' [`Status::epoch`] is above `epoch`.
    ///
    /// # Errors
    /// [`ReconfigureError`]. After a refusal nothing has changed; without an answer the outcome is
    /// unknown.
    pub async fn reconfigure(
        &self,
        epoch: u32,
        change: MemberChange,
        quorums: Option<(u8, u8)>,
        force: bool,
    ) -> Result<(), ReconfigureError> {
        let query = Query::Reconfigure {
            epoch,
            change,
            quorums,
            force,
        };
        match self.ask(query).await? {
            Answer::Reconfiguring => Ok(()),
            Answer::NotReconfigured(refusal) => Err(ReconfigureError::Refused(refusal)),
            other => Err(ask::unexpected(other).into()),
        }
    }

    /// A page of the locks whose names begin with `prefix`, in order of name, after `after`.
    ///
    /// # Errors
    /// [`QueryError`].
    pub async fn locks_page(
        &self,
        prefix: &str,
        after: Option<LockName>,
        limit: u32,
    ) -> Result<Page<LockSummary>, QueryError> {
        ask::locks_page(self, prefix, after, limit).await
    }

    /// Returns all locks whose names begin with `prefix`, in order of name. They are fetched page
    /// by page, so the result is not an atomic snapshot.
    ///
    /// # Errors
    /// [`QueryError`].
    pub async fn locks(&self, prefix: &str) -> Result<Vec<LockSummary>, QueryError> {
        ask::locks(self, prefix).await
    }

    /// One page of a lock's holders and waiters: at most `limit` of each, after those skipped.
    ///
    /// # Errors
    /// [`QueryError`].
    pub async fn who_page(
        &self,
        name: impl Into<NameArg>,
        skip_holders: u32,
        skip_waiters: u32,
        limit: u32,
    ) -> Result<Option<LockDetail>, QueryError> {
        ask::who_page(self, &name.into().0?, (skip_holders, skip_waiters), limit).await
    }

    /// A page of the sessions that have all of these labels, in order of id, after `after`.
    ///
    /// # Errors
    /// [`QueryError`].
    pub async fn sessions_page(
        &self,
        labels: &Labels,
        after: Option<SessionId>,
        limit: u32,
    ) -> Result<Page<SessionSummary>, QueryError> {
        ask::sessions_page(self, labels, after, limit).await
    }

    /// Returns all sessions that have all of these labels, in order of id. They are fetched page by
    /// page, so the result is not an atomic snapshot.
    ///
    /// # Errors
    /// [`QueryError`].
    pub async fn sessions_with(&self, labels: &Labels) -> Result<Vec<SessionSummary>, QueryError> {
        ask::sessions(self, labels).await
    }

    /// Returns all sessions of the cell.
    ///
    /// # Errors
    /// [`QueryError`].
    pub async fn sessions(&self) -> Result<Vec<SessionSummary>, QueryError> {
        self.sessions_with(&Labels::new()).await
    }

    /// Returns how much longer a cell that was restored from a backup grants no locks, or `None` if
    /// it grants them.
    ///
    /// # Errors
    /// [`QueryError`].
    pub async fn pause_left(&self) -> Result<Option<Duration>, QueryError> {
        ask_for_pause(self, Query::Report).await
    }

    /// Asks the leader, as an operator, to end the pause in which a restored cell grants no locks.
    /// Returns the pause's remaining time at the request. The pause is over once
    /// [`Client::pause_left`] returns `None`.
    ///
    /// # Errors
    /// [`QueryError`]. The request may be repeated.
    pub async fn end_pause(&self, reason: &str) -> Result<Option<Duration>, QueryError> {
        let max = lockd_protocol::limits::TEXT_BYTES_MAX;
        if reason.len() > max {
            let (field, max) = ("the reason".to_owned(), max as u32);
            return Err(QueryError::Refused(Refusal::BadText { field, max }));
        }
        let reason = reason.to_owned();
        ask_for_pause(self, Query::EndPause { reason }).await
    }

    /// Takes a lock from its holders. Only operators may.
    ///
    /// By default the holder is told, and the lock moves when it has let go or its lease must
    /// have ended. With `at_once` the lock moves at once, and for the rest of its lease the old
    /// holder may believe that it still holds it. Then only the fence protects the data, and only
    /// from the moment at which the next holder presents its ticket.
    ///
    /// # Errors
    /// [`BreakError`]; its [`kind`](BreakError::kind) tells whether the lock may have been broken.
    pub async fn break_lock(
        &self,
        name: impl Into<NameArg>,
        reason: &str,
        at_once: bool,
    ) -> Result<Broken, BreakError> {
        self.submit_break(name.into().0?, None, reason, at_once)
            .await
    }

    /// Like [`Client::break_lock`], but only for the grant with this token: other and later
    /// holders keep the lock.
    ///
    /// Upgrade all nodes before the first call. A follower of a release without
    /// [`NodeReader::report`](crate::NodeReader::report) stops at this entry of the log.
    ///
    /// # Errors
    /// [`BreakError::NothingToBreak`] if that grant has ended; otherwise as [`Client::break_lock`].
    pub async fn break_grant(
        &self,
        name: impl Into<NameArg>,
        token: Token,
        reason: &str,
        at_once: bool,
    ) -> Result<Broken, BreakError> {
        self.submit_break(name.into().0?, Some(token), reason, at_once)
            .await
    }

    async fn submit_break(
        &self,
        lock: LockName,
        token: Option<Token>,
        reason: &str,
        at_once: bool,
    ) -> Result<Broken, BreakError> {
        check_reason(reason)?;
        let (reply, outcome) = oneshot::channel();
        let session = self.session_of(&lock);
        let reason = reason.to_owned();
        let operation = match token {
            Some(token) => Operation::BreakGrant {
                lock,
                token,
                reason,
                at_once,
            },
            None => Operation::Break {
                lock,
                reason,
                at_once,
            },
        };
        let shared = &session.shared;
        let command = Command::Submit {
            slot: session.slot(),
            request: shared.next_request(),
            operation,
            waiter: Waiter::Break(reply),
        };
        session.send(command).map_err(|_| BreakError::Closed)?;
        let within = shared.request_timeout;
        match shared.clock.timeout(within, outcome).await {
            Some(outcome) => outcome.unwrap_or(Err(BreakError::Closed)),
            None => Err(BreakError::Unavailable { within }),
        }
    }
}
