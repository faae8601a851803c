//! Drives the real relay through every order of a client's actions and a handover, within bounds.
//!
//! The search is breadth first. Each step is a *flight*: one or more actions that the client sends
//! without waiting, in one of four framings. Within a flight, it tries the handover and a cancel
//! request before each statement message that the server receives, including the gateway's own. It
//! also tries a cancel request during each admission.
//!
//! The server is the one of `conversations`, which knows the tickets that count by the manual's
//! rules. Together with `world` it checks that:
//!
//! 1. no write runs or commits without its pins, and none commits after its successor's admission;
//! 2. no ticket is pinned, registered or held against work after its end;
//! 3. an idle holder with a table lock has its pins, so that a successor can end it;
//! 4. the relay never gets stuck, or fails its own `audit`;
//! 5. a session that ends while its input is held forwards none of it, and reports the reason;
//! 6. no write that was reported as refused or cancelled runs or commits;
//! 7. a ticket for the session closes the connection, and no write behind it runs;
//! 8. a `BEGIN` and a ticket that the relay has answered itself reach the server before any write,
//!    and nothing commits if one of them fails there;
//! 9. all of this also holds behind a proxy or pooler that lets a Query overtake other messages;
//! 10. behind a ticket that was alone in its implicit transaction, only `BEGIN` or a ticket runs.
//!
//! Split messages, named statements, `COPY` and SQL dialects are left to the random conversations.

use std::collections::HashSet;
use std::panic::{AssertUnwindSafe, catch_unwind};

use self::client::{Action, Flight, Framing};
use self::instances::Instance;
use self::world::World;

mod client;
mod instances;
mod world;

/// The number of flights that the long run adds to the depth of each instance.
const FURTHER_FLIGHTS: usize = 2;

#[test]
fn a_ticket_fences_exactly_its_transaction() {
    instances::TRANSACTIONS.iter().for_each(explore);
}

#[test]
fn a_ticket_keeps_its_pin_across_savepoints() {
    instances::SAVEPOINTS.iter().for_each(explore);
}

#[test]
fn a_failure_in_a_pipeline_parts_no_ticket_from_its_pin() {
    instances::PIPELINES.iter().for_each(explore);
}

#[test]
fn a_held_begin_and_ticket_precede_all_work() {
    instances::OPENINGS.iter().for_each(explore);
}

#[test]
fn a_login_fences_each_transaction() {
    instances::LOGINS.iter().for_each(explore);
}

#[test]
fn held_input_stays_fenced_or_is_discarded() {
    instances::STALLS.iter().for_each(explore);
}

#[test]
#[ignore = "takes minutes"]
fn no_longer_order_of_events_breaks_a_promise() {
    use instances::{LOGINS, OPENINGS, PIPELINES, SAVEPOINTS, TRANSACTIONS};
    for mut instance in [TRANSACTIONS, SAVEPOINTS, PIPELINES, OPENINGS, LOGINS].concat() {
        instance.depth += FURTHER_FLIGHTS;
        explore(&instance);
    }
}

/// Visits each state of an instance once, and panics with a shortest run that breaks a promise.
fn explore(instance: &Instance) {
    let (name, flights) = (instance.name, flights(instance));
    let start = World::new(instance);
    let mut seen = HashSet::from([start.fingerprint()]);
    let mut frontier = vec![(start, String::new())];
    let (mut runs, mut commits, mut refusals) = (0, 0, 0);
    for remaining in (0..instance.depth).rev() {
        for (before, story) in std::mem::take(&mut frontier) {
            for flight in &flights {
                Choices::try_all(|choices| {
                    let mut world = before.fork();
                    let result = catch_unwind(AssertUnwindSafe(|| world.run(flight, choices)));
                    let story = || format!("{story}\n{flight} {:?}", choices.taken);
                    let Ok(outcome) = result else {
                        panic!("{name}, after {:?}:{}", instance.opening, story());
                    };
                    runs += 1;
                    commits += usize::from(outcome.has_committed);
                    refusals += usize::from(outcome.is_refused);
                    if remaining > 0 && world.may_continue() && seen.insert(world.fingerprint()) {
                        frontier.push((world, story()));
                    }
                });
            }
        }
    }
    let states = seen.len();
    println!("{name}: {states} states, {runs} flights, {commits} commit, {refusals} are refused");
    assert!(commits > 0, "{name}: no write commits");
    assert!(
        refusals > 0 || instance.superseded.is_none(),
        "{name}: nothing is refused"
    );
}

/// Lists the steps that the search tries in each state.
fn flights(instance: &Instance) -> Vec<Flight> {
    let mut flights = Vec::new();
    for first in instance.actions {
        if !first.is_statement() {
            flights.push(Flight::new(&[*first], Framing::Queries));
            continue;
        }
        flights.extend(instance.alone.iter().map(|it| Flight::new(&[*first], *it)));
        for second in instance.actions.iter().filter(|it| it.is_statement()) {
            let pair = [*first, *second];
            flights.extend(instance.in_pairs.iter().map(|it| Flight::new(&pair, *it)));
        }
    }
    if instance.superseded.is_some() {
        flights.push(Flight::new(&[Action::Handover], Framing::Queries));
    }
    flights
}

/// The decisions within one flight.
#[derive(Default)]
struct Choices {
    decisions: Vec<bool>,
    next: usize,
    /// The events that have happened, each with the number of its decision.
    taken: Vec<(usize, &'static str)>,
}

impl Choices {
    /// Calls `run` once for each combination of the decisions that it asks for.
    fn try_all(mut run: impl FnMut(&mut Choices)) {
        let mut choices = Choices::default();
        loop {
            run(&mut choices);
            let Some(last) = choices.decisions.iter().rposition(|it| !it) else {
                return;
            };
            choices = Choices {
                decisions: [&choices.decisions[..last], &[true]].concat(),
                ..Choices::default()
            };
        }
    }

    fn happens(&mut self, event: &'static str) -> bool {
        if self.next == self.decisions.len() {
            self.decisions.push(false);
        }
        let happens = self.decisions[self.next];
        self.taken.extend(happens.then_some((self.next, event)));
        self.next += 1;
        happens
    }
}
