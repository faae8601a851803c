//! The gateway's own connections to the server, which carry every call of the fence's functions.
//! Handles SQL and reconnection; makes no decisions.
//!
//! All calls for one session, except its identification, evictions and batches, go over one
//! connection, in order.
//!
//! When a connection breaks, its backend is ended before a new one is used, so no call in flight
//! can take effect later. Each call is one statement and one transaction, so a call whose answer
//! was lost is simply repeated.
//!
//! A call for a session names the server that the session is on, and is never sent to another.

pub(crate) mod batches;
mod calls;
mod links;
mod lost_holders;
mod sweeping;
mod values;

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, MutexGuard, OnceLock, PoisonError};
use std::time::SystemTime;

use gateway_core::admission::lingering;
use gateway_core::config::{current_password, machine_role};
use gateway_core::limits::{ADMIN_CALL_TIMEOUT, ADMIN_CONNECTIONS_MAX};
use gateway_core::net::tasks;
use gateway_core::net::upstream::{CallError, Target};
pub use gateway_core::telemetry::Mark;
use gateway_core::telemetry::{Cause, Listed, Selection, Telemetry};
use lockd_fence::admission::Era;
use lockd_fence::set::VerifiedTicket;
use lockd_protocol::types::Token;
use tokio::sync::Mutex;
use tokio_postgres::config::{ChannelBinding, SslMode, SslNegotiation};
use tokio_postgres::error::SqlState;
use tokio_postgres::types::ToSql;
use tokio_postgres::{Client, Row};

use self::batches::Batches;
pub(crate) use self::calls::Call;
use self::links::{Link, Links, forsake, is_busy};
pub use self::values::{columns, get, lacks_password, server_error, signed};
use self::values::{ends_connection, mark};
use super::incarnation::{Backend, Incarnation};
use super::remembered::RememberedPasses;
use super::roster::{Roster, Stamp};
use crate::config::PostgresConfig;
use crate::wire::binding::AsItIs;
use crate::wire::bounded_stream::Bounded;
use crate::wire::upstream;

/// Session settings of the gateway's own connections. The fence's functions lock first and read
/// afterwards, which is correct only under READ COMMITTED. Marks need no synchronous commit: a
/// crash empties the unlogged tables, and then the lock service is asked.
const SETTINGS: &str = "-c default_transaction_isolation=read\\ committed \
    -c default_transaction_read_only=off -c synchronous_commit=off -c lock_timeout=5000 \
    -c statement_timeout=0 -c idle_in_transaction_session_timeout=0 -c jit=off \
    -c search_path=pg_catalog,pg_temp";

/// The search path of every login of the gateway's role. Unqualified names must not resolve to
/// objects that other roles can create.
const PATH: &str = "-c search_path=pg_catalog,pg_temp";

const ELSEWHERE: &str = "this session is on another server than the one that the gateway's own \
    connections reach; connect again";

/// Returns a row if the fence has a working pin, and a revision that this gateway serves on. The
/// `install` of an earlier release leaves the pin in place, but lowers the revision.
pub(crate) const FIND_PIN: &str = "
    select from pg_proc p join pg_namespace n on n.oid = p.pronamespace, pg_namespace f
     where n.nspname = 'fence_api' and p.proname = 'pin' and f.nspname = 'fence'
       and p.proowner = to_regrole('fence_owner') and p.prosecdef
       and has_schema_privilege('public', n.oid, 'usage')
       and has_function_privilege('public', p.oid, 'execute')
       and exists (select from pg_class c join pg_trigger g on g.tgrelid = c.oid
             where c.relnamespace = f.oid and c.relname = 'epoch' and g.tgname = 'keep_pinned'
               and g.tgenabled in ('A', 'O'))
       and exists (select from pg_proc r where r.pronamespace = f.oid and r.proname = 'is_guarded'
             and substring(r.prosrc from '-- revision ([0-9]{1,6})')::int >= 10)";

/// The server's description of a backend.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Identity {
    pub(crate) backend: Backend,
    /// Whether the backend's role may become a superuser.
    pub(crate) superuser: bool,
    /// Whether the backend is connected to the gateway's database.
    pub(crate) here: bool,
}

/// The pool of the gateway's own connections.
pub struct Admin {
    /// A predecessor's links, or else ones that are created on first use.
    links: OnceLock<Arc<Links>>,
    batches: Batches,
    pub(super) passes: RememberedPasses,
    roster: Arc<std::sync::Mutex<Roster>>,
    has_pin: AtomicBool,
    /// The server's connection limit, or 0 before the first connection.
    max_connections: Arc<AtomicUsize>,
    target: Target,
    config: PostgresConfig,
    telemetry: Arc<Telemetry>,
}

impl Admin {
    pub(crate) fn new(config: &PostgresConfig, target: Target, telemetry: Arc<Telemetry>) -> Admin {
        Admin {
            links: OnceLock::new(),
            batches: Batches::default(),
            passes: RememberedPasses::default(),
            roster: Arc::default(),
            has_pin: AtomicBool::new(false),
            max_connections: Arc::default(),
            target,
            config: config.clone(),
            telemetry,
        }
    }

    pub(crate) fn telemetry(&self) -> &Telemetry {
        &self.telemetry
    }

    pub(crate) fn max_connections(&self) -> Option<usize> {
        Some(self.max_connections.load(Ordering::Relaxed)).filter(|it| *it > 0)
    }

    /// Shares the roster of an earlier gateway instance, whose sessions continue.
    pub(crate) fn inherit(&mut self, earlier: &Admin) {
        if self.config.database == earlier.config.database {
            self.roster = Arc::clone(&earlier.roster);
        }
    }

    pub(super) fn roster(&self) -> MutexGuard<'_, Roster> {
        self.roster.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records the stamp at the end of a row, and returns the server that has answered.
    pub(super) fn note_stamp(&self, row: &Row) -> Result<Incarnation, CallError> {
        let at = row.len().saturating_sub(2);
        let (server, file) = (server_in(row, at)?, get(row, at + 1)?);
        self.roster().observe(Stamp { server, file });
        Ok(server)
    }

    /// Identifies the backend with this process ID on this server.
    pub(crate) async fn identify(
        &self,
        server: Incarnation,
        pid: i32,
    ) -> Result<Option<Identity>, CallError> {
        let row = self
            .row_on(Some(server), pid, Call::Identify, &[&pid])
            .await?;
        let Some(started) = get::<Option<SystemTime>>(&row, 0)? else {
            return Ok(None);
        };
        let port = get::<Option<i32>>(&row, 2)?.unwrap_or(-1);
        Ok(Some(Identity {
            backend: Backend {
                server,
                pid,
                started,
                port,
            },
            superuser: get(&row, 1)?,
            here: get::<Option<bool>>(&row, 3)?.unwrap_or(false),
        }))
    }

    /// Removes a session's tickets from the fence, if they were admitted under this sequence number
    /// or an earlier one.
    pub(crate) async fn unregister(
        &self,
        backend: Backend,
        registration: i64,
    ) -> Result<(), CallError> {
        let Backend { pid, started, .. } = backend;
        self.row_on(
            Some(backend.server),
            pid,
            Call::Unregister,
            &[&pid, &started, &registration],
        )
        .await
        .map(drop)
    }

    /// Removes a session's tickets from the fence after the client's connection has ended. Returns
    /// `false` if some remain, because their rows are locked.
    pub(crate) async fn forget(
        &self,
        backend: Backend,
        registration: i64,
    ) -> Result<bool, CallError> {
        let Backend { pid, started, .. } = backend;
        let row = self
            .row_on(
                Some(backend.server),
                pid,
                Call::Forget,
                &[&pid, &started, &registration],
            )
            .await?;
        get(&row, 0)
    }

    /// Begins an era, or returns the one that has begun. The fence answers 0 while it has more
    /// passes to delete, and the admission's timeout ends the repetitions.
    pub(super) async fn begin_era(&self, link: i32) -> Result<Era, CallError> {
        loop {
            let era = get(&self.row(link, Call::BeginEra, &[]).await?, 0)?;
            self.passes.clear();
            if era != 0 {
                return Ok(Era(era));
            }
        }
    }

    /// Whether any session may still write under a lower token of this lock.
    pub(crate) async fn is_behind(&self, presented: &VerifiedTicket) -> Result<bool, CallError> {
        let (lock, token) = (presented.lock.as_str(), signed(presented.token));
        let link = i32::try_from(presented.token.0 & 0xffff).unwrap_or(0);
        get(&self.row(link, Call::IsBehind, &[&lock, &token]).await?, 0)
    }

    /// Records the holders that a call of `fence.evict` has ended.
    pub(super) fn report_ended(&self, evicted: &Row) -> Result<(), CallError> {
        let ended = get::<Option<&str>>(evicted, 1)?.and_then(|it| it.parse().ok());
        let holders = get::<Option<&str>>(evicted, 2)?;
        self.telemetry.count_ended_connections(ended.unwrap_or(0));
        self.telemetry.ended_by_fence(holders.unwrap_or_default());
        Ok(())
    }

    /// Whether the fence has the pin. Asks each time until it has, so that an upgrade takes effect
    /// at once.
    pub(super) async fn has_pin(&self) -> Result<bool, CallError> {
        Ok(self.has_pin.load(Ordering::Relaxed) || self.find_pin().await?)
    }

    async fn find_pin(&self) -> Result<bool, CallError> {
        let has_pin = !self.rows(None, 0, Call::FindPin, &[]).await?.is_empty();
        self.has_pin.store(has_pin, Ordering::Relaxed);
        if !has_pin {
            self.passes.clear();
        }
        Ok(has_pin)
    }

    /// Whether the database has a guard rule of any gateway.
    pub(crate) async fn has_guards(&self, server: Option<Incarnation>) -> Result<bool, CallError> {
        get(&self.row_on(server, 0, Call::HasGuards, &[]).await?, 0)
    }

    /// Whether a backend has admitted tickets, and none of them is stale.
    pub(crate) async fn is_current(&self, backend: Backend) -> Result<bool, CallError> {
        let Backend { pid, started, .. } = backend;
        let row = self
            .row_on(
                Some(backend.server),
                pid,
                Call::IsCurrent,
                &[&pid, &started],
            )
            .await?;
        get(&row, 0)
    }

    /// Returns the marks, ordered by lock.
    ///
    /// # Errors
    /// [`CallError`] if the server cannot be asked.
    pub async fn marks(&self, most: i32) -> Result<Vec<Mark>, CallError> {
        let rows = self.rows(None, 0, Call::Marks, &[&most]).await?;
        rows.iter().map(mark).collect()
    }

    /// Returns the selected marks, in any order.
    pub(crate) async fn select(&self, selection: &Selection) -> Result<Vec<Mark>, CallError> {
        let rows = match selection {
            Selection::Named(locks) => {
                let locks: Vec<_> = locks.iter().map(|lock| lock.as_str()).collect();
                self.rows(None, 0, Call::NamedMarks, &[&locks]).await?
            }
            Selection::Newest(most) => {
                let most = i32::try_from(*most).unwrap_or(i32::MAX);
                self.rows(None, 0, Call::NewestMarks, &[&most]).await?
            }
        };
        rows.iter().map(mark).collect()
    }

    /// Returns the highest token that was ever admitted.
    ///
    /// # Errors
    /// [`CallError`] if the server cannot be asked.
    pub async fn highest(&self) -> Result<Token, CallError> {
        let highest = get::<i64>(&self.row(0, Call::Highest, &[]).await?, 0)?;
        Ok(Token(u64::try_from(highest).unwrap_or(0)))
    }

    /// Returns the refusals recorded in observe mode, most frequent first, each with the client's
    /// address.
    ///
    /// # Errors
    /// [`CallError`] if the server cannot be asked.
    pub async fn refusals(&self, most: i32) -> Result<Vec<(Listed, String)>, CallError> {
        let rows = self.rows(None, 0, Call::Refusals, &[&most]).await?;
        rows.iter()
            .map(|row| {
                let cause = Cause {
                    code: get(row, 0)?,
                    resource: get(row, 1)?,
                    lock: get(row, 2)?,
                    user: get(row, 3)?,
                    application: get(row, 4)?,
                    observed: true,
                };
                let (count, last) = (get::<i64>(row, 6)?, get::<i64>(row, 7)?);
                let listed = Listed {
                    message: String::new(),
                    cause,
                    count: u64::try_from(count).unwrap_or(0),
                    last: u64::try_from(last).unwrap_or(0),
                };
                Ok((listed, get(row, 5)?))
            })
            .collect()
    }

    /// Checks that the server is reachable and the fence is usable.
    ///
    /// # Errors
    /// [`CallError`] with the reason.
    pub async fn ping(&self) -> Result<(), CallError> {
        self.find_pin().await?;
        self.rows(None, 0, Call::Marks, &[&0_i32]).await.map(drop)
    }

    /// Calls a function that returns one row, over the connection assigned to this session.
    pub(crate) async fn row(
        &self,
        pid: i32,
        call: Call,
        parameters: &[&(dyn ToSql + Sync)],
    ) -> Result<Row, CallError> {
        self.row_on(None, pid, call, parameters).await
    }

    /// Calls a function as [`Admin::row`] does, and only on `server` if that is given.
    pub(crate) async fn row_on(
        &self,
        server: Option<Incarnation>,
        pid: i32,
        call: Call,
        parameters: &[&(dyn ToSql + Sync)],
    ) -> Result<Row, CallError> {
        last_row(self.rows(server, pid, call, parameters).await?)
    }

    /// Calls a function over the connection assigned to this session. A login outwaits a stall.
    async fn rows(
        &self,
        server: Option<Incarnation>,
        pid: i32,
        call: Call,
        parameters: &[&(dyn ToSql + Sync)],
    ) -> Result<Vec<Row>, CallError> {
        let link = self.link(pid, call)?;
        lingering::repeat(|| self.rows_over(link, server, call, parameters)).await
    }

    /// Calls a function over this link, reconnecting once.
    async fn rows_over(
        &self,
        link: &Mutex<Link>,
        server: Option<Incarnation>,
        call: Call,
        parameters: &[&(dyn ToSql + Sync)],
    ) -> Result<Vec<Row>, CallError> {
        let mut failure = CallError::Broken(String::new());
        for _ in 0..2 {
            let connected = self.connected(link).await?;
            if server.is_some_and(|server| server != connected.server) {
                // This connection reached another server than the session's. Reconnect, because DNS
                // or a load balancer may lead a new connection to the right one.
                forsake(link, &connected).await;
                failure = CallError::Unsupported(ELSEWHERE.into());
                continue;
            }
            let answer = connected.query(call, parameters);
            match tokio::time::timeout(ADMIN_CALL_TIMEOUT, answer).await {
                Ok(Ok(rows)) => return Ok(rows),
                Ok(Err(error)) if ends_connection(&error) => {
                    failure = CallError::Broken(error.to_string());
                    forsake(link, &connected).await;
                }
                // After `uninstall` and `install`, the connection belongs to a dropped role.
                Ok(Err(error)) if error.code() == Some(&SqlState::INSUFFICIENT_PRIVILEGE) => {
                    failure = server_error(&error);
                    forsake(link, &connected).await;
                }
                Ok(Err(error)) => return Err(server_error(&error)),
                Err(_) => {
                    forsake(link, &connected).await;
                    return Err(CallError::Timeout);
                }
            }
        }
        Err(failure)
    }

    /// Chooses the gateway's database connection for a call, by the kind of call and the pid of the
    /// session's backend.
    fn link(&self, pid: i32, call: Call) -> Result<&Mutex<Link>, CallError> {
        // Gateway instances share their links, so each index serves the same kind of call whatever
        // the value of `admin_connections` is.
        let (links, each) = (&self.links().all, ADMIN_CONNECTIONS_MAX);
        let own = pid.unsigned_abs() as usize % self.config.admin_connections.max(1);
        let place = match call {
            // Evictions of stale writers use separate connections because they are slow. They may
            // safely be repeated or arrive late, so they need not be ordered with a session's other
            // calls.
            Call::Evict => each + own,
            Call::AdmitMany => 2 * each,
            Call::MarksAfter | Call::RaiseHorizon | Call::RemoveMarks | Call::NewestMarks => {
                2 * each + 1
            }
            // Clients without a ticket need these calls too, and must not queue behind admissions.
            // Neither call changes the rows of a live backend, so their order does not matter.
            Call::Identify | Call::FindPin if links.get(own).is_some_and(is_busy) => 2 * each + 2,
            _ => own,
        };
        links.get(place).ok_or_else(|| {
            CallError::Broken(
                "the gateway has no connection of its own to the server; check `admin_connections`"
                    .into(),
            )
        })
    }
}

/// Builds the login settings of the gateway's own role.
pub(crate) fn driver_config(config: &PostgresConfig) -> tokio_postgres::Config {
    let mut driver_config = tokio_postgres::Config::new();
    driver_config
        .user(&config.user)
        .dbname(&config.database)
        .application_name("lockd gateway")
        .options(PATH)
        .channel_binding(config.channel_binding);
    let (file, at_start) = (config.password_file.as_deref(), config.password.as_deref());
    if let Some(password) = current_password(file, at_start) {
        driver_config.password(password);
    }
    driver_config
}

/// Connects and logs in. TLS is negotiated while dialling, before the driver sees the stream.
pub(crate) async fn connect(
    target: &Target,
    config: &tokio_postgres::Config,
) -> Result<Client, CallError> {
    let stream = upstream::dial(target).await?;
    let mut config = config.clone();
    config
        .ssl_mode(SslMode::Require)
        .ssl_negotiation(SslNegotiation::Direct);
    // Use channel binding only if required, because a proxy may terminate TLS on the way.
    if config.get_channel_binding() == ChannelBinding::Prefer {
        config.channel_binding(ChannelBinding::Disable);
    }
    let was_encrypted = upstream::is_encrypted(&stream);
    let mut connected = config.connect_raw(Bounded::new(stream), AsItIs).await;
    if connected.is_err()
        && let Some(stream) = upstream::redial(target, was_encrypted).await
    {
        // Of two failures, a missing line in `pg_hba.conf` is the less telling one.
        let no_line = SqlState::INVALID_AUTHORIZATION_SPECIFICATION;
        match config.connect_raw(Bounded::new(stream), AsItIs).await {
            Err(error) if error.code() == Some(&no_line) => {}
            second => connected = second,
        }
    }
    let (client, connection) = connected.map_err(|error| match server_error(&error) {
        CallError::Broken(reason) if gateway_core::net::tls::is_cause_of(&error) => {
            let address = target.address();
            CallError::Handshake { address, reason }
        }
        // The class 28 of error codes is "invalid authorization".
        CallError::Server(reply) if reply.code.starts_with("28") => {
            let hint = config.get_user().and_then(machine_role::refusal_hint);
            CallError::Server(reply).with_hint(hint)
        }
        // The driver's text does not say what to do.
        CallError::Broken(_) if lacks_password(&error) => CallError::Unreachable {
            address: target.address(),
            reason: "password missing; set PGPASSWORD for an administrator, or `password` in \
                         [postgres] for the gateway's own role"
                .into(),
            is_closed: false,
        },
        other => other,
    })?;
    gateway_core::net::authentications::record();
    tasks::spawn(async move {
        if let Err(error) = connection.await {
            let error = server_error(&error);
            tracing::warn!(
                %error,
                "one of the gateway's own connections to PostgreSQL ended with an error; the \
                 gateway connects again when it needs to"
            );
        }
    });
    Ok(client)
}

/// Reads a column that contains `incarnation::EXPRESSION`.
fn server_in(row: &Row, column: usize) -> Result<Incarnation, CallError> {
    Incarnation::parse(get(row, column)?).ok_or_else(|| {
        CallError::Broken(
            "cannot parse the start time that PostgreSQL reports, which the gateway needs to \
             detect restarts; check that [postgres] names a PostgreSQL server"
                .into(),
        )
    })
}

fn last_row(mut rows: Vec<Row>) -> Result<Row, CallError> {
    rows.pop().ok_or_else(|| {
        CallError::Failed("a function of the fence returned no row; run `gateway check`".into())
    })
}
