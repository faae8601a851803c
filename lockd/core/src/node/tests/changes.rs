//! Changes of the membership after which the cell would stand still.

use lockd_protocol::client::{MemberChange, ReconfigureRefusal};

use super::*;
use crate::node::members::Wanted;

/// Asks the leader to remove the only other node that lives.
fn assert_refused(cell: &mut Cell, leader: NodeId, dead: NodeId) {
    let node = NodeId(6 - leader.0 - dead.0);
    let wanted = Wanted {
        epoch: 1,
        change: MemberChange::Remove { node },
        quorums: None,
        force: false,
    };
    let core = cell.cores.get_mut(&leader).expect("a member");
    let (reachable, needed) = (1, 2);
    let refusal = ReconfigureRefusal::WouldStandStill { reachable, needed };
    let answer = core.reconfigure(cell.now, wanted);
    assert_eq!(answer, Answer::NotReconfigured(refusal));
}

#[test]
fn a_new_leader_does_not_count_on_a_node_that_it_has_never_heard() {
    let (mut cell, dead) = Cell::led();
    cell.paused = vec![dead];
    let leader = cell.elect();
    assert_refused(&mut cell, leader, dead);
}

#[test]
fn a_leader_that_stood_still_does_not_count_on_a_node_that_was_silent_before() {
    let (mut cell, leader) = Cell::led();
    let dead = NodeId(leader.0 % NODES + 1);
    cell.paused = vec![dead];
    cell.run(1000);
    cell.now = cell.now.plus_micros(300_000);
    cell.run(100);
    assert_refused(&mut cell, leader, dead);
}
