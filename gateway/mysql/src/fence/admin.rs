//! The gateway's own connections to the server, which carry every call of the fence's procedures.
//! Handles SQL and reconnection; makes no decisions.
//!
//! The calls for one session take effect in order: they follow each other (`links`), or share
//! a batch with other sessions (`batches`). Each call is one statement and one transaction, so a
//! call whose answer was lost is simply repeated. Separate connections wait for older writers, end
//! the writers that block them, look for successors (`watches`), retry releases (`releases`), and
//! sweep old marks (`sweeping`). Clients without a ticket need only `lookups`.

pub(super) mod abandoned;
mod batches;
mod blocked;
mod links;
mod listing;
mod lookups;
mod lost_holders;
mod releases;
mod sweeping;
mod watches;

use std::sync::Arc;

use gateway_core::admission::lingering;
use gateway_core::admission::steps::Fence;
use gateway_core::limits::{ADMIN_CALL_TIMEOUT, DRAIN_LOCK_TIMEOUT};
use gateway_core::net::tasks;
use gateway_core::net::upstream::CallError;
pub use gateway_core::telemetry::Mark;
use gateway_core::telemetry::Telemetry;
use lockd_fence::admission::{Admitted, Era};
use lockd_fence::set::{TicketSet, VerifiedTicket};
use lockd_protocol::types::{LockName, Token};
use mysql_async::prelude::Queryable;
use mysql_async::{Params, Row};
use tokio::sync::{Mutex, Semaphore};
use tokio::time::Instant;

use self::abandoned::Abandoned;
use self::batches::{Batches, Request};
use self::blocked::{Blocked, Blocker};
use self::links::{Link, Links};
pub(crate) use self::lookups::Identity;
use self::releases::Deferred;
pub(crate) use self::watches::Watch;
use self::watches::Watches;
use crate::config::MysqlConfig;
use crate::limits::{EVICT_PAUSE, EVICT_PAUSE_MAX, EVICT_WAIT_SECONDS};
use crate::wire::connection::{ask, cut, field, first, no_row, server_error};

const ADMIT: &str = "call fence.admit(?, ?, ?, ?, ?, ?, ?)";
const ADMIT_MORE: &str = "call fence.admit_more(?, ?, ?, ?, ?, ?, ?)";

/// A connection that serves a client, as the server knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Thread {
    pub(crate) connection: u64,
    /// Identifies the run of the server, because connection numbers repeat after a restart.
    pub(crate) boot: i64,
}

/// A client's database connection that asks for admission.
#[derive(Clone, Copy, Debug)]
pub struct Applicant {
    pub(crate) thread: Thread,
    pub(crate) purpose: Purpose,
}

/// The relation of an admission's tickets to the connection's registration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    Replace,
    /// The tickets extend the registration, whose row the open transaction has locked.
    Add,
    /// The tickets replace the registration's for guards, and all of them bind the connection.
    Retain,
    /// The connection has kept a binding registration of the same tickets.
    Reuse,
}

/// The pool of the gateway's own connections.
pub struct Admin {
    /// The connections for `sessions`, `newcomers`, `reads`, `drains`, `releaser` and `watches`.
    links: Arc<Links>,
    watches: Arc<Watches>,
    releaser: Mutex<Link>,
    deferred: Deferred,
    pub(crate) abandoned: Abandoned,
    /// Held by the one admission that looks for abandoned connections and kills them.
    abandoned_turn: Mutex<()>,
    /// The sequences of calls on behalf of sessions, chosen by the session's connection number.
    sessions: Vec<Mutex<Link>>,
    /// The sequences of calls for sessions that have never asked for admission.
    newcomers: Vec<Mutex<Link>>,
    /// Limits the concurrent calls that need no order.
    reads: Semaphore,
    blocked: Blocked,
    batches: Arc<Batches>,
    drains: Vec<Mutex<Link>>,
    evictor: Arc<Mutex<Evictor>>,
    evictions: Arc<Links>,
    sweeper: Mutex<Link>,
    sweeps: Links,
    telemetry: Arc<Telemetry>,
}

/// The connection that kills blocking sessions. Its reads of InnoDB's transactions are serialised.
#[derive(Default)]
struct Evictor {
    link: Link,
    looked: Option<Instant>,
    /// When InnoDB last refreshed its list of transactions.
    renewed: Option<Instant>,
}

impl Admin {
    /// Creates the pool. Connections are opened on demand.
    #[must_use]
    pub fn new(config: &MysqlConfig, telemetry: Arc<Telemetry>) -> Admin {
        let places = || (0..config.admin_connections).map(|_| Mutex::default());
        let links = Arc::new(Links::new(config));
        Admin {
            batches: Arc::new(Batches::new(Links::new(config))),
            watches: Arc::new(Watches::new(Arc::clone(&links))),
            releaser: Mutex::default(),
            deferred: Deferred::default(),
            abandoned: Abandoned::default(),
            abandoned_turn: Mutex::default(),
            links,
            sessions: places().collect(),
            newcomers: places().collect(),
            reads: Semaphore::new(config.admin_connections),
            blocked: Blocked::default(),
            drains: places().collect(),
            evictor: Arc::default(),
            evictions: Arc::new(Links::new(config)),
            sweeper: Mutex::default(),
            sweeps: Links::new(config),
            telemetry,
        }
    }

    pub(crate) fn max_connections(&self) -> Option<usize> {
        self.links.max_connections()
    }

    /// Removes a session's tickets from the fence, if they were admitted under this sequence number
    /// or an earlier one. With `skip`, does nothing while the session is using them.
    pub(crate) async fn unregister(
        &self,
        thread: Thread,
        registration: i64,
        skip: bool,
    ) -> Result<(), CallError> {
        let request = Request::release(thread, registration);
        // A release with `skip` is not batched: its session may still be writing, and that
        // session's row locks would make the whole batch fail.
        if !skip && self.in_batch(request).await?.is_some() {
            return Ok(());
        }
        let Thread { connection, boot } = thread;
        let sql = "call fence.give_back(?, ?, ?, ?)";
        let parameters = (connection, boot, registration, skip);
        self.call(connection, sql, parameters).await.map(drop)
    }

    /// Whether this connection's open transaction has written, and so has locked the connection's
    /// row in the fence.
    pub(crate) async fn is_writing(&self, thread: Thread) -> Result<bool, CallError> {
        let sql = "call fence.is_writing(?)";
        first(
            &self
                .call(thread.connection, sql, (thread.connection,))
                .await?,
        )
    }

    /// Whether any table of the server has a guard, from whichever gateway.
    pub(crate) async fn has_guards(&self, connection: u64) -> Result<bool, CallError> {
        let candidates = self.call(connection, "call fence.look_at_guarded()", ());
        for row in &candidates.await? {
            let table: (String, String) = (field(row, 0)?, field(row, 1)?);
            // The answer has one row for the table, and one for each trigger of the fence.
            let rows = self.call(connection, "call fence.look_at_table(?, ?)", table);
            if rows.await?.len() > 1 {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Whether any session may still write under a lower token of this lock.
    pub(crate) async fn is_behind(&self, presented: &VerifiedTicket) -> Result<bool, CallError> {
        let sql = "call fence.is_behind(?, ?)";
        let parameters = (presented.lock.as_str(), signed(presented.token));
        first(&self.call(0, sql, parameters).await?)
    }

    /// Returns one of the gateway's own connections, for admissions that belong to no session.
    pub(crate) async fn own_thread(&self) -> Result<Thread, CallError> {
        let mut link = place(&self.sessions, 0)?.lock().await;
        let live = self.links.take(&mut link).await?;
        let thread = live.thread;
        self.links.put(&mut link, live);
        Ok(thread)
    }

    /// Returns the highest token that was ever admitted.
    ///
    /// # Errors
    /// [`CallError`] if the server cannot be asked.
    pub async fn highest(&self) -> Result<Token, CallError> {
        let highest: i64 = first(&self.call(0, "call fence.highest()", ()).await?)?;
        Ok(Token(u64::try_from(highest).unwrap_or(0)))
    }

    async fn try_begin_era(&self, thread: Thread) -> Result<Era, CallError> {
        // Begin no era while XA transactions are prepared: such a transaction survives a restart,
        // but its row lock on its registration in the fence does not.
        if self.has_prepared(thread.connection).await? {
            let reason = "prepared XA transactions block the admission; list them with XA RECOVER, \
                          and commit or roll them back";
            return Err(CallError::Failed(reason.into()));
        }
        // Pass an empty ticket set, so that every session that blocks the new era may be killed: no
        // ticket is current before an era has begun.
        let own = self.call_once(thread.connection, "select connection_id()", ());
        let (own, none) = (first(&own.await?)?, TicketSet::default());
        let rows = self.call_once(thread.connection, "call fence.begin_era()", ());
        let (rows, _) = self.evict_for(own, &none, rows).await?;
        Ok(Era(first(&rows?)?))
    }

    /// Whether any XA transaction is prepared. MySQL cannot run `XA RECOVER` as a prepared
    /// statement.
    async fn has_prepared(&self, connection: u64) -> Result<bool, CallError> {
        let mut link = place(&self.sessions, connection)?.lock().await;
        let mut live = self.links.take(&mut link).await?;
        let asked = live.conn.query_first::<Row, _>("xa recover");
        match tokio::time::timeout(ADMIN_CALL_TIMEOUT, asked).await {
            Ok(Ok(first)) => {
                self.links.put(&mut link, live);
                Ok(first.is_some())
            }
            Ok(Err(error)) => {
                cut(live.conn).await;
                Err(server_error(&error))
            }
            Err(_) => {
                cut(live.conn).await;
                Err(CallError::Timeout)
            }
        }
    }

    /// Makes the next call of a session. A login outwaits a stall.
    async fn call(
        &self,
        connection: u64,
        sql: &str,
        parameters: impl Into<Params>,
    ) -> Result<Vec<Row>, CallError> {
        let parameters: Params = parameters.into();
        lingering::repeat(|| self.call_once(connection, sql, parameters.clone())).await
    }

    async fn call_once(
        &self,
        connection: u64,
        sql: &str,
        parameters: impl Into<Params>,
    ) -> Result<Vec<Row>, CallError> {
        self.resolve_doubts(connection).await?;
        let link = place(&self.sessions, connection)?;
        self.links
            .call(&mut *link.lock().await, sql, parameters.into())
            .await
    }

    /// Waits for older writers on a separate connection, and after a delay kills the ones that
    /// still block. Returns the number killed.
    async fn drain(&self, applicant: Applicant, set: &TicketSet) -> Result<i32, CallError> {
        let place = place(&self.drains, applicant.thread.connection)?;
        let mut link = place.lock().await;
        let mut live = self.links.take(&mut link).await?;
        let waiter = live.thread.connection;
        // Other locks share this connection, so a long wait takes short turns.
        let wait_s = if lingering::is_waiting() {
            1
        } else {
            EVICT_WAIT_SECONDS
        };
        let parameters = admit_parameters(applicant.thread, set, 0, wait_s);
        // A refusal by `fence.admit` would drop the tickets that must be retained.
        let sql = if applicant.purpose == Purpose::Replace {
            ADMIT
        } else {
            ADMIT_MORE
        };
        let waiting = ask(&mut live.conn, sql, parameters);
        let waiting = tokio::time::timeout(lingering::call_timeout(), waiting);
        let (drained, ended) = self.evict_for(waiter, set, waiting).await?;
        let rows = drained
            .map_err(|_| CallError::Timeout)?
            .map_err(|error| server_error(&error))?;
        self.links.put(&mut link, live);
        drop(link);
        self.blocked.note(set, rows.first().ok_or_else(no_row)?);
        if ended > 0 && first::<String>(&rows)? == "busy" {
            lingering::pause(set).await;
        }
        Ok(ended)
    }

    /// Awaits a call on the gateway's connection `waiter`, and after a delay kills the sessions
    /// that block it. Also returns the number killed.
    async fn evict_for<T>(
        &self,
        waiter: u64,
        set: &TicketSet,
        call: impl Future<Output = T>,
    ) -> Result<(T, i32), CallError> {
        let mut call = std::pin::pin!(call);
        let (mut pause, mut next) = (DRAIN_LOCK_TIMEOUT, EVICT_PAUSE);
        let mut ended = 0;
        loop {
            tokio::select! {
                done = &mut call => return Ok((done, ended)),
                () = tokio::time::sleep(pause) => {}
            }
            let found = tokio::select! {
                done = &mut call => return Ok((done, ended)),
                round = self.evict_round(waiter, set) => round?,
            };
            ended += found;
            if found > 0 {
                // The waiting call is blocked by one writer at a time, so check again soon for the
                // next writer.
                next = EVICT_PAUSE;
            }
            (pause, next) = (next, EVICT_PAUSE_MAX.min(next * 2));
        }
    }

    /// Kills the connections that block the gateway's connection `waiter`, and counts them.
    async fn evict_round(&self, waiter: u64, set: &TicketSet) -> Result<i32, CallError> {
        let (locks, tokens, count) = lists(set);
        let sql = "call fence.evict(?, ?, ?, ?)";
        let parameters = (locks, tokens, count, waiter).into();
        let asked = Instant::now();
        let mut evictor = Arc::clone(&self.evictor).lock_owned().await;
        // InnoDB refreshes its list of transactions only after a pause between reads. A list
        // refreshed since this request began is recent enough; if every caller paused, the last of
        // many would wait too long.
        if evictor.renewed.is_none_or(|renewed| renewed < asked) {
            if let Some(looked) = evictor.looked {
                tokio::time::sleep_until(looked + EVICT_PAUSE).await;
            }
            evictor.renewed = Some(Instant::now());
        }
        // The caller stops waiting as soon as nothing blocks it, which is often before this call
        // returns. Cancelling would close a connection that the server may refuse to replace.
        let links = Arc::clone(&self.evictions);
        let telemetry = Arc::clone(&self.telemetry);
        let call = tasks::spawn(async move {
            let ended = links.call(&mut evictor.link, sql, parameters).await;
            evictor.looked = Some(Instant::now());
            let rows = ended?;
            listing::report_ended(&telemetry, &rows, 1);
            let ended: i32 = first(&rows)?;
            telemetry.count_ended_connections(ended.unsigned_abs().into());
            Ok(ended)
        });
        let ended = call.await;
        ended.map_err(|error| CallError::Broken(error.to_string()))?
    }
}

fn admit_parameters(thread: Thread, set: &TicketSet, registration: i64, wait_s: u32) -> Params {
    let (locks, tokens, count) = lists(set);
    let Thread { connection, boot } = thread;
    (locks, tokens, count, connection, boot, registration, wait_s).into()
}

impl Fence for Admin {
    type Session = Applicant;
    type Error = CallError;

    fn telemetry(&self) -> &Telemetry {
        &self.telemetry
    }

    async fn attempt(
        &self,
        applicant: Applicant,
        set: &TicketSet,
        registration: i64,
    ) -> Result<Admitted, CallError> {
        let Applicant { thread, purpose } = applicant;
        if purpose == Purpose::Reuse {
            return Ok(Admitted::Done);
        }
        let batched = async {
            match set.tickets() {
                [ticket] if purpose == Purpose::Replace && registration != 0 => {
                    let ticket = Some(ticket.clone());
                    let admission = self.in_batch(Request {
                        thread,
                        registration,
                        ticket,
                    });
                    tokio::join!(self.release_deferred(), admission).1
                }
                _ => Ok(None),
            }
        };
        let batched = async { tokio::join!(self.release_kept_below(set), batched).1 };
        if let Some(admitted) = Box::pin(batched).await? {
            return Ok(admitted);
        }
        let sql = if purpose == Purpose::Add {
            ADMIT_MORE
        } else {
            ADMIT
        };
        let mut has_waited = false;
        loop {
            // Admit with a lock wait of zero, because `evict` waits for older guarded writes.
            let parameters = admit_parameters(thread, set, registration, 0);
            let rows = self.call(thread.connection, sql, parameters).await?;
            let row = rows.first().ok_or_else(no_row)?;
            self.blocked.note(set, row);
            let awaits_release: bool = field(row, 5)?;
            match admitted(row)? {
                Admitted::Busy if awaits_release => Box::pin(self.await_older(thread, set)).await?,
                Admitted::Done if has_waited => return Ok(Admitted::Advanced),
                other => return Ok(other),
            }
            has_waited = true;
        }
    }

    fn is_behind_writer(&self, set: &TicketSet) -> bool {
        self.blocked.by(set) == Some(Blocker::Writer)
    }

    fn awaits_holder(&self, set: &TicketSet) -> bool {
        self.blocked.by(set) == Some(Blocker::Holder)
    }

    async fn evict(&self, applicant: Applicant, set: &TicketSet) -> Result<i32, CallError> {
        let ended = lingering::repeat(|| self.drain(applicant, set)).await?;
        tracing::debug!(
            ended,
            "the lock's old holders have ended, so the new ticket can be admitted"
        );
        Ok(0)
    }

    async fn begin_era(&self, Applicant { thread, .. }: Applicant) -> Result<Era, CallError> {
        lingering::repeat(|| self.try_begin_era(thread)).await
    }

    async fn set_horizon(
        &self,
        Applicant { thread, .. }: Applicant,
        era: Era,
        horizon: Token,
    ) -> Result<(), CallError> {
        let sql = "call fence.set_horizon(?, ?)";
        let parameters = (era.0, signed(horizon));
        self.call(thread.connection, sql, parameters)
            .await
            .map(drop)
    }

    async fn seed(
        &self,
        Applicant { thread, .. }: Applicant,
        era: Era,
        presented: &VerifiedTicket,
    ) -> Result<(), CallError> {
        let sql = "call fence.seed(?, ?, ?)";
        let parameters = (era.0, presented.lock.as_str(), signed(presented.token));
        self.call(thread.connection, sql, parameters)
            .await
            .map(drop)
    }
}

/// Reads the answer of `fence.admit`.
fn admitted(row: &Row) -> Result<Admitted, CallError> {
    let presented = || -> Result<VerifiedTicket, CallError> {
        let lock = LockName::from_bytes(&field::<Vec<u8>>(row, 1)?);
        Ok(VerifiedTicket {
            lock: lock.map_err(|error| CallError::Failed(error.to_string()))?,
            token: token(field(row, 2)?),
        })
    };
    match field::<String>(row, 0)?.as_str() {
        "ok" => Ok(Admitted::Done),
        "advanced" => Ok(Admitted::Advanced),
        "busy" => Ok(Admitted::Busy),
        "unseeded" => Ok(Admitted::Unseeded),
        "gone" => Ok(Admitted::Gone),
        "unknown" => Ok(Admitted::Unknown(Era(field(row, 4)?), presented()?)),
        "stale" => {
            let VerifiedTicket {
                lock,
                token: presented,
            } = presented()?;
            Ok(Admitted::Stale {
                lock,
                presented,
                needed: token(field(row, 3)?),
            })
        }
        other => Err(CallError::Failed(format!(
            "the procedure fence.admit returned the unknown status {other:?}; run `gateway \
             check`"
        ))),
    }
}

fn place(places: &[Mutex<Link>], connection: u64) -> Result<&Mutex<Link>, CallError> {
    let count = u64::try_from(places.len()).unwrap_or(1).max(1);
    let at = usize::try_from(connection % count).unwrap_or(0);
    places.get(at).ok_or_else(|| {
        CallError::Failed(
            "the gateway has no connection of its own to the server; check `admin_connections`"
                .into(),
        )
    })
}

/// Encodes a set as newline-separated locks, comma-separated tokens, and their count.
fn lists(set: &TicketSet) -> (String, String, usize) {
    let tickets = set.tickets();
    let locks: Vec<_> = tickets.iter().map(|ticket| ticket.lock.as_str()).collect();
    let tokens: Vec<_> = tickets
        .iter()
        .map(|ticket| ticket.token.to_string())
        .collect();
    (locks.join("\n"), tokens.join(","), tickets.len())
}

/// Tokens stay below 2^63, which is checked where tickets are verified.
fn signed(token: Token) -> i64 {
    i64::try_from(token.0).unwrap_or(i64::MAX)
}

fn token(number: i64) -> Token {
    Token(u64::try_from(number).unwrap_or(0))
}

const _: () = assert!(EVICT_WAIT_SECONDS as u64 * 2 <= ADMIN_CALL_TIMEOUT.as_secs());
const _: () = assert!(EVICT_PAUSE.as_millis() < EVICT_PAUSE_MAX.as_millis());
