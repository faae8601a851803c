//! The common lock recipes for a MariaDB (or MySQL) server. None provides a fencing token.

use std::time::Duration;

use lockd_testbed::fenced::connect_mysql;
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Error, Statement};

use super::{Driver, DriverError, Guard, Released, WHILE_CONNECTED, polling, random_owner};

/// The database that holds the rows that are locked.
const DATABASE: &str = "lockd_loadtest";

/// Error code for a duplicate key.
const DUPLICATE: u16 = 1062;

/// Error code for a statement rolled back to resolve a deadlock. Inserts and deletes of one row can
/// deadlock, and are retried.
const DEADLOCK: u16 = 1213;

/// How long `GET_LOCK` waits, seconds: longer than any run.
const GET_LOCK_TIMEOUT_S: u32 = 3600;

/// The recipe by which a lock is acquired and released in MariaDB.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scheme {
    /// `GET_LOCK` and `RELEASE_LOCK`: the server queues waiters, and the lock lasts as long as the
    /// connection.
    GetLock,
    /// A row whose key is the lock's name: the client that inserts it holds the lock, and deletes
    /// it to release the lock. Clients poll; the row of a client that died stays.
    Insert,
    /// `SELECT ... FOR UPDATE` of a row, in a transaction that stays open while the lock is held.
    ForUpdate,
}

/// A MariaDB lock client with a connection of its own.
pub struct MariadbDriver {
    connection: Conn,
    scheme: Scheme,
    acquire: Statement,
    release: Option<Statement>,
}

/// A MariaDB lock that is held.
pub struct MariadbGuard {
    name: String,
    owner: String,
}

impl MariadbDriver {
    /// Connects `clients` clients to the server at `url`, and creates a database for their rows.
    ///
    /// # Errors
    /// The [`DriverError`] of the first client that cannot connect or lacks a privilege.
    pub async fn connect_all(
        url: &str,
        scheme: Scheme,
        clients: usize,
    ) -> Result<Vec<MariadbDriver>, DriverError> {
        let mut drivers = Vec::new();
        for _ in 0..clients {
            let connection = connect(url).await?;
            let driver = MariadbDriver::prepare(connection, scheme).await;
            drivers.push(driver.map_err(DriverError::new)?);
        }
        Ok(drivers)
    }

    async fn prepare(mut connection: Conn, scheme: Scheme) -> Result<MariadbDriver, Error> {
        make_tables(&mut connection).await?;
        let (acquire, release) = match scheme {
            Scheme::GetLock => (
                format!("SELECT GET_LOCK(?, {GET_LOCK_TIMEOUT_S})"),
                Some("SELECT RELEASE_LOCK(?)".to_owned()),
            ),
            Scheme::Insert => (
                format!("INSERT INTO {DATABASE}.held VALUES (?, ?)"),
                Some(format!(
                    "DELETE FROM {DATABASE}.held WHERE name = ? AND owner = ?"
                )),
            ),
            Scheme::ForUpdate => (
                format!("SELECT 1 FROM {DATABASE}.locks WHERE name = ? FOR UPDATE"),
                None,
            ),
        };
        let acquire = connection.prep(acquire).await?;
        let release = match release {
            Some(release) => Some(connection.prep(release).await?),
            None => None,
        };
        Ok(MariadbDriver {
            connection,
            scheme,
            acquire,
            release,
        })
    }

    async fn get_lock(&mut self, name: &str) -> Result<(), DriverError> {
        let answer = self.connection.exec_first(&self.acquire, (name,)).await;
        // `GET_LOCK` returns 1 if the lock was granted, 0 on timeout, and NULL on a server error.
        match answer.map_err(DriverError::new)? {
            Some(Some(1)) => Ok(()),
            other => Err(DriverError::new(format!("GET_LOCK answered {other:?}"))),
        }
    }

    async fn insert(&mut self, name: &str, owner: &str) -> Result<(), DriverError> {
        loop {
            let inserted = self.connection.exec_drop(&self.acquire, (name, owner));
            match inserted.await {
                Ok(()) => return Ok(()),
                Err(error) if is(&error, DUPLICATE) || is(&error, DEADLOCK) => {}
                Err(error) => return Err(DriverError::new(error)),
            }
            polling::pause().await;
        }
    }

    async fn delete(&mut self, name: &str, owner: &str) -> Result<bool, Error> {
        let Some(release) = &self.release else {
            return Ok(false);
        };
        loop {
            let deleted = self.connection.exec_drop(release, (name, owner));
            match deleted.await {
                Ok(()) => return Ok(self.connection.affected_rows() == 1),
                Err(error) if is(&error, DEADLOCK) => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Locks the name's row in a transaction, inserting the row first if it is missing.
    async fn lock_row(&mut self, name: &str) -> Result<(), Error> {
        loop {
            self.connection.query_drop("START TRANSACTION").await?;
            let locked = self.connection.exec_first(&self.acquire, (name,)).await;
            if let Ok(Some(1)) = locked {
                return Ok(());
            }
            // Roll back to release the gap lock that the SELECT took for the missing row, because
            // another client may be waiting for that lock.
            self.connection.query_drop("ROLLBACK").await?;
            locked?;
            let insert = format!("INSERT IGNORE INTO {DATABASE}.locks VALUES (?)");
            self.connection.exec_drop(insert, (name,)).await?;
        }
    }

    async fn release_lock(&mut self, name: &str) -> Result<bool, Error> {
        let Some(release) = &self.release else {
            return Ok(false);
        };
        let answer = self.connection.exec_first(release, (name,)).await?;
        // `RELEASE_LOCK` returns 1 if the lock was released, 0 if another connection holds it, and
        // NULL if it was not held.
        Ok(answer == Some(Some(1)))
    }
}

/// Drops the drivers' database from a server.
///
/// # Errors
/// [`DriverError`], if something was left behind.
pub async fn clean(url: &str) -> Result<(), DriverError> {
    let mut connection = connect(url).await?;
    let drop = format!("DROP DATABASE IF EXISTS {DATABASE}");
    connection
        .query_drop(drop)
        .await
        .map_err(DriverError::new)?;
    connection.disconnect().await.map_err(DriverError::new)
}

/// Returns the server's version, if it answers.
pub async fn version(url: &str) -> Option<String> {
    let mut connection = connect(url).await.ok()?;
    let row = connection
        .query_first::<mysql_async::Row, _>("SELECT VERSION()")
        .await;
    connection.disconnect().await.ok()?;
    row.ok()??.take_opt(0)?.ok()
}

impl Driver for MariadbDriver {
    type Guard = MariadbGuard;

    async fn acquire(&mut self, lock: &str) -> Result<MariadbGuard, DriverError> {
        let guard = MariadbGuard {
            name: lock.to_owned(),
            owner: random_owner(),
        };
        match self.scheme {
            Scheme::GetLock => self.get_lock(lock).await?,
            Scheme::Insert => self.insert(lock, &guard.owner).await?,
            Scheme::ForUpdate => self.lock_row(lock).await.map_err(DriverError::new)?,
        }
        Ok(guard)
    }

    async fn release(&mut self, guard: MariadbGuard) -> Result<Released, DriverError> {
        let was_held = match self.scheme {
            Scheme::GetLock => self.release_lock(&guard.name).await,
            Scheme::Insert => self.delete(&guard.name, &guard.owner).await,
            Scheme::ForUpdate => self.connection.query_drop("COMMIT").await.map(|()| true),
        };
        match was_held.map_err(DriverError::new)? {
            true => Ok(Released::Yes),
            false => Ok(Released::NotHeld),
        }
    }

    async fn close(self) {
        // The server also frees the locks of a connection that ends uncleanly.
        let _ = self.connection.disconnect().await;
    }
}

impl Guard for MariadbGuard {
    fn token(&self) -> Option<u64> {
        None
    }

    fn valid_for(&self) -> Duration {
        WHILE_CONNECTED
    }
}

async fn connect(url: &str) -> Result<Conn, DriverError> {
    let connected = connect_mysql(url, None).await;
    connected.map_err(|error| DriverError::new(format!("cannot connect: {error}")))
}

async fn make_tables(connection: &mut Conn) -> Result<(), Error> {
    for statement in [
        format!("CREATE DATABASE IF NOT EXISTS {DATABASE}"),
        format!(
            "CREATE TABLE IF NOT EXISTS {DATABASE}.locks (name varchar(200) PRIMARY KEY) \
             ENGINE = InnoDB"
        ),
        format!(
            "CREATE TABLE IF NOT EXISTS {DATABASE}.held (name varchar(200) PRIMARY KEY, \
             owner varchar(40) NOT NULL) ENGINE = InnoDB"
        ),
    ] {
        connection.query_drop(statement).await?;
    }
    Ok(())
}

fn is(error: &Error, code: u16) -> bool {
    matches!(error, Error::Server(error) if error.code == code)
}
