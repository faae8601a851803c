//! Unit tests of elections: which node may campaign, when, and with which ballot.

use super::*;
use crate::membership::{Membership, Quorums};
use crate::message::{Body, Ping};
use crate::stored::Recovered;
use crate::testing::{OWN, ballot, ballot_of, commands, core, recovered, sent, timing};
use crate::types::Slot;

const SEED: u64 = 7;

/// The clock starts far from 0, where timers of all kinds would be due at once.
const START: Time = Time(1_000_000);

fn start(recovered: Recovered) -> (Core, Election) {
    let mut core = core(recovered);
    core.now = START;
    let election = Election::new(core.now, SEED);
    (core, election)
}

/// Builds a node whose first round of pings is in flight.
fn asking() -> (Core, Election) {
    let (mut core, mut election) = start(recovered(commands(1..=3, 1), 1));
    assert!(!election.tick(&mut core));
    sent(&mut core);
    (core, election)
}

/// Builds an answer to the first round of pings, from a peer that can vote and whose log is not
/// ahead of this node's.
fn answer() -> Pong {
    Pong {
        round: START.0,
        promised: ballot(1),
        accepted: ballot(1),
        end: Slot(3),
        happy: false,
        can_vote: true,
    }
}

fn later(core: &mut Core, micros: u64) {
    core.now = core.now.plus_micros(micros);
}

/// Whether a campaign begins before the current round of pings and the random delay after it have
/// passed.
fn campaigns(core: &mut Core, election: &mut Election) -> bool {
    later(core, timing().round_micros - 1);
    let before = election.tick(core);
    later(core, 1);
    let at_the_end = election.tick(core);
    later(core, timing().jitter_micros);
    before || at_the_end || election.tick(core)
}

#[test]
fn leader_timeout_adapts_to_gaps_between_messages() {
    let (mut core, mut election) = start(recovered(Vec::new(), 1));
    core.timing = crate::Timing::default();
    let mut timeout_after = |gaps: u64, micros: u64| {
        for _ in 0..gaps {
            later(&mut core, micros);
            election.heard(&core, Some(NodeId(2)));
            assert!(!election.tick(&mut core) && election.is_happy(&core));
        }
        election.next_timer(&core).micros_since(core.now) - 1
    };
    assert_eq!(timeout_after(1, 0), 500_000);
    assert_eq!(timeout_after(600, 50_000), 375_000);
    assert_eq!(timeout_after(6_000, 125_000), 250_000);
    assert_eq!(timeout_after(1, 125_001), 500_000);
    assert_eq!(timeout_after(1_200, 50_000), 250_000);
    later(&mut core, 250_001);
    assert!(!election.is_happy(&core));
}

#[test]
fn follower_sends_no_pings_before_the_timeout() {
    let (mut core, mut election) = start(recovered(Vec::new(), 1));
    election.heard(&core, Some(NodeId(2)));
    assert_eq!(election.leader(), Some(NodeId(2)));
    let timeout = timing().leader_timeout_micros;
    assert_eq!(
        election.next_timer(&core),
        core.now.plus_micros(timeout + 1)
    );
    later(&mut core, timeout);
    assert!(election.is_happy(&core) && !election.tick(&mut core));
    assert_eq!(sent(&mut core), []);
    later(&mut core, 1);
    assert!(!election.is_happy(&core) && !election.tick(&mut core));
    assert_eq!(election.leader(), None);
    let ping = Body::Ping(Ping { round: core.now.0 });
    assert_eq!(sent(&mut core), [(2, ping.clone()), (3, ping)]);
    let ends = core.now.plus_micros(timing().round_micros);
    assert_eq!(election.next_timer(&core), ends);
}

#[test]
fn candidate_does_not_replace_a_known_leader() {
    let (core, mut election) = start(recovered(Vec::new(), 1));
    election.heard(&core, Some(NodeId(2)));
    election.heard(&core, None);
    assert_eq!(election.leader(), Some(NodeId(2)));
    election.start_over();
    assert_eq!(election.leader(), None);
    assert!(!election.is_happy(&core));
}

#[test]
fn node_campaigns_when_a_quorum_has_no_leader() {
    let (mut core, mut election) = asking();
    election.on_pong(&core, NodeId(2), answer());
    assert!(campaigns(&mut core, &mut election));
    assert!(!election.tick(&mut core), "once");
}

#[test]
fn round_ends_early_when_all_peers_answer() {
    let (mut core, mut election) = asking();
    election.on_pong(&core, NodeId(2), answer());
    assert_eq!(election.campaign_at, None);
    election.on_pong(&core, NodeId(3), answer());
    let at = election.campaign_at.expect("planned");
    assert!(core.now <= at && at < core.now.plus_micros(timing().jitter_micros));
    let first = at.min(election.round_ends);
    assert_eq!(election.next_timer(&core), first);
    core.now = at;
    assert!(election.tick(&mut core));
}

#[test]
fn ended_leader_is_neither_awaited_nor_pinged() {
    let (mut core, mut election) = start(recovered(commands(1..=3, 1), 1));
    election.heard(&core, Some(NodeId(2)));
    election.peer_ended(core.now, NodeId(3));
    assert!(election.is_happy(&core), "that was another one");
    election.heard(&core, Some(NodeId(2)));
    election.peer_ended(core.now, NodeId(2));
    assert!(!election.is_happy(&core) && !election.tick(&mut core));
    let ping = Body::Ping(Ping { round: core.now.0 });
    assert_eq!(sent(&mut core), [(2, ping.clone()), (3, ping)]);
    election.on_pong(&core, NodeId(3), answer());
    assert!(election.campaign_at.is_some(), "all have answered who can");
}

#[test]
fn no_campaign_without_answers_or_with_a_happy_peer() {
    let happy = Pong {
        happy: true,
        ..answer()
    };
    let mute = Pong {
        can_vote: false,
        ..answer()
    };
    let older = Pong {
        round: 0,
        ..answer()
    };
    let (two, three) = (NodeId(2), NodeId(3));
    let refusing: [&[(NodeId, Pong)]; 5] = [
        &[],
        &[(two, answer()), (three, happy)],
        &[(two, mute)],
        &[(two, mute), (three, mute)],
        &[(two, older), (three, older)],
    ];
    for answers in refusing {
        let (mut core, mut election) = asking();
        for (from, pong) in answers {
            election.on_pong(&core, *from, *pong);
        }
        assert!(!campaigns(&mut core, &mut election), "{answers:?}");
    }
    let (mut core, mut election) = asking();
    election.on_pong(&core, two, mute);
    election.on_pong(&core, three, answer());
    assert!(campaigns(&mut core, &mut election), "one of two is enough");
}

#[test]
fn leader_is_elected_despite_slow_answers() {
    let (mut core, mut election) = start(recovered(commands(1..=3, 1), 1));
    let distance = timing().leader_timeout_micros * 4;
    assert!(distance > timing().round_micros);
    let begin = core.now;
    let mut answers = std::collections::VecDeque::new();
    while !election.tick(&mut core) {
        assert!(core.now.micros_since(begin) < 10 * distance, "nobody leads");
        for (_, body) in sent(&mut core) {
            if let Body::Ping(Ping { round }) = body {
                answers.push_back((core.now.plus_micros(distance), round));
            }
        }
        while let Some((at, round)) = answers.front().copied()
            && at <= core.now
        {
            answers.pop_front();
            election.on_pong(&core, NodeId(2), Pong { round, ..answer() });
        }
        later(&mut core, timing().round_micros / 20);
    }
}

#[test]
fn campaign_needs_both_quorums() {
    for (prepare, accept) in [(3, 2), (2, 3)] {
        let first = Membership::first((1..=4).map(NodeId)).unwrap();
        let membership = Membership {
            quorums: Quorums { prepare, accept },
            ..first
        };
        let (mut core, mut election) = start(Recovered {
            membership,
            ..recovered(commands(1..=3, 1), 1)
        });
        assert!(!election.tick(&mut core));
        election.on_pong(&core, NodeId(2), answer());
        assert!(!campaigns(&mut core, &mut election), "two of four");
    }
}

#[test]
fn hearing_a_leader_discards_earlier_answers() {
    let (mut core, mut election) = asking();
    election.on_pong(&core, NodeId(2), answer());
    election.heard(&core, Some(NodeId(3)));
    election.on_pong(&core, NodeId(2), answer());
    election.on_pong(&core, NodeId(3), answer());
    assert_eq!(election.campaign_at, None);
    later(&mut core, timing().leader_timeout_micros + 1);
    assert!(!campaigns(&mut core, &mut election));
}

#[test]
fn later_round_can_cancel_a_planned_campaign() {
    let (mut core, mut election) = asking();
    election.on_pong(&core, NodeId(2), answer());
    election.on_pong(&core, NodeId(3), answer());
    election.campaign_at = Some(Time(u64::MAX));
    later(&mut core, timing().round_micros);
    assert!(!election.tick(&mut core), "the second round begins");
    let happy = Pong {
        round: core.now.0,
        happy: true,
        ..answer()
    };
    election.on_pong(&core, NodeId(2), happy);
    election.on_pong(&core, NodeId(3), happy);
    assert_eq!(election.campaign_at, None);
}

#[test]
fn a_node_whose_disk_lost_something_does_not_campaign() {
    let damaged = Recovered {
        claimed: Slot(4),
        ..recovered(commands(1..=3, 1), 1)
    };
    let (mut core, mut election) = start(damaged);
    assert!(!election.tick(&mut core));
    election.on_pong(&core, NodeId(2), answer());
    assert!(!campaigns(&mut core, &mut election));
}

#[test]
fn peer_with_a_better_log_campaigns_first() {
    let longer = Pong {
        end: Slot(4),
        ..answer()
    };
    let newer = Pong {
        accepted: ballot(2),
        end: Slot(0),
        ..answer()
    };
    let shorter = Pong {
        end: Slot(2),
        ..answer()
    };
    let plan = |pong: Pong| {
        let (core, mut election) = asking();
        election.on_pong(&core, NodeId(2), answer());
        election.on_pong(&core, NodeId(3), pong);
        election
            .campaign_at
            .expect("planned")
            .micros_since(core.now)
    };
    let usual = plan(answer());
    assert_eq!(plan(shorter), usual);
    let precedence = timing().round_micros + timing().jitter_micros;
    assert_eq!(plan(longer), usual + precedence);
    assert_eq!(plan(newer), usual + precedence);
}

#[test]
fn late_answers_of_a_quorum_delay_the_campaign_until_newer_ones_can_cancel_it() {
    for (answering, has_elected) in [(2..=3, true), (2..=3, false), (2..=2, false)] {
        let (mut core, mut election) = asking();
        let answer_all = |core: &Core, election: &mut Election, happy| {
            let pong = Pong {
                round: core.now.0 - timing().leader_timeout_micros,
                happy,
                ..answer()
            };
            for peer in answering.clone() {
                election.on_pong(core, NodeId(peer), pong);
            }
        };
        later(&mut core, timing().leader_timeout_micros);
        answer_all(&core, &mut election, false);
        let is_needed = answering.clone().count() == 1;
        assert_eq!(campaigns(&mut core, &mut election), is_needed);
        if !is_needed {
            answer_all(&core, &mut election, has_elected);
            later(&mut core, timing().leader_timeout_micros);
            assert_eq!(election.tick(&mut core), !has_elected);
        }
    }
}

#[test]
fn a_ballot_is_above_all_that_were_heard_of_in_this_epoch() {
    let (core, mut election) = start(recovered(Vec::new(), 5));
    assert_eq!(election.next_ballot(&core), Some(ballot_of(6, OWN.0)));
    election.saw_ballot(ballot(9));
    election.saw_ballot(ballot(7));
    assert_eq!(election.next_ballot(&core), Some(ballot_of(10, OWN.0)));
    let promised = ballot(12);
    election.on_pong(
        &core,
        NodeId(2),
        Pong {
            promised,
            ..answer()
        },
    );
    assert_eq!(election.next_ballot(&core), Some(ballot_of(13, OWN.0)));
    election.enter_epoch(core.now);
    assert_eq!(election.next_ballot(&core), Some(ballot_of(6, OWN.0)));
    election.saw_ballot(ballot(u64::MAX));
    assert_eq!(election.next_ballot(&core), None, "ballots are used up");
}

#[test]
fn new_epoch_starts_a_round_at_once() {
    let (mut core, mut election) = start(recovered(Vec::new(), 1));
    election.heard(&core, Some(NodeId(2)));
    later(&mut core, 10);
    election.enter_epoch(core.now);
    assert!(!election.tick(&mut core));
    assert_eq!(sent(&mut core).len(), 2);
}

#[test]
fn jitter_is_below_its_bound_and_differs_from_seed_to_seed() {
    let draw = |seed| {
        let mut jitter = Jitter(seed);
        [(); 20].map(|()| jitter.below(1_000))
    };
    assert!(draw(1).iter().all(|drawn| *drawn < 1_000));
    assert_ne!(draw(1), draw(2));
    assert!(draw(1).windows(2).any(|pair| pair[0] != pair[1]));
    assert_eq!(Jitter(1).below(0), 0);
    // The expected value is the first output of SplitMix64 for seed 0 (Steele, Lea, Flood, OOPSLA
    // 2014).
    assert_eq!(Jitter(0).below(u64::MAX), 0xe220_a839_7b1d_cdaf);
}
