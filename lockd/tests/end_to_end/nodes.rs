//! A test cell of `lockd serve` processes, with the operator's commands, and a client that checks
//! that no lock is lost. [`OwnCell`] manages the processes.

pub(crate) mod files;
pub(crate) mod ledger;
pub(crate) mod trouble;

use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use lockd::init::{CellLayout, InitOptions, any_port, init};
use lockd::server::config::NodeConfig;
use lockd_client::protocol::client::Status;
use lockd_client::{AcquireError, Client, ClientConfig, GuardState, Wait, probe};
use lockd_protocol::NodeId;
use lockd_testbed::cell::{OwnCell, edit_config, with_free_ports};
use lockd_testbed::{free_address, process};
use paxos::store::FileStore;
use serde_json::Value;
use tempfile::TempDir;

use crate::cli_support::{PATIENCE, Process, Said, lockd, once_reachable, wait_until, with_config};
use trouble::SmallDisk;

/// Lines of each node's log that are printed when a test fails.
const LOG_LINES_SHOWN: usize = 30;

/// A test cell whose nodes run as separate processes.
pub(crate) struct Nodes {
    cell: OwnCell,
    /// The size-limited file system of each node that was given one.
    disks: BTreeMap<u64, SmallDisk>,
    pub(crate) dir: TempDir,
}

impl Deref for Nodes {
    type Target = OwnCell;

    fn deref(&self) -> &OwnCell {
        &self.cell
    }
}

impl DerefMut for Nodes {
    fn deref_mut(&mut self) -> &mut OwnCell {
        &mut self.cell
    }
}

impl Drop for Nodes {
    /// Prints the end of each node's log if the test fails, because the directory is about to be
    /// removed.
    fn drop(&mut self) {
        for (node, _) in self.running().filter(|_| std::thread::panicking()) {
            let log = self.cell.log(node);
            let from = log.lines().count().saturating_sub(LOG_LINES_SHOWN);
            let end: Vec<&str> = log.lines().skip(from).collect();
            eprintln!("node {node} said at last:\n{}", end.join("\n"));
        }
    }
}

impl Nodes {
    /// Creates the files of a cell of three nodes, without starting them.
    pub(crate) fn new() -> Nodes {
        Nodes::of(3)
    }

    pub(crate) fn of(count: usize) -> Nodes {
        Nodes::made_with(&InitOptions {
            addresses: vec![any_port(); count],
            ..InitOptions::default()
        })
    }

    /// Creates the files of a cell with these options, without starting its nodes.
    pub(crate) fn made_with(options: &InitOptions) -> Nodes {
        let dir = tempfile::tempdir().expect("a directory");
        let options = with_free_ports(options.clone()).expect("ports");
        let layout = init(&dir.path().join("cell"), &options).expect("a cell");
        Nodes::over(dir, layout)
    }

    /// Creates the files of a cell of three nodes with `program init`, without starting them.
    pub(crate) fn made_by(program: &Path, flags: &[&str]) -> Nodes {
        let dir = tempfile::tempdir().expect("a directory");
        let root = dir.path().join("cell");
        let mut init = Command::new(program);
        init.arg("init").arg(&root).args(flags);
        if !flags.contains(&"--address") {
            init.args([(); 3].map(|()| address_flag()));
        }
        let made = init.output().unwrap();
        assert!(made.status.success(), "{made:?}");
        let identity = |name: &str| root.join(name).join("client.toml");
        let operator = identity("operator");
        let layout = CellLayout {
            cell: ClientConfig::load(&operator).expect("a configuration").cell,
            nodes: Vec::from([1, 2, 3].map(|node| root.join(format!("node-{node}/node.toml")))),
            clients: vec![identity("client"), identity("gateway")],
            operator,
        };
        Nodes::over(dir, layout)
    }

    fn over(dir: TempDir, layout: CellLayout) -> Nodes {
        // The logs are outside the cell's directory, which some tests delete.
        let cell = OwnCell::over(layout, &dir.path().join("cell"), dir.path());
        let disks = BTreeMap::new();
        Nodes { cell, disks, dir }
    }

    /// Starts a cell of three nodes, and waits for a leader.
    pub(crate) fn started() -> Nodes {
        Nodes::started_with(3)
    }

    /// Starts a cell of `count` nodes, and waits until all listen and one leads.
    pub(crate) fn started_with(count: usize) -> Nodes {
        let mut nodes = Nodes::of(count);
        (1..=count as u64).for_each(|node| nodes.start(node));
        (1..=count as u64).for_each(|node| nodes.wait_for_first_start(node));
        nodes.wait_for_leader();
        nodes
    }

    pub(crate) fn root(&self) -> PathBuf {
        self.directory().to_owned()
    }

    pub(crate) fn home(&self, node: u64) -> PathBuf {
        self.cell.home(NodeId(node))
    }

    /// Opens the log store of a stopped node.
    pub(crate) fn store_at_rest(&self, node: u64) -> FileStore {
        let data = self.home(node).join("data");
        let store = FileStore::open(&data, paxos::CellId(self.id().0), paxos::NodeId(node));
        store.expect("a store that can be used")
    }

    /// Configures a node to take a snapshot after `entries` log entries, from its next start on.
    pub(crate) fn snapshot_after(&self, node: u64, entries: u64) {
        let table = format!("[snapshot]\nentries = {entries}\nbytes = 1000000000\n");
        self.configure(node, &table);
    }

    /// Configures a node to scrub its store for damage once a second, from its next start on.
    pub(crate) fn scrub_often(&self, node: u64) {
        self.configure(node, "[scrub]\nevery = \"1s\"\n");
    }

    fn configure(&self, node: u64, table: &str) {
        let path = self.home(node).join("node.toml");
        edit_config(&path, |text| format!("{text}\n{table}")).unwrap();
    }

    /// Gives a stopped node a file system of `bytes` bytes.
    pub(crate) fn give_small_disk(&mut self, node: u64, bytes: u64) {
        let disk = SmallDisk::over(&self.home(node), bytes);
        let config = self.home(node).join("node.toml");
        let mut adopt = lockd(&["member", "adopt-data", "--config"]);
        adopt.arg(config);
        let said = Said::of(Process::start(disk.enter(&adopt)).wait());
        assert_eq!(said.code, 0, "{}", said.err);
        self.disks.insert(node, disk);
    }

    /// Returns the small file system that a node was given.
    pub(crate) fn disk(&self, node: u64) -> &SmallDisk {
        &self.disks[&node]
    }

    pub(crate) fn start(&mut self, node: u64) {
        self.start_with(node, &[]);
    }

    /// Starts a node with additional environment variables.
    pub(crate) fn start_with(&mut self, node: u64, environment: &[(&'static str, String)]) {
        let mut command = self.serve(&self.home(node), node);
        command.envs(environment.iter().cloned());
        self.launch(NodeId(node), command).unwrap();
    }

    /// Starts a node with another `lockd` binary.
    pub(crate) fn start_as(&mut self, program: &Path, node: u64) {
        let mut command = Command::new(program);
        command.args(["serve", "--config"]);
        command.arg(self.home(node).join("node.toml"));
        self.launch(NodeId(node), command).unwrap();
    }

    /// Starts a node from the directory `home` instead of its usual one.
    pub(crate) fn start_at(&mut self, home: &Path, node: u64) {
        let command = self.serve(home, node);
        self.launch(NodeId(node), command).unwrap();
    }

    fn serve(&self, home: &Path, node: u64) -> Command {
        let mut command = lockd(&["serve", "--config"]);
        command.arg(home.join("node.toml")).env("RUST_LOG", "info");
        match self.disks.get(&node) {
            Some(disk) => disk.enter(&command),
            None => command,
        }
    }

    /// Runs a node that is expected to exit, and returns its exit code. Another process of the same
    /// node may run meanwhile.
    pub(crate) fn run_to_end(&mut self, home: &Path, node: u64) -> i32 {
        self.run_aside(node, self.serve(home, node))
    }

    /// Like [`Nodes::run_to_end`], with a fault in the node's syncs, in the syntax of strace.
    pub(crate) fn run_to_end_with(&mut self, home: &Path, node: u64, fault: &str) -> i32 {
        self.run_aside(
            node,
            trouble::with_sync_fault(&self.serve(home, node), fault),
        )
    }

    fn run_aside(&self, node: u64, command: Command) -> i32 {
        let mut aside = OwnCell::over(self.layout.clone(), self.directory(), self.dir.path());
        aside.launch(NodeId(node), command).unwrap();
        exit_code(process_of(&mut aside, node).wait(PATIENCE).unwrap())
    }

    pub(crate) fn kill(&mut self, node: u64) {
        process_of(self, node).kill();
        self.cell.kill(NodeId(node));
    }

    /// Returns the process id of a node.
    pub(crate) fn pid(&self, node: u64) -> u32 {
        let found = self.running().find(|(id, _)| id.0 == node);
        found.expect("the node was started").1.pid()
    }

    /// Kills all running nodes at once, and restarts them.
    pub(crate) fn restart_all(&mut self) {
        let nodes: Vec<u64> = self.running().map(|(node, _)| node.0).collect();
        self.kill_all();
        nodes.into_iter().for_each(|node| self.start(node));
        self.wait_for_leader();
    }

    /// Signals a node to shut down, without waiting for it.
    pub(crate) fn ask_to_end(&mut self, node: u64) {
        process_of(self, node).ask_to_stop().unwrap();
    }

    /// Waits until a node exits by itself, and returns its exit code.
    pub(crate) fn wait_for_end(&mut self, node: u64) -> i32 {
        let status = process_of(self, node).wait(PATIENCE).unwrap();
        self.kill(node);
        exit_code(status)
    }

    /// Returns a node's exit code; `None` while it is running.
    pub(crate) fn has_ended(&mut self, node: u64) -> Option<i32> {
        process_of(self, node).exit_status().unwrap().map(exit_code)
    }

    /// Returns a node's stderr so far.
    pub(crate) fn log(&self, node: u64) -> String {
        self.cell.log(NodeId(node))
    }

    /// Runs a `lockd` command with the operator's identity, and waits for it to exit.
    pub(crate) fn operate(&self, arguments: &[&str]) -> Said {
        Said::of(Process::start(with_config(&self.layout.operator, arguments)).wait())
    }

    /// Runs a `lockd` command line without an identity, in the directory that contains `cell`.
    pub(crate) fn run_line(&self, line: &str) -> Said {
        let mut command = lockd(&line.split(' ').collect::<Vec<_>>());
        command.current_dir(self.dir.path());
        Said::of(Process::start(command).wait())
    }

    /// Like [`Nodes::operate`], and asserts that the command succeeds.
    pub(crate) fn succeed(&self, arguments: &[&str]) -> Said {
        let said = self.operate(arguments);
        assert_eq!(
            said.code,
            0,
            "{arguments:?}: {}{}",
            said.err,
            self.all_logs()
        );
        said
    }

    pub(crate) fn all_logs(&self) -> String {
        let logs = (1..9)
            .map(|node| self.log(node))
            .filter(|log| !log.is_empty());
        logs.collect::<Vec<_>>().join("\n---\n")
    }

    /// Waits until a node listens for the first time. A leader does not imply this, because a
    /// majority can elect one while another node is still starting.
    pub(crate) fn wait_for_first_start(&self, node: u64) {
        wait_until("the node listens", || self.log(node).contains("listening"));
    }

    pub(crate) fn wait_for_leader(&self) {
        wait_until("the cell has a leader", || {
            let said = self.operate(&["member", "ls"]);
            said.code == 0 && said.out.contains(" leader ")
        });
    }

    /// Returns the address in a node's configuration.
    pub(crate) fn address(&self, node: u64) -> String {
        let own = NodeConfig::load(&self.home(node).join("node.toml")).expect("a configuration");
        own.address().expect("an address").to_string()
    }

    /// Returns a node's status, if it answers.
    pub(crate) fn status(&self, node: u64) -> Option<Status> {
        let address = self.address(node);
        let client = ClientConfig::load(&self.layout.operator).expect("a configuration");
        let runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = { runtime }.enable_all().build().expect("a runtime");
        let asked = probe(&client, &address, Duration::from_secs(4));
        runtime.block_on(asked).ok()
    }

    /// The last slot that a node has applied; 0 if it does not answer.
    pub(crate) fn applied(&self, node: u64) -> u64 {
        self.status(node).map_or(0, |status| status.applied)
    }

    pub(crate) fn leader(&self) -> u64 {
        let mut leader = None;
        wait_until("a node leads", || {
            let members = self.members();
            let leads = members.iter().find(|node| node["role"] == "leader");
            leader = leads.and_then(|node| node["node"].as_u64());
            leader.is_some()
        });
        leader.expect("it was waited for")
    }

    /// Returns the voting nodes of the newest known membership.
    pub(crate) fn voters(&self) -> Vec<u64> {
        let members = self.members();
        let voters = members.iter().filter(|node| node["role"] != "learner");
        voters.filter_map(|node| node["node"].as_u64()).collect()
    }

    /// Returns the nodes that `lockd member ls` lists.
    pub(crate) fn members(&self) -> Vec<Value> {
        let said = once_reachable(|| self.operate(&["member", "ls", "--json"]));
        assert_eq!(said.code, 0, "{}", said.err);
        let mut listing: Value = serde_json::from_str(&said.out).expect("JSON");
        serde_json::from_value(listing["nodes"].take()).expect("nodes")
    }

    /// Prepares and starts a joining node. Returns its number and its address.
    pub(crate) fn prepare(&mut self) -> (u64, String) {
        let root = self.root();
        let root = root.to_str().expect("text");
        let said = self.succeed(&["member", "prepare", root, &address_flag()]);
        let word = |after: &str| {
            let rest = said.out.split(after).nth(1).expect("it is said");
            rest.split_whitespace().next().expect("a word").to_owned()
        };
        let node = word("node ").parse().expect("a number");
        let address = word("--address ");
        self.start(node);
        (node, address)
    }

    pub(crate) fn prepare_and_add(&mut self) -> u64 {
        let (node, address) = self.prepare();
        self.succeed(&["member", "add", &node.to_string(), "--address", &address]);
        node
    }
}

fn address_flag() -> String {
    format!("--address={}", free_address().expect("a port"))
}

fn process_of(cell: &mut OwnCell, node: u64) -> &mut process::Process {
    cell.process(NodeId(node)).expect("the node was started")
}

fn exit_code(status: ExitStatus) -> i32 {
    status.code().expect("not ended by a signal")
}

/// A client that holds one lock throughout and repeatedly takes others, and panics if a lock is
/// lost.
pub(crate) struct Load {
    stop: Arc<AtomicBool>,
    cycles: Arc<AtomicU64>,
    thread: Option<JoinHandle<u64>>,
}

impl Load {
    pub(crate) fn start(config: &Path) -> Load {
        let (stop, cycles) = (Arc::<AtomicBool>::default(), Arc::<AtomicU64>::default());
        let (stopped, counted) = (stop.clone(), cycles.clone());
        let config = config.to_owned();
        let thread = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread();
            let runtime = { runtime }.enable_all().build().expect("a runtime");
            runtime.block_on(cycle(&config, &stopped, &counted))
        });
        let load = Load {
            stop,
            cycles,
            thread: Some(thread),
        };
        load.go_on(1);
        load
    }

    /// Returns how often a lock was acquired and released.
    pub(crate) fn cycles(&self) -> u64 {
        self.cycles.load(Ordering::Relaxed)
    }

    /// Waits until the client has acquired and released a lock `more` further times.
    pub(crate) fn go_on(&self, more: u64) {
        let until = self.cycles() + more;
        wait_until("the client is served", || {
            assert!(!self.thread.as_ref().is_some_and(JoinHandle::is_finished));
            self.cycles() >= until
        });
    }

    /// Stops the client, and returns the highest fencing token that it saw.
    pub(crate) fn finish(mut self) -> u64 {
        self.stop.store(true, Ordering::Relaxed);
        let thread = self.thread.take().expect("it runs");
        thread.join().expect("nothing was lost")
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

async fn cycle(config: &Path, stop: &AtomicBool, cycles: &AtomicU64) -> u64 {
    let client = Client::builder()
        .config_file(config)
        .expect("a configuration");
    let client = client
        .ttl(Duration::from_secs(20))
        .connect()
        .await
        .expect("connected");
    let held = client
        .lock("held")
        .wait(Wait::Forever)
        .acquire()
        .await
        .expect("free");
    let session = client.session_id();
    let mut last = held.token();
    while !stop.load(Ordering::Relaxed) {
        let name = format!("cycle/{}", cycles.load(Ordering::Relaxed) % 10);
        match client
            .lock(name.as_str())
            .wait(Wait::Forever)
            .acquire()
            .await
        {
            Ok(guard) => {
                assert!(
                    guard.token() > last,
                    "tokens rise: {} after {last}",
                    guard.token()
                );
                last = guard.token();
                guard.release().await.expect("released");
                cycles.fetch_add(1, Ordering::Relaxed);
            }
            Err(AcquireError::Unavailable { .. }) => {}
            Err(error) => panic!("{error}"),
        }
        let state = held.state();
        assert!(!matches!(state, GuardState::Lost { .. }), "{state:?}");
        assert_eq!(client.session_id(), session);
    }
    held.release().await.expect("still held");
    client.close().await;
    last.0
}
