//! Exit codes of `lockd`, and errors as one line on stderr.
//!
//! `lockd lock` passes the status of its command through, so its own codes keep clear of the
//! small ones that commands use, and of 128+n.

use std::fmt::Display;
use std::process::ExitCode;

use lockd_client::{AcquireError, BreakError, ConnectError, QueryError};

use lockd_runtime::logging::say;

/// Exit code of `runs --check` when a job is in trouble.
pub(super) const IN_TROUBLE: u8 = 1;
/// Exit code for wrong flags, or a configuration that cannot be used.
pub(super) const USAGE: u8 = 2;
/// Exit code when the command has succeeded without using its `--login`.
pub(super) const UNFENCED: u8 = 114;
/// Exit code when the command was ended for exceeding `--at-most`.
pub(super) const TIMED_OUT: u8 = 115;
/// Exit code of a node whose disk is full. The node may be restarted once there is room.
pub(super) const DISK_FULL: u8 = 116;
/// Exit code of a node that does not match its peers' record of it: it has another disk or a copy
/// of one, or belongs to another cell.
pub(super) const NOT_ITSELF: u8 = 117;
/// Exit code of a node that has been removed from its cell.
pub(super) const REMOVED: u8 = 118;
/// Exit code of a node whose disk failed. The node has to be replaced.
pub(super) const DISK_FAILED: u8 = 119;
/// Exit code when the lock was not acquired.
pub(super) const NOT_ACQUIRED: u8 = 120;
/// Exit code when the lock was lost while the command ran.
pub(super) const LOST: u8 = 121;
/// Exit code when the cell cannot be reached, is too slow, or has no leader.
pub(super) const UNREACHABLE: u8 = 122;
/// Exit code when the cell refused this client.
pub(super) const REFUSED: u8 = 123;
/// Exit code when the named lock has no holder, or the named job no record.
pub(super) const NOT_HELD: u8 = 124;
pub(super) const OTHER: u8 = 125;
/// Exit code when the command to run under the lock cannot be executed.
pub(super) const NOT_EXECUTABLE: u8 = 126;
/// Exit code when the command to run under the lock was not found.
pub(super) const NOT_FOUND: u8 = 127;
/// The base of exit codes for signals: it is added to the number of the signal that ended the
/// command, or that interrupted the wait for the lock.
const SIGNAL: u8 = 128;

/// Returns the exit code for a command that was ended by this signal.
pub(super) fn by_signal(signal: i32) -> u8 {
    u8::try_from(signal).map_or(OTHER, |signal| SIGNAL.saturating_add(signal))
}

/// All exit codes that `lockd` defines itself.
#[cfg(test)]
pub(super) const ALL: [u8; 17] = [
    0,
    IN_TROUBLE,
    USAGE,
    UNFENCED,
    TIMED_OUT,
    DISK_FULL,
    NOT_ITSELF,
    REMOVED,
    DISK_FAILED,
    NOT_ACQUIRED,
    LOST,
    UNREACHABLE,
    REFUSED,
    NOT_HELD,
    OTHER,
    NOT_EXECUTABLE,
    NOT_FOUND,
];

/// The list of exit codes that is shown at the end of `--help`.
pub(super) const HELP: &str = "\
Exit codes:
    0  success; `lock` and `once` exit with the status of their command, and `once` also with 0 if
       another start's run of this tick has succeeded
    1  `runs --check`: a job is in trouble
    2  wrong flags, or a configuration that cannot be used; `lock`, `once`: the command would wait
       for a lock or run of its own ancestors
  114  `lock`, `once`: the command has done its work, but without using its --login
  115  `lock`, `once`: the command was ended for exceeding --at-most
  116  `serve`: the node's disk is full; make room, then start it again
  117  `serve`: the node's data was copied, rolled back or emptied, or belongs to another cell, or
       the node is revoked; replace the node
  118  `serve`: the node has been removed from its cell, for good
  119  `serve`: the node's disk failed; replace the node
  120  `lock`: not acquired (--try found it taken, or --wait expired); --conflict-exit-code sets
       another code. `once`: another start's run of this tick has ended badly, was unfenced or had
       no result in time, or the lock stayed held
  121  `lock`, `once`: the lock was lost while the command ran
  122  the cell cannot be reached, is too slow, or has no leader
  123  the cell refused this client: certificate, cell id, version or request
  124  `who`, `break`: nobody holds that lock; `runs`: no such job is on record
  125  anything else that went wrong in lockd itself
  126  `lock`, `once`: the command cannot be executed
  127  `lock`, `once`: the command was not found
128+n  `lock`, `once`: the command was ended, or the wait interrupted, by signal n";

/// The failure of a subcommand: an exit code, and a one-line message for the user.
#[derive(Debug)]
pub(super) struct Failure {
    pub(super) code: u8,
    pub(super) message: String,
}

impl Failure {
    pub(super) fn new(code: u8, message: impl Display) -> Failure {
        let message = message.to_string();
        Failure { code, message }
    }

    pub(super) fn other(message: impl Display) -> Failure {
        Failure::new(OTHER, message)
    }

    pub(super) fn usage(message: impl Display) -> Failure {
        Failure::new(USAGE, message)
    }

    /// Appends the client's dial errors to the message, if the cell was unreachable.
    pub(super) fn having_seen(mut self, trouble: Option<String>) -> Failure {
        if let Some(trouble) = trouble.filter(|_| self.code == UNREACHABLE) {
            self.message = format!("{} ({trouble})", self.message);
        }
        self
    }

    /// Prints the message and returns the exit code.
    pub(super) fn report(self) -> ExitCode {
        if !self.message.is_empty() {
            say(self.message.replace('\n', " "));
        }
        ExitCode::from(self.code)
    }
}

impl From<ConnectError> for Failure {
    fn from(error: ConnectError) -> Failure {
        let code = match &error {
            ConnectError::Invalid { .. } | ConnectError::Config(_) => USAGE,
            ConnectError::Unreachable { .. }
            | ConnectError::Unanswered { .. }
            | ConnectError::TooManyConnections { .. }
            | ConnectError::TtlTooShort { .. }
            | ConnectError::NoLeader { .. }
            | ConnectError::LeaderUnreachable { .. } => UNREACHABLE,
            ConnectError::Socket(_) | ConnectError::Thread(_) => OTHER,
            _ => REFUSED,
        };
        Failure::new(code, error)
    }
}

impl From<AcquireError> for Failure {
    fn from(error: AcquireError) -> Failure {
        let code = match &error {
            AcquireError::Name(_) | AcquireError::Metadata(_) | AcquireError::Invalid { .. } => {
                USAGE
            }
            AcquireError::NotAvailable { .. }
            | AcquireError::TimedOut
            | AcquireError::Deadlock(_)
            | AcquireError::Over => NOT_ACQUIRED,
            AcquireError::SessionLost(_)
            | AcquireError::Unavailable { .. }
            | AcquireError::Paused { .. } => UNREACHABLE,
            AcquireError::Refused(_) | AcquireError::CertificateRefused(_) => REFUSED,
            _ => OTHER,
        };
        Failure::new(code, error)
    }
}

impl From<QueryError> for Failure {
    fn from(error: QueryError) -> Failure {
        let code = match &error {
            QueryError::Name(_) => USAGE,
            QueryError::Refused(_) | QueryError::CertificateRefused(_) => REFUSED,
            QueryError::Unavailable { .. } => UNREACHABLE,
            _ => OTHER,
        };
        Failure::new(code, error)
    }
}

impl From<BreakError> for Failure {
    fn from(error: BreakError) -> Failure {
        let code = match &error {
            BreakError::Name(_) => USAGE,
            BreakError::NothingToBreak => NOT_HELD,
            BreakError::Refused(_) => REFUSED,
            BreakError::Unavailable { .. } | BreakError::SessionLost(_) => UNREACHABLE,
            _ => OTHER,
        };
        Failure::new(code, error)
    }
}
