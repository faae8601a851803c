//! Decides whether a job is in trouble, and words that for `lockd runs` and the console. No I/O.

use std::collections::BTreeSet;

use lockd_client::core::once::are_close;
use lockd_protocol::Millis;
use lockd_protocol::client::runs::{Job, LoginUse, Run, RunResult, Timestamp};
use lockd_protocol::limits::OVERDUE_MARGIN_MIN_MS;
use serde::Serialize;

/// A job, judged by the reader's clock.
#[derive(Debug)]
pub(in crate::cli) struct Health {
    pub(super) job: Job,
    pub(super) now: Timestamp,
    pub(super) troubles: Vec<Trouble>,
}

/// A reason why a job needs attention.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Trouble {
    Failed,
    TimedOut,
    Lost,
    LoginUnused,
    /// The current run has lasted longer than the schedule's interval.
    Overlong,
    Overdue,
    /// The latest run's start is in the future, so the job could not become overdue in time.
    WrongClock,
}

/// An unusual distance between a run and the one before it. It is no trouble, because the record
/// shows neither the pauses of a calendar nor `--again`. A further attempt has none.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Spacing {
    /// More than one and a half intervals.
    Gap(Millis),
    /// Less than half an interval.
    Close,
}

/// Judges the jobs, and moves the troubled ones to the front. Both groups keep their order.
pub(in crate::cli) fn troubled_first(jobs: Vec<Job>, now: Timestamp) -> Vec<Health> {
    let mut jobs: Vec<Health> = jobs.into_iter().map(|job| Health::of(job, now)).collect();
    jobs.sort_by_key(|job| !job.is_in_trouble());
    jobs
}

/// Returns the terms that these jobs' states use, each with its explanation.
pub(in crate::cli) fn legend(jobs: &[Health]) -> Vec<(&'static str, &'static str)> {
    let troubles: BTreeSet<&Trouble> = jobs.iter().flat_map(|it| &it.troubles).collect();
    let mut terms: Vec<_> = troubles.into_iter().map(|it| it.explained()).collect();
    let mut runs = jobs.iter().flat_map(|it| &it.job.runs);
    if runs.any(|run| run.login == LoginUse::Used) {
        let limit = "A connection used the login. Only `gateway drill` shows whether all do.";
        terms.push(("used", limit));
    }
    let mut ended = jobs.iter().filter_map(|it| it.job.last_ended());
    if ended.any(|run| (run.result, run.login) == (RunResult::Succeeded, LoginUse::Unknown)) {
        let limit = "The run may not have used its login. The cell could not tell.";
        terms.push(("unknown", limit));
    }
    let mut latest = jobs.iter().filter_map(|it| it.job.runs.first());
    if latest.any(|run| run.login == LoginUse::NotGiven) {
        let limit =
            "The run had no --login. Its writes are protected only if it presents its ticket.";
        terms.push(("none", limit));
    }
    terms
}

/// Like [`legend`], for a view that shows each run of these jobs.
pub(in crate::cli) fn legend_of_runs(jobs: &[Health]) -> Vec<(&'static str, &'static str)> {
    let mut terms = legend(jobs);
    let spacings = || jobs.iter().flat_map(Health::spacings).flatten();
    if spacings().any(|it| it != Spacing::Close) {
        let causes = "Ticks were missed, or the schedule has a pause there, such as a weekend.";
        terms.push(("no run", causes));
    }
    if spacings().any(|it| it == Spacing::Close) {
        let causes = "Under half an interval after another run: a doubled tick, --again, a late \
                      run, or an uneven schedule.";
        terms.push(("close", causes));
    }
    terms
}

impl Health {
    pub(super) fn of(job: Job, now: Timestamp) -> Health {
        let is_overlong = |run: &Run| {
            run.result == RunResult::Running && duration(run, now) > Some(job.schedule.every)
        };
        let is_overlong = job.runs.first().is_some_and(is_overlong);
        let ahead = job
            .runs
            .first()
            .map(|run| run.start.0.saturating_sub(now.0));
        let troubles = [
            job.last_ended().and_then(Trouble::of),
            is_overlong.then_some(Trouble::Overlong),
            job.is_overdue(now).then_some(Trouble::Overdue),
            (ahead > Some(OVERDUE_MARGIN_MIN_MS)).then_some(Trouble::WrongClock),
        ];
        let troubles = troubles.into_iter().flatten().collect();
        Health { job, now, troubles }
    }

    pub(in crate::cli) fn is_in_trouble(&self) -> bool {
        !self.troubles.is_empty()
    }

    /// Returns the time after which the job is overdue, unless another run starts.
    pub(super) fn overdue_at(&self) -> Option<Timestamp> {
        let (start, allowed) = (
            self.job.runs.first()?.start,
            self.job.schedule.overdue_after,
        );
        Some(Timestamp(start.0.saturating_add(allowed.0)))
    }

    /// Returns the spacing of each run, in the order of the record.
    pub(super) fn spacings(&self) -> impl Iterator<Item = Option<Spacing>> {
        let (runs, every) = (&self.job.runs, self.job.schedule.every);
        runs.iter().map(move |run| {
            if self.job.attempt(run) > 1 {
                return None;
            }
            // A machine with a slow clock records its tick after later ones.
            let others = runs.iter().map(|it| (it.tick, it.token));
            let (before, _) = others.filter(|it| *it < (run.tick, run.token)).max()?;
            let apart = run.tick.0 - before.0;
            match apart > every.0.saturating_add(every.0 / 2) {
                true => Some(Spacing::Gap(Millis(apart))),
                false => are_close(run.tick, before, every).then_some(Spacing::Close),
            }
        })
    }

    /// Describes the job in a few words.
    pub(super) fn state(&self) -> String {
        let latest = self.job.runs.first();
        let is_running = latest.is_some_and(|run| run.result == RunResult::Running);
        let attempt = latest.map_or(1, |run| self.job.attempt(run));
        let (running, after) = match attempt {
            1 => ("running".to_owned(), String::new()),
            _ if is_running => (format!("running attempt {attempt}"), String::new()),
            _ => (String::new(), format!(" after {attempt} attempts")),
        };
        let present = if self.troubles.contains(&Trouble::Overlong) {
            Some("hung? (still running)")
        } else if self.troubles.contains(&Trouble::Overdue) {
            Some("overdue")
        } else if self.troubles.contains(&Trouble::WrongClock) {
            Some("wrong clock")
        } else {
            is_running.then_some(running.as_str())
        };
        let bad = self.job.last_ended().filter(|it| Trouble::of(it).is_some());
        match (present, bad.map(outcome)) {
            (Some(present), Some(past)) => format!("{present}; before: {past}{after}"),
            (Some(present), None) => present.to_owned(),
            (None, past) => format!("{}{after}", past.as_deref().unwrap_or("ok")),
        }
    }
}

impl Trouble {
    fn of(run: &Run) -> Option<Trouble> {
        match run.result {
            RunResult::Failed(_) | RunResult::Signalled(_) => Some(Trouble::Failed),
            RunResult::TimedOut => Some(Trouble::TimedOut),
            RunResult::Lost => Some(Trouble::Lost),
            RunResult::Running | RunResult::Succeeded => {
                run.left_login_unused().then_some(Trouble::LoginUnused)
            }
        }
    }

    fn explained(self) -> (&'static str, &'static str) {
        match self {
            Trouble::Failed => ("failed", "See the job's output on its host."),
            Trouble::TimedOut => (
                "timed out",
                "The job hung or was slow, and lockd ended it after --at-most.",
            ),
            Trouble::Lost => (
                "lost",
                "The run's lock expired or was broken. The job may be half done, or still at work.",
            ),
            Trouble::LoginUnused => (
                "unfenced",
                "The job never used its --login. Does it connect with settings of its own?",
            ),
            Trouble::Overlong => (
                "hung?",
                "The run has lasted longer than its interval, and blocks the next. --at-most ends \
                 such runs.",
            ),
            Trouble::WrongClock => (
                "clock",
                "The run is dated in the future, and takes that tick. Correct the clock, and \
                 --forget the job.",
            ),
            Trouble::Overdue => (
                "overdue",
                "No run has started in time. Check the scheduler, or --forget a retired job.",
            ),
        }
    }
}

/// Describes a run's result in a few words.
pub(super) fn outcome(run: &Run) -> String {
    match run.result {
        RunResult::Signalled(signal) => format!("failed (killed by signal {signal})"),
        RunResult::Lost => "lost (killed or cut off)".to_owned(),
        _ if run.left_login_unused() => "unfenced (login unused)".to_owned(),
        result => result.to_string(),
    }
}

/// Returns how long a run took or has lasted so far, or `None` if it recorded no end.
pub(super) fn duration(run: &Run, now: Timestamp) -> Option<Millis> {
    let so_far = (run.result == RunResult::Running).then_some(now);
    Some(Millis(run.end.or(so_far)?.0.saturating_sub(run.start.0)))
}

/// Returns the name of a run's use of its login, in tables and JSON.
pub(super) fn login(run: &Run) -> &'static str {
    match run.login {
        LoginUse::NotGiven => "none",
        LoginUse::Unknown => "unknown",
        LoginUse::Used => "used",
        LoginUse::Unused => "unused",
        LoginUse::Excused => "excused",
    }
}
