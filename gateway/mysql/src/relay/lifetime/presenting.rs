//! Handles the commands that change a session's tickets: a presentation, a reset and a change of
//! user. The server's answer and all later commands wait until the fence has answered.
//!
//! A further ticket for a transaction adds to its earlier ones, and to those of the login. After
//! `SET a`, `SET b`, the successor of either lock stops the transaction, while guard rules see only
//! b and the login's locks.
//!
//! A stale ticket closes the connection, so that a client which ignores the error cannot continue
//! as an ordinary writer.

use lockd_fence::refusal::Refusal;

use super::counted::Counted;
use super::forecast::Forecast;
use super::loss::{Cause, Loss, Span};
use super::transaction::Tickets;
use super::{Event, Lifetime, Output, Own, Phase, Request};
use crate::relay::Earlier;
use crate::wire::command::{Command, Special};
use crate::wire::messages::{self, Unwelcome};
use crate::wire::packet;
use crate::wire::response::report_transaction;
use crate::wire::statement::Isolation;

/// A command whose answer the gateway holds back.
#[derive(Clone, Debug)]
pub(super) struct Held {
    special: Special,
    /// The server's OK packet.
    answer: Option<Vec<u8>>,
    /// The outcome of an admission that ran while the server answered the command.
    outcome: Option<Result<(), Refusal>>,
}

impl Held {
    pub(super) fn new(special: Special) -> Held {
        Held {
            special,
            answer: None,
            outcome: None,
        }
    }

    fn tickets(&self) -> &str {
        match &self.special {
            Special::Present(tickets) => tickets,
            Special::Reset | Special::ChangeUser(_) => "",
        }
    }

    /// Returns the sequence number of the answer.
    fn sequence(&self) -> u8 {
        let header = self.answer.as_deref().and_then(packet::header);
        header.map_or(1, |header| header.sequence)
    }
}

impl Lifetime {
    /// Whether a command presents an empty ticket that can only be a mistake, such as an unset
    /// variable. After `BEGIN`, that is each one in a transaction without tickets. The other empty
    /// forms have to pass:
    ///
    /// - Wrapped pools withdraw tickets that a statement may have used up. After an interruption,
    ///   Python's pool also does so with autocommit off, in a transaction that has never had any.
    /// - Flyway sets the connection's variables to `NULL`, and in MySQL those of all connections.
    ///   It switches autocommit off, and sends no `BEGIN`.
    pub(super) fn is_empty_ticket(
        &self,
        command: Command<'_>,
        special: Option<&Special>,
        forecast: &Forecast,
    ) -> bool {
        let transaction = &self.transaction;
        let lacks_ticket = (transaction.is_explicit() || forecast.begins) && !self.is_counting();
        let is_in_transaction = transaction.has_begun() || !transaction.autocommits();
        match special {
            Some(Special::Present(it)) if it.is_empty() => {
                lacks_ticket || !self.has_presented && !is_in_transaction
            }
            Some(Special::Present(it)) => it.trim_ascii().is_empty(),
            _ if lacks_ticket => command.has_null_ticket(),
            _ => self.is_mariadb && !self.has_presented && command.is_null_ticket(),
        }
    }

    /// Notes a forwarded command whose answer must be held back.
    pub(super) fn hold(&mut self, special: Special) {
        self.has_presented |= matches!(special, Special::Present(_));
        self.held = Some(Held::new(special));
        // A command that only presents tickets cannot change the transaction, so start the
        // admission without waiting for the server's answer.
        if self.keeping.has_plain_presentation()
            && self.transaction.tickets() == Tickets::Kept
            && !self.transaction.is_working()
        {
            self.admit();
        }
    }

    /// Takes the server's OK packet for the held command.
    pub(super) fn held_succeeded(&mut self, answer: Vec<u8>) {
        let Some(held) = &mut self.held else {
            return;
        };
        held.answer = Some(answer);
        if let Some(outcome) = held.outcome.take() {
            return self.conclude(outcome);
        }
        match held.special.clone() {
            Special::Present(tickets) => self.present(&tickets),
            Special::Reset => {
                self.forget_session();
                match self.transaction.tickets() {
                    Tickets::Kept => self.conclude(Ok(())),
                    // A new admission may need the lock service, which may be down.
                    Tickets::None
                        if self.registration.is_bound() && self.registration.carried.is_empty() =>
                    {
                        self.conclude(Ok(()))
                    }
                    _ => {
                        self.transaction.set_tickets(Tickets::None);
                        self.ask(Request::Reset);
                    }
                }
            }
            Special::ChangeUser(name) => {
                self.forget_session();
                self.transaction.set_tickets(Tickets::None);
                self.ask(Request::Welcome(name));
            }
        }
    }

    /// Notes that the server has answered a command with an error, which the client gets.
    pub(super) fn held_failed(&mut self) {
        let Some(held) = self.held.take() else {
            return;
        };
        self.keeping.forget_presentation();
        if let Special::Present(_) = held.special {
            self.lose(Cause::Refused);
        }
        if held.outcome.is_some() {
            self.transaction.set_tickets(Tickets::Expired);
            self.release();
        }
    }

    fn present(&mut self, tickets: &str) {
        let (state, used_at) = (self.transaction.tickets(), self.transaction.used_at());
        let registration = &self.registration;
        let is_carried = registration.carried == tickets;
        let is_settled = registration.is_bound() || tickets.is_empty();
        let is_continued = registration.is_bound()
            && self.is_counting()
            && !self.counted.is_revoked()
            && !tickets.is_empty();
        match used_at {
            // The fence still has these tickets, and table locks may block a new admission.
            _ if is_carried && !tickets.is_empty() && state == Tickets::Expired => {
                self.admitted(Ok(()));
            }
            _ if is_carried && is_settled && (used_at.is_some() || is_continued) => {
                self.presented(Ok(()));
            }
            _ if is_carried => self.admit(),
            None | Some(Isolation::ReadCommitted) => self.admit(),
            Some(Isolation::MayKeepSnapshot) => self.isolation_known(false),
            Some(Isolation::OfSession) => self.send(Own::AskIsolation),
        }
    }

    /// Continues a presentation in a transaction that has used tables.
    pub(super) fn isolation_known(&mut self, sees_latest_commits: bool) {
        match sees_latest_commits {
            true => self.admit(),
            false => self.presented(Err(messages::AFTER_SNAPSHOT)),
        }
    }

    /// Asks the fence to admit the held tickets until the end of the transaction.
    fn admit(&mut self) {
        let Some(held) = &self.held else {
            return;
        };
        let (tickets, state) = (held.tickets().to_owned(), self.transaction.tickets());
        let is_used = self.transaction.used_at().is_some() && state != Tickets::Kept;
        let is_withdrawal = tickets.is_empty() && !is_used;
        let is_intact = self.registration.is_bound() && !self.counted.is_revoked();
        let earlier = match state {
            Tickets::None if self.registration.is_bound() => Earlier::Retain,
            Tickets::Valid if is_intact && !is_withdrawal => Earlier::Retain,
            _ if self.registration.has_login() => Earlier::Restore,
            _ => Earlier::Drop,
        };
        self.ask(Request::Admit {
            tickets,
            earlier,
            is_used,
        });
    }

    /// Takes the outcome of an admission for the transaction.
    pub(super) fn admitted(&mut self, outcome: Result<(), Refusal>) {
        let is_empty = self.held.as_ref().is_some_and(|it| it.tickets().is_empty());
        let is_withdrawal = is_empty && self.transaction.used_at().is_none();
        if is_withdrawal {
            self.counted = Counted::default();
        }
        let is_first = self.counted.is_empty();
        let outcome = outcome.and_then(|()| self.counted.add(&self.registration.locks));
        if is_first && !self.counted.is_empty() {
            self.report(Event::Fenced);
        }
        let state = match self.registration.is_in_fence {
            true => Tickets::Valid,
            false if self.counted.is_empty() => Tickets::None,
            false => self.transaction.tickets(),
        };
        self.transaction.set_tickets(state);
        self.presented(outcome);
    }

    /// Records the outcome of a presentation for the transaction, and answers if the server has.
    fn presented(&mut self, outcome: Result<(), Refusal>) {
        let Some(held) = &self.held else {
            return;
        };
        let is_harmless = held.tickets().is_empty() || self.has_transaction_tickets();
        match &outcome {
            Ok(()) => self.loss = None,
            Err(Refusal::Stale { .. }) => self.lose(Cause::Refused),
            // The transaction continues under its earlier tickets, or has asked for none.
            Err(_) if is_harmless => {}
            Err(_) => self.lose(Cause::Refused),
        }
        match &mut self.held {
            Some(held) if held.answer.is_none() => held.outcome = Some(outcome),
            _ => self.conclude(outcome),
        }
    }

    /// Answers the held command. The answer counts the tickets as affected rows. The server's own
    /// answer has 0 there, so a client can tell that a gateway has accepted its tickets.
    pub(super) fn conclude(&mut self, outcome: Result<(), Refusal>) {
        let Some(held) = self.held.take() else {
            return;
        };
        let (sequence, is_withdrawal) = (held.sequence(), held.tickets().is_empty());
        match outcome {
            Ok(()) => {
                let count = self.registration.locks.len();
                let mut ok = packet::with_affected_rows(&held.answer.unwrap_or_default(), count);
                if self.transaction.is_unreported() {
                    report_transaction(&mut ok);
                }
                self.reply(ok);
            }
            Err(refusal) => {
                self.reply(messages::refusal(sequence, &refusal));
                self.report(Event::Refused(refusal.clone()));
                let is_stale = matches!(refusal, Refusal::Stale { .. }) && !is_withdrawal;
                if is_stale || self.registration.is_unsettled {
                    return self.enter(Phase::Dismissed(refusal.to_string()));
                }
            }
        }
        self.release_if_expired();
    }

    /// Answers a held command during which the locks of the login were lost.
    pub(super) fn refuse_held_for_login(&mut self, reason: &Refusal) {
        if let Some(held) = self.held.take() {
            self.reply(messages::refused(
                held.sequence(),
                messages::Refused::Login(reason.clone()),
            ));
            self.report(Event::Refused(reason.clone()));
        }
    }

    /// Answers a change of user, once the gateway has checked the new account.
    pub(super) fn welcomed(&mut self, outcome: Result<(), Unwelcome>) {
        let Some(held) = self.held.take() else {
            return;
        };
        let answer = match outcome {
            Ok(()) => held.answer.unwrap_or_default(),
            Err(unwelcome) => {
                let (error, reason) = messages::unwelcome(held.sequence(), &unwelcome);
                self.enter(Phase::Dismissed(reason));
                error
            }
        };
        self.reply(answer);
    }

    /// Forgets the state that the server drops when it resets a session.
    fn forget_session(&mut self) {
        self.transaction.reset();
        self.outputs.push_back(Output::SessionReset);
        self.loss = None;
        self.ownership.is_variable_set = false;
    }

    /// Whether tickets were presented for the current or next transaction, even if they are lost.
    fn is_counting(&self) -> bool {
        self.transaction.has_valid_tickets() && !self.counted.is_empty()
    }

    pub(super) fn has_transaction_tickets(&self) -> bool {
        self.is_counting() && !self.counted.is_revoked() && !self.registration.carried.is_empty()
    }

    /// Records the loss of the transaction's tickets.
    pub(super) fn lose(&mut self, cause: Cause) {
        let transaction = &self.transaction;
        let has_begun = transaction.is_explicit() && transaction.has_outlasted();
        let span = match has_begun || transaction.has_begun() {
            true => Span::Open,
            false => Span::Next,
        };
        self.loss.get_or_insert(Loss::new(cause, span));
    }
}
