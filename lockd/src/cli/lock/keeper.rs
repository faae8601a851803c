//! The keeper of a command: the process between `lockd lock` and the command. It ensures that the
//! job's work has ended before another holder can have the lock.
//!
//! The kernel reparents every orphaned descendant to the keeper, however it was started (`setsid`,
//! `su`, a double fork). So no descendant of the command can escape, and once the keeper has no
//! children, all descendants are dead. The keeper kills them all
//!
//! * when `lockd lock` orders it,
//! * when `lockd lock` is gone, which the keeper detects by end of file on a pipe,
//! * when `lockd lock`, being stopped or stuck, has not confirmed in time that the lock is held.
//!
//! After the death of `lockd lock`, it can then have the session expired (see `expiry`).
//!
//! This file does the I/O. `machine` decides which processes are awaited and signalled.

mod machine;
mod messages;

use std::ffi::OsString;
use std::fs::{File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, ExitCode};

use lockd_client::boot_time;
use lockd_runtime::processes::{self, Pid, Process};
use nix::sys::signal::{SigSet, Signal as NixSignal};
use rustix::fs::OFlags;
use rustix::io::Errno;
use rustix::process::{
    Signal, WaitOptions, WaitStatus, getpid, getppid, kill_process_group, set_child_subreaper, wait,
};
use tokio::io::{AsyncBufReadExt as _, BufReader, Lines};
use tokio::net::unix::pipe;
use tokio::signal::unix::{self, SignalKind};

use self::machine::{Action, Event, Machine, Placement};
pub(super) use self::messages::{HowEnded, Leftovers, Order, Report};
use super::exec;
use super::expiry::Expiry;
use crate::cli::exit::{self, Failure};
use crate::cli::run_async;

/// The name of the hidden subcommand that runs the keeper, the process that supervises the command
/// of `lockd lock`.
pub(in crate::cli) const NAME: &str = "__keeper";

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
    expiry: Option<Expiry>,
}

impl Keeper {
    /// Takes over the pipes to `lockd lock`, and makes this process the subreaper for the command's
    /// orphaned descendants.
    fn new(args: &Args) -> io::Result<Keeper> {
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
            expiry: None,
        })
    }

    async fn keep(&mut self) {
        let Some(Order::Start { command, group }) = next_order(&mut self.orders).await else {
            return;
        };
        match start(&command, group) {
            Ok(placement) => self.supervise(Machine::new(placement)).await,
            Err(error) => {
                // Report the failure to start the command as the command's exit code, with which
                // `lockd lock` then exits.
                let _ = Failure::other(format!("cannot start a process for the command: {error}"))
                    .report();
                self.report(&Report::Ended(HowEnded::Exited(exit::OTHER)));
                self.report(&Report::JobOver);
            }
        }
    }

    /// Feeds events to the machine, until `lockd lock` dismisses this process, or both `lockd lock`
    /// and the job are dead.
    async fn supervise(&mut self, mut machine: Machine) {
        loop {
            let event = match self.reap(&mut machine) {
                true => Event::Poll,
                false => Event::NoChildren,
            };
            self.handle(&mut machine, event);
            if machine.may_expire_session() {
                break;
            }
            tokio::select! {
                _ = self.children.recv() => {}
                order = next_order(&mut self.orders), if machine.is_lockd_alive() => match order {
                    Some(Order::Leave) => return,
                    Some(Order::ExpireIfKilled(expiry)) => self.expiry = Some(expiry),
                    Some(order) => self.handle(&mut machine, Event::Order(order)),
                    None => self.handle(&mut machine, Event::LockdDied),
                },
                () = tokio::time::sleep(machine.pause(boot_time())) => {}
            }
        }
        if let Some(expiry) = &self.expiry {
            expiry.request().await;
        }
    }

    /// Reaps children that have ended, and handles a suspended command. Returns whether a child is
    /// left.
    fn reap(&mut self, machine: &mut Machine) -> bool {
        loop {
            match wait(WaitOptions::NOHANG | WaitOptions::UNTRACED) {
                Ok(Some((pid, status))) if machine.command() == Some(pid) => {
                    match how_ended(status) {
                        Some(how) => self.handle(machine, Event::CommandEnded(how)),
                        None => self.suspend_group(machine.placement()),
                    }
                }
                Ok(Some(_)) | Err(Errno::INTR) => {}
                Ok(None) => return true,
                Err(_) => return false,
            }
        }
    }

    /// Passes an event to the machine, performs the actions, and passes their results back.
    fn handle(&mut self, machine: &mut Machine, event: Event) {
        let now = boot_time();
        let mut listing = match machine.needs_listing(now, &event) {
            true => processes::descendants(&[]),
            false => Vec::new(),
        };
        let mut events = vec![event];
        while let Some(event) = events.pop() {
            for action in machine.handle(now, event, &listing) {
                events.extend(self.perform(action, &mut listing));
            }
        }
    }

    fn perform(&mut self, action: Action, listing: &mut [Process]) -> Option<Event> {
        match action {
            Action::Report(report) => self.report(&report),
            Action::Signal(process, signal) => {
                // Ignore EPERM: a notice names the processes that remain, or SIGKILL fails too.
                let _ = process.signal(signal);
            }
            Action::SignalGroup(group, received) => {
                let is_sent = kill_process_group(group, received.signal).is_ok();
                // A process may have left the group since the listing, as `timeout` does at its
                // start.
                for process in listing {
                    if let Some(current) = Process::read(process.pid) {
                        (process.group, process.session) = (current.group, current.session);
                    }
                }
                return Some(Event::GroupSignalled { received, is_sent });
            }
            Action::Kill(victims) => {
                let refused = processes::kill(&victims).into_iter().next();
                return refused.cloned().map(Event::KillRefused);
            }
            Action::WarnOutOfReach { pid, name } => processes::warn_out_of_reach(pid, &name),
        }
        None
    }

    /// If only the command was stopped, stops its whole process group as Ctrl-Z would, including
    /// `lockd lock`, so that the shell notices. If `lockd lock` is already stopped, the shell may
    /// be continuing the job, and must not be disturbed.
    fn suspend_group(&self, placement: Placement) {
        let is_stopped = |pid| Process::read(pid).is_some_and(|process| process.is_stopped());
        let lockd = self.lockd.filter(|lockd| getppid() == Some(*lockd));
        if lockd.is_some_and(|lockd| !is_stopped(lockd))
            && is_stopped(placement.command)
            && let Some(group) = placement.shared_group.and_then(Pid::from_raw)
        {
            let _ = kill_process_group(group, Signal::TSTP);
        }
    }

    fn report(&mut self, report: &Report) {
        let mut line = serde_json::to_vec(report).unwrap_or_default();
        line.push(b'\n');
        // The write fails if `lockd lock` is gone. This process detects that anyway, by end of file
        // on its input.
        let _ = self.reports.write_all(&line);
    }
}

/// Returns the next order; `None` if `lockd lock` is gone. Cancel-safe.
async fn next_order(orders: &mut Lines<BufReader<pipe::Receiver>>) -> Option<Order> {
    serde_json::from_str(&orders.next_line().await.ok()??).ok()
}

/// Starts the command in the process group of `lockd lock`, or else in a new one.
fn start(command: &[OsString], shared_group: Option<i32>) -> io::Result<Placement> {
    let keeper = getpid();
    // Unlike rustix, nix accepts the id 0 of a session that began outside this PID namespace.
    let session = nix::unistd::getsid(None)?.as_raw();
    let mut child = Command::new("/proc/self/exe");
    child.arg0("lockd").args([exec::NAME, "--parent"]);
    child.arg(keeper.as_raw_pid().to_string());
    child.arg("--").args(command);
    child.process_group(shared_group.unwrap_or(0));
    Ok(Placement {
        keeper,
        command: Pid::from_child(&child.spawn()?),
        shared_group,
        session,
    })
}

/// Converts a wait status to an exit code or a fatal signal; `None` if the process was only
/// stopped.
fn how_ended(status: WaitStatus) -> Option<HowEnded> {
    let exited = status.exit_status();
    let exited =
        exited.map(|code| HowEnded::Exited(u8::try_from(code & 0xff).unwrap_or(exit::OTHER)));
    exited.or(status.terminating_signal().map(HowEnded::Killed))
}
