//! A whole cell in this process, for development, demonstrations and tests.
//!
//! Real nodes with real logs and real QUIC on the loopback interface, one thread each; only the
//! separate processes are missing. Nothing here is for production.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::thread::{self, JoinHandle};

use tempfile::TempDir;
use tokio::sync::oneshot;

use crate::node::config::NodeConfig;
use crate::node::{self, ServeError};
use crate::provision::init::{CellLayout, InitError, InitOptions, init};

/// The name of the link to the operator's directory that `gateway dev` puts beside a client's
/// configuration, so that `lockd console` can break locks.
pub const OPERATOR_LINK: &str = "operator";

/// Maximum attempts to start a cell in a temporary directory.
const TRIES_MAX: u32 = 5;

/// A running cell of three nodes. It stops when this is dropped.
#[derive(Debug)]
pub struct DevCell {
    layout: CellLayout,
    nodes: Vec<DevNode>,
    /// The temporary directory, if one was created for this cell. Removed on drop.
    _temporary: Option<TempDir>,
}

#[derive(Debug)]
struct DevNode {
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<Result<(), ServeError>>>,
}

/// Why a cell could not be started.
#[derive(Debug, thiserror::Error)]
pub enum DevError {
    /// The cell could not be created.
    #[error(transparent)]
    Init(#[from] InitError),
    /// A node did not start.
    #[error("node {node} does not start: {source}")]
    Node { node: usize, source: ServeError },
    /// A temporary directory or a thread could not be created.
    #[error("cannot start a cell: {0}")]
    System(#[from] std::io::Error),
    /// The directory holds something that is not a cell.
    #[error("{0} is not empty, and has no cell in it: give a new or empty directory")]
    NoCell(PathBuf),
}

impl DevError {
    fn is_taken_port(&self) -> bool {
        let DevError::Node { source, .. } = self else {
            return false;
        };
        let ServeError::Listen { source, .. } = source else {
            return false;
        };
        source.kind() == io::ErrorKind::AddrInUse
    }
}

impl DevCell {
    /// Starts a cell in `dir`, or in a temporary directory.
    ///
    /// An existing cell in `dir` is restarted. A new or empty directory gets a cell of three nodes
    /// on free ports.
    ///
    /// # Errors
    /// See [`DevError`] for the possible causes.
    pub fn start(dir: Option<PathBuf>) -> Result<DevCell, DevError> {
        DevCell::start_with(dir, &InitOptions::default())
    }

    /// Like [`DevCell::start`], with these options for a new cell.
    ///
    /// # Errors
    /// See [`DevError`] for the possible causes.
    pub fn start_with(dir: Option<PathBuf>, options: &InitOptions) -> Result<DevCell, DevError> {
        if let Some(dir) = dir {
            let layout = match existing(&dir)? {
                Some(layout) => layout,
                None => init(&dir, options)?,
            };
            return DevCell::run(layout);
        }
        let mut tries = 0;
        loop {
            tries += 1;
            let temporary = tempfile::Builder::new().prefix("lockd-dev-").tempdir()?;
            match DevCell::run(init(temporary.path(), options)?) {
                // Retry with new ports, because another program has taken one that was free a
                // moment ago.
                Err(error) if error.is_taken_port() && tries < TRIES_MAX => {}
                started => {
                    let mut cell = started?;
                    cell._temporary = Some(temporary);
                    return Ok(cell);
                }
            }
        }
    }

    /// Starts the nodes of an existing cell.
    ///
    /// # Errors
    /// [`DevError::Node`] if a node does not start.
    pub fn run(layout: CellLayout) -> Result<DevCell, DevError> {
        let mut cell = DevCell {
            layout,
            nodes: Vec::new(),
            _temporary: None,
        };
        for node in 0..cell.layout.nodes.len() {
            cell.nodes.push(DevNode::stopped());
            cell.start_node(node)?;
        }
        Ok(cell)
    }

    /// Returns the configuration file of the development cell's ordinary client, named `client`.
    #[must_use]
    pub fn client_config(&self) -> PathBuf {
        self.layout.clients.first().cloned().unwrap_or_default()
    }

    /// The configuration of the operator's identity, which may break locks and change the members.
    #[must_use]
    pub fn operator_config(&self) -> PathBuf {
        self.layout.operator.clone()
    }

    /// Returns the configuration file of the client identity `gateway`, which a gateway uses to
    /// reach the cell.
    #[must_use]
    pub fn gateway_config(&self) -> PathBuf {
        self.layout.clients.get(1).cloned().unwrap_or_default()
    }

    /// Returns the number of nodes.
    #[must_use]
    pub fn len(&self) -> usize {
        self.nodes.len()
    }

    /// Always returns false, because a cell always has nodes.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }

    /// Stops the node with this index (0, 1, 2), if it is running.
    pub fn stop_node(&mut self, node: usize) {
        if let Some(node) = self.nodes.get_mut(node) {
            node.stop();
        }
    }

    /// Restarts the node with this index, if it is stopped.
    ///
    /// # Errors
    /// [`DevError::Node`] if the node does not start.
    pub fn start_node(&mut self, node: usize) -> Result<(), DevError> {
        let (Some(slot), Some(path)) = (self.nodes.get_mut(node), self.layout.nodes.get(node))
        else {
            return Ok(());
        };
        if slot.thread.is_none() {
            *slot = DevNode::start(path.clone(), node)?;
        }
        Ok(())
    }
}

impl Drop for DevCell {
    fn drop(&mut self) {
        // Signal all nodes first, so that they stop concurrently.
        self.nodes
            .iter_mut()
            .for_each(|node| drop(node.stop.take()));
        self.nodes.iter_mut().for_each(DevNode::stop);
    }
}

impl DevNode {
    fn stopped() -> DevNode {
        DevNode {
            stop: None,
            thread: None,
        }
    }

    fn start(path: PathBuf, node: usize) -> Result<DevNode, DevError> {
        let (stop, stopped) = oneshot::channel::<()>();
        let (ready, is_ready) = mpsc::channel();
        let thread = thread::Builder::new()
            .name(format!("lockd-node-{}", node + 1))
            .spawn(move || {
                let config = NodeConfig::load(&path)?;
                let shutdown = async {
                    let _ = stopped.await;
                };
                let ready = |address| {
                    let _ = ready.send(address);
                };
                node::run(&config, ready, shutdown)
            })?;
        if is_ready.recv().is_ok() {
            return Ok(DevNode {
                stop: Some(stop),
                thread: Some(thread),
            });
        }
        match thread.join() {
            Ok(Err(source)) => Err(DevError::Node {
                node: node + 1,
                source,
            }),
            _ => Err(DevError::System(std::io::Error::other(
                "internal error: a node's thread ended before the node was ready",
            ))),
        }
    }

    fn stop(&mut self) {
        drop(self.stop.take());
        if let Some(thread) = self.thread.take()
            && let Ok(Err(error)) = thread.join()
        {
            tracing::error!(%error, "a node of the development cell ended with an error");
        }
    }
}

/// Returns the layout of the cell in `dir`; `None` if the directory is missing or empty.
fn existing(dir: &Path) -> Result<Option<CellLayout>, DevError> {
    let empty = !dir.exists() || std::fs::read_dir(dir)?.next().is_none();
    if empty {
        return Ok(None);
    }
    let mut nodes = Vec::new();
    for number in 1.. {
        let path = dir.join(format!("node-{number}/node.toml"));
        if !path.exists() {
            break;
        }
        nodes.push(path);
    }
    let first = nodes
        .first()
        .ok_or_else(|| DevError::NoCell(dir.to_owned()))?;
    let config = NodeConfig::load(first).map_err(|error| DevError::Node {
        node: 1,
        source: error.into(),
    })?;
    let clients = ["client", "gateway"]
        .map(|name| dir.join(name).join("client.toml"))
        .to_vec();
    Ok(Some(CellLayout {
        cell: config.cell(),
        nodes,
        clients,
        operator: dir.join("operator/client.toml"),
    }))
}
