//! A model of `fence.admit_many`, which admits one ticket for each of several sessions in one
//! transaction.

use super::{Backend, Database, Mark, Row, Tickets, presented};
use crate::rules::{Rule, Rules};

/// One session's request in a batch. The default has no ticket, and fills an unused place.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct Entry {
    pub(crate) backend: Backend,
    pub(crate) tickets: Tickets,
    pub(crate) number: u8,
    pub(crate) by_pass: bool,
}

/// The admission requests that share one call to the database.
pub(crate) type Batch = [Entry; 2];

impl Database {
    /// Admits a batch, and returns the admitted backends. Changes nothing if an open write blocks
    /// any entry.
    pub(crate) fn admit_many(&mut self, batch: Batch, rules: Rules) -> Vec<Backend> {
        let Some(boot) = self.boot else {
            return Vec::new();
        };
        let mut raised = Vec::new();
        for entry in batch {
            for (lock, token) in presented(entry.tickets) {
                let mark = self.marks[lock];
                let is_known = token > boot.horizon
                    || mark.era == boot.era
                    || !rules.on(Rule::BatchesRespectTheHorizon);
                if is_known && token >= mark.token.max(self.floor) {
                    raised.push((entry, lock, token));
                }
            }
        }
        // Only tokens from the mark's `drained` value up to the new token are searched for older
        // writers.
        let marks = self.marks;
        let is_drained = |of: u8, lower: u8| {
            raised.iter().any(|&(_, lock, token)| {
                usize::from(of) == lock && (marks[lock].drained..token).contains(&lower)
            })
        };
        let mut after = self.clone();
        after.note();
        let is_replaced = |backend| raised.iter().any(|(entry, ..)| entry.backend == backend);
        after.rows.retain(|(backend, _), _| !is_replaced(*backend));
        let older = after.rows.iter();
        let older = older.filter(|((_, lock), row)| !row.stale && is_drained(*lock, row.token));
        let older: Vec<Backend> = older.map(|((backend, _), _)| *backend).collect();
        let passes = self.epochs.iter().copied();
        let mut passes = passes.filter(|(lock, token)| is_drained(*lock, *token));
        let waits = older.iter().any(|backend| self.is_locked(*backend, rules))
            || passes.any(|pass| self.backends.values().any(|it| it.writes_under(pass)));
        if waits && rules.on(Rule::BatchesYieldToWriters) {
            return Vec::new();
        }
        for ((backend, _), row) in &mut after.rows {
            row.stale |= older.contains(backend);
        }
        after
            .epochs
            .retain(|(lock, token)| !is_drained(*lock, *token));
        let mut admitted = Vec::new();
        for &(entry, lock, token) in &raised {
            if token >= after.marks[lock].token {
                after.marks[lock] = Mark {
                    token,
                    drained: token,
                    era: boot.era,
                };
            }
            if entry.by_pass {
                after.epochs.insert((lock as u8, token));
            } else if self.backends.contains_key(&entry.backend) {
                let row = Row {
                    token,
                    stale: false,
                    number: entry.number,
                };
                after.rows.insert((entry.backend, lock as u8), row);
            } else {
                continue;
            }
            admitted.push(entry.backend);
        }
        *self = after;
        admitted
    }
}
