//! Rolling restarts, as in an upgrade: a leader that is told to stop hands over before it exits.

use crate::nodes::Nodes;
use crate::nodes::ledger::{Crowd, Holdings};

/// Number of leader restarts. `LOCKD_RESTARTS` overrides it.
const RESTARTS: usize = 6;

#[test]
fn restarted_leaders_hand_over_without_lock_loss() {
    let restarts = std::env::var("LOCKD_RESTARTS").map_or(RESTARTS, |n| n.parse().unwrap());
    let mut nodes = Nodes::started();
    let mut holdings = Holdings::take(&nodes.layout.clients[0], 10);
    let crowd = Crowd::start(&nodes.layout.clients[0], 4);
    for _ in 0..restarts {
        let old = nodes.leader();
        nodes.ask_to_end(old);
        assert_eq!(nodes.wait_for_end(old), 0);
        let said = nodes.log(old);
        let (_, end) = said.rsplit_once("to take over as leader").expect(&said);
        assert!(end.contains("not leading any more"), "{said}");
        nodes.start(old);
        crowd.go_on(20);
        holdings.all_are_held();
    }
    let mut pauses = crowd.finish().pauses;
    pauses.sort_by(|a, b| b.cmp(a));
    println!(
        "{restarts} restarts; longest times in which a client had no grant: {:?}",
        &pauses[..restarts]
    );
}
