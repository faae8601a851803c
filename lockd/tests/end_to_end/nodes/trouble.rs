//! Fault injection for real processes: system calls that fail or hang, and a full file system.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::process::{Signal, kill_process};

use crate::cli_support::pid;

/// The name of the thread that writes a node's log.
pub(crate) const DISK_THREAD: &str = "lockd-disk";

/// A fault in the syncs of one thread of a process, until it is ended or dropped.
pub(crate) struct SyncFault {
    strace: Child,
    has_seen_sync: Arc<AtomicBool>,
}

impl SyncFault {
    /// Injects `fault`, given in the syntax of strace, like `error=EIO:when=3`.
    pub(crate) fn inject(process: u32, thread: &str, fault: &str) -> SyncFault {
        let thread = thread_of(process, thread);
        let inject = format!("inject=fdatasync:{fault}");
        let mut strace = Command::new("strace");
        strace.args(["-e", "trace=fdatasync", "-e", &inject, "-p", &thread]);
        strace.stdin(Stdio::null()).stdout(Stdio::null());
        let started = strace.stderr(Stdio::piped()).spawn();
        let mut strace = started.expect("strace is installed: `apt-get install strace`");
        let mut said = BufReader::new(strace.stderr.take().expect("piped"));
        let mut line = String::new();
        said.read_line(&mut line).expect("readable");
        assert!(
            line.contains("attached"),
            "strace must be allowed to trace (in a container: CAP_SYS_PTRACE): {line}"
        );
        let has_seen_sync = Arc::new(AtomicBool::new(false));
        let seen = Arc::clone(&has_seen_sync);
        // strace prints `fdatasync(` when the call begins, and ends the line when it returns. Read
        // all of its output, so that a full pipe does not block it.
        std::thread::spawn(move || {
            for piece in said.split(b'(').map_while(Result::ok) {
                seen.fetch_or(piece.ends_with(b"fdatasync"), Ordering::Relaxed);
            }
        });
        SyncFault {
            strace,
            has_seen_sync,
        }
    }

    /// Returns whether the thread has begun a sync since the fault was injected.
    pub(crate) fn has_seen_sync(&self) -> bool {
        self.has_seen_sync.load(Ordering::Relaxed)
    }

    /// Stops injecting the fault into the process's syncs.
    pub(crate) fn end(mut self) {
        kill_process(pid(self.strace.id()), Signal::TERM).expect("it runs");
        self.strace.wait().expect("our child");
    }
}

impl Drop for SyncFault {
    fn drop(&mut self) {
        // Ignore the error: `kill` fails if strace has already exited together with the traced
        // process.
        let _ = self.strace.kill();
        let _ = self.strace.wait();
    }
}

/// Wraps a command so that a sync fault applies to all its threads from the start.
pub(crate) fn with_sync_fault(command: &Command, fault: &str) -> Command {
    let inject = format!("inject=fdatasync:{fault}");
    let mut strace = Command::new("strace");
    strace.args([
        "-f",
        "-qq",
        "-o",
        "/dev/null",
        "-e",
        "trace=fdatasync",
        "-e",
        &inject,
    ]);
    wrap(strace, command)
}

/// Builds a command in which `outer` runs `inner`, with the environment of `inner`.
pub(crate) fn wrap(mut outer: Command, inner: &Command) -> Command {
    outer.arg(inner.get_program()).args(inner.get_args());
    for (name, value) in inner.get_envs() {
        match value {
            Some(value) => outer.env(name, value),
            None => outer.env_remove(name),
        };
    }
    outer
}

fn thread_of(process: u32, name: &str) -> String {
    let tasks = std::fs::read_dir(format!("/proc/{process}/task")).expect("it runs");
    let named = tasks.filter_map(Result::ok).find(|task| {
        let command = std::fs::read_to_string(task.path().join("comm"));
        command.is_ok_and(|command| command.trim_end() == name)
    });
    let named = named.unwrap_or_else(|| panic!("there is no thread {name}"));
    named.file_name().into_string().expect("a number")
}

/// New namespaces, kept alive by a process. They disappear with their contents on drop.
pub(crate) struct Namespaces {
    holder: Child,
    kinds: &'static [&'static str],
}

impl Namespaces {
    /// Creates namespaces and runs `script` inside them, with these arguments. `kinds` are options
    /// of `unshare` and `nsenter`.
    pub(crate) fn set_up(
        kinds: &'static [&'static str],
        script: &str,
        arguments: &[&str],
    ) -> Namespaces {
        let script = format!("{script}\necho ready\nread -r _");
        let mut unshare = Command::new("unshare");
        if !rustix::process::geteuid().is_root() {
            unshare.args(["--user", "--map-root-user"]);
        }
        unshare.args(kinds).args(["sh", "-ec", &script, "sh"]);
        unshare.args(arguments);
        unshare.stdin(Stdio::piped()).stdout(Stdio::piped());
        let holder = unshare.stderr(Stdio::piped()).spawn();
        let mut holder = holder.expect("unshare is installed (util-linux)");
        let mut line = String::new();
        let mut out = BufReader::new(holder.stdout.as_mut().expect("piped"));
        out.read_line(&mut line).expect("readable");
        if line != "ready\n" {
            let mut why = String::new();
            let mut said = holder.stderr.take().expect("piped");
            let _ = said.read_to_string(&mut why);
            panic!(
                "this test makes namespaces of its own: run it as root (in a container: \
                 CAP_SYS_ADMIN), or where user namespaces are allowed: {why}"
            );
        }
        Namespaces { holder, kinds }
    }

    /// Wraps a command so that it runs in these namespaces.
    pub(crate) fn enter(&self, command: &Command) -> Command {
        let mut entered = Command::new("nsenter");
        entered.args(self.kinds);
        entered.args(["--target", &self.holder.id().to_string()]);
        if !rustix::process::geteuid().is_root() {
            entered.args(["--user", "--preserve-credentials"]);
        }
        wrap(entered, command)
    }
}

impl Drop for Namespaces {
    fn drop(&mut self) {
        let _ = self.holder.kill();
        let _ = self.holder.wait();
    }
}

/// A tmpfs mounted over a directory, with a copy of its contents. Only processes that enter its
/// namespace see it.
pub(crate) struct SmallDisk {
    mounted: Namespaces,
    at: PathBuf,
}

impl SmallDisk {
    pub(crate) fn over(at: &Path, bytes: u64) -> SmallDisk {
        let script = "cp -a \"$1\" \"$1.original\"
                      mount -t tmpfs -o size=$2 lockd \"$1\"
                      cp -a \"$1.original/.\" \"$1\"";
        let arguments = [at.to_str().expect("text"), &bytes.to_string()];
        SmallDisk {
            mounted: Namespaces::set_up(&["--mount"], script, &arguments),
            at: at.to_owned(),
        }
    }

    /// Wraps a command so that it sees this disk.
    pub(crate) fn enter(&self, command: &Command) -> Command {
        self.mounted.enter(command)
    }

    /// Fills all free space of the small file system.
    pub(crate) fn fill(&self) {
        let mut file = std::fs::File::create(self.filler()).expect("created");
        for bytes in [&[1; 4096][..], &[1]] {
            while file.write_all(bytes).is_ok() {}
        }
    }

    /// Frees the disk space that `fill` used up.
    pub(crate) fn make_room(&self) {
        std::fs::remove_file(self.filler()).expect("removed");
    }

    fn filler(&self) -> PathBuf {
        let root = PathBuf::from(format!("/proc/{}/root", self.mounted.holder.id()));
        let inside = self.at.strip_prefix("/").expect("absolute");
        root.join(inside).join("filler")
    }
}
