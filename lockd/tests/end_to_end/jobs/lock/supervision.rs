//! How `lockd lock` treats a running command: signals, a lost lock, and the death of `lockd`.

use rustix::process::Signal;

use super::cell_said;
use crate::cli_support::{Cell, Process, SHORT_TTL, Said, is_alive, pid, wait_until};

#[test]
fn forwarded_signal_does_not_release_the_lock() {
    let cell = Cell::start();
    let gate = tempfile::NamedTempFile::new().expect("a file");
    let path = gate.path().display();
    let script = format!(
        "trap 'echo got it; while [ -e {path} ]; do sleep 0.05; done; exit 3' USR1; \
         echo ready; while :; do sleep 0.05; done"
    );
    let mut holder = cell.lock(&["a"], &script);
    assert_eq!(holder.line(), "ready");
    holder.signal(Signal::USR1);
    assert_eq!(holder.line(), "got it");
    assert_eq!(cell.run(&["lock", "a", "--try", "--", "true"]).code, 120);
    drop(gate);
    assert_eq!(Said::of(holder.wait()).code, 3);
    assert_eq!(cell.run(&["lock", "a", "--try", "--", "true"]).code, 0);
}

#[test]
fn a_broken_lock_ends_the_command_before_it_moves() {
    let cell = Cell::start();
    let mut holder = cell.lock(&["a"], "echo $$; sleep 30");
    let shell = pid(holder.line().parse::<i32>().expect("a process id"));
    let broken = cell.operate(&["break", "a", "--reason", "maintenance"]);
    assert_eq!(broken.code, 0, "{}", broken.err);
    let next = cell.run(&["lock", "a", "--", "echo", "moved"]);
    assert_eq!(next.out, "moved\n");
    assert!(
        !is_alive(shell),
        "nobody else has the lock before the command is dead"
    );
    let said = Said::of(holder.wait());
    assert_eq!(said.code, 121);
    assert!(said.err.contains("maintenance"), "{}", said.err);
}

#[test]
fn closed_stderr_does_not_disturb_supervision() {
    let cell = Cell::start();
    // Discard stderr: a shell that reports the end of `sleep` would itself die of SIGPIPE.
    let script = "exec 2> /dev/null
                  trap 'echo asked; exit' TERM
                  echo running
                  while :; do sleep 0.1; done";
    let lock = ["lock", "a", "--", "sh", "-c", script];
    let mut holder = Process::start_unheard(cell.command(&lock));
    assert_eq!(holder.line(), "running");
    let late = Process::start_unheard(cell.command(&["lock", "a", "--try", "--", "true"]));
    assert_eq!(Said::of(late.wait()).code, 120);
    let broken = cell.operate(&["break", "a", "--reason", "maintenance"]);
    assert_eq!(broken.code, 0, "{}", broken.err);
    assert_eq!(holder.line(), "asked");
    assert_eq!(Said::of(holder.wait()).code, 121);
}

#[test]
fn command_is_ended_when_the_cell_is_gone() {
    let cell = Cell::start();
    let polite = cell.lock(&["a", "--ttl", SHORT_TTL], "sleep 60");
    // This command and its children ignore SIGTERM.
    let deaf = cell.lock(
        &["b", "--ttl", SHORT_TTL],
        "trap '' TERM; while :; do sleep 1; done",
    );
    cell.process.signal(Signal::KILL);
    for holder in [polite, deaf] {
        let said = Said::of(holder.wait());
        assert_eq!(said.code, 121, "{}", said.err);
        assert!(
            said.err.contains("could not be renewed in time"),
            "{}",
            said.err
        );
    }
}

#[test]
fn on_lost_ignore_lets_the_command_continue() {
    let cell = Cell::start();
    let flags = ["a", "--on-lost", "ignore"];
    let mut holder = cell.lock(&flags, "read line; echo $line; exit 5");
    assert_eq!(holder.line(), "");
    drop(holder);

    let gate = tempfile::NamedTempFile::new().expect("a file");
    let path = gate.path().display();
    let script = format!("while [ -e {path} ]; do sleep 0.05; done; echo still here; exit 5");
    let mut holder = cell.lock(&flags, &script);
    assert_eq!(
        cell.operate(&["break", "a", "--reason", "x", "--now"]).code,
        0
    );
    while !holder.error_line().contains("is being lost") {}
    drop(gate);
    let said = Said::of(holder.wait());
    assert_eq!((said.code, said.out.as_str()), (5, "still here\n"));
}

#[test]
fn the_command_dies_with_lockd() {
    let cell = Cell::start();
    let mut holder = cell.lock(&["a"], "echo $$; exec sleep 60");
    let command = pid(holder.line().parse::<i32>().expect("a process id"));
    holder.signal(Signal::KILL);
    wait_until("the command is gone", || !is_alive(command));
}

#[test]
fn descendants_of_the_command_die_with_lockd() {
    let cell = Cell::start();
    // The inner shell ignores TERM, HUP and INT, and as a grandchild it gets no parent-death
    // signal.
    let deaf = "sh -c 'trap \"\" TERM HUP INT; echo $$; while :; do sleep 1; done' & wait";
    let mut holder = cell.lock(&["a"], &format!("echo $$; {deaf}"));
    let shell = pid(holder.line().parse::<i32>().expect("a process id"));
    let child = pid(holder.line().parse::<i32>().expect("a process id"));
    assert_ne!(shell, child);
    holder.signal(Signal::KILL);
    wait_until("the command is gone", || !is_alive(shell));
    wait_until("so is what it has started", || !is_alive(child));
}

#[test]
fn command_leads_a_process_group_without_terminal() {
    let cell = Cell::start();
    let script = "echo $$; ps -o pgid= -p $$";
    // Use `setsid` to detach from the terminal, because the tests may be run from one.
    let mut command = std::process::Command::new("setsid");
    let lock = ["lock", "a", "--", "sh", "-c", script];
    command
        .args(["--wait", env!("CARGO_BIN_EXE_lockd")])
        .args(lock);
    command.env("LOCKD_CONFIG", &cell.config);
    let said = cell_said(command);
    let words: Vec<&str> = said.out.split_whitespace().collect();
    assert_eq!(words[0], words[1], "{}", said.out);
}

#[test]
fn grace_delays_sigkill_and_must_fit_the_lease() {
    let cell = Cell::start();
    // The grace period is long enough for the shell to run its trap on a busy machine.
    let flags = ["--ttl", "60s", "--grace", "3s"];
    let script = "trap 'echo asked' TERM; echo deaf; while :; do sleep 0.05; done";
    let mut deaf = cell.lock(&[&["a"], &flags[..]].concat(), script);
    assert_eq!(deaf.line(), "deaf");
    assert_eq!(cell.operate(&["break", "a", "--reason", "x"]).code, 0);
    assert_eq!(deaf.line(), "asked");
    // The command is killed after the grace period, long before its one-minute lease ends.
    let said = Said::of(deaf.wait());
    assert_eq!(said.code, 121, "{}", said.err);
    let next = cell.run(&["lock", "a", "--try", "--", "true"]);
    assert_eq!(next.code, 0, "the lock was given back: {}", next.err);

    let long = ["lock", "a", "--ttl", "10s", "--grace", "9s", "--", "true"];
    let refused = cell.run(&long);
    let line = refused.one_line(2);
    assert!(
        line.contains("--grace 9s") && line.contains("--ttl 10s"),
        "{line}"
    );
    let ignored = [
        "lock",
        "a",
        "--grace",
        "1s",
        "--on-lost",
        "ignore",
        "--",
        "true",
    ];
    let refused = cell.run(&ignored);
    assert!(refused.one_line(2).contains("--on-lost ignore"));
}
