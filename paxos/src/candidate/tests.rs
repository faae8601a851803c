//! Unit tests of a candidate: which promises count, which log it adopts, and how long it tries.

use super::*;
use crate::stored::Recovered;
use crate::testing::{
    OWN, ballot, ballot_of, command, commands, core, recovered, sent, timing, write,
};

/// The ballot that every candidate here campaigns with.
fn own() -> Ballot {
    Ballot {
        node: OWN,
        ..ballot(9)
    }
}

/// A candidate and its replica's shared state. The methods deliver peers' answers, and return
/// whether the candidate then leads.
struct Campaign {
    core: Core,
    candidate: Candidate,
}

impl Campaign {
    /// Starts a campaign of node 1: its own promise is durable, and it has sent `Prepare` to the
    /// others.
    fn begin(recovered: Recovered) -> Campaign {
        let mut core = core(recovered);
        let mut candidate = Candidate::begin(&mut core, own());
        write(&mut core);
        assert!(candidate.on_persisted(&mut core).is_none());
        sent(&mut core);
        Campaign { core, candidate }
    }

    fn promised(&mut self, by: u64, promise: Promise) -> bool {
        let leader = self
            .candidate
            .on_promise(&mut self.core, NodeId(by), promise);
        leader.is_some()
    }

    fn fetched(&mut self, from: u64, entries: Entries) -> bool {
        let leader = self
            .candidate
            .on_entries(&mut self.core, NodeId(from), entries);
        leader.is_some()
    }

    fn learned(&mut self, from: u64, learned: Learned) -> bool {
        let leader = self
            .candidate
            .on_learned(&mut self.core, NodeId(from), learned);
        leader.is_some()
    }

    fn sent(&mut self) -> Vec<(u64, Body)> {
        sent(&mut self.core)
    }

    fn tick_after(&mut self, micros: u64) -> bool {
        later(&mut self.core, micros);
        self.candidate.tick(&mut self.core)
    }
}

fn promise(accepted: u64, end: u64, decided: u64) -> Promise {
    Promise {
        ballot: own(),
        accepted: ballot(accepted),
        end: Slot(end),
        decided: Slot(decided),
    }
}

fn entries(slots: std::ops::RangeInclusive<u64>, round: u64) -> Entries {
    let (ballot, entries) = (own(), commands(slots, round));
    Entries { ballot, entries }
}

fn learned(slots: std::ops::RangeInclusive<u64>, round: u64) -> Learned {
    let decided = Slot(*slots.end());
    let entries = commands(slots, round);
    Learned { entries, decided }
}

fn fetch(accepted: u64, first: u64, last: u64) -> Body {
    Body::Fetch(Fetch {
        ballot: own(),
        accepted: ballot(accepted),
        first: Slot(first),
        last: Slot(last),
    })
}

fn later(core: &mut Core, micros: u64) {
    core.now = core.now.plus_micros(micros);
}

#[test]
fn prepare_waits_until_own_promise_is_durable() {
    let mut core = core(recovered(commands(1..=1, 1), 1));
    // Start a disk write before the campaign, so that it is still in flight when the campaign
    // begins.
    core.acceptor.learn(vec![command(1, 1), command(2, 1)]);
    let before = core.acceptor.begin_write(core.now).expect("slot 2");
    let mut candidate = Candidate::begin(&mut core, own());
    core.acceptor.end_write(before.id);
    assert!(candidate.on_persisted(&mut core).is_none());
    assert_eq!(sent(&mut core), []);
    later(&mut core, timing().heartbeat_micros);
    assert!(candidate.tick(&mut core));
    assert_eq!(sent(&mut core), [], "nor is that repeated");
    assert_eq!(write(&mut core).promised, Some(own()));
    assert!(candidate.on_persisted(&mut core).is_none());
    let prepare = Body::Prepare(Prepare { ballot: own() });
    let asked = [(2, prepare.clone()), (3, prepare)];
    assert_eq!(sent(&mut core), asked);
    assert!(candidate.on_persisted(&mut core).is_none());
    assert_eq!(sent(&mut core), [], "once");
}

#[test]
fn candidate_does_not_learn_entries_that_it_holds() {
    let mut it = Campaign::begin(recovered(commands(1..=3000, 1), 1));
    assert!(!it.promised(2, promise(1, 3001, 3001)));
    let learn = Learn {
        first: Slot(3000),
        last: Slot(3001),
        durable: Slot::NONE,
    };
    assert_eq!(it.sent(), [(2, Body::Learn(learn))]);
    assert!(it.learned(2, learned(3000..=3001, 1)));
    assert_eq!(it.core.acceptor.log().decided(), Slot(3001));
}

#[test]
fn candidate_learns_a_contradicted_run_from_its_start() {
    let mut it = Campaign::begin(recovered(commands(1..=3000, 1), 1));
    assert!(!it.promised(2, promise(2, 3000, 3000)));
    assert!(!it.learned(2, learned(3000..=3000, 2)));
    it.sent();
    assert!(it.tick_after(timing().heartbeat_micros));
    let learn = Learn {
        first: Slot(1),
        last: Slot(3000),
        durable: Slot::NONE,
    };
    assert!(it.sent().contains(&(2, Body::Learn(learn))));
}

#[test]
fn promise_counts_only_for_its_own_campaign() {
    let mut it = Campaign::begin(recovered(Vec::new(), 1));
    let other = Promise {
        ballot: ballot_of(8, 1),
        ..promise(1, 0, 0)
    };
    assert!(!it.promised(2, other));
    let strange = [
        promise(1, 3, 4),
        Promise {
            accepted: own(),
            ..promise(1, 3, 0)
        },
    ];
    for promise in strange {
        assert!(!it.promised(2, promise));
    }
    assert_eq!(it.sent(), []);
    assert!(it.promised(2, promise(1, 0, 0)));
    let mut unprepared = crate::testing::core(recovered(Vec::new(), 1));
    let mut candidate = Candidate::begin(&mut unprepared, own());
    let leader = candidate.on_promise(&mut unprepared, NodeId(2), promise(1, 0, 0));
    assert!(leader.is_none(), "its own promise is not durable");
}

#[test]
fn highest_ballot_beats_a_longer_log() {
    let mut it = Campaign::begin(recovered(commands(1..=5, 1), 1));
    assert!(!it.promised(2, promise(2, 1, 0)));
    assert_eq!(it.sent(), [(2, fetch(2, 1, 1))]);
    assert!(it.fetched(2, entries(1..=1, 2)));
    assert_eq!(it.core.acceptor.accepted(), own());
    assert_eq!(it.core.acceptor.log().get(Slot(1)), Some(&command(1, 2)));
    assert_eq!(it.core.acceptor.log().end(), Slot(2), "NewLeader is next");
}

#[test]
fn a_candidate_whose_log_is_the_best_leads_at_once() {
    for other in [promise(1, 5, 0), promise(1, 4, 0), promise(0, 9, 0)] {
        let mut it = Campaign::begin(recovered(commands(1..=5, 1), 1));
        assert!(it.promised(2, other), "{other:?}");
        assert_eq!(it.core.acceptor.log().end(), Slot(6));
    }
}

#[test]
fn all_undecided_entries_are_fetched_from_one_log() {
    let mut it = Campaign::begin(recovered(commands(1..=2, 1), 1));
    assert!(!it.promised(3, promise(1, 4, 0)));
    assert_eq!(it.sent(), [(3, fetch(1, 1, 4))]);
    assert!(it.fetched(3, entries(1..=4, 1)));
    assert_eq!(it.core.acceptor.log().end(), Slot(5));
}

#[test]
fn unrequested_and_duplicate_entries_are_ignored() {
    let mut it = Campaign::begin(recovered(Vec::new(), 1));
    assert!(!it.promised(2, promise(2, 3, 0)));
    it.sent();
    let mut older = entries(1..=1, 2);
    older.ballot = ballot_of(8, 1);
    assert!(!it.fetched(2, older));
    assert!(!it.fetched(3, entries(1..=1, 2)));
    assert_eq!(it.core.acceptor.staged_end(), Slot::NONE);
    assert_eq!(it.sent(), []);
    assert!(!it.fetched(2, entries(1..=1, 2)));
    assert_eq!(it.sent(), [(2, fetch(2, 2, 3))]);
    assert!(!it.fetched(2, entries(1..=1, 2)));
    assert_eq!(it.sent(), [], "a repeated answer asks for nothing");
    // The candidate ignores fetched entries beyond the log's end as the promise described it.
    assert!(it.fetched(2, entries(2..=5, 2)));
    assert_eq!(it.core.acceptor.log().end(), Slot(4));
}

#[test]
fn promise_during_a_log_fetch_changes_nothing() {
    let mut it = Campaign::begin(recovered(Vec::new(), 1));
    assert!(!it.promised(2, promise(2, 3, 0)));
    it.sent();
    assert!(!it.promised(3, promise(3, 9, 0)));
    assert_eq!(it.sent(), []);
    assert!(it.candidate.adopts_from(NodeId(2)) && !it.candidate.adopts_from(NodeId(3)));
}

#[test]
fn decided_entries_are_learnt_before_fetching() {
    let mut it = Campaign::begin(recovered(Vec::new(), 1));
    assert!(!it.candidate.adopts_from(NodeId(2)));
    assert!(!it.promised(2, promise(2, 4, 3)));
    let learn = |first: u64| {
        let durable = Slot::NONE;
        let (first, last) = (Slot(first), Slot(3));
        (
            2,
            Body::Learn(Learn {
                first,
                last,
                durable,
            }),
        )
    };
    assert_eq!(it.sent(), [learn(1)]);
    assert!(!it.learned(3, learned(1..=2, 2)));
    assert_eq!(
        it.core.acceptor.log().decided(),
        Slot::NONE,
        "it was not asked"
    );
    assert!(!it.learned(2, learned(1..=2, 2)));
    assert_eq!(it.core.acceptor.log().decided(), Slot(2));
    assert_eq!(it.sent(), [learn(3)]);
    assert!(!it.learned(2, learned(1..=2, 2)));
    assert_eq!(it.sent(), [], "a repeated answer asks for nothing");
    assert!(!it.learned(2, learned(3..=3, 2)));
    assert_eq!(it.sent(), [(2, fetch(2, 4, 4))]);
    assert!(it.fetched(2, entries(4..=4, 2)));
}

#[test]
fn last_decided_entry_may_complete_the_adopted_log() {
    let mut it = Campaign::begin(recovered(Vec::new(), 1));
    assert!(!it.promised(2, promise(2, 2, 2)));
    assert!(it.learned(2, learned(1..=2, 2)));
}

#[test]
fn prepares_and_fetches_are_repeated_with_every_heartbeat() {
    let mut it = Campaign::begin(recovered(Vec::new(), 1));
    let heartbeat = it.core.timing.heartbeat_micros;
    assert_eq!(it.candidate.next_timer(), Time(heartbeat));
    assert!(it.tick_after(heartbeat - 1));
    assert_eq!(it.sent(), []);
    assert!(it.tick_after(1));
    assert_eq!(it.sent().len(), 2);
    assert_eq!(it.candidate.next_timer(), Time(2 * heartbeat));
    assert!(!it.promised(2, promise(2, 3, 0)));
    it.sent();
    assert!(it.tick_after(heartbeat));
    assert_eq!(it.sent().last(), Some(&(2, fetch(2, 1, 3))));
}

#[test]
fn candidate_gives_up_after_two_idle_timeouts() {
    let mut it = Campaign::begin(recovered(Vec::new(), 1));
    let patience = 2 * it.core.timing.leader_timeout_micros;
    assert!(it.tick_after(patience));
    // Any progress of the campaign restarts the candidate's timeout.
    assert!(!it.promised(2, promise(2, 3, 0)));
    assert!(it.tick_after(patience));
    assert!(!it.fetched(2, entries(1..=1, 2)));
    assert!(it.tick_after(patience));
    assert!(!it.tick_after(timing().heartbeat_micros));
}

#[test]
fn repeated_promises_of_a_minority_do_not_extend_a_campaign() {
    let five = crate::Membership::first((1..=5).map(NodeId)).unwrap();
    let mut it = Campaign::begin(Recovered::fresh(five));
    assert!(!it.promised(2, promise(0, 0, 0)));
    assert!(it.tick_after(2 * timing().leader_timeout_micros));
    assert!(!it.promised(2, promise(0, 0, 0)));
    assert!(!it.tick_after(timing().heartbeat_micros));
}

#[test]
fn candidate_waits_only_for_a_working_disk_that_writes_its_promise() {
    for (promised, can_vote, waits) in [
        (own(), true, true),
        (own(), false, false),
        (ballot(1), true, false),
    ] {
        let mut it = Campaign::begin(recovered(Vec::new(), 1));
        assert!(it.tick_after(2 * timing().leader_timeout_micros));
        let pong = Pong {
            round: it.core.now.0,
            promised,
            accepted: ballot(1),
            end: Slot::NONE,
            happy: true,
            can_vote,
        };
        it.candidate.on_pong(&it.core, NodeId(2), pong);
        assert_eq!(it.tick_after(timing().heartbeat_micros), waits);
    }
}

#[test]
fn candidate_waits_for_its_own_slow_disk() {
    let mut core = core(recovered(Vec::new(), 1));
    let mut candidate = Candidate::begin(&mut core, own());
    core.acceptor.begin_write(core.now).expect("the promise");
    later(&mut core, timing().disk_timeout_micros);
    assert!(candidate.tick(&mut core));
    later(&mut core, timing().heartbeat_micros);
    assert!(!candidate.tick(&mut core));
}

#[test]
fn unrelated_writes_do_not_extend_a_campaign() {
    let mut it = Campaign::begin(recovered(Vec::new(), 1));
    it.core.acceptor.learn(vec![command(1, 1)]);
    it.core.acceptor.begin_write(it.core.now).expect("slot 1");
    let patience = 2 * it.core.timing.leader_timeout_micros;
    assert!(
        patience < it.core.timing.disk_timeout_micros,
        "the disk may take longer"
    );
    assert!(it.tick_after(patience));
    assert!(!it.tick_after(timing().heartbeat_micros));
}

#[test]
fn repeated_promises_do_not_make_a_quorum() {
    let five = crate::membership::Membership::first((1..=5).map(NodeId)).unwrap();
    let mut it = Campaign::begin(Recovered::fresh(five));
    let fresh = Promise {
        accepted: Ballot::floor(crate::types::Epoch::FIRST),
        ..promise(0, 0, 0)
    };
    for _ in 0..3 {
        assert!(!it.promised(2, fresh));
    }
    assert!(it.promised(3, fresh));
}
