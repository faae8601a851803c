//! The application's view of the data behind the gateway: one record to write and read.

mod mariadb;
mod redis;

use std::net::SocketAddr;

pub use lockd_harness::record::{LOCK, TargetError};
use lockd_harness::record::{StoreKey, broken, within};
use lockd_testbed::fenced::connect_postgres;
use serde::{Deserialize, Serialize};
use tokio_postgres::Statement;
use tokio_postgres::types::{ToSql, Type};

/// Table of the demo in PostgreSQL.
pub const TABLE: &str = "public.orders";

/// An unguarded table with the same columns as [`TABLE`].
pub const PLAIN_TABLE: &str = "public.plain_orders";

/// Key of the demo's row.
pub const ROW: i64 = 42;

/// The number of rows in the demo's table. Their keys start at 1.
pub const ROWS: i64 = 1000;

/// Presents tickets for one transaction in PostgreSQL, as the clients' wrapped pools do.
const PRESENT_IN_TRANSACTION: &str = "SELECT set_config('fence.ticket', $1, true)";

/// Whether a presented ticket applies to the whole session, one transaction or one statement.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TicketScope {
    /// The ticket stays on the connection, and a write is one statement. In SQL, each ticket needs
    /// a new connection, which sends it at start-up.
    #[default]
    Session,
    /// The ticket ends with the transaction. A write is BEGIN, UPDATE and COMMIT.
    Transaction,
    /// A write is one autocommit UPDATE, sent as Go's wrapped pool sends it. Only with a ticket,
    /// and only in PostgreSQL, BEGIN and COMMIT surround it.
    Statement,
}

/// The statements that make up a write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Manner {
    pub scope: TicketScope,
    /// Whether the write is sent without waiting for the ticket's answer. Only the drivers of
    /// PostgreSQL and Redis can do that.
    pub pipelined: bool,
}

impl From<TicketScope> for Manner {
    fn from(scope: TicketScope) -> Manner {
        Manner {
            scope,
            pipelined: false,
        }
    }
}

/// The location of a record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Target {
    /// The record is a key in the gateway's embedded store.
    Store { address: SocketAddr, key: String },
    /// The record is a row in PostgreSQL, reached directly or through a gateway.
    Row {
        /// The application's connection string.
        connection: String,
        table: String,
        id: i64,
    },
    /// The record is a row in MariaDB or MySQL, reached directly or through a gateway.
    MariadbRow { url: String, table: String, id: i64 },
    /// The record is a key in Redis, reached directly or through a gateway.
    Key { url: String, key: String },
}

impl Target {
    /// Returns the application's URL, if the record is in an SQL database.
    #[must_use]
    pub fn sql_url(&self) -> Option<&str> {
        match self {
            Target::Row {
                connection: url, ..
            }
            | Target::MariadbRow { url, .. } => Some(url),
            Target::Store { .. } | Target::Key { .. } => None,
        }
    }

    /// Returns whether tickets of this scope are sent at start-up, by [`Writer::connect_under`].
    #[must_use]
    pub fn needs_startup_ticket(&self, scope: TicketScope) -> bool {
        scope == TicketScope::Session && self.sql_url().is_some()
    }

    /// Returns a separate record in the same store for `client` (counted from 0), whose lock is
    /// `lock`.
    #[must_use]
    pub fn of_client(&self, client: usize, lock: &str) -> Target {
        let mut own = self.clone();
        match &mut own {
            // In the embedded store, a key is covered by the lock of the same name.
            Target::Store { key, .. } => lock.clone_into(key),
            Target::Row { id, .. } | Target::MariadbRow { id, .. } => {
                *id = i64::try_from(client + 1).unwrap_or(i64::MAX);
            }
            Target::Key { key, .. } => {
                let prefix = key.split(':').next().unwrap_or_default();
                *key = format!("{prefix}:{}", client + 1);
            }
        }
        own
    }
}

/// A connection that writes one record.
pub enum Writer {
    /// A connection to the embedded store.
    Store {
        key: StoreKey,
        /// The ticket that was last presented on this connection to the embedded store.
        ticket: String,
    },
    Row {
        client: tokio_postgres::Client,
        update: Statement,
        table: String,
        id: i64,
    },
    MariadbRow(mariadb::Row),
    Key(redis::Key),
}

impl Writer {
    /// Connects to the record's store.
    ///
    /// # Errors
    /// [`TargetError`].
    pub async fn connect(target: &Target) -> Result<Writer, TargetError> {
        Writer::open(target, None).await
    }

    /// Connects, and presents a ticket for all writes. The lock's next holder ends such a
    /// connection to an SQL server.
    ///
    /// # Errors
    /// [`TargetError::Refused`], if the ticket is stale.
    pub async fn connect_under(target: &Target, ticket: &str) -> Result<Writer, TargetError> {
        if target.sql_url().is_some() {
            return Writer::open(target, Some(ticket)).await;
        }
        let mut writer = Writer::connect(target).await?;
        within(writer.present_for_session(ticket)).await?;
        Ok(writer)
    }

    async fn open(target: &Target, startup_ticket: Option<&str>) -> Result<Writer, TargetError> {
        match target {
            Target::Store { address, key } => Ok(Writer::Store {
                key: StoreKey::connect(*address, key).await?,
                ticket: String::new(),
            }),
            Target::Row {
                connection,
                table,
                id,
            } => {
                let connecting = async {
                    let connected = connect_postgres(connection, startup_ticket).await;
                    let client = connected.map_err(sql_error)?;
                    let update = format!("UPDATE {table} SET state = $1 WHERE id = $2");
                    Ok(Writer::Row {
                        update: client.prepare(&update).await.map_err(sql_error)?,
                        client,
                        table: table.clone(),
                        id: *id,
                    })
                };
                within(connecting).await
            }
            Target::MariadbRow { url, table, id } => {
                let row = within(mariadb::Row::connect(url, startup_ticket, table, *id)).await;
                row.map(Writer::MariadbRow)
            }
            Target::Key { url, key } => {
                within(redis::Key::connect(url, key)).await.map(Writer::Key)
            }
        }
    }

    /// Whether the connection has ended.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        match self {
            Writer::Store { key, .. } => key.is_closed(),
            Writer::Row { client, .. } => client.is_closed(),
            Writer::MariadbRow(row) => row.is_closed(),
            Writer::Key(key) => key.is_closed(),
        }
    }

    /// Logs out. MariaDB would otherwise log every dropped connection as aborted.
    pub async fn close(self) {
        if let Writer::MariadbRow(row) = self {
            // A broken connection needs no logout.
            let _ = within(row.close()).await;
        }
    }

    /// Presents a ticket for all later writes on this connection.
    async fn present_for_session(&mut self, presented: &str) -> Result<(), TargetError> {
        match self {
            Writer::Store { ticket, .. } => {
                presented.clone_into(ticket);
                Ok(())
            }
            Writer::Key(key) => key.send(Some(presented), None).await,
            Writer::Row { .. } | Writer::MariadbRow(_) => Err(broken(
                "an SQL connection takes its ticket at start-up: use Writer::connect_under",
            )),
        }
    }

    /// Runs statements that have no parameters in PostgreSQL.
    ///
    /// # Errors
    /// [`TargetError`], also if the record is not in PostgreSQL.
    pub async fn run(&self, statements: &str) -> Result<(), TargetError> {
        match self {
            Writer::Row { client, .. } => client.batch_execute(statements).await.map_err(sql_error),
            _ => Err(broken("the record is not in PostgreSQL")),
        }
    }

    /// Writes the record.
    ///
    /// # Errors
    /// [`TargetError::Refused`], typically from the fence.
    pub async fn write(&mut self, value: &str) -> Result<(), TargetError> {
        let write = async {
            match self {
                Writer::Store { key, ticket } => key.write(ticket, value).await,
                Writer::Row {
                    client, update, id, ..
                } => update_row(client, update, *id, value).await,
                Writer::MariadbRow(row) => row.write(value).await,
                Writer::Key(key) => key.send(None, Some(value)).await,
            }
        };
        within(write).await
    }

    /// Writes in the given manner. Without a ticket, the application's own statements stay the
    /// same, so that fenced and unfenced writes can be compared.
    ///
    /// # Errors
    /// [`TargetError`], also for a transaction in the embedded store, and for a ticket that
    /// [belongs in the start-up packet](Target::needs_startup_ticket). A failed transaction is
    /// rolled back.
    pub async fn write_as(
        &mut self,
        manner: Manner,
        ticket: Option<&str>,
        value: &str,
    ) -> Result<(), TargetError> {
        let needs_transaction = match manner.scope {
            TicketScope::Session => false,
            TicketScope::Transaction => true,
            // MariaDB's gateway applies a ticket to the next statement, even in autocommit.
            TicketScope::Statement => ticket.is_some() && !matches!(self, Writer::MariadbRow(_)),
        };
        let write = async {
            if !needs_transaction {
                return self.present_and_write(manner, ticket, value).await;
            }
            if let Writer::Key(key) = self {
                return key.write_in_block(ticket, value).await;
            }
            self.control("BEGIN").await?;
            let written = self.present_and_write(manner, ticket, value).await;
            let end = if written.is_ok() {
                "COMMIT"
            } else {
                "ROLLBACK"
            };
            written.and(self.control(end).await)
        };
        within(write).await
    }

    /// Begins or ends a transaction.
    async fn control(&mut self, statement: &str) -> Result<(), TargetError> {
        match self {
            Writer::Row { .. } => self.run(statement).await,
            Writer::MariadbRow(row) => row.run(statement).await,
            Writer::Store { .. } | Writer::Key(_) => Err(broken(
                "only PostgreSQL and MariaDB have transaction tickets",
            )),
        }
    }

    async fn present_and_write(
        &mut self,
        manner: Manner,
        ticket: Option<&str>,
        value: &str,
    ) -> Result<(), TargetError> {
        let Some(ticket) = ticket else {
            return self.write(value).await;
        };
        let is_for_session = manner.scope == TicketScope::Session;
        match self {
            Writer::Row {
                client, update, id, ..
            } if !is_for_session => {
                // The wrapped pools do not prepare this statement.
                let presenting = async {
                    let values: [(&(dyn ToSql + Sync), _); 1] = [(&ticket, Type::TEXT)];
                    let presented = client.query_typed(PRESENT_IN_TRANSACTION, &values).await;
                    presented.map(drop).map_err(sql_error)
                };
                let writing = update_row(client, update, *id, value);
                if manner.pipelined {
                    // The driver sends statements in the order in which they are first polled.
                    let (presented, written) = tokio::join!(biased; presenting, writing);
                    return presented.and(written);
                }
                presenting.await?;
                return writing.await;
            }
            Writer::Key(key) if manner.pipelined => {
                return key.send(Some(ticket), Some(value)).await;
            }
            Writer::MariadbRow(row) if !is_for_session => row.present(ticket).await?,
            _ => self.present_for_session(ticket).await?,
        }
        self.write(value).await
    }

    /// Reads the record; no ticket is needed.
    ///
    /// # Errors
    /// [`TargetError`].
    pub async fn read(&mut self) -> Result<String, TargetError> {
        let read = async {
            match self {
                Writer::Store { key, .. } => key.read().await,
                Writer::Row {
                    client, table, id, ..
                } => {
                    let select = format!("SELECT state FROM {table} WHERE id = $1");
                    let row = client.query_one(&select, &[id]).await;
                    row.and_then(|row| row.try_get(0)).map_err(sql_error)
                }
                Writer::MariadbRow(row) => row.read().await,
                Writer::Key(key) => key.read().await,
            }
        };
        within(read).await
    }
}

async fn update_row(
    client: &tokio_postgres::Client,
    update: &Statement,
    id: i64,
    value: &str,
) -> Result<(), TargetError> {
    match client.execute(update, &[&value, &id]).await {
        Ok(1) => Ok(()),
        Ok(rows) => Err(broken(format!(
            "the UPDATE changed {rows} rows instead of one"
        ))),
        Err(error) => Err(sql_error(error)),
    }
}

fn sql_error(error: tokio_postgres::Error) -> TargetError {
    match error.as_db_error() {
        Some(refusal) => TargetError::Refused {
            code: refusal.code().code().to_owned(),
            message: refusal.message().to_owned(),
        },
        None => broken(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn target_round_trips_through_json() {
        let target = Target::Store {
            address: SocketAddr::from(([127, 0, 0, 1], 80)),
            key: "orders/42".into(),
        };
        let text = serde_json::to_string(&target).unwrap();
        let back: Target = serde_json::from_str(&text).unwrap();
        assert!(matches!(back, Target::Store { key, .. } if key == "orders/42"));
    }
}
