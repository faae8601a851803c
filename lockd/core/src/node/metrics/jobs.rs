//! The metrics of scheduled jobs, and the names of other locks that have just expired.

use std::collections::VecDeque;

use lockd_protocol::client::runs::{Job, Run, RunResult, Schedule, Timestamp};
use lockd_protocol::client::{Answer, Change};
use lockd_protocol::{LockName, Millis};
use paxos::Time;

use crate::limits::{EXPIRED_LOCK_EXPORT_TIME, EXPIRED_LOCKS_EXPORTED_MAX, JOB_METRICS_PER_TURN};
use crate::node::Core;
use crate::state::Effect;

/// The part of a job's record that a monitoring system needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JobMetrics {
    pub name: LockName,
    /// The start of the latest run.
    pub start: Option<Timestamp>,
    /// The end of the latest successful run.
    pub success: Option<Timestamp>,
    pub overdue_after: Millis,
    /// The fault of the latest run that has ended, if it had one.
    pub trouble: Option<&'static str>,
    /// The number of the latest run among its tick's attempts.
    pub attempt: usize,
    /// The latest remembered run with each fault, of the ticks that no later attempt has finished.
    pub bad_runs: Vec<BadRun>,
    /// The run in progress, dated by the time at which it outlasts its interval and the margin.
    pub overlong: Option<DatedRun>,
}

/// A run that had a fault.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BadRun {
    pub fault: &'static str,
    /// The run is dated by its successor's start, because a lost run has no end, and by its own
    /// start until then.
    pub run: DatedRun,
    /// Whether the run belongs to the job's latest tick, which another attempt may still finish.
    pub is_of_latest_tick: bool,
}

/// A run's host, and the time from which its alert counts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DatedRun {
    pub host: String,
    pub at: Timestamp,
}

impl From<Job> for JobMetrics {
    fn from(job: Job) -> JobMetrics {
        // The recorded `overdue_after` may span a weekend, or be shorter than the interval.
        let limit = Schedule::regular(job.schedule.every).overdue_after;
        let running = job
            .runs
            .first()
            .filter(|it| it.result == RunResult::Running);
        JobMetrics {
            start: job.runs.first().map(|run| run.start),
            trouble: job.last_ended().and_then(fault),
            attempt: job.runs.first().map_or(0, |run| job.attempt(run)),
            bad_runs: bad_runs(&job),
            overlong: running.map(|run| DatedRun {
                host: run.host.clone(),
                at: Timestamp(run.start.0.saturating_add(limit.0)),
            }),
            success: job.last_success.and_then(|run| run.end),
            overdue_after: job.schedule.overdue_after,
            name: job.name,
        }
    }
}

fn fault(run: &Run) -> Option<&'static str> {
    match run.result.is_bad() {
        true => Some(run.result.name()),
        false => run.left_login_unused().then_some("login_unused"),
    }
}

fn bad_runs(job: &Job) -> Vec<BadRun> {
    let latest_tick = job.runs.first().map(|run| run.tick);
    let mut found: Vec<BadRun> = Vec::new();
    let mut next_start = None;
    for run in &job.runs {
        let at = next_start.replace(run.start).unwrap_or(run.start);
        if let Some(fault) = fault(run)
            && found.iter().all(|known| known.fault != fault)
            && !job.is_finished_later(run)
        {
            let host = run.host.clone();
            found.push(BadRun {
                fault,
                run: DatedRun { host, at },
                is_of_latest_tick: Some(run.tick) == latest_tick,
            });
        }
    }
    found
}

/// The metrics of consecutive jobs, in order of name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JobPage {
    pub jobs: Vec<JobMetrics>,
    pub more: bool,
}

/// The latest locks that have expired, the oldest first.
#[derive(Clone, Debug, Default)]
pub(in crate::node) struct ExpiredLocks(VecDeque<(LockName, Time)>);

impl ExpiredLocks {
    pub(super) fn recent(&self, now: Time) -> Vec<LockName> {
        let limit = EXPIRED_LOCK_EXPORT_TIME.as_micros();
        let all = self.0.iter();
        let recent = all.filter(|(_, at)| u128::from(now.micros_since(*at)) < limit);
        recent.map(|(name, _)| name.clone()).collect()
    }

    fn note(&mut self, now: Time, lock: &LockName) {
        self.0.retain(|(name, _)| name != lock);
        if self.0.len() >= EXPIRED_LOCKS_EXPORTED_MAX {
            self.0.pop_front();
        }
        self.0.push_back((lock.clone(), now));
    }
}

impl Core {
    /// Returns the next jobs' metrics. Returns `None` unless this node leads, because any other
    /// node's records may be outdated.
    #[must_use]
    pub fn job_metrics(&self, after: Option<&LockName>) -> Option<JobPage> {
        if !self.is_established() {
            return None;
        }
        let mut page = JobPage::default();
        loop {
            let after = page.jobs.last().map(|job| &job.name).or(after);
            let Answer::Jobs { jobs, more } = self.state.list_jobs("", after) else {
                return None;
            };
            page.more = more && !jobs.is_empty();
            page.jobs.extend(jobs.into_iter().map(JobMetrics::from));
            if !page.more || page.jobs.len() >= JOB_METRICS_PER_TURN {
                return Some(page);
            }
        }
    }

    /// Logs the bad runs whose grants an entry has ended, and remembers its other expired locks.
    pub(in crate::node) fn note_ended_grants(&mut self, now: Time, effects: &[Effect]) {
        // A new leader first applies old entries, which must not raise their alerts again.
        if !self.is_established() {
            return;
        }
        for effect in effects {
            if let Effect::Changed(event) = effect
                && event.change.is_end()
            {
                let (lock, token) = (&event.holder.lock, event.holder.token);
                let runs = self.state.job(lock).map(|job| job.runs).unwrap_or_default();
                match runs.iter().find(|run| run.token == token) {
                    Some(run) if run.result.is_bad() => self.log_bad_run(now, lock, run),
                    None if event.change == Change::Expired => self.expired_locks.note(now, lock),
                    _ => {}
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use lockd_protocol::Token;
    use lockd_protocol::client::runs::LoginUse;

    use super::*;

    const MINUTE: u64 = 60_000;

    /// Builds the metrics of a minutely job. Run N starts in minute N, on host N.
    fn metrics_after(results: &[RunResult]) -> JobMetrics {
        metrics_of_ticks(&Vec::from_iter((0..).zip(results.iter().copied())))
    }

    /// Like [`metrics_after`], with the minute that each run records as its tick.
    fn metrics_of_ticks(results: &[(u64, RunResult)]) -> JobMetrics {
        let run = |(n, (tick, result)): (usize, &(u64, RunResult))| Run {
            tick: Timestamp(tick * MINUTE),
            host: n.to_string(),
            identity: String::new(),
            token: Token(n as u64),
            start: Timestamp(n as u64 * MINUTE),
            end: None,
            result: *result,
            login: LoginUse::NotGiven,
        };
        JobMetrics::from(Job {
            name: LockName::new("job").unwrap(),
            schedule: Schedule {
                every: Millis(MINUTE),
                overdue_after: Millis(63 * 60 * MINUTE),
            },
            runs: results.iter().enumerate().map(run).rev().collect(),
            last_success: None,
        })
    }

    fn dated(host: &str, minute: u64) -> DatedRun {
        let (host, at) = (host.to_owned(), Timestamp(minute * MINUTE));
        DatedRun { host, at }
    }

    fn bad(fault: &'static str, run: DatedRun, is_of_latest_tick: bool) -> BadRun {
        BadRun {
            fault,
            run,
            is_of_latest_tick,
        }
    }

    #[test]
    fn a_later_attempt_clears_only_the_faults_of_its_own_tick() {
        use RunResult::*;
        let mut runs = vec![(0, Lost), (1, Lost), (1, Failed(1)), (1, Running)];
        let metrics = metrics_of_ticks(&runs);
        assert_eq!((metrics.trouble, metrics.attempt), (Some("failed"), 3));
        assert_eq!(metrics.bad_runs[1], bad("lost", dated("1", 2), true));

        runs[3].1 = Succeeded;
        let metrics = metrics_of_ticks(&runs);
        assert_eq!((metrics.trouble, metrics.attempt), (None, 3));
        assert_eq!(metrics.bad_runs, [bad("lost", dated("0", 1), false)]);
    }

    #[test]
    fn an_earlier_success_of_its_tick_does_not_excuse_a_run() {
        let metrics = metrics_of_ticks(&[(0, RunResult::Succeeded), (0, RunResult::Lost)]);
        assert_eq!((metrics.trouble, metrics.attempt), (Some("lost"), 1));
        assert_eq!(metrics.bad_runs, [bad("lost", dated("1", 1), true)]);
    }

    #[test]
    fn later_runs_hide_no_kind_of_fault() {
        use RunResult::*;
        let metrics = metrics_after(&[Failed(1), Lost, Signalled(9), Succeeded, TimedOut]);
        let expected = [
            bad("timed_out", dated("4", 4), true),
            bad("failed", dated("2", 3), false),
            bad("lost", dated("1", 2), false),
        ];
        assert_eq!(metrics.bad_runs, expected);
        assert_eq!(metrics.overlong, None);
    }

    #[test]
    fn a_run_is_overlong_after_its_interval_and_the_default_margin() {
        let metrics = metrics_after(&[RunResult::Succeeded, RunResult::Running]);
        assert_eq!(metrics.overlong, Some(dated("1", 1 + 1 + 10)));
        assert_eq!(metrics.bad_runs, []);
    }

    #[test]
    fn expired_locks_are_distinct_bounded_and_forgotten() {
        let name = |n: usize| LockName::new(&n.to_string()).unwrap();
        let mut expired = ExpiredLocks::default();
        for n in 0..=EXPIRED_LOCKS_EXPORTED_MAX {
            expired.note(Time(0), &name(n));
        }
        expired.note(Time(1), &name(5));
        expired.note(Time(1), &name(5));
        assert_eq!(expired.recent(Time(1)).len(), EXPIRED_LOCKS_EXPORTED_MAX);
        let later = Time(EXPIRED_LOCK_EXPORT_TIME.as_micros() as u64);
        assert_eq!(expired.recent(later), [name(5)]);
    }
}
