//! A connection to PostgreSQL, MariaDB or Redis that takes commands as text.

use std::time::Duration;

use mysql_async::prelude::Queryable as _;
use mysql_async::{Conn, Opts, OptsBuilder, Row};
use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, RedisError, Value};
use tokio::time::error::Elapsed;
use tokio::time::timeout;
use tokio_postgres::{Client, Config, NoTls, SimpleQueryMessage};

use super::Database;

/// Commands have no timeout by default, because a test could take its error for a refusal.
const NO_TIMEOUT: Duration = Duration::MAX;

/// A connection to a database, or to its gateway.
pub struct Connection {
    /// The driver's own connection, for what text cannot express.
    pub driver: Driver,
    /// The timeout of each command.
    pub patience: Duration,
}

/// The connection of a database's driver.
#[allow(missing_docs)]
pub enum Driver {
    Postgres(Client),
    Mysql(Conn),
    Redis(MultiplexedConnection),
}

/// The error of a login or a command.
#[derive(Clone, Debug, Default, PartialEq, Eq, thiserror::Error)]
#[error("{}", format!("{code} {message}").trim_start())]
pub struct Failure {
    /// The SQLSTATE or the fence's code. Empty if the error is not from the server.
    pub code: String,
    /// The server's message, or the driver's.
    pub message: String,
    /// PostgreSQL's detail and hint, or MariaDB's error number.
    pub detail: String,
}

impl Connection {
    /// Logs in. The URL's scheme selects the protocol.
    ///
    /// # Errors
    /// If the login fails.
    pub async fn open(url: &str) -> Result<Connection, Failure> {
        Connection::open_within(url, None, NO_TIMEOUT).await
    }

    /// Logs in to an SQL server with start-up tickets.
    ///
    /// # Errors
    /// If the login fails.
    pub async fn open_under(url: &str, tickets: &str) -> Result<Connection, Failure> {
        Connection::open_within(url, Some(tickets), NO_TIMEOUT).await
    }

    /// Logs in, with a timeout for the login and for later commands.
    ///
    /// # Errors
    /// If the login fails or times out.
    pub async fn open_within(
        url: &str,
        tickets: Option<&str>,
        patience: Duration,
    ) -> Result<Connection, Failure> {
        let opening = Box::pin(async {
            Ok(match Database::of(url) {
                Some(Database::Postgres) => Driver::Postgres(connect_postgres(url, tickets).await?),
                Some(Database::Mysql) => Driver::Mysql(connect_mysql(url, tickets).await?),
                Some(Database::Redis) if tickets.is_none() => {
                    Driver::Redis(connect_redis(url).await?)
                }
                _ => return Err(Failure::other("this is not the URL of an SQL server")),
            })
        });
        let driver = timeout(patience, opening).await??;
        Ok(Connection { driver, patience })
    }

    /// Returns the kind of its database.
    #[must_use]
    pub fn database(&self) -> Database {
        match self.driver {
            Driver::Postgres(_) => Database::Postgres,
            Driver::Mysql(_) => Database::Mysql,
            Driver::Redis(_) => Database::Redis,
        }
    }

    /// Logs out. MariaDB would otherwise log every dropped connection as aborted.
    pub async fn close(self) {
        if let Driver::Mysql(connection) = self.driver {
            // A broken connection needs no logout.
            let _ = timeout(self.patience, connection.disconnect()).await;
        }
    }

    /// Runs one statement, or one Redis command whose words have no spaces. Returns the first
    /// column of each row where it is not null, or the elements of the reply.
    ///
    /// # Errors
    /// If the command fails or times out.
    pub async fn try_run(&mut self, command: &str) -> Result<Vec<String>, Failure> {
        timeout(self.patience, Box::pin(self.driver.run(command))).await?
    }

    /// Like [`Connection::try_run`], for a command that must succeed.
    ///
    /// # Panics
    /// If it fails.
    pub async fn run(&mut self, command: &str) -> Vec<String> {
        self.try_run(command).await.expect(command)
    }

    /// Runs commands that must all succeed.
    pub async fn run_all(&mut self, commands: &[&str]) {
        for command in commands {
            self.run(command).await;
        }
    }

    /// Returns the only value of a query.
    ///
    /// # Panics
    /// If that is no number.
    pub async fn number(&mut self, query: &str) -> i64 {
        self.run(query).await.join(",").parse().expect(query)
    }

    /// Returns the error of a command that must fail.
    ///
    /// # Panics
    /// If it succeeds.
    pub async fn refusal(&mut self, command: &str) -> Failure {
        self.try_run(command).await.expect_err(command)
    }

    /// Runs commands under tickets: in SQL as one transaction, which an error rolls back.
    ///
    /// # Errors
    /// The error of the first command that fails.
    pub async fn transact(&mut self, tickets: &str, commands: &[&str]) -> Result<(), Failure> {
        let present = self.database().present(tickets);
        let is_sql = self.database() != Database::Redis;
        let script = match is_sql {
            true => [&["begin", &present], commands, &["commit"]].concat(),
            false => [&[present.as_str()], commands].concat(),
        };
        for command in script {
            if let Err(failure) = self.try_run(command).await {
                if is_sql {
                    // A connection that has ended needs no rollback.
                    let _ = self.try_run("rollback").await;
                }
                return Err(failure);
            }
        }
        Ok(())
    }
}

impl Driver {
    async fn run(&mut self, command: &str) -> Result<Vec<String>, Failure> {
        Ok(match self {
            Driver::Postgres(client) => {
                let first = |message: &SimpleQueryMessage| match message {
                    SimpleQueryMessage::Row(row) => row.try_get(0).ok()?.map(str::to_owned),
                    _ => None,
                };
                let messages = client.simple_query(command).await?;
                messages.iter().filter_map(first).collect()
            }
            Driver::Mysql(connection) => {
                let first = |row: &Row| row.get_opt(0)?.ok();
                let mut result = connection.query_iter(command).await?;
                let rows: Vec<Row> = result.collect().await?;
                result.drop_result().await?;
                rows.iter().filter_map(first).collect()
            }
            Driver::Redis(connection) => {
                let mut request = redis::Cmd::new();
                request.arg(Vec::from_iter(command.split(' ')));
                match request.query_async(connection).await? {
                    Value::Nil => return Err(Failure::other("the transaction was aborted")),
                    reply => strings(reply),
                }
            }
        })
    }
}

fn strings(reply: Value) -> Vec<String> {
    match reply {
        Value::Array(items) => items.into_iter().flat_map(strings).collect(),
        Value::BulkString(bytes) => vec![String::from_utf8_lossy(&bytes).into_owned()],
        Value::Int(number) => vec![number.to_string()],
        _ => Vec::new(),
    }
}

/// Logs in to PostgreSQL, with start-up tickets if any are given.
///
/// # Errors
/// The driver's error.
pub async fn connect_postgres(
    url: &str,
    tickets: Option<&str>,
) -> Result<Client, tokio_postgres::Error> {
    let mut config: Config = url.parse()?;
    if let Some(tickets) = tickets {
        // A ticket needs no escaping: it is base64url, or names a lock whose name has no spaces.
        let given = config.get_options().unwrap_or_default();
        let options = format!("{given} -c fence.ticket={tickets}");
        config.options(options.trim_start());
    }
    let (client, connection) = config.connect(NoTls).await?;
    // Ignore the connection task's result: a connection error also fails the statements.
    tokio::spawn(async move { drop(connection.await) });
    Ok(client)
}

/// Logs in to MariaDB at the URL's own address, with start-up tickets if any are given. By default,
/// the driver would switch to the server's Unix socket and bypass the gateway.
///
/// # Errors
/// The driver's error.
pub async fn connect_mysql(url: &str, tickets: Option<&str>) -> Result<Conn, mysql_async::Error> {
    let mut options = OptsBuilder::from_opts(Opts::from_url(url)?);
    if let Some(tickets) = tickets {
        options = options.connect_attribute("fence_ticket", tickets);
    }
    Conn::new(options.prefer_socket(false)).await
}

/// Logs in to Redis without the driver's timeouts, which are shorter than an admission may take.
///
/// # Errors
/// The driver's error.
pub async fn connect_redis(url: &str) -> Result<MultiplexedConnection, RedisError> {
    let config = AsyncConnectionConfig::new()
        .set_connection_timeout(None)
        .set_response_timeout(None);
    let client = redis::Client::open(url)?;
    Box::pin(client.get_multiplexed_async_connection_with_config(&config)).await
}

impl Failure {
    fn other(message: impl std::fmt::Display) -> Failure {
        Failure {
            message: message.to_string(),
            ..Failure::default()
        }
    }

    /// Whether the code, the message or the detail has this text.
    #[must_use]
    pub fn contains(&self, text: &str) -> bool {
        format!("{self} {}", self.detail).contains(text)
    }
}

impl From<tokio_postgres::Error> for Failure {
    fn from(error: tokio_postgres::Error) -> Failure {
        match (error.as_db_error(), std::error::Error::source(&error)) {
            (Some(error), _) => Failure {
                code: error.code().code().into(),
                message: error.message().into(),
                detail: Vec::from_iter(error.detail().into_iter().chain(error.hint())).join(" "),
            },
            (None, Some(cause)) => Failure::other(format!("{error}: {cause}")),
            (None, None) => Failure::other(&error),
        }
    }
}

impl From<mysql_async::Error> for Failure {
    fn from(error: mysql_async::Error) -> Failure {
        match error {
            mysql_async::Error::Server(error) => Failure {
                code: error.state,
                message: error.message,
                detail: error.code.to_string(),
            },
            error => Failure::other(error),
        }
    }
}

impl From<RedisError> for Failure {
    fn from(error: RedisError) -> Failure {
        let fenced = error.detail().filter(|_| error.code() == Some("FENCED"));
        match fenced.and_then(|it| it.split_once(' ')) {
            Some((code, message)) => Failure {
                code: code.into(),
                ..Failure::other(message)
            },
            None => Failure::other(&error),
        }
    }
}

impl From<Elapsed> for Failure {
    fn from(error: Elapsed) -> Failure {
        Failure::other(error)
    }
}

impl From<Failure> for String {
    fn from(failure: Failure) -> String {
        failure.to_string()
    }
}
