//! Schedules in a cell of five in which a later leader decides the entries of an older ballot.
//! Every message is one that a replica has sent.

use bytes::Bytes;
use paxos::limits::Bounds;
use paxos::message::Body;
use paxos::planted::{Planted, plant};
use paxos::{Input, Message, NodeId, Role, Slot};

use crate::cell::Cell;

const ALL: &[usize] = &[0, 1, 2, 3, 4];

/// A cell that delivers only the messages that the test chooses.
struct Script {
    cell: Cell,
    in_flight: Vec<(NodeId, NodeId, Message)>,
}

impl Script {
    /// Builds a cell in which node 0 leads, and all nodes know that its first entry is decided.
    fn new(bounds: Bounds) -> Script {
        let mut cell = Cell::of(5);
        for node in ALL {
            cell.isolate(*node);
            cell.nodes[*node].replica.tighten(bounds);
        }
        let in_flight = Vec::new();
        let mut script = Script { cell, in_flight };
        script.campaign(0, 1);
        script.deliver(ALL, any);
        script.heartbeat(0);
        script.deliver(ALL, any);
        script
    }

    fn campaign(&mut self, node: usize, round: u64) {
        self.lose_all();
        let now = self.cell.now;
        assert!(self.cell.nodes[node].replica.campaign_now(now, round));
    }

    fn heartbeat(&mut self, node: usize) {
        let now = self.cell.now;
        assert!(self.cell.nodes[node].replica.heartbeat_now(now));
    }

    /// Lets `node` ask `peer` for decided entries, and delivers the wanted messages between them.
    fn catch_up(&mut self, node: usize, peer: usize, wanted: impl Fn(&Body) -> bool) {
        self.lose_all();
        let (now, id) = (self.cell.now, NodeId(peer as u64 + 1));
        assert!(self.cell.nodes[node].replica.ask_now(now, id));
        self.deliver(&[node, peer], wanted);
        self.lose_all();
    }

    fn lose_all(&mut self) {
        self.deliver(&[], any);
        self.in_flight.clear();
    }

    /// Delivers the wanted messages within `group` until there are none. Others stay in flight.
    fn deliver(&mut self, group: &[usize], wanted: impl Fn(&Body) -> bool) {
        let inside = |node: &NodeId| group.contains(&(node.0 as usize - 1));
        let is_due = |(from, to, message): &(NodeId, NodeId, Message)| {
            inside(from) && inside(to) && wanted(&message.body)
        };
        loop {
            self.cell.settle();
            self.in_flight.append(&mut self.cell.sent);
            let Some(index) = self.in_flight.iter().position(is_due) else {
                return;
            };
            let (from, to, message) = self.in_flight.remove(index);
            let input = Input::Message { from, message };
            self.cell.input(to.0 as usize - 1, input);
        }
    }

    fn leads(&self, node: usize) -> bool {
        matches!(self.cell.nodes[node].replica.role(), Role::Leader { .. })
    }

    fn agree(&self, node: usize, other: usize) -> bool {
        let applied = |node: usize| self.cell.nodes[node].applied.iter();
        applied(node).zip(applied(other)).all(|(a, b)| a == b)
    }
}

fn any(_: &Body) -> bool {
    true
}

fn is_phase_one(body: &Body) -> bool {
    matches!(body, Body::Prepare(_) | Body::Promise(_))
}

/// A change of the membership reaches only its leader's disk, and is decided two leaderships later.
/// The leader in between hears of the new epoch. All bounds are the defaults.
fn follower_of_a_leader_that_missed_a_stop_agrees() -> bool {
    let mut script = Script::new(Bounds::default());
    let (now, members) = (script.cell.now, (1..=5).map(NodeId).collect());
    let replica = &mut script.cell.nodes[0].replica;
    let changed = replica.reconfigure(now, members, None, Bytes::from_static(b"other"));
    changed.expect("an established leader");
    script.campaign(1, 2);
    script.deliver(&[1, 2, 3], is_phase_one);
    script.deliver(&[1, 2], any);
    assert!(script.leads(1));
    script.campaign(0, 3);
    script.deliver(&[0, 3, 4], any);
    assert_eq!(script.cell.nodes[0].replica.status().membership.epoch.0, 2);
    script.lose_all();
    script.heartbeat(1);
    script.deliver(&[0, 1], any);
    script.deliver(&[1, 2], any);
    script.agree(2, 0)
}

#[test]
fn leader_that_missed_a_stop_misleads_no_follower() {
    assert!(follower_of_a_leader_that_missed_a_stop_agrees());
}

#[test]
fn planted_leader_that_missed_a_stop_misleads_its_follower() {
    let _planted = plant(Some(Planted::ContradictedGoesOn));
    assert!(!follower_of_a_leader_that_missed_a_stop_agrees());
}

/// A candidate fetches a log in two parts, and the acceptor learns other entries in between. The
/// candidate then installs a snapshot that ends with the second part, and helps another node.
/// `acceptor_bug` is planted while the acceptor answers, and `candidate_bug` afterwards.
fn helped_node_agrees(acceptor_bug: Option<Planted>, candidate_bug: Option<Planted>) -> bool {
    let mut script = Script::new(Bounds {
        message_entries_bytes: 1,
        tail_slots: 0,
        ..Bounds::default()
    });
    script.cell.propose(0, b"decided in slot 2");
    script.cell.propose(0, b"decided in slot 3");
    // Node 1 is elected without these entries, and writes two others.
    script.campaign(1, 2);
    script.deliver(&[1, 2, 3], is_phase_one);
    script.cell.propose(1, b"never decided");
    // Node 2 adopts the log of node 1, but gets only its first entry for now.
    script.campaign(2, 3);
    let is_second = |body: &Body| matches!(body, Body::Fetch(fetch) if fetch.first == Slot(3));
    script.deliver(&[1, 2, 3], |body| !is_second(body));
    // The other three nodes decide the entries of node 0, and node 1 learns them.
    script.campaign(0, 4);
    script.deliver(&[0, 3, 4], any);
    assert_eq!(script.cell.nodes[0].applied.len(), 4);
    let is_later = |body: &Body| matches!(body, Body::Learn(learn) if learn.first > Slot(3));
    script.catch_up(1, 0, |body| !is_later(body));
    let planted = plant(acceptor_bug);
    script.heartbeat(2);
    let is_fetch = |body: &Body| matches!(body, Body::Fetch(_) | Body::Entries(_));
    script.deliver(&[1, 2], is_fetch);
    assert_eq!(script.leads(2), acceptor_bug.is_some());
    drop(planted);
    let _planted = plant(candidate_bug);
    script.cell.take_snapshot(1);
    script.cell.restart(1);
    script.catch_up(2, 1, any);
    script.catch_up(3, 2, any);
    script.agree(3, 0)
}

#[test]
fn acceptor_whose_log_has_changed_serves_no_fetch() {
    assert!(helped_node_agrees(None, None));
}

/// Nodes before 0.3.0 do serve the second part.
#[test]
fn snapshot_does_not_decide_the_entries_before_its_last_one() {
    assert!(helped_node_agrees(Some(Planted::SplicedFetch), None));
}

#[test]
fn planted_spliced_fetch_makes_two_nodes_apply_different_entries() {
    let bug = Some(Planted::SplicedFetch);
    assert!(!helped_node_agrees(bug, bug));
}
