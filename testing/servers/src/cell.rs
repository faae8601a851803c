//! A temporary cell whose nodes are child processes, for the demo, the load test and the tests of
//! `lockd`.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant, SystemTime};

use lockd_client::protocol::{CellId, HostPort, NodeId};
use lockd_client::{Client, ClientConfig, probe};
use lockd_server::dev::{DevCell, DevError};
use lockd_server::provision::init::{CellLayout, InitError, InitOptions, any_port, init};
use lockd_server::provision::renewal::renew;
use rustix::process::Signal;

use crate::process::{Process, ProcessError};

/// The hidden subcommand with which `demo` and `loadtest` run a node.
const NODE_COMMAND: &str = "__node";

/// Timeout for a new or restarted cell to start serving.
const START_GRACE: Duration = Duration::from_secs(15);

/// Timeout for a node's status query.
const ANSWER_WITHIN: Duration = Duration::from_secs(1);

/// The number of applied log entries by which healthy nodes may differ.
const NEARLY: u64 = 1000;

/// A cell whose nodes are child processes. Dropping it kills them.
pub struct OwnCell {
    /// The paths of the cell's configuration files.
    pub layout: CellLayout,
    directory: PathBuf,
    /// The directory of the nodes' logs.
    logs: PathBuf,
    nodes: BTreeMap<NodeId, Node>,
}

/// A node's command, and its process unless the node is stopped.
pub struct Node {
    id: NodeId,
    command: Command,
    process: Option<Process>,
}

/// Non-default settings of a cell.
#[derive(Clone, Debug, Default)]
pub struct CellOptions {
    /// Extra environment variables for the nodes.
    pub environment: Vec<(String, String)>,
    /// For each node behind a forwarder: its advertised address and its listening address. If
    /// empty, nodes listen on their advertised addresses.
    pub behind: Vec<(SocketAddr, SocketAddr)>,
    /// The advertised address of each node, if the nodes have host names. Overrides `behind`.
    pub names: Vec<HostPort>,
    /// The program of each node, if the nodes do not all run the same one.
    pub programs: Vec<PathBuf>,
}

/// An error starting or running a cell.
#[derive(Debug, thiserror::Error)]
pub enum CellError {
    /// The cell's files could not be created.
    #[error("cannot create the cell's files: {0}")]
    Init(#[from] InitError),
    /// A node's process failed to start or exited.
    #[error(transparent)]
    Process(#[from] ProcessError),
    #[error("the cell elected no leader within {} s: {reason}", START_GRACE.as_secs())]
    NoLeader {
        /// The error of the last attempt to reach the cell.
        reason: String,
    },
}

/// Starts a cell like [`DevCell::start`], for a test that stops its nodes.
///
/// # Errors
/// [`DevError`].
pub fn in_process(directory: Option<PathBuf>) -> Result<DevCell, DevError> {
    DevCell::start_with(directory, &with_free_ports(InitOptions::default())?)
}

/// Replaces each [`any_port`] by one of the [`free_ports`](crate::free_ports). A port that `init`
/// chooses could go to another test's cell while its node is down.
///
/// # Errors
/// If no port can be bound.
pub fn with_free_ports(mut options: InitOptions) -> Result<InitOptions, InitError> {
    let no_port = |error: io::Error| InitError::Machine {
        what: "free port",
        reason: error.to_string(),
    };
    for address in options.addresses.iter_mut().filter(|it| **it == any_port()) {
        *address = crate::free_address().map_err(no_port)?.into();
    }
    Ok(options)
}

impl OwnCell {
    /// Creates a cell in `directory` (new or empty), starts its nodes by running `program` (see
    /// [`node_command`]), and waits for a leader.
    ///
    /// # Errors
    /// [`CellError`].
    pub async fn start(program: &Path, directory: &Path) -> Result<OwnCell, CellError> {
        OwnCell::start_in(program, directory, &CellOptions::default()).await
    }

    /// Like [`OwnCell::start`], with non-default options.
    ///
    /// # Errors
    /// [`CellError`].
    pub async fn start_in(
        program: &Path,
        directory: &Path,
        options: &CellOptions,
    ) -> Result<OwnCell, CellError> {
        let mut cell = OwnCell::make(program, directory, options)?;
        cell.restart()?;
        cell.leader().await?;
        Ok(cell)
    }

    /// Creates a cell's files without starting its nodes.
    ///
    /// # Errors
    /// [`CellError`].
    pub fn make(
        program: &Path,
        directory: &Path,
        options: &CellOptions,
    ) -> Result<OwnCell, CellError> {
        let directory = directory.join("cell");
        let mut settings = InitOptions::default();
        if !options.names.is_empty() {
            settings.addresses.clone_from(&options.names);
        } else if !options.behind.is_empty() {
            let advertised = options.behind.iter().map(|(known, _)| (*known).into());
            settings.addresses = advertised.collect();
        }
        let settings = with_free_ports(settings)?;
        let mut cell = OwnCell::over(init(&directory, &settings)?, &directory, &directory);
        cell.prepare_nodes(program, NodeId(1), options)?;
        Ok(cell)
    }

    /// Takes the existing files of a cell in `directory`. It has no nodes until
    /// [`OwnCell::launch`] starts them, with their logs in `logs`.
    #[must_use]
    pub fn over(layout: CellLayout, directory: &Path, logs: &Path) -> OwnCell {
        OwnCell {
            layout,
            directory: directory.to_owned(),
            logs: logs.to_owned(),
            nodes: BTreeMap::new(),
        }
    }

    /// Path of `client.toml` for clients.
    #[must_use]
    pub fn client_config(&self) -> &Path {
        &self.layout.clients[0]
    }

    /// Path of `client.toml` for the gateway.
    #[must_use]
    pub fn gateway_config(&self) -> &Path {
        &self.layout.clients[1]
    }

    /// Path of the operator's `client.toml`, for membership changes.
    #[must_use]
    pub fn operator_config(&self) -> &Path {
        &self.layout.operator
    }

    /// Returns the directory in which the nodes keep their data.
    #[must_use]
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    #[must_use]
    pub fn id(&self) -> CellId {
        self.layout.cell
    }

    #[must_use]
    pub fn home(&self, node: NodeId) -> PathBuf {
        self.directory.join(format!("node-{node}"))
    }

    /// Issues a new certificate to a node, expiring at `until` if given.
    ///
    /// # Errors
    /// [`CellError::Init`].
    pub fn renew(&self, node: NodeId, until: Option<SystemTime>) -> Result<(), CellError> {
        let certificate = self.home(node).join("cert.pem");
        renew(&self.directory, self.id(), &[certificate], until)?;
        Ok(())
    }

    /// Writes new node addresses into the configurations of all nodes and clients.
    ///
    /// # Errors
    /// [`CellError::Init`].
    pub fn readdress(&self, moved: &[(SocketAddr, SocketAddr)]) -> Result<(), CellError> {
        rewrite(&self.layout.nodes, moved)?;
        self.readdress_for_clients(moved)
    }

    /// Writes new node addresses into the configurations of clients and the operator only.
    ///
    /// # Errors
    /// [`CellError::Init`].
    pub fn readdress_for_clients(
        &self,
        moved: &[(SocketAddr, SocketAddr)],
    ) -> Result<(), CellError> {
        rewrite(&self.layout.clients, moved)?;
        rewrite(std::slice::from_ref(&self.layout.operator), moved)
    }

    /// Returns the running nodes with their processes.
    pub fn running(&self) -> impl Iterator<Item = (NodeId, &Process)> {
        let nodes = self.nodes.values();
        nodes.filter_map(|node| Some((node.id, node.process.as_ref()?)))
    }

    /// Returns the process IDs of the running nodes.
    #[must_use]
    pub fn pids(&self) -> Vec<u32> {
        self.running().map(|(_, process)| process.pid()).collect()
    }

    /// Returns the standard error of all runs of a node so far.
    #[must_use]
    pub fn log(&self, node: NodeId) -> String {
        std::fs::read_to_string(log_of(node, &self.logs)).unwrap_or_default()
    }

    /// Starts a node with `command`, now and at its restarts.
    ///
    /// # Errors
    /// [`CellError::Process`].
    pub fn launch(&mut self, node: NodeId, command: Command) -> Result<(), CellError> {
        let started = Node::start(node, command, &self.logs)?;
        self.nodes.insert(node, started);
        Ok(())
    }

    /// Kills a node as a power cut would.
    pub fn kill(&mut self, node: NodeId) {
        // Dropping the handle kills the node's process.
        if let Some(node) = self.nodes.get_mut(&node) {
            node.process = None;
        }
    }

    /// Kills all nodes at once.
    pub fn kill_all(&mut self) {
        for process in self.processes() {
            // An error means that the process has already exited.
            let _ = process.signal(Signal::KILL);
        }
        self.nodes.values_mut().for_each(|node| node.process = None);
    }

    /// Restarts all stopped nodes on their existing data.
    ///
    /// # Errors
    /// [`CellError::Process`].
    pub fn restart(&mut self) -> Result<(), CellError> {
        let mut nodes = self.nodes.values_mut();
        nodes.try_for_each(|node| node.run(&self.logs))
    }

    /// Restarts a stopped node on its existing data.
    ///
    /// # Errors
    /// [`CellError::Process`].
    pub fn start_again(&mut self, node: NodeId) -> Result<(), CellError> {
        let node = self.nodes.get_mut(&node);
        node.map_or(Ok(()), |node| node.run(&self.logs))
    }

    /// The process of a node, if it was started and not killed.
    pub fn process(&mut self, node: NodeId) -> Option<&mut Process> {
        self.nodes.get_mut(&node)?.process.as_mut()
    }

    /// Adds a node that was prepared in the cell's directory and started elsewhere.
    pub fn take_in(&mut self, node: Node) {
        self.layout.nodes.push(self.home(node.id).join("node.toml"));
        self.nodes.insert(node.id, node);
    }

    /// Kills all nodes, and continues with those that `lockd restore` made in `directory`, numbered
    /// from `first`. Does not start them. Clients and the gateway keep their files.
    ///
    /// # Errors
    /// [`CellError::Init`].
    pub fn adopt_restored(
        &mut self,
        program: &Path,
        directory: &Path,
        first: NodeId,
        options: &CellOptions,
    ) -> Result<(), CellError> {
        let numbers = (first.0..).take(options.behind.len());
        let configs = numbers.map(|number| directory.join(format!("node-{number}/node.toml")));
        let layout = CellLayout {
            nodes: configs.collect(),
            operator: directory.join("operator/client.toml"),
            ..self.layout.clone()
        };
        *self = OwnCell::over(layout, directory, directory);
        self.prepare_nodes(program, first, options)
    }

    /// Fails if a node that should run has ended.
    ///
    /// # Errors
    /// [`CellError::Process`] with the end of its log.
    pub fn check(&mut self) -> Result<(), CellError> {
        Ok(self.processes().try_for_each(Process::check)?)
    }

    /// Waits until the cell has a leader, and returns its ID.
    ///
    /// # Errors
    /// [`CellError`], if a node exits or the wait times out.
    pub async fn leader(&mut self) -> Result<NodeId, CellError> {
        let start = Instant::now();
        loop {
            self.check()?;
            let reason = match leader_of(self.client_config()).await {
                Ok(leader) => return Ok(leader),
                Err(reason) => reason,
            };
            if start.elapsed() > START_GRACE {
                return Err(CellError::NoLeader { reason });
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Returns whether all nodes answer, name the same leader, and have nearly caught up.
    pub async fn is_whole(&self) -> bool {
        let Ok(config) = ClientConfig::load(self.client_config()) else {
            return false;
        };
        let mut leaders = Vec::new();
        let mut applied = Vec::new();
        for address in &config.nodes {
            let Ok(status) = probe(&config, address, ANSWER_WITHIN).await else {
                return false;
            };
            leaders.push(status.leader);
            applied.push(status.applied);
        }
        leaders.dedup();
        let (least, most) = (applied.iter().min(), applied.iter().max());
        let close = most
            .zip(least)
            .is_some_and(|(most, least)| most - least < NEARLY);
        close && matches!(leaders.as_slice(), [Some(_)])
    }

    /// Stops the nodes gracefully.
    pub fn stop(mut self) {
        self.processes().for_each(Process::stop);
    }

    fn processes(&mut self) -> impl Iterator<Item = &mut Process> {
        let nodes = self.nodes.values_mut();
        nodes.filter_map(|node| node.process.as_mut())
    }

    /// Adds the nodes of the layout, numbered from `first`, without starting them.
    fn prepare_nodes(
        &mut self,
        program: &Path,
        first: NodeId,
        options: &CellOptions,
    ) -> Result<(), CellError> {
        for (index, config) in self.layout.nodes.iter().enumerate() {
            if let Some((_, own)) = options.behind.get(index) {
                listen_at(config, *own)?;
            }
            let program = options.programs.get(index).map_or(program, |own| own);
            let mut command = node_command(program, config);
            command.envs(options.environment.iter().cloned());
            let id = NodeId(first.0 + index as u64);
            self.nodes.insert(id, Node::stopped(id, command));
        }
        Ok(())
    }
}

impl Node {
    /// Starts a node, with its log in the directory `logs`.
    ///
    /// # Errors
    /// [`CellError::Process`].
    pub fn start(id: NodeId, command: Command, logs: &Path) -> Result<Node, CellError> {
        let mut node = Node::stopped(id, command);
        node.run(logs)?;
        Ok(node)
    }

    fn stopped(id: NodeId, command: Command) -> Node {
        Node {
            id,
            command,
            process: None,
        }
    }

    /// Starts the node's process, unless it has one.
    fn run(&mut self, logs: &Path) -> Result<(), CellError> {
        if self.process.is_none() {
            let (name, log) = (format!("node {}", self.id), log_of(self.id, logs));
            // Pipe the node's standard input: the node exits when the pipe closes, so it cannot
            // outlive this process.
            let command = self.command.stdin(Stdio::piped()).stdout(Stdio::null());
            self.process = Some(Process::spawn(&name, command, &log)?);
        }
        Ok(())
    }
}

/// Builds the command with which `program`, which is `demo` or `loadtest`, runs a node.
#[must_use]
pub fn node_command(program: &Path, config: &Path) -> Command {
    let mut command = Command::new(program);
    command.args([NODE_COMMAND, "--config"]).arg(config);
    command
}

/// Sets `listen` in a node's configuration, leaving its advertised address unchanged.
///
/// # Errors
/// [`CellError::Init`].
pub fn listen_at(config: &Path, own: SocketAddr) -> Result<(), CellError> {
    // Top-level TOML keys must precede all tables.
    edit_config(config, |text| format!("listen = \"{own}\"\n{text}"))
}

/// Replaces the text of a configuration file.
///
/// # Errors
/// [`CellError::Init`].
pub fn edit_config(path: &Path, edit: impl FnOnce(String) -> String) -> Result<(), CellError> {
    let failed = |source| InitError::Write {
        path: path.to_owned(),
        source,
    };
    let text = edit(std::fs::read_to_string(path).map_err(failed)?);
    // Replace the file atomically, so that a starting client never reads half of it. Overwrite it
    // in place only if a stopped node's disk is too full for a second copy.
    let new = path.with_extension("new");
    let written = match std::fs::write(&new, &text) {
        Err(error) if error.kind() == io::ErrorKind::StorageFull => std::fs::write(path, text),
        written => written.and_then(|()| std::fs::rename(&new, path)),
    };
    Ok(written.map_err(failed)?)
}

fn log_of(node: NodeId, logs: &Path) -> PathBuf {
    logs.join(format!("node-{node}.log"))
}

async fn leader_of(config: &Path) -> Result<NodeId, String> {
    let text = |error: &dyn std::error::Error| error.to_string();
    let builder = Client::builder()
        .config_file(config)
        .map_err(|e| text(&e))?;
    let client = builder.without_session().connect().await;
    let status = client.map_err(|e| text(&e))?.status().await;
    let leader = status.map_err(|e| text(&e))?.leader;
    leader.ok_or_else(|| "the node that was asked knows no leader".to_owned())
}

/// Replaces old addresses with new ones in these configuration files.
fn rewrite(paths: &[PathBuf], moved: &[(SocketAddr, SocketAddr)]) -> Result<(), CellError> {
    let replace = |text: String, (old, new): &(SocketAddr, SocketAddr)| {
        text.replace(&format!("\"{old}\""), &format!("\"{new}\""))
    };
    let mut paths = paths.iter();
    paths.try_for_each(|path| edit_config(path, |text| moved.iter().fold(text, replace)))
}
