//! Admits a session's tickets for one transaction, and keeps or releases their registration when
//! the transaction has ended.

use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::time::Instant;

use super::Relay;
use super::transaction::{Isolation, Tickets};
use crate::backend::mysql::wire::messages::{self, Refused};
use crate::backend::mysql::wire::probe;
use crate::fence::refusal::Refusal;
use crate::limits::{EVICT_WAIT_SECONDS, MYSQL_KEEP_TIME};
use crate::net::legs::End;

impl Relay {
    /// Replaces the session's own tickets by these, until the current or next transaction ends.
    pub(super) async fn show_for_transaction(
        &mut self,
        tickets: &str,
    ) -> Result<Result<(), Refusal>, End> {
        let used_at = self.dialog.transaction.used_at();
        let is_carried = self.session.carried == tickets;
        if is_carried && !tickets.is_empty() && self.dialog.transaction.tickets == Tickets::Expired
        {
            // The fence still has these tickets, and table locks may block a new admission.
            self.dialog.transaction.tickets = Tickets::Valid;
            return Ok(Ok(()));
        }
        if is_carried && used_at.is_some() {
            return Ok(Ok(()));
        }
        let sees_latest_commits = match used_at {
            None | Some(Isolation::ReadCommitted) => true,
            Some(Isolation::MayKeepSnapshot) => false,
            Some(Isolation::OfSession) => {
                let asked = probe::reads_committed(&mut self.legs.server, self.dialog.dialect);
                asked.await.map_err(End::ServerBroke)?
            }
        };
        if !sees_latest_commits {
            return Ok(Err(messages::AFTER_SNAPSHOT));
        }
        let is_writing = match used_at {
            Some(_) => self.session.is_writing().await,
            None => Ok(false),
        };
        let own = self.session.carried.clone();
        let has_own = !self.suspended.as_ref().unwrap_or(&own).is_empty();
        let locks_tables = self.dialog.transaction.locks_tables();
        let keeps = self.dialog.keeping.is_worthwhile() && !has_own && !locks_tables;
        let presented = match is_writing {
            Ok(false) if keeps => self.session.show_to_keep(tickets).await,
            Ok(false) => self.session.show(tickets).await,
            Ok(true) => self.session.add(tickets).await,
            Err(refusal) => return Ok(Err(refusal)),
        };
        self.suspended.get_or_insert(own);
        self.dialog.keeping.is_keepable = self.session.is_keepable();
        match has_own || self.session.carries() {
            true => self.dialog.transaction.tickets = Tickets::Valid,
            false => self.forget_transaction_tickets(),
        }
        Ok(presented)
    }

    /// Admits tickets while the server answers the command that presents them.
    pub(super) async fn admit_early(&mut self, tickets: &str) -> Result<(), End> {
        self.legs.tell_server(&[]).await?;
        self.admitted_early = Some(self.show_for_transaction(tickets).await?);
        Ok(())
    }

    /// Registers the transaction's tickets again, as ones that will not be kept.
    pub(super) async fn stop_keeping(&mut self) -> Result<(), Refused> {
        self.dialog.keeping.is_keepable = false;
        let tickets = self.session.carried.clone();
        self.session.show(&tickets).await.map_err(Refused::Tickets)
    }

    /// Keeps the registration of expired tickets if the session holds no locks. Releases any other
    /// registration whose transaction has ended.
    pub(super) async fn keep_or_release(&mut self) {
        let transaction = &mut self.dialog.transaction;
        if transaction.tickets == Tickets::Expired {
            self.dialog.keeping.tickets_expired();
            let may_hold_locks = transaction.locks_tables() || transaction.used_at().is_some();
            if self.session.is_keepable() && !may_hold_locks {
                self.session.keep();
                transaction.tickets = Tickets::Kept;
                self.kept_until = Some(Box::pin(tokio::time::sleep(MYSQL_KEEP_TIME)));
                return;
            }
        }
        self.release().await;
    }

    /// Becomes ready once, when a registration has been kept for [`MYSQL_KEEP_TIME`].
    pub(super) fn poll_keep_time(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let (Tickets::Kept, Some(timer)) = (self.dialog.transaction.tickets, &mut self.kept_until)
        else {
            return Poll::Pending;
        };
        ready!(timer.as_mut().poll(cx));
        self.kept_until = None;
        Poll::Ready(())
    }

    /// Releases expired or kept tickets for a waiting command, or returns that command's refusal.
    pub(super) async fn release_for_command(&mut self) -> Result<(), Refused> {
        // A successor that waits for older writers has locked the kept registrations too. An
        // attempt waits for a second, so these outlast the successor's wait.
        let deadline = Instant::now() + Duration::from_secs(u64::from(EVICT_WAIT_SECONDS) + 1);
        for _ in 0..=EVICT_WAIT_SECONDS {
            self.release().await;
            if self.dialog.transaction.tickets != Tickets::Kept || Instant::now() >= deadline {
                break;
            }
        }
        let transaction = &self.dialog.transaction;
        match transaction.tickets {
            Tickets::Expired if transaction.locks_tables() => Err(Refused::UnderTableLocks),
            Tickets::Expired | Tickets::Kept => Err(Refused::NotReleased),
            Tickets::None | Tickets::Valid => Ok(()),
        }
    }

    /// Replaces expired or kept tickets by the session's own. If the fence cannot be changed, their
    /// state stays, and the next command that may write tries again.
    pub(super) async fn release(&mut self) {
        let own = self.suspended.as_deref().unwrap_or_default();
        let is_carried = match self.dialog.transaction.tickets {
            Tickets::None | Tickets::Valid => return,
            Tickets::Expired => self.session.carried == own && !self.session.is_unsettled(),
            Tickets::Kept => false,
        };
        if !is_carried && let Err(refusal) = self.session.show(own).await {
            self.session.client.refused(&refusal, "");
            if self.session.is_unsettled() {
                return;
            }
        }
        self.forget_transaction_tickets();
    }

    pub(super) fn forget_transaction_tickets(&mut self) {
        self.suspended = None;
        self.dialog.transaction.tickets = Tickets::None;
    }
}
