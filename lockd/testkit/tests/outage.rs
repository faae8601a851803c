//! A client's recovery from an outage of the cell that outlasts its lease.

use std::time::Duration;

use lockd_client::protocol::NodeId;
use lockd_client::{AcquireError, Client, ClientBuilder, LostReason, Wait};
use lockd_testkit::TestCell;

const TTL: Duration = Duration::from_secs(60);

/// Long enough for a client to find the leader, and much shorter than the TTL.
const SETTLING: Duration = Duration::from_secs(10);

async fn connect(cell: &TestCell, settings: fn(ClientBuilder) -> ClientBuilder) -> Client {
    let client = cell.client_with(|builder| settings(builder.ttl(TTL))).await;
    client.expect("connected").client()
}

/// Leaves the cell without a quorum until the leases have run out. Returns a paused follower.
async fn begin_outage(cell: &TestCell) -> NodeId {
    let first = cell.pause_leader().expect("led");
    cell.advance(TTL / 2).await;
    cell.pause_leader().expect("led");
    cell.advance(TTL).await;
    first
}

async fn end_outage(cell: &TestCell, paused: NodeId) {
    cell.resume(paused);
    cell.advance(SETTLING).await;
}

async fn is_free(cell: &TestCell, client: &Client) -> bool {
    let trying = client.lock("job").wait(Wait::Try).into_future();
    match cell.until(trying).await.expect("in time") {
        Ok(_guard) => true,
        Err(error) if error.is_busy() => false,
        Err(error) => panic!("{error}"),
    }
}

#[tokio::test]
async fn a_lock_dropped_during_an_outage_is_free_after_it() {
    let cell = TestCell::start().await.expect("a cell");
    let client = connect(&cell, |builder| builder).await;
    let guard = client.lock("job").await.expect("free");
    let paused = begin_outage(&cell).await;
    assert_eq!(guard.check(), Err(LostReason::LeaseRanOut));
    drop(guard);
    end_outage(&cell, paused).await;
    assert!(is_free(&cell, &client).await);
}

#[tokio::test]
async fn a_lost_session_ends_only_with_its_last_guard() {
    let cell = TestCell::start().await.expect("a cell");
    let client = connect(&cell, |builder| builder).await;
    let job = client.lock("job").await.expect("free");
    let other = client.rw_lock("other").write().await.expect("free");
    let other = other.downgrade().await.expect("held");
    let _no_guard = job.lost_owned();
    end_outage(&cell, begin_outage(&cell).await).await;
    job.release().await.expect_err("lost");
    drop(client.lock("of the next session").await.expect("free"));
    assert!(!is_free(&cell, &client).await);
    drop(other);
    assert!(is_free(&cell, &client).await);
}

#[tokio::test]
async fn ending_a_lost_session_keeps_the_delay_after_expiry() {
    let cell = TestCell::start().await.expect("a cell");
    let client = connect(&cell, |builder| builder).await;
    let guard = client.lock("job").delay_after_expiry(SETTLING).await;
    end_outage(&cell, begin_outage(&cell).await).await;
    drop(guard.expect("free"));
    assert!(!is_free(&cell, &client).await);
    cell.advance(2 * SETTLING).await;
    assert!(is_free(&cell, &client).await);
}

#[tokio::test]
async fn an_exempt_client_leaves_its_further_sessions_to_the_cell() {
    let cell = TestCell::start().await.expect("a cell");
    let client = connect(&cell, ClientBuilder::leave_lost_sessions).await;
    let further = client.session().ttl(TTL).open().await.expect("open");
    let guard = further.lock("job").await.expect("free");
    end_outage(&cell, begin_outage(&cell).await).await;
    drop(guard);
    assert!(!is_free(&cell, &client).await);
}

#[tokio::test]
async fn a_background_client_starts_in_an_outage_and_connects_without_a_call() {
    let cell = TestCell::start().await.expect("a cell");
    let paused = begin_outage(&cell).await;
    let client = connect(&cell, ClientBuilder::connect_in_background).await;
    cell.advance(TTL).await;
    assert_eq!(client.session_id(), None);
    end_outage(&cell, paused).await;
    assert!(client.session_id().is_some());
    assert!(is_free(&cell, &client).await);
}

#[tokio::test]
async fn a_call_of_a_background_client_fails_after_its_own_timeout() {
    let cell = TestCell::start().await.expect("a cell");
    let paused = begin_outage(&cell).await;
    let client = connect(&cell, ClientBuilder::connect_in_background).await;
    for _ in 0..2 {
        cell.advance(Duration::from_secs(4)).await;
        let begun = cell.now();
        let result = cell.until(client.lock("job").acquire()).await;
        let within = Duration::from_secs(cell.now().since(begun).as_secs());
        let error = result.expect("in time").expect_err("no leader");
        assert_eq!(error, AcquireError::Unavailable { within });
    }
    end_outage(&cell, paused).await;
    assert!(client.session_id().is_some());
}

#[tokio::test]
async fn only_an_open_background_client_replaces_its_lost_session() {
    let cell = TestCell::start().await.expect("a cell");
    let plain = connect(&cell, |builder| builder).await;
    let background = connect(&cell, ClientBuilder::connect_in_background).await;
    let closed = connect(&cell, ClientBuilder::connect_in_background).await;
    let guard = cell.until(background.lock("job").acquire()).await;
    let guard = guard.expect("in time").expect("free");
    let paused = begin_outage(&cell).await;
    assert_eq!(background.session_id(), None);
    cell.until(closed.clone().close()).await.expect("in time");
    end_outage(&cell, paused).await;
    assert_ne!(background.session_id().expect("open"), guard.session());
    assert_eq!(guard.check(), Err(LostReason::LeaseRanOut));
    assert_eq!((plain.session_id(), closed.session_id()), (None, None));
}
