//! Fenced logins under the locks of etcd and ZooKeeper. The tests of each service run this story.

use std::net::SocketAddr;

use crate::common::mysql::{self, MysqlBed};
use crate::common::{Bed, login, refused, try_connect};

/// A lock service in which one lock has a holder and a waiter.
pub(super) trait Queue {
    /// Returns the tokens of the holder, of the waiter, and of another lock's holder.
    fn tokens(&self) -> [u64; 3];
    /// Ends the holder's session, and waits until the waiter has the lock.
    fn hand_over(&mut self);
    fn stop(&mut self);
}

/// An SQL server behind a gateway.
pub(super) trait Database {
    type Connection;

    /// Logs in, or returns the refusal's code.
    async fn log_in(&self, user: &str, gateway: SocketAddr) -> Result<Self::Connection, String>;
    async fn succeeds(connection: &mut Self::Connection, sql: &str) -> bool;
    async fn written(&self) -> String;
}

/// Lets the application's user log in under a lock, although the configuration has guard rules.
pub(super) fn with_fenced_user(config: &str) -> String {
    config.replacen("\nurl =", "\nfenced_users = [\"app\"]\nurl =", 1)
}

/// Checks that only the holder of `lock` logs in, and that its successor ends its connection.
pub(super) async fn only_the_holder_logs_in<D: Database>(
    database: &D,
    gateway: SocketAddr,
    lock: &str,
    mut queue: impl Queue,
) {
    let log_in = async |lock: &str, token| {
        database
            .log_in(&login(&[(lock, token)], "app"), gateway)
            .await
    };
    let refusal = async |lock: &str, token| log_in(lock, token).await.err();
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
        assert_eq!(
            refusal(lock, token).await.as_deref(),
            Some("FN001"),
            "{lock} {token}"
        );
    }
    // The refused logins, some with higher tokens, have not shut the holder out.
    assert!(D::succeeds(&mut old, &write("old")).await);

    queue.hand_over();
    // Only the lock service knows of the loss so far.
    assert_eq!(refusal(lock, first).await.as_deref(), Some("FN001"));
    let mut new = log_in(lock, next).await.unwrap();
    assert!(!D::succeeds(&mut old, &write("late")).await);
    assert_eq!(database.written().await, "old");

    queue.stop();
    assert_eq!(refusal(lock, next).await.as_deref(), Some("FN004"));
    assert!(D::succeeds(&mut new, &write("new")).await);
    assert_eq!(database.written().await, "new");
}

impl Database for Bed {
    type Connection = tokio_postgres::Client;

    async fn log_in(&self, user: &str, gateway: SocketAddr) -> Result<Self::Connection, String> {
        let connected = try_connect(&self.url(user, gateway)).await;
        connected.map_err(|error| refused::<()>(Err(error)).0)
    }

    async fn succeeds(connection: &mut Self::Connection, sql: &str) -> bool {
        connection.batch_execute(sql).await.is_ok()
    }

    async fn written(&self) -> String {
        self.value("orders").await
    }
}

impl Database for MysqlBed {
    type Connection = mysql_async::Conn;

    async fn log_in(&self, user: &str, gateway: SocketAddr) -> Result<Self::Connection, String> {
        let connected = mysql::try_connect(&self.url(user, gateway)).await;
        connected.map_err(|error| mysql::refused::<()>(Err(error)).0)
    }

    async fn succeeds(connection: &mut Self::Connection, sql: &str) -> bool {
        mysql::run(connection, sql).await.is_ok()
    }

    async fn written(&self) -> String {
        self.value("orders").await
    }
}
