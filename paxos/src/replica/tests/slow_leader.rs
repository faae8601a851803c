//! Tests of a slow leader's request to take over: which follower gets it, and how a follower of
//! node 2 reacts. The simulator tests whole cells.

use super::*;
use crate::message::{Pong, Slowness, TakeOver};

const MS: u64 = 1_000;

fn follower() -> Replica {
    let mut replica = replica(recovered(commands(1..=3, 1), 1));
    gets(&mut replica, heartbeat(2));
    replica
}

fn request(round: u64, cause: Slowness) -> Body {
    let ballot = ballot(round);
    Body::TakeOver(TakeOver { ballot, cause })
}

/// Delivers a peer's answer if a ping was due `delay_ms` ago, and returns the messages sent in
/// response. Pings are due every 100 ms.
fn answer_ping(
    replica: &mut Replica,
    from: u64,
    delay_ms: u64,
    can_vote: bool,
) -> Vec<(u64, Body)> {
    let sent_ms = (replica.core.now.0 / MS).checked_sub(delay_ms);
    let Some(sent_ms) = sent_ms.filter(|sent| sent % 100 == 0) else {
        return Vec::new();
    };
    let pong = Pong {
        round: sent_ms * MS,
        promised: ballot(2),
        accepted: ballot(2),
        end: Slot(3),
        happy: true,
        can_vote,
    };
    gets_from(replica, from, Epoch::FIRST, Body::Pong(pong))
}

/// Asks a follower to compare itself, and returns whether it campaigns. The leader and node 3
/// answer its pings after the given times. The leader's heartbeats have the ballot of `round`.
fn campaigns(mut replica: Replica, answer_ms: [u64; 2], can_vote: bool, round: u64) -> bool {
    let round_trip_micros = 400 * MS;
    gets(
        &mut replica,
        request(2, Slowness::Link { round_trip_micros }),
    );
    for _ in 0..1_000 {
        tick(&mut replica, MS);
        gets(&mut replica, heartbeat(round));
        for (from, delay) in [2, 3].into_iter().zip(answer_ms) {
            answer_ping(&mut replica, from, delay, can_vote);
        }
    }
    replica.status().promised.node == OWN
}

#[test]
fn congested_leader_asks_only_the_follower_that_was_nearest_before() {
    let (mut replica, mut asked) = (leading(Vec::new()), Vec::new());
    for (duration_ms, answer_ms) in [(1_000, [80, 1]), (5_000, [400, 450])] {
        for _ in 0..duration_ms {
            tick(&mut replica, MS);
            for (from, delay) in [2, 3].into_iter().zip(answer_ms) {
                accept(&mut replica, from, Slot(1));
                let said = answer_ping(&mut replica, from, delay, true).into_iter();
                asked.extend(
                    said.filter_map(|(to, it)| matches!(it, Body::TakeOver(_)).then_some(to)),
                );
            }
        }
    }
    asked.dedup();
    assert_eq!(asked, [3]);
}

#[test]
fn follower_takes_over_only_if_it_is_four_times_faster_than_a_late_leader() {
    let never = u64::MAX;
    for (answer_ms, expected) in [
        ([400, 99], true),
        ([400, 100], false),
        ([251, 1], true),
        ([250, 1], false),
        ([never, 1], true),
        ([400, never], false),
        ([never, never], false),
    ] {
        let result = campaigns(follower(), answer_ms, true, 2);
        assert_eq!(result, expected, "{answer_ms:?}");
    }
}

#[test]
fn fast_peer_that_cannot_vote_completes_no_quorum() {
    assert!(!campaigns(follower(), [400, 1], false, 2));
}

#[test]
fn comparison_is_void_under_a_new_ballot() {
    assert!(!campaigns(follower(), [400, 1], true, 3));
}

#[test]
fn follower_whose_last_write_was_late_does_not_take_over() {
    let mut replica = follower();
    replica.succession.last_write_micros = 300 * MS;
    assert!(!campaigns(replica, [400, 1], true, 2));
}

#[test]
fn request_for_a_slow_disk_counts_only_from_the_present_leadership() {
    let cause = Slowness::Disk {
        write_micros: 1_000 * MS,
        followers_micros: MS,
    };
    let mut replica = follower();
    assert_eq!(gets(&mut replica, request(1, cause)), []);
    assert_eq!(
        gets_from(&mut replica, 3, Epoch::FIRST, request(2, cause)),
        []
    );
    gets(&mut replica, request(2, cause));
    assert_eq!(replica.role(), Role::Candidate);
}
