//! The session contract as a program sees it, on a real cell: any TTL in the range, and a holder
//! that knows of its loss before another client has the lock.

use std::error::Error;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use lockd::dev::DevCell;
use lockd_client::{Background, Client, GuardState, LostReason, Wait};

use crate::until;

async fn connect(cell: &DevCell, ttl: Duration) -> Client {
    let client = Client::builder().config_file(cell.client_config());
    let client = client.expect("the cell's own configuration").ttl(ttl);
    // Run the background task on the program's runtime, so that blocking that runtime also blocks
    // renewals.
    let client = client.background(Background::CallersRuntime);
    let client = client.connect_timeout(Duration::from_secs(30));
    client.connect().await.expect("the cell runs")
}

#[tokio::test]
async fn ttls_from_500_ms_to_a_day_are_renewed() {
    let cell = DevCell::start(None).expect("a cell");
    for ttl in [500, 501, 10_000, 3_600_000, 86_400_000] {
        let ttl = Duration::from_millis(ttl);
        // A stall of the machine uses up a short lease, so a slow attempt may be repeated.
        until(async || {
            let begun = Instant::now();
            let client = connect(&cell, ttl).await;
            let held = hold_and_release(&client, ttl).await;
            assert!(
                held.is_ok() || begun.elapsed() > ttl / 4,
                "{ttl:?}: {held:?}"
            );
            client.close().await;
            held.inspect_err(|error| println!("{ttl:?}: {error}"))
                .is_ok()
        })
        .await;
    }
}

/// Acquires a lock and releases it. Fails unless more than half of the TTL was left in between.
async fn hold_and_release(client: &Client, ttl: Duration) -> Result<(), Box<dyn Error>> {
    let guard = client
        .lock(format!("lock/{}", ttl.as_millis()))
        .acquire()
        .await?;
    let (state, lease) = (guard.state(), guard.remaining());
    assert!(lease <= ttl);
    if state != GuardState::Held || lease <= ttl / 2 {
        return Err(format!("{state:?} with {lease:?} left").into());
    }
    guard.release().await?;
    Ok(())
}

// hashicorp/consul#1843 and #9788: the holder was told half a minute to five minutes after others
// had the lock. Here the program is stalled for longer than its TTL, so no notification can reach
// it. The guard must detect the loss by itself.
#[test]
fn stalled_holder_expires_before_the_next_grant() {
    let runtime = || {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        runtime.enable_all().build().expect("a runtime")
    };
    let ttl = Duration::from_secs(6);
    let cells = runtime();
    let cell = cells.block_on(async { DevCell::start(None).expect("a cell") });
    let (granted, other_has_it) = mpsc::channel();
    let held = runtime();
    let client = held.block_on(connect(&cell, ttl));
    let guard = held.block_on(client.lock("a").acquire()).expect("free");
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let others = runtime();
            others.block_on(async {
                let client = connect(&cell, Duration::from_secs(30)).await;
                let guard = client.lock("a").wait(Wait::Forever).acquire().await;
                let since = lockd_client::now();
                let guard = guard.expect("granted when the holder's session is over");
                granted
                    .send((since, guard.token()))
                    .expect("somebody waits");
                guard.release().await.expect("held");
            });
        });
        // The holder's runtime is not running, so its renewals have stopped.
        let (since, token) = other_has_it.recv().expect("granted");
        let reason = LostReason::LeaseRanOut;
        assert_eq!(guard.state(), GuardState::Lost { reason });
        assert!(
            guard.deadline() <= since,
            "{:?} {since:?}",
            guard.deadline()
        );
        assert!(token > guard.token());
    });
}
