//! Fenced logins under the locks of etcd and ZooKeeper. The tests of each service run this story.

use std::net::SocketAddr;

use gateway_fixtures::{Fixture, GatewayConfig, login};

/// A lock service in which one lock has a holder and a waiter.
pub(super) trait Queue {
    /// Returns the tokens of the holder, of the waiter, and of another lock's holder.
    fn tokens(&self) -> [u64; 3];
    /// Ends the holder's session, and waits until the waiter has the lock.
    fn hand_over(&mut self);
    fn stop(&mut self);
}

/// Returns settings that let the application's user log in under a lock, despite their guard rules.
pub(super) fn with_fenced_user(bed: &Fixture) -> GatewayConfig {
    bed.settings().with_server("fenced_users = ['app']")
}

/// Checks that only the holder of `orders/1` logs in, and that its successor ends its connection.
pub(super) async fn only_the_holder_logs_in(
    bed: &Fixture,
    gateway: SocketAddr,
    mut queue: impl Queue,
) {
    let lock = &bed.lock("orders/1");
    let log_in =
        async |lock: &str, token| bed.log_in(&login(&[(lock, token)], "app"), gateway).await;
    let refusal = async |lock: &str, token| log_in(lock, token).await.err().expect(lock).code;
    let write = |value: &str| format!("update orders set v = '{value}' where id = 1");
    let [first, next, other] = queue.tokens();
    let mut old = log_in(lock, first).await.unwrap();
    let unused = format!("{lock}-unused");
    for (lock, token) in [
        (lock, next),
        (lock, other),
        (lock, next + 1000),
        (&unused, first),
    ] {
        assert_eq!(refusal(lock, token).await, "FN001", "{lock} {token}");
    }
    // The refused logins, some with higher tokens, have not shut the holder out.
    old.run(&write("old")).await;

    queue.hand_over();
    // Only the lock service knows of the loss so far.
    assert_eq!(refusal(lock, first).await, "FN001");
    let mut new = log_in(lock, next).await.unwrap();
    old.refusal(&write("late")).await;
    assert_eq!(bed.value("orders").await, "old");

    queue.stop();
    assert_eq!(refusal(lock, next).await, "FN004");
    new.run(&write("new")).await;
    assert_eq!(bed.value("orders").await, "new");
}
