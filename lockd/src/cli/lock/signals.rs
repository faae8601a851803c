//! Signal handling of `lockd lock`: catches signals, detects whether the terminal sent them, and
//! exits by a signal.

use std::io;

use nix::sys::signal::{SigSet, Signal as NixSignal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use rustix::process::{
    Resource, Rlimit, Signal, WaitOptions, getpid, kill_process, setrlimit, wait,
};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use crate::cli::exit::Failure;

const CAUGHT: [NixSignal; 8] = [
    NixSignal::SIGCHLD,
    NixSignal::SIGCONT,
    NixSignal::SIGINT,
    NixSignal::SIGTERM,
    NixSignal::SIGHUP,
    NixSignal::SIGQUIT,
    NixSignal::SIGUSR1,
    NixSignal::SIGUSR2,
];

/// A signal that this process has received.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Sent {
    pub(super) signal: Signal,
    /// Whether Ctrl-C or Ctrl-\ caused the signal, so that the whole process group received it.
    pub(super) typed: bool,
}

/// The stream of signals that this process catches.
#[derive(Debug)]
pub(super) struct Signals(AsyncFd<SignalFd>);

impl Signals {
    /// Starts to catch signals, except ones ignored since startup, as under `nohup`. Must be called
    /// before any other thread starts, because threads inherit the signal mask.
    pub(super) fn catch() -> Result<Signals, Failure> {
        let ignored = ignored();
        let taken = CAUGHT.into_iter().filter(|signal| {
            let bit = 1 << (*signal as u32 - 1);
            ignored & bit == 0
        });
        let taken: SigSet = taken.collect();
        let source = || {
            taken.thread_block()?;
            let flags = SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC;
            let source = SignalFd::with_flags(&taken, flags)?;
            watched(source)
        };
        let source: io::Result<_> = source();
        // Reap children that exited before signals were caught, because their SIGCHLD was missed.
        reap();
        source.map(Signals).map_err(|error| {
            Failure::other(format!(
                "cannot set up signal handling for the command: {error}"
            ))
        })
    }

    /// Waits for the next signal. Cancel-safe.
    pub(super) async fn next(&mut self) -> Sent {
        loop {
            let Ok(mut ready) = self.0.readable().await else {
                // Waiting for a signal fails only when the async runtime is shutting down, and the
                // runtime will then drop this future.
                return std::future::pending().await;
            };
            match take(ready.get_inner()) {
                Some(sent) => return sent,
                None => ready.clear_ready(),
            }
        }
    }

    /// Returns the next pending signal, if there is one, without waiting.
    pub(super) fn take(&mut self) -> Option<Sent> {
        take(self.0.get_ref())
    }

    /// Waits for the next signal that asks this process to terminate. Cancel-safe.
    pub(super) async fn next_to_end(&mut self) -> Sent {
        loop {
            match self.next().await {
                Sent { signal, .. } if signal == Signal::CONT => {}
                sent => return sent,
            }
        }
    }
}

fn take(source: &SignalFd) -> Option<Sent> {
    while let Ok(Some(info)) = source.read_signal() {
        let number = i32::try_from(info.ssi_signo).unwrap_or(0);
        match Signal::from_named_raw(number) {
            Some(Signal::CHILD) => reap(),
            Some(signal) => {
                let by_terminal = info.ssi_code == nix::libc::SI_KERNEL;
                let typed = by_terminal && matches!(signal, Signal::INT | Signal::QUIT);
                return Some(Sent { signal, typed });
            }
            None => {}
        }
    }
    None
}

/// Registers the signalfd with the runtime.
#[allow(
    deprecated,
    reason = "its successor is `unsafe`, and asks for what `SignalFd` does: to keep its descriptor"
)]
fn watched(source: SignalFd) -> io::Result<AsyncFd<SignalFd>> {
    AsyncFd::with_interest(source, Interest::READABLE)
}

/// Reaps exited children. As process 1 of a container, this process also inherits orphans.
pub(super) fn reap() {
    while let Ok(Some(_)) = wait(WaitOptions::NOHANG) {}
}

/// Unblocks signals, so that a program started by `exec` receives them.
pub(super) fn unblock() -> io::Result<()> {
    let all = CAUGHT.into_iter().chain([NixSignal::SIGTTOU]);
    Ok(all.collect::<SigSet>().thread_unblock()?)
}

/// Ends this process by a signal, so that a script which runs it ends by Ctrl-C as well. Returns
/// if that is not possible, as for process 1 of a container.
pub(super) fn end_by(signal: Signal) {
    // Suppress our own core dump: only the command's is of interest.
    let none = Rlimit {
        current: Some(0),
        maximum: Some(0),
    };
    let _ = setrlimit(Resource::Core, none);
    let _ = kill_process(getpid(), signal);
    let _ = unblock();
}

/// Returns the bit mask of the signals that this process ignores.
fn ignored() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok())
        .unwrap_or(0)
}
