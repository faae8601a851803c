//! A hold with a limit ends at that limit, although its guard still exists.

use std::time::Duration;

use lockd_client::{
    AcquireError, Client, GuardState, LockGuard, LostReason, ReleaseError, ReleaseOutcome, Wait,
};
use lockd_testkit::{TestCell, TestClient};

const TTL: Duration = Duration::from_secs(10);
const LIMIT: Duration = Duration::from_secs(25);
const MOMENT: Duration = Duration::from_millis(1);

/// Returns a cell, a holder and a rival.
async fn start() -> (TestCell, TestClient, TestClient) {
    let cell = TestCell::start().await.expect("a cell");
    let holder = cell.client().await.expect("connected");
    let rival = cell.client().await.expect("connected");
    (cell, holder, rival)
}

async fn is_free(rival: &Client, name: &str) -> bool {
    match rival.lock(name).wait(Wait::Try).await {
        Ok(guard) => guard.release().await.is_ok(),
        Err(error) if error.is_busy() => false,
        Err(error) => panic!("{error}"),
    }
}

fn is_overdue(guard: &LockGuard) -> bool {
    guard.check() == Err(LostReason::HeldTooLong)
}

#[tokio::test]
async fn a_hung_holder_is_replaced_at_its_limit_and_keeps_its_other_locks() {
    let (cell, holder, rival) = start().await;
    let other = holder.lock("other").await.expect("free");
    let guard = holder.lock("job").at_most(LIMIT).await.expect("free");
    let limit = cell.now().after(LIMIT);
    cell.advance(LIMIT - MOMENT).await;
    assert_eq!(guard.state(), GuardState::Held);
    assert_eq!((guard.deadline(), guard.remaining()), (limit, MOMENT));
    assert!(!is_free(&rival, "job").await);

    cell.advance(MOMENT).await;
    let next = rival.lock("job").wait(Wait::Try).await.expect("released");
    assert_eq!(guard.lost().await, LostReason::HeldTooLong);
    cell.advance(TTL).await;
    assert_eq!(guard.deadline(), limit);

    let late = guard.release().await.expect_err("too late");
    assert_eq!(late, ReleaseError::HeldTooLong);
    assert!(late.to_string().contains("`at_most`"), "{late}");
    assert_eq!(next.release().await, Ok(ReleaseOutcome::Released));
    assert_eq!(other.release().await, Ok(ReleaseOutcome::Released));
}

#[tokio::test]
async fn the_wait_in_the_queue_does_not_count() {
    let (cell, holder, rival) = start().await;
    let first = rival.lock("job").await.expect("free");
    let waiting = tokio::spawn(holder.lock("job").at_most(LIMIT).into_future());
    cell.advance(2 * LIMIT).await;
    first.release().await.expect("held");
    let guard = waiting.await.expect("no panic").expect("granted");
    cell.advance(LIMIT - MOMENT).await;
    assert_eq!(guard.check(), Ok(()));
    cell.advance(MOMENT).await;
    assert!(is_free(&rival, "job").await);
}

#[tokio::test]
async fn a_timely_release_reports_no_loss_and_spares_the_next_grant() {
    let (cell, holder, rival) = start().await;
    let guard = holder.lock("job").at_most(LIMIT).await.expect("free");
    let lost = tokio::spawn(guard.lost_owned());
    assert_eq!(guard.release().await, Ok(ReleaseOutcome::Released));
    let again = holder.lock("job").await.expect("free");
    cell.advance(2 * LIMIT).await;
    assert!(!lost.is_finished());
    assert_eq!(again.check(), Ok(()));
    assert!(!is_free(&rival, "job").await);
}

#[tokio::test]
async fn a_downgrade_keeps_the_limit_and_a_set_ends_as_a_whole() {
    let (cell, holder, rival) = start().await;
    let set = holder
        .all_of(["a", "b"])
        .at_most(LIMIT)
        .await
        .expect("free");
    let writer = holder.lock("c").at_most(LIMIT).await.expect("free");
    cell.advance(LIMIT / 2).await;
    let reader = writer.downgrade().await.expect("held");
    cell.advance(LIMIT / 2).await;
    for name in ["a", "b", "c"] {
        assert!(is_free(&rival, name).await, "{name}");
    }
    assert!(is_overdue(&set) && is_overdue(&reader));
}

#[tokio::test]
async fn a_reentry_inherits_the_limit_and_cannot_extend_it() {
    let (cell, holder, rival) = start().await;
    let set = holder.all_of(["a", "job"]).reentrant("worker", 5);
    let outer = set.at_most(LIMIT).await.expect("free");
    let enter = || holder.lock("job").reentrant("worker", 5);
    cell.advance(LIMIT / 2).await;
    let unlimited = enter().await.expect("its own");
    let longer = enter().at_most(LIMIT).await.expect("its own");
    outer.release().await.expect("held");
    cell.advance(LIMIT / 2).await;
    assert!(is_free(&rival, "job").await);
    assert!(is_overdue(&unlimited) && is_overdue(&longer));

    let fresh = enter().await.expect("free");
    assert_eq!(fresh.check(), Ok(()), "a new grant inherits nothing");
}

#[tokio::test]
async fn the_limit_of_a_reentry_ends_only_that_reentry() {
    let (cell, holder, rival) = start().await;
    let enter = || holder.lock("job").reentrant("worker", 5);
    let outer = enter().await.expect("free");
    let inner = enter().at_most(LIMIT).await.expect("its own");
    cell.advance(LIMIT).await;
    assert!(is_overdue(&inner) && !is_free(&rival, "job").await);
    drop(inner);
    assert_eq!(enter().await.expect("its own").check(), Ok(()));
    assert_eq!(outer.release().await, Ok(ReleaseOutcome::Released));
    assert!(is_free(&rival, "job").await);
}

#[tokio::test]
async fn a_release_that_a_cut_has_delayed_arrives_after_the_repair() {
    let (cell, holder, rival) = start().await;
    let other = holder.lock("other").await.expect("free");
    let guard = holder
        .lock("job")
        .at_most(TTL * 6 / 10)
        .await
        .expect("free");
    let until = guard.deadline();
    cell.cut(&holder);
    cell.advance(TTL * 55 / 100).await;
    assert_eq!(guard.state(), GuardState::Jeopardy { until });
    cell.advance(TTL / 20).await;
    assert!(is_overdue(&guard) && !is_free(&rival, "job").await);
    cell.heal(&holder);
    cell.advance(TTL).await;
    assert!(is_free(&rival, "job").await);
    assert_eq!(other.check(), Ok(()));
}

#[tokio::test]
async fn dropping_an_overdue_guard_does_not_end_a_lost_session_that_has_other_guards() {
    let ttl = 6 * TTL;
    let cell = TestCell::start().await.expect("a cell");
    let client = cell.client_with(|builder| builder.ttl(ttl)).await;
    let client = client.expect("connected");
    let overdue = client.lock("job").at_most(MOMENT).await.expect("free");
    let other = client.lock("other").await.expect("free");
    cell.advance(MOMENT).await;

    let paused = cell.pause_leader().expect("led");
    cell.advance(ttl / 2).await;
    cell.pause_leader().expect("led");
    cell.advance(ttl).await;
    cell.resume(paused);
    cell.advance(TTL).await;
    assert!(is_overdue(&overdue));
    assert_eq!(other.check(), Err(LostReason::LeaseRanOut));

    let is_other_free = async || cell.until(is_free(&client, "other")).await.expect("done");
    drop(overdue);
    assert!(!is_other_free().await);
    drop(other);
    assert!(is_other_free().await);
}

#[tokio::test]
async fn a_zero_limit_and_a_delay_are_refused_but_a_huge_limit_is_not() {
    let (cell, holder, _rival) = start().await;
    let job = || holder.lock("job");
    for (builder, options) in [
        (job().at_most(Duration::ZERO), "at_most"),
        (
            job().at_most(LIMIT).delay_after_expiry(TTL),
            "at_most and delay_after_expiry",
        ),
    ] {
        let error = builder.await.expect_err("invalid").error;
        let is_named = matches!(error, AcquireError::Invalid { field, .. } if field == options);
        assert!(is_named, "{error}");
    }
    let guard = job().at_most(Duration::MAX).await.expect("free");
    cell.advance(LIMIT).await;
    assert_eq!(guard.state(), GuardState::Held);
}
