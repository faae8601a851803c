//! Keeps or releases a session's registration when its transaction has ended, or a successor waits.
//! Everything here runs while no command is in flight.

use std::task::{Context, Poll, ready};

use super::Relay;
use super::loss::{Cause, Loss, Span};
use super::transaction::{Duty, Tickets};
use crate::backend::mysql::wire::messages::Refused;
use crate::backend::mysql::wire::probe;
use crate::fence::refusal::Refusal;
use crate::limits::{MYSQL_CONTENTION_TIME, MYSQL_KEEP_TIME};
use crate::net::legs::End;

/// Makes the triggers ignore the session's registration.
pub(super) const DISOWN: &str = "set @fence_released = 1";

impl Relay {
    /// Becomes ready when a successor waits, or a registration has been kept for long enough.
    pub(super) fn poll_release(&mut self, cx: &mut Context<'_>) -> Poll<Duty> {
        let transaction = &self.dialog.transaction;
        let is_working = transaction.used_at().is_some() || transaction.locks_tables();
        if self.session.poll_revocation(cx, is_working).is_ready() {
            return Poll::Ready(Duty::Yield);
        }
        let (Tickets::Kept, Some(timer)) = (transaction.tickets, &mut self.kept_until) else {
            return Poll::Pending;
        };
        ready!(timer.as_mut().poll(cx));
        self.kept_until = None;
        Poll::Ready(Duty::Release)
    }

    /// Gives the registration up for a successor, and rolls back any work that was done under it.
    pub(super) async fn yield_to_successor(&mut self) -> Result<(), End> {
        let Some(reason) = self.session.take_revocation() else {
            return Ok(());
        };
        let transaction = &self.dialog.transaction;
        if transaction.locks_tables() {
            self.session.gateway.telemetry.count_ended_connections(1);
            return Err(End::Dismissed(reason.to_string()));
        }
        if transaction.has_unchecked_marker() {
            self.check_marker().await?;
        }
        let tickets = self.dialog.transaction.tickets;
        if matches!(tickets, Tickets::Kept | Tickets::Expired) {
            if matches!(reason, Refusal::Stale { .. }) {
                self.contended_until = Some(tokio::time::Instant::now() + MYSQL_CONTENTION_TIME);
            }
            return self.release().await;
        }
        let cause = match self.dialog.transaction.used_at() {
            Some(_) => {
                self.execute("rollback and chain no release").await?;
                self.dialog.transaction.undone();
                self.session.gateway.telemetry.metrics.evictions.inc();
                tracing::info!(%reason, "rolled back the transaction of an old holder");
                Cause::Undone(reason)
            }
            None => Cause::Revoked(reason),
        };
        if tickets == Tickets::None {
            // Migration tools take a named lock, for which the successor would wait.
            self.execute("do release_all_locks()").await?;
            self.dialog.loss = Some(Loss::new(cause, Span::Connection));
        } else {
            self.dialog.loss.take_if(|loss| !loss.is_of_connection());
            self.lose(cause);
        }
        self.unbind().await
    }

    /// Rolls back a transaction that has lost its tickets.
    pub(super) async fn abandon(&mut self) -> Result<(), End> {
        let status = self.execute("rollback and no chain no release").await?;
        self.dialog.keeping.is_begin_deferred = false;
        self.dialog.loss.take_if(|loss| !loss.is_of_connection());
        match self.dialog.transaction.rolled_back(status) {
            true => self.release().await,
            false => Ok(()),
        }
    }

    /// Finds out whether the last command has ended the transaction. Returns whether tickets must
    /// be released now.
    pub(super) async fn check_marker(&mut self) -> Result<bool, End> {
        let found = probe::take_marker(&mut self.legs.server, self.dialog.dialect).await;
        let found = found.map_err(End::ServerBroke)?;
        Ok(self.dialog.transaction.marker_checked(found))
    }

    /// Keeps the registration of expired tickets if the session holds no locks. Releases any other
    /// registration whose transaction has ended.
    pub(super) async fn keep_or_release(&mut self) -> Result<(), End> {
        let transaction = &mut self.dialog.transaction;
        if transaction.tickets == Tickets::Expired {
            let now = tokio::time::Instant::now;
            let is_contended = self.contended_until.is_some_and(|end| now() < end);
            let keeping = &mut self.dialog.keeping;
            let is_worthwhile = keeping.tickets_expired(&self.session.carried, is_contended);
            let may_hold_locks = transaction.locks_tables() || transaction.used_at().is_some();
            let has_own = self.suspended.as_ref().is_some_and(|own| !own.is_empty());
            if is_worthwhile && !may_hold_locks && !has_own && self.session.keep() {
                transaction.tickets = Tickets::Kept;
                self.kept_until = Some(Box::pin(tokio::time::sleep(MYSQL_KEEP_TIME)));
                return Ok(());
            }
        }
        self.release().await
    }

    /// Releases expired or kept tickets for a waiting command, which is refused if that fails.
    pub(super) async fn release_for_command(&mut self) -> Result<(), End> {
        self.release().await?;
        let transaction = &self.dialog.transaction;
        self.dialog.objection = match transaction.tickets {
            Tickets::Expired if transaction.locks_tables() => Some(Refused::UnderTableLocks),
            Tickets::Expired | Tickets::Kept => Some(Refused::NotReleased),
            Tickets::None | Tickets::Valid => None,
        };
        Ok(())
    }

    /// Replaces expired or kept tickets by the session's own. If that fails, their state stays, and
    /// the next command that may write tries again.
    pub(super) async fn release(&mut self) -> Result<(), End> {
        if matches!(
            self.dialog.transaction.tickets,
            Tickets::None | Tickets::Valid
        ) {
            return Ok(());
        }
        let own = self.suspended.clone().unwrap_or_default();
        if own.is_empty() && self.session.is_bound() && !self.dialog.transaction.locks_tables() {
            self.unbind().await?;
        } else if let Err(refusal) = self.session.show(&own).await {
            self.session.client.refused(&refusal, "");
            if self.session.is_unsettled() {
                return Ok(());
            }
            self.lose_own_tickets();
        }
        self.forget_transaction_tickets();
        self.reclaim().await
    }

    /// Lets the triggers see the session's registration, once a new one has been admitted.
    pub(super) async fn reclaim(&mut self) -> Result<(), End> {
        if self.is_disowned && !self.session.set.is_empty() {
            self.execute("set @fence_released = null").await?;
            self.is_disowned = false;
        }
        Ok(())
    }

    /// Releases a binding registration. If the fence cannot be changed, as during a backup, the
    /// session continues without tickets while the release is retried.
    async fn unbind(&mut self) -> Result<(), End> {
        if !self.session.unbind().await {
            self.execute(DISOWN).await?;
            self.is_disowned = true;
        }
        Ok(())
    }
}
