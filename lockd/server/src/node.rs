//! A node of the cell: the shell that gives [`lockd_core::node`] sockets and a disk.
//!
//! * [`config`]: reading `node.toml`.
//! * `shell`: the event loop. `accept`, `tcp`, `clients`, `handshake_queue`, `peers`, `dial`,
//!   `tls`, `transport` and `clock` connect it to the network and the time.
//! * `incarnations`: verifies peers. `expiry`: warns of expiring certificates.
//! * `disk`, `files`, `compactor`, `scrubber`, `marker`, `memory`: the threads for log writes,
//!   other file work, snapshots, scrubbing, the store's marker, and the record of the peers' disks.
//!   Each is a `worker`, and sends its results to the loop through `report`.
//! * `store`: opens and recovers the store. `verdict`: records that the node must not vote again.
//! * `store_error`: classifies the errors of the store. `initial_data`: lets unused data expire.
//!   `addresses`: keeps the peers' last addresses, for backups.
//! * `monitoring`: metrics and health checks.

mod accept;
pub(crate) mod addresses;
mod clients;
mod clock;
mod compactor;
pub mod config;
mod dial;
mod disk;
pub mod disk_fact;
mod expiry;
mod files;
mod handshake_log;
mod handshake_queue;
mod incarnations;
mod initial_data;
mod marker;
mod memory;
mod monitoring;
mod old_peers;
mod peers;
mod renewal;
mod report;
mod revoked;
mod scrubber;
mod session_tickets;
mod shell;
pub(crate) mod store;
mod store_error;
pub mod subject;
mod tcp;
pub mod tls;
mod transport;
mod verdict;
mod worker;

use std::future::Future;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;

use addresses::AddressBook;
use compactor::Compactor;
use config::{ConfigError, NodeConfig};
use data_encoding::HEXLOWER_PERMISSIVE;
use dial::Dialler;
use incarnations::PeerIncarnations;
use lockd_core::node::history::HistoryBounds;
use lockd_core::node::{Core, Fatal, Settings};
use lockd_protocol::NodeId;
use lockd_protocol::limits::PEER_PROTOCOL_VERSION;
use lockd_protocol::peer::PeerHello;
use lockd_protocol::ticket::Signer;
use lockd_runtime::monitoring::Site;
use lockd_runtime::reload::Reloads;
use monitoring::{Endpoint, Monitoring};
use paxos::store::{FileStore, StoreError};
use paxos::{Config, Replica, Timing};
use peers::Links;
use report::Reports;
use ring::rand::{SecureRandom as _, SystemRandom};
use shell::{Shell, Threads};
use tls::NodeTls;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{Notify, watch};
use tokio::task::{LocalSet, spawn_local};

use crate::limits::BATCH_WAIT;

pub use initial_data::Expired;
pub use tls::TlsError;
pub use verdict::Verdict;

/// The reason why a node fails to start, or stops.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The file with the key that signs tickets is unreadable or invalid.
    #[error("{path}: {reason}")]
    TicketKey { path: PathBuf, reason: String },
    /// The node's Paxos log cannot be opened.
    #[error("the node's log cannot be used: {0}")]
    Store(StoreError),
    /// The cell's only member has lost a part of its log, or its snapshot.
    #[error(
        "{data}: the log or the snapshot is damaged, and the cell has no other node to repair it \
         from: replace the cell with `lockd restore`"
    )]
    OnlyCopyDamaged { data: PathBuf },
    /// The operating system denies access to the node's files.
    #[error(
        "{0}. The disk has not failed: check the owner and the permissions of the data directory, \
         its mount, and the limits of the process; then start the node again"
    )]
    Denied(StoreError),
    /// The node must not vote again, because an earlier run detected a rollback or a failed disk.
    #[error(transparent)]
    Verdict(Verdict),
    /// The node's data was never started, and may be a forgotten copy.
    #[error(transparent)]
    Expired(Expired),
    /// A snapshot was written by another version, or has invalid contents.
    #[error("{0}")]
    Unreadable(String),
    /// The replica rejects the state recovered from the log.
    #[error(transparent)]
    Replica(#[from] paxos::ConfigError),
    /// A peer has recorded another disk for this node, or has seen a later start of it, so this
    /// node's disk may have been replaced or rolled back.
    #[error(
        "node {peer} refuses this node: {reason}. A node whose data was lost or rolled back must \
         not vote: delete this directory, and create a new node with `lockd member prepare`"
    )]
    OtherDisk { peer: NodeId, reason: String },
    /// All nodes that this node dials belong to another cell, so this node is misconfigured.
    #[error(
        "the nodes that this one knows are of another cell, so it exits: node {peer} says: \
         {reason}. Check the addresses and the certificates in node.toml"
    )]
    OtherCell { peer: NodeId, reason: String },
    /// The node's certificate is on its peers' revocation list.
    #[error(
        "node {peer} says that this node's certificate has been revoked: replace this node with a \
         new one from `lockd member prepare`"
    )]
    Revoked { peer: NodeId },
    /// The node's UDP socket can no longer receive or send.
    #[error(
        "the node's network socket has failed (see the previous log line); nothing was lost: start \
         the node again"
    )]
    Socket,
    /// The node's listen address is in use, or does not belong to this machine.
    #[error("cannot listen on {address}: {source}")]
    Listen {
        address: SocketAddr,
        source: std::io::Error,
    },
    /// The address for monitoring is taken, or not this machine's.
    #[error("`metrics`: cannot listen on {address}: {source}")]
    Metrics {
        address: lockd_runtime::listen::Address,
        source: std::io::Error,
    },
    /// A system call failed while the node was starting.
    #[error("cannot start the node: {0}")]
    System(#[from] std::io::Error),
    /// A write, sync or read of the node's files failed. Nothing was acknowledged after it.
    #[error("{}", disk_failure(.0))]
    Disk(StoreError),
    /// The log contains data that this program cannot interpret.
    #[error(transparent)]
    Fatal(#[from] Fatal),
}

fn disk_failure(error: &StoreError) -> String {
    match error {
        StoreError::Full { .. } => error.to_string(),
        StoreError::NotContiguous { .. } | StoreError::Inconsistent { .. } => format!(
            "{error}. This is a bug in lockd, and no fault of the disk: start the node again, and \
             report this message"
        ),
        error => format!(
            "the disk failed: {error}. It is unknown which writes reached the disk, so this node \
             must not continue with it: replace the node"
        ),
    }
}

/// Checks that the certificates and keys in a configuration are usable, without starting the node.
pub fn check(config: &NodeConfig) -> Result<(), ServeError> {
    NodeTls::load(config)?;
    load_signer(config)?;
    Ok(())
}

/// Checks that the data directory belongs to this node, is not a copy, has not expired, and has no
/// `must-not-vote` file. Changes nothing, so the node may be running.
///
/// # Errors
/// The [`ServeError`] with which a start of the node would fail.
pub fn check_data(config: &NodeConfig) -> Result<(), ServeError> {
    store::inspect(&config.data, config.cell(), NodeId(config.node))
}

/// Runs a node until SIGTERM or SIGINT.
///
/// `ready` is called with the node's address once it listens.
///
/// # Errors
/// [`ServeError`] if the node cannot start, or stops because of a failure.
pub fn serve(config: &Path, ready: impl FnOnce(SocketAddr)) -> Result<(), ServeError> {
    serve_config(&NodeConfig::load(config)?, None, ready)
}

/// Runs a node like [`serve`], with an already loaded configuration. `console` is served at the
/// metrics address.
///
/// # Errors
/// See [`serve`].
pub fn serve_config(
    config: &NodeConfig,
    console: Option<Arc<dyn Site>>,
    ready: impl FnOnce(SocketAddr),
) -> Result<(), ServeError> {
    let edges = Edges {
        renews: true,
        console,
        ..Edges::default()
    };
    run_with(config, edges, ready, async {
        let (Ok(mut term), Ok(mut int)) = (
            signal(SignalKind::terminate()),
            signal(SignalKind::interrupt()),
        ) else {
            return std::future::pending().await;
        };
        tokio::select! {
            _ = term.recv() => {}
            _ = int.recv() => {}
        }
    })
}

/// Runs a node until `shutdown` completes. Blocks the calling thread.
///
/// # Errors
/// [`ServeError`] if the node cannot start, or stops because of a failure.
pub fn run(
    config: &NodeConfig,
    ready: impl FnOnce(SocketAddr),
    shutdown: impl Future<Output = ()>,
) -> Result<(), ServeError> {
    run_with(config, Edges::default(), ready, shutdown)
}

/// The store of a node, and the core that was recovered from it.
struct Opened {
    store: Arc<FileStore>,
    core: Core,
}

/// Settings that differ between a standalone node and one embedded in a program or a test.
struct Edges {
    /// True if the node has a process of its own, in which it handles SIGHUP and reports to
    /// systemd.
    renews: bool,
    /// The runtime that drives the node's socket.
    driver: Arc<dyn quinn::Runtime>,
    console: Option<Arc<dyn Site>>,
}

impl Default for Edges {
    fn default() -> Edges {
        Edges {
            renews: false,
            driver: Arc::new(lockd_runtime::quic::QuicRuntime),
            console: None,
        }
    }
}

fn run_with(
    config: &NodeConfig,
    edges: Edges,
    ready: impl FnOnce(SocketAddr),
    shutdown: impl Future<Output = ()>,
) -> Result<(), ServeError> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    // Install the SIGHUP handler first: reading the log may take long, and the signal would kill
    // the node meanwhile.
    let reloads = {
        let _inside = runtime.enter();
        renewal::watch(config, edges.renews)
    };
    let tls = NodeTls::load(config)?;
    let signer = load_signer(config)?;
    let record_failure = |error: &ServeError| verdict::record_failure(&config.data, error);
    let store = store::open(&config.data, config.cell(), NodeId(config.node));
    let store = store.inspect_err(record_failure)?;
    let core = make_core(config, &store, signer).inspect_err(record_failure)?;
    let stopping = std::cell::Cell::new(false);
    let mut stop = std::pin::pin!(async {
        shutdown.await;
        stopping.set(true);
    });
    let shutdown = stop.as_mut();
    let opened = Opened { store, core };
    let tasks = LocalSet::new();
    let node = run_node(config, tls, reloads, edges, opened, ready, shutdown);
    let ended = tasks.block_on(&runtime, node);
    // Drop the node's tasks. The runtime is shut down below without waiting, because DNS lookups of
    // peers may still be running, and can take long.
    drop(tasks);
    if let Err(error) = &ended {
        record_failure(error);
        let stop = async {
            if !stopping.get() {
                stop.await;
            }
        };
        runtime.block_on(verdict::record_rollback(&config.data, error, stop));
    }
    runtime.shutdown_background();
    ended
}

fn make_core(config: &NodeConfig, store: &FileStore, signer: Signer) -> Result<Core, ServeError> {
    let (recovered, replay) = store::recover(store)?;
    let others = config
        .member
        .iter()
        .filter(|member| member.id != config.node);
    let paxos_config = Config {
        node: paxos::NodeId(config.node),
        seeds: others.map(|member| paxos::NodeId(member.id)).collect(),
        timing: Timing {
            batch_micros: BATCH_WAIT.as_micros() as u64,
            ..Timing::default()
        },
        seed: clock::now().0 ^ config.node.rotate_left(48),
    };
    let replica = Replica::new(paxos_config, recovered, clock::now())?;
    let status = replica.status();
    let is_alone = status
        .membership
        .members
        .iter()
        .eq([&paxos::NodeId(config.node)]);
    if is_alone && status.damaged.is_some() {
        let data = config.data.clone();
        return Err(ServeError::OnlyCopyDamaged { data });
    }
    tracing::info!(
        node = config.node,
        epoch = status.membership.epoch.0,
        snapshot = status.snapshot.map_or(0, |meta| meta.slot.0),
        applied = replay.slot.0,
        "replayed the log"
    );
    let settings = Settings {
        cell: config.cell(),
        node: NodeId(config.node),
        signer,
        compaction: config.snapshot.bounds(),
        quotas: config.quota.clone(),
        history: HistoryBounds::default(),
    };
    let mut core = Core::new(settings, replica, replay, clock::now());
    let configured = config.member.iter();
    let configured = configured.map(|member| (NodeId(member.id), member.address.clone()));
    core.look_at(configured.collect());
    core.report_fact(disk_fact::NAME, disk_fact::of(store.identity().incarnation));
    let report = store.report();
    core.damage_found(report.untold + report.harmless);
    if addresses::is_damaged(&config.data) {
        tracing::warn!(
            "the file of the peers' addresses is damaged; it will be written again, and no action \
             is needed"
        );
        core.damage_found(1);
    }
    for damage in &report.damaged {
        match damage.slot {
            Some(slot) => core.damaged(clock::now(), slot),
            None => core.damage_found(1),
        }
    }
    Ok(core)
}

async fn run_node(
    config: &NodeConfig,
    tls: NodeTls,
    reloads: Reloads,
    edges: Edges,
    opened: Opened,
    ready: impl FnOnce(SocketAddr),
    shutdown: impl Future<Output = ()>,
) -> Result<(), ServeError> {
    let addresses = config.listens_at();
    let Opened { store, core } = opened;
    let endpoint = transport::bind(&addresses, tls.server, edges.driver).map_err(|source| {
        let address = addresses[0];
        ServeError::Listen { address, source }
    })?;
    let address = endpoint.local_addr()?;
    let wake = Arc::new(Notify::new());
    let monitoring = Monitoring::new(wake.clone());
    monitoring.uses_certificates_of(config);
    let reports = Reports::new(wake.clone());
    let hello = introduce(config, &store)?;
    let dialler = Dialler {
        endpoint: endpoint.clone(),
        config: peers::client_config(tls.peer),
    };
    let own = config.address().filter(|own| own.is_reachable());
    let (told_writes, writes) = watch::channel(store.frames());
    let links = Links::new(dialler, hello, own.cloned(), writes);
    let peers = store.peers();
    let threads = Threads {
        disk: disk::start(store.clone(), reports.clone(), monitoring.clone())?,
        files: files::start(store.clone(), reports.clone())?,
        compactor: Compactor::start(store.clone(), reports.clone())?,
        _scrubber: scrubber::start(store.clone(), reports.clone(), config.scrub.rate())?,
        memory: memory::start(store.clone(), reports.clone())?,
        addresses: AddressBook::start(config)?.into(),
        _marker: marker::start(store, reports.clone(), told_writes)?,
        reports,
    };
    let _endpoint = watch(config, &monitoring, edges.console)?;
    let met = PeerIncarnations::new(peers);
    let shell = Shell::new(core, wake, threads, links, met, tls.revoked, monitoring);
    let shell = Rc::new(shell);
    let (tcp_tls, current_tls) = watch::channel(tls.tcp);
    let (watched, quic) = (config.clone(), endpoint.clone());
    spawn_local(renewal::keep_current(
        reloads,
        watched,
        shell.clone(),
        quic,
        tcp_tls,
    ));
    // Bind the clients' TCP port after the monitoring endpoint, which a configuration may put on
    // the same port number.
    let tcp = tcp::bind(address).map(|listener| {
        let sockets = tcp::socket_budget(edges.renews);
        spawn_local(tcp::accept_connections(
            shell.clone(),
            listener,
            current_tls,
            sockets,
        ))
    });
    spawn_local(expiry::warn_in_time(config.clone()));
    spawn_local(accept::accept_connections(shell.clone(), endpoint.clone()));
    spawn_local(peers::dialling::dial_members(shell.clone()));
    tracing::info!(node = config.node, cell = %config.cell(), %address, "listening");
    ready(address);
    if edges.renews {
        lockd_runtime::supervisor::notify_ready();
    }
    let ended = shell.run(shutdown).await;
    if let Some(tcp) = tcp {
        tcp.abort();
    }
    endpoint.close(transport::CLOSE_STOPPING, b"the node stops");
    // Give the close frames time to leave, but do not wait for an unresponsive peer.
    let _ = tokio::time::timeout(transport::FAREWELL, endpoint.wait_idle()).await;
    ended
}

/// Starts the endpoint for monitoring, if one is configured.
fn watch(
    config: &NodeConfig,
    monitoring: &Monitoring,
    console: Option<Arc<dyn Site>>,
) -> Result<Option<Endpoint>, ServeError> {
    let Some(address) = config.metrics.clone() else {
        return Ok(None);
    };
    let endpoint = Endpoint::start(address.clone(), monitoring.clone(), console);
    let endpoint = endpoint.map_err(|source| ServeError::Metrics { address, source })?;
    Ok(Some(endpoint))
}

/// Builds the greeting with which this node identifies itself and its disk to its peers.
fn introduce(config: &NodeConfig, store: &FileStore) -> Result<PeerHello, ServeError> {
    let mut boot = [0; 8];
    let drawn = SystemRandom::new().fill(&mut boot);
    drawn.map_err(|_| std::io::Error::other("the operating system provides no random numbers"))?;
    Ok(PeerHello {
        version: PEER_PROTOCOL_VERSION,
        cell: config.cell(),
        node: NodeId(config.node),
        incarnation: store.identity().incarnation.0,
        starts: store.starts(),
        boot: u64::from_le_bytes(boot),
    })
}

fn load_signer(config: &NodeConfig) -> Result<Signer, ServeError> {
    let wrong = |reason: String| ServeError::TicketKey {
        path: config.ticket_key.clone(),
        reason,
    };
    let seed = ticket_seed(config).map_err(wrong)?;
    let signer = lockd_runtime::crypto::ticket_signer(config.cell(), &seed);
    signer.map_err(|error| wrong(error.to_string()))
}

/// The length of the seed of the ticket-signing key, in bytes.
const TICKET_SEED_LEN: usize = 32;

fn ticket_seed(config: &NodeConfig) -> Result<Vec<u8>, String> {
    let text = lockd_runtime::files::read(&config.ticket_key).map_err(|error| error.to_string())?;
    let seed = HEXLOWER_PERMISSIVE
        .decode(text.trim().as_bytes())
        .ok()
        .filter(|seed| seed.len() == TICKET_SEED_LEN);
    seed.ok_or_else(|| "a ticket key must be 64 hexadecimal digits".to_owned())
}

#[cfg(test)]
mod tests {
    use std::pin::Pin;

    use quinn::{AsyncTimer, AsyncUdpSocket, Runtime, TokioRuntime};

    use super::*;
    use crate::provision::init::{InitOptions, init};

    /// A quinn runtime for tests that drops the task driving the socket, as if that task had
    /// failed.
    #[derive(Debug)]
    struct WithoutDriver;

    impl Runtime for WithoutDriver {
        fn new_timer(&self, at: std::time::Instant) -> Pin<Box<dyn AsyncTimer>> {
            TokioRuntime.new_timer(at)
        }

        fn spawn(&self, driver: Pin<Box<dyn Future<Output = ()> + Send>>) {
            drop(driver);
        }

        fn wrap_udp_socket(
            &self,
            socket: std::net::UdpSocket,
        ) -> std::io::Result<Arc<dyn AsyncUdpSocket>> {
            TokioRuntime.wrap_udp_socket(socket)
        }
    }

    #[test]
    fn socket_failure_stops_the_node_with_an_error() {
        let directory = tempfile::tempdir().unwrap();
        let cell = init(&directory.path().join("cell"), &InitOptions::default()).unwrap();
        let config = NodeConfig::load(&cell.nodes[0]).unwrap();
        let never = std::future::pending();
        let edges = Edges {
            driver: Arc::new(WithoutDriver),
            ..Edges::default()
        };
        let ended = run_with(&config, edges, |_| (), never);
        let error = ended.unwrap_err();
        assert!(matches!(error, ServeError::Socket), "{error}");
    }
}
