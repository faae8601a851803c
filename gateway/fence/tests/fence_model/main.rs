//! Model checking of the fence with `stateright`. It explores every interleaving of clients,
//! gateways, the lock service and a database, with lost and late messages, within the bounds of
//! each instance. The production code decides the gateway's steps; the database is a model of
//! `fence.sql`.

mod abandoned;
mod database;
mod ending;
mod failback;
mod faults;
mod instance;
mod instances;
mod kept;
mod pin;
mod redis_data;
mod rules;
mod session;
mod transaction;
mod verdict;
mod world;

use std::sync::Mutex;

use instance::{Instance, TABLE_HEAD};
use rules::Rule;

/// Runs the model checks one at a time, because each uses much memory.
static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());

/// Minimum number of distinct states that the model checker must explore in the ordinary test run.
const STATES_MIN: usize = 1_000_000;

#[test]
fn no_order_of_events_lets_a_stale_write_take_effect() {
    let states = check_all(instances::sound());
    assert!(states >= STATES_MIN, "only {states} states");
}

#[test]
#[ignore = "takes long: cargo test -p lockd-fence --test fence_model -- --ignored --nocapture"]
fn no_order_of_events_breaks_a_promise_in_large_instances() {
    check_all(instances::large());
}

fn check_all(instances: Vec<Instance>) -> usize {
    let _alone = ONE_AT_A_TIME.lock();
    println!("{TABLE_HEAD}");
    let mut states = 0;
    for instance in instances {
        let name = instance.name;
        let outcome = instance.check(2);
        states += outcome.states;
        if let Some((property, path)) = outcome.broken {
            panic!("{name}: broken: {property}:\n  {}", path.join("\n  "));
        }
    }
    println!("{states} distinct states");
    states
}

#[test]
fn each_rule_switched_off_breaks_a_promise() {
    let _alone = ONE_AT_A_TIME.lock();
    println!("{TABLE_HEAD}");
    let mut missing: Vec<Rule> = Rule::ALL.to_vec();
    for (instance, expected) in instances::broken() {
        let rules = instance.rules.off;
        // With one thread the search is breadth first, so the counterexample found is the shortest.
        let outcome = instance.check(1);
        let (property, path) = outcome
            .broken
            .unwrap_or_else(|| panic!("{rules:?}: nothing breaks"));
        println!("{rules:?} off: {property}: broken in {} steps:", path.len());
        println!("  {}", path.join("\n  "));
        assert_eq!(property, expected, "{rules:?}");
        missing.retain(|known| !rules.contains(known));
    }
    assert_eq!(missing, [Rule::OnlyTheClosedAreEvicted], "a second line");
}

/// The fence stays safe without any one of its redundant rules, because another rule prevents the
/// same fault.
#[test]
fn fence_holds_without_a_redundant_rule() {
    let _alone = ONE_AT_A_TIME.lock();
    println!("{TABLE_HEAD}");
    for instance in instances::second_lines() {
        let rules = instance.rules.off;
        let outcome = instance.check(1);
        assert!(outcome.broken.is_none(), "{rules:?}: {:?}", outcome.broken);
    }
}
