//! Snapshots that nodes make of their own logs, as real processes.

use crate::cli_support::wait_until;
use crate::nodes::Nodes;
use crate::nodes::ledger::Holdings;

/// The number of log entries after which a node takes a snapshot in these tests.
const ENTRIES: u64 = 50;

#[test]
fn idle_new_cell_takes_its_first_snapshot() {
    let mut nodes = Nodes::new();
    for node in 1..=3 {
        nodes.snapshot_after(node, ENTRIES);
        nodes.start(node);
    }
    nodes.wait_for_leader();
    let leader = nodes.leader();
    // Write just enough log entries that the last one makes a snapshot due.
    let mut holdings = Holdings::take(&nodes.layout.clients[0], 40);
    wait_until("a snapshot is due", || {
        let is_due = nodes.applied(leader) >= ENTRIES;
        if !is_due {
            holdings.take_one();
        }
        is_due
    });
    // The snapshot must be taken without further log entries: renewing the sessions writes none.
    wait_until("the leader has a snapshot", || {
        let status = nodes.status(leader);
        status.is_some_and(|status| status.snapshot > 0)
    });
    holdings.release_all();
}
