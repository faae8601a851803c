//! A gateway process from its configuration: runtime, listeners, upstream, signals.
//!
//! On SIGHUP a new gateway, built from the current configuration, takes new clients; the old one
//! keeps its sessions until they end (`reloading`). `following` does the same for a new primary,
//! and `rechecking` repeats the check of the fence. A check can take minutes, so the event loop
//! polls the checks of all three beside its other events. `served` is the interface to a gateway of
//! any kind.

mod capacity;
pub mod cells;
mod checking;
pub(crate) mod error;
mod following;
pub mod in_use;
pub mod lock_service;
mod pending;
mod rechecking;
mod reloading;
pub mod served;
pub mod server_certificates;
mod signals;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use lockd_runtime::status_socket::StatusSocket;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;

pub use self::checking::check;
use self::checking::{first_check, insist, watch_replicas};
pub use self::error::ServeError;
use self::following::{Following, Switch, pinned};
use self::pending::{Pending, sleep_until};
use self::rechecking::Rechecks;
use self::reloading::Reloads;
use self::served::Served;
pub use self::server_certificates::Unverified;
pub use self::signals::Ends;
use crate::config::Config;
use crate::net::draining::Draining;
use crate::net::listen::{Address, Entrance, Listener, Serving};
use crate::net::phase::Phase;
use crate::net::tasks::SpawnBoxed as _;
use crate::net::topology::Choice;
use crate::process::lock_service::Locks;
use crate::telemetry::advice;
use crate::telemetry::certificates;
use crate::telemetry::endpoint;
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
pub async fn bind_behind(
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
    /// The address that clients connect to, which no reload changes.
    address: Address,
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
    /// The check of a new primary, which serves no client until the check has ended.
    switch: Pending<Switch>,
    rechecks: Rechecks,
    reloads: Reloads,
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
        insist(advice::findings(config))?;
        advice::log_implied_timeout(config);
        let locks = Locks::new(&config.locks)?;
        server_certificates::require_verified(config).await?;
        let mut following = Following::probe(config, None).await;
        let choice = following.as_ref().map(Following::choice);
        if config.upstream.serves_without_account()
            && matches!(choice, Some(Choice::Unreachable(_)))
        {
            // A stall can end during the check. Without a second probe, the gateway would then
            // assume that it has no account: it would be ready, but refuse the first tickets.
            first_check(config, &config.upstream).await?;
            following = Following::probe(config, None).await;
        }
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
        let gateway = at_primary.upstream.gateway(&at_primary, &locks)?;
        if !waits && !config.upstream.fences_only_tickets() {
            gateway.ping().await?;
        }
        if let Some(note) = at_primary.upstream.check_client_tls(&at_primary).await {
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
        config.require_stated_tls(&address, config.upstream.tls_mode())?;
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
            address: address.clone(),
            is_inherited,
            refusing: None,
            draining: Arc::default(),
            metrics,
            settings: in_use::Settings::new(config, &address),
            status: status.into_iter().flatten().map(Arc::new).collect(),
            reporting: JoinSet::new(),
            gateway,
            following,
            switch: Pending::default(),
            rechecks: Rechecks::new(),
            reloads: Reloads::default(),
            phases: Vec::new(),
            serving: JoinSet::new(),
            beside: JoinSet::new(),
        };
        server.follow();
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
            self.serving.spawn_boxed(serving);
            self.phases.push(phase);
        }

        self.beside = JoinSet::new();
        let follows = self.config.upstream.is_eager();
        self.gateway.telemetry().presented.set_eager(follows);
        if let Some(cell) = self.locks.followed.clone().filter(|_| follows) {
            self.beside
                .spawn_boxed(Arc::clone(&self.gateway).follow(cell));
        }
        if let Some(cell) = self.locks.followed.clone() {
            self.beside.spawn_boxed(cell.watch_addresses());
        }
        if let Some(health) = self.gateway.health().cloned() {
            let (all, telemetry) = (self.config.upstream.clone(), self.gateway.telemetry());
            let replicas = watch_replicas(all, Arc::clone(&health), Arc::clone(telemetry));
            self.beside.spawn_boxed(replicas);
            let upstream = pinned(&self.config, self.following.as_ref()).upstream;
            self.beside
                .spawn_boxed(Arc::clone(&self.cells).run(upstream, health));
        }
        let presented = Arc::clone(self.gateway.telemetry());
        let own = certificates::watch(self.config.clone(), Arc::clone(&presented));
        self.beside.spawn_boxed(own);
        let of_servers = server_certificates::watch(self.config.clone(), Arc::clone(&presented));
        self.beside.spawn_boxed(of_servers);
        self.beside
            .spawn_boxed(async move { presented.keep_logging().await });
        self.begin_monitoring();
    }

    /// Starts the newest gateway's probes, its monitoring pages and its status socket. Without
    /// `metrics`, it probes only the services that a fenced login needs.
    fn begin_monitoring(&mut self) {
        let gateway = Arc::clone(&self.gateway);
        let readiness = Readiness::new(gateway, Arc::clone(&self.draining));
        let has_database = !self.config.upstream.kind().speaks_http;
        if self.metrics.is_some() || has_database {
            self.beside
                .spawn_boxed(Arc::clone(&readiness).watch_server());
        }
        if self.metrics.is_some() || (has_database && self.locks.followed.is_some()) {
            let cell = Arc::clone(&self.locks.cell);
            self.beside
                .spawn_boxed(Arc::clone(&readiness).watch_cell(cell));
        }
        if let Some(metrics) = self.metrics.clone() {
            let pages = endpoint::serve(metrics, Arc::clone(&readiness));
            self.beside.spawn_boxed(pages);
        }
        self.reporting = JoinSet::new();
        let settings = self.settings.serving(&self.config.upstream);
        for socket in self.status.iter().map(Arc::clone) {
            let (readiness, settings) = (Arc::clone(&readiness), settings.clone());
            let status = move || readiness.status(settings.borrow().clone());
            let answering = async move { socket.serve(status).await };
            self.reporting.spawn_boxed(answering);
        }
    }

    /// Serves until the future is dropped.
    async fn serve(&mut self) {
        let mut hangups = signals::hangups();
        loop {
            let hangup = async {
                match &mut hangups {
                    Some(hangups) => hangups.recv().await,
                    None => std::future::pending().await,
                }
            };
            let (has_to_follow, left) = (self.has_to_follow(), self.left());
            let (next_recheck, next_report) = (self.next_recheck(), self.next_report());
            tokio::select! {
                // A change of the primary comes first, because it outdates the checks' results.
                biased;
                () = has_to_follow => self.follow(),
                () = self.draining.due() => self.close(),
                switch = self.switch.finished() => self.finish_switch(switch),
                outcome = self.rechecks.running.finished() => self.finish_recheck(outcome),
                checked = self.reloads.running.finished() => self.finish_reload(checked),
                () = sleep_until(next_recheck) => self.start_recheck(),
                () = sleep_until(next_report) => self.report_reload(),
                _ = hangup, if !self.reloads.is_requested() => self.request_reload(),
                () = left => {}
                () = turn_away(self.refusing.as_ref()) => {}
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
        let phase = match self.config.upstream.kind().speaks_http {
            // Stop an HTTP gateway instead of waiting for its connections to close: some clients
            // keep them open forever.
            true => self.stopping(),
            false => Phase::Replaced,
        };
        self.tell(phase);
        self.draining.close();
        tracing::info!("draining: new clients are refused");
    }

    /// Once new clients are refused: waits until the newest gateway has no session left.
    fn left(&self) -> impl Future<Output = ()> + use<> {
        let newest = self.phases.last().filter(|_| self.listener.is_none());
        let newest = newest.cloned();
        async move {
            match newest {
                Some(phase) => phase.closed().await,
                None => std::future::pending().await,
            }
        }
    }

    /// Moves the newest gateway to this life cycle state. A state that ends sessions also applies
    /// to all its predecessors.
    fn tell(&self, phase: Phase) {
        let is_restart = matches!(phase, Phase::Restarted(_));
        let ends = is_restart || matches!(phase, Phase::Stopping(_));
        let affected = if ends { self.phases.len() } else { 1 };
        for gateway in self.phases.iter().rev().take(affected) {
            // A restart must not spare sessions that are already due to end.
            let is_stopping = matches!(*gateway.borrow(), Phase::Stopping(_));
            if !(is_restart && is_stopping) {
                gateway.send_replace(phase);
            }
        }
    }

    /// Hands new clients to the gateway `next`, and moves its predecessor to the life cycle state
    /// `previous`. Checks in flight start again, because they may describe a replaced server or
    /// configuration.
    fn replace(&mut self, next: Arc<dyn Served>, previous: Phase) {
        self.tell(previous);
        self.gateway = next;
        self.begin();
        self.rechecks.discard();
        self.restart_reload();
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
            switch,
            rechecks,
            reloads,
            ..
        } = self;
        drop((switch, rechecks, reloads));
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
