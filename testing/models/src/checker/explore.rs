//! Runs the model checker on the instances of a model, prints a table of their sizes, and asserts
//! that the results are as expected.

use std::fmt::{self, Debug};
use std::hash::Hash;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use stateright::{Checker, HasDiscoveries, Model};

use super::coverage::{Coverage, Goal};

/// Lets only one model check run at a time, because each uses all processors and much memory.
static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());

/// The number of threads that explore an instance which is expected to be safe.
const THREADS: usize = 2;

const TABLE_HEAD: &str = "\
| instance | distinct states | generated | depth | distinct nodes | runs of the code | seconds |
|---|---|---|---|---|---|---|";

/// One instance of a model: the model within particular bounds.
pub trait Checked:
    Model<State: Clone + Debug + Hash + PartialEq + Send + Sync, Action: Clone + Debug + PartialEq>
    + Send
    + Sync
    + 'static
{
    type Goal: Goal;

    /// Returns the instance's name, for its row of the printed table.
    fn name(&self) -> &str;

    /// Names the planted bugs that are switched on in this instance, if there are any.
    fn bugs(&self) -> Option<String>;

    fn coverage(&self) -> &Coverage<Self::Goal>;

    /// Returns the model's [`Tables::sizes`](super::Tables::sizes).
    fn sizes(&self) -> (usize, usize);
}

/// A sequence of steps that violates a safety property.
pub struct Counterexample {
    /// The name of the violated property.
    pub property: &'static str,
    pub steps: Vec<String>,
}

impl fmt::Display for Counterexample {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Counterexample { property, steps } = self;
        let (count, lines) = (steps.len(), steps.join("\n  "));
        write!(f, "{property}, in {count} steps:\n  {lines}")
    }
}

/// The number of distinct states that a model check explored, and the coverage goals that it
/// missed.
struct Summary<G> {
    states: usize,
    unreached: Vec<G>,
}

/// Explores every state of each instance, and returns the total number of distinct states.
///
/// # Panics
/// If an instance violates a property, or if no instance reaches a goal that `required` selects.
pub fn check_all<M: Checked>(
    instances: impl IntoIterator<Item = M>,
    required: impl Fn(&M::Goal) -> bool,
) -> usize {
    let _alone = begin_table();
    let mut unreached: Vec<_> = M::Goal::ALL.iter().copied().filter(required).collect();
    let mut states = 0;
    for instance in instances {
        let name = instance.name().to_owned();
        let (summary, broken) = explore(instance, THREADS);
        if let Some(counterexample) = broken {
            panic!("{name}: broken: {counterexample}");
        }
        states += summary.states;
        unreached.retain(|goal| summary.unreached.contains(goal));
    }
    println!("{states} distinct states");
    assert!(unreached.is_empty(), "nothing reached {unreached:?}");
    states
}

/// Returns a shortest counterexample for each instance with planted bugs. Each instance comes with
/// the name of the property that its bugs must violate.
///
/// # Panics
/// If an instance violates no property, or another one than expected.
pub fn find_all<M: Checked>(
    instances: impl IntoIterator<Item = (M, &'static str)>,
) -> Vec<Counterexample> {
    let _alone = begin_table();
    let find = |(instance, expected): (M, &str)| {
        let bugs = instance.bugs().unwrap_or_default();
        // A single thread searches strictly breadth first, so the counterexample is a shortest one.
        let Some(found) = explore(instance, 1).1 else {
            panic!("{bugs}: no property is violated");
        };
        println!("{found}");
        assert_eq!(found.property, expected, "{bugs}");
        found
    };
    instances.into_iter().map(find).collect()
}

/// Explores each instance and prints the result without judging it, to try out which bounds are
/// feasible.
pub fn probe<M: Checked>(instances: impl IntoIterator<Item = M>) {
    let _alone = begin_table();
    for instance in instances {
        let (summary, broken) = explore(instance, THREADS);
        println!("not reached: {:?}", summary.unreached);
        if let Some(counterexample) = broken {
            println!("{counterexample}");
        }
    }
}

/// Waits until no other model check runs in this process, and prints the head of the table.
fn begin_table() -> MutexGuard<'static, ()> {
    let alone = ONE_AT_A_TIME.lock().unwrap_or_else(PoisonError::into_inner);
    println!("{TABLE_HEAD}");
    alone
}

/// Explores every state of an instance, or stops at the first violation, and prints one row of the
/// table.
fn explore<M: Checked>(instance: M, threads: usize) -> (Summary<M::Goal>, Option<Counterexample>) {
    if let Some(bugs) = instance.bugs() {
        println!("with {bugs}:");
    }
    let started = Instant::now();
    let checker = instance
        .checker()
        .threads(threads)
        .finish_when(HasDiscoveries::AnyFailures)
        .spawn_bfs()
        .join();
    let model = checker.model();
    let mut discoveries = checker.discoveries();
    let broken = model.properties().into_iter().find_map(|property| {
        let actions = discoveries.remove(property.name)?.into_actions();
        let steps = actions.iter().map(|action| model.format_action(action));
        Some(Counterexample {
            property: property.name,
            steps: steps.collect(),
        })
    });
    let states = checker.unique_state_count();
    let (nodes, runs) = model.sizes();
    println!(
        "| `{}` | {states} | {} | {} | {nodes} | {runs} | {:.1} |",
        model.name(),
        checker.state_count(),
        checker.max_depth(),
        started.elapsed().as_secs_f64(),
    );
    let unreached = model.coverage().unreached();
    (Summary { states, unreached }, broken)
}
