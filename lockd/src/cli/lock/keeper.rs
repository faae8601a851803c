//! The keeper of a command: the process between `lockd lock` and the command. It ensures that all
//! the command's processes are dead before another holder can have the lock.
//!
//! The kernel reparents every orphaned descendant to the keeper, however it was started (`setsid`,
//! `su`, a double fork). So no descendant of the command can escape, and once the keeper has no
//! children, all descendants are dead. The keeper kills them all
//!
//! * when `lockd lock` orders it,
//! * when `lockd lock` is gone, which the keeper detects by end of file on a pipe,
//! * when `lockd lock`, being stopped or stuck, has not confirmed in time that the lock is held.
//!
//! After a signal has stopped the command, the keeper waits for all descendants (see `stop`). After
//! the death of `lockd lock`, it can then have the session expired (see `expiry`).

use std::ffi::OsString;
use std::fs::{File, OpenOptions};
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, ExitCode};
use std::time::Duration;

use lockd_client::{Time, boot_time, now};
use lockd_runtime::processes::{self, Pid, Process};
use nix::sys::signal::{SigSet, Signal as NixSignal};
use rustix::fs::OFlags;
use rustix::io::Errno;
use rustix::process::{
    Signal, WaitOptions, WaitStatus, getpid, getppid, kill_process_group, set_child_subreaper, wait,
};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt as _, BufReader, Lines};
use tokio::net::unix::pipe;
use tokio::signal::unix::{self, SignalKind};

use super::exec;
use super::expiry::Expiry;
use super::stop::Arrivals;
use crate::cli::exit::{self, Failure};
use crate::cli::run_async;
use crate::limits::{STOP_NOTICE_AFTER, STOP_NOTICE_PROCESSES_MAX, STOP_TYPED_DELAY_MAX};

/// The name of the hidden subcommand that runs the keeper, the process that supervises the command
/// of `lockd lock`.
pub(in crate::cli) const NAME: &str = "__keeper";

/// Shortest pause before SIGKILL is sent again to the remaining processes.
const AGAIN_MIN: Duration = Duration::from_millis(10);

/// Longest pause between two rounds of SIGKILL. Unkillable processes are reported after this time.
const AGAIN_MAX: Duration = Duration::from_secs(1);

/// Interval for checking the boot-time clock, because timers stop while the machine is suspended.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// Interval for finding the new orphans of a stopped job, which no signal announces.
const ORPHANS_EVERY: Duration = Duration::from_millis(100);

/// Supervises a command, and all processes that it starts, for `lockd lock`
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct Args {
    /// The file descriptor from which orders of `lockd lock` are read
    #[arg(long)]
    orders: i32,
    /// The file descriptor to which reports for `lockd lock` are written
    #[arg(long)]
    reports: i32,
}

/// A message from `lockd lock` to the keeper process that supervises its command, sent as a line of
/// JSON.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Order {
    /// The first order, which starts the command. The command is not passed as an argument, so that
    /// `pkill -f` for it does not match the supervising process.
    Start {
        command: Vec<OsString>,
        /// The process group for the command; a new one if `None`.
        group: Option<i32>,
    },
    /// Kill all of the command's processes at this time of the boot-time clock, unless a later
    /// order changes the time.
    EndAt(Duration),
    /// Request this expiry once `lockd lock` and all processes of the command are dead.
    ExpireIfKilled(Expiry),
    /// Forward a signal that `lockd lock` has received.
    Signal {
        number: i32,
        /// Whether the terminal has sent the signal to the command's process group too.
        typed: bool,
        /// The signal's arrival, by the boot-time clock.
        at: Duration,
    },
    /// Send SIGTERM to the command and all its descendants.
    Terminate,
    /// Kill the command and all its descendants.
    Kill,
    /// Exit, and let the command's remaining descendants keep running.
    Leave,
    /// Wait for the ended command's descendants if a signal has stopped it; otherwise leave them.
    Finish {
        how: HowEnded,
        /// How long to wait before leaving them.
        background: Option<Duration>,
    },
}

/// A message to `lockd lock` from the keeper process that supervises its command, sent as a line of
/// JSON.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Report {
    /// The command has ended. Its descendants may still be running.
    Ended(HowEnded),
    /// No descendant of the command is left to wait for.
    Alone,
    /// The stopped command's descendants are slow to end. The text lists them.
    Waiting(String),
    /// These background processes have outlasted the wait for them, and keep running.
    Left(String),
    /// The deadline from the last `EndAt` order has passed, so the supervising process is killing
    /// all of the command's processes.
    Overdue,
    /// The supervising process lacks permission to kill this descendant of the command.
    OutOfReach { pid: i32, name: String },
}

/// How a command has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum HowEnded {
    Exited(u8),
    Killed(i32),
}

impl HowEnded {
    /// Returns the equivalent exit code.
    pub(super) fn code(self) -> u8 {
        match self {
            HowEnded::Exited(code) => code,
            HowEnded::Killed(signal) => exit::by_signal(signal),
        }
    }
}

pub(in crate::cli) fn run(args: &Args) -> Result<ExitCode, Failure> {
    run_async(async {
        let failed =
            |error| Failure::other(format!("cannot start supervising the command: {error}"));
        Keeper::new(args).map_err(failed)?.keep().await;
        Ok(ExitCode::SUCCESS)
    })
}

struct Keeper {
    lockd: Option<Pid>,
    orders: Lines<BufReader<pipe::Receiver>>,
    reports: File,
    children: unix::Signal,
    /// The process id of the supervised command, until it has ended.
    command: Option<Pid>,
    /// The process group that the command was started in.
    group: i32,
    /// Whether the command shares the process group and the terminal of `lockd lock`.
    shares_group: bool,
    /// When to kill all of the command's processes, by the boot-time clock.
    end_at: Option<Duration>,
    /// The time at which killing the command's processes began, if it has.
    killing: Option<Time>,
    warned: bool,
    arrivals: Arrivals,
    /// The signal that has stopped the command, once the command has ended.
    stopped_by: Option<Signal>,
    /// When to name the stopped command's remaining descendants, by the boot-time clock.
    notice_at: Option<Duration>,
    /// When the wait for the ended command's background processes ends, by the boot-time clock.
    leave_at: Option<Duration>,
    /// Whether the command's processes were ordered to end, so that none may be left running.
    is_terminated: bool,
    /// Whether `lockd lock` is still running.
    led: bool,
    expiry: Option<Expiry>,
}

impl Keeper {
    /// Takes over the pipes to `lockd lock`, and makes this process the subreaper for the command's
    /// orphaned descendants.
    fn new(args: &Args) -> std::io::Result<Keeper> {
        let path = |number| format!("/proc/self/fd/{number}");
        let orders = pipe::OpenOptions::new().open_receiver(path(args.orders))?;
        let reports = OpenOptions::new()
            .write(true)
            .custom_flags(OFlags::NONBLOCK.bits().cast_signed())
            .open(path(args.reports))?;
        // Close the original descriptors of the pipes to `lockd lock`, because the command must not
        // inherit them.
        nix::unistd::close(args.orders)?;
        nix::unistd::close(args.reports)?;
        set_child_subreaper(Some(getpid()))?;
        let children = unix::signal(SignalKind::child())?;
        SigSet::from(NixSignal::SIGCHLD).thread_unblock()?;
        // Allow writes to the terminal from the background, even with `tostop` set.
        SigSet::from(NixSignal::SIGTTOU).thread_block()?;
        Ok(Keeper {
            lockd: getppid(),
            orders: BufReader::new(orders).lines(),
            reports,
            children,
            command: None,
            group: 0,
            shares_group: false,
            end_at: None,
            killing: None,
            warned: false,
            arrivals: Arrivals::default(),
            stopped_by: None,
            notice_at: None,
            leave_at: None,
            is_terminated: false,
            led: true,
            expiry: None,
        })
    }

    async fn keep(&mut self) {
        // Wait for the first order from `lockd lock`, which starts the command; until then there is
        // nothing to supervise.
        let first = self.orders.next_line().await;
        self.obey(first.ok().flatten());
        while self.look() {
            if self.end_at.is_some_and(|at| boot_time() >= at) && self.killing.is_none() {
                self.report(&Report::Overdue);
                self.killing = Some(now());
            }
            if self.leave_at.is_some_and(|at| boot_time() >= at) && self.killing.is_none() {
                if !self.is_terminated {
                    self.report(&Report::Left(list_descendants()));
                    return self.report(&Report::Alone);
                }
                self.killing = Some(now());
            }
            let pause = match self.killing {
                Some(since) => self.kill(since),
                None => (self.end_at.into_iter().chain(self.leave_at).min())
                    .map_or(LOOK_EVERY, |at| at.saturating_sub(boot_time()))
                    .min(self.wind_down()),
            };
            tokio::select! {
                _ = self.children.recv() => {}
                order = self.orders.next_line(), if self.led => {
                    if self.obey(order.ok().flatten()) {
                        return;
                    }
                }
                () = tokio::time::sleep(pause.min(LOOK_EVERY)) => {}
            }
        }
        self.report(&Report::Alone);
        let Some(expiry) = self.expiry.take() else {
            return;
        };
        // If the command was killed together with `lockd lock`, the latter may still be dying. So
        // wait for its order to leave, or for the pipe's end.
        while self.led {
            let order = self.orders.next_line().await;
            if self.obey(order.ok().flatten()) {
                return;
            }
        }
        expiry.request().await;
    }

    /// Carries out an order from the parent process, `lockd lock`; `None` means that the parent is
    /// gone. Returns whether this process should exit.
    fn obey(&mut self, order: Option<String>) -> bool {
        match order.and_then(|order| serde_json::from_str(&order).ok()) {
            Some(Order::Start { command, group }) => self.start(&command, group),
            Some(Order::ExpireIfKilled(expiry)) => self.expiry = Some(expiry),
            Some(Order::EndAt(time)) => self.end_at = Some(time),
            Some(Order::Signal { number, typed, at }) => {
                if let Some(signal) = Signal::from_named_raw(number) {
                    self.pass_on(signal, typed, at);
                }
            }
            Some(Order::Terminate) => {
                self.is_terminated = true;
                for process in processes::descendants(&[]) {
                    // Ignore EPERM from SIGTERM; the missing permission is reported when SIGKILL
                    // fails too.
                    let _ = process.signal(Signal::TERM);
                    // A stopped process cannot handle SIGTERM until it is continued.
                    let _ = process.signal(Signal::CONT);
                    self.arrivals.note_delivery(Signal::TERM, &process);
                }
            }
            Some(Order::Kill) => self.killing = self.killing.or(Some(now())),
            Some(Order::Leave) => return true,
            Some(Order::Finish { how, background }) => {
                self.stopped_by = self.arrivals.cause(how, boot_time());
                if self.stopped_by.is_none() && self.killing.is_none() {
                    let Some(wait) = background else {
                        self.report(&Report::Alone);
                        return true;
                    };
                    self.leave_at = Some(boot_time() + wait);
                }
                self.notice_at = Some(boot_time() + STOP_NOTICE_AFTER);
            }
            None => {
                self.led = false;
                self.killing = self.killing.or(Some(now()));
            }
        }
        false
    }

    fn start(&mut self, command: &[OsString], group: Option<i32>) {
        let mut child = Command::new("/proc/self/exe");
        child.arg0("lockd").args([exec::NAME, "--parent"]);
        child.arg(getpid().as_raw_pid().to_string());
        child.arg("--").args(command);
        child.process_group(group.unwrap_or(0));
        let started = child.spawn().map(|child| child.id());
        match started.map(|id| i32::try_from(id).ok().and_then(Pid::from_raw)) {
            Ok(pid) => {
                self.command = pid;
                self.shares_group = group.is_some();
                self.group = group.or(pid.map(Pid::as_raw_pid)).unwrap_or(0);
            }
            Err(error) => {
                // Report the failure to start the command as the command's exit code, with which
                // `lockd lock` then exits.
                let _ = Failure::other(format!("cannot start a process for the command: {error}"))
                    .report();
                self.report(&Report::Ended(HowEnded::Exited(exit::OTHER)));
            }
        }
    }

    /// Reaps children that have ended, and handles a stop of the command. Returns whether a child
    /// is left.
    fn look(&mut self) -> bool {
        loop {
            match wait(WaitOptions::NOHANG | WaitOptions::UNTRACED) {
                Ok(Some((pid, status))) if self.command == Some(pid) => match how_ended(status) {
                    Some(how) => {
                        self.command = None;
                        self.report(&Report::Ended(how));
                    }
                    None => self.stop_with(pid),
                },
                Ok(Some(_)) | Err(Errno::INTR) => {}
                Ok(None) => return true,
                Err(_) => return false,
            }
        }
    }

    /// If only the command was stopped, stops its whole process group as Ctrl-Z would, including
    /// `lockd lock`, so that the shell notices. If `lockd lock` is already stopped, the shell may
    /// be continuing the job, and must not be disturbed.
    fn stop_with(&self, command: Pid) {
        let is_stopped = |pid| Process::read(pid).is_some_and(|process| process.is_stopped());
        let lockd = self.lockd.filter(|lockd| getppid() == Some(*lockd));
        if self.shares_group
            && lockd.is_some_and(|lockd| !is_stopped(lockd))
            && is_stopped(command)
            && let Some(group) = Pid::from_raw(self.group)
        {
            let _ = kill_process_group(group, Signal::TSTP);
        }
    }

    fn pass_on(&mut self, signal: Signal, typed: bool, at: Duration) {
        // Do not forward SIGCONT to a command that shares the process group of `lockd lock`: the
        // shell has already continued that group. If Ctrl-Z has stopped the group again meanwhile,
        // the command would continue alone, and read input meant for the shell.
        if self.shares_group && signal == Signal::CONT {
            return;
        }
        let is_stopping = self.stopped_by.is_some();
        let existing = processes::descendants(&[]);
        // Signal the command's own group as a whole, which also reaches a child that was forked
        // during the listing. The group's id is the command's, and is reserved until it is reaped.
        let own_group = self.command.filter(|_| !self.shares_group);
        let group_has_it =
            typed || own_group.is_some_and(|id| kill_process_group(id, signal).is_ok());
        let mut missed = Vec::new();
        for process in existing {
            // A process may have left the group since the listing, as `timeout` does at its start.
            let in_group = Process::read(process.pid).is_none_or(|it| it.group == self.group);
            let is_forwarded = match in_group {
                true => !group_has_it,
                false => is_stopping || (!typed && self.command == Some(process.pid)),
            };
            if is_forwarded {
                // Ignore EPERM when forwarding a signal: sending it directly, without lockd, would
                // fail too.
                let _ = process.signal(signal);
            }
            if (is_forwarded || in_group) && !process.ignores(signal) {
                self.arrivals.note_delivery(signal, &process);
            } else if !typed || process.started() + STOP_TYPED_DELAY_MAX < at {
                missed.push(process);
            }
        }
        if !is_stopping && signal != Signal::CONT {
            self.arrivals.note(signal, at, self.command, missed);
        }
    }

    /// Sends SIGTERM to each orphan that has missed the signal which stopped the command. A living
    /// parent may still need its children, or stop them itself. Returns the pause until the next
    /// check.
    fn wind_down(&mut self) -> Duration {
        let Some(signal) = self.stopped_by else {
            return LOOK_EVERY;
        };
        if self.notice_at.take_if(|at| boot_time() >= *at).is_some() {
            self.report(&Report::Waiting(list_descendants()));
        }
        let mut pause = LOOK_EVERY;
        for process in self.arrivals.missed(signal) {
            match Process::read(process.pid) {
                Some(current) if current.is_own_child() => {
                    // Ignore EPERM: the notice names the processes that remain.
                    let _ = process.signal(Signal::TERM);
                    if current.is_stopped() {
                        let _ = process.signal(Signal::CONT);
                    }
                    self.arrivals.note_delivery(Signal::TERM, &process);
                }
                Some(_) => pause = ORPHANS_EVERY,
                None => {}
            }
        }
        pause
    }

    /// Sends SIGKILL to the command and all its descendants. Returns the pause until the next
    /// attempt.
    fn kill(&mut self, since: Time) -> Duration {
        let lasted = now().since(since);
        let all = processes::descendants(&[]);
        let out_of_reach = processes::kill(&all);
        // Delay the warning: an unkillable process may exit by itself once the others are dead.
        let lasting = lasted >= AGAIN_MAX && !self.warned;
        if let Some(process) = out_of_reach.first().filter(|_| lasting) {
            self.warned = true;
            let (pid, name) = (process.pid.as_raw_pid(), process.name.clone());
            match self.led {
                true => self.report(&Report::OutOfReach { pid, name }),
                false => processes::warn_out_of_reach(pid, &name),
            }
        }
        lasted.clamp(AGAIN_MIN, AGAIN_MAX)
    }

    fn report(&mut self, report: &Report) {
        let mut line = serde_json::to_vec(report).unwrap_or_default();
        line.push(b'\n');
        // The write fails if `lockd lock` is gone. This process detects that anyway, by end of file
        // on its input.
        let _ = self.reports.write_all(&line);
    }
}

/// Lists the ids and names of the living descendants for a message, and abbreviates a long list.
fn list_descendants() -> String {
    let mut all = processes::descendants(&[]);
    all.retain(|process| !process.has_ended());
    let describe = |it: &Process| format!("{} ({})", it.pid.as_raw_pid(), it.name.escape_debug());
    let mut names = Vec::from_iter(all.iter().take(STOP_NOTICE_PROCESSES_MAX).map(describe));
    if all.len() > names.len() {
        names.push(format!("and {} more", all.len() - names.len()));
    }
    names.join(", ")
}

/// Converts a wait status to an exit code or a fatal signal; `None` if the process was only
/// stopped.
fn how_ended(status: WaitStatus) -> Option<HowEnded> {
    let exited = status.exit_status();
    let exited =
        exited.map(|code| HowEnded::Exited(u8::try_from(code & 0xff).unwrap_or(exit::OTHER)));
    exited.or(status.terminating_signal().map(HowEnded::Killed))
}
