//! Runs `lockd` commands as real processes. The helpers panic where `lockd-testbed` returns errors.

use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

use lockd::init::{InitOptions, init};
use lockd_testbed::cell::with_free_ports;
use lockd_testbed::process;
use rustix::process::{Pid, Signal, kill_process, test_kill_process};

/// The timeout for any single wait in these tests.
pub(crate) const PATIENCE: Duration = Duration::from_secs(60);

/// TTL for tests that wait for an expiry. `lockd lock` survives a stall of a third of its TTL.
pub(crate) const SHORT_TTL: &str = "8s";

/// Builds a command that runs `lockd` with these arguments.
pub(crate) fn lockd(arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_lockd"));
    command.args(arguments).env_remove("LOCKD_CONFIG");
    command.stdin(Stdio::null());
    command
}

/// Returns the `lockd` of the release that xtask has built for this test.
pub(crate) fn released_lockd() -> PathBuf {
    let directory = std::env::var_os("LOCKD_RELEASED").expect("LOCKD_RELEASED is set");
    PathBuf::from(directory).join("lockd")
}

/// A process that does not outlive its test.
pub(crate) struct Process(process::Process);

impl Process {
    /// Starts the command, with its stdout and stderr piped.
    pub(crate) fn start(command: Command) -> Process {
        Process::with_stderr(command, Stdio::piped())
    }

    /// Starts the command with a stderr that has no reader, as after a terminal has closed.
    pub(crate) fn start_unheard(command: Command) -> Process {
        let (reader, writer) = std::io::pipe().expect("a pipe");
        drop(reader);
        Process::with_stderr(command, writer.into())
    }

    pub(crate) fn with_stderr(mut command: Command, stderr: Stdio) -> Process {
        let name = format!("{command:?}");
        command.stdout(Stdio::piped()).stderr(stderr);
        Process(process::Process::spawn_without_log(&name, &mut command).unwrap())
    }

    pub(crate) fn pid(&self) -> Pid {
        pid(self.0.pid())
    }

    pub(crate) fn signal(&self, signal: Signal) {
        kill_process(self.pid(), signal).expect("the process is there");
    }

    /// Reads the next line of the process's stdout.
    #[track_caller]
    pub(crate) fn line(&mut self) -> String {
        self.0.read_line(PATIENCE).unwrap()
    }

    /// Reads the next line of the process's stderr.
    #[track_caller]
    pub(crate) fn error_line(&mut self) -> String {
        self.0.read_error_line(PATIENCE).unwrap()
    }

    /// Writes to the process's piped stdin.
    pub(crate) fn write(&mut self, bytes: &[u8]) {
        self.0.write(bytes).unwrap();
    }

    /// Closes the process's stdin, if piped, and waits for its exit.
    pub(crate) fn wait(mut self) -> Output {
        self.0.close_input();
        self.wait_open()
    }

    /// Waits for the process to exit, without closing its stdin.
    pub(crate) fn wait_open(self) -> Output {
        self.0.output(PATIENCE).unwrap()
    }
}

/// The exit code and the output of a finished command.
pub(crate) struct Said {
    pub(crate) code: i32,
    pub(crate) out: String,
    pub(crate) err: String,
}

impl Said {
    pub(crate) fn of(output: Output) -> Said {
        let code = output.status.code().expect("not ended by a signal");
        let text = |bytes: Vec<u8>| String::from_utf8(bytes).expect("text");
        Said {
            code,
            out: text(output.stdout),
            err: text(output.stderr),
        }
    }

    /// Asserts that the command failed with this code and one line on stderr, and returns the line.
    pub(crate) fn one_line(&self, code: i32) -> &str {
        assert_eq!(self.code, code, "{}", self.err);
        assert_eq!(self.err.lines().count(), 1, "{}", self.err);
        let line = self.err.lines().next().unwrap_or("");
        assert!(line.starts_with("lockd: "), "{line}");
        line
    }
}

/// A `lockd dev` process for one test.
pub(crate) struct Cell {
    pub(crate) process: Process,
    pub(crate) config: PathBuf,
    pub(crate) _dir: tempfile::TempDir,
}

impl Cell {
    pub(crate) fn start() -> Cell {
        let dir = tempfile::tempdir().expect("a directory");
        let options = with_free_ports(InitOptions::default()).expect("ports");
        init(&dir.path().join("cell"), &options).expect("a cell");
        Cell::start_in(dir)
    }

    /// Runs `lockd dev` on the subdirectory `cell`, which need not exist.
    pub(crate) fn start_in(dir: tempfile::TempDir) -> Cell {
        let root = dir.path().join("cell");
        let mut command = lockd(&["dev", "--dir"]);
        command.arg(&root).env("RUST_LOG", "off");
        let mut process = Process::start(command);
        while process.line() != "ready" {}
        Cell {
            process,
            config: root.join("client/client.toml"),
            _dir: dir,
        }
    }

    /// A `lockd` command that talks to this cell.
    pub(crate) fn command(&self, arguments: &[&str]) -> Command {
        with_config(&self.config, arguments)
    }

    /// Runs a `lockd` command against this cell, and waits for it to exit.
    pub(crate) fn run(&self, arguments: &[&str]) -> Said {
        Said::of(Process::start(self.command(arguments)).wait())
    }

    pub(crate) fn operator(&self) -> PathBuf {
        self.config.with_file_name("../operator/client.toml")
    }

    /// Runs a `lockd` command with the operator's identity, and waits for it to exit.
    pub(crate) fn operate(&self, arguments: &[&str]) -> Said {
        Said::of(Process::start(with_config(&self.operator(), arguments)).wait())
    }

    /// Starts a `lockd lock` whose command prints a line once it runs, and waits for that.
    pub(crate) fn lock(&self, flags: &[&str], script: &str) -> Process {
        let script = format!("echo running; {script}");
        let command = ["--", "sh", "-c", &script];
        let all: Vec<&str> = ["lock"]
            .iter()
            .chain(flags)
            .chain(&command)
            .copied()
            .collect();
        let mut process = Process::start(self.command(&all));
        assert_eq!(process.line(), "running");
        process
    }

    /// Waits until the lock has exactly `waiters` waiters.
    pub(crate) fn wait_for_waiters(&self, name: &str, waiters: usize) {
        wait_until("the queue is as expected", || {
            let who = self.run(&["who", name, "--json"]);
            let json: serde_json::Value = serde_json::from_str(&who.out).unwrap_or_default();
            json["waiters"]
                .as_array()
                .is_some_and(|all| all.len() == waiters)
        });
    }
}

pub(crate) fn with_config(config: &Path, arguments: &[&str]) -> Command {
    let mut command = lockd(arguments);
    command.env("LOCKD_CONFIG", config);
    command
}

/// Whether a process with this id exists.
pub(crate) fn is_alive(pid: Pid) -> bool {
    test_kill_process(pid).is_ok()
}

pub(crate) fn pid(id: impl TryInto<i32>) -> Pid {
    let id = id.try_into().ok().and_then(Pid::from_raw);
    id.expect("a process id")
}

/// Repeats a command while it reports an unreachable cell. A stall of the machine can use up the
/// short timeouts of `status`, `member ls` and `lock --wait`, or cause an election.
pub(crate) fn once_reachable(run: impl Fn() -> Said) -> Said {
    const UNREACHABLE: i32 = 122;
    let mut said = None;
    wait_until("the cell answers", || {
        said = Some(run()).filter(|said| said.code != UNREACHABLE);
        said.is_some()
    });
    said.expect("it was waited for")
}

/// Polls until `happened` returns true, and panics after a timeout.
pub(crate) fn wait_until(what: &str, mut happened: impl FnMut() -> bool) {
    let until = Instant::now() + PATIENCE;
    while !happened() {
        assert!(Instant::now() < until, "{what}: never happened");
        std::thread::sleep(Duration::from_millis(20));
    }
}
