//! The processes of the drill's job: starts, pauses and ends them, and finds their open files.

use std::collections::HashSet;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::{Duration, Instant};
use std::{fs, io};

use lockd_runtime::processes::{self, Process};
use rustix::process::{Signal, getpid, set_child_subreaper};
use tokio::process::{Child, Command};

use crate::cli::dev::directory::CLIENT_CONFIG;

/// The time between SIGTERM and SIGKILL.
pub(super) const GRACE: Duration = Duration::from_secs(2);
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A command and its descendants. Dropping it resumes and ends them.
pub(super) struct Job {
    child: Child,
    /// Children that must be left alone: relays, and those inherited through `exec`.
    others: Vec<Process>,
}

/// The open files of a job's processes.
#[derive(Default)]
pub(super) struct OpenFiles {
    /// The targets of the links in `/proc/PID/fd`.
    pub(super) links: HashSet<PathBuf>,
    /// The names of the processes whose links the drill may not read.
    pub(super) hidden: Vec<String>,
}

impl Job {
    pub(super) fn start(command: &[OsString]) -> io::Result<Job> {
        let (program, arguments) = command.split_first().ok_or(io::ErrorKind::InvalidInput)?;
        // Orphans remain descendants of this process, so that they are paused too.
        set_child_subreaper(Some(getpid()))?;
        let others = processes::descendants(&[]);
        let child = Command::new(program)
            .args(arguments)
            .env("LOCKD_CONFIG", std::path::absolute(CLIENT_CONFIG)?)
            .env_remove("LOCKD_IDENTITY")
            .stdin(Stdio::null())
            // After a SIGKILL of the drill, the kernel resumes this group, though no other one.
            .process_group(0)
            .spawn()
            .map_err(|error| io::Error::other(format!("cannot run {program:?}: {error}")))?;
        Ok(Job { child, others })
    }

    pub(super) async fn wait(&mut self) -> io::Result<ExitStatus> {
        self.child.wait().await
    }

    /// Stops all processes, including those that are forked meanwhile.
    pub(super) fn pause(&self) -> io::Result<()> {
        let mut stopped = HashSet::new();
        loop {
            let mut running = self.processes();
            running.retain(|process| stopped.insert(process.pid));
            if running.is_empty() {
                return Ok(());
            }
            for process in running {
                process.signal(Signal::STOP).map_err(|error| {
                    let name = &process.name;
                    io::Error::other(format!("cannot pause {name}: {error}; run it as your user"))
                })?;
            }
        }
    }

    pub(super) fn resume(&self) {
        self.signal(Signal::CONT);
    }

    pub(super) fn is_running(&self) -> bool {
        !self.processes().is_empty()
    }

    pub(super) fn terminate(&self) {
        self.signal(Signal::TERM);
        self.resume();
    }

    pub(super) fn kill(&self) {
        self.signal(Signal::KILL);
    }

    /// Records that a new child of the drill is no part of the job.
    pub(super) fn exclude(&mut self, child: Process) {
        self.others.retain(|it| Process::read(it.pid).is_some());
        self.others.push(child);
    }

    /// Names the running processes.
    pub(super) fn names(&self) -> Vec<String> {
        self.processes().iter().map(name).collect()
    }

    pub(super) fn open_files(&self) -> OpenFiles {
        let mut files = OpenFiles::default();
        for process in self.processes() {
            let directory = directory(&process);
            match links(&directory.join("fd")) {
                Ok(links) => files.links.extend(links),
                // Access is also denied while a process exits, but its arguments are gone by then.
                Err(_) if fs::read(directory.join("cmdline")).is_ok_and(|it| !it.is_empty()) => {
                    files.hidden.push(name(&process));
                }
                Err(_) => {}
            }
        }
        files
    }

    fn processes(&self) -> Vec<Process> {
        let mut all = processes::descendants(&self.others);
        all.retain(|process| !process.has_ended());
        all
    }

    /// Signals children first, so that a parent never wakes up to find its child stopped.
    fn signal(&self, signal: Signal) {
        for process in self.processes().iter().rev() {
            // Ignore EPERM: such a process could not be paused either.
            let _ = process.signal(signal);
        }
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        self.terminate();
        let asked = Instant::now();
        while self.is_running() && asked.elapsed() < GRACE {
            std::thread::sleep(POLL_INTERVAL);
        }
        self.kill();
    }
}

fn directory(process: &Process) -> PathBuf {
    PathBuf::from(format!("/proc/{}", process.pid.as_raw_pid()))
}

/// Returns the targets of a directory's links, except those that are removed meanwhile.
fn links(directory: &Path) -> io::Result<Vec<PathBuf>> {
    fs::read_dir(directory)?
        .map(|entry| fs::read_link(entry?.path()))
        .filter(|link| !matches!(link, Err(error) if error.kind() == io::ErrorKind::NotFound))
        .collect()
}

fn name(process: &Process) -> String {
    let name = match script(process) {
        Some(script) if script != process.name => format!("process {} {script}", process.name),
        _ => format!("process {}", process.name),
    };
    name.replace(char::is_control, " ")
}

/// Returns the file that a process's first argument names. Other arguments may be secrets.
fn script(process: &Process) -> Option<String> {
    let directory = directory(process);
    let arguments = fs::read(directory.join("cmdline")).ok()?;
    let first = arguments.split(|byte| *byte == 0).nth(1)?;
    let path = directory.join("cwd").join(OsStr::from_bytes(first));
    let name = path.file_name().filter(|_| path.is_file())?;
    Some(name.to_string_lossy().into_owned())
}
