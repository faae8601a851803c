//! Tests of a follower whose slow leader, node 2, asks it to take over. The simulator tests whole
//! cells.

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

/// Asks a follower to compare itself, and returns whether it campaigns. The leader and node 3
/// answer its pings after the given times. The leader's heartbeats have the ballot of `round`.
fn campaigns(mut replica: Replica, answer_ms: [u64; 2], can_vote: bool, round: u64) -> bool {
    let (began, round_trip_micros) = (replica.core.now.0, 400 * MS);
    gets(
        &mut replica,
        request(2, Slowness::Link { round_trip_micros }),
    );
    for now in 1..=1_000_u64 {
        tick(&mut replica, MS);
        gets(&mut replica, heartbeat(round));
        for (from, delay) in [2, 3].into_iter().zip(answer_ms) {
            if let Some(sent) = now.checked_sub(delay).filter(|sent| sent % 100 == 0) {
                let pong = Pong {
                    round: began + sent * MS,
                    promised: ballot(2),
                    accepted: ballot(2),
                    end: Slot(3),
                    happy: true,
                    can_vote,
                };
                gets_from(&mut replica, from, Epoch::FIRST, Body::Pong(pong));
            }
        }
    }
    replica.status().promised.node == OWN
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
