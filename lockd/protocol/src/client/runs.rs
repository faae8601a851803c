//! The cell's record of scheduled jobs, which `lockd once` writes and `lockd runs` reads.
//!
//! A job has the name of its lock. All times come from the clock of the machine that ran the job:
//! the cell stores them, and decides nothing by them.

#![allow(
    clippy::disallowed_types,
    reason = "converts times, but reads no clock"
)]

use std::fmt;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Serialize};

use crate::limits::{OVERDUE_MARGIN_MIN_MS, TIMESTAMP_MAX_MS};
use crate::types::{LockName, Millis, Token};

/// In a [`Report`](super::Report): the number of jobs on record. Absent if the node's release
/// cannot record runs.
pub const REPORT_JOBS: &str = "jobs";

/// A wall-clock time, in milliseconds since 1970.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Timestamp(pub u64);

impl From<SystemTime> for Timestamp {
    fn from(time: SystemTime) -> Timestamp {
        let since = time.duration_since(UNIX_EPOCH).unwrap_or_default();
        Timestamp(u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
    }
}

impl From<Timestamp> for SystemTime {
    fn from(time: Timestamp) -> SystemTime {
        UNIX_EPOCH + Duration::from_millis(time.0.min(TIMESTAMP_MAX_MS))
    }
}

/// A job and its remembered runs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Job {
    /// The name of the job and of its lock.
    pub name: LockName,
    /// The schedule that the latest run has named.
    pub schedule: Schedule,
    /// The last [`RUNS_KEPT`](crate::limits::RUNS_KEPT) runs, the latest first.
    pub runs: Vec<Run>,
    /// The latest successful run, however many have followed.
    pub last_success: Option<Run>,
}

impl Job {
    /// Returns the latest run that has ended. It decides whether the job is in trouble, so that the
    /// mere start of the next run clears no alert.
    #[must_use]
    pub fn last_ended(&self) -> Option<&Run> {
        self.runs.iter().find(|it| it.result != RunResult::Running)
    }

    /// Returns the number of a run among its tick's attempts, from 1. A further attempt records the
    /// tick of the bad run that it follows. A run after a success begins a new count.
    #[must_use]
    pub fn attempt(&self, run: &Run) -> usize {
        let earlier = self.runs_of(run.tick).filter(|it| it.token < run.token);
        1 + earlier.take_while(|it| it.result.is_bad()).count()
    }

    /// Returns whether a run has ended badly, and a later attempt at its tick has succeeded.
    #[must_use]
    pub fn is_finished_later(&self, run: &Run) -> bool {
        let mut later = self.runs_of(run.tick).filter(|it| it.token > run.token);
        run.result.is_bad() && later.any(|it| it.result == RunResult::Succeeded)
    }

    /// Returns whether no run has started for too long, by the reader's clock.
    #[must_use]
    pub fn is_overdue(&self, now: Timestamp) -> bool {
        let idle = |run: &Run| Millis(now.0.saturating_sub(run.start.0));
        self.runs.first().map(idle) > Some(self.schedule.overdue_after)
    }

    fn runs_of(&self, tick: Timestamp) -> impl Iterator<Item = &Run> {
        self.runs.iter().filter(move |it| it.tick == tick)
    }
}

/// How often a job is expected to run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Schedule {
    /// The shortest interval between two ticks.
    pub every: Millis,
    /// The time after a run's start by which the next one should have started.
    pub overdue_after: Millis,
}

impl Schedule {
    /// Builds a schedule without gaps. The job is overdue after a further tenth of the interval,
    /// and at least ten minutes.
    #[must_use]
    pub fn regular(every: Millis) -> Schedule {
        let margin = (every.0 / 10).max(OVERDUE_MARGIN_MIN_MS);
        let overdue_after = Millis(every.0.saturating_add(margin));
        Schedule {
            every,
            overdue_after,
        }
    }
}

/// One run of a job.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Run {
    /// The minute in which the scheduler started the command of the tick's first attempt.
    pub tick: Timestamp,
    /// The name of the machine.
    pub host: String,
    /// The identity in the holder's certificate.
    pub identity: String,
    /// The token under which the run held the lock.
    pub token: Token,
    /// The time at which the job started.
    pub start: Timestamp,
    /// The time at which the job ended, if its holder could still record that.
    pub end: Option<Timestamp>,
    /// How the run has ended.
    pub result: RunResult,
    /// Whether the job has used its fenced login.
    pub login: LoginUse,
}

impl Run {
    /// Returns whether the run has succeeded without the login that it was meant to use. A failed
    /// run may just not have come that far.
    #[must_use]
    pub fn left_login_unused(&self) -> bool {
        self.result == RunResult::Succeeded && self.login == LoginUse::Unused
    }
}

/// How a run has ended, if it has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RunResult {
    /// The run still holds its lock. A dead run does so for one TTL.
    Running,
    /// The job exited with 0.
    Succeeded,
    /// The job exited with this other code.
    Failed(u8),
    /// The job was ended by this signal.
    Signalled(u8),
    /// The job was ended for exceeding its time limit.
    TimedOut,
    /// The run lost its lock before it could record another result.
    Lost,
}

impl RunResult {
    /// Returns whether the run has ended without success.
    #[must_use]
    pub fn is_bad(self) -> bool {
        !matches!(self, RunResult::Running | RunResult::Succeeded)
    }

    /// Returns the result's name in JSON and metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            RunResult::Running => "running",
            RunResult::Succeeded => "succeeded",
            RunResult::Failed(_) | RunResult::Signalled(_) => "failed",
            RunResult::TimedOut => "timed_out",
            RunResult::Lost => "lost",
        }
    }
}

impl fmt::Display for RunResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            RunResult::Failed(code) => write!(f, "failed (exit code {code})"),
            RunResult::Signalled(signal) => write!(f, "failed (signal {signal})"),
            RunResult::TimedOut => f.write_str("timed out"),
            other => f.write_str(other.name()),
        }
    }
}

/// Whether a gateway has seen a fenced login under a grant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LoginUse {
    /// The job was given no login.
    NotGiven,
    /// The run has not reported its end, or the leader has changed.
    Unknown,
    /// A connection has logged in. Other connections of the job may still have bypassed the fence.
    Used,
    /// No connection has logged in.
    Unused,
    /// No connection has logged in, and the job's owner has said that it does not always connect.
    Excused,
}

/// A change to a job's record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum JobChange {
    /// The lock's exclusive holder records the start of a run.
    Start {
        /// The holder's token.
        token: Token,
        /// The schedule, which replaces the recorded one.
        schedule: Schedule,
        /// The tick that the run serves.
        tick: Timestamp,
        /// The name of the machine.
        host: String,
        /// The current time.
        at: Timestamp,
        /// Whether the job is given a fenced login.
        has_login: bool,
    },
    /// The same holder records the end of its run.
    End {
        /// The holder's token.
        token: Token,
        /// The time at which the job ended.
        at: Timestamp,
        /// How the job ended.
        result: RunResult,
        /// Whether the job has used its login.
        login: LoginUse,
    },
    /// An operator deletes the record of a retired job.
    Forget,
}
