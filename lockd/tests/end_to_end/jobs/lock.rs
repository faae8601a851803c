//! `lockd lock` as its users see it: exit codes, environment, kinds of locks, and waiting.

mod logins;
mod supervision;
mod ticket_fd;

use std::io::Write as _;
use std::process::Stdio;

use rustix::process::Signal;

use crate::cli_support::{Cell, Process, Said, once_reachable};

#[test]
fn the_commands_own_status_is_passed_through() {
    let cell = Cell::start();
    let run = |script: &str| cell.run(&["lock", "a", "--", "sh", "-c", script]).code;
    assert_eq!(run("exit 0"), 0);
    assert_eq!(run("exit 7"), 7);
    assert_eq!(run("kill -9 $$"), 128 + 9);
    let missing = cell.run(&["lock", "a", "--", "/nonexistent/command"]);
    assert!(missing.one_line(127).contains("/nonexistent/command"));
    let not_executable = cell.config.to_str().expect("text");
    assert!(
        cell.run(&["lock", "a", "--", not_executable])
            .one_line(126)
            .contains("ermission")
    );
}

#[test]
fn the_command_is_told_its_lock_token_ticket_and_session() {
    let cell = Cell::start();
    let script = "echo $LOCKD_LOCK $LOCKD_TOKEN $LOCKD_SESSION $LOCKD_TICKET";
    let said = cell.run(&["lock", "orders/42", "--", "sh", "-c", script]);
    let words: Vec<&str> = said.out.split_whitespace().collect();
    let config = lockd_client::ClientConfig::load(&cell.config).expect("readable");
    let ticket = config
        .verifier()
        .expect("keys")
        .verify(words[3])
        .expect("genuine");
    assert_eq!(words[0], "orders/42");
    assert_eq!(words[1], ticket.token.to_string());
    assert_eq!(words[2], ticket.session.to_string());
}

#[test]
fn readers_run_side_by_side_and_a_writer_waits_for_them() {
    let cell = Cell::start();
    let mut reader = cell.lock(&["report", "--shared"], "echo reads; sleep 30");
    assert_eq!(reader.line(), "reads");
    let shared = ["lock", "report", "--shared", "--try", "--", "true"];
    assert_eq!(cell.run(&shared).code, 0);
    let alone = cell.run(&["lock", "report", "--try", "--", "true"]);
    assert!(alone.one_line(120).contains("held by session"));
    reader.signal(Signal::TERM);
    reader.wait();
}

#[test]
fn semaphore_limits_concurrent_commands() {
    let cell = Cell::start();
    let script = "echo $LOCKD_TICKET; sleep 30";
    let permit = || cell.lock(&["workers", "--permits", "2"], script);
    let (mut one, mut two) = (permit(), permit());
    let config = lockd_client::ClientConfig::load(&cell.config).expect("readable");
    let verifier = config.verifier().expect("keys");
    let fence = |line: String| verifier.verify(&line).expect("genuine").lock.to_string();
    let mut fences = [fence(one.line()), fence(two.line())];
    fences.sort_unstable();
    assert_eq!(fences, ["workers#0", "workers#1"]);
    let flags = ["--permits", "2", "--try", "--conflict-exit-code", "7"];
    let third = cell.run(&[&["lock", "workers"], &flags[..], &["--", "true"]].concat());
    third.one_line(7);
    let other = ["lock", "workers", "--permits", "3", "--try", "--", "true"];
    assert!(cell.run(&other).one_line(123).contains("2 permits"));
    for process in [one, two] {
        process.signal(Signal::TERM);
        process.wait();
    }
}

#[test]
fn command_receives_the_grants_of_all_its_locks() {
    let cell = Cell::start();
    let script = "echo \"$LOCKD_GRANTS\"; sleep 30";
    let mut both = cell.lock(&["account/1", "account/2"], script);
    let grants: serde_json::Value = serde_json::from_str(&both.line()).expect("JSON");
    assert_eq!(grants[0]["lock"], "account/1");
    assert_eq!(grants[1]["lock"], "account/2");
    assert_ne!(grants[0]["ticket"], grants[1]["ticket"]);
    let one = cell.run(&["lock", "account/2", "account/3", "--try", "--", "true"]);
    let said = one.one_line(120);
    assert!(said.contains("account/2 and account/3"), "{said}");
    let any = ["lock", "account/2", "account/3", "--any", "--try", "--"];
    let any = cell.run(&[&any[..], &["sh", "-c", "echo $LOCKD_LOCK"]].concat());
    assert_eq!(any.out, "account/3\n");
    both.signal(Signal::TERM);
    both.wait();
}

#[test]
fn arguments_and_stdin_reach_the_command_untouched() {
    let cell = Cell::start();
    let echo = cell.run(&["lock", "a", "--", "echo", "$HOME", "*", "--try", "-n"]);
    assert_eq!(echo.out, "$HOME * --try -n\n");

    let mut command = cell.command(&["lock", "a", "--", "cat"]);
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut cat = command.spawn().expect("starts");
    let mut stdin = cat.stdin.take().expect("piped");
    stdin.write_all(b"through and through").expect("writable");
    drop(stdin);
    assert_eq!(
        cat.wait_with_output().expect("ends").stdout,
        b"through and through"
    );
}

#[test]
fn command_is_not_run_if_the_lock_is_taken() {
    let cell = Cell::start();
    let holder = cell.lock(&["a"], "sleep 30");
    let tried = cell.run(&["lock", "a", "--try", "--", "echo", "ran"]);
    assert!(tried.one_line(120).contains("a: "));
    assert_eq!(tried.out, "");
    let waited = once_reachable(|| cell.run(&["lock", "a", "--wait", "50ms", "--", "echo", "ran"]));
    waited.one_line(120);
    assert_eq!(waited.out, "");
    holder.signal(Signal::TERM);
    assert_eq!(Said::of(holder.wait()).code, 128 + 15);
    assert_eq!(cell.run(&["lock", "a", "--try", "--", "true"]).code, 0);
}

#[test]
fn a_signal_while_waiting_leaves_the_queue() {
    let cell = Cell::start();
    let _holder = cell.lock(&["a"], "sleep 30");
    for (signal, code) in [(Signal::TERM, 143), (Signal::INT, 130), (Signal::HUP, 129)] {
        // A shell that starts the tests in the background makes them ignore Ctrl-C, and `lockd`
        // would keep ignoring it.
        let mut waiter = std::process::Command::new("env");
        waiter.args([
            "--default-signal",
            env!("CARGO_BIN_EXE_lockd"),
            "lock",
            "a",
            "--",
            "true",
        ]);
        waiter.env("LOCKD_CONFIG", &cell.config);
        let waiter = Process::start(waiter);
        cell.wait_for_waiters("a", 1);
        waiter.signal(signal);
        assert_eq!(Said::of(waiter.wait()).code, code);
        cell.wait_for_waiters("a", 0);
    }
}

#[test]
fn try_names_the_holder() {
    let cell = Cell::start();
    let holder = cell.lock(&["a"], "sleep 60");
    // Repeat the attempt, because the description is left out if the cell answers slowly.
    crate::cli_support::wait_until("--try names the holder's identity and command", || {
        let tried = cell.run(&["lock", "a", "--try", "--", "true"]);
        tried.code == 120 && tried.err.contains(" of client (lockd lock: sh[")
    });
    holder.signal(Signal::TERM);
    assert_eq!(Said::of(holder.wait()).code, 128 + 15);
}

#[test]
fn long_wait_names_the_holder() {
    let cell = Cell::start();
    let holder = cell.lock(&["a"], "sleep 60");
    let mut waiter = Process::start(cell.command(&["lock", "a", "--", "true"]));
    let told = waiter.error_line();
    assert!(
        told.starts_with("lockd: waiting for a: client holds it"),
        "{told}"
    );
    assert!(told.contains("lockd lock: sh["), "{told}");
    holder.signal(Signal::TERM);
    assert_eq!(Said::of(waiter.wait()).code, 0);
}

#[test]
fn a_name_may_begin_with_a_hyphen() {
    let cell = Cell::start();
    let script = "echo $LOCKD_LOCK; \"$0\" who --json -- -x | grep -c '\"lock\": \"-x\"'";
    let lockd = env!("CARGO_BIN_EXE_lockd");
    let said = cell.run(&["lock", "--name=-x", "--", "sh", "-c", script, lockd]);
    assert_eq!(said.out, "-x\n1\n", "{}", said.err);
}

#[test]
fn common_mistakes_get_a_hint() {
    let cell = Cell::start();
    let line = cell.run(&["lock", "a", "--", "echo shop | gzip >shop.gz"]);
    assert!(
        line.one_line(127).contains("write `sh -c '...'`"),
        "{}",
        line.err
    );
    let without = cell.run(&["lock", "a", "./backup.sh"]);
    assert!(
        without.one_line(2).contains("command after `--`"),
        "{}",
        without.err
    );
    let names: Vec<String> = (0..200).map(|number| number.to_string()).collect();
    let mut many = vec!["lock"];
    many.extend(names.iter().map(String::as_str));
    many.extend(["--", "true"]);
    let many = cell.run(&many);
    let line = many.one_line(2);
    assert!(line.contains("200 locks are named: at most 64"), "{line}");
    let client = cell.config.to_str().expect("text");
    let serve = cell.run(&["serve", "--config", client]);
    assert!(
        serve.one_line(2).contains("is a client's configuration"),
        "{}",
        serve.err
    );
}

/// Runs a command until it exits, and returns its exit code and output.
fn cell_said(command: std::process::Command) -> Said {
    Said::of(Process::start(command).wait())
}
