//! Applications that write through a gateway under the tickets of etcd or ZooKeeper.

use std::net::SocketAddr;

use gateway_fixtures::http::call;
use gateway_fixtures::{Connection, Database, Failure, Fixture};

const WRITE: &str = "update orders set n = n + 1 where id = 1";
const COUNT: &str = "select n from orders where id = 1";

/// The result of a statement. A refusal has a code and a message.
pub(crate) type Outcome = Result<(), String>;

/// An application behind a gateway.
pub(crate) enum Writer {
    Database {
        url: String,
        connection: Connection,
    },
    /// A client that presents its ticket with each request.
    Http {
        gateway: SocketAddr,
        ticket: String,
    },
}

impl Writer {
    /// Connects to a database without a ticket.
    pub(crate) async fn connect(bed: &Fixture, gateway: SocketAddr) -> Writer {
        let (url, connection) = (bed.url("app", gateway), bed.app(gateway).await);
        Writer::Database { url, connection }
    }

    pub(crate) fn over_http(gateway: SocketAddr) -> Writer {
        let ticket = String::new();
        Writer::Http { gateway, ticket }
    }

    /// Presents a ticket for all later writes. In SQL, that takes a new connection. A refusal
    /// leaves the previous connection and ticket in use.
    pub(crate) async fn show(&mut self, new: &str) -> Outcome {
        match self {
            Writer::Database { url, connection } => match connection.database() {
                Database::Redis => run(connection, &Database::Redis.present(new)).await?,
                _ => *connection = Connection::open_under(url, new).await.map_err(describe)?,
            },
            Writer::Http { gateway, ticket } => {
                request(*gateway, "GET", new).await?;
                new.clone_into(ticket);
            }
        }
        Ok(())
    }

    pub(crate) async fn write(&mut self) -> Outcome {
        match self {
            Writer::Database { connection, .. } => match connection.database() {
                Database::Redis => run(connection, "SET orders:1 v").await,
                _ => run(connection, WRITE).await,
            },
            Writer::Http { gateway, ticket } => request(*gateway, "PUT", ticket).await,
        }
    }

    /// Checks that a write has no effect, because the lock's next holder has been admitted.
    pub(crate) async fn assert_shut_out(&mut self) {
        match self {
            // In SQL, the connection may have been ended.
            Writer::Database { url, connection } if connection.database() != Database::Redis => {
                let mut reader = Connection::open(url).await.unwrap();
                let before = reader.number(COUNT).await;
                connection.refusal(WRITE).await;
                assert_eq!(reader.number(COUNT).await, before);
            }
            _ => assert_refused(self.write().await, "FN001", ""),
        }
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
pub(crate) async fn knows_no_less(stale: &str, current: &str, connect: impl AsyncFn() -> Writer) {
    let mut late = connect().await;
    assert_refused(late.show(stale).await, "FN001", "");
    assert!(late.write().await.is_err());
    let mut holder = connect().await;
    holder.show(current).await.unwrap();
    holder.write().await.unwrap();
}

async fn run(connection: &mut Connection, command: &str) -> Outcome {
    connection
        .try_run(command)
        .await
        .map(drop)
        .map_err(describe)
}

fn describe(failure: Failure) -> String {
    assert!(!failure.code.is_empty(), "not a refusal: {failure}");
    failure.into()
}

async fn request(gateway: SocketAddr, method: &str, ticket: &str) -> Outcome {
    let reply = call(gateway, method, "/orders/1", Some(ticket), "v").await;
    match reply.status {
        200..300 => Ok(()),
        status => Err(format!("{status} {}", reply.body)),
    }
}
