//! Writes and reads one row in MariaDB or MySQL.

use lockd_testbed::fenced::connect_mysql;
use mysql_async::prelude::Queryable as _;
use mysql_async::{Conn, Statement};

use super::{TargetError, broken};

/// A connection that writes one row.
pub struct Row {
    connection: Conn,
    update: Statement,
    table: String,
    id: i64,
}

impl Row {
    pub(super) async fn connect(
        url: &str,
        ticket: Option<&str>,
        table: &str,
        id: i64,
    ) -> Result<Row, TargetError> {
        let mut connection = connect_mysql(url, ticket).await.map_err(error)?;
        // Also increment a counter: the server would neither log nor sync an update that leaves the
        // row unchanged.
        let update = format!("UPDATE {table} SET state = ?, writes = writes + 1 WHERE id = ?");
        Ok(Row {
            update: connection.prep(update).await.map_err(error)?,
            connection,
            table: table.to_owned(),
            id,
        })
    }

    pub(super) fn is_closed(&self) -> bool {
        self.connection.is_disconnected()
    }

    pub(super) async fn close(self) -> Result<(), TargetError> {
        self.connection.disconnect().await.map_err(error)
    }

    /// Presents a ticket for the open transaction, or else for the next statement.
    pub(super) async fn present(&mut self, ticket: &str) -> Result<(), TargetError> {
        self.run(&format!("SET @fence_transaction_ticket = '{ticket}'"))
            .await
    }

    pub(super) async fn run(&mut self, statement: &str) -> Result<(), TargetError> {
        self.connection.query_drop(statement).await.map_err(error)
    }

    pub(super) async fn write(&mut self, value: &str) -> Result<(), TargetError> {
        let written = self.connection.exec_drop(&self.update, (value, self.id));
        written.await.map_err(error)?;
        match self.connection.affected_rows() {
            1 => Ok(()),
            rows => Err(broken(format!(
                "the UPDATE changed {rows} rows instead of one"
            ))),
        }
    }

    pub(super) async fn read(&mut self) -> Result<String, TargetError> {
        let select = format!("SELECT state FROM {} WHERE id = {}", self.table, self.id);
        let state = self.connection.query_first(select).await.map_err(error)?;
        state.ok_or_else(|| broken("the row is missing"))
    }
}

fn error(error: mysql_async::Error) -> TargetError {
    match error {
        mysql_async::Error::Server(refusal) => TargetError::Refused {
            code: refusal.state,
            message: refusal.message,
        },
        error => broken(error),
    }
}
