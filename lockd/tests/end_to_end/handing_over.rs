//! Nodes that are stopped and started again in turn, as an upgrade does it: a leader that is told
//! to stop has another one lead before it ends.

use crate::nodes::Nodes;
use crate::nodes::ledger::{Crowd, Holdings};

/// Leaders that are stopped. `LOCKD_RESTARTS` sets another number.
const RESTARTS: usize = 6;

#[test]
fn leaders_that_are_restarted_in_turn_hand_over_and_nobody_loses_a_lock() {
    let restarts = std::env::var("LOCKD_RESTARTS").map_or(RESTARTS, |n| n.parse().unwrap());
    let mut nodes = Nodes::started();
    let mut holdings = Holdings::take(&nodes.layout.clients[0], 10);
    let crowd = Crowd::start(&nodes.layout.clients[0], 4);
    for _ in 0..restarts {
        let old = nodes.leader();
        nodes.ask_to_end(old);
        assert_eq!(nodes.wait_for_end(old), 0);
        let said = nodes.log(old);
        let (_, end) = said.rsplit_once("another node is to lead").expect(&said);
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
