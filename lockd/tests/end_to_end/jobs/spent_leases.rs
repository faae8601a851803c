//! Commands that get their lock, or the record of their run, when their lease is nearly spent.
//!
//! A command is frozen while the cell's answer reaches its socket. It resumes late in its lease,
//! and the node is frozen then, so that no renewal succeeds.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::thread::sleep;
use std::time::Duration;

use lockd_client::ClientConfig;
use lockd_testbed::forwarder::{Forwarder, Line};
use rustix::process::{Signal, kill_process};
use tokio::runtime::Runtime;

use crate::cli_support::{Process, Said, pid, wait_until, with_config};
use crate::nodes::Nodes;

const TTL: Duration = Duration::from_secs(12);

/// The age of a lease under which a job would be signalled soon, but not at once: 57 % of the TTL.
/// A stall of the machine only makes the lease older, and the job must wait then too.
const WITHIN_MARGIN: Duration = Duration::from_millis(6_840);

/// The age of a lease under which a job would be signalled at once: two thirds of the TTL.
const PAST_MARGIN: Duration = Duration::from_secs(8);

fn start(config: &Path, words: &str) -> Process {
    let mut command = with_config(config, &Vec::from_iter(words.split(' ')));
    command.arg(format!("--ttl={}s", TTL.as_secs()));
    command.args(["--", "echo", "ran"]);
    Process::start(command)
}

/// Freezes the node, and resumes the frozen commands when their leases have at least this age.
fn spend_leases(nodes: &Nodes, commands: &[Process], age: Duration) {
    kill_process(pid(nodes.pid(1)), Signal::STOP).unwrap();
    sleep(age);
    commands.iter().for_each(|it| it.signal(Signal::CONT));
}

fn end_outage(nodes: &Nodes) {
    kill_process(pid(nodes.pid(1)), Signal::CONT).unwrap();
}

/// Reads messages until the command waits for a renewal, or has lost its lease on a busy machine.
fn await_delay(command: &mut Process) -> String {
    loop {
        let line = command.error_line();
        assert!(!line.contains("is being lost"), "{line}");
        if !line.starts_with("lockd: waiting for") {
            return line;
        }
    }
}

#[track_caller]
fn expect_end(command: Process, code: i32, output: &str) -> String {
    let said = Said::of(command.wait());
    assert_eq!((said.code, &*said.out), (code, output), "{}", said.err);
    assert!(!said.err.contains("is being lost"), "{}", said.err);
    said.err
}

/// Starts a standby for each set of flags, and grants all of them a lock with a spent lease.
fn late_grants<const N: usize>(nodes: &Nodes, flags: [&str; N], age: Duration) -> [Process; N] {
    let config = &nodes.layout.clients[0];
    let mut holder = with_config(config, &["lock", "a", "--ttl=5m", "--wait=1m"]);
    holder.args(["--", "sh", "-c", "echo ran; cat"]);
    holder.stdin(Stdio::piped());
    let mut holder = Process::start(holder);
    assert_eq!(holder.line(), "ran");
    let lock = "lock a --shared --conflict-exit-code=7";
    let standbys = flags.map(|it| start(config, format!("{lock} {it}").trim_end()));
    wait_until("all standbys wait", || {
        let who = nodes.operate(&["who", "a", "--json"]).out;
        let who: serde_json::Value = serde_json::from_str(&who).unwrap_or_default();
        who["waiters"].as_array().is_some_and(|it| it.len() == N)
    });
    standbys.iter().for_each(|it| it.signal(Signal::STOP));
    expect_end(holder, 0, "");
    spend_leases(nodes, &standbys, age);
    standbys
}

#[test]
fn a_standby_starts_its_job_after_the_next_renewal() {
    let nodes = Nodes::started_with(1);
    let [mut standby] = late_grants(&nodes, ["--wait=10m"], PAST_MARGIN);
    await_delay(&mut standby);
    end_outage(&nodes);
    expect_end(standby, 0, "ran\n");
}

#[test]
fn no_job_starts_while_the_renewal_is_missing() {
    let nodes = Nodes::started_with(1);
    let flags = ["", "--wait=10s", "--wait=10m", "--wait=10m"];
    let [unlimited, limited, mut interrupted, mut patient] =
        late_grants(&nodes, flags, WITHIN_MARGIN);
    await_delay(&mut interrupted);
    interrupted.signal(Signal::TERM);
    expect_end(interrupted, 143, "");
    expect_end(limited, 122, "");
    expect_end(unlimited, 122, "");
    while !await_delay(&mut patient).contains("asking again") {}
    end_outage(&nodes);
    expect_end(patient, 0, "ran\n");
}

/// A cell of one node, whose answers reach `lockd once` one at a time.
struct Stepped {
    nodes: Nodes,
    config: PathBuf,
    forwarder: Forwarder,
    _runtime: Runtime,
}

impl Stepped {
    fn new() -> Stepped {
        let (nodes, runtime) = (Nodes::started_with(1), Runtime::new().unwrap());
        let direct = &nodes.layout.clients[0];
        let node = ClientConfig::load(direct).unwrap().nodes.remove(0);
        let forwarder = runtime.block_on(Forwarder::to(node.parse().unwrap()));
        let (forwarder, config) = (forwarder.unwrap(), direct.with_file_name("stepped.toml"));
        let text = fs::read_to_string(direct).unwrap();
        let text = text.replace(&node, &forwarder.address.to_string());
        fs::write(&config, format!("transport = 'tcp'\n{text}")).unwrap();
        Stepped {
            nodes,
            config,
            forwarder,
            _runtime: runtime,
        }
    }

    fn line(&self) -> &Line {
        &self.forwarder.line
    }

    /// Starts a job, and leaves it frozen as soon as `lockd QUERY JOB` finds it.
    fn start_until(&self, query: &str, job: &str) -> Process {
        self.line().step();
        let command = start(&self.config, &format!("once {job} --every=1d"));
        wait_until("the cell knows the job", || {
            self.step(&command);
            self.nodes.operate(&[query, job]).code == 0
        });
        command
    }

    /// Lets the command run until the node has answered it, and freezes it with that answer unread.
    fn step(&self, command: &Process) {
        command.signal(Signal::CONT);
        wait_until("the node answers", || self.line().is_holding());
        command.signal(Signal::STOP);
        self.line().step();
    }

    fn spend_lease(&self, command: &Process, age: Duration) {
        self.line().open();
        spend_leases(&self.nodes, std::slice::from_ref(command), age);
    }
}

#[test]
fn a_lease_that_ends_before_the_run_is_recorded_keeps_the_tick() {
    let cell = Stepped::new();
    let command = cell.start_until("who", "job");
    // The holder reads the job's record once more.
    cell.step(&command);
    cell.spend_lease(&command, WITHIN_MARGIN);
    sleep(TTL.saturating_sub(WITHIN_MARGIN));
    end_outage(&cell.nodes);
    expect_end(command, 0, "ran\n");
}

#[test]
fn a_recorded_run_starts_after_the_next_renewal() {
    let cell = Stepped::new();
    // A stall of the machine can end the lease, so the trial may need repeating.
    let has_run = ["first", "second", "third"].into_iter().any(|job| {
        let mut command = cell.start_until("runs", job);
        cell.spend_lease(&command, PAST_MARGIN);
        await_delay(&mut command);
        end_outage(&cell.nodes);
        let said = Said::of(command.wait());
        assert_eq!(said.code == 0, said.out == "ran\n", "{}", said.err);
        said.code == 0
    });
    assert!(has_run);
}
