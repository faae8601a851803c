//! Tests the failover checker on small histories with and without stale writes.

use super::*;

/// A switchover whose promotion is at about time 100.
const FAILOVER: Failover = Failover {
    fault: Fault::Switchover,
    begun: 90,
    promoted_after: 100,
    promoted_by: 102,
    rejoined: 200,
    has_two_primaries: false,
};

/// Builds a write attempt under the first lock that is answered after one unit of time. Its ID is
/// the time `sent`.
fn attempt(token: u64, sent: u64, outcome: Outcome) -> Attempt {
    Attempt {
        entry: Entry {
            lane: 0,
            token,
            id: sent,
        },
        gateway: 0,
        scope: Scope::Session,
        sent,
        answered: sent + 1,
        is_held: false,
        outcome,
    }
}

fn written(token: u64, sent: u64) -> Attempt {
    attempt(token, sent, Outcome::Acknowledged)
}

/// Builds a history whose log has the attempts at these indices.
fn history(attempts: &[Attempt], log: &[usize], has_two_primaries: bool) -> History {
    History {
        failovers: vec![Failover {
            has_two_primaries,
            ..FAILOVER
        }],
        attempts: attempts.to_vec(),
        log: Some(log.iter().map(|at| attempts[*at].entry).collect()),
    }
}

fn judge(attempts: &[Attempt], log: &[usize], has_two_primaries: bool) -> Judgement {
    let history = history(attempts, log, has_two_primaries);
    Judge::new(&history).unwrap().judgement()
}

#[test]
fn unanswered_write_after_a_higher_token_is_stale() {
    let unknown = |token, sent| attempt(token, sent, Outcome::Failed("closed".into()));
    let attempts = [unknown(5, 10), unknown(8, 11)];
    assert_eq!(judge(&attempts, &[0, 1], false).violations, 0);
    let judged = judge(&attempts, &[1, 0], false);
    assert_eq!((judged.stale_writes, judged.violations), (1, 1));
    assert!(judged.stories[0].contains("follows token 8 in the log"));
}

#[test]
fn lanes_do_not_order_each_other() {
    let mut attempts = [written(8, 10), written(5, 20), written(3, 30)];
    (attempts[0].entry.lane, attempts[2].entry.lane) = (1, 2);
    assert_eq!(judge(&attempts, &[0, 1, 2], false).violations, 0);
}

#[test]
fn a_write_is_stale_although_the_newer_one_was_lost() {
    let attempts = [written(5, 10), written(8, 80), written(5, 150)];
    for has_two_primaries in [false, true] {
        let judged = judge(&attempts, &[0, 2], has_two_primaries);
        assert_eq!((judged.writes_lost, judged.violations), (1, 1));
        assert_eq!(judged.stale_writes_after_loss, 1);
    }
}

#[test]
fn an_acknowledged_stale_write_counts_although_it_was_lost() {
    let judged = judge(&[written(8, 10), written(5, 20)], &[0], true);
    assert_eq!(judged.stale_writes, 1);
}

#[test]
fn refusals_are_counted_by_the_fate_of_the_newer_write() {
    let attempts = [written(8, 80), attempt(5, 150, Outcome::Refused)];
    for (log, after_loss) in [(&[0][..], 0), (&[], 1)] {
        let judged = judge(&attempts, log, false);
        assert_eq!((judged.stale_writes_refused, judged.violations), (1, 0));
        assert_eq!(judged.stale_writes_refused_after_loss, after_loss);
    }
}

#[test]
fn two_primaries_excuse_only_writes_on_different_servers() {
    let attempts = [written(8, 110), written(5, 120)];
    for log in [[0], [1]] {
        let judged = judge(&attempts, &log, true);
        assert_eq!(judged.stale_writes_with_two_primaries, 1);
        assert_eq!(judged.violations, 0);
        assert_eq!(judge(&attempts, &log, false).stale_writes, 1);
    }
    assert_eq!(judge(&attempts, &[0, 1], true).stale_writes, 1);
}

#[test]
fn wrong_refusals_and_repeated_entries_are_violations() {
    let mut refused = [attempt(5, 10, Outcome::Refused)];
    assert_eq!(judge(&refused, &[0], false).violations, 1);
    refused[0].is_held = true;
    assert_eq!(judge(&refused, &[], false).violations, 1);
    assert_eq!(judge(&[written(5, 10)], &[0, 0], false).violations, 1);
}

#[test]
fn writes_to_a_replaced_primary_do_not_end_an_outage() {
    let attempts = [1, 85, 120, 160, 170, 199, 900].map(|sent| written(5, sent));
    let history = history(&attempts, &[0, 1, 3, 4, 5, 6], true);
    let expected = Outage {
        without_write: Duration::from_nanos(75),
        after_promotion: Duration::from_nanos(61),
    };
    let judge = Judge::new(&history).unwrap();
    assert_eq!(judge.outage(&history.failovers[0]), Some(expected));
}
