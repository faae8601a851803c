//! Tickets that last one transaction: rollbacks and `REPEATABLE READ` snapshots.
//!
//! In instances with `per_transaction`, a client presents its tickets in each transaction, possibly
//! after an earlier read, and the tickets end with the transaction.

use std::collections::BTreeSet;

use crate::database::{Backend, Database, LOCKS, Mark, Tickets, presented};
use crate::rules::{Rule, Rules};

/// The state of a backend's open transaction that is needed only to model tickets that last one
/// transaction.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Transaction {
    pub(crate) snapshot: Option<Snapshot>,
    /// The fence's state before this transaction's admission, saved only if a rollback would undo
    /// that admission.
    undo: Option<([Mark; LOCKS], EagerFence)>,
}

/// Pairs of a lock and a token that have a pass.
pub(crate) type EagerFence = BTreeSet<(u8, u8)>;

/// The snapshot that a `REPEATABLE READ` transaction sees.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Snapshot {
    epochs: EagerFence,
    /// The tickets of the writes that were committed after the snapshot was taken.
    missed: BTreeSet<Tickets>,
}

impl Transaction {
    /// Whether the trigger can see the passes of these tickets.
    pub(crate) fn sees(&self, tickets: Tickets, rules: Rules) -> bool {
        let has = |snapshot: &Snapshot| {
            presented(tickets).all(|(lock, token)| snapshot.epochs.contains(&(lock as u8, token)))
        };
        !rules.on(Rule::PassesAreReadFromTheSnapshot) || self.snapshot.as_ref().is_none_or(has)
    }

    /// Whether the snapshot lacks a committed write under a lower token than these.
    pub(crate) fn misses_older_write(&self, tickets: Tickets) -> bool {
        let is_older =
            |other: &Tickets| presented(*other).any(|(lock, token)| token < tickets[lock]);
        let misses = |snapshot: &Snapshot| snapshot.missed.iter().any(is_older);
        self.snapshot.as_ref().is_some_and(misses)
    }
}

impl Database {
    pub(crate) fn take_snapshot(&mut self, backend: Backend) {
        let snapshot = Snapshot {
            epochs: self.epochs.clone(),
            missed: BTreeSet::new(),
        };
        if let Some(serving) = self.backends.get_mut(&backend) {
            serving.transaction.snapshot = Some(snapshot);
        }
    }

    /// Records in every open snapshot that it misses this committed write.
    pub(crate) fn record_commit(&mut self, tickets: Tickets) {
        for serving in self.backends.values_mut() {
            if let Some(snapshot) = &mut serving.transaction.snapshot {
                snapshot.missed.insert(tickets);
            }
        }
    }

    /// Injects a deliberate bug: the next admission becomes part of the client's own transaction,
    /// so a rollback undoes it.
    pub(crate) fn admit_within_transaction(&mut self, backend: Backend) {
        let before = (self.marks, self.epochs.clone());
        if let Some(serving) = self.backends.get_mut(&backend) {
            serving.transaction.undo.get_or_insert(before);
        }
    }

    /// Whether another backend's uncommitted admission has the marks locked.
    pub(crate) fn is_admitting_elsewhere(&self, backend: Backend) -> bool {
        let mut others = self.backends.iter().filter(|(other, _)| **other != backend);
        others.any(|(_, serving)| serving.transaction.undo.is_some())
    }

    pub(crate) fn roll_back(&mut self, backend: Backend) {
        let Some(serving) = self.backends.get_mut(&backend) else {
            return;
        };
        serving.open = None;
        if let Some(before) = std::mem::take(&mut serving.transaction).undo {
            (self.marks, self.epochs) = before;
        }
    }
}
