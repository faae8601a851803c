//! The handle that `lockd lock` has of the running command. It sends orders to the keeper, the
//! process that supervises the command, and receives the keeper's reports.

use std::ffi::OsString;
use std::io::{self, PipeWriter, Write as _};
use std::os::fd::{AsFd, AsRawFd as _, OwnedFd};
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};
use std::time::Duration;

use lockd_client::{Time, boot_time, by_a_slow_clock, now};
use lockd_runtime::processes::{self, Process};
use rustix::fs::{OFlags, fcntl_setfl};
use rustix::io::{FdFlags, fcntl_setfd};
use rustix::process::{getpid, set_child_subreaper};
use tokio::io::{AsyncBufReadExt as _, BufReader, Lines};
use tokio::net::unix::pipe;

use super::expiry::Expiry;
use super::keeper::{self, Leftovers, Order, Report};
use super::signals::{self, Sent};
use crate::cli::exit::Failure;

/// A handle to the command that runs under the lock, and to all its descendants.
#[derive(Debug)]
pub(super) struct Job {
    orders: PipeWriter,
    reports: Lines<BufReader<pipe::Receiver>>,
    /// Child processes that were started before this process became `lockd lock`, as after `exec`
    /// in a shell, and so are not the command's.
    others: Vec<Process>,
}

impl Job {
    /// Starts a command.
    ///
    /// At a terminal the command stays in this process group, as it would without `lockd`. So it
    /// can read the terminal, and Ctrl-C and Ctrl-Z reach it and the rest of a pipeline. Without a
    /// terminal it leads a new process group.
    pub(super) fn start(
        command: Vec<OsString>,
        environment: &[(&str, Option<OsString>)],
    ) -> Result<Job, Failure> {
        let failed = |error: io::Error| {
            Failure::other(format!(
                "cannot start a process to supervise the command: {error}"
            ))
        };
        let others = processes::descendants(&[]);
        // Become a subreaper, so that the command's processes are reparented to this process if
        // their supervising keeper process is killed.
        set_child_subreaper(Some(getpid())).map_err(|error| failed(error.into()))?;
        let (orders, reports) = start_keeper(environment).map_err(failed)?;
        let own = Process::read(getpid()).filter(Process::has_terminal);
        let mut job = Job {
            orders,
            reports,
            others,
        };
        let group = own.map(|own| own.group);
        job.write(&Order::Start { command, group })
            .map_err(failed)?;
        // Make the pipe to the supervising keeper process non-blocking, so that later orders never
        // block this process.
        fcntl_setfl(&job.orders, OFlags::NONBLOCK).map_err(|error| failed(error.into()))?;
        Ok(job)
    }

    /// Returns the next report from the keeper process, which supervises the command; `None` if the
    /// keeper was killed. Cancel-safe.
    pub(super) async fn next(&mut self) -> Option<Report> {
        let line = self.reports.next_line().await.ok().flatten()?;
        serde_json::from_str(&line).ok()
    }

    /// Sets the time at which the supervising keeper process kills all of the command's processes,
    /// unless a later call changes it.
    ///
    /// The keeper uses a shared clock that a time daemon may slow down. So the nearer the time is,
    /// the more precisely it is conveyed.
    pub(super) fn end_at(&mut self, time: Time) {
        let at = boot_time() + by_a_slow_clock(time.since(now()));
        self.order(&Order::EndAt(at));
    }

    /// Lets the keeper request this expiry if this process is killed, once the job is dead too.
    pub(super) fn expire_if_killed(&mut self, expiry: Expiry) {
        self.order(&Order::ExpireIfKilled(expiry));
    }

    /// Forwards a signal to the command and to its descendants in its process group, unless the
    /// terminal has sent it to them. Once the command was stopped, all awaited processes get it.
    pub(super) fn signal(&mut self, Sent { signal, typed }: Sent) {
        let (number, at) = (signal.as_raw(), boot_time());
        self.order(&Order::Signal { number, typed, at });
    }

    /// Stops the job with SIGTERM for exceeding its time limit.
    pub(super) fn time_out(&mut self) {
        self.order(&Order::TimeOut);
    }

    /// Sends SIGKILL to the job that has timed out, but not to daemons that its clean-up started.
    pub(super) fn kill_timed_out(&mut self) {
        self.order(&Order::KillTimedOut);
    }

    /// Sends SIGTERM to the command and all its descendants.
    pub(super) fn terminate(&mut self) {
        self.order(&Order::Terminate);
    }

    /// Sends SIGKILL to the command and all its descendants.
    pub(super) fn kill(&mut self) {
        self.order(&Order::Kill);
    }

    /// Dismisses the keeper, and lets the command's remaining descendants keep running.
    pub(super) fn leave(&mut self) {
        self.order(&Order::Leave);
    }

    /// Waits for the ended command's remaining work, if any. [`Report::JobOver`] follows.
    pub(super) fn finish(&mut self, leftovers: Leftovers) {
        self.order(&Order::Finish(leftovers));
    }

    /// Kills the command's processes after their supervising keeper process has died, and waits
    /// until each is dead or cannot be killed.
    pub(super) async fn end_without_keeper(&self) {
        const AGAIN: Duration = Duration::from_millis(10);
        loop {
            let mut left = processes::descendants(&self.others);
            left.retain(|process| !process.has_ended());
            signals::reap();
            let out_of_reach = processes::kill(&left);
            if out_of_reach.len() == left.len() {
                if let Some(process) = out_of_reach.first() {
                    processes::warn_out_of_reach(process.pid.as_raw_pid(), &process.name);
                }
                return;
            }
            tokio::time::sleep(AGAIN).await;
        }
    }

    fn order(&mut self, order: &Order) {
        // Ignore a failed write: it means that the keeper process was killed, which end of file on
        // its report pipe reveals.
        let _ = self.write(order);
    }

    fn write(&mut self, order: &Order) -> io::Result<()> {
        let mut line = serde_json::to_vec(order)?;
        line.push(b'\n');
        self.orders.write_all(&line)
    }
}

/// Starts the keeper, the process that supervises the command, in a new process group, so that
/// terminal signals do not reach it.
fn start_keeper(
    environment: &[(&str, Option<OsString>)],
) -> io::Result<(PipeWriter, Lines<BufReader<pipe::Receiver>>)> {
    let (their_orders, orders) = io::pipe()?;
    let (reports, their_reports) = io::pipe()?;
    let mut keeper = Command::new("/proc/self/exe");
    keeper.arg0("lockd").arg(keeper::NAME);
    for (flag, end) in [
        ("--orders", their_orders.as_fd()),
        ("--reports", their_reports.as_fd()),
    ] {
        fcntl_setfd(end, FdFlags::empty())?;
        keeper.arg(flag).arg(end.as_raw_fd().to_string());
    }
    for (name, value) in environment {
        match value {
            Some(value) => keeper.env(name, value),
            None => keeper.env_remove(name),
        };
    }
    keeper.stdin(Stdio::inherit()).process_group(0).spawn()?;
    let reports = pipe::Receiver::from_owned_fd(OwnedFd::from(reports))?;
    Ok((orders, BufReader::new(reports).lines()))
}
