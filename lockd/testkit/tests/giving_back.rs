//! Tests that a client releases its locks even after the client has been dropped.

use std::time::Duration;

use lockd_testkit::TestCell;

/// A session TTL longer than any wait in these tests, so a lock that becomes free was released, not
/// expired.
const TTL: Duration = Duration::from_secs(3600);

#[tokio::test]
async fn client_dropped_in_an_outage_releases_afterwards() {
    let cell = TestCell::start().await.expect("a cell");
    let connect = || cell.client_with(|builder| builder.ttl(TTL));
    let (a, b) = (
        connect().await.expect("connected"),
        connect().await.expect("connected"),
    );
    let guard = a.lock("job").acquire().await.expect("free");
    let first = cell.pause_leader().expect("led");
    cell.elect().await.expect("two are left");
    let second = cell.pause_leader().expect("led");
    // After this query, answered or not, the client has noticed that the two paused nodes are gone.
    drop(cell.until(a.status()).await.expect("in time"));
    drop((a, guard));
    cell.advance(Duration::from_secs(5)).await;
    cell.resume(first);
    cell.resume(second);
    let next = cell.until(b.lock("job").acquire()).await;
    drop(next.expect("it is not left to the TTL").expect("granted"));
}

#[tokio::test]
async fn owner_reenters_one_lock_of_an_all_of() {
    let cell = TestCell::start().await.expect("a cell");
    let client = cell.client().await.expect("connected");
    let both = client.all_of(["a", "b"]).reentrant("worker", 5);
    let both = both.acquire().await.expect("free");
    let again = client.lock("b").reentrant("worker", 5).acquire();
    let again = again.await.expect("its own");
    assert_eq!(again.token(), both.locks()[1].token);
    both.release().await.expect("held");
    again.release().await.expect("held");
    assert_eq!(client.who("b").await, Ok(None));
}
