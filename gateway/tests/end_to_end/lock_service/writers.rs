//! Applications that write through a gateway under the tickets of etcd or ZooKeeper.

use mysql_async::Conn;
use tokio_postgres::Client;

use crate::common::presenting::connect_to_postgres;
use crate::common::{connect, mysql, redis, refused};

const WRITE: &str = "update orders set n = n + 1 where id = 1";
const COUNT: &str = "select n from orders where id = 1";

/// The result of a statement. A refusal has a code and a message.
pub(crate) type Outcome = Result<(), String>;

/// An application's connection through a gateway.
pub(crate) trait Writer {
    /// Presents a ticket for all later writes. In SQL, that takes a new connection, which replaces
    /// the previous one unless the ticket is refused.
    async fn show(&mut self, ticket: &str) -> Outcome;
    async fn write(&mut self) -> Outcome;

    /// Checks that a write has no effect, because the lock's next holder has been admitted.
    async fn assert_shut_out(&mut self) {
        assert_refused(self.write().await, "FN001", "");
    }
}

#[track_caller]
pub(crate) fn assert_refused(outcome: Outcome, code: &str, words: &str) {
    let refusal = outcome.expect_err("it was not refused");
    assert!(
        refusal.contains(code) && refusal.contains(words),
        "{code} {words:?}: {refusal}"
    );
}

/// Checks that a restarted gateway and server refuse the stale ticket and admit the current one.
pub(crate) async fn knows_no_less<W: Writer>(
    stale: &str,
    current: &str,
    connect: impl AsyncFn() -> W,
) {
    let mut late = connect().await;
    assert_refused(late.show(stale).await, "FN001", "");
    assert!(late.write().await.is_err());
    let mut holder = connect().await;
    holder.show(current).await.unwrap();
    holder.write().await.unwrap();
}

pub(crate) struct Postgres {
    url: String,
    client: Client,
}

impl Postgres {
    /// Connects without a ticket.
    pub(crate) async fn connect(url: String) -> Postgres {
        let client = connect(&url).await;
        Postgres { url, client }
    }

    fn describe(error: tokio_postgres::Error) -> String {
        let (code, message) = refused::<()>(Err(error));
        format!("{code} {message}")
    }
}

impl Writer for Postgres {
    async fn show(&mut self, ticket: &str) -> Outcome {
        let connected = connect_to_postgres(&self.url, ticket).await;
        self.client = connected.map_err(Postgres::describe)?;
        Ok(())
    }

    async fn write(&mut self) -> Outcome {
        self.client
            .batch_execute(WRITE)
            .await
            .map_err(Postgres::describe)
    }

    async fn assert_shut_out(&mut self) {
        let reader = connect(&self.url).await;
        let count = async || reader.query_one(COUNT, &[]).await.unwrap().get::<_, i32>(0);
        let before = count().await;
        assert!(self.client.batch_execute(WRITE).await.is_err());
        assert_eq!(count().await, before);
    }
}

pub(crate) struct Mariadb {
    url: String,
    conn: Conn,
}

impl Mariadb {
    /// Connects without a ticket.
    pub(crate) async fn connect(url: String) -> Mariadb {
        let conn = mysql::connect(&url).await;
        Mariadb { url, conn }
    }

    fn describe(error: mysql_async::Error) -> String {
        let (code, message) = mysql::refused::<()>(Err(error));
        format!("{code} {message}")
    }
}

impl Writer for Mariadb {
    async fn show(&mut self, ticket: &str) -> Outcome {
        let connected = mysql::try_connect_with_tickets(&self.url, ticket).await;
        self.conn = connected.map_err(Mariadb::describe)?;
        Ok(())
    }

    async fn write(&mut self) -> Outcome {
        mysql::run(&mut self.conn, WRITE)
            .await
            .map_err(Mariadb::describe)
    }

    async fn assert_shut_out(&mut self) {
        let mut reader = mysql::connect(&self.url).await;
        let before = mysql::number(&mut reader, COUNT).await;
        assert!(mysql::run(&mut self.conn, WRITE).await.is_err());
        assert_eq!(mysql::number(&mut reader, COUNT).await, before);
    }
}

pub(crate) struct Redis(pub(crate) redis::Client);

impl Redis {
    async fn run(&mut self, words: &[&str]) -> Outcome {
        match self.0.ask(words).await {
            said if said == "+OK" => Ok(()),
            said => Err(said),
        }
    }
}

impl Writer for Redis {
    async fn show(&mut self, ticket: &str) -> Outcome {
        self.run(&["FENCE", "TICKET", ticket]).await
    }

    async fn write(&mut self) -> Outcome {
        self.run(&["SET", "orders:1", "v"]).await
    }
}
