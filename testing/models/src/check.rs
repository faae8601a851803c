//! Searches for a sequential order that explains a lock's history: the algorithm of Wing and Gong
//! (1993), with memoization (Lowe, 2017).
//!
//! An operation took effect at one moment between its call and its return. One that never returned
//! took effect at some moment after its call, or never.

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashSet};
use std::fmt;

use super::lock::{LockModel, LockState, Op, Owner, Ret};

/// The number of search states after which the linearizability check gives up.
const CONFIGURATIONS_MAX: usize = 100_000;

/// The maximum number of operations that are listed in the description of a non-linearizable
/// history.
const LISTED_MAX: usize = 12;

/// An operation in a history. All times come from one clock, in any unit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Operation {
    /// The time at which the operation was called.
    pub called: u64,
    pub op: Op,
    /// The time at which the operation returned, and its result; `None` if the outcome is unknown.
    pub returned: Option<(u64, Ret)>,
}

/// The result of a linearizability check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// A sequential order explains the history.
    Linearizable,
    Refused(Refusal),
    /// The linearizability check reached its limit of search states without a result.
    Undecided,
}

impl Verdict {
    /// Returns whether the history was found not to be linearizable.
    #[must_use]
    pub fn is_refused(&self) -> bool {
        matches!(self, Verdict::Refused(_))
    }
}

/// Evidence that a history is not linearizable: the longest valid order, and the operations that
/// cannot follow it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    /// The number of operations in the longest valid sequential order that the search found.
    pub ordered: usize,
    /// The lock's state after the longest valid order.
    pub state: LockState,
    /// The operations that could come next after the longest valid order, judged by their times. A
    /// lock in the state reached by that order would not give any of them its recorded result.
    pub stuck: Vec<Operation>,
}

impl Refusal {
    /// Describes why the history is not linearizable, using `name` for owners and `time` for times.
    #[must_use]
    pub fn describe(&self, name: &dyn Fn(Owner) -> String, time: &dyn Fn(u64) -> String) -> String {
        let mut lines = vec![
            "no order of its operations explains their answers".to_owned(),
            format!(
                "  after {} of them it is {},",
                self.ordered,
                self.state.describe(name)
            ),
            "  and none of these can be next:".to_owned(),
        ];
        let line = |operation: &Operation| format!("    {}", operation.describe(name, time));
        lines.extend(self.stuck.iter().take(LISTED_MAX).map(line));
        if self.stuck.len() > LISTED_MAX {
            lines.push(format!("    and {} more", self.stuck.len() - LISTED_MAX));
        }
        lines.join("\n")
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = |owner: Owner| format!("session {} (owner {})", owner.session, owner.who);
        f.write_str(&self.describe(&name, &|time| time.to_string()))
    }
}

impl Operation {
    fn describe(&self, name: &dyn Fn(Owner) -> String, time: &dyn Fn(u64) -> String) -> String {
        let called = time(self.called);
        match self.returned {
            Some((at, ret)) => format!(
                "{called} to {}  {}: {}",
                time(at),
                self.op.describe(name),
                ret.describe()
            ),
            None => format!("{called}  {}: no answer", self.op.describe(name)),
        }
    }
}

/// A search state: the operations that have taken effect, and the resulting lock state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Configuration {
    /// An index into the completed operations, in call order. All operations before it have taken
    /// effect in this search state.
    before: usize,
    /// The completed operations at or after the index `before` that have already taken effect in
    /// this search state.
    beyond: BTreeSet<usize>,
    /// Operations that never returned and have taken effect.
    unseen: BTreeSet<usize>,
    state: LockState,
}

/// Checks a prefix of the history, halving it until the search can decide. Returns the verdict and
/// the prefix's length. Answers that came after the prefix's last call are ignored, because they
/// may depend on later operations.
#[must_use]
pub fn check_beginning(model: LockModel, history: &[Operation]) -> (Verdict, usize) {
    let mut history = history.to_vec();
    history.sort_by_key(|operation| operation.called);
    loop {
        match check(model, &history) {
            Verdict::Undecided => {}
            verdict => return (verdict, history.len()),
        }
        history.truncate(history.len() / 2);
        let end = history.last().map_or(0, |last| last.called);
        for operation in &mut history {
            operation.returned = operation.returned.filter(|(at, _)| *at <= end);
        }
    }
}

/// Checks whether the history is linearizable for this kind of lock.
#[must_use]
pub fn check(model: LockModel, history: &[Operation]) -> Verdict {
    let mut search = Search::new(model, history);
    let start = Configuration::default();
    if search.is_done(&start) {
        return Verdict::Linearizable;
    }
    // Store a whole search state only once it is visited, because with many waiters each state has
    // as many possible successors.
    let mut path = vec![(search.steps(&start), start.clone())];
    let mut known = HashSet::from([start]);
    while let Some((steps, from)) = path.last_mut() {
        let Some(step) = steps.pop() else {
            path.pop();
            continue;
        };
        let Some(to) = search.take(from, step) else {
            continue;
        };
        if search.is_done(&to) {
            return Verdict::Linearizable;
        }
        if known.len() >= CONFIGURATIONS_MAX {
            return Verdict::Undecided;
        }
        if known.insert(to.clone()) {
            path.push((search.steps(&to), to));
        }
    }
    Verdict::Refused(search.refusal())
}

/// One step of the linearizability search: the operation that takes effect next, by its index in
/// [`Search`].
#[derive(Clone, Copy, Debug)]
enum Step {
    Seen(usize),
    /// An operation that never returned.
    Unseen(usize),
}

struct Search {
    model: LockModel,
    /// Operations that returned, in order of calls.
    seen: Vec<(Operation, u64, Ret)>,
    /// Operations that never returned.
    unseen: Vec<Operation>,
    /// The search state in which the most operations had taken effect.
    furthest: Configuration,
}

impl Search {
    fn new(model: LockModel, history: &[Operation]) -> Search {
        let mut history = history.to_vec();
        history.sort_by_key(|operation| operation.called);
        let seen = history.iter().filter_map(|operation| {
            let (at, ret) = operation.returned?;
            Some((*operation, at, ret))
        });
        let seen = seen.collect();
        history.retain(|operation| operation.returned.is_none());
        Search {
            model,
            seen,
            unseen: history,
            furthest: Configuration::default(),
        }
    }

    fn is_done(&self, configuration: &Configuration) -> bool {
        configuration.before == self.seen.len()
    }

    /// Returns every operation that can take effect next, with the most likely last: returned
    /// operations after unreturned ones, and low tokens after high ones.
    fn steps(&mut self, from: &Configuration) -> Vec<Step> {
        let done = |it: &Configuration| it.before + it.beyond.len();
        if done(from) > done(&self.furthest) {
            self.furthest = from.clone();
        }
        let first_return = self.first_return(from);
        let unseen = self.unseen.iter().enumerate().rev();
        let unseen = unseen.filter(|(at, operation)| {
            operation.called <= first_return && !from.unseen.contains(at)
        });
        let mut steps: Vec<Step> = unseen.map(|(at, _)| Step::Unseen(at)).collect();
        let fence = |ret: &Ret| match ret {
            Ret::Granted(fence) => fence.unwrap_or(0),
            _ => 0,
        };
        let mut pending: Vec<_> = self.pending(from).collect();
        pending.sort_by_key(|(at, (_, _, ret))| Reverse((fence(ret), *at)));
        steps.extend(pending.iter().map(|(at, _)| Step::Seen(*at)));
        steps
    }

    /// Returns the search state after `step`. Returns `None` if the lock forbids the step, or if
    /// the step changes nothing and no client saw its outcome.
    fn take(&self, from: &Configuration, step: Step) -> Option<Configuration> {
        match step {
            Step::Unseen(at) => {
                let op = self.unseen[at].op;
                let state = self.model.step(&from.state, op, op.unseen())?;
                if state == from.state {
                    return None;
                }
                let mut to = Configuration {
                    state,
                    ..from.clone()
                };
                to.unseen.insert(at);
                Some(to)
            }
            Step::Seen(at) => {
                let (operation, _, ret) = &self.seen[at];
                let mut to = Configuration {
                    state: self.model.step(&from.state, operation.op, *ret)?,
                    ..from.clone()
                };
                to.beyond.insert(at);
                while to.beyond.remove(&to.before) {
                    to.before += 1;
                }
                Some(to)
            }
        }
    }

    /// Returns the earliest return time of the operations that have not taken effect. An operation
    /// called after that time cannot be next.
    fn first_return(&self, from: &Configuration) -> u64 {
        let mut first = u64::MAX;
        for (at, (operation, returned, _)) in self.seen.iter().enumerate().skip(from.before) {
            if operation.called > first {
                break;
            }
            if !from.beyond.contains(&at) {
                first = first.min(*returned);
            }
        }
        first
    }

    /// Returns the completed operations that may take effect next.
    fn pending<'a>(
        &'a self,
        from: &'a Configuration,
    ) -> impl DoubleEndedIterator<Item = (usize, &'a (Operation, u64, Ret))> {
        let first_return = self.first_return(from);
        let behind = self.seen[from.before..]
            .partition_point(|(operation, _, _)| operation.called <= first_return);
        let candidates = self.seen.iter().enumerate();
        candidates
            .take(from.before + behind)
            .skip(from.before)
            .filter(|(at, _)| !from.beyond.contains(at))
    }

    fn refusal(&self) -> Refusal {
        let from = &self.furthest;
        Refusal {
            ordered: from.before + from.beyond.len(),
            state: from.state.clone(),
            stuck: self
                .pending(from)
                .map(|(_, (operation, ..))| *operation)
                .collect(),
        }
    }
}
