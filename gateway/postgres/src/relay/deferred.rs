//! Remembers the tickets whose pin was deferred, because a further ticket may replace them in the
//! setting `fence.ticket` before the pin reads it. Builds SQL, and sends nothing.
//!
//! Only the server knows which tickets a rollback to a savepoint removes or restores. So after a
//! savepoint, each presentation and withdrawal sets a *flag*: a local setting that the server rolls
//! back together with the ticket, and that the pin tests. A flag contains no pass.

use std::sync::Arc;

use super::local_tickets::PIN;
use super::transaction::{Progress, Savepoints, Step, Transaction};
use crate::limits::DEFERRED_PINS_MAX;

/// The name of a flag, without the index of its presentation.
const FLAG: &str = "fence.counts_";

/// The presentations by `SET LOCAL` before a transaction's first work.
#[derive(Clone, Debug, Default)]
pub(super) struct Deferred {
    presentations: Vec<Presentation>,
    /// Whether no statement has changed `fence.ticket` since the last of the presentations.
    is_last_in_setting: bool,
}

#[derive(Clone, Debug)]
struct Presentation {
    passes: Arc<str>,
    counts: Counts,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Counts {
    Always,
    /// The tickets were presented after a savepoint.
    IfFlagIsOn,
    /// The tickets were presented before all savepoints, and withdrawn after one.
    UnlessFlagIsOff,
}

impl Deferred {
    pub(super) fn is_empty(&self) -> bool {
        self.presentations.is_empty()
    }

    /// Whether the list of presentations has reached its limit, so that the pin has to run now.
    pub(super) fn is_full(&self) -> bool {
        self.presentations.len() >= DEFERRED_PINS_MAX
    }

    /// Whether only a flag shows that one of the tickets still needs its pin. `RESET ALL` erases
    /// flags, so the pin has to run before it.
    pub(super) fn depends_on_flags(&self) -> bool {
        let mut presentations = self.presentations.iter();
        presentations.any(|it| it.counts == Counts::IfFlagIsOn)
    }

    /// Returns the statements that update the flags, and have to run directly before `step`.
    pub(super) fn flags_before(&self, step: Step, state: Transaction) -> Vec<String> {
        let count = self.presentations.len();
        let set = |index, value| format!("set local {FLAG}{index} = '{value}'");
        match step {
            _ if state.savepoints == Savepoints::None => Vec::new(),
            Step::Ticket if defers(state) => vec![set(count, "on")],
            Step::Withdrawal(_) => (0..count).map(|index| set(index, "off")).collect(),
            _ => Vec::new(),
        }
    }

    /// Returns one call of the pin for each presentation that a later one may have replaced in
    /// `fence.ticket`. `argument` turns passes into a literal or a parameter.
    pub(super) fn pins(&self, mut argument: impl FnMut(&str) -> String) -> Vec<String> {
        let count = self.presentations.len() - usize::from(self.is_last_in_setting);
        let replaced = self.presentations.iter().take(count).enumerate();
        let pin = |(index, presentation): (usize, &Presentation)| {
            let call = format!("{PIN}({})", argument(&presentation.passes));
            let flag = format!("pg_catalog.current_setting('{FLAG}{index}', true)");
            let when = |value| format!("case when pg_catalog.starts_with({flag}, '{value}')");
            match presentation.counts {
                Counts::Always => call,
                Counts::IfFlagIsOn => format!("{} then {call} end", when("on")),
                Counts::UnlessFlagIsOff => format!("{} then true else {call} end", when("off")),
            }
        };
        replaced.map(pin).collect()
    }

    /// Records a step that has led to `state`, with the passes of a [`Step::Ticket`].
    pub(super) fn apply(&mut self, step: Step, passes: Option<&Arc<str>>, state: Transaction) {
        let has_savepoint = state.savepoints != Savepoints::None;
        match (step, passes) {
            _ if !state.has_tickets => self.clear(),
            (Step::Pin | Step::Withdrawal(_), _) if !has_savepoint => self.clear(),
            (Step::Ticket, Some(passes)) if defers(state) => {
                let counts = match has_savepoint {
                    true => Counts::IfFlagIsOn,
                    false => Counts::Always,
                };
                let passes = Arc::clone(passes);
                self.presentations.push(Presentation { passes, counts });
                self.is_last_in_setting = true;
            }
            (Step::Withdrawal(_), _) => {
                for presentation in &mut self.presentations {
                    if presentation.counts == Counts::Always {
                        presentation.counts = Counts::UnlessFlagIsOff;
                    }
                }
                self.is_last_in_setting = false;
            }
            _ => self.is_last_in_setting &= !step.changes_setting(),
        }
    }

    fn clear(&mut self) {
        self.presentations.clear();
        self.is_last_in_setting = false;
    }
}

/// Whether the pin of a `SET LOCAL` waits for the transaction's first work.
pub(super) fn defers(state: Transaction) -> bool {
    state.progress < Progress::Notified
}
