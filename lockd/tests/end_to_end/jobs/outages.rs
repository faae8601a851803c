//! `lockd lock` in an outage of the cell that is longer than the command's TTL.

use std::process::Stdio;
use std::time::Instant;

use rustix::process::Signal;
use serde_json::Value;

use crate::cli_support::{Process, SHORT_TTL, Said, wait_until, with_config};
use crate::nodes::Nodes;

/// Starts a job that prints a line, and then runs until its input is closed.
fn start(nodes: &Nodes, ttl: &str, flags: &[&str]) -> Process {
    let mut command = with_config(&nodes.layout.clients[0], &["lock", "a", "--ttl", ttl]);
    command.args(flags).stdin(Stdio::piped());
    command.args(["--conflict-exit-code=7", "--", "sh", "-c", "echo ran; cat"]);
    Process::start(command)
}

/// Starts a cell, and a holder whose lease outlasts the test.
fn cell_with_holder() -> (Nodes, Process) {
    let nodes = Nodes::started_with(1);
    let mut holder = start(&nodes, "5m", &["--wait=1m"]);
    assert_eq!(holder.line(), "ran");
    (nodes, holder)
}

/// Returns the sessions in the lock's queue.
fn queue(nodes: &Nodes) -> Vec<Value> {
    let who = nodes.operate(&["who", "a", "--json"]).out;
    let who: Value = serde_json::from_str(&who).unwrap_or_default();
    let waiters = who["waiters"].as_array().into_iter().flatten();
    waiters.map(|waiter| waiter["session"].clone()).collect()
}

/// Kills the cell's node as soon as this many commands wait, and returns their sessions.
fn begin_outage(nodes: &mut Nodes, waiters: usize) -> Vec<Value> {
    wait_until("all commands wait", || queue(nodes).len() == waiters);
    let sessions = queue(nodes);
    nodes.kill(1);
    sessions
}

fn await_retry(command: &mut Process) {
    while !command.error_line().contains("asking again") {}
}

#[track_caller]
fn expect_end(command: Process, code: i32, output: &str) {
    let said = Said::of(command.wait());
    assert_eq!((said.code, &*said.out), (code, output), "{}", said.err);
}

#[test]
fn a_standby_replaces_its_lost_session_and_runs_after_the_outage() {
    let (mut nodes, holder) = cell_with_holder();
    let mut standby = start(&nodes, SHORT_TTL, &["--wait=10m"]);
    let lost = begin_outage(&mut nodes, 1);
    await_retry(&mut standby);
    nodes.start(1);
    wait_until("the standby waits again", || {
        queue(&nodes).iter().any(|session| !lost.contains(session))
    });
    assert!(!queue(&nodes).contains(&lost[0]));
    expect_end(holder, 0, "");
    expect_end(standby, 0, "ran\n");
}

#[test]
fn a_lasting_outage_never_gives_the_conflict_code() {
    let (mut nodes, _holder) = cell_with_holder();
    let unlimited = start(&nodes, SHORT_TTL, &[]);
    let mut interrupted = start(&nodes, SHORT_TTL, &["--wait=10m"]);
    let began = Instant::now();
    let limited = start(&nodes, SHORT_TTL, &["--wait=15s"]);
    begin_outage(&mut nodes, 3);
    expect_end(limited, 122, "");
    assert!(began.elapsed().as_secs() >= 15);
    expect_end(unlimited, 122, "");
    await_retry(&mut interrupted);
    interrupted.signal(Signal::TERM);
    expect_end(interrupted, 143, "");
}

#[test]
fn a_deadline_within_the_lease_is_reported_as_the_user_gave_it() {
    let (mut nodes, _holder) = cell_with_holder();
    let standby = start(&nodes, "5m", &["--wait=15s"]);
    begin_outage(&mut nodes, 1);
    let said = Said::of(standby.wait());
    assert_eq!(said.code, 122, "{}", said.err);
    assert!(said.err.contains("no answer within 15s:"), "{}", said.err);
}

#[test]
fn a_lock_that_stays_taken_after_the_outage_gives_the_conflict_code() {
    let (mut nodes, _holder) = cell_with_holder();
    // A stall of the machine at the deadline is an outage too, so the trial may need repeating.
    let said = (0..3).find_map(|_| {
        let mut standby = start(&nodes, "3s", &["--wait=15s"]);
        begin_outage(&mut nodes, 1);
        await_retry(&mut standby);
        // A wait that the cell timed from its recovery would be too long by this much.
        std::thread::sleep(std::time::Duration::from_secs(2));
        nodes.start(1);
        Some(Said::of(standby.wait())).filter(|said| said.code != 122)
    });
    assert_eq!(said.map(|said| said.code), Some(7));
}

#[test]
fn the_lost_session_of_a_started_job_keeps_its_lock_for_the_ttl() {
    let mut nodes = Nodes::started_with(1);
    let mut job = start(&nodes, SHORT_TTL, &["--wait=1m", "--on-lost=ignore"]);
    assert_eq!(job.line(), "ran");
    nodes.kill(1);
    let ttl = humantime::parse_duration(SHORT_TTL).unwrap();
    std::thread::sleep(ttl);
    let restarted = Instant::now();
    nodes.start(1);
    let mut successor = start(&nodes, "5m", &["--wait=1m"]);
    nodes.wait_for_leader();
    job.wait();
    assert_eq!(successor.line(), "ran");
    assert!(restarted.elapsed() >= ttl);
}
