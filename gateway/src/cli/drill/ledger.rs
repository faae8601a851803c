//! The writes and tickets of one connection. No I/O.
//!
//! A write is judged when its transaction commits: a ticket that joins later fences it too, and a
//! write that is rolled back needs none.

use std::collections::BTreeMap;
use std::mem::take;

use lockd_protocol::login;
use lockd_protocol::ticket::Verifier;

/// The lock under test. A ticket from any grant of this lock fences a write, because the next
/// holder's admission shuts out all earlier tokens.
pub(super) struct Lock {
    pub(super) name: String,
    pub(super) verifier: Verifier,
}

impl Lock {
    pub(super) fn is_in_tickets(&self, tickets: &[u8]) -> bool {
        let tickets = str::from_utf8(tickets).unwrap_or_default();
        let mut tickets = tickets.split([' ', ',', '\t', '\r', '\n']);
        tickets.any(|it| (self.verifier.verify(it)).is_ok_and(|it| it.lock.as_str() == self.name))
    }

    pub(super) fn is_in_user(&self, user: &[u8]) -> bool {
        let claims = login::split(user).map(|(claims, _)| claims);
        (claims.unwrap_or_default().iter()).any(|it| it.lock.as_str() == self.name)
    }
}

/// The state of the lock at the moment when the job sent a statement.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Period {
    Outside,
    Held,
    /// The drill has taken the lock from the job.
    Lost,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Ticket {
    /// The connection has never had the lock's ticket.
    Never,
    /// The connection has had the lock's ticket, but not for this write.
    Missing,
    Present,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Write {
    pub(super) statement: String,
    pub(super) period: Period,
    pub(super) ticket: Ticket,
}

/// Writes, and how often each was made.
pub(super) type Tally = BTreeMap<Write, u64>;

pub(super) fn add(tally: &mut Tally, writes: impl IntoIterator<Item = (Write, u64)>) {
    for (write, count) in writes {
        *tally.entry(write).or_default() += count;
    }
}

/// The writes of one connection, and whether it has the ticket of the lock under test. Tickets of
/// other locks are not recorded.
#[derive(Default)]
pub(super) struct Ledger {
    has_fenced_login: bool,
    /// Whether the login presented the ticket. A reset returns to that state.
    starts_with_ticket: bool,
    has_session_ticket: bool,
    has_transaction_ticket: bool,
    has_had_ticket: bool,
    /// The open transaction's writes since its last savepoint.
    writes: Tally,
    savepoints: Vec<Savepoint>,
    committed: Tally,
}

struct Savepoint {
    name: Vec<u8>,
    had_ticket: bool,
    /// The writes between the previous savepoint and this one.
    earlier: Tally,
}

impl Ledger {
    /// Records a login or a change of user. Nothing removes the locks of a fenced login.
    pub(super) fn log_in(&mut self, is_fenced: bool, has_ticket: bool) {
        self.has_fenced_login |= is_fenced;
        self.starts_with_ticket = has_ticket;
        self.reset_session();
    }

    pub(super) fn connection_has_ticket(&self) -> bool {
        self.has_fenced_login || self.has_session_ticket
    }

    pub(super) fn has_ticket(&self) -> bool {
        self.connection_has_ticket() || self.has_transaction_ticket
    }

    /// Returns one of the open transaction's writes, preferably one that was made under the lock.
    pub(super) fn open_write(&self) -> Option<&Write> {
        let earlier = self.savepoints.iter().flat_map(|it| it.earlier.keys());
        (earlier.chain(self.writes.keys())).max_by_key(|it| it.period)
    }

    pub(super) fn set_session(&mut self, has_ticket: bool) {
        self.has_session_ticket = has_ticket;
        self.has_had_ticket |= has_ticket;
    }

    pub(super) fn reset_session(&mut self) {
        self.set_session(self.starts_with_ticket);
    }

    /// Records a ticket for the open or next transaction.
    pub(super) fn present(&mut self) {
        (self.has_transaction_ticket, self.has_had_ticket) = (true, true);
    }

    /// Records an empty ticket, which has no effect once the transaction has written.
    pub(super) fn withdraw(&mut self) {
        self.has_transaction_ticket &= self.open_write().is_some();
    }

    pub(super) fn write(&mut self, statement: &str, period: Period) {
        let ticket = match self.has_had_ticket {
            _ if self.connection_has_ticket() => Ticket::Present,
            true => Ticket::Missing,
            false => Ticket::Never,
        };
        let write = Write {
            statement: statement.to_owned(),
            period,
            ticket,
        };
        add(&mut self.writes, [(write, 1)]);
    }

    pub(super) fn set_savepoint(&mut self, name: &[u8]) {
        self.savepoints.push(Savepoint {
            name: name.to_vec(),
            had_ticket: self.has_transaction_ticket,
            earlier: take(&mut self.writes),
        });
    }

    pub(super) fn release(&mut self, name: &[u8]) {
        if let Some(at) = self.savepoints.iter().rposition(|it| it.name == name) {
            self.release_from(at);
        }
    }

    pub(super) fn roll_back_to(&mut self, name: &[u8]) {
        if let Some(at) = self.savepoints.iter().rposition(|it| it.name == name) {
            self.savepoints.truncate(at + 1);
            self.writes.clear();
            self.has_transaction_ticket &= self.savepoints.last().is_some_and(|it| it.had_ticket);
        }
    }

    /// Counts the open transaction's writes as committed, but keeps its ticket for later writes.
    pub(super) fn settle(&mut self) {
        let writes = self.take_open();
        add(&mut self.committed, writes);
    }

    pub(super) fn commit(&mut self) {
        self.settle();
        self.has_transaction_ticket = false;
    }

    pub(super) fn roll_back(&mut self) {
        self.take_open();
        self.has_transaction_ticket = false;
    }

    pub(super) fn take_committed(&mut self) -> Tally {
        take(&mut self.committed)
    }

    /// Removes and returns the open transaction's writes. They all count as fenced if the
    /// transaction has the ticket now.
    pub(super) fn take_open(&mut self) -> Tally {
        self.release_from(0);
        let mut judged = Tally::new();
        for (mut write, count) in take(&mut self.writes) {
            if self.has_ticket() {
                write.ticket = Ticket::Present;
            }
            add(&mut judged, [(write, count)]);
        }
        judged
    }

    fn release_from(&mut self, at: usize) {
        for savepoint in self.savepoints.drain(at..) {
            add(&mut self.writes, savepoint.earlier);
        }
    }
}
