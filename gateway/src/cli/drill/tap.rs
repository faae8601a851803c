//! The interface between the drill and its taps. A tap carries one connection of the job to the
//! gateway, lets the drill delay each statement, and reports the writes.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use lockd_client::{Client, Watch};
use tokio::sync::{mpsc, oneshot};

use super::ledger::{Answer, Counts, Ledger, Lock, Period, Tally};
use super::statement::{Guess, Summary};

/// The state that the taps of one run share with the drill.
pub(super) struct Observer {
    pub(super) lock: Arc<Lock>,
    pub(super) gateway: SocketAddr,
    pub(super) cell: Client,
    /// The changes of the lock since the start of this run.
    pub(super) changes: Mutex<Watch>,
    pub(super) was_granted: AtomicBool,
    /// Whether the drill has taken the lock from the job.
    pub(super) is_lost: AtomicBool,
    pub(super) reports: mpsc::UnboundedSender<Report>,
}

pub(super) enum Report {
    Statement(Held),
    Committed(Tally),
    /// The writes of a transaction that was open when its connection ended.
    Abandoned(Tally),
    /// The statements and logins that the fence has refused.
    Refused(Counts),
}

/// A statement that the job has sent, and that the gateway has not seen yet.
pub(super) struct Held {
    pub(super) candidate: Candidate,
    pub(super) delay: Delay,
    pub(super) answer: oneshot::Receiver<Answer>,
}

/// A statement that the drill may hold back until the job has lost its lock.
#[derive(Debug)]
pub(super) struct Candidate {
    pub(super) summary: Summary,
    /// Whether the statement will run under the lock's ticket.
    pub(super) has_ticket: bool,
}

impl Candidate {
    /// Chooses the statement of a message that is best to hold back. If none looks like a write but
    /// the transaction has already written, returns that earlier write: holding back the message
    /// also delays that write's commit.
    pub(super) fn choose(mut statements: Vec<Candidate>, ledger: &Ledger) -> Option<Candidate> {
        let rank = |it: &Candidate| {
            let guess = it.summary.guess;
            (guess == Guess::None, !it.has_ticket, guess != Guess::Rows)
        };
        statements.sort_by_key(rank);
        let first = statements.into_iter().next();
        let is_write = (first.as_ref()).is_some_and(|it| it.summary.guess != Guess::None);
        match ledger.open_write() {
            Some(write) if !is_write && write.period == Period::Held && ledger.has_ticket() => {
                Some(Candidate {
                    summary: Summary::new(write.statement.clone(), Guess::Other),
                    has_ticket: true,
                })
            }
            _ => first,
        }
    }
}

/// Keeps a statement from the gateway. Dropping it discards the statement and ends the connection.
pub(super) struct Delay(oneshot::Sender<()>);

impl Delay {
    /// Delivers the statement, unless its connection has ended meanwhile.
    pub(super) fn release(self) {
        let _ = self.0.send(());
    }
}

/// A client's message on a connection that has no tap.
pub(super) struct Sent {
    pub(super) bytes: Vec<u8>,
    pub(super) is_statement: bool,
}

impl Observer {
    /// Returns the current state of the lock. Queries the cell, because the event of a watch could
    /// arrive after the job's first write. Skips the query if the transaction has the ticket.
    pub(super) async fn period(&self, has_ticket: bool) -> Period {
        if self.is_lost.load(Ordering::Relaxed) {
            return Period::Lost;
        } else if has_ticket {
            self.was_granted.store(true, Ordering::Relaxed);
            return Period::Held;
        }
        // Look before the query, or a first grant just after its answer would seem to have ended.
        let was_granted = self.has_seen_grant();
        match self.cell.who(self.lock.name.as_str()).await {
            Ok(detail) if detail.iter().all(|it| it.holders.is_empty()) => match was_granted {
                true => Period::Released,
                false => Period::Before,
            },
            // Without an answer, assume the period in which a write needs the ticket.
            _ => {
                self.was_granted.store(true, Ordering::Relaxed);
                Period::Held
            }
        }
    }

    /// Shows a statement to the drill. Returns whether to deliver it, once the drill has decided.
    pub(super) async fn offer(
        &self,
        candidate: Candidate,
        answer: oneshot::Receiver<Answer>,
    ) -> bool {
        let (release, released) = oneshot::channel();
        let held = Held {
            candidate,
            delay: Delay(release),
            answer,
        };
        self.reports.send(Report::Statement(held)).is_ok() && released.await.is_ok()
    }

    pub(super) fn collect(&self, ledger: &mut Ledger) {
        let committed = ledger.take_committed();
        if !committed.is_empty() {
            // Sending fails only after the end of the run.
            let _ = self.reports.send(Report::Committed(committed));
        }
        let refused = ledger.take_refused();
        if !refused.is_empty() {
            let _ = self.reports.send(Report::Refused(refused));
        }
    }

    /// Reports the remaining writes of a connection that has ended, committed or not.
    pub(super) fn close(&self, ledger: &mut Ledger) {
        self.collect(ledger);
        let _ = self.reports.send(Report::Abandoned(ledger.take_open()));
    }

    /// Whether the lock has been granted in this run. Only the watch shows a grant during which the
    /// job has sent nothing.
    fn has_seen_grant(&self) -> bool {
        let mut changes = self.changes.lock().unwrap_or_else(PoisonError::into_inner);
        let has_changed = !matches!(changes.try_next(), Ok(None));
        self.was_granted.fetch_or(has_changed, Ordering::Relaxed) || has_changed
    }
}
