//! Admits the tickets that a session presents, for one transaction or for the connection, and
//! records their loss if they are refused.

use super::Relay;
use super::loss::{Cause, Loss, Span};
use super::transaction::{Isolation, Tickets};
use crate::backend::mysql::fence::admin::Purpose;
use crate::backend::mysql::wire::{messages, probe};
use crate::fence::refusal::Refusal;
use crate::net::legs::End;

impl Relay {
    /// Replaces the session's own tickets.
    pub(super) async fn show_for_connection(&mut self, tickets: &str) -> Result<(), Refusal> {
        let outcome = if self.dialog.transaction.has_begun() {
            Err(Refusal::Misplaced(
                "a transaction is open; use SET @fence_transaction_ticket within one",
            ))
        } else {
            self.forget_transaction_tickets();
            self.dialog.loss = None;
            self.identify_for(tickets).await;
            self.session.show(tickets).await
        };
        if outcome.is_err() && !tickets.is_empty() {
            self.lose_own_tickets();
        }
        outcome
    }

    /// Replaces the session's own tickets by these, until the current or next transaction ends.
    pub(super) async fn show_for_transaction(
        &mut self,
        tickets: &str,
    ) -> Result<Result<(), Refusal>, End> {
        let had_tickets = self.has_transaction_tickets();
        let outcome = self.admit_for_transaction(tickets).await?;
        match &outcome {
            Ok(()) => {
                self.dialog.loss = None;
                self.dialog.transaction.forget_marker();
                if !had_tickets && self.has_transaction_tickets() {
                    self.session.gateway.telemetry.count_fenced_transaction();
                }
            }
            Err(Refusal::Stale { .. }) => self.lose(Cause::Refused),
            // The transaction continues under its earlier tickets, or has asked for none.
            Err(_) if had_tickets && self.has_transaction_tickets() || tickets.is_empty() => {}
            Err(_) => self.lose(Cause::Refused),
        }
        Ok(outcome)
    }

    /// Admits tickets while the server answers the command that presents them.
    pub(super) async fn admit_early(&mut self, tickets: &str) -> Result<(), End> {
        self.legs.tell_server(&[]).await?;
        self.admitted_early = Some(self.show_for_transaction(tickets).await?);
        Ok(())
    }

    pub(super) fn has_transaction_tickets(&self) -> bool {
        self.dialog.transaction.tickets == Tickets::Valid && !self.session.set.is_empty()
    }

    /// Records the loss of the transaction's tickets.
    pub(super) fn lose(&mut self, cause: Cause) {
        let span = match self.dialog.transaction.has_begun() {
            true => Span::Open,
            false => Span::Next,
        };
        self.dialog.loss.get_or_insert(Loss::new(cause, span));
    }

    /// Records that the session's own tickets were refused.
    pub(super) fn lose_own_tickets(&mut self) {
        if self.session.gateway.server.fences_connections {
            self.dialog.loss = Some(Loss::new(Cause::Refused, Span::Connection));
        }
    }

    pub(super) fn forget_transaction_tickets(&mut self) {
        self.suspended = None;
        self.dialog.transaction.tickets = Tickets::None;
    }

    async fn admit_for_transaction(&mut self, tickets: &str) -> Result<Result<(), Refusal>, End> {
        self.identify_for(tickets).await;
        let transaction = &self.dialog.transaction;
        let (state, used_at) = (transaction.tickets, transaction.used_at());
        let is_bound = self.session.is_bound();
        let is_continued = state == Tickets::Valid && transaction.is_open();
        let is_carried = self.session.carried == tickets;
        if is_carried && !tickets.is_empty() && state == Tickets::Expired {
            // The fence still has these tickets, and table locks may block a new admission.
            self.dialog.transaction.tickets = Tickets::Valid;
            return Ok(Ok(()));
        }
        let is_settled = is_bound || tickets.is_empty() || !self.session.can_bind();
        if is_carried && is_settled && (used_at.is_some() || is_bound && is_continued) {
            return Ok(Ok(()));
        }
        if !is_carried && !self.sees_latest_commits(used_at).await? {
            return Ok(Err(messages::AFTER_SNAPSHOT));
        }
        let is_writing = match used_at {
            Some(_) if state != Tickets::Kept => self.session.is_writing().await,
            _ => Ok(false),
        };
        let own = self.session.carried.clone();
        let has_own = !self.suspended.as_ref().unwrap_or(&own).is_empty();
        // Work that was done under earlier tickets stays fenced by them.
        let continues = is_continued || state == Tickets::None;
        let retains = is_bound && continues && (used_at.is_some() || !tickets.is_empty());
        let presented = match is_writing {
            Ok(true) => self.session.extend(tickets, Purpose::Add).await,
            Ok(false) if retains => self.session.extend(tickets, Purpose::Retain).await,
            Ok(false) => self.session.show_for_transaction(tickets).await,
            Err(refusal) => return Ok(Err(refusal)),
        };
        self.suspended.get_or_insert(own);
        match has_own || self.session.carries() {
            true => self.dialog.transaction.tickets = Tickets::Valid,
            false => self.forget_transaction_tickets(),
        }
        Ok(presented)
    }

    async fn sees_latest_commits(&mut self, used_at: Option<Isolation>) -> Result<bool, End> {
        match used_at {
            None | Some(Isolation::ReadCommitted) => Ok(true),
            Some(Isolation::MayKeepSnapshot) => Ok(false),
            Some(Isolation::OfSession) => {
                let asked = probe::reads_committed(&mut self.legs.server, self.dialog.dialect);
                asked.await.map_err(End::ServerBroke)
            }
        }
    }

    /// Identifies the session if its login did not, or the fence may have been upgraded since.
    async fn identify_for(&mut self, tickets: &str) {
        if !tickets.is_empty() && self.session.needs_identity() {
            let (server, dialect) = (&mut self.legs.server, self.dialog.dialect);
            // The admission reports a failure.
            let _ = Box::pin(self.session.identify(server, dialect)).await;
            self.dialog.scope.is_due = self.session.can_bind();
        }
    }
}
