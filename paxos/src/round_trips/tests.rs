//! Unit tests of the measured waits, with the default timing. Times are in milliseconds.

use super::*;
use crate::types::{Ballot, Slot};

/// Records answers as (node, sent, received), and returns the patience after the last.
fn patience_after(trips: &mut RoundTrips, needed: usize, answers: &[(u64, u64, u64)]) -> u64 {
    let timing = Timing::default();
    for (node, sent, received) in answers {
        let pong = Pong {
            round: sent * 1000,
            promised: Ballot::NONE,
            accepted: Ballot::NONE,
            end: Slot::NONE,
            happy: false,
            can_vote: true,
        };
        let now = Time(received * 1000);
        trips.pass_time(&timing, now);
        trips.answered(&timing, now, (NodeId(*node), pong), needed);
    }
    trips.patience(&timing) / 1000
}

#[test]
fn patience_is_twice_the_round_trip_within_bounds() {
    for (trip, patience) in [(1, 500), (250, 500), (700, 1400), (4000, 5000)] {
        let trips = &mut RoundTrips::default();
        assert_eq!(patience_after(trips, 1, &[(2, 0, trip)]), patience);
    }
}

#[test]
fn only_the_answer_that_completes_a_quorum_counts() {
    let trips = &mut RoundTrips::default();
    let answers = [(2, 0, 1), (3, 0, 400), (4, 0, 2000)];
    assert_eq!(patience_after(trips, 2, &answers), 800);
    let with_slowest = trips.patience_with(&Timing::default(), Time(2_000_000), NodeId(4));
    assert_eq!(with_slowest, 4_000_000);
}

#[test]
fn one_outage_is_forgotten_at_once_and_a_recurring_one_after_eight_seconds() {
    let trips = &mut RoundTrips::default();
    assert_eq!(
        patience_after(trips, 1, &[(2, 0, 1100), (2, 1000, 1100)]),
        500
    );
    assert_eq!(
        patience_after(trips, 1, &[(2, 2000, 3100), (2, 3000, 3100)]),
        2200
    );
    assert_eq!(patience_after(trips, 1, &[(2, 9999, 10_000)]), 2200);
    assert_eq!(patience_after(trips, 1, &[(2, 10_000, 10_001)]), 500);
    assert!(!trips.is_slow());
}

#[test]
fn duplicated_reordered_and_future_answers_measure_nothing() {
    let trips = &mut RoundTrips::default();
    let answers = [(2, 100, 101), (2, 100, 900), (2, 0, 901), (2, 9000, 902)];
    assert_eq!(patience_after(trips, 1, &answers), 500);
    assert_eq!(patience_after(trips, 1, &[(2, 1000, 2000)]), 2000);
}

#[test]
fn one_hiccup_does_not_make_a_near_node_distant() {
    let trips = &mut RoundTrips::default();
    patience_after(trips, 1, &[(2, 0, 1), (3, 0, 30), (2, 500, 700)]);
    assert!(trips.usual(NodeId(2)) < trips.usual(NodeId(3)));
}

#[test]
fn distance_ignores_a_congestion_and_follows_a_node_that_has_moved() {
    let trips = &mut RoundTrips::default();
    patience_after(trips, 1, &[(2, 0, 1), (3, 0, 80)]);
    let mut nearest_after = |pings: std::ops::Range<u64>, near_ms, distant_ms| {
        for sent in pings.map(|ping| ping * 1000) {
            let answers = [(3, sent, sent + distant_ms), (2, sent, sent + near_ms)];
            patience_after(trips, 1, &answers);
        }
        let nodes = [2, 3].into_iter();
        nodes.min_by_key(|node| trips.distance(NodeId(*node)))
    };
    assert_eq!(nearest_after(1..100, 600, 400), Some(2));
    assert_eq!(nearest_after(100..101, 1, 80), Some(2));
    assert_eq!(nearest_after(101..200, 150, 80), Some(3));
}

#[test]
fn a_congestion_does_not_put_a_silent_node_first() {
    let trips = &mut RoundTrips::default();
    patience_after(trips, 1, &[(2, 0, 1), (3, 0, 80)]);
    for sent in (1..200).map(|ping| ping * 1000) {
        patience_after(trips, 1, &[(2, sent, sent + 400)]);
    }
    assert!(trips.distance(NodeId(2)) < trips.distance(NodeId(3)));
}
