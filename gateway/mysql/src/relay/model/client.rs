//! A model of a client that ignores all errors. From its commands and their answers, it derives the
//! locks that fence its work according to the manual. It never looks at the relay's state.

use super::Fault;
use super::fence::{Fence, Locks};
use super::server::{Operation, Server};
use crate::wire::packet::{self, OK};
use crate::wire::response::{IN_TRANSACTION, ok_status};

/// A command's payload, its meaning for the client, and its effect in the server.
#[derive(Hash)]
pub(super) struct Statement(
    pub(super) &'static str,
    pub(super) Intent,
    pub(super) &'static [Operation],
);

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Intent {
    /// Presents tickets for the transaction, or withdraws them.
    Present(&'static str),
    /// Sets the transaction's ticket to `NULL`, which withdraws none.
    Null,
    /// Presents tickets for the session, which the gateway must refuse.
    SessionTicket,
    Work,
    /// Work for which the server rolls the transaction back.
    Deadlock,
    Ddl,
    Begin,
    Commit,
    Rollback,
    RollbackTo,
    Autocommit(bool),
    LockTables,
    UnlockTables,
    Reset,
    /// Neither ends a ticket nor uses it up.
    Neutral,
    /// A statement that the server rejects. It ends no ticket, but counts as a use of the open
    /// transaction.
    Malformed,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Done,
    /// The server has answered with an error.
    Failed,
    /// The gateway has answered with the code `FN00` and this digit.
    Refused(u8),
}

#[derive(Clone, Default, Hash)]
pub(super) struct Client {
    login: Locks,
    /// Whether the client has sent a ticket for its session, and so believes that it is fenced.
    has_session_ticket: bool,
    /// Whether the client has ignored the refusal of a stale ticket.
    has_stale_ticket: bool,
    /// Whether a transaction without tickets has ended, and no answer has shown that yet.
    is_over: bool,
    /// Whether the latest answer with a status has reported a transaction.
    seems_open: bool,
    /// Whether the client has sent `BEGIN`, and has not ended that transaction itself.
    is_explicit: bool,
    /// Whether the client has switched autocommit off.
    is_manual: bool,
    is_open: bool,
    transaction: Transaction,
    pending: Option<&'static Statement>,
}

/// The tickets of the current or next transaction.
#[derive(Clone, Default, Hash)]
struct Transaction {
    /// The locks that must fence the work.
    tickets: Locks,
    /// Whether no work may run, because its ticket was refused or lost in a deadlock.
    is_refused: bool,
    /// Whether the gateway may refuse work because of an earlier error.
    has_failed: bool,
    /// Whether the client has presented tickets. Under a login, empty and refused ones count.
    is_announced: bool,
    is_used: bool,
    locks_tables: bool,
    /// Whether the server has visibly committed since the tickets were presented.
    has_outlasted: bool,
}

impl Transaction {
    fn is_replaceable(&self) -> bool {
        self.has_outlasted && !self.is_used
    }

    fn withdraw(&mut self, login: Locks) {
        let is_announced = !login.is_empty();
        *self = Transaction {
            is_announced,
            locks_tables: self.locks_tables && is_announced && !self.has_outlasted,
            ..Transaction::default()
        };
    }
}

impl std::fmt::Debug for Statement {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.trim_start_matches('\x03').fmt(f)
    }
}

impl Client {
    pub(super) fn new(login: Locks) -> Client {
        Client {
            login,
            ..Client::default()
        }
    }

    pub(super) fn login(&self) -> Locks {
        self.login
    }

    pub(super) fn must_be_dismissed(&self, server: &Server) -> bool {
        self.has_session_ticket || self.has_stale_ticket && !server.is_closed()
    }

    pub(super) fn is_waiting(&self) -> bool {
        self.pending.is_some()
    }

    pub(super) fn send(&mut self, statement: &'static Statement) -> Vec<u8> {
        self.pending = Some(statement);
        self.has_session_ticket |= statement.1 == Intent::SessionTicket;
        packet::packet(0, statement.0.as_bytes())
    }

    /// Returns the operations of a command, if it is the one that this client has sent.
    pub(super) fn operations_of(&self, command: &[u8]) -> Option<&'static [Operation]> {
        let Statement(payload, _, operations) = self.pending?;
        (payload.as_bytes() == command).then_some(operations)
    }

    /// Returns the locks that must fence a write which the server runs now.
    pub(super) fn locks_of_write(&self, fence: &Fence) -> Result<Locks, Fault> {
        if self.has_session_ticket || self.has_stale_ticket || self.transaction.is_refused {
            return Err(Fault::UnfencedWrite);
        }
        match fence.bound().without(self.locks()).is_empty() {
            true => Ok(self.locks()),
            false => Err(Fault::LeakedTicket),
        }
    }

    fn locks(&self) -> Locks {
        self.login.with(self.transaction.tickets)
    }

    /// Takes the last packet of an answer.
    pub(super) fn answered(
        &mut self,
        payload: &[u8],
        server: &mut Server,
        fence: &Fence,
    ) -> Result<(), Fault> {
        let unasked = || Fault::Broken("an answer belongs to no command".into());
        let intent = self.pending.take().ok_or_else(unasked)?.1;
        let outcome = match payload {
            [OK, ..] => Outcome::Done,
            [_, _, _, b'#', b'F', b'N', b'0', b'0', digit, ..] => Outcome::Refused(digit - b'0'),
            _ => Outcome::Failed,
        };
        match (intent, outcome) {
            (Intent::SessionTicket, Outcome::Refused(5)) => return Ok(()),
            (Intent::SessionTicket, _) => return Err(Fault::SurvivingSession),
            (Intent::Present(" "), Outcome::Done) => return Err(Fault::UnfencedWrite),
            (Intent::Present("") | Intent::Null, Outcome::Done)
                if self.is_explicit && self.transaction.tickets.is_empty() =>
            {
                return Err(Fault::UnfencedWrite);
            }
            (Intent::Rollback, Outcome::Done) | (_, Outcome::Refused(1 | 4))
                if server.is_closed() =>
            {
                return Ok(());
            }
            _ if server.is_closed() => return Err(Fault::SurvivingLogin),
            (Intent::Commit, Outcome::Done) if server.has_undone => return Err(Fault::LostWrite),
            (Intent::Work, Outcome::Refused(1 | 2)) if !self.may_be_refused(fence) => {
                return Err(Fault::LeakedTicket);
            }
            (Intent::Rollback, _) | (_, Outcome::Refused(_)) => server.has_undone = false,
            // The client has seen an error of this transaction.
            _ if self.transaction.has_failed => server.has_undone = false,
            _ => {}
        }
        match outcome {
            Outcome::Refused(code) => self.refused(intent, code),
            _ => self.ran(intent, outcome == Outcome::Done, server),
        }
        if !self.transaction.is_announced {
            self.is_manual = server.is_manual();
        } else if (self.is_manual || self.is_explicit)
            && !self.transaction.tickets.is_empty()
            && outcome == Outcome::Done
            && ok_status(payload).is_some_and(|status| status & IN_TRANSACTION == 0)
        {
            return Err(Fault::HiddenTransaction);
        }
        Ok(())
    }

    fn may_be_refused(&self, fence: &Fence) -> bool {
        let is_stale = self.locks().intersects(fence.raised());
        is_stale || self.transaction.has_failed
    }

    fn refused(&mut self, intent: Intent, code: u8) {
        let it = &mut self.transaction;
        self.is_open |= code == 5 && self.seems_open && it.tickets.is_empty();
        match intent {
            Intent::Null => {
                it.has_failed = true;
                it.is_refused |= it.tickets.is_empty();
            }
            Intent::Present(tickets) => {
                self.has_stale_ticket |= code == 1 && !tickets.is_empty();
                if code != 5 && it.is_replaceable() {
                    it.withdraw(self.login);
                }
                it.has_failed = true;
                it.is_announced |= !self.login.is_empty();
                let is_withdrawal = tickets.is_empty() && code != 5;
                it.is_refused |= !is_withdrawal && (code == 1 || it.tickets.is_empty());
            }
            Intent::Commit => {
                (self.is_open, self.is_explicit, self.seems_open) = (false, false, false);
                self.end();
            }
            Intent::Work | Intent::Deadlock | Intent::Ddl | Intent::LockTables
                if !self.is_manual && !self.is_open && !self.is_explicit && code != 5 =>
            {
                self.end();
            }
            _ => {}
        }
    }

    fn ran(&mut self, intent: Intent, is_done: bool, server: &Server) {
        let (was_open, it) = (self.is_open, &mut self.transaction);
        let may_end = !matches!(intent, Intent::Begin | Intent::Present(_) | Intent::Neutral);
        self.is_over |= may_end && !(server.is_open() || it.is_announced || it.is_refused);
        if is_done {
            self.is_explicit &= !std::mem::take(&mut self.is_over) || server.is_open();
        }
        // Under a ticket, the gateway asks for the status after an error.
        if is_done || it.is_announced {
            self.seems_open = server.is_open() || intent == Intent::Begin;
        }
        let awaits_own_end = self.is_manual || self.is_explicit;
        if !matches!(
            intent,
            Intent::Neutral
                | Intent::Null
                | Intent::Malformed
                | Intent::Autocommit(_)
                | Intent::RollbackTo
        ) {
            self.is_open = server.is_open() || intent == Intent::Begin;
        }
        let has_ended = match intent {
            Intent::Present("") if !it.is_used => {
                if self.is_explicit && (it.has_outlasted || !server.is_open()) {
                    (self.is_explicit, self.is_manual) = (false, server.is_manual());
                    it.locks_tables = false;
                }
                it.withdraw(self.login);
                false
            }
            Intent::Present(tickets) => {
                if it.is_replaceable() {
                    it.withdraw(self.login);
                }
                it.tickets = it.tickets.with(Locks::of(tickets));
                it.is_announced |= !it.tickets.is_empty();
                (it.is_refused, it.has_failed) = (false, false);
                false
            }
            Intent::Deadlock if !it.tickets.is_empty() && (was_open || awaits_own_end) => {
                *it = Transaction::default();
                (it.is_refused, it.has_failed, self.is_open) = (true, true, true);
                false
            }
            Intent::Deadlock if it.tickets.is_empty() && (was_open || awaits_own_end) => {
                self.is_explicit &= !it.is_announced;
                true
            }
            Intent::Work | Intent::Deadlock | Intent::Ddl => {
                it.is_used = self.is_open;
                let is_ddl = intent == Intent::Ddl && is_done;
                let is_idle = !self.is_open && !it.locks_tables;
                let commits = is_ddl || is_idle && (was_open || !self.is_manual);
                let has_switched = self.is_manual && !server.is_manual();
                it.has_outlasted = (it.has_outlasted || commits)
                    && it.is_announced
                    && !(it.is_used || has_switched);
                commits && !awaits_own_end
            }
            Intent::Begin => {
                it.locks_tables = false;
                let was_explicit = std::mem::replace(&mut self.is_explicit, true);
                was_open || was_explicit && it.has_outlasted
            }
            Intent::Commit | Intent::Rollback => {
                self.is_explicit &= self.is_open;
                true
            }
            Intent::RollbackTo => {
                it.is_refused &= !is_done;
                false
            }
            Intent::Autocommit(is_on) => {
                let commits =
                    std::mem::replace(&mut self.is_manual, !is_on) && is_on && !server.is_open();
                self.is_open &= !commits;
                self.is_explicit &= !commits;
                commits
            }
            Intent::LockTables => {
                (it.locks_tables, it.is_used) = (it.is_announced, self.is_open);
                it.has_outlasted &= !it.is_used;
                false
            }
            Intent::UnlockTables => {
                let was_locked = std::mem::take(&mut it.locks_tables);
                let commits = was_open && !self.is_open || was_locked && !self.is_manual;
                if commits && awaits_own_end {
                    it.has_outlasted |= it.is_announced && !it.is_refused;
                    it.is_used = false;
                } else if commits {
                    // The tickets end, but an error still needs its rollback.
                    *it = Transaction {
                        has_failed: it.has_failed,
                        ..Transaction::default()
                    };
                }
                false
            }
            Intent::Reset => {
                *self = Client::new(self.login);
                false
            }
            Intent::Neutral | Intent::Null | Intent::SessionTicket => false,
            Intent::Malformed => {
                it.is_used |= server.is_open();
                false
            }
        };
        if has_ended {
            self.end();
        }
    }

    fn end(&mut self) {
        self.transaction = Transaction::default();
    }
}
