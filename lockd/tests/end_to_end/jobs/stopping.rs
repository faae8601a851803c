//! A job that is stopped or killed keeps its lock until its work has ended, and daemons survive.
//!
//! Tests that wait for the keeper's longer timeouts are in `slow_stops`.

use std::fs;
use std::process::{Command, Stdio};

use rustix::process::Signal;

use crate::cli_support::{Cell, Process, Said, is_alive, pid, wait_until};

/// A script that logs its start, each SIGTERM and each probe, and works until its log is removed.
const WORKER: &str = "exec >>$1 2>/dev/null; trap 'echo term' TERM; echo runs
    while [ -e $1 ]; do [ -e $1.probe ] && rm $1.probe && echo lives; sleep 0.1; done";

/// A shell function for the jobs: `await NAME` returns once that file has a line.
const AWAIT: &str = "await() { until [ -s $1 ] || [ ! -e worker ]; do sleep 0.1; done; }";

pub(crate) const LOCK: &str = "lock --ttl=60s --grace=1s";
pub(crate) const ONCE: &str = "once --every=1d --again --grace=1s";

/// A shell script under a lock, which can start workers with `sh worker NAME`.
pub(crate) struct Job<'a> {
    cell: &'a Cell,
    name: &'a str,
    pub(crate) lockd: Process,
    directory: tempfile::TempDir,
}

impl<'a> Job<'a> {
    fn start(cell: &'a Cell, script: &str) -> Job<'a> {
        Job::under(cell, LOCK, "job", script)
    }

    /// Starts the script under a subcommand with its flags, and waits for the script's worker `a`.
    pub(crate) fn under(cell: &'a Cell, words: &str, name: &'a str, script: &str) -> Job<'a> {
        let directory = tempfile::tempdir().expect("a directory");
        fs::write(directory.path().join("worker"), WORKER).expect("writable");
        // The tests themselves may run at a terminal, or with ignored signals, as under `nohup`.
        let mut command = Command::new("env");
        command.args(["--default-signal", "setsid", env!("CARGO_BIN_EXE_lockd")]);
        command.args(words.split(' '));
        command.args([name, "--", "sh", "-c"]);
        command.arg(format!("exec 2>/dev/null; {AWAIT}; {script}"));
        command.env("LOCKD_CONFIG", &cell.config);
        command.current_dir(&directory);
        let job = Job {
            cell,
            name,
            lockd: Process::start(command),
            directory,
        };
        // The log may already have more lines, because some scripts signal the worker at once.
        wait_until(&format!("the worker a of {name} starts"), || {
            let log = fs::read_to_string(job.directory.path().join("a"));
            log.is_ok_and(|log| log.starts_with("runs\n"))
        });
        job
    }

    /// Waits until a worker's log consists of these words.
    pub(crate) fn expect(&self, worker: &str, words: &str) {
        wait_until(&format!("{worker} logs `{words}`"), || {
            let log = fs::read_to_string(self.directory.path().join(worker));
            log.is_ok_and(|log| log.lines().eq(words.split(' ')))
        });
    }

    /// Checks that a worker still runs, and has logged only these words.
    pub(crate) fn expect_alive(&self, worker: &str, words: &str) {
        self.expect(worker, words);
        let probe = self.directory.path().join(format!("{worker}.probe"));
        fs::write(probe, "").expect("writable");
        self.expect(worker, &format!("{words} lives"));
    }

    /// Waits until a successor has had the lock.
    pub(crate) fn expect_released(&self) {
        assert_eq!(self.cell.run(&["lock", self.name, "--", "true"]).code, 0);
    }

    /// Waits until `lockd` names the remaining processes, and checks that it still has the lock.
    pub(crate) fn expect_waiting(&mut self) {
        let line = self.lockd.error_line();
        assert!(
            line.contains(&format!("{} stays held", self.name)),
            "{line}"
        );
        assert!(line.contains(" (sh)"), "{line}");
        let next = self.cell.run(&["lock", self.name, "--try", "--", "true"]);
        assert_eq!(next.code, 120);
    }

    pub(crate) fn end(&self, worker: &str) {
        fs::remove_file(self.directory.path().join(worker)).expect("it has started");
    }

    /// Ends all workers, and returns the exit code of `lockd`.
    pub(crate) fn finish(self) -> i32 {
        drop(self.directory);
        Said::of(self.lockd.wait()).code
    }
}

#[test]
fn each_process_gets_one_sigterm_and_the_clean_up_only_the_users() {
    let cell = Cell::start();
    let script = "trap 'sh worker clean-up & exit 0' TERM; sh worker a &
        setsid sh -c 'sh worker child & exec sh worker parent' & wait";
    let mut job = Job::start(&cell, script);
    job.expect("parent", "runs");
    job.expect("child", "runs");
    job.lockd.signal(Signal::TERM);
    job.expect_waiting();
    job.expect("a", "runs term");
    job.expect("parent", "runs term");
    job.expect("child", "runs");
    job.end("parent");
    job.expect("child", "runs term");
    job.expect("clean-up", "runs");

    job.lockd.signal(Signal::TERM);
    job.expect("a", "runs term term");
    job.expect("child", "runs term term");
    job.expect("clean-up", "runs term");
    assert_eq!(job.finish(), 0);
}

#[test]
fn a_process_that_ignores_the_signal_gets_sigterm() {
    let cell = Cell::start();
    for signal in [Signal::INT, Signal::HUP] {
        let job = Job::start(&cell, "nohup sh worker a & wait");
        job.lockd.signal(signal);
        job.expect("a", "runs term");
        assert_eq!(job.finish(), 128 + signal.as_raw());
    }
}

#[test]
fn a_child_that_is_forked_as_the_signal_arrives_gets_it() {
    let cell = Cell::start();
    for _ in 0..5 {
        // Without a terminal the command has its own group. `cat` ends with the test's pipe.
        let mut command = Command::new("setsid");
        command.args([env!("CARGO_BIN_EXE_lockd"), "lock", "job", "--", "sh", "-c"]);
        command.arg("exec 3<&0; for n in $(seq 50); do cat <&3 & echo; done; wait");
        command
            .env("LOCKD_CONFIG", &cell.config)
            .stdin(Stdio::piped());
        let mut holder = Process::start(command);
        holder.line();
        holder.signal(Signal::TERM);
        assert_eq!(Said::of(holder.wait_open()).code, 143);
    }
}

#[test]
fn a_lost_lock_kills_the_rest_of_a_stopped_job() {
    let cell = Cell::start();
    let mut job = Job::start(&cell, "sh worker a; echo done");
    job.lockd.signal(Signal::TERM);
    job.expect_waiting();
    assert_eq!(cell.operate(&["break", "job", "--reason", "x"]).code, 0);
    assert_eq!(Said::of(job.lockd.wait()).code, 121);
}

#[test]
fn background_processes_stay_after_signals_that_the_command_survives() {
    let cell = Cell::start();
    let script = "setsid sh worker a & trap '' INT; trap 'echo reloads >>b' HUP; echo runs >b
        while [ -e b ]; do sleep 0.1; done; exit 0";
    let job = Job::start(&cell, script);
    job.expect("b", "runs");
    job.lockd.signal(Signal::INT);
    job.lockd.signal(Signal::HUP);
    job.expect("b", "runs reloads");
    job.lockd.signal(Signal::HUP);
    job.expect("b", "runs reloads reloads");
    job.end("b");
    assert_eq!(cell.run(&["lock", "job", "--", "true"]).code, 0);
    job.expect("a", "runs");
    assert_eq!(job.finish(), 0);
}

#[test]
fn the_workers_of_a_killed_command_keep_the_lock_but_its_daemons_do_not() {
    let cell = Cell::start();
    let ends = [
        ("a", "kill -KILL $$", 137),
        ("b", "kill -ALRM $$", 142),
        ("c", "exit 137", 137),
    ];
    let jobs = ends.map(|(name, end, code)| {
        let script = format!("setsid sh worker daemon & sh worker a & {end}");
        (Job::under(&cell, LOCK, name, &script), code)
    });
    for (mut job, code) in jobs {
        job.expect_waiting();
        job.end("a");
        job.expect_released();
        job.expect_alive("daemon", "runs");
        assert_eq!(job.finish(), code);
    }
}

#[test]
fn background_processes_do_not_keep_the_lock_after_a_failure_or_sigpipe() {
    let cell = Cell::start();
    for (end, code) in [("exit 124", 124), ("exit 141", 141), ("kill -PIPE $$", 141)] {
        let job = Job::under(&cell, ONCE, "job", &format!("sh worker a & {end}"));
        job.expect_released();
        job.expect_alive("a", "runs");
        assert_eq!(job.finish(), code);
    }
}

#[test]
fn one_line_names_the_survivors_of_a_failed_or_stopped_job_but_not_of_a_successful_one() {
    let cell = Cell::start();
    let start = "start() { setsid sh -c 'sh worker a & echo $$ $!; wait' & await a; }";
    for words in [LOCK, ONCE] {
        for (end, code, lines) in [
            ("start; exit 125", 125, 1),
            ("start; kill -9 $$", 137, 1),
            (
                "trap 'rm a; start; exit 0' TERM; echo runs >a; await never",
                0,
                1,
            ),
            ("start", 0, 0),
        ] {
            let script = format!("{start}; {end}");
            let mut job = Job::under(&cell, words, "job", &script);
            if end.starts_with("trap") {
                job.lockd.signal(Signal::TERM);
            }
            let survivors = job.lockd.line();
            job.expect_released();
            job.expect_alive("a", "runs");
            drop(job.directory);
            let said = Said::of(job.lockd.wait());
            assert_eq!(
                (said.code, said.err.lines().count()),
                (code, lines),
                "{end}: {}",
                said.err
            );
            for pid in survivors.split(' ') {
                let named = said.err.matches(&format!(" {pid} (sh)")).count();
                assert_eq!(named, lines, "{end}: {}", said.err);
            }
        }
    }
}

#[test]
fn a_daemon_survives_a_script_that_kills_its_own_group() {
    let cell = Cell::start();
    let job = Job::under(
        &cell,
        ONCE,
        "job",
        "trap 'kill 0' EXIT; setsid sh worker a & await a",
    );
    job.expect_released();
    job.expect_alive("a", "runs");
    assert_eq!(job.finish(), 143);
}

#[test]
fn a_daemon_survives_its_restart_after_a_signal_that_bypassed_lockd() {
    let cell = Cell::start();
    // The daemon leaves the command's session only after the command has ended.
    let script = "trap '(sleep 0.5; exec setsid sh worker a) & exit 143' TERM; kill $$";
    let job = Job::under(&cell, ONCE, "job", script);
    job.expect_released();
    job.expect_alive("a", "runs");
    assert_eq!(job.finish(), 143);
}

/// A job whose clean-up restarts a daemon with a child, while its worker `a` continues.
pub(crate) const RESTART: &str =
    "restart() { setsid sh -c 'sh worker child & exec sh worker daemon' & }
    trap 'restart; exit 1' TERM; sh worker a & wait";

#[test]
fn a_daemon_that_the_clean_up_restarts_is_neither_awaited_nor_signalled() {
    let cell = Cell::start();
    let mut job = Job::start(&cell, RESTART);
    job.lockd.signal(Signal::TERM);
    job.expect("a", "runs term");
    job.expect("daemon", "runs");
    job.expect_waiting();
    job.lockd.signal(Signal::TERM);
    job.expect("a", "runs term term");
    job.end("a");
    job.expect_released();
    job.expect_alive("daemon", "runs");
    job.expect_alive("child", "runs");
    assert_eq!(job.finish(), 1);
}

#[test]
fn a_lost_lock_or_a_killed_lockd_ends_even_a_restarted_daemon() {
    let cell = Cell::start();
    let script = "trap 'setsid sh worker daemon & echo $!; exit 1' TERM; sh worker a & wait";
    for name in ["broken", "killed"] {
        let mut job = Job::under(&cell, ONCE, name, script);
        job.lockd.signal(Signal::TERM);
        let daemon = pid(job.lockd.line().parse::<i32>().unwrap());
        job.expect("daemon", "runs");
        if name == "killed" {
            job.lockd.signal(Signal::KILL);
            job.expect_released();
        } else {
            assert_eq!(cell.operate(&["break", name, "--reason", "x"]).code, 0);
            assert_eq!(Said::of(job.lockd.wait()).code, 121);
        }
        assert!(!is_alive(daemon), "{name}");
    }
}

#[test]
fn the_next_step_of_a_detached_worker_keeps_the_lock_of_a_stopped_job() {
    let cell = Cell::start();
    let script = r#"setsid sh -c 'trap "sh worker next & exit" TERM; sh worker a & wait' & wait"#;
    let mut job = Job::start(&cell, script);
    job.lockd.signal(Signal::TERM);
    job.expect("a", "runs term");
    job.end("a");
    job.expect_waiting();
    job.expect_alive("next", "runs");
    assert_eq!(job.finish(), 143);
}
