//! The common lock recipes for a PostgreSQL server. The server queues waiters, and a lock lasts as
//! long as its connection. No recipe provides a fencing token.

use std::time::Duration;

use tokio::task::JoinHandle;
use tokio_postgres::{Client, Error, NoTls, Statement};

use super::{Driver, DriverError, Guard, Released, WHILE_CONNECTED};

/// The schema that holds the rows that are locked.
const SCHEMA: &str = "lockd_loadtest";

/// The recipe by which a lock is acquired and released in PostgreSQL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scheme {
    /// `pg_advisory_lock` and `pg_advisory_unlock` of the name's hash.
    Advisory,
    /// `SELECT ... FOR UPDATE` of a row, in a transaction that stays open while the lock is held.
    ForUpdate,
}

/// A PostgreSQL lock client with a connection of its own.
pub struct PostgresDriver {
    client: Client,
    connection: JoinHandle<Result<(), Error>>,
    statements: Statements,
}

enum Statements {
    Advisory { lock: Statement, unlock: Statement },
    ForUpdate { insert: Statement, lock: Statement },
}

/// A PostgreSQL lock that is held.
pub struct PostgresGuard(String);

impl PostgresDriver {
    /// Connects `clients` clients to the server at `url`, and creates a schema for their rows.
    ///
    /// # Errors
    /// The [`DriverError`] of the first client that cannot connect or lacks a privilege.
    pub async fn connect_all(
        url: &str,
        scheme: Scheme,
        clients: usize,
    ) -> Result<Vec<PostgresDriver>, DriverError> {
        let mut drivers = Vec::new();
        for _ in 0..clients {
            let (client, connection) = connect(url).await?;
            let statements = Statements::prepare(&client, scheme).await;
            drivers.push(PostgresDriver {
                client,
                connection,
                statements: statements.map_err(describe)?,
            });
        }
        Ok(drivers)
    }

    /// Locks the name's row in a transaction, inserting the row first if it is missing.
    async fn lock_row(&self, name: &str) -> Result<(), Error> {
        let Statements::ForUpdate { insert, lock } = &self.statements else {
            return Ok(());
        };
        loop {
            self.client.batch_execute("BEGIN").await?;
            let locked = self.client.query_opt(lock, &[&name]).await;
            if let Ok(Some(_)) = locked {
                return Ok(());
            }
            self.client.batch_execute("ROLLBACK").await?;
            locked?;
            self.client.execute(insert, &[&name]).await?;
        }
    }
}

impl Statements {
    async fn prepare(client: &Client, scheme: Scheme) -> Result<Statements, Error> {
        match scheme {
            Scheme::Advisory => {
                let lock = "SELECT pg_advisory_lock(hashtextextended($1, 0))";
                let unlock = "SELECT pg_advisory_unlock(hashtextextended($1, 0))";
                Ok(Statements::Advisory {
                    lock: client.prepare(lock).await?,
                    unlock: client.prepare(unlock).await?,
                })
            }
            Scheme::ForUpdate => {
                let make = format!(
                    "SET client_min_messages = warning;
                     CREATE SCHEMA IF NOT EXISTS {SCHEMA};
                     CREATE TABLE IF NOT EXISTS {SCHEMA}.locks (name text PRIMARY KEY)"
                );
                client.batch_execute(&make).await?;
                let insert =
                    format!("INSERT INTO {SCHEMA}.locks VALUES ($1) ON CONFLICT DO NOTHING");
                let lock = format!("SELECT name FROM {SCHEMA}.locks WHERE name = $1 FOR UPDATE");
                Ok(Statements::ForUpdate {
                    insert: client.prepare(&insert).await?,
                    lock: client.prepare(&lock).await?,
                })
            }
        }
    }
}

/// Drops the drivers' schema from a server.
///
/// # Errors
/// [`DriverError`], if something was left behind.
pub async fn clean(url: &str) -> Result<(), DriverError> {
    let (client, _connection) = connect(url).await?;
    let drop = format!("SET client_min_messages = warning; DROP SCHEMA IF EXISTS {SCHEMA} CASCADE");
    client.batch_execute(&drop).await.map_err(describe)
}

/// Returns the server's version, if it answers.
pub async fn version(url: &str) -> Option<String> {
    let (client, _connection) = connect(url).await.ok()?;
    let row = client.query_one("SHOW server_version", &[]).await.ok()?;
    let version: String = row.try_get(0).ok()?;
    version.split(' ').next().map(str::to_owned)
}

impl Driver for PostgresDriver {
    type Guard = PostgresGuard;

    async fn acquire(&mut self, name: &str) -> Result<PostgresGuard, DriverError> {
        let locked = match &self.statements {
            Statements::Advisory { lock, .. } => {
                self.client.execute(lock, &[&name]).await.map(|_| ())
            }
            Statements::ForUpdate { .. } => self.lock_row(name).await,
        };
        locked.map_err(describe)?;
        Ok(PostgresGuard(name.to_owned()))
    }

    async fn release(&mut self, guard: PostgresGuard) -> Result<Released, DriverError> {
        let was_held = match &self.statements {
            Statements::Advisory { unlock, .. } => {
                let row = self.client.query_one(unlock, &[&guard.0]).await;
                row.and_then(|row| row.try_get(0))
            }
            Statements::ForUpdate { .. } => {
                self.client.batch_execute("COMMIT").await.map(|()| true)
            }
        };
        match was_held.map_err(describe)? {
            true => Ok(Released::Yes),
            false => Ok(Released::NotHeld),
        }
    }

    async fn close(self) {
        drop(self.client);
        // Ignore an error of the PostgreSQL connection, which is being closed anyway.
        let _ = self.connection.await;
    }
}

impl Guard for PostgresGuard {
    fn token(&self) -> Option<u64> {
        None
    }

    fn valid_for(&self) -> Duration {
        WHILE_CONNECTED
    }
}

async fn connect(url: &str) -> Result<(Client, JoinHandle<Result<(), Error>>), DriverError> {
    let connected = tokio_postgres::connect(url, NoTls).await;
    let (client, connection) = connected
        .map_err(|error| DriverError::new(format!("cannot connect: {}", describe(error))))?;
    Ok((client, tokio::spawn(connection)))
}

/// Formats an error with its cause, which tokio-postgres keeps separate.
fn describe(error: Error) -> DriverError {
    let why = std::error::Error::source(&error).map(|source| format!(": {source}"));
    DriverError::new(format!("{error}{}", why.unwrap_or_default()))
}
