//! `lockd lock` at a terminal: an interactive shell in a real pseudo-terminal, which is typed into.
//!
//! Typed commands have extra quotes in the text that they print (`"run""s"`), so that the
//! terminal's echo is not mistaken for their output.

use std::fs::{self, DirEntry};
use std::path::Path;
use std::process::{Command, Stdio};

use crate::cli_support::{Cell, Process, SHORT_TTL, is_alive, pid, wait_until};

const CTRL_C: &str = "\x03";
const CTRL_Z: &str = "\x1a";

/// An interactive shell with job control, running in a pseudo-terminal.
struct Terminal(Process);

impl Terminal {
    fn open(cell: &Cell) -> Terminal {
        let programs = Path::new(env!("CARGO_BIN_EXE_lockd")).parent();
        let programs = programs.expect("a directory").display();
        let path = std::env::var("PATH").unwrap_or_default();
        // `script` gives its command a terminal, and forwards its own input to it. Reset the
        // signals, because a shell that starts the tests in the background makes them ignore
        // Ctrl-C, which their children inherit.
        let mut command = Command::new("env");
        command.args(["--default-signal", "script", "-qefc"]);
        command.args(["exec bash --norc --noprofile --noediting -i", "/dev/null"]);
        command
            .env("PATH", format!("{programs}:{path}"))
            .env("LOCKD_CONFIG", &cell.config)
            .env("PS1", "")
            .env("LC_ALL", "C")
            .stdin(Stdio::piped());
        Terminal(Process::start(command))
    }

    fn enter(&mut self, line: &str) {
        self.press(&format!("{line}\n"));
    }

    fn press(&mut self, keys: &str) {
        self.0.write(keys.as_bytes());
    }

    /// Stops the foreground job, and waits until all its processes have stopped. Otherwise the job
    /// could read later input: the command may still run when the shell sees `lockd` stopped.
    fn stop(&mut self) {
        self.press(CTRL_Z);
        while !self.0.line().contains("Stopped") {}
        wait_until("all of the job has stopped", || {
            let (all, script) = (processes(), self.0.pid().as_raw_pid());
            let shell = all.iter().find(|process| process.parent == script);
            let shell = shell.expect("it runs").id;
            let of_job = |process: &&Other| process.session == shell && process.id != shell;
            let mut job = all.iter().filter(of_job);
            job.all(|process| process.is_stopped || process.is_keeper)
        });
    }

    /// Reads until a line ends with `end`. Returns the start of that line, and all lines read.
    fn read_to(&mut self, end: &str) -> (String, Vec<String>) {
        let mut lines = Vec::new();
        loop {
            let line = self.0.line();
            lines.push(line.clone());
            if let Some(before) = line.strip_suffix(end) {
                return (before.to_owned(), lines);
            }
        }
    }

    /// Returns the exit code of the shell's last command, and the lines read until then.
    fn code(&mut self) -> (String, Vec<String>) {
        self.enter("echo \"$? was the\"\" code\"");
        self.read_to(" was the code")
    }
}

/// A process on this machine, as listed in `/proc`.
struct Other {
    id: i32,
    parent: i32,
    session: i32,
    is_stopped: bool,
    /// Whether this is the keeper, the helper process of `lockd lock`, which is not suspended with
    /// its command.
    is_keeper: bool,
}

fn processes() -> Vec<Other> {
    let read = |entry: DirEntry| {
        let id = entry.file_name().to_str()?.parse().ok()?;
        let stat = fs::read_to_string(entry.path().join("stat")).ok()?;
        let words = fs::read_to_string(entry.path().join("cmdline")).ok()?;
        // In `/proc/PID/stat`, the program's name may contain anything. State, parent, group and
        // session follow it.
        let fields: Vec<&str> = stat.rsplit_once(") ")?.1.split(' ').collect();
        Some(Other {
            id,
            parent: fields[1].parse().ok()?,
            session: fields[3].parse().ok()?,
            is_stopped: fields[0] == "T",
            is_keeper: words.contains("__keeper"),
        })
    };
    let all = fs::read_dir("/proc").expect("it is mounted").flatten();
    all.filter_map(read).collect()
}

#[test]
fn command_reads_terminal_with_stdin_redirected() {
    let cell = Cell::start();
    let mut terminal = Terminal::open(&cell);
    let ask = "echo \"asks\"\" now\"; read x </dev/tty; echo \"hello $x\"\"!\"";
    terminal.enter(&format!("lockd lock a -- bash -c '{ask}' </dev/null"));
    terminal.read_to("asks now");
    terminal.enter("joe");
    terminal.read_to("hello joe!");
}

#[test]
fn a_pager_behind_a_pipe_reads_from_the_terminal() {
    let cell = Cell::start();
    let mut terminal = Terminal::open(&cell);
    let pager =
        "read page; echo \"$page\"\" is shown\"; read key </dev/tty; echo \"key $key\"\"!\"";
    terminal.enter(&format!("lockd lock a -- echo text | bash -c '{pager}'"));
    terminal.read_to("text is shown");
    terminal.enter("q");
    terminal.read_to("key q!");
}

#[test]
fn ctrl_c_ends_the_calling_script() {
    let cell = Cell::start();
    let script = cell.config.with_file_name("loop.sh");
    let run = "lockd lock a -- sh -c 'echo \"host $1 runs\"; exec sleep 60' sh $host";
    let text = format!("for host in 1 2 3; do {run}; done; echo went on");
    std::fs::write(&script, text).expect("writable");
    let mut terminal = Terminal::open(&cell);
    terminal.enter(&format!("bash {}", script.display()));
    terminal.read_to("host 1 runs");
    terminal.press(CTRL_C);
    let (code, lines) = terminal.code();
    assert!(code.ends_with("130"), "{code}");
    let others = ["host 2 runs", "went on"];
    let went_on = |line: &String| others.iter().any(|other| line.ends_with(other));
    assert!(!lines.iter().any(went_on), "{lines:?}");
    assert_eq!(cell.run(&["lock", "a", "--try", "--", "true"]).code, 0);
}

#[test]
fn ctrl_c_keeps_the_lock_until_a_background_helper_has_ended() {
    let cell = Cell::start();
    let script = cell.config.with_file_name("helper.sh");
    // The helper waits first, because a very young process counts as clean-up.
    let text = "trap 'echo flushes' TERM; sleep 0.5; echo runs
        while [ -e $0 ]; do sleep 0.1; done";
    fs::write(&script, text).expect("writable");
    let mut terminal = Terminal::open(&cell);
    let path = script.display();
    terminal.enter(&format!(
        "lockd lock a --ttl 60s -- sh -c 'sh {path} & wait'"
    ));
    terminal.read_to("runs");
    terminal.press(CTRL_C);
    terminal.read_to("flushes");
    assert_eq!(cell.run(&["lock", "a", "--try", "--", "true"]).code, 120);
    fs::remove_file(&script).expect("it is there");
    let (code, _) = terminal.code();
    assert!(code.ends_with("130"), "{code}");
}

#[test]
fn success_long_after_ctrl_c_spares_daemons_but_awaits_workers() {
    let cell = Cell::start();
    // Each helper waits first, because a very young process counts as clean-up.
    let helper = "trap 'echo $0 flushes' TERM; sleep 0.5; echo runs
        while [ -e $0 ]; do sleep 0.1; done; echo $0 ends";
    let file = |name| cell.config.with_file_name(name);
    let mut terminal = Terminal::open(&cell);
    terminal.enter(&format!("cd {}", file(".").display()));
    for (trap, is_spared) in [("sleep 8; exit 0", true), ("exit 0", false)] {
        let job = format!("trap '{trap}' INT; setsid sh daemon & sh worker & wait");
        for (name, text) in [("job", &*job), ("daemon", helper), ("worker", helper)] {
            fs::write(file(name), text).expect("writable");
        }
        terminal.enter("lockd lock a --ttl 60s -- sh job");
        terminal.read_to("runs");
        terminal.read_to("runs");
        terminal.press(CTRL_C);
        let mut lines = terminal.read_to("worker flushes").1;
        assert_eq!(cell.run(&["lock", "a", "--try", "--", "true"]).code, 120);
        fs::remove_file(file("worker")).expect("it is there");
        lines.extend(terminal.read_to("worker ends").1);
        match is_spared {
            true => assert_eq!(cell.run(&["lock", "a", "--", "true"]).code, 0),
            false => assert_eq!(cell.run(&["lock", "a", "--try", "--", "true"]).code, 120),
        }
        fs::remove_file(file("daemon")).expect("it is there");
        lines.extend(terminal.read_to("daemon ends").1);
        let is_signalled = lines.iter().any(|line| line.ends_with("daemon flushes"));
        assert_eq!(is_signalled, !is_spared, "{lines:?}");
        // The shell's prompt may precede the code.
        assert_eq!(terminal.code().0.rsplit(' ').next(), Some("0"));
    }
}

#[test]
fn ctrl_c_leaves_the_queue_and_ends_the_script() {
    let cell = Cell::start();
    let _holder = cell.lock(&["a"], "sleep 60");
    let mut terminal = Terminal::open(&cell);
    terminal.enter("bash -c 'lockd lock a -- true; echo \"went\"\" on\"'");
    cell.wait_for_waiters("a", 1);
    terminal.press(CTRL_C);
    let (code, lines) = terminal.code();
    assert!(code.ends_with("130"), "{code}");
    assert!(
        !lines.iter().any(|line| line.ends_with("went on")),
        "{lines:?}"
    );
    cell.wait_for_waiters("a", 0);
}

#[test]
fn ctrl_z_stops_the_job_and_fg_and_bg_continue_it() {
    let cell = Cell::start();
    let mut terminal = Terminal::open(&cell);
    let inside =
        "echo \"runs\"\" now\"; read x; echo \"got $x\"\"!\"; read y; echo \"and $y\"\"!\"";
    terminal.enter(&format!("lockd lock a --ttl 60s -- bash -c '{inside}'"));
    terminal.read_to("runs now");
    terminal.stop();
    terminal.enter("fg");
    terminal.enter("joe");
    terminal.read_to("got joe!");
    terminal.stop();
    // A background job may not read the terminal, so it is stopped again.
    terminal.enter(
        "bg; until jobs -s | grep -q lockd; do sleep 0.05; done; echo \"stopped\"\" again\"",
    );
    terminal.read_to("stopped again");
    terminal.enter("fg");
    terminal.enter("jim");
    terminal.read_to("and jim!");
}

#[test]
fn stopped_job_is_killed_before_its_lock_moves() {
    let cell = Cell::start();
    let mut terminal = Terminal::open(&cell);
    let inside = "echo \"$$ is the\"\" job\"; exec sleep 60";
    terminal.enter(&format!(
        "lockd lock a --ttl {SHORT_TTL} -- sh -c '{inside}'"
    ));
    let (id, _) = terminal.read_to(" is the job");
    // The shell may have written its own output in front of the process id.
    let id = id.rsplit(|c: char| !c.is_ascii_digit()).next();
    let id = id.and_then(|digits| digits.parse::<i32>().ok());
    let job = pid(id.expect("a process id"));
    terminal.stop();
    assert_eq!(cell.run(&["lock", "a", "--", "true"]).code, 0);
    assert!(!is_alive(job));
    terminal.enter("fg");
    let (code, lines) = terminal.code();
    assert!(code.ends_with("121"), "{code}: {lines:?}");
}

#[test]
fn a_job_in_the_background_is_ended_by_the_shell() {
    let cell = Cell::start();
    let mut terminal = Terminal::open(&cell);
    terminal.enter("lockd lock a -- sh -c 'echo \"runs\"\" now\"; exec sleep 60' &");
    terminal.read_to("runs now");
    terminal.enter("kill %1; wait %1");
    let (code, _) = terminal.code();
    assert!(code.ends_with("143"), "{code}");
    assert_eq!(cell.run(&["lock", "a", "--try", "--", "true"]).code, 0);
}
