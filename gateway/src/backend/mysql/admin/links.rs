//! Calls the fence's procedures over a database connection that is reopened when it breaks. The
//! broken connection's server thread is ended before a new connection is used, so no call in flight
//! can take effect later.

use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Error, Params, Row, ServerError};

use super::Thread;
use crate::backend::mysql::connection::{
    ask, connect, cut, ends_connection, field, first, login, server_error,
};
use crate::config::MysqlConfig;
use crate::limits::ADMIN_CALL_TIMEOUT;
use crate::net::upstream::CallError;

/// The maximum number of attempts for one call of a stored procedure.
const ATTEMPTS_MAX: u32 = 3;

const RETIRE: &str = "call fence.retire(?, ?)";

/// Opens the gateway's own database connections, each held in a [`Link`], and calls procedures over
/// them.
pub(super) struct Links {
    pub(super) config: MysqlConfig,
}

/// Holds one of the gateway's own database connections, which is opened on demand and replaced when
/// it breaks.
#[derive(Default)]
pub(super) struct Link {
    pub(super) live: Option<Live>,
    /// The server thread of the connection that was opened last. It may outlive that connection, so
    /// it is ended before a new connection is used.
    previous: Option<Thread>,
}

pub(super) struct Live {
    pub(super) conn: Conn,
    pub(super) thread: Thread,
}

impl Link {
    /// Returns the server thread of a connection that was closed during a call, because that thread
    /// may still execute the call.
    pub(super) fn broken(&self) -> Option<Thread> {
        self.previous.filter(|_| self.live.is_none())
    }
}

impl Links {
    /// Ends the server thread of a broken connection by a call over another connection, and waits
    /// until the thread is gone.
    pub(super) async fn retire(&self, link: &mut Link, broken: Thread) -> Result<(), CallError> {
        let parameters = (broken.connection, broken.boot).into();
        match first(&self.call(link, RETIRE, parameters).await?)? {
            true => Ok(()),
            false => Err(does_not_end(broken.connection)),
        }
    }

    /// Calls a procedure, and retries if the connection breaks or the call loses a deadlock.
    pub(super) async fn call(
        &self,
        link: &mut Link,
        sql: &str,
        parameters: Params,
    ) -> Result<Vec<Row>, CallError> {
        let mut broken = None;
        for _ in 0..ATTEMPTS_MAX {
            // The connection is moved out of `link` during the call, so cancelling this future
            // closes the connection.
            let mut live = self.take(link).await?;
            let answer = ask(&mut live.conn, sql, parameters.clone());
            match tokio::time::timeout(ADMIN_CALL_TIMEOUT, answer).await {
                Ok(Ok(rows)) => {
                    link.live = Some(live);
                    return Ok(rows);
                }
                // The server chose the procedure call as the victim of a deadlock and rolled it
                // back, so the call is retried.
                Ok(Err(error @ Error::Server(ServerError { code: 1213, .. }))) => {
                    link.live = Some(live);
                    broken = Some(error);
                }
                // Close the connection: the procedure may have failed inside its transaction, and
                // may still hold database locks.
                Ok(Err(error)) if !ends_connection(&error) => {
                    cut(live.conn).await;
                    return Err(server_error(&error));
                }
                Ok(Err(error)) => {
                    cut(live.conn).await;
                    broken = Some(error);
                }
                Err(_) => {
                    cut(live.conn).await;
                    return Err(CallError::Timeout);
                }
            }
        }
        Err(self.broken(broken.map_or_else(String::new, |error| error.to_string())))
    }

    fn broken(&self, reason: String) -> CallError {
        CallError::Unreachable {
            address: format!("{}:{}", self.config.host, self.config.port),
            reason,
            is_closed: false,
        }
    }

    /// Takes the open database connection out of `link`, or opens a new one if `link` has none.
    pub(super) async fn take(&self, link: &mut Link) -> Result<Live, CallError> {
        if let Some(live) = link.live.take() {
            return Ok(live);
        }
        let connecting = self.connect(link.previous);
        let live = tokio::time::timeout(ADMIN_CALL_TIMEOUT, connecting)
            .await
            .map_err(|_| CallError::Timeout)??;
        link.previous = Some(live.thread);
        Ok(live)
    }

    async fn connect(&self, previous: Option<Thread>) -> Result<Live, CallError> {
        let mut conn = connect(login(&self.config)).await?;
        if let Some(Thread { connection, boot }) = previous {
            let gone = conn
                .exec_first::<bool, _, _>(RETIRE, (connection, boot))
                .await;
            if gone.map_err(|error| server_error(&error))? != Some(true) {
                return Err(does_not_end(connection));
            }
        }
        let identify = "call fence.identify(connection_id())";
        let row = conn.query_first::<Row, _>(identify).await;
        let row = row.map_err(|error| server_error(&error))?;
        let boot = match &row {
            Some(row) => field(row, 2)?,
            None => return Err(self.broken("it does not know its own connection".into())),
        };
        let connection = u64::from(conn.id());
        Ok(Live {
            conn,
            thread: Thread { connection, boot },
        })
    }
}

fn does_not_end(connection: u64) -> CallError {
    CallError::Server(format!(
        "the gateway's earlier connection {connection} does not end"
    ))
}
