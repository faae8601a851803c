//! A cell, a database, and machines that each have a gateway and start the same billing job.
//!
//! A machine reaches the cell and the database only through forwarders of its own, which can cut it
//! off. So the cell has one node, which does not listen at its advertised address.

use std::fs;
use std::net::{SocketAddr, TcpListener};
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use gateway_fixtures::{Bed, PATIENCE, Watched, until};
use lockd::dev::DevCell;
use lockd::init::{InitOptions, init};
use lockd_runtime::status_socket::{Answer, ask};
use lockd_testbed::cell::listen_at;
use lockd_testbed::forwarder::{Forwarder, Line};
use lockd_testbed::free_address;
use lockd_testbed::process::Process;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tokio_postgres::Client;

pub(super) const TTL: Duration = Duration::from_secs(8);

/// The number of orders in `billing.sh`.
pub(super) const INVOICES: usize = 20;

const JOB: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/tests/end_to_end/takeover/billing.sh"
);

pub(super) struct Billing {
    cell: DevCell,
    advertised: TcpListener,
    node: SocketAddr,
    admin: Client,
    bed: Bed,
}

#[derive(Clone, Copy)]
pub(super) enum Fault {
    Frozen,
    Killed,
    CutOff,
}

pub(super) struct Machine {
    pub(super) name: String,
    once: Process,
    gateway: Watched,
    line: Arc<Line>,
    _forwarders: [Forwarder; 2],
    /// The stopped processes: `lockd once`, its keeper, the job's, and the gateway.
    frozen: Vec<Pid>,
}

impl Billing {
    pub(super) async fn start() -> Billing {
        let bed = Bed::new().await;
        let admin = bed.admin().await;
        let table = "create table invoices (id int, machine text); grant all on invoices to app";
        admin.batch_execute(table).await.unwrap();
        let advertised = TcpListener::bind("127.0.0.1:0").unwrap();
        let options = InitOptions {
            addresses: vec![advertised.local_addr().unwrap().into()],
            ..InitOptions::default()
        };
        let layout = init(&bed.dir.path().join("cell"), &options).unwrap();
        let node = free_address().unwrap();
        listen_at(&layout.nodes[0], node).unwrap();
        Billing {
            cell: DevCell::run(layout).unwrap(),
            advertised,
            node,
            admin,
            bed,
        }
    }

    pub(super) async fn start_machines(&self, count: usize, attempts: usize) -> Vec<Machine> {
        let mut machines = Vec::new();
        for number in 1..=count {
            machines.push(self.start_machine(format!("m{number}"), attempts).await);
        }
        machines
    }

    /// Waits until an attempt has started, and takes its machine out of the list.
    pub(super) async fn take_runner(&self, machines: &mut Vec<Machine>, attempt: usize) -> Machine {
        until(async || self.read("starts").matches('\n').count() >= attempt).await;
        let starts = self.read("starts");
        let start = starts.lines().nth(attempt - 1).unwrap();
        let is_runner = |it: &Machine| start == format!("{} {attempt}", it.name);
        machines.remove(machines.iter().position(is_runner).expect(&starts))
    }

    pub(super) async fn until_billed(&self, invoices: usize) {
        let query = "select from invoices";
        until(async || self.admin.query(query, &[]).await.unwrap().len() >= invoices).await;
    }

    /// Lets a machine's job write one invoice, and waits until the machine has written any.
    pub(super) async fn await_invoice(&self, machine: &mut Machine) {
        machine.bill(1);
        let (query, name) = ("select from invoices where machine = $1", &machine.name);
        until(async || !self.admin.query(query, &[name]).await.unwrap().is_empty()).await;
    }

    /// Asserts that each order has exactly one invoice, and returns the machine that wrote each.
    pub(super) async fn invoices(&self) -> Vec<String> {
        let query = "select id, machine from invoices order by id";
        let rows = self.admin.query(query, &[]).await.unwrap();
        let orders = Vec::from_iter(rows.iter().map(|row| row.get::<_, i32>(0)));
        assert_eq!(orders, Vec::from_iter((1..).take(INVOICES)));
        rows.iter().map(|row| row.get(1)).collect()
    }

    /// Asserts that `lockd runs` finds no trouble, and returns the results of the tick's attempts.
    pub(super) fn results(&self) -> Vec<String> {
        let config = self.route(&self.cell.client_config(), "observer", self.node);
        let mut runs = Command::new(lockd());
        runs.env("LOCKD_CONFIG", config);
        let said = runs.args(["runs", "billing", "--check", "--json"]).output();
        let said = said.unwrap();
        assert!(said.status.success(), "{said:?}");
        let job: Value = serde_json::from_slice(&said.stdout).unwrap();
        let result = |(run, attempt): (&Value, u64)| {
            assert_eq!(run["attempt"], attempt, "{job}");
            run["result"].as_str().unwrap().to_owned()
        };
        let runs = job["runs"].as_array().unwrap();
        runs.iter().rev().zip(1..).map(result).collect()
    }

    /// Reads a file of the jobs, which need not exist yet.
    pub(super) fn read(&self, name: &str) -> String {
        fs::read_to_string(self.bed.dir.path().join(name)).unwrap_or_default()
    }

    async fn start_machine(&self, name: String, attempts: usize) -> Machine {
        let line = Arc::new(Line::default());
        let forward = async |server| {
            let started = Forwarder::start(free_address()?, vec![server], Arc::clone(&line));
            started.await
        };
        let to_cell = forward(self.node).await.unwrap();
        let to_database = forward(self.bed.server_address()).await.unwrap();

        let identity = self.route(&self.cell.gateway_config(), &name, to_cell.address);
        // The guard rules are for other tables, but they restrict logins to listed users.
        let settings = self.bed.settings_at(to_database.address);
        let settings = settings.with_server("fenced_users = ['app']");
        let gateway = Watched::start(settings.with_cell(&identity)).await;
        until(async || is_ready(gateway.address).await).await;

        let identity = self.route(&self.cell.client_config(), &name, to_cell.address);
        // Under the name of the host whose run was lost, a machine would let the others go first.
        let mut once = Command::new("unshare");
        once.args(["--map-root-user", "--uts", "sh", "-ec"]);
        once.args([
            r#"hostname "$MACHINE"; exec "$0" "$@""#.as_ref(),
            lockd().as_os_str(),
        ]);
        once.args(["once", "billing", "--cron=@yearly", "--late=400d"])
            .arg(format!("--attempts={attempts}"))
            .arg(format!("--ttl={}s", TTL.as_secs()))
            .args(["--login=URL", "--", "sh", JOB])
            .current_dir(&self.bed.dir)
            .env("LOCKD_CONFIG", identity)
            .env("MACHINE", &name)
            .env("URL", self.bed.url("app", gateway.address))
            .stdin(Stdio::piped());
        Machine {
            once: Process::spawn_without_log(&name, &mut once).unwrap(),
            name,
            gateway,
            line,
            _forwarders: [to_cell, to_database],
            frozen: Vec::new(),
        }
    }

    /// Writes a copy of a `client.toml` that reaches the node over TCP at `address`.
    fn route(&self, config: &Path, name: &str, address: SocketAddr) -> PathBuf {
        let advertised = self.advertised.local_addr().unwrap().to_string();
        let text = fs::read_to_string(config).unwrap();
        let text = text.replace(&advertised, &address.to_string());
        let copy = config.with_file_name(format!("{name}.toml"));
        fs::write(&copy, format!("transport = \"tcp\"\n{text}")).unwrap();
        copy
    }
}

impl Machine {
    /// Allows the job to write this many more invoices.
    pub(super) fn bill(&mut self, invoices: usize) {
        // The pipe is closed if the job has ended.
        let _ = self.once.write("\n".repeat(invoices).as_bytes());
    }

    pub(super) fn suffer(&mut self, fault: Fault) {
        match fault {
            Fault::CutOff => self.line.cut(),
            Fault::Frozen => self.freeze(),
            Fault::Killed => {
                // The processes are stopped first, so that none reacts to the death of another.
                self.freeze();
                signal(self.frozen.drain(..), Signal::KILL);
            }
        }
    }

    /// Resumes the gateway and the job, but not `lockd once` and its keeper.
    pub(super) fn resume_job(&mut self) {
        signal(self.frozen.drain(2..), Signal::CONT);
    }

    /// Ends a freeze or a partition. The job wakes up before the processes that would end it.
    pub(super) fn recover(&mut self) {
        self.line.heal();
        signal(self.frozen.drain(..).rev(), Signal::CONT);
    }

    /// Waits for `lockd once`, and returns its status as a shell would.
    pub(super) fn exit_code(&mut self) -> i32 {
        let status = self.once.wait(PATIENCE).unwrap();
        status
            .code()
            .or(status.signal().map(|it| 128 + it))
            .unwrap()
    }

    fn freeze(&mut self) {
        self.stop_tree(self.once.pid().cast_signed());
        self.stop_tree(self.gateway.pid().as_raw_pid());
    }

    /// Stops a process, and then its descendants.
    fn stop_tree(&mut self, process: i32) {
        let pid = Pid::from_raw(process).unwrap();
        signal([pid], Signal::STOP);
        self.frozen.push(pid);
        let threads = fs::read_dir(format!("/proc/{process}/task"));
        for thread in threads.into_iter().flatten().flatten() {
            let children = fs::read_to_string(thread.path().join("children"));
            for child in children.unwrap_or_default().split_whitespace() {
                self.stop_tree(child.parse().unwrap());
            }
        }
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        signal(self.frozen.drain(..), Signal::KILL);
    }
}

fn signal(processes: impl IntoIterator<Item = Pid>, signal: Signal) {
    for pid in processes {
        // A process of the job may have ended by itself.
        let _ = kill_process(pid, signal);
    }
}

async fn is_ready(gateway: SocketAddr) -> bool {
    matches!(ask(gateway).await, Some(Answer::Status(it)) if it.ready)
}

fn lockd() -> PathBuf {
    Path::new(env!("CARGO_BIN_EXE_gateway")).with_file_name("lockd")
}
