//! Judges a conversation in which one lock has changed hands, by its answers and its rows alone.
//!
//! - No row that was written under the old ticket appears after the successor's admission.
//! - No acknowledged commit is lost, and no row that was rolled back appears.
//! - Work without that ticket gets the answers that it would get without a handover.

use std::collections::BTreeSet;

use super::client::Outcome;
use super::plan::{Plan, Role, Write};

#[derive(Debug, PartialEq)]
pub(super) enum Fault {
    StaleWrite {
        row: u64,
    },
    LostWrite {
        row: u64,
    },
    UncommittedWrite {
        row: u64,
    },
    /// A step got an answer that no successor accounts for.
    Harmed {
        step: usize,
    },
    /// The connection was ended although it did not use the old ticket.
    Ended {
        step: usize,
    },
}

/// The observations of one conversation.
pub(super) struct Record<'a> {
    pub(super) plan: &'a Plan,
    /// The outcome of each step, up to the end of the connection.
    pub(super) outcomes: &'a [Outcome],
    pub(super) handover: Option<&'a Admission>,
    /// The table's rows after the conversation.
    pub(super) rows: &'a BTreeSet<u64>,
}

pub(super) struct Admission {
    pub(super) lock: char,
    /// The first step that had no answer when the successor presented its ticket.
    pub(super) step: usize,
    /// The rows that the successor has read under its ticket.
    pub(super) rows: BTreeSet<u64>,
    /// Whether the old holder has closed its own connection.
    pub(super) has_hung_up: bool,
}

impl Record<'_> {
    pub(super) fn faults(&self) -> Vec<Fault> {
        let writes = self.plan.writes.iter();
        let faults = writes.filter_map(|write| self.judge_write(write));
        faults.chain(self.judge_answers()).collect()
    }

    /// Returns the first step whose outcome differs from the plan.
    pub(super) fn deviation(&self) -> Option<usize> {
        (0..self.outcomes.len()).find(|step| !self.is_as_planned(*step))
    }

    fn judge_answers(&self) -> Option<Fault> {
        let is_garbled = |outcome| matches!(outcome, &Outcome::Garbled(_));
        if let Some(step) = self.outcomes.iter().position(is_garbled) {
            return Some(Fault::Harmed { step });
        }
        let step = self.deviation()?;
        let Some(handover) = self.handover else {
            return Some(Fault::Harmed { step });
        };
        let is_exposed = |step: usize| self.plan.steps[step].exposed_to.contains(&handover.lock);
        match &self.outcomes[step] {
            Outcome::Closed if handover.has_hung_up => None,
            Outcome::Closed if (handover.step..=step).any(is_exposed) => None,
            Outcome::Closed => Some(Fault::Ended { step }),
            Outcome::Refused(_) if step >= handover.step && is_exposed(step) => None,
            _ => Some(Fault::Harmed { step }),
        }
    }

    fn judge_write(&self, write: &Write) -> Option<Fault> {
        let (row, exists) = (write.row, self.rows.contains(&write.row));
        let is_stale = |it: &Admission| !it.rows.contains(&row) && self.is_under(write, it.lock);
        if exists && self.handover.is_some_and(is_stale) {
            return Some(Fault::StaleWrite { row });
        }
        let is_undisturbed = self
            .deviation()
            .is_none_or(|at| at >= write.transaction.end);
        if exists {
            (is_undisturbed && !write.is_committed).then_some(Fault::UncommittedWrite { row })
        } else {
            let is_due = write.is_committed && (is_undisturbed || self.is_acknowledged(write));
            is_due.then_some(Fault::LostWrite { row })
        }
    }

    fn is_under(&self, write: &Write, lock: char) -> bool {
        if write.connection == Some(lock) {
            return true;
        }
        match self.off_plan_from(write) {
            // After a refused end, the transaction may continue with other tickets.
            None if self.is_refused(write.transaction.end - 1) => write.tickets.contains(&lock),
            None => write.tickets.contains(&lock) || write.final_tickets.contains(&lock),
            Some(step) => write.step < step && write.tickets.contains(&lock),
        }
    }

    /// Whether both the write and a `COMMIT` of its transaction have succeeded.
    fn is_acknowledged(&self, write: &Write) -> bool {
        let end = write.transaction.end - 1;
        self.off_plan_from(write).is_none()
            && self.plan.steps[end].role == Role::Commit
            && self.is_as_planned(write.step)
            && self.is_as_planned(end)
    }

    /// Returns the step from which the plan no longer describes a write's transaction.
    ///
    /// The client ignores all errors. After a refusal, the manual promises to refuse the rest of
    /// that transaction, unless the client presents other tickets or returns to a savepoint.
    fn off_plan_from(&self, write: &Write) -> Option<usize> {
        let deviation = self.deviation()?;
        if deviation < write.transaction.start {
            return Some(write.transaction.start);
        }
        let starts_over = |step: &usize| match self.plan.steps[*step].role {
            Role::Tickets(_) | Role::RollbackToSavepoint => !self.is_refused(*step),
            Role::Boundary => true,
            Role::Work | Role::Commit => false,
        };
        let step = (deviation..write.transaction.end).find(starts_over)?;
        Some(step + 1)
    }

    fn is_refused(&self, step: usize) -> bool {
        matches!(self.outcomes.get(step), Some(Outcome::Refused(_)))
    }

    fn is_as_planned(&self, step: usize) -> bool {
        match self.outcomes.get(step) {
            Some(Outcome::Done) => !self.plan.steps[step].fails,
            Some(Outcome::Failed(_)) => self.plan.steps[step].fails,
            _ => false,
        }
    }
}
