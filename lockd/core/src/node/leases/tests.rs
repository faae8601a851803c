//! Tests of session leases, under a clock that the tests advance.

use super::*;

const TTL: Millis = Millis(1000);
const CONNECTION: ConnectionId = ConnectionId(1);

fn ms(millis: u64) -> Time {
    Time(millis * 1000)
}

fn expired(leases: &mut Leases, now: Time) -> Vec<SessionId> {
    let judged = leases.judge(now).into_iter();
    let expired = judged.filter_map(|judged| match judged {
        Judgement::Expired(session) => Some(session),
        Judgement::Silent(..) => None,
    });
    expired.collect()
}

fn leases() -> Leases {
    let mut leases = Leases::default();
    leases.start(ms(0), SessionId(1), TTL);
    leases
}

#[test]
fn silent_session_expires_once_after_ttl_and_grace() {
    let mut leases = leases();
    assert_eq!(expired(&mut leases, ms(1049)), []);
    assert_eq!(leases.next_deadline(), Some(ms(1050)));
    assert_eq!(expired(&mut leases, ms(1050)), [SessionId(1)]);
    assert_eq!(expired(&mut leases, ms(9999)), []);
}

#[test]
fn a_renewal_restarts_the_timer_when_it_is_received() {
    let mut leases = leases();
    assert!(leases.renew(ms(900), CONNECTION, SessionId(1), 7, ConfirmNumber(3)));
    assert_eq!(expired(&mut leases, ms(1900)), []);
    assert_eq!(expired(&mut leases, ms(1951)), [SessionId(1)]);
}

#[test]
fn renewal_waits_for_its_own_confirm_number() {
    let mut leases = leases();
    leases.renew(ms(1), CONNECTION, SessionId(1), 7, ConfirmNumber(3));
    assert_eq!(leases.confirmed(ConfirmNumber(2)), None);
    let renewal = leases.confirmed(ConfirmNumber(3)).expect("answered");
    assert_eq!((renewal.session, renewal.number), (SessionId(1), 7));
    assert_eq!(leases.confirmed(ConfirmNumber(9)), None);
}

#[test]
fn a_session_has_a_few_renewals_waiting_and_no_more() {
    let mut leases = leases();
    let mut renew = |at, confirm| {
        let confirm = ConfirmNumber(confirm);
        leases.renew(ms(at), CONNECTION, SessionId(1), at, confirm)
    };
    let taken = (1..=100).filter(|at| renew(*at, 3)).count();
    assert_eq!(taken, RENEWALS_PER_SESSION_MAX);
    while leases.confirmed(ConfirmNumber(3)).is_some() {}
    let again = leases.renew(ms(200), CONNECTION, SessionId(1), 200, ConfirmNumber(4));
    assert!(again);
}

#[test]
fn ending_session_cannot_be_renewed() {
    let mut leases = leases();
    expired(&mut leases, ms(1050));
    assert!(!leases.renew(ms(1051), CONNECTION, SessionId(1), 8, ConfirmNumber(4)));
    let mut leases = super::tests::leases();
    leases.mark_ending(SessionId(1));
    assert!(!leases.renew(ms(1), CONNECTION, SessionId(1), 8, ConfirmNumber(4)));
}

#[test]
fn session_expires_if_its_close_has_no_effect() {
    let mut leases = leases();
    leases.mark_ending(SessionId(1));
    assert_eq!(expired(&mut leases, ms(1049)), []);
    assert_eq!(expired(&mut leases, ms(1050)), [SessionId(1)]);
    assert_eq!(expired(&mut leases, ms(9999)), []);
}

#[test]
fn retried_open_does_not_save_an_ending_session() {
    let mut leases = leases();
    expired(&mut leases, ms(1050));
    leases.start(ms(1060), SessionId(1), TTL);
    assert!(!leases.renew(ms(1061), CONNECTION, SessionId(1), 8, ConfirmNumber(4)));
}

#[test]
fn a_stall_extends_a_session_by_its_length() {
    let mut leases = leases();
    leases.extend_all(ms(5000), Duration::from_millis(4400));
    assert_eq!(expired(&mut leases, ms(5449)), []);
    assert_eq!(expired(&mut leases, ms(5450)), [SessionId(1)]);
}

#[test]
fn a_stall_gives_no_session_more_than_its_ttl() {
    let mut leases = leases();
    leases.renew(ms(5000), CONNECTION, SessionId(1), 1, ConfirmNumber(1));
    leases.extend_all(ms(5000), Duration::from_millis(4400));
    assert_eq!(expired(&mut leases, ms(6049)), []);
    assert_eq!(expired(&mut leases, ms(6050)), [SessionId(1)]);
}

#[test]
fn notes_of_a_long_ttl_start_early_and_then_double() {
    let mut leases = Leases::default();
    leases.start(ms(0), SessionId(1), Millis(80_000));
    leases.silent_before([(SessionId(1), Millis(30_000))].into_iter());
    let noted = (0..50).filter(|second| !leases.judge(ms(second * 1000)).is_empty());
    assert_eq!(noted.collect::<Vec<_>>(), [2, 4, 8, 16, 26, 36, 46]);
}

#[test]
fn closed_sessions_leave_the_queues_early() {
    let day = Millis(86_400_000);
    let mut leases = leases();
    for n in 2..10 * ALARMS_FEW as u64 {
        leases.start(ms(0), SessionId(n), day);
        leases.forget(SessionId(n));
        assert!(leases.queue.len() < 2 * ALARMS_FEW, "after {n}");
        assert!(leases.notes.len() < 2 * ALARMS_FEW, "after {n}");
    }
    assert_eq!(expired(&mut leases, ms(1049)), []);
    assert_eq!(expired(&mut leases, ms(1050)), [SessionId(1)]);
}

#[test]
fn a_mass_expiry_comes_in_bounded_portions() {
    let mut leases = Leases::default();
    for n in 0..EXPIRIES_PER_TURN_MAX as u64 + 5 {
        leases.start(ms(0), SessionId(n), TTL);
    }
    assert_eq!(leases.judge(ms(2000)).len(), EXPIRIES_PER_TURN_MAX);
    assert_eq!(leases.judge(ms(2000)).len(), 5);
}

#[test]
fn silent_session_is_noted_at_each_eighth_of_its_ttl() {
    let mut leases = leases();
    let mut notes = Vec::new();
    for now in 0..2000 {
        notes.extend(
            leases
                .judge(ms(now))
                .into_iter()
                .map(|judged| (now, judged)),
        );
    }
    let silent = |after| Judgement::Silent(SessionId(1), Millis(after));
    let mut expected: Vec<_> = (1..8)
        .map(|part| (125 * part, silent(125 * part)))
        .collect();
    let end = 1000 + EXPIRY_GRACE.as_millis() as u64;
    expected.push((end, Judgement::Expired(SessionId(1))));
    assert_eq!(notes, expected);
}

#[test]
fn session_renewed_twice_per_ttl_is_never_noted() {
    let mut leases = leases();
    for now in 0..10_000 {
        if now % 500 == 0 {
            leases.renew(ms(now), CONNECTION, SessionId(1), now, ConfirmNumber(now));
            let renewal = leases
                .confirmed(ConfirmNumber(now))
                .expect("it was taken in");
            assert_eq!(leases.admit(renewal), Confirmed::Answer);
        }
        assert_eq!(leases.judge(ms(now)), []);
    }
}

#[test]
fn new_leader_counts_silence_noted_earlier() {
    let mut leases = leases();
    leases.silent_before([(SessionId(1), Millis(600))].into_iter());
    assert_eq!(expired(&mut leases, ms(449)), []);
    assert_eq!(expired(&mut leases, ms(450)), [SessionId(1)]);
    // A session that has renewed with this leader gets its whole TTL, whatever silence earlier
    // leaders recorded.
    let mut leases = super::tests::leases();
    leases.renew(ms(100), CONNECTION, SessionId(1), 1, ConfirmNumber(1));
    leases.silent_before([(SessionId(1), Millis(600))].into_iter());
    assert_eq!(expired(&mut leases, ms(1149)), []);
    assert_eq!(expired(&mut leases, ms(1150)), [SessionId(1)]);
}

#[test]
fn silent_sessions_renewal_waits_for_the_heard_entry() {
    let mut leases = leases();
    assert_eq!(leases.judge(ms(300)).len(), 1);
    for number in [7, 8] {
        leases.renew(
            ms(301),
            CONNECTION,
            SessionId(1),
            number,
            ConfirmNumber(number),
        );
    }
    let first = leases.confirmed(ConfirmNumber(8)).expect("taken in");
    let second = leases.confirmed(ConfirmNumber(8)).expect("taken in");
    assert_eq!(leases.admit(first), Confirmed::Hear);
    assert_eq!(leases.admit(second), Confirmed::InsteadOf(first));
    assert_eq!(leases.judge(ms(1300)), [], "one entry after the other");
    assert_eq!(leases.heard(SessionId(1)), Some(second));
    assert_eq!(leases.heard(SessionId(1)), None);
    leases.renew(ms(1301), CONNECTION, SessionId(1), 9, ConfirmNumber(9));
    let third = leases.confirmed(ConfirmNumber(9)).expect("taken in");
    assert_eq!(leases.admit(third), Confirmed::Answer);
    assert_eq!(leases.forget(SessionId(1)), None);
}

#[test]
fn forgetting_a_session_returns_its_waiting_renewal() {
    let mut leases = leases();
    assert_eq!(leases.judge(ms(300)).len(), 1);
    leases.renew(ms(301), CONNECTION, SessionId(1), 7, ConfirmNumber(7));
    let renewal = leases.confirmed(ConfirmNumber(7)).expect("taken in");
    assert_eq!(leases.admit(renewal), Confirmed::Hear);
    assert_eq!(leases.forget(SessionId(1)), Some(renewal));
}
