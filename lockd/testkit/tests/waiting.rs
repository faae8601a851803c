//! Awaited builders, and waits under tokio's paused clock.

use std::time::Duration;

use lockd_client::{AcquireError, Mode, Wait};
use lockd_testkit::TestCell;
use tokio::time::{Instant, timeout};

const LIMIT: Duration = Duration::from_secs(30);

#[tokio::test(start_paused = true)]
async fn a_paused_clock_does_not_jump_while_the_cell_can_answer() {
    let begun = Instant::now();
    let work = async {
        let cell = TestCell::start().await.expect("a cell");
        for _ in 0..100 {
            let client = cell.client().await.expect("connected").client();
            let guard = client.lock("job").await.expect("free");
            let waiter = tokio::spawn(client.lock("job").into_future());
            guard.set_metadata("busy").await.expect("held");
            client.who("job").await.expect("an answer");
            drop(guard);
            let guard = waiter.await.expect("no panic").expect("handed over");
            cell.break_lock("job").await.expect("held");
            guard.lost().await;
            client.close().await;
        }
    };
    timeout(LIMIT, Box::pin(work)).await.expect("in time");
    assert_eq!(begun.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn a_paused_clock_ends_the_programs_wait_for_a_taken_lock() {
    let cell = TestCell::start().await.expect("a cell");
    let client = cell.client().await.expect("connected");
    let _held = client.lock("job").await.expect("free");
    assert!(timeout(LIMIT, client.lock("job")).await.is_err());
}

#[tokio::test]
async fn an_awaited_builder_names_its_busy_locks() {
    let cell = TestCell::start().await.expect("a cell");
    let client = cell.client().await.expect("connected");
    let _held = client.lock("a").await.expect("free");
    for (names, shown) in [
        (&["a"][..], r#""a""#),
        (
            &["a", "b", "c", "d", "e"][..],
            r#""a", "b", "c", "d" and 1 more"#,
        ),
    ] {
        let builder = client.all_of(names.iter().copied()).wait(Wait::For(LIMIT));
        let late = cell.until(builder.into_future()).await.expect("done");
        let late = late.expect_err("taken");
        let expected = format!("cannot acquire {shown}: the lock did not become free in time");
        assert_eq!(late.to_string(), expected);
        assert!(late.is_busy());
        assert_eq!(AcquireError::from(late), AcquireError::TimedOut);
    }
    let taken = client.lock("a").wait(Wait::Try).await;
    assert!(taken.expect_err("taken").is_busy());
    assert!(!client.lock("").await.expect_err("invalid").is_busy());
}

#[tokio::test]
async fn tickets_leave_shared_locks_out() {
    let cell = TestCell::start().await.expect("a cell");
    let client = cell.client().await.expect("connected");
    let wants = [("prices", Mode::Shared), ("order", Mode::Exclusive)];
    let guard = client.all_of(wants).await.expect("free");
    let verifier = cell.config().verifier().expect("keys");
    let locks = |tickets: String| {
        let lock = |ticket| verifier.verify(ticket).expect("genuine").lock.to_string();
        Vec::from_iter(tickets.split(' ').map(lock))
    };
    assert_eq!(locks(guard.tickets()), ["order"]);
    assert_eq!(locks(guard.all_tickets()), ["prices", "order"]);
}
