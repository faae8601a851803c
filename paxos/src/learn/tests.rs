//! Unit tests of catch-up: the choice of peer, the requests, and the handling of answers.

mod held;

use super::*;
use crate::interface::Output;
use crate::membership::Membership;
use crate::planted::{Planted, plant};
use crate::stored::{Recovered, SnapshotMeta};
use crate::testing::{ballot, command, commands, core, recovered, sent, snapshot, timing, write};

/// Builds a voter with a log of three decided entries, all of them durable and in memory.
fn voter() -> (Core, Learning) {
    let mut core = core(recovered(commands(1..=3, 1), 1));
    core.acceptor.decide(Slot(3));
    core.acceptor.durable_mut().numbers_changed();
    write(&mut core);
    let learning = Learning::new(core.now, core.acceptor.log().end());
    (core, learning)
}

/// Builds a voter whose three decided entries are on disk only, not in memory.
fn voter_from_disk() -> (Core, Learning) {
    let core = core(Recovered {
        decided: Slot(3),
        claimed: Slot(3),
        ..recovered(Vec::new(), 1)
    });
    let learning = Learning::new(core.now, Slot(3));
    (core, learning)
}

/// Builds a non-voting node that knows two nodes to ask for the log.
fn learner() -> (Core, Learning) {
    let mut core = core(Recovered::fresh(Membership::none()));
    core.seeds = vec![NodeId(2), NodeId(3)];
    let learning = Learning::new(core.now, Slot::NONE);
    (core, learning)
}

fn later(core: &mut Core, micros: u64) {
    core.now = core.now.plus_micros(micros);
}

fn answer(entries: Vec<Entry>, decided: u64) -> Learned {
    let decided = Slot(decided);
    Learned { entries, decided }
}

/// The node, first slot and last slot of each request sent.
fn asked(core: &mut Core) -> Vec<(u64, u64, u64)> {
    let questions = sent(core).into_iter().filter_map(|(to, body)| match body {
        Body::Learn(learn) => Some((to, learn.first.0, learn.last.0)),
        _ => None,
    });
    questions.collect()
}

#[test]
fn one_request_at_a_time_goes_to_a_peer_that_is_ahead() {
    let (mut core, mut learning) = voter();
    learning.offered(&mut core, NodeId(2));
    let learn = Learn {
        first: Slot(4),
        last: Slot(4 + OPEN_SLOTS_MAX),
        durable: Slot(3),
    };
    assert_eq!(sent(&mut core), [(2, Body::Learn(learn))]);
    learning.offered(&mut core, NodeId(3));
    assert_eq!(sent(&mut core), []);
}

#[test]
fn answer_must_match_the_open_request() {
    let (mut core, mut learning) = voter();
    learning.offered(&mut core, NodeId(2));
    sent(&mut core);
    learning.on_learned(&mut core, NodeId(3), answer(vec![command(4, 1)], 4));
    learning.on_learned(&mut core, NodeId(2), answer(vec![command(5, 1)], 5));
    assert_eq!(core.acceptor.log().decided(), Slot(3));
    learning.on_learned(&mut core, NodeId(2), answer(vec![command(4, 1)], 4));
    assert_eq!(core.acceptor.log().decided(), Slot(4));
    learning.on_learned(&mut core, NodeId(2), answer(vec![command(5, 1)], 5));
    assert_eq!(core.acceptor.log().decided(), Slot(4), "nothing was asked");
}

#[test]
fn helpful_peer_is_asked_for_more() {
    let (mut core, mut learning) = voter();
    learning.offered(&mut core, NodeId(2));
    sent(&mut core);
    learning.on_learned(&mut core, NodeId(2), answer(vec![command(4, 1)], 9));
    assert_eq!(asked(&mut core), [(2, 5, 5 + OPEN_SLOTS_MAX)]);
    learning.on_learned(&mut core, NodeId(2), answer(commands(5..=9, 1), 9));
    assert_eq!(asked(&mut core), [], "it has no more");
}

#[test]
fn offer_of_an_unhelpful_peer_is_ignored() {
    let (mut core, mut learning) = voter();
    learning.offered(&mut core, NodeId(2));
    sent(&mut core);
    learning.on_learned(&mut core, NodeId(2), answer(Vec::new(), 9));
    assert_eq!(asked(&mut core), []);
    learning.offered(&mut core, NodeId(2));
    let questions = asked(&mut core);
    assert_eq!(questions.len(), 1);
    assert_eq!(questions[0].0, 3, "somebody else");
}

#[test]
fn unhelpful_peer_is_retried_if_others_are_silent() {
    let (mut core, mut learning) = voter();
    learning.offered(&mut core, NodeId(2));
    learning.on_learned(&mut core, NodeId(2), answer(Vec::new(), 9));
    sent(&mut core);
    learning.offered(&mut core, NodeId(2));
    assert_eq!(asked(&mut core)[0].0, 3);
    later(&mut core, timing().leader_timeout_micros);
    learning.tick(&mut core);
    learning.offered(&mut core, NodeId(2));
    assert_eq!(asked(&mut core)[0].0, 2);
}

/// Builds a voter whose only peer is also its only configured seed node.
fn voter_with_one_peer() -> (Core, Learning) {
    let (mut core, learning) = voter();
    (core.peers, core.seeds) = (vec![NodeId(2)], vec![NodeId(2)]);
    (core, learning)
}

#[test]
fn the_only_peer_is_asked_again_after_a_failure() {
    let (mut core, mut learning) = voter_with_one_peer();
    learning.offered(&mut core, NodeId(2));
    learning.on_learned(&mut core, NodeId(2), answer(Vec::new(), 9));
    sent(&mut core);
    learning.offered(&mut core, NodeId(2));
    assert_eq!(asked(&mut core), [(2, 4, 4 + OPEN_SLOTS_MAX)]);
}

#[test]
fn a_failed_snapshot_is_fetched_again_after_a_timeout() {
    let (mut core, mut learning) = voter_with_one_peer();
    learning.offered(&mut core, NodeId(2));
    assert!(takes(&mut core, &mut learning, 2, 99));
    let meta = snapshot(99, 1);
    learning.on_chunk_stored(&mut core, &meta, 0);
    let nothing = Chunk {
        slot: meta.slot,
        crc: meta.crc,
        offset: 0,
        bytes: bytes::Bytes::new(),
    };
    learning.on_chunk(&mut core, NodeId(2), nothing);
    sent(&mut core);
    learning.on_offer(&mut core, NodeId(2), offer(meta));
    assert_eq!(sent(&mut core), [], "no request before the next heartbeat");
    later(&mut core, timing().leader_timeout_micros);
    learning.offered(&mut core, NodeId(2));
    assert!(takes(&mut core, &mut learning, 2, 99));
}

#[test]
fn every_peer_gets_its_turn_while_all_of_them_fail() {
    for peers in 1..=8 {
        let (mut core, mut learning) = learner();
        core.seeds = (2..2 + peers).map(NodeId).collect();
        let mut turns = BTreeSet::new();
        for _ in 0..peers {
            learning.tick(&mut core);
            let (node, ..) = asked(&mut core)[0];
            turns.insert(node);
            learning.on_learned(&mut core, NodeId(node), answer(Vec::new(), 9));
            later(&mut core, timing().heartbeat_micros);
        }
        assert_eq!(turns.len() as u64, peers, "{turns:?}");
    }
}

#[test]
fn only_unhelpful_peers_are_passed_over() {
    let (mut core, mut learning) = voter();
    learning.offered(&mut core, NodeId(2));
    // Node 2 answers that it has no further decided entries.
    learning.on_learned(&mut core, NodeId(2), answer(Vec::new(), 3));
    sent(&mut core);
    learning.offered(&mut core, NodeId(2));
    assert_eq!(asked(&mut core)[0].0, 2);
    // Node 2 sends some of its entries, and then stays silent for a while.
    learning.on_learned(&mut core, NodeId(2), answer(commands(4..=5, 1), 9));
    assert_eq!(asked(&mut core)[0].0, 2);
    later(&mut core, timing().leader_timeout_micros);
    learning.tick(&mut core);
    learning.offered(&mut core, NodeId(2));
    assert_eq!(asked(&mut core)[0].0, 2);
}

#[test]
fn a_voter_that_gets_no_answer_waits_for_the_next_offer() {
    let (mut core, mut learning) = voter();
    assert_eq!(learning.next_timer(&core), None);
    learning.offered(&mut core, NodeId(2));
    sent(&mut core);
    let timeout = timing().leader_timeout_micros;
    assert_eq!(learning.next_timer(&core), Some(Time(timeout)));
    later(&mut core, timeout - 1);
    learning.tick(&mut core);
    assert!(learning.asked.is_some());
    later(&mut core, 1);
    learning.tick(&mut core);
    assert_eq!((learning.asked, asked(&mut core)), (None, vec![]));
    learning.offered(&mut core, NodeId(3));
    assert_eq!(asked(&mut core)[0].0, 3);
}

#[test]
fn peer_that_offered_meanwhile_is_asked_next() {
    for (first, then) in [(2, 3), (3, 2)] {
        let (mut core, mut learning) = learner();
        learning.offered(&mut core, NodeId(first));
        learning.offered(&mut core, NodeId(then));
        sent(&mut core);
        later(&mut core, timing().leader_timeout_micros);
        learning.tick(&mut core);
        assert_eq!(asked(&mut core)[0].0, then);
    }
}

#[test]
fn open_request_is_not_repeated_before_its_timeout() {
    let (mut core, mut learning) = learner();
    learning.tick(&mut core);
    assert_eq!(asked(&mut core).len(), 1);
    later(&mut core, timing().heartbeat_micros);
    learning.tick(&mut core);
    assert_eq!(asked(&mut core), []);
}

#[test]
fn learner_asks_the_next_peer_at_each_heartbeat() {
    let (mut core, mut learning) = learner();
    let mut turns = Vec::new();
    for _ in 0..4 {
        learning.tick(&mut core);
        let questions = asked(&mut core);
        assert_eq!(questions.len(), 1);
        let node = NodeId(questions[0].0);
        turns.push(node.0);
        learning.on_learned(&mut core, node, answer(Vec::new(), 0));
        assert_eq!(asked(&mut core), []);
        let heartbeat = timing().heartbeat_micros;
        assert_eq!(
            learning.next_timer(&core),
            Some(core.now.plus_micros(heartbeat))
        );
        later(&mut core, heartbeat - 1);
        learning.tick(&mut core);
        assert_eq!(asked(&mut core), []);
        later(&mut core, 1);
    }
    assert!(turns == [2, 3, 2, 3] || turns == [3, 2, 3, 2], "{turns:?}");
}

#[test]
fn joining_node_rotates_helpers_to_reach_the_leader() {
    let (mut core, mut learning) = learner();
    learning.offered(&mut core, NodeId(2));
    let patience = 4 * timing().leader_timeout_micros;
    later(&mut core, patience - 1);
    learning.on_learned(&mut core, NodeId(2), answer(vec![command(1, 1)], 9));
    assert_eq!(asked(&mut core).last().map(|last| last.0), Some(2));
    later(&mut core, 1);
    learning.on_learned(&mut core, NodeId(2), answer(vec![command(2, 1)], 9));
    assert_eq!(asked(&mut core), []);
    assert_eq!(learning.next_timer(&core), Some(core.now), "at once");
    let (mut core, mut learning) = voter();
    learning.offered(&mut core, NodeId(2));
    later(&mut core, patience);
    learning.on_learned(&mut core, NodeId(2), answer(vec![command(4, 1)], 9));
    assert_eq!(
        asked(&mut core).last().map(|last| last.0),
        Some(2),
        "a voter stays"
    );
}

#[test]
fn planted_learner_never_asks_the_leader() {
    let (mut core, mut learning) = learner();
    let _planted = plant(Some(Planted::LearnerUnheard));
    learning.offered(&mut core, NodeId(2));
    for slot in 1..=20 {
        later(&mut core, timing().leader_timeout_micros);
        learning.on_learned(&mut core, NodeId(2), answer(vec![command(slot, 1)], 99));
        let questions = asked(&mut core);
        assert!(questions.iter().all(|(helper, ..)| *helper == 2));
    }
    assert_eq!(core.acceptor.log().decided(), Slot(20), "though it learns");
}

#[test]
fn no_requests_while_disk_lags_or_epoch_ends() {
    let (mut core, mut learning) = voter();
    core.acceptor.learn(commands(4..=4 + OPEN_SLOTS_MAX, 1));
    learning.offered(&mut core, NodeId(2));
    assert_eq!(asked(&mut core), []);
    write(&mut core);
    learning.go_on(&mut core);
    assert_eq!(asked(&mut core).len(), 1);
    learning.go_on(&mut core);
    assert_eq!(asked(&mut core), [], "one question at a time");
    let (mut core, mut learning) = voter();
    core.acceptor.learn(vec![crate::testing::stop(4, 1)]);
    learning.offered(&mut core, NodeId(2));
    assert_eq!(asked(&mut core), []);
}

#[test]
fn damaged_entry_is_rewritten_from_memory() {
    let (mut core, mut learning) = voter();
    learning.note_damaged(&mut core, Slot(2));
    assert_eq!(write(&mut core).entries, [command(2, 1)]);
}

#[test]
fn damaged_entries_are_requested_together() {
    let (mut core, mut learning) = voter_from_disk();
    for slot in [1, 3, 4] {
        learning.note_damaged(&mut core, Slot(slot));
    }
    assert_eq!(
        learning.damaged,
        BTreeSet::from([Slot(1), Slot(3)]),
        "4 is not decided"
    );
    assert_eq!(learning.next_timer(&core), Some(core.now));
    learning.tick(&mut core);
    let questions = asked(&mut core);
    let (helper, first, last) = questions[0];
    assert_eq!((first, last), (1, 3));
    learning.on_learned(&mut core, NodeId(helper), answer(commands(1..=2, 1), 3));
    assert_eq!(asked(&mut core), [(helper, 3, 3)], "slot 1 is on its way");
    assert_eq!(write(&mut core).entries, commands(1..=1, 1));
    learning.repaired(Slot(1));
    learning.on_learned(&mut core, NodeId(helper), answer(commands(3..=3, 1), 3));
    assert_eq!(write(&mut core).entries, commands(3..=3, 1));
    learning.repaired(Slot(3));
    assert_eq!(learning.next_timer(&core), None);
}

#[test]
fn distant_damaged_entries_are_requested_separately() {
    let decided = Slot(1_000);
    let mut core = core(Recovered {
        decided,
        claimed: decided,
        ..recovered(Vec::new(), 1)
    });
    let mut learning = Learning::new(core.now, decided);
    let near = 10 + REPAIRS_MAX as u64;
    for slot in [10, near, near + 1, 900] {
        learning.note_damaged(&mut core, Slot(slot));
    }
    learning.tick(&mut core);
    let questions = asked(&mut core);
    assert_eq!((questions[0].1, questions[0].2), (10, near));
}

#[test]
fn node_yields_if_peers_cannot_repair_its_entry() {
    let (mut core, mut learning) = voter_from_disk();
    learning.note_damaged(&mut core, Slot(3));
    let mut told = |decided| {
        let heartbeat = core.timing.heartbeat_micros;
        later(&mut core, heartbeat);
        learning.tick(&mut core);
        let [(node, 3, 3)] = asked(&mut core)[..] else {
            panic!("one of the two is asked for it");
        };
        learning.on_learned(&mut core, NodeId(node), answer(Vec::new(), decided));
        learning.leaves_the_lead(&core)
    };
    assert!(!told(2), "one of two");
    assert!(told(2));
    assert!(!told(3), "who knows of it can have it");
    assert!(!told(2), "the other one, again");
    assert!(told(2));
    learning.repaired(Slot(3));
    assert!(!learning.leaves_the_lead(&core));
}

#[test]
fn tracked_damage_is_bounded() {
    let decided = Slot(1_000);
    let mut core = core(Recovered {
        decided,
        claimed: decided,
        ..recovered(Vec::new(), 1)
    });
    let mut learning = Learning::new(core.now, decided);
    for slot in 1..=2 * REPAIRS_MAX as u64 {
        learning.note_damaged(&mut core, Slot(slot));
    }
    assert_eq!(learning.damaged.len(), REPAIRS_MAX);
}

#[test]
fn damage_that_the_own_snapshot_holds_is_cut_off() {
    let (mut core, mut learning) = voter_from_disk();
    core.acceptor.snapshot_taken(snapshot(2, 1), Slot(1));
    learning.note_damaged(&mut core, Slot(2));
    assert_eq!(learning.damaged, BTreeSet::new());
    assert_eq!(core.acceptor.keep_from(), Slot(3));
    learning.note_damaged(&mut core, Slot(1));
    assert_eq!(core.acceptor.keep_from(), Slot(3), "that is gone already");
    learning.note_damaged(&mut core, Slot(3));
    assert_eq!(learning.damaged, BTreeSet::from([Slot(3)]));
}

#[test]
fn damage_covered_by_a_snapshot_is_dropped() {
    let (mut core, mut learning) = voter_from_disk();
    for slot in 1..=3 {
        learning.note_damaged(&mut core, Slot(slot));
    }
    assert_eq!(learning.damaged_up_to(Slot(2)), Some(Slot(2)));
    assert_eq!(learning.damaged_up_to(Slot(0)), None);
    let gone = learning.dispense_with(Slot(2));
    assert_eq!(gone, BTreeSet::from([Slot(1), Slot(2)]));
    assert_eq!(learning.damaged, BTreeSet::from([Slot(3)]));
}

fn offer(meta: SnapshotMeta) -> Offer {
    Offer { meta }
}

/// Delivers a peer's offer of a snapshot, and returns whether the replica begins to fetch it.
fn takes(core: &mut Core, learning: &mut Learning, from: u64, slot: u64) -> bool {
    learning.on_offer(core, NodeId(from), offer(snapshot(slot, 1)));
    let outputs = std::iter::from_fn(|| core.pop_output());
    let begins = outputs.filter(|output| matches!(output, Output::StoreChunk { .. }));
    begins.count() > 0
}

#[test]
fn newer_snapshot_is_fetched_from_the_asked_peer() {
    let (mut core, mut learning) = voter();
    assert!(!takes(&mut core, &mut learning, 2, 9), "nobody was asked");
    learning.offered(&mut core, NodeId(2));
    assert!(!takes(&mut core, &mut learning, 3, 9), "another was asked");
    assert!(takes(&mut core, &mut learning, 2, 4));
    assert!(!learning.on_ready(&snapshot(5, 1)), "another one");
    assert!(learning.on_ready(&snapshot(4, 1)));
    assert!(!learning.on_ready(&snapshot(4, 1)), "once");
    let (mut core, mut learning) = voter();
    learning.offered(&mut core, NodeId(2));
    assert!(!takes(&mut core, &mut learning, 2, 3), "it is not newer");
}

#[test]
fn while_a_snapshot_comes_nothing_else_is_asked_for() {
    let (mut core, mut learning) = voter();
    learning.offered(&mut core, NodeId(2));
    assert!(takes(&mut core, &mut learning, 2, 4));
    learning.offered(&mut core, NodeId(3));
    learning.go_on(&mut core);
    later(&mut core, timing().heartbeat_micros);
    learning.note_damaged(&mut core, Slot(2));
    learning.tick(&mut core);
    assert_eq!(asked(&mut core), []);
    assert!(learning.on_ready(&snapshot(4, 1)));
    learning.go_on(&mut core);
    assert_eq!(asked(&mut core).len(), 1);
}

#[test]
fn unreadable_snapshot_is_fetched_elsewhere() {
    let (mut core, mut learning) = voter();
    learning.offered(&mut core, NodeId(2));
    assert_eq!(asked(&mut core)[0].0, 2);
    let meta = snapshot(99, 1);
    let offer = || Offer { meta: meta.clone() };
    learning.on_offer(&mut core, NodeId(2), offer());
    learning.on_chunk_stored(&mut core, &meta, 0);
    let nothing = Chunk {
        slot: meta.slot,
        crc: meta.crc,
        offset: 0,
        bytes: bytes::Bytes::new(),
    };
    asked(&mut core);
    learning.on_chunk(&mut core, NodeId(2), nothing);
    assert_eq!(asked(&mut core)[0].0, 2, "it may have a newer one");
    learning.on_offer(&mut core, NodeId(2), offer());
    assert_eq!(asked(&mut core)[0].0, 3);
    learning.offered(&mut core, NodeId(2));
    assert_eq!(learning.helper, None, "it has shown that it cannot help");
    later(&mut core, timing().leader_timeout_micros);
    learning.tick(&mut core);
    learning.offered(&mut core, NodeId(2));
    assert_eq!(asked(&mut core)[0].0, 2, "node 3 is silent");
    assert!(takes(&mut core, &mut learning, 2, 99));
}

#[test]
fn older_snapshot_is_fetched_if_it_covers_damage() {
    let mending = |slot: u64, own: Option<u64>| {
        let (mut core, mut learning) = voter_from_disk();
        if let Some(own) = own {
            core.acceptor.snapshot_taken(snapshot(own, 1), Slot(1));
        }
        learning.note_damaged(&mut core, Slot(2));
        learning.tick(&mut core);
        let (helper, ..) = asked(&mut core)[0];
        takes(&mut core, &mut learning, helper, slot)
    };
    assert!(mending(2, None));
    assert!(mending(3, Some(1)));
    assert!(!mending(1, None), "it ends before the damage");
}

#[test]
fn local_log_is_reread_once_per_end_when_clean() {
    let mut core = core(Recovered {
        claimed: Slot(9),
        ..recovered(commands(1..=3, 1), 1)
    });
    let mut learning = Learning::new(core.now, Slot(3));
    let mut loads = |core: &mut Core| {
        learning.reread(core);
        let outputs = std::iter::from_fn(|| core.pop_output());
        let loads = outputs.filter_map(|output| match output {
            Output::Load { first, last, .. } => Some((first.0, last.0)),
            _ => None,
        });
        loads.collect::<Vec<_>>()
    };
    assert_eq!(loads(&mut core), [], "what follows slot 3 is damaged");
    core.acceptor.learn(commands(1..=4, 1));
    assert_eq!(loads(&mut core), [], "slot 4 is not written");
    write(&mut core);
    assert_eq!(loads(&mut core), [(5, 9)]);
    assert_eq!(loads(&mut core), [], "once");
    assert_eq!(core.acceptor.accepted(), ballot(1));
}
