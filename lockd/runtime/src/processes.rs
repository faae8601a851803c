//! Finds this process's descendants in `/proc`, and sends signals to them.

use std::collections::HashMap;
use std::path::Path;
use std::time::Duration;

use rustix::io::Errno;
use rustix::process::{
    PidfdFlags, Signal, WaitId, WaitIdOptions, getpid, kill_process, pidfd_open, pidfd_send_signal,
    waitid,
};

pub use rustix::process::Pid;

use crate::logging::say;

/// A snapshot of a process's state.
#[derive(Debug, Clone)]
pub struct Process {
    pub pid: Pid,
    /// The name of the process's program, at most 15 bytes.
    pub name: String,
    pub group: i32,
    /// The id of the process's Unix session.
    pub session: i32,
    pub parent: i32,
    /// The state's letter in proc_pid_stat(5); that of a living thread, if there is one.
    pub state: char,
    pub threads: i32,
    /// The device number of the process's controlling terminal, or 0 if it has none.
    pub terminal: i32,
    /// The process's start time in ticks since boot. Together with the pid, it identifies the
    /// process uniquely.
    pub start_ticks: u64,
    /// The bit mask of the signals up to 31 that the process ignores.
    pub ignored: i32,
}

impl Process {
    /// Reads the state of the process `pid`, if it exists.
    pub fn read(pid: Pid) -> Option<Process> {
        let directory = Path::new("/proc").join(pid.as_raw_pid().to_string());
        let mut process = Process::read_in(pid, &directory)?;
        // After `pthread_exit` in its main thread, a working process is listed as a zombie.
        if process.has_ended() && process.threads > 1 {
            let tasks = std::fs::read_dir(directory.join("task")).ok()?.flatten();
            let mut threads = tasks.filter_map(|task| Process::read_in(pid, &task.path()));
            let living = threads.find(|thread| !thread.has_ended());
            process.state = living.map_or('R', |thread| thread.state);
        }
        Some(process)
    }

    fn read_in(pid: Pid, directory: &Path) -> Option<Process> {
        let bytes = std::fs::read(directory.join("stat")).ok()?;
        Process::parse(pid, &String::from_utf8_lossy(&bytes))
    }

    /// Parses the line that proc_pid_stat(5) describes.
    fn parse(pid: Pid, line: &str) -> Option<Process> {
        // The program's name in `/proc/PID/stat` may itself contain spaces and parentheses.
        let (name, rest) = line.split_once('(')?.1.rsplit_once(')')?;
        let fields: Vec<&str> = rest.split_whitespace().collect();
        // proc_pid_stat(5) numbers the fields from 1, and `fields` starts at the third one.
        let number = |field: usize| fields.get(field - 3)?.parse::<i32>().ok();
        Some(Process {
            pid,
            name: name.to_owned(),
            state: fields.first()?.chars().next()?,
            parent: number(4)?,
            group: number(5)?,
            session: number(6)?,
            terminal: number(7)?,
            threads: number(20)?,
            start_ticks: fields.get(22 - 3)?.parse().ok()?,
            ignored: number(33).unwrap_or(0),
        })
    }

    /// Whether the process has a controlling terminal, even if its standard input is redirected.
    pub fn has_terminal(&self) -> bool {
        self.terminal != 0
    }

    /// Returns the process's start time by the boot-time clock, rounded down to a tick.
    pub fn started(&self) -> Duration {
        const TICK_MILLIS: u64 = 10;
        Duration::from_millis(self.start_ticks.saturating_mul(TICK_MILLIS))
    }

    pub fn ignores(&self, signal: Signal) -> bool {
        (1..32).contains(&signal.as_raw()) && self.ignored & (1 << (signal.as_raw() - 1)) != 0
    }

    pub fn is_stopped(&self) -> bool {
        self.state == 'T'
    }

    /// Whether the process is a zombie, without any living thread.
    pub fn has_ended(&self) -> bool {
        self.state == 'Z'
    }

    /// Whether both snapshots show the same process.
    pub fn is(&self, other: &Process) -> bool {
        (self.pid, self.start_ticks) == (other.pid, other.start_ticks)
    }

    /// Sends a signal to the process. Does nothing if it has ended.
    pub fn signal(&self, signal: Signal) -> rustix::io::Result<()> {
        // Open the pidfd before checking that the pid still belongs to the same process, so that
        // pid reuse cannot misdirect the signal.
        let handle = pidfd_open(self.pid, PidfdFlags::empty());
        if !Process::read(self.pid).is_some_and(|now| now.is(self)) {
            return Ok(());
        }
        let sent = match handle {
            Ok(handle) => pidfd_send_signal(handle, signal),
            // Fall back to `kill` if `pidfd_open` fails, as on an old kernel or in a sandbox.
            Err(_) => kill_process(self.pid, signal),
        };
        match sent {
            Err(Errno::SRCH) => Ok(()),
            sent => sent,
        }
    }
}

/// Returns the descendants of this process, parents first, except `others` and their descendants.
pub fn descendants(others: &[Process]) -> Vec<Process> {
    // Listing all processes is slow when hundreds of commands start at once.
    if is_childless() {
        return Vec::new();
    }
    let mut children: HashMap<i32, Vec<Process>> = HashMap::new();
    for process in all() {
        if !others.iter().any(|other| other.is(&process)) {
            children.entry(process.parent).or_default().push(process);
        }
    }
    let mut found = children.remove(&getpid().as_raw_pid()).unwrap_or_default();
    let mut next = 0;
    while let Some(process) = found.get(next) {
        let more = children.remove(&process.pid.as_raw_pid());
        found.extend(more.into_iter().flatten());
        next += 1;
    }
    found
}

/// Whether this process has no child, living or ended. Reaps none.
fn is_childless() -> bool {
    // Linux's `__WALL` includes the children that send no SIGCHLD.
    const ALL_KINDS: WaitIdOptions = WaitIdOptions::from_bits_retain(0x4000_0000);
    let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
    matches!(waitid(WaitId::All, options | ALL_KINDS), Err(Errno::CHILD))
}

fn all() -> impl Iterator<Item = Process> {
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| {
        let number = entry.file_name().to_str()?.parse().ok()?;
        Process::read(Pid::from_raw(number)?)
    })
}

/// Sends SIGKILL to `processes`. Returns the ones that this process lacks permission to kill.
pub fn kill(processes: &[Process]) -> Vec<&Process> {
    let alive = processes.iter().filter(|process| !process.has_ended());
    alive
        .filter(|process| process.signal(Signal::KILL).is_err())
        .collect()
}

/// Warns that an unkillable process may keep running after another client has acquired the lock.
pub fn warn_out_of_reach(pid: i32, name: &str) {
    say(format_args!(
        "no right to end process {pid} ({name}), which the command has started: it may keep \
         running while another holder has the lock; end it yourself, as root"
    ));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_with_brackets_and_spaces_is_no_field() {
        let line = "7 (a) R 1 (b) S 5 6 4 34816 6 4194560 1 2 3 4 5 6 7 8 20 0 1 0 4711 9 9";
        let process = Process::parse(getpid(), line).expect("as the kernel writes it");
        assert_eq!(process.name, "a) R 1 (b");
        assert_eq!((process.parent, process.group), (5, 6));
        assert_eq!((process.session, process.threads), (4, 1));
        assert_eq!(process.start_ticks, 4711);
        assert!(process.has_terminal() && !process.is_stopped());
        assert!(Process::parse(getpid(), "7 (a) S 5").is_none());
    }

    #[test]
    fn a_listing_has_living_and_ended_children_and_reaps_none() {
        let mut child = std::process::Command::new("sleep")
            .arg("600")
            .spawn()
            .unwrap();
        let pid = Pid::from_child(&child);
        let find = || descendants(&[]).into_iter().find(|it| it.pid == pid);
        let living = find();
        child.kill().unwrap();
        waitid(
            WaitId::Pid(pid),
            WaitIdOptions::EXITED | WaitIdOptions::NOWAIT,
        )
        .unwrap();
        let ended = find();
        child.wait().unwrap();
        assert!(!living.unwrap().has_ended() && ended.unwrap().has_ended());
    }

    #[test]
    fn this_process_is_found_and_does_not_descend_from_itself() {
        let own = Process::read(getpid()).expect("it runs");
        assert!(all().any(|process| process.is(&own)));
        assert!(!descendants(&[]).iter().any(|process| process.is(&own)));
    }
}
