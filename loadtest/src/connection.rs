//! A connection to PostgreSQL, MariaDB or Redis that takes commands as text.

use std::time::Duration;

use lockd_harness::target::{mariadb, postgres};
use mysql_async::prelude::Queryable as _;
use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, Value};
use tokio::time::timeout;
use tokio_postgres::SimpleQueryMessage;

/// Timeout for a login or a command. Longer than a gateway's `admission_timeout`, so that a client
/// does not hide a slow gateway by reconnecting.
const PATIENCE: Duration = Duration::from_secs(20);

pub(crate) enum Connection {
    Postgres(tokio_postgres::Client),
    Mariadb(mysql_async::Conn),
    Redis(MultiplexedConnection),
}

impl Connection {
    /// Logs in. The URL's scheme selects the protocol.
    pub(crate) async fn open(url: &str) -> Result<Connection, String> {
        Connection::open_under(url, None).await
    }

    /// Like [`Connection::open`], with a start-up ticket if one is given. Only SQL has those.
    pub(crate) async fn open_under(url: &str, ticket: Option<&str>) -> Result<Connection, String> {
        Connection::open_within(url, ticket, PATIENCE).await
    }

    /// Like [`Connection::open_under`], with another timeout.
    pub(crate) async fn open_within(
        url: &str,
        ticket: Option<&str>,
        patience: Duration,
    ) -> Result<Connection, String> {
        let opening = Box::pin(async {
            if url.starts_with("postgres") {
                let connected = postgres::connect(url, ticket).await;
                connected.map(Connection::Postgres).map_err(postgres_error)
            } else if url.starts_with("mysql:") {
                let connected = mariadb::connect(url, ticket).await;
                connected.map(Connection::Mariadb).map_err(text)
            } else if ticket.is_some() {
                Err("Redis has no start-up tickets".to_owned())
            } else {
                let client = redis::Client::open(url).map_err(text)?;
                let config = AsyncConnectionConfig::new()
                    .set_connection_timeout(None)
                    .set_response_timeout(None);
                let connected = client.get_multiplexed_async_connection_with_config(&config);
                connected.await.map(Connection::Redis).map_err(text)
            }
        });
        timeout(patience, opening).await.map_err(text)?
    }

    /// Logs out. MariaDB would otherwise log every dropped connection as aborted.
    pub(crate) async fn close(self) {
        if let Connection::Mariadb(connection) = self {
            // A broken connection needs no logout.
            let _ = timeout(PATIENCE, connection.disconnect()).await;
        }
    }

    /// Runs one statement, or one Redis command whose words have no spaces. Returns the first
    /// column of each row, or the elements of the reply. An error's text contains its code.
    pub(crate) async fn run(&mut self, command: &str) -> Result<Vec<String>, String> {
        self.run_within(command, PATIENCE).await
    }

    /// Like [`Connection::run`], with another timeout.
    pub(crate) async fn run_within(
        &mut self,
        command: &str,
        patience: Duration,
    ) -> Result<Vec<String>, String> {
        let running = Box::pin(async {
            match self {
                Connection::Postgres(client) => {
                    let messages = client.simple_query(command).await.map_err(postgres_error)?;
                    let first_column = |message: &SimpleQueryMessage| match message {
                        SimpleQueryMessage::Row(row) => row.get(0).map(str::to_owned),
                        _ => None,
                    };
                    Ok(messages.iter().filter_map(first_column).collect())
                }
                Connection::Mariadb(connection) => connection.query(command).await.map_err(text),
                Connection::Redis(connection) => {
                    let mut request = redis::Cmd::new();
                    request.arg(command.split(' ').collect::<Vec<_>>());
                    match request.query_async(connection).await.map_err(text)? {
                        Value::Nil => Err("the transaction was aborted".to_owned()),
                        reply => Ok(strings(reply)),
                    }
                }
            }
        });
        timeout(patience, running).await.map_err(text)?
    }
}

pub(crate) fn postgres_error(error: tokio_postgres::Error) -> String {
    match error.as_db_error() {
        Some(error) => format!("{} {}", error.code().code(), error.message()),
        None => match std::error::Error::source(&error) {
            Some(cause) => format!("{error}: {cause}"),
            None => error.to_string(),
        },
    }
}

fn text(error: impl std::fmt::Display) -> String {
    error.to_string()
}

fn strings(reply: Value) -> Vec<String> {
    match reply {
        Value::Array(items) => items.into_iter().flat_map(strings).collect(),
        Value::BulkString(bytes) => vec![String::from_utf8_lossy(&bytes).into_owned()],
        _ => Vec::new(),
    }
}
