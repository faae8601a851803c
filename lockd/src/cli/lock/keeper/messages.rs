//! The messages between `lockd lock` and its keeper. Both run the same executable, so the format
//! needs no version.

use std::ffi::OsString;
use std::time::Duration;

use rustix::process::Signal;
use serde::{Deserialize, Serialize};

use crate::cli::exit;
use crate::cli::lock::expiry::Expiry;

/// A message from `lockd lock` to the keeper process that supervises its command, sent as a line of
/// JSON.
#[derive(Debug, Serialize, Deserialize)]
pub(in crate::cli::lock) enum Order {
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
    /// The job has exceeded `--at-most`: send SIGTERM to its processes.
    TimeOut,
    /// Kill the job that has timed out, except for the Unix sessions that its clean-up created.
    KillTimedOut,
    /// The lock is being lost: send SIGTERM to the command and all its descendants.
    Terminate,
    /// The lock is being lost: kill the command and all its descendants.
    Kill,
    /// Exit, and let the command's remaining descendants keep running.
    Leave,
    /// The command has ended, and the lock is still held: wait for the rest of the job.
    Finish(Leftovers),
}

/// The treatment of the processes that outlive a command which nobody has stopped.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(in crate::cli::lock) struct Leftovers {
    /// How long to wait for background processes, in any Unix session.
    pub(in crate::cli::lock) background: Option<Duration>,
    /// Whether the job runs under `lockd once`, where an orphan is unlikely to be a service.
    pub(in crate::cli::lock) is_scheduled: bool,
}

/// A message to `lockd lock` from the keeper process that supervises its command, sent as a line of
/// JSON.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::cli::lock) enum Report {
    /// The command has ended. Its descendants may still be running.
    Ended(HowEnded),
    /// No descendant of the command is left to wait for.
    JobOver,
    /// The stopped command's descendants are slow to end. The text lists them.
    Waiting(String),
    /// The killed command's orphans are slow to end. The text lists them.
    WaitingForOrphans(String),
    /// The wait for a killed command's orphans has ended, and these processes keep running.
    LeftOrphans(String),
    /// These background processes have outlasted the wait for them, and keep running.
    Left(String),
    /// The job has failed, was stopped or has timed out. These processes were not awaited, and keep
    /// running.
    Spared(String),
    /// The deadline from the last `EndAt` order has passed, so the supervising process is killing
    /// all of the command's processes.
    Overdue,
    /// The supervising process lacks permission to kill this descendant of the command.
    OutOfReach { pid: i32, name: String },
}

/// How a command has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::cli::lock) enum HowEnded {
    Exited(u8),
    Killed(i32),
}

impl HowEnded {
    /// Returns the equivalent exit code.
    pub(in crate::cli::lock) fn code(self) -> u8 {
        match self {
            HowEnded::Exited(code) => code,
            HowEnded::Killed(signal) => exit::by_signal(signal),
        }
    }

    /// Whether the command probably had no chance to wait for its workers. A shell reports a killed
    /// child by its exit code. SIGPIPE is the ordinary end of `command | head`.
    pub(in crate::cli::lock) fn is_abrupt(self) -> bool {
        match self {
            HowEnded::Exited(_) => self.is_by(Signal::KILL) || self.is_by(Signal::TERM),
            HowEnded::Killed(_) => !self.is_by(Signal::PIPE),
        }
    }

    /// Whether the command died of this signal, or exited with a shell's code for it.
    pub(in crate::cli::lock) fn is_by(self, signal: Signal) -> bool {
        self.code() == exit::by_signal(signal.as_raw())
    }
}
