//! Opens, replaces and closes the gateway's own connections. Before a link uses another connection,
//! it ends the backend of its previous one, so that no call in flight can take effect later.
//!
//! While new connections hang, or the server refuses them because it is full or the password has
//! changed, a link borrows the connection of another one. Calls are pipelined, so they stay in
//! order there too.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use gateway_core::limits::{
    ADMIN_CALL_TIMEOUT, ADMIN_CONNECTIONS_MAX, BORROW_AFTER, HOSTS_MAX, RECONNECT_PAUSE,
};
use gateway_core::net::pool::Retention;
use gateway_core::net::tasks::SpawnBoxed as _;
use gateway_core::net::upstream::CallError;
use tokio::sync::{Mutex, OnceCell};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tokio_postgres::types::ToSql;
use tokio_postgres::{Client, Row, Statement};

use super::{
    Admin, Backend, Call, SETTINGS, connect, driver_config, get, last_row, server_error, server_in,
};
use crate::config::PostgresConfig;
use crate::fence::incarnation::{self, Incarnation};

/// The round trips in which a link's callers must leave a borrowed connection: one to prepare a
/// statement, one to run it, one to notice the answer, and one that finds the connection unused.
const DRAIN_ROUNDS_MAX: usize = 4;

/// The links to one server. `Admin::link` chooses one for each call.
pub(super) struct Links {
    pub(super) all: Vec<Mutex<Link>>,
    lenders: Lenders,
}

impl Default for Links {
    fn default() -> Links {
        Links {
            all: Vec::from_iter((0..2 * ADMIN_CONNECTIONS_MAX + 3).map(|_| Mutex::default())),
            lenders: Lenders::default(),
        }
    }
}

/// Holds one of the gateway's own connections to the server, which is opened on demand.
#[derive(Default)]
pub(super) struct Link {
    connected: Option<Arc<Connected>>,
    /// Backends of earlier connections that may still be alive, at most one for each server.
    pub(super) previous: Vec<Backend>,
    /// Set while the connection is borrowed: the time of the next attempt to open one.
    reopens_at: Option<Instant>,
    /// The attempt to replace a borrowed connection.
    opening: Option<Opening>,
    /// The time at which a caller last asked for the connection.
    used_at: Option<Instant>,
}

/// One link's use of a connection.
pub(super) struct Connected {
    pub(super) client: Arc<Client>,
    /// The statements that call the fence's functions. Each is prepared on first use.
    statements: [OnceCell<Statement>; Call::COUNT],
    pub(super) server: Incarnation,
}

/// The open connections of all links, with their backends.
#[derive(Clone, Default)]
struct Lenders(Arc<std::sync::Mutex<Vec<Lender>>>);

type Lender = (Weak<Client>, Backend);

impl Lenders {
    fn open(&self) -> MutexGuard<'_, Vec<Lender>> {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|(client, _)| client.upgrade().is_some_and(|it| !it.is_closed()));
        all
    }

    fn lend(&self) -> Option<(Connected, Backend)> {
        let (client, backend) = self.open().first().cloned()?;
        Some((Connected::new(client.upgrade()?, backend.server), backend))
    }

    /// Gives a new connection its time, and then lends one that answers. After a network failure,
    /// the open connections may be the ones that hang.
    async fn lend_later(&self) -> (Connected, Backend) {
        loop {
            sleep(BORROW_AFTER).await;
            if let Some(lent) = self.lend()
                && lent.0.client.batch_execute("").await.is_ok()
            {
                return lent;
            }
        }
    }
}

impl Admin {
    /// Uses the links of an earlier gateway instance, if it logs in alike.
    pub(crate) fn share_connections(&self, earlier: &Admin) {
        if logs_in_alike(&self.config, &earlier.config) {
            self.links.get_or_init(|| Arc::clone(earlier.links()));
            let most = earlier.max_connections.load(Ordering::Relaxed);
            self.max_connections.fetch_max(most, Ordering::Relaxed);
        }
    }

    /// Closes idle connections. The `newest` gateway instance keeps one, which all its links can
    /// borrow while the server is full.
    pub(crate) async fn close_idle(&self, newest: &Admin) {
        let retention = Retention::RESERVE.if_current(Arc::ptr_eq(self.links(), newest.links()));
        // Only a link's next call would adopt a connection that has opened late.
        for mut link in self.links().all.iter().filter_map(|it| it.try_lock().ok()) {
            if link
                .used_at
                .is_some_and(|at| at.elapsed() >= retention.idle_max)
            {
                link.opening = None;
            }
        }
        let is_open = |link: &&Mutex<Link>| {
            let link = link.try_lock();
            link.is_ok_and(|link| link.connected.iter().any(|it| !it.client.is_closed()))
        };
        let open = Vec::from_iter(self.links().all.iter().filter(is_open));
        for link in open.into_iter().skip(retention.reserve) {
            close_if_idle(link, retention.idle_max).await;
        }
    }

    pub(super) fn links(&self) -> &Arc<Links> {
        self.links.get_or_init(Arc::default)
    }

    /// Returns a link's connection, and opens or borrows one if it has none.
    pub(super) async fn connected(&self, link: &Mutex<Link>) -> Result<Arc<Connected>, CallError> {
        let mut link = link.lock().await;
        link.used_at = Some(Instant::now());
        link.connected.take_if(|it| it.client.is_closed());
        if link.connected.is_some() && link.reopens_at.is_some_and(|at| at <= Instant::now()) {
            Box::pin(self.stop_borrowing(&mut link)).await;
        }
        if let Some(connected) = &link.connected {
            return Ok(Arc::clone(connected));
        }
        link.opening = None;
        let (mut opening, lenders) = (self.start_opening(), &self.links().lenders);
        let connecting = async {
            let (opened, reopens_at) = tokio::select! {
                biased;
                opened = opening.finish() => match opened {
                    Ok(opened) => (opened, None),
                    Err(error) => {
                        let retry_at = Instant::now() + RECONNECT_PAUSE;
                        (lenders.lend().ok_or(error)?, Some(retry_at))
                    }
                },
                borrowed = lenders.lend_later() => (borrowed, Some(Instant::now())),
            };
            retire(&opened, &link.previous).await?;
            Ok::<_, CallError>((opened, reopens_at))
        };
        let connected = timeout(ADMIN_CALL_TIMEOUT, Box::pin(connecting)).await;
        let (opened, reopens_at) = connected.map_err(|_| CallError::Timeout)??;
        link.reopens_at = reopens_at;
        link.opening = Some(opening).filter(Opening::is_pending);
        Ok(link.adopt(opened))
    }

    /// Replaces a borrowed connection once a new one is open, and no call of this link can still
    /// take effect on the borrowed one. Never waits for the new one, which may hang.
    async fn stop_borrowing(&self, link: &mut Link) {
        let opening = link.opening.get_or_insert_with(|| self.start_opening());
        let Some(opened) = opening.outcome() else {
            return;
        };
        link.opening = None;
        link.reopens_at = Some(Instant::now() + RECONNECT_PAUSE);
        if let (Ok(opened), Some(borrowed)) = (opened, &link.connected)
            && opened.0.server == borrowed.server
            && timeout(ADMIN_CALL_TIMEOUT, drain(borrowed)).await == Ok(true)
            && !opened.0.client.is_closed()
        {
            link.reopens_at = None;
            link.adopt(opened);
        }
    }

    fn start_opening(&self) -> Opening {
        let (target, mut config) = (self.target.clone(), driver_config(&self.config));
        config.options(SETTINGS);
        let lenders = self.links().lenders.clone();
        let max_connections = Arc::clone(&self.max_connections);
        let opening = async move {
            let client = connect(&target, &config).await?;
            let (connected, backend) = identify(client, &max_connections).await?;
            let lender = (Arc::downgrade(&connected.client), backend);
            lenders.open().push(lender);
            Ok((connected, backend))
        };
        let mut task = JoinSet::new();
        task.spawn_boxed(async {
            let opened = timeout(ADMIN_CALL_TIMEOUT, opening).await;
            opened.unwrap_or(Err(CallError::Timeout))
        });
        Opening(task)
    }
}

/// An attempt to open a connection. It runs in the background until this value is dropped.
struct Opening(JoinSet<Result<(Connected, Backend), CallError>>);

impl Opening {
    async fn finish(&mut self) -> Result<(Connected, Backend), CallError> {
        let joined = self.0.join_next().await.and_then(Result::ok);
        joined.unwrap_or(Err(CallError::Timeout))
    }

    /// Takes the result, if the attempt has ended.
    fn outcome(&mut self) -> Option<Result<(Connected, Backend), CallError>> {
        Some(self.0.try_join_next()?.unwrap_or(Err(CallError::Timeout)))
    }

    /// Whether the result has not been taken yet.
    fn is_pending(&self) -> bool {
        !self.0.is_empty()
    }
}

/// Finds a new connection's backend, and stores the server's connection limit.
async fn identify(
    client: Client,
    max_connections: &AtomicUsize,
) -> Result<(Connected, Backend), CallError> {
    let own = format!(
        "select pg_backend_pid(), {}, current_setting('max_connections')::int",
        incarnation::EXPRESSION
    );
    let own = client.query_one(&own, &[]).await;
    let own = own.map_err(|error| server_error(&error))?;
    let most = usize::try_from(get::<i32>(&own, 2)?).unwrap_or(0);
    max_connections.store(most, Ordering::Relaxed);
    let server = server_in(&own, 1)?;
    let connected = Connected::new(Arc::new(client), server);
    let pid: i32 = get(&own, 0)?;
    let identity = connected.ask(Call::Identify, &[&pid]).await?;
    let backend = Backend {
        server,
        pid,
        started: get(&identity, 0)?,
        port: get::<Option<i32>>(&identity, 2)?.unwrap_or(-1),
    };
    Ok((connected, backend))
}

/// Waits for the end of a link's calls on a connection, and returns whether none can follow. The
/// caller must hold the link, so that no further call begins.
async fn drain(connected: &Arc<Connected>) -> bool {
    for _ in 0..DRAIN_ROUNDS_MAX {
        // The answer to an empty query follows the answers to all earlier calls. A caller that
        // still has the connection may send another one.
        let is_unused = Arc::strong_count(connected) == 1;
        let is_answered = connected.client.batch_execute("").await.is_ok();
        if is_unused || !is_answered {
            return is_answered;
        }
    }
    false
}

impl Link {
    fn adopt(&mut self, (connected, backend): (Connected, Backend)) -> Arc<Connected> {
        self.previous.retain(|it| it.server != backend.server);
        self.previous.insert(0, backend);
        self.previous.truncate(HOSTS_MAX);
        Arc::clone(self.connected.insert(Arc::new(connected)))
    }
}

impl Connected {
    fn new(client: Arc<Client>, server: Incarnation) -> Connected {
        Connected {
            client,
            statements: Default::default(),
            server,
        }
    }

    pub(super) async fn query(
        &self,
        call: Call,
        parameters: &[&(dyn ToSql + Sync)],
    ) -> Result<Vec<Row>, tokio_postgres::Error> {
        let prepare = || async move { self.client.prepare(&call.sql()).await };
        let statement = self.statements[call as usize].get_or_try_init(prepare);
        self.client.query(statement.await?, parameters).await
    }

    async fn ask(&self, call: Call, parameters: &[&(dyn ToSql + Sync)]) -> Result<Row, CallError> {
        let rows = self.query(call, parameters).await;
        last_row(rows.map_err(|error| server_error(&error))?)
    }
}

/// Whether two configurations have the same address, role and TLS. The password may differ, because
/// it does not affect an open connection. Another role must not inherit a link, because
/// `fence.retire` ends only the backends of its caller's role.
fn logs_in_alike(one: &PostgresConfig, other: &PostgresConfig) -> bool {
    (one.endpoints(), &one.database, &one.user) == (other.endpoints(), &other.database, &other.user)
        && (one.tls, &one.ca, &one.identity) == (other.tls, &other.ca, &other.identity)
        && one.channel_binding == other.channel_binding
}

/// Takes a connection out of use if no caller has asked for it for this long.
async fn close_if_idle(link: &Mutex<Link>, idle_max: Duration) {
    let idle = link.try_lock().ok().and_then(|link| {
        let used_at = link.used_at.filter(|at| at.elapsed() >= idle_max)?;
        let unused = link
            .connected
            .as_ref()
            .filter(|it| Arc::strong_count(it) == 1)?;
        Some((Arc::clone(unused), used_at))
    });
    let Some((connected, used_at)) = idle else {
        return;
    };
    // A cancelled call may still be in flight. Once an empty query is answered, none is, and the
    // next connection need not end this backend, which another link may have borrowed.
    let answer = timeout(ADMIN_CALL_TIMEOUT, connected.client.batch_execute("")).await;
    let mut link = link.lock().await;
    if link.used_at == Some(used_at) {
        (link.connected, link.reopens_at) = (None, None);
        if let Ok(Ok(())) = answer {
            link.previous.retain(|it| it.server != connected.server);
        }
    }
}

/// Ensures that no call of a link's previous connection to this server can still take effect.
async fn retire(
    (connected, backend): &(Connected, Backend),
    previous: &[Backend],
) -> Result<(), CallError> {
    let Some(earlier) = previous.iter().find(|it| it.server == backend.server) else {
        return Ok(());
    };
    if earlier == backend {
        // The link has borrowed its previous connection back, so it waits for the calls there.
        let answered = connected.client.batch_execute("").await;
        return answered.map_err(|error| server_error(&error));
    }
    let Backend { pid, started, .. } = earlier;
    match get(&connected.ask(Call::Retire, &[pid, started]).await?, 0)? {
        true => Ok(()),
        false => Err(CallError::StillRunning {
            connection: format!("(backend {pid})"),
            statement: format!("pg_terminate_backend({pid})"),
        }),
    }
}

/// Whether a link is connecting, or has a call in flight.
pub(super) fn is_busy(link: &Mutex<Link>) -> bool {
    let Ok(link) = link.try_lock() else {
        return true;
    };
    link.connected
        .as_ref()
        .is_some_and(|it| Arc::strong_count(it) > 1)
}

/// Takes a connection out of use, unless another task has already replaced it.
pub(super) async fn forsake(link: &Mutex<Link>, used: &Arc<Connected>) {
    let mut link = link.lock().await;
    link.connected.take_if(|current| Arc::ptr_eq(current, used));
}
