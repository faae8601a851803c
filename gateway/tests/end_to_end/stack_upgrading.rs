//! The manual's rolling upgrade of a whole installation from the previous release: three nodes, the
//! fence in PostgreSQL, a gateway and the clients, while holders write.
//!
//! Each of three workers passes its own lock from one `lockd` command to the next. The command only
//! hands its login or ticket to the test, which writes with it and continues after the release. So
//! every new holder has a stale predecessor to shut out.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, ScopedJoinHandle};

use gateway_fixtures::released::Program;
use gateway_fixtures::{GatewayConfig, PATIENCE, connect, start_server, try_connect, until};
use lockd::init::CellLayout;
use lockd_client::ClientConfig;
use lockd_protocol::NodeId;
use lockd_testbed::cell::OwnCell;
use lockd_testbed::free_address;
use lockd_testbed::process::Process;
use rustix::process::Signal;
use tokio::runtime::Builder;
use tokio_postgres::Client;

/// The number of handovers of each lock after each step of the upgrade.
const HANDOVERS: u64 = 3;

/// The number of writes that each holder gets acknowledged before its lock is released.
const WRITES: u32 = 5;

/// Each worker's lock, its command, and whether it writes with transaction tickets.
const WORKERS: [(&str, &str, bool); 3] = [
    ("login", "lock login --wait 60s --login URL", false),
    ("once", "once once --every 1d --again --login URL", false),
    ("ticket", "lock ticket --wait 60s", true),
];

/// The tables have no guard rule. The row in `heads` orders the writes under one lock.
const TABLES: &str = "
    create role app login;
    create table heads (lock text primary key, token bigint);
    create table writes (token bigint, number int, is_stale bool, primary key (token, number));
    insert into heads values ('login', 0), ('once', 0), ('ticket', 0);
    grant all on heads, writes to app;";

#[test]
#[ignore = "needs the released programs in LOCKD_RELEASED: `cargo xtask long upgrades` builds them"]
fn rolling_upgrade_has_no_stale_write_no_lost_write_and_no_repeated_token() {
    let released = std::env::var_os("LOCKD_RELEASED").expect("LOCKD_RELEASED is set");
    let old_lockd = Path::new(&released).join("lockd");
    let new_lockd = Path::new(env!("CARGO_BIN_EXE_gateway")).with_file_name("lockd");
    let (server, dir) = (start_server(), tempfile::tempdir().unwrap());
    let admin_url = server.url("postgres", "postgres");
    block_on(async { connect(&admin_url).await.batch_execute(TABLES).await }).unwrap();
    let mut cell = start_cell(&old_lockd, dir.path());
    block_on(until(async || cell.is_whole().await));

    let listen = free_address().unwrap().to_string();
    let settings = GatewayConfig::new(&server.url("fence_gateway", "postgres"));
    let settings = settings.set("listen", listen.as_str());
    let config = settings
        .with_cell(cell.gateway_config().as_ref())
        .write(&dir);
    Program::released().install(&config, &admin_url);
    let mut gateway = Program::released().serve(&config);

    let load = Load {
        lockd: Mutex::new(old_lockd),
        directory: dir.path().to_owned(),
        client_config: cell.client_config().to_owned(),
        url: format!("postgres://app@{listen}/postgres"),
        handovers: Default::default(),
        is_over: AtomicBool::new(false),
        acknowledged: Mutex::default(),
    };
    let tokens = load.during(async |workers| {
        workers.continue_after("the start").await;
        for node in (1..=3).map(NodeId) {
            let old = cell.process(node).unwrap();
            old.ask_to_stop().unwrap();
            assert!(old.wait(PATIENCE).unwrap().success());
            start_node(&mut cell, &new_lockd, node);
            until(async || cell.is_whole().await).await;
            workers
                .continue_after(&format!("the upgrade of node {node}"))
                .await;
        }
        Program::current().install(&config, &admin_url);
        workers.continue_after("the upgrade of the fence").await;
        gateway.signal(Signal::TERM);
        gateway.wait();
        gateway = Program::current().serve(&config);
        workers.continue_after("the upgrade of the gateway").await;
        new_lockd.clone_into(&mut load.lockd.lock().unwrap());
        workers.continue_after("the upgrade of the clients").await;
    });

    assert!(tokens.iter().all(|own| own.is_sorted()));
    let all = tokens.concat();
    assert_eq!(BTreeSet::from_iter(&all).len(), all.len(), "{tokens:?}");
    let select = "select * from writes";
    let rows = block_on(async { connect(&admin_url).await.query(select, &[]).await }).unwrap();
    let key = |row: &tokio_postgres::Row| (row.get::<_, i64>(0), row.get::<_, i32>(1));
    let stale = Vec::from_iter(rows.iter().filter(|row| row.get(2)).map(key));
    assert_eq!(stale, []);
    let stored = BTreeSet::from_iter(rows.iter().map(key));
    let acknowledged = load.acknowledged.into_inner().unwrap();
    assert!(acknowledged.len() >= all.len() * WRITES as usize);
    let lost = Vec::from_iter(acknowledged.difference(&stored));
    assert!(lost.is_empty(), "{lost:?}");
}

fn start_cell(lockd: &Path, dir: &Path) -> OwnCell {
    let root = dir.join("cell");
    let addresses = [(); 3].map(|()| format!("--address={}", free_address().unwrap()));
    let mut init = Command::new(lockd);
    let made = init
        .arg("init")
        .arg(&root)
        .args(addresses)
        .output()
        .unwrap();
    assert!(made.status.success(), "{made:?}");
    let identity = |name: &str| root.join(name).join("client.toml");
    let layout = CellLayout {
        cell: ClientConfig::load(identity("operator")).unwrap().cell,
        nodes: Vec::from([1, 2, 3].map(|node| root.join(format!("node-{node}/node.toml")))),
        clients: vec![identity("client"), identity("gateway")],
        operator: identity("operator"),
    };
    let mut cell = OwnCell::over(layout, &root, dir);
    (1..=3).for_each(|node| start_node(&mut cell, lockd, NodeId(node)));
    cell
}

fn start_node(cell: &mut OwnCell, lockd: &Path, node: NodeId) {
    let mut serve = Command::new(lockd);
    serve.args(["serve", "--config"]);
    serve.arg(cell.home(node).join("node.toml"));
    cell.launch(node, serve).unwrap();
}

/// The state that the workers share with the upgrade.
struct Load {
    /// The program of each further holder.
    lockd: Mutex<PathBuf>,
    directory: PathBuf,
    client_config: PathBuf,
    url: String,
    /// For each worker, how often it has taken its lock and finished the work under it.
    handovers: [AtomicU64; WORKERS.len()],
    is_over: AtomicBool,
    /// The token and the number of each write whose commit was acknowledged.
    acknowledged: Mutex<BTreeSet<(i64, i32)>>,
}

/// The running workers. Dropping this stops them, also in a panic.
struct Workers<'a> {
    load: &'a Load,
    threads: &'a [ScopedJoinHandle<'a, Vec<i64>>],
}

impl Workers<'_> {
    /// Waits until each lock has had [`HANDOVERS`] holders that began after this call.
    async fn continue_after(&self, name: &str) {
        println!("after {name}");
        let count = |it: &AtomicU64| it.load(Ordering::Relaxed);
        let before = self.load.handovers.each_ref().map(count);
        for (handovers, before) in self.load.handovers.iter().zip(before) {
            until(async || {
                assert!(!self.threads.iter().any(ScopedJoinHandle::is_finished));
                count(handovers) > before + HANDOVERS
            })
            .await;
        }
    }
}

impl Drop for Workers<'_> {
    fn drop(&mut self) {
        self.load.is_over.store(true, Ordering::Relaxed);
    }
}

impl Load {
    /// Runs the workers during `upgrade`, and returns the tokens of each. They have their own
    /// threads, because the steps of the upgrade block.
    fn during(&self, upgrade: impl AsyncFnOnce(Workers<'_>)) -> [Vec<i64>; WORKERS.len()] {
        thread::scope(|scope| {
            let threads: [_; WORKERS.len()] =
                std::array::from_fn(|index| scope.spawn(move || block_on(self.work(index))));
            block_on(upgrade(Workers {
                load: self,
                threads: &threads,
            }));
            threads.map(|thread| thread.join().unwrap())
        })
    }

    async fn work(&self, index: usize) -> Vec<i64> {
        let mut tokens = Vec::new();
        let mut stale: Option<Writer> = None;
        while !self.is_over.load(Ordering::Relaxed) {
            let has_written = AtomicBool::new(false);
            let hold = async {
                let (command, mut writer) = self.acquire(index).await;
                for _ in 0..WRITES {
                    writer.write_as_holder().await;
                    has_written.store(true, Ordering::Relaxed);
                }
                (command, writer)
            };
            let intrude = async {
                if let Some(stale) = &mut stale {
                    stale.write_until_shut_out(&has_written).await;
                }
            };
            let ((mut command, writer), ()) = tokio::join!(hold, intrude);
            command.close_input();
            let status = command.wait(PATIENCE).unwrap();
            assert!(status.success(), "{}: {status}", writer.lock);
            tokens.push(writer.token);
            stale = Some(writer);
            self.handovers[index].fetch_add(1, Ordering::Relaxed);
        }
        tokens
    }

    /// Starts a command that holds the worker's lock until its input is closed.
    async fn acquire(&self, index: usize) -> (Process, Writer<'_>) {
        let (lock, words, has_tickets) = WORKERS[index];
        let script = "echo $LOCKD_TOKEN $URL $LOCKD_TICKET >$0.new && mv $0.new $0 && cat";
        let mut command = Command::new(&*self.lockd.lock().unwrap());
        command.args(words.split(' '));
        command.args(["--ttl", "30s", "--", "sh", "-c", script, lock]);
        command.env("LOCKD_CONFIG", &self.client_config);
        command.env("URL", &self.url).current_dir(&self.directory);
        let command = command.stdin(Stdio::piped());
        let mut command = Process::spawn_without_log(lock, command).unwrap();
        let file = self.directory.join(lock);
        until(async || {
            assert_eq!(command.exit_status().unwrap(), None, "{lock}");
            file.exists()
        })
        .await;
        let grant = fs::read_to_string(&file).unwrap();
        fs::remove_file(file).unwrap();
        let [token, url, ticket] = Vec::from_iter(grant.split_whitespace())[..] else {
            panic!("{lock}: the command's environment is incomplete");
        };
        let writer = Writer {
            load: self,
            lock,
            token: token.parse().unwrap(),
            url: url.to_owned(),
            ticket: has_tickets.then(|| ticket.to_owned()),
            connection: None,
            attempts: 0,
        };
        (command, writer)
    }
}

/// A program that writes under one grant, and reconnects after each error.
struct Writer<'a> {
    load: &'a Load,
    lock: &'static str,
    token: i64,
    url: String,
    /// The ticket for each transaction; `None` if the URL has a login.
    ticket: Option<String>,
    connection: Option<Client>,
    attempts: i32,
}

impl Writer<'_> {
    /// Commits one write. Only an outage may make a holder repeat it.
    async fn write_as_holder(&mut self) {
        until(async || match self.write().await {
            Ok(()) => true,
            Err(error) => {
                assert!(is_outage(&error), "{}: {error:?}", self.lock);
                false
            }
        })
        .await;
    }

    /// Writes continuously until the successor has written, and then expects a refusal.
    async fn write_until_shut_out(&mut self, successor_has_written: &AtomicBool) {
        until(async || {
            let is_late = successor_has_written.load(Ordering::Relaxed);
            let Err(error) = self.write().await else {
                assert!(!is_late, "{}: token {} still writes", self.lock, self.token);
                return false;
            };
            let is_stale = error.code().is_some_and(|it| it.code() == "FN001");
            assert!(is_stale || is_outage(&error), "{}: {error:?}", self.lock);
            is_late && is_stale
        })
        .await;
    }

    async fn write(&mut self) -> Result<(), tokio_postgres::Error> {
        let connection = match self.connection.take() {
            Some(connection) => connection,
            None => try_connect(&self.url).await?,
        };
        self.attempts += 1;
        let (lock, token, number) = (self.lock, self.token, self.attempts);
        connection.batch_execute("begin").await?;
        if let Some(ticket) = &self.ticket {
            let present = format!("set local fence.ticket = '{ticket}'");
            connection.batch_execute(&present).await?;
        }
        let write = format!(
            "with head as (update heads set token = greatest(token, {token})
               where lock = '{lock}' returning token)
             insert into writes select {token}, {number}, token > {token} from head"
        );
        connection.batch_execute(&write).await?;
        connection.batch_execute("commit").await?;
        let acknowledged = &self.load.acknowledged;
        acknowledged.lock().unwrap().insert((token, number));
        self.connection = Some(connection);
        Ok(())
    }
}

/// Returns whether the connection was lost or ended, or the fence could not decide for now.
fn is_outage(error: &tokio_postgres::Error) -> bool {
    let code = error.code().map(tokio_postgres::error::SqlState::code);
    code.is_none_or(|code| ["FN004", "57P01"].contains(&code))
}

fn block_on<T>(work: impl Future<Output = T>) -> T {
    let runtime = Builder::new_current_thread().enable_all().build();
    runtime.unwrap().block_on(work)
}
