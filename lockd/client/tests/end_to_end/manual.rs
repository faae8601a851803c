//! Runs the examples that the README and the manual print in full, each as a process.

use std::process::{Command, Stdio};
use std::time::Duration;

use lockd::dev::DevCell;
use lockd_client::Wait;
use lockd_testbed::cell::in_process;
use lockd_testbed::process::Process;
use rustix::process::{Pid, Signal, kill_process};

use crate::{connect, operator, until};

const README: &str = include_str!("../../../../README.md");
const PAGE: &str = include_str!("../../../../docs/clients/rust.md");
const FIRST_LOCK: &str = include_str!("../../examples/first_lock.rs");
const LEADER_LOOP: &str = include_str!("../../examples/leader_loop.rs");

const PATIENCE: Duration = Duration::from_secs(60);

#[test]
fn the_documents_print_the_examples_unchanged() {
    for (document, example) in [
        (README, FIRST_LOCK),
        (PAGE, FIRST_LOCK),
        (PAGE, LEADER_LOOP),
    ] {
        let (header, code) = example.split_once("\n\n").expect("a header");
        assert!(
            document.contains(&format!("```rust\n{code}```")),
            "{header}"
        );
    }
}

#[tokio::test]
async fn the_first_lock_is_free_when_its_program_has_exited() {
    let cell = in_process(None).expect("a cell");
    let client = connect(&cell).await;
    let mut example = start(&cell, "first_lock", &[]);
    let token = next_token(&mut example, "holding orders/42");
    assert!(example.wait(PATIENCE).expect("it exits").success());
    let next = client.lock("orders/42").wait(Wait::Try).await;
    assert!(next.expect("released").token().0 > token);
}

#[tokio::test]
async fn a_leader_campaigns_again_after_a_loss_and_resigns_at_a_signal() {
    let cell = in_process(None).expect("a cell");
    let operator = operator(&cell).await;
    let election = operator.election("scheduler");
    let leader = async || {
        election
            .leader()
            .await
            .expect("answered")
            .map(|it| it.value)
    };
    let has_waiter = async || {
        let lock = operator.who("scheduler").await.expect("answered");
        lock.is_some_and(|lock| !lock.waiters.is_empty())
    };
    let mut a = start(&cell, "leader_loop", &["a"]);
    let first = next_token(&mut a, "leading");
    let mut b = start(&cell, "leader_loop", &["b"]);
    until(&has_waiter).await;

    let broken = operator.break_lock("scheduler", "a test", false).await;
    broken.expect("held");
    let second = next_token(&mut b, "leading");
    until(&has_waiter).await;

    stop(&mut b, Signal::INT);
    assert_eq!(leader().await, Some(b"a".to_vec()));
    let third = next_token(&mut a, "leading");
    assert!(first < second && second < third);

    stop(&mut a, Signal::TERM);
    assert_eq!(leader().await, None);
}

/// Starts an example, which `cargo test` builds together with the tests.
fn start(cell: &DevCell, name: &str, arguments: &[&str]) -> Process {
    let tests = std::env::current_exe().expect("a path");
    let mut places = tests.ancestors().map(|it| it.join("examples").join(name));
    let example = places.find(|it| it.is_file());
    let mut command =
        Command::new(example.expect("`cargo build -p lockd-client --examples` builds the example"));
    command.args(arguments).stdout(Stdio::piped());
    command.env_remove("LOCKD_IDENTITY");
    command.env("LOCKD_CONFIG", cell.client_config());
    Process::spawn_without_log(name, &mut command).expect("it starts")
}

/// Reads the line "`activity` with token N", and returns the token.
fn next_token(example: &mut Process, activity: &str) -> u64 {
    let line = example.read_line(PATIENCE).expect("a line");
    let token = line.strip_prefix(&format!("{activity} with token "));
    token.expect(&line).parse().expect(&line)
}

fn stop(example: &mut Process, signal: Signal) {
    let pid = i32::try_from(example.pid()).ok().and_then(Pid::from_raw);
    kill_process(pid.expect("a process id"), signal).expect("it runs");
    assert!(example.wait(PATIENCE).expect("it exits").success());
}
