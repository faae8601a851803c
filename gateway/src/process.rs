//! A gateway process from its configuration: runtime, listeners, upstream, signals.
//!
//! On SIGHUP a new gateway, built from the current configuration, takes new clients; the old one
//! keeps its sessions until they end. `following` does the same for a new primary. `served` is the
//! interface to a gateway of any kind.

mod capacity;
pub(crate) mod cells;
mod checking;
pub(crate) mod error;
mod following;
pub(crate) mod in_use;
pub(crate) mod lock_service;
mod served;
pub(crate) mod server_certificates;
mod signals;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use lockd_runtime::status_socket::StatusSocket;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;

pub use self::checking::check;
use self::checking::{first_check, insist, recheck, watch_replicas};
pub use self::error::ServeError;
use self::following::{Following, pinned};
use self::served::{Served, make};
pub(crate) use self::signals::Ends;
use crate::backend::postgres::encryption;
use crate::config::{Config, Policy, Upstream};
use crate::limits::{RECHECK_PAUSE, RECHECK_TIMEOUT};
use crate::net::draining::Draining;
use crate::net::listen::{Address, Entrance, Listener, Serving};
use crate::net::phase::Phase;
use crate::net::topology::Choice;
use crate::net::upstream::CallError;
use crate::process::lock_service::Locks;
use crate::telemetry::certificates;
use crate::telemetry::endpoint;
use crate::telemetry::findings::Finding;
use crate::telemetry::readiness::Readiness;

/// Extra time after `drain_timeout` for sessions to finish closing.
const GRACE: Duration = Duration::from_secs(1);

/// Pause before retrying a failed accept, as when file descriptors run out.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// Serves with this configuration until SIGTERM or SIGINT.
///
/// Prints `listening on ADDR` to stdout when clients can connect.
///
/// # Errors
/// [`ServeError`] if the gateway cannot start.
pub fn serve(config: &Config) -> Result<(), ServeError> {
    lockd_runtime::open_files::raise_limit();
    // Idle threads sleep. Busy polling gains throughput only for a single client of a server with a
    // fast disk, at several times the CPU time.
    let mut runtime = if config.threads > 1 {
        tokio::runtime::Builder::new_multi_thread()
    } else {
        tokio::runtime::Builder::new_current_thread()
    };
    runtime
        .worker_threads(config.threads)
        .enable_all()
        .build()?
        .block_on(run(config))
}

async fn run(config: &Config) -> Result<(), ServeError> {
    // Install the signal handlers before announcing the address, so that an early signal is not
    // lost.
    let mut ends = Ends::new()?;
    let (address, mut server) = Server::bind(config, None).await?;
    announce(&address)?;
    tokio::select! {
        () = server.serve() => {}
        () = ends.next() => {}
    }
    tokio::select! {
        () = server.drain() => {}
        () = ends.next() => tracing::warn!("received a second signal: closing the open sessions"),
    }
    tracing::info!("the gateway has stopped after a signal");
    Ok(())
}

/// Starts listening, and returns the bound address and the future that serves.
///
/// # Errors
/// [`ServeError`] if the gateway cannot start.
pub async fn bind(config: &Config) -> Result<(Address, Serving), ServeError> {
    bind_behind(config, None).await
}

/// Like [`bind`], but names the status socket after the `forwarder` to which clients connect.
pub(crate) async fn bind_behind(
    config: &Config,
    forwarder: Option<SocketAddr>,
) -> Result<(Address, Serving), ServeError> {
    let (address, mut server) = Server::bind(config, forwarder).await?;
    Ok((address, Box::pin(async move { server.serve().await })))
}

/// The listening gateway, and its predecessors that still have sessions.
struct Server {
    config: Config,
    locks: Locks,
    cells: Arc<cells::Recorder>,
    /// The listener for clients, or `None` once new clients are refused.
    listener: Option<Listener>,
    /// Whether the listening socket was inherited from the service manager, which keeps it open.
    is_inherited: bool,
    /// An inherited listening socket during a drain. It cannot be closed, so new clients are
    /// accepted on it and disconnected.
    refusing: Option<Listener>,
    draining: Arc<Draining>,
    metrics: Option<Listener>,
    settings: in_use::Settings,
    /// The status sockets, for as long as this process has its address.
    status: Vec<Arc<StatusSocket>>,
    /// The tasks that answer on the status sockets.
    reporting: JoinSet<()>,
    gateway: Arc<dyn Served>,
    /// Tracks the current primary. `None` for a kind of server that does not fail over.
    following: Option<Following>,
    /// The life cycle state of each gateway instance that still has sessions, the newest last.
    phases: Vec<watch::Sender<Phase>>,
    /// One task for each gateway that has sessions.
    serving: JoinSet<()>,
    /// Background tasks of the newest gateway.
    beside: JoinSet<()>,
}

impl Server {
    async fn bind(
        config: &Config,
        forwarder: Option<SocketAddr>,
    ) -> Result<(Address, Server), ServeError> {
        insist(crate::telemetry::advice::findings(config))?;
        let locks = Locks::new(&config.locks)?;
        let following = Following::new(config, None).await;
        let at_primary = pinned(config, following.as_ref());
        // If there is no single primary yet, postpone the check of the fence until there is one.
        let waits = matches!(
            following.as_ref().map(Following::choice),
            Some(Choice::Standbys(_) | Choice::Several(_))
        );
        // Check the fence before serving: a guard rule that the server does not enforce would be
        // worse than no rule.
        let known = match waits {
            true => Vec::new(),
            false => first_check(config, &at_primary.upstream).await?,
        };
        let gateway = make(&at_primary, &locks)?;
        if !waits && !config.upstream.fences_only_tickets() {
            gateway.ping().await?;
        }
        if let Some(note) = Box::pin(encryption::channel_binding(&at_primary)).await {
            tracing::warn!(remedy = note.remedy, "{}", note.what);
        }
        let cells = cells::Recorder::new(config);
        if !waits {
            cells.look(&at_primary.upstream).await;
        }
        let inherited = Listener::inherited()?;
        let is_inherited = inherited.is_some();
        let listener = match inherited {
            Some(listener) => listener,
            None => listen(&config.listen, config.socket_mode).await?,
        };
        let address = listener.address()?;
        let metrics = match &config.metrics {
            Some(address) => Some(listen(address, config.socket_mode).await?),
            None => None,
        };
        if let Some(metrics) = &metrics {
            let bound = metrics.address()?;
            tracing::info!(%bound, "metrics can be read at /metrics");
        }
        if let Some(health) = gateway.health() {
            health.begin(known.clone());
            // This update only sets the metrics. The findings are already recorded, so they are not
            // logged again.
            health.update(known, gateway.telemetry());
        }
        let port = match &listener {
            Listener::Tcp(listener) => Some(forwarder.unwrap_or(listener.local_addr()?)),
            Listener::Unix(_) => None,
        };
        let status = [
            port.and_then(StatusSocket::new),
            config.file.as_deref().and_then(StatusSocket::of_file),
        ];
        let mut server = Server {
            config: config.clone(),
            locks,
            cells,
            listener: Some(listener),
            is_inherited,
            refusing: None,
            draining: Arc::default(),
            metrics,
            settings: in_use::Settings::new(config, &address),
            status: status.into_iter().flatten().map(Arc::new).collect(),
            reporting: JoinSet::new(),
            gateway,
            following,
            phases: Vec::new(),
            serving: JoinSet::new(),
            beside: JoinSet::new(),
        };
        server.follow().await;
        server.begin();
        Ok((address, server))
    }

    /// Starts the newest gateway and its background tasks.
    fn begin(&mut self) {
        let telemetry = self.gateway.telemetry();
        telemetry.set_capacity(capacity::of(&self.config));
        let (phase, phases) = watch::channel(Phase::Serving);
        if let Some(listener) = self.listener.clone() {
            let serving = Arc::clone(&self.gateway).serve(Entrance {
                listener,
                phases,
                phase: phase.clone(),
                proxies: self.config.proxy_protocol_from.clone(),
            });
            self.serving.spawn(serving);
            self.phases.push(phase);
        }

        self.beside = JoinSet::new();
        let follows = self.config.upstream.is_eager();
        self.gateway.telemetry().presented.set_eager(follows);
        if let Some(cell) = self.locks.followed.clone().filter(|_| follows) {
            self.beside.spawn(Arc::clone(&self.gateway).follow(cell));
        }
        if let Some(cell) = self.locks.followed.clone() {
            self.beside.spawn(cell.watch_addresses());
        }
        if let Some(health) = self.gateway.health().cloned() {
            let (all, telemetry) = (self.config.upstream.clone(), self.gateway.telemetry());
            let replicas = watch_replicas(all, Arc::clone(&health), Arc::clone(telemetry));
            self.beside.spawn(replicas);
            let upstream = pinned(&self.config, self.following.as_ref()).upstream;
            self.beside
                .spawn(Arc::clone(&self.cells).run(upstream, health));
        }
        let presented = Arc::clone(self.gateway.telemetry());
        let own = certificates::watch(self.config.clone(), Arc::clone(&presented));
        self.beside.spawn(own);
        let of_servers = server_certificates::watch(self.config.clone(), Arc::clone(&presented));
        self.beside.spawn(of_servers);
        self.beside
            .spawn(async move { presented.keep_logging().await });
        self.begin_monitoring();
    }

    /// Starts the newest gateway's probes, its monitoring pages and its status socket. Without
    /// `metrics`, it probes only the services that a fenced login needs.
    fn begin_monitoring(&mut self) {
        let gateway = Arc::clone(&self.gateway);
        let readiness = Readiness::new(gateway, Arc::clone(&self.draining));
        let has_database = !matches!(self.config.upstream, Upstream::Http(_) | Upstream::Store(_));
        if self.metrics.is_some() || has_database {
            self.beside.spawn(Arc::clone(&readiness).watch_server());
        }
        if self.metrics.is_some() || (has_database && self.locks.followed.is_some()) {
            let cell = Arc::clone(&self.locks.cell);
            self.beside.spawn(Arc::clone(&readiness).watch_cell(cell));
        }
        if let Some(metrics) = self.metrics.clone() {
            let pages = endpoint::serve(metrics, Arc::clone(&readiness));
            self.beside.spawn(pages);
        }
        self.reporting = JoinSet::new();
        let settings = self.settings.serving(&self.config.upstream);
        for socket in self.status.iter().map(Arc::clone) {
            let (readiness, settings) = (Arc::clone(&readiness), settings.clone());
            let status = move || readiness.status(settings.borrow().clone());
            let answering = async move { socket.serve(status).await };
            self.reporting.spawn(answering);
        }
    }

    /// Serves until the future is dropped.
    async fn serve(&mut self) {
        let mut hangups = signals::hangups();
        let mut last_look = Instant::now();
        loop {
            let health = self.gateway.health();
            let next_look = last_look + health.map_or(RECHECK_PAUSE, |it| it.recheck_pause());
            let hangup = async {
                match &mut hangups {
                    Some(hangups) => hangups.recv().await,
                    None => std::future::pending().await,
                }
            };
            let mut is_reload = false;
            let is_checked = tokio::select! {
                () = tokio::time::sleep_until(next_look) => false,
                () = self.has_to_follow() => {
                    self.follow().await;
                    true
                }
                _ = hangup => {
                    is_reload = true;
                    self.renew().await
                }
                () = self.draining.due() => {
                    self.close();
                    false
                }
                () = self.left() => false,
                () = turn_away(self.refusing.as_ref()) => false,
            };
            if !is_checked {
                // Abandon the check of the fence if the primary changes, so that an unresponsive
                // server does not delay the switch.
                let changed = Following::changed(self.following.as_ref());
                tokio::select! {
                    () = self.look_again() => last_look = Instant::now(),
                    () = changed => {}
                }
            }
            if is_reload {
                self.settings.record_reload(&self.config, &self.locks);
            }
            self.phases.retain(|phase| !phase.is_closed());
            while self.serving.try_join_next().is_some() {}
            if self.listener.is_none() && self.phases.is_empty() {
                // No sessions are left after the drain, so stop all tasks. That lets another
                // gateway become the active one.
                self.serving.abort_all();
            }
        }
    }

    /// Refuses new clients. Open sessions continue.
    fn close(&mut self) {
        let listener = self.listener.take();
        self.refusing = listener.filter(|_| self.is_inherited);
        if !self.is_inherited {
            // Another gateway may take the port now, and this one must not answer in its name.
            self.status.clear();
            self.reporting.abort_all();
        }
        let phase = match self.config.upstream {
            // Stop an HTTP gateway instead of waiting for its connections to close: some clients
            // keep them open forever.
            Upstream::Http(_) | Upstream::Store(_) => self.stopping(),
            _ => Phase::Replaced,
        };
        self.tell(phase);
        self.draining.close();
        tracing::info!("draining: new clients are refused");
    }

    /// Once new clients are refused: waits until the newest gateway has no session left.
    async fn left(&self) {
        match self.phases.last().filter(|_| self.listener.is_none()) {
            Some(phase) => phase.closed().await,
            None => std::future::pending().await,
        }
    }

    /// Moves the newest gateway to this life cycle state. `Stopping` also applies to all its
    /// predecessors.
    fn tell(&self, phase: Phase) {
        let ends = matches!(phase, Phase::Stopping(_));
        let affected = if ends { self.phases.len() } else { 1 };
        for gateway in self.phases.iter().rev().take(affected) {
            gateway.send_replace(phase);
        }
    }

    /// Hands new clients to the gateway `next`, and moves its predecessor to the life cycle state
    /// `previous`.
    fn replace(&mut self, next: Arc<dyn Served>, previous: Phase) {
        self.tell(previous);
        self.gateway = next;
        self.begin();
    }

    /// Checks that the fence still holds, for backends whose fence can be changed from outside.
    async fn look_again(&mut self) {
        let has_no_primary = self
            .gateway
            .primary()
            .is_some_and(|it| it.absence().is_some());
        let Some(health) = self.gateway.health().filter(|_| !has_no_primary) else {
            return;
        };
        let upstream = pinned(&self.config, self.following.as_ref()).upstream;
        let found = tokio::time::timeout(RECHECK_TIMEOUT, recheck(&upstream)).await;
        let found = found.unwrap_or_else(|_| Err(CallError::Timeout.into()));
        match &found {
            Err(ServeError::Upstream(error)) => health.note_connection(Some(error)),
            _ => health.note_connection(encryption::reach_pooler(&upstream).await.err().as_ref()),
        }
        let failure = found.as_ref().err().map(ToString::to_string);
        health.note_check(failure, self.gateway.telemetry());
        // Keep the last findings: a refused login or a full server says nothing about the fence.
        let Ok(found) = found else { return };
        // If the fence seems not to hold, reload the configuration first: an operator may have
        // changed the guard rules and the fence together.
        let is_open = self.config.policy == Policy::Require && found.iter().any(|it| it.opens);
        if !(is_open && self.renew().await) {
            self.take_findings(found);
        }
    }

    fn take_findings(&self, mut found: Vec<Finding>) {
        for finding in &mut found {
            finding.opens &= self.config.policy == Policy::Require;
        }
        if let Some(health) = self.gateway.health() {
            health.update(found, self.gateway.telemetry());
        }
    }

    /// Reloads the configuration. Returns whether it has changed and is in use now.
    async fn renew(&mut self) -> bool {
        let Some(file) = &self.config.file else {
            return false;
        };
        let config = match Config::load(file) {
            Ok(config) if self.config.is_equivalent(&config) => return false,
            Ok(config) => config,
            Err(error) => {
                tracing::error!(
                    %error,
                    "cannot reload: the configuration stays as it was; correct the error, and \
                     reload again"
                );
                return false;
            }
        };
        if let Some(setting) = self.config.blocking_change(&config) {
            tracing::warn!(
                "{setting} has changed, so the configuration was not reloaded: restart the gateway \
                 to use it"
            );
            return false;
        }
        for setting in self.config.lasting_changes(&config) {
            tracing::warn!("{setting} has changed: restart the gateway to use it");
        }
        let following = Following::new(&config, Some(self)).await;
        let at_primary = pinned(&config, following.as_ref());
        let found = tokio::time::timeout(RECHECK_TIMEOUT, check(&at_primary.upstream)).await;
        let found = match found.map(|found| found.and_then(insist)) {
            Ok(Ok(found)) => found,
            Ok(Err(error)) => {
                tracing::error!(
                    %error,
                    "cannot reload: the configuration stays as it was; correct the error, and \
                     reload again"
                );
                return false;
            }
            Err(_) => {
                tracing::error!(
                    "cannot reload, because the server does not answer: the configuration stays as \
                     it was; reload again when the server is back"
                );
                return false;
            }
        };
        let next = match self.gateway.successor(&at_primary) {
            Some(Ok(next)) => next,
            Some(Err(error)) => {
                tracing::error!(
                    %error,
                    "cannot reload: the configuration stays as it was; correct the error, and \
                     reload again"
                );
                return false;
            }
            None => {
                tracing::warn!(
                    "the reloaded configuration names another kind of database: restart the \
                     gateway to use it"
                );
                return false;
            }
        };
        let previous = match &config.upstream {
            // End the old Redis sessions, because their permissions derive from the guard rules
            // that they began with.
            Upstream::Redis(_) => self.stopping(),
            // Close the old gateway's HTTP connections, so that each client's next request reaches
            // the new gateway.
            Upstream::Http(_) | Upstream::Store(_) => self.stopping(),
            // End the sessions on the previous server, because its fence is not checked any more.
            server if !self.has_fence_of(server, following.as_ref()) => self.stopping(),
            _ => Phase::Replaced,
        };
        (self.config, self.following) = (config, following);
        self.replace(next, previous);
        self.take_findings(found);
        tracing::info!("read the configuration again: new sessions follow it");
        self.follow().await;
        true
    }

    /// Returns whether another configuration leads to the database that is served now.
    fn has_fence_of(&self, other: &Upstream, following: Option<&Following>) -> bool {
        let (own, other) = (self.config.upstream.place(), other.place());
        match (&self.following, following) {
            (Some(current), Some(next)) => {
                let [own, other] = [own, other].map(|it| it.map(|(_, _, database)| database));
                current.incarnation() == next.incarnation() && own == other
            }
            _ => own == other,
        }
    }

    fn stopping(&self) -> Phase {
        Phase::Stopping(Instant::now() + self.config.drain_timeout)
    }

    /// Takes no more clients, and waits until each session has ended its transaction.
    async fn drain(self) {
        let stopping = self.stopping();
        let Server {
            config,
            gateway,
            phases,
            serving: _serving,
            listener,
            metrics,
            status,
            reporting,
            beside,
            cells,
            ..
        } = self;
        // Close the listeners, so that another gateway can bind their addresses.
        drop((listener, metrics, status, reporting, beside));
        for phase in &phases {
            phase.send_replace(stopping);
        }
        let all = async {
            for phase in &phases {
                phase.closed().await;
            }
        };
        // Sessions that are still open after this timeout are cut off when the process exits.
        let limit = config.drain_timeout + GRACE;
        if tokio::time::timeout(limit, all).await.is_err() {
            let sessions = gateway.telemetry().metrics.connections.get();
            tracing::warn!(
                sessions,
                "`drain_timeout` has passed: closing the open sessions"
            );
        } else if tokio::time::timeout(GRACE, cells.finish()).await.is_err() {
            tracing::debug!("stopping before the fence has listed this gateway's cells");
        }
    }
}

/// Closes the connections of new clients, which would wait for an answer otherwise.
async fn turn_away(listener: Option<&Listener>) {
    let Some(listener) = listener else {
        return std::future::pending().await;
    };
    loop {
        if listener.accept().await.is_err() {
            tokio::time::sleep(ACCEPT_PAUSE).await;
        }
    }
}

async fn listen(address: &Address, mode: u32) -> Result<Listener, ServeError> {
    let listener = Listener::bind(address, mode).await;
    listener.map_err(|source| ServeError::Listen {
        address: address.clone(),
        source,
    })
}

fn announce(address: &Address) -> std::io::Result<()> {
    use std::io::Write;
    let mut out = std::io::stdout().lock();
    writeln!(out, "listening on {address}")?;
    out.flush()?;
    lockd_runtime::supervisor::notify_ready();
    Ok(())
}
