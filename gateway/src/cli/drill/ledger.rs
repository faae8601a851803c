//! The writes and tickets of one connection. No I/O.
//!
//! A write is judged when its transaction commits: a ticket that joins later fences it too, and a
//! write that is rolled back needs none.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;

use lockd_protocol::login;
use lockd_protocol::ticket::Verifier;
use lockd_protocol::types::LockName;

use super::prefixes::Prefixes;
use super::statement::Summary;

/// The name under which a refused login is listed.
pub(super) const LOGIN: &str = "a login";

/// The lock under test. A ticket from any grant of this lock fences a write, because the next
/// holder's admission shuts out all earlier tokens.
pub(super) struct Lock {
    pub(super) name: String,
    pub(super) verifier: Verifier,
    pub(super) prefixes: Prefixes,
}

impl Lock {
    pub(super) fn in_tickets(&self, tickets: &[u8]) -> Locks {
        let tickets = str::from_utf8(tickets).unwrap_or_default();
        let tickets = tickets.split([' ', ',', '\t', '\r', '\n']);
        let valid = tickets.filter_map(|it| self.verifier.verify(it).ok());
        valid
            .map(|it| self.compare(&it.lock))
            .max()
            .unwrap_or_default()
    }

    /// Returns the locks in a user name, and remembers their prefixes.
    pub(super) fn log_in(&self, user: &[u8]) -> Locks {
        let (claims, _) = login::split(user).unwrap_or_default();
        self.prefixes.add(&claims);
        let locks = claims.iter().map(|it| self.compare(&it.lock));
        locks.max().unwrap_or_default()
    }

    fn compare(&self, name: &LockName) -> Locks {
        match name.as_str() == self.name {
            true => Locks::Tested,
            false => Locks::Others,
        }
    }
}

/// The locks of a login or of some tickets. The maximum of two values describes their union.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Locks {
    #[default]
    None,
    Others,
    /// The lock under test, and perhaps others.
    Tested,
}

/// The state of the lock at the moment when the job sent a statement.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Period {
    /// The lock has not been granted yet in this run.
    Before,
    /// The lock is free again.
    Released,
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
    /// The write has only the tickets of other locks.
    OfOtherLock,
    Present,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Write {
    pub(super) statement: String,
    pub(super) period: Period,
    pub(super) ticket: Ticket,
    pub(super) has_prefix: bool,
}

/// The database's answer to a statement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Answer {
    Accepted,
    /// The database has ended the session, as an admission does to older holders.
    Ended,
    Error {
        code: String,
        message: String,
    },
}

/// Writes, and how often each was made.
pub(super) type Tally = BTreeMap<Write, u64>;

/// The names of statements or processes, and how often each was seen.
pub(super) type Counts = BTreeMap<String, u64>;

pub(super) fn add<K: Ord>(counts: &mut BTreeMap<K, u64>, more: impl IntoIterator<Item = (K, u64)>) {
    for (key, count) in more {
        *counts.entry(key).or_default() += count;
    }
}

/// The writes of one connection, and the locks under which it works.
#[derive(Default)]
pub(super) struct Ledger {
    /// The locks of the user name and of the start-up ticket.
    login: Locks,
    transaction: Locks,
    has_had_ticket: bool,
    /// The open transaction's writes since its last savepoint.
    writes: Tally,
    savepoints: Vec<Savepoint>,
    committed: Tally,
    refused: Counts,
    /// The names of the statements with a login's prefix that SQL's `PREPARE` has created.
    prepared_with_prefix: BTreeSet<String>,
}

struct Savepoint {
    name: Vec<u8>,
    locks: Locks,
    /// The writes between the previous savepoint and this one.
    earlier: Tally,
}

impl Ledger {
    /// Records a login or a change of user. Nothing removes the locks of a fenced login.
    pub(super) fn log_in(&mut self, locks: Locks) {
        self.login = self.login.max(locks);
    }

    pub(super) fn connection_has_ticket(&self) -> bool {
        self.login == Locks::Tested
    }

    pub(super) fn has_ticket(&self) -> bool {
        self.connection_has_ticket() || self.transaction == Locks::Tested
    }

    /// Returns one of the open transaction's writes, preferably one that was made under the lock.
    pub(super) fn open_write(&self) -> Option<&Write> {
        let earlier = self.savepoints.iter().flat_map(|it| it.earlier.keys());
        (earlier.chain(self.writes.keys())).max_by_key(|it| it.period)
    }

    /// Records tickets for the open or next transaction.
    pub(super) fn present(&mut self, locks: Locks) {
        self.transaction = self.transaction.max(locks);
        self.has_had_ticket |= locks == Locks::Tested;
    }

    /// Records an empty ticket, which has no effect once the transaction has written.
    pub(super) fn withdraw(&mut self) {
        if self.open_write().is_none() {
            self.transaction = Locks::None;
        }
    }

    /// Remembers whether a `PREPARE` contains a login's prefix. Ignores other statements.
    pub(super) fn prepare(&mut self, statement: &Summary) {
        if let Some(name) = statement.object_of("prepare") {
            match statement.has_prefix {
                true => self.prepared_with_prefix.insert(name),
                false => self.prepared_with_prefix.remove(&name),
            };
        }
    }

    pub(super) fn write(&mut self, statement: &Summary, period: Period) {
        let ticket = match self.login {
            Locks::Tested => Ticket::Present,
            Locks::Others => Ticket::OfOtherLock,
            Locks::None if self.has_had_ticket => Ticket::Missing,
            Locks::None => Ticket::Never,
        };
        let prepared = statement.object_of("execute");
        let write = Write {
            statement: statement.name.clone(),
            period,
            ticket,
            has_prefix: statement.has_prefix
                || prepared.is_some_and(|it| self.prepared_with_prefix.contains(&it)),
        };
        add(&mut self.writes, [(write, 1)]);
    }

    /// Records the answer to a statement or login, if it is a refusal by the fence.
    pub(super) fn note_refusal(&mut self, name: &str, answer: &Answer) {
        let reason = match answer {
            Answer::Error { code, .. } if code.starts_with("FN") => code.as_str(),
            Answer::Ended if self.has_ticket() => "session ended",
            _ => return,
        };
        add(&mut self.refused, [(format!("{name} ({reason})"), 1)]);
    }

    pub(super) fn set_savepoint(&mut self, name: &[u8]) {
        self.savepoints.push(Savepoint {
            name: name.to_vec(),
            locks: self.transaction,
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
            let earlier = self.savepoints.last().map(|it| it.locks);
            self.transaction = self.transaction.min(earlier.unwrap_or_default());
        }
    }

    /// Counts the open transaction's writes as committed, but keeps its ticket for later writes.
    pub(super) fn settle(&mut self) {
        let writes = self.take_open();
        add(&mut self.committed, writes);
    }

    pub(super) fn commit(&mut self) {
        self.settle();
        self.transaction = Locks::None;
    }

    pub(super) fn roll_back(&mut self) {
        self.take_open();
        self.transaction = Locks::None;
    }

    pub(super) fn take_committed(&mut self) -> Tally {
        take(&mut self.committed)
    }

    pub(super) fn take_refused(&mut self) -> Counts {
        take(&mut self.refused)
    }

    /// Removes and returns the open transaction's writes. They all count as fenced if the
    /// transaction has the ticket now.
    pub(super) fn take_open(&mut self) -> Tally {
        self.release_from(0);
        let mut judged = Tally::new();
        for (mut write, count) in take(&mut self.writes) {
            if self.has_ticket() {
                write.ticket = Ticket::Present;
            } else if self.transaction == Locks::Others {
                write.ticket = write.ticket.max(Ticket::OfOtherLock);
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
