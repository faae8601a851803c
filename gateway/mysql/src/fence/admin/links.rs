//! Calls the fence's procedures over a database connection that is reopened when it breaks. The
//! broken connection's server thread is ended before a new connection is used, so no call in flight
//! can take effect later.
//!
//! A [`Link`] orders calls, and takes any idle connection for each. So a server on which new
//! connections are refused or hang is served over the open ones.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use gateway_core::admission::lingering;
use gateway_core::limits::{ADMIN_CALL_TIMEOUT, BORROW_AFTER};
use gateway_core::net::pool::{Loan, Pool, Retention};
use gateway_core::net::upstream::CallError;
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Error, Params, Row, ServerError};

use super::{Admin, Thread};
use crate::config::MysqlConfig;
use crate::wire::connection::{
    ask, connect, cut, driver_config, ends_connection, field, first, no_row, server_error,
};

/// The maximum number of attempts for one call of a stored procedure.
const ATTEMPTS_MAX: usize = 3;

const LATE: &str = "a new connection is still opening";

const RETIRE: &str = "call fence.retire(?, ?)";

/// The gateway's own database connections for one kind of call. Kinds share no connections, because
/// the procedures leave their lock timeouts behind.
pub(super) struct Links {
    config: MysqlConfig,
    /// A predecessor's pool, or else one that is created on first use.
    pool: OnceLock<Arc<Pool<(Conn, Thread)>>>,
    /// Whether the calls only read, so that a broken connection's thread need not be ended.
    only_reads: bool,
    /// The server's connection limit, or 0 before the first connection.
    max_connections: Arc<AtomicUsize>,
}

/// A sequence of calls that take effect in order.
#[derive(Default)]
pub(super) struct Link {
    /// The server thread of the last call, unless that call was answered. The thread may outlive
    /// its connection, so it is ended before the next call.
    unanswered: Option<Thread>,
}

/// A connection in use.
pub(super) struct Live {
    pub(super) conn: Conn,
    pub(super) thread: Thread,
    loan: Loan,
}

impl Admin {
    /// Uses the connections of an earlier gateway instance, if it logs in alike.
    pub(crate) fn share_connections(&self, earlier: &Admin) {
        if !logs_in_alike(&self.links.config, &earlier.links.config) {
            return;
        }
        for ((own, _), (earlier, _)) in self.kinds().into_iter().zip(earlier.kinds()) {
            own.pool.get_or_init(|| Arc::clone(earlier.pool()));
            let most = earlier.max_connections.load(Ordering::Relaxed);
            own.max_connections.fetch_max(most, Ordering::Relaxed);
        }
    }

    /// Closes idle connections, except for the reserve of the `newest` gateway instance.
    pub(crate) fn close_idle(&self, newest: &Admin) {
        for ((own, retention), (newest, _)) in self.kinds().into_iter().zip(newest.kinds()) {
            let is_current = Arc::ptr_eq(own.pool(), newest.pool());
            own.pool().close_idle(retention.if_current(is_current));
        }
    }

    /// Lists the pools with their rules for idle connections. Two pools keep a reserve, because
    /// ending an older writer takes two connections at once.
    fn kinds(&self) -> [(&Links, Retention); 4] {
        [
            (&self.links, Retention::RESERVE),
            (&self.evictions, Retention::RESERVE),
            (&self.batches.links, Retention::ON_DEMAND),
            (&self.sweeps, Retention::BRIEF),
        ]
    }
}

impl Link {
    /// Returns the server thread of a connection that was closed during a call, because that thread
    /// may still execute the call.
    pub(super) fn broken(&self) -> Option<Thread> {
        self.unanswered
    }
}

impl Links {
    pub(super) fn new(config: &MysqlConfig) -> Links {
        Links {
            config: config.clone(),
            pool: OnceLock::new(),
            only_reads: false,
            max_connections: Arc::default(),
        }
    }

    /// Builds connections that skip `fence.identify`, which writes on a replica or after a restart.
    pub(super) fn for_reading(config: &MysqlConfig) -> Links {
        Links {
            only_reads: true,
            ..Links::new(config)
        }
    }

    pub(super) fn max_connections(&self) -> Option<usize> {
        Some(self.max_connections.load(Ordering::Relaxed)).filter(|it| *it > 0)
    }

    /// Opens a connection if there is none, so that one is at hand when the server is full. Does
    /// not wait for a late one, which joins the pool when it opens.
    pub(super) async fn reserve(&self) -> Result<(), CallError> {
        if !self.pool().is_empty() {
            return Ok(());
        } else if self.pool().has_late_attempt() {
            return Err(self.broken(LATE.into()));
        }
        let mut link = Link::default();
        let taken = tokio::time::timeout(BORROW_AFTER, self.take(&mut link)).await;
        let live = taken.map_err(|_| self.broken(LATE.into()))??;
        self.put(&mut link, live);
        Ok(())
    }

    /// Ends the server thread of a broken connection by a call over another connection, and waits
    /// until the thread is gone.
    pub(super) async fn retire(&self, link: &mut Link, broken: Thread) -> Result<(), CallError> {
        let parameters = (broken.connection, broken.boot).into();
        match first(&self.call(link, RETIRE, parameters).await?)? {
            true => Ok(()),
            false => Err(does_not_end(broken.connection)),
        }
    }

    /// Like [`Links::call`], for a periodic call that only reads.
    pub(super) async fn poll(&self, sql: &str, parameters: Params) -> Result<Vec<Row>, CallError> {
        let mut link = Link::default();
        let call = Box::pin(self.call(&mut link, sql, parameters));
        self.pool().in_turn(call).await
    }

    /// Calls a procedure, and retries if the connection breaks or the call loses a deadlock.
    pub(super) async fn call(
        &self,
        link: &mut Link,
        sql: &str,
        parameters: Params,
    ) -> Result<Vec<Row>, CallError> {
        let mut broken = None;
        for _ in 0..ATTEMPTS_MAX + self.pool().idle_count() {
            // The connection is moved out of the pool during the call, so cancelling this future
            // closes the connection.
            let mut live = self.take(link).await?;
            let answer = ask(&mut live.conn, sql, parameters.clone());
            match tokio::time::timeout(lingering::call_timeout(), answer).await {
                Ok(Ok(rows)) => {
                    self.put(link, live);
                    return Ok(rows);
                }
                // The server chose the procedure call as the victim of a deadlock and rolled it
                // back, so the call is retried.
                Ok(Err(error @ Error::Server(ServerError { code: 1213, .. }))) => {
                    self.put(link, live);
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

    fn pool(&self) -> &Arc<Pool<(Conn, Thread)>> {
        self.pool.get_or_init(Arc::default)
    }

    fn broken(&self, reason: String) -> CallError {
        CallError::Unreachable {
            address: format!("{}:{}", self.config.host, self.config.port),
            reason,
            is_closed: false,
        }
    }

    /// Takes a connection for the next call of `link`, after which [`Links::put`] returns it.
    pub(super) async fn take(&self, link: &mut Link) -> Result<Live, CallError> {
        let taking = tokio::time::timeout(ADMIN_CALL_TIMEOUT, self.take_after(link.unanswered));
        let live = taking.await.map_err(|_| CallError::Timeout)??;
        link.unanswered = Some(live.thread);
        Ok(live)
    }

    /// Returns a connection whose call was answered.
    pub(super) fn put(&self, link: &mut Link, live: Live) {
        link.unanswered = None;
        self.pool().put((live.conn, live.thread), live.loan);
    }

    /// Takes a connection, and ends the thread of an unanswered call over it.
    async fn take_after(&self, unanswered: Option<Thread>) -> Result<Live, CallError> {
        let mut retries = self.pool().idle_count();
        loop {
            let ((mut conn, thread), loan) = self.pool().take(|| self.connect()).await?;
            let Some(Thread { connection, boot }) = unanswered else {
                return Ok(Live { conn, thread, loan });
            };
            match conn.exec_first(RETIRE, (connection, boot)).await {
                Ok(Some(true)) => return Ok(Live { conn, thread, loan }),
                Ok(Some(false) | None) => return Err(does_not_end(connection)),
                Err(error) if ends_connection(&error) && retries > 0 => retries -= 1,
                Err(error) => return Err(server_error(&error)),
            }
        }
    }

    fn connect(&self) -> impl Future<Output = Result<(Conn, Thread), CallError>> + use<> {
        let (config, only_reads) = (driver_config(&self.config), self.only_reads);
        let max_connections = Arc::clone(&self.max_connections);
        async move {
            let mut conn = connect(config).await?;
            let connection = u64::from(conn.id());
            let boot = match only_reads {
                // No run has this nonce, so `fence.retire` ends nothing.
                true => -1,
                false => identify(&mut conn, &max_connections).await?,
            };
            Ok((conn, Thread { connection, boot }))
        }
    }
}

/// Returns the nonce of the server's run, and stores the server's connection limit.
async fn identify(conn: &mut Conn, max_connections: &AtomicUsize) -> Result<i64, CallError> {
    let identifying = async {
        let sql = "select @@max_connections; call fence.identify(connection_id())";
        let mut answer = conn.query_iter(sql).await?;
        let limit = answer.next().await?;
        while answer.next().await?.is_some() {}
        let row = answer.next().await?;
        answer.drop_result().await.map(|()| (limit, row))
    };
    let (limit, row) = identifying.await.map_err(|error| server_error(&error))?;
    let most = limit.and_then(|row| field(&row, 0).ok());
    max_connections.store(most.unwrap_or(0), Ordering::Relaxed);
    field(&row.ok_or_else(no_row)?, 2)
}

/// Whether two configurations have the same address, account and TLS. The password may differ,
/// because it does not affect an open connection.
fn logs_in_alike(one: &MysqlConfig, other: &MysqlConfig) -> bool {
    (one.endpoints(), &one.user) == (other.endpoints(), &other.user)
        && (one.tls, &one.ca, &one.identity) == (other.tls, &other.ca, &other.identity)
}

fn does_not_end(connection: u64) -> CallError {
    CallError::StillRunning {
        connection: connection.to_string(),
        statement: format!("KILL {connection}"),
    }
}
