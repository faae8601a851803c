//! Tests of `at_most` in which the background task is late, as after a pause of the process.

use super::*;
use crate::test_kit::ManualClock;

const LIMIT: Duration = Duration::from_secs(1);

const RELEASE: Operation = Operation::Release {
    acquire: Sequence(1),
    token: Token(5),
};

/// Returns a session whose first acquisition has just been granted with [`LIMIT`].
async fn limited() -> (Opened, ManualClock, LockGuard) {
    let clock = ManualClock::new(Time::from_micros(1));
    let mut opened = Opened::with_clock(Clock::Manual(clock.clone()));
    let builder = LockBuilder::new(Arc::clone(&opened.session), Ok(Wants::One(want("a"))));
    let acquiring = tokio::spawn(builder.at_most(LIMIT).acquire());
    tokio::task::yield_now().await;
    assert_eq!(opened.operations().len(), 1);
    opened.answer(1, granted());
    let guard = acquiring.await.expect("no panic").expect("granted");
    (opened, clock, guard)
}

fn granted() -> Outcome {
    Outcome::Granted(vec![Granted {
        want: 0,
        token: Token(5),
        slot: 0,
    }])
}

#[tokio::test]
async fn the_first_check_after_a_pause_fails_before_any_release_is_sent() {
    let (mut opened, clock, guard) = limited().await;
    clock.set(clock.now().after(LIMIT));
    assert_eq!(guard.check(), Err(LostReason::HeldTooLong));
    assert_eq!(opened.operations(), []);
    opened.sessions.tick();
    assert_eq!(opened.operations(), [RELEASE]);
    drop(guard);
    assert_eq!(opened.operations(), []);
}

#[tokio::test]
async fn a_release_after_a_pause_reports_the_loss_and_frees_the_lock() {
    let (mut opened, clock, guard) = limited().await;
    clock.set(clock.now().after(LIMIT));
    let releasing = tokio::spawn(guard.release());
    tokio::task::yield_now().await;
    assert_eq!(opened.operations(), [RELEASE]);
    let late = ReleaseError::HeldTooLong;
    assert_eq!(releasing.await.expect("no panic"), Err(late));
}

#[tokio::test]
async fn a_timely_release_is_no_loss_even_if_the_timer_fires_first() {
    let (mut opened, clock, guard) = limited().await;
    let grant = Arc::clone(&guard.handle.grant);
    let releasing = tokio::spawn(guard.release());
    tokio::task::yield_now().await;
    clock.set(clock.now().after(LIMIT));
    opened.sessions.tick();
    assert_eq!(opened.operations(), [RELEASE]);
    opened.answer(2, Outcome::Released);
    assert!(releasing.await.expect("no panic").is_ok());
    assert_eq!(grant.state(), GuardState::Held);
    // Otherwise `lost_owned` would poll the clock without a pause.
    assert!(grant.deadline() > clock.now());
}

#[tokio::test]
async fn a_reentry_in_flight_at_the_limit_is_lost_and_released_on_arrival() {
    let (mut opened, clock, _outer) = limited().await;
    let reentering = opened.begin().await;
    assert_eq!(opened.operations().len(), 1);
    clock.set(clock.now().after(LIMIT));
    opened.sessions.tick();
    assert_eq!(opened.operations(), [RELEASE]);
    opened.answer(2, granted());
    let inner = reentering.await.expect("no panic").expect("granted");
    assert_eq!(inner.check(), Err(LostReason::HeldTooLong));
    opened.sessions.tick();
    let (acquire, token) = (Sequence(2), Token(5));
    assert_eq!(opened.operations(), [Operation::Release { acquire, token }]);
}

#[tokio::test]
async fn a_restarted_limit_counts_from_the_restart() {
    let (mut opened, clock, guard) = limited().await;
    clock.set(clock.now().after(LIMIT / 2));
    assert_eq!(guard.restart_limit(Some(LIMIT)), Ok(()));
    // The timer of the first limit fires before the background task learns of the restart.
    clock.set(clock.now().after(LIMIT / 2));
    opened.sessions.tick();
    assert_eq!(opened.operations(), []);
    assert_eq!(guard.check(), Ok(()));
    clock.set(clock.now().after(LIMIT / 2));
    opened.sessions.tick();
    assert_eq!(opened.operations(), [RELEASE]);
    assert_eq!(guard.check(), Err(LostReason::HeldTooLong));
}

#[tokio::test]
async fn a_restart_removes_a_limit_and_sets_one_where_there_was_none() {
    let (mut opened, clock, guard) = limited().await;
    assert_eq!(guard.restart_limit(None), Ok(()));
    assert_eq!(opened.operations(), []);
    clock.set(clock.now().after(LIMIT));
    opened.sessions.tick();
    assert_eq!(guard.restart_limit(Some(LIMIT / 4)), Ok(()));
    assert_eq!(opened.operations(), []);
    clock.set(clock.now().after(LIMIT / 4));
    opened.sessions.tick();
    assert_eq!(opened.operations(), [RELEASE]);
}

#[tokio::test]
async fn a_shortened_limit_releases_once_if_the_timer_precedes_its_command() {
    let (mut opened, clock, guard) = limited().await;
    assert_eq!(guard.restart_limit(Some(LIMIT / 4)), Ok(()));
    clock.set(clock.now().after(LIMIT));
    opened.sessions.tick();
    assert_eq!(opened.operations(), [RELEASE]);
    opened.sessions.tick();
    assert_eq!(opened.operations(), []);
}

#[tokio::test]
async fn a_restart_does_not_revive_a_lock_whose_limit_passed_unnoticed() {
    let (mut opened, clock, guard) = limited().await;
    clock.set(clock.now().after(LIMIT));
    assert_eq!(guard.restart_limit(None), Err(LostReason::HeldTooLong));
    opened.sessions.tick();
    assert_eq!(opened.operations(), [RELEASE]);
}

#[tokio::test]
async fn a_reentry_inherits_the_restarted_limit_and_cannot_extend_it() {
    let (mut opened, clock, outer) = limited().await;
    assert_eq!(outer.restart_limit(Some(LIMIT / 2)), Ok(()));
    let reentering = opened.begin().await;
    assert_eq!(opened.operations().len(), 1);
    opened.answer(2, granted());
    let inner = reentering.await.expect("no panic").expect("granted");
    assert_eq!(inner.restart_limit(None), Ok(()));
    clock.set(clock.now().after(LIMIT / 2));
    assert_eq!(inner.check(), Err(LostReason::HeldTooLong));
}
