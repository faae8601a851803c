//! The tick that a start belongs to, the runs that serve it, and the schedule that its run records.
//!
//! A job's record has no calendar, so that nodes and alerts need none. A run under a calendar
//! records its own minute, the shorter gap around its scheduled time, and the time until the job is
//! overdue. A command with an interval reads that record as one of its own kind.

use std::fmt::Debug;
use std::iter::successors;
use std::panic::RefUnwindSafe;
use std::sync::Arc;

use lockd_protocol::Millis;
use lockd_protocol::client::runs::{Job, Run, RunResult, Schedule, Timestamp};

use super::TICK;

/// Without a calendar, the greatest distance at which a remembered tick serves another one.
const TOLERANCE_MAX: Millis = Millis(10 * TICK.0);

/// The longest time by which a start may precede its scheduled time.
const EARLY_MAX: Millis = Millis(30_000);

/// A start may be early by only this part of the gap, because the late start of a frequent job
/// would otherwise take the next tick.
const EARLY_DIVISOR: u64 = 12;

/// Two starts on one host that lie further apart come from different minutes of its scheduler.
const SAME_START_MAX: Millis = Millis(50_000);

/// A longer delay may come from a wrong time zone, however late the job's runs are allowed to be.
const NEAR_MAX: Millis = Millis(10 * TICK.0);

/// Bounds a search among scheduled times. A clock change affects at most two days' minutes.
const SEARCH_STEPS_MAX: usize = 3 * 24 * 60;

/// The greatest number of times in [`Notice::Missed`].
pub const MISSED_MAX: usize = 100;

/// The times at which a scheduler starts a job. They are whole minutes.
pub trait Calendar: Debug + Send + Sync + RefUnwindSafe {
    /// Returns the latest scheduled time that is not after `time`.
    fn at_or_before(&self, time: Timestamp) -> Option<Timestamp>;

    /// Returns the first scheduled time after `time`.
    fn after(&self, time: Timestamp) -> Option<Timestamp>;

    /// Returns whether every scheduler starts the job at this scheduled time. Schedulers disagree
    /// about the times that a clock change skips or repeats.
    fn is_due(&self, scheduled: Timestamp) -> bool;
}

/// The place of one start in its job's schedule.
#[derive(Clone, Debug)]
pub struct Tick {
    started: Timestamp,
    rule: Rule,
}

#[derive(Clone, Debug)]
enum Rule {
    Interval(Schedule),
    Calendar(Period),
}

/// The time from one scheduled time to the next.
#[derive(Clone, Debug)]
struct Period {
    calendar: Arc<dyn Calendar>,
    late: Millis,
    previous: Timestamp,
    scheduled: Timestamp,
    next: Timestamp,
}

/// A fact about the time since the previous run, which a new run reports to the job's owner.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Notice {
    /// These due times had no run, the earliest first.
    Missed(Vec<Timestamp>),
    /// The run starts this long after its scheduled time, which is more than allowed.
    Late(Millis),
    /// This successful run is less than half an interval away, so the work may be done twice.
    Close(Run),
}

impl Tick {
    /// Places a start in a schedule of which only the interval is known.
    #[must_use]
    pub fn by_interval(started: Timestamp, schedule: Schedule) -> Tick {
        let rule = Rule::Interval(schedule);
        Tick { started, rule }
    }

    /// Places a start in a calendar, whose runs may be `late` by this much. Returns `None` if the
    /// calendar has no times around the start.
    #[must_use]
    pub fn by_calendar(
        started: Timestamp,
        calendar: Arc<dyn Calendar>,
        late: Millis,
    ) -> Option<Tick> {
        let rule = Rule::Calendar(Period::of(started, calendar, late)?);
        Some(Tick { started, rule })
    }

    /// Returns the time for which the start was scheduled. Without a calendar, that is its minute.
    #[must_use]
    pub fn scheduled(&self) -> Timestamp {
        match &self.rule {
            Rule::Interval(_) => minute(self.started),
            Rule::Calendar(period) => period.scheduled,
        }
    }

    /// Returns the minute that the run records. A delayed start keeps its own, because an equally
    /// delayed rival without the calendar would not take the scheduled time for its tick.
    #[must_use]
    pub fn recorded(&self) -> Timestamp {
        minute(self.started).max(self.scheduled())
    }

    /// Returns the shortest distance to another tick.
    #[must_use]
    pub fn every(&self) -> Millis {
        match &self.rule {
            Rule::Interval(schedule) => schedule.every,
            Rule::Calendar(it) => {
                since(it.scheduled, it.previous).min(since(it.next, it.scheduled))
            }
        }
    }

    /// Returns the schedule to record for a run that starts `at` this time.
    #[must_use]
    pub fn schedule(&self, at: Timestamp) -> Schedule {
        match &self.rule {
            Rule::Interval(schedule) => *schedule,
            Rule::Calendar(period) => Schedule {
                every: self.every(),
                overdue_after: since(period.deadline_after(period.scheduled), at),
            },
        }
    }

    /// Returns the latest run that serves this tick.
    #[must_use]
    pub fn serving<'a>(&self, job: &'a Job) -> Option<&'a Run> {
        let found = remembered(job).find(|run| self.includes(run));
        match &self.rule {
            Rule::Interval(_) => found,
            Rule::Calendar(period) => found.or_else(|| period.early_run_without_calendar(job)),
        }
    }

    /// Returns the time from the start to the next tick.
    pub(super) fn until_next(&self) -> Millis {
        let next = match &self.rule {
            Rule::Interval(it) => Timestamp(self.scheduled().0.saturating_add(it.every.0)),
            Rule::Calendar(period) => period.next,
        };
        since(next, self.started)
    }

    /// Returns the number of this tick's runs on record.
    pub(super) fn count_runs(&self, job: &Job) -> usize {
        let recent = job.runs.iter().filter(|run| self.includes(run)).count();
        recent.max(self.serving(job).is_some().into())
    }

    /// Returns whether a further attempt could follow the job's latest run. That run must be this
    /// tick's, because the runs of other ticks could push an attempt out of the record and so out
    /// of the count.
    pub(super) fn is_open(&self, job: &Job) -> bool {
        let is_success = |run: &Run| run.result == RunResult::Succeeded && self.includes(run);
        matches!(self.rule, Rule::Calendar(_))
            && job.runs.first().is_some_and(|run| self.includes(run))
            && !remembered(job).any(is_success)
    }

    fn includes(&self, run: &Run) -> bool {
        match &self.rule {
            Rule::Interval(it) => is_tolerated(run, self.recorded(), it.every),
            Rule::Calendar(period) => (period.scheduled..period.next).contains(&run.tick),
        }
    }

    /// Returns whether this start on `host` is so far from the `serving` run that it may have been
    /// meant as a run of its own.
    #[must_use]
    pub fn is_apart_from(&self, serving: &Run, host: &str) -> bool {
        let Rule::Calendar(period) = &self.rule else {
            return serving.tick != self.recorded();
        };
        let apart = since(self.started, serving.start);
        apart > period.late || (serving.host == host && apart > SAME_START_MAX)
    }

    /// Returns whether the start is so far from its scheduled time that the scheduler may follow
    /// another calendar.
    #[must_use]
    pub fn is_off_schedule(&self) -> bool {
        match &self.rule {
            Rule::Interval(_) => false,
            Rule::Calendar(it) => since(self.started, it.scheduled) > it.late.min(NEAR_MAX),
        }
    }

    /// Returns the notices of a run that starts `at` this time. `job` is the record before it.
    #[must_use]
    pub fn notices(&self, job: &Job, at: Timestamp, again: bool) -> Vec<Notice> {
        if self.serving(job).is_some() {
            return Vec::new();
        }
        let mut successes = remembered(job).filter(|run| run.result == RunResult::Succeeded);
        let close =
            successes.find(|run| !again && are_close(run.tick, self.recorded(), self.every()));
        let close = close.cloned().map(Notice::Close);
        let Rule::Calendar(period) = &self.rule else {
            return Vec::from_iter(close);
        };
        let (missed, delay) = (period.missed(job), since(at, period.scheduled));
        let notices = [
            (!missed.is_empty()).then_some(Notice::Missed(missed)),
            (delay > period.late).then_some(Notice::Late(delay)),
            // Under one calendar, a close run is only the previous tick's late run.
            close.filter(|_| period.had_other_schedule(job)),
        ];
        notices.into_iter().flatten().collect()
    }
}

impl Period {
    fn of(started: Timestamp, calendar: Arc<dyn Calendar>, late: Millis) -> Option<Period> {
        let (past, coming) = (calendar.at_or_before(started)?, calendar.after(started)?);
        let (previous, scheduled, next) = if started >= earliest_start(past, coming) {
            (past, coming, calendar.after(coming)?)
        } else {
            let before = Timestamp(past.0.checked_sub(1)?);
            (calendar.at_or_before(before)?, past, coming)
        };
        Some(Period {
            calendar,
            late,
            previous,
            scheduled,
            next,
        })
    }

    fn times_after(&self, time: Timestamp) -> impl Iterator<Item = Timestamp> {
        let times = successors(self.calendar.after(time), |it| self.calendar.after(*it));
        times.take(SEARCH_STEPS_MAX)
    }

    /// Returns the time at which the job is overdue if its latest run has this tick.
    fn deadline_after(&self, tick: Timestamp) -> Timestamp {
        let due = self.times_after(tick).find(|it| self.calendar.is_due(*it));
        Timestamp(due.unwrap_or(self.next).0.saturating_add(self.late.0))
    }

    /// Returns whether the latest run has recorded another deadline than this command would have.
    fn had_other_schedule(&self, job: &Job) -> bool {
        let own = |run: &Run| since(self.deadline_after(run.tick), run.start);
        job.runs.first().map(own) != Some(job.schedule.overdue_after)
    }

    /// Returns the latest run if a command with an interval has started it early for this period.
    /// Such a command records 02:59 for a start at 02:59:58, and tolerates a rival at 03:00.
    fn early_run_without_calendar<'a>(&self, job: &'a Job) -> Option<&'a Run> {
        job.runs.first().filter(|run| {
            since(self.scheduled, run.tick) == TICK
                && run.start >= earliest_start(self.previous, self.scheduled)
                && is_tolerated(run, self.scheduled, job.schedule.every)
                && self.had_other_schedule(job)
        })
    }

    /// Returns the due times between the previous run and this period.
    fn missed(&self, job: &Job) -> Vec<Timestamp> {
        let ticks = job.runs.iter().map(|run| run.tick);
        let last = ticks.filter(|tick| *tick < self.scheduled).max();
        let Some(mut last) = last.filter(|tick| *tick < self.previous) else {
            return Vec::new();
        };
        if self.had_other_schedule(job) {
            // The other schedule expected no run within its own interval.
            last.0 = last
                .0
                .saturating_add(job.schedule.every.0.saturating_sub(1));
        }
        let times = self.times_after(last).take_while(|it| *it < self.scheduled);
        let due = times.filter(|it| self.calendar.is_due(*it));
        due.take(MISSED_MAX).collect()
    }
}

/// Returns whether two ticks are less than half an interval apart.
#[must_use]
pub fn are_close(one: Timestamp, other: Timestamp, every: Millis) -> bool {
    one.0.abs_diff(other.0).saturating_mul(2) < every.0
}

/// Returns a job's runs, the latest first.
pub(super) fn remembered(job: &Job) -> impl Iterator<Item = &Run> {
    job.runs.iter().chain(&job.last_success)
}

fn is_tolerated(run: &Run, tick: Timestamp, every: Millis) -> bool {
    run.tick.0.abs_diff(tick.0) <= TOLERANCE_MAX.0 && are_close(run.tick, tick, every)
}

/// Returns the time from which a start belongs to `scheduled`, and no longer to `previous`.
fn earliest_start(previous: Timestamp, scheduled: Timestamp) -> Timestamp {
    Timestamp(scheduled.0 - (since(scheduled, previous).0 / EARLY_DIVISOR).min(EARLY_MAX.0))
}

fn since(time: Timestamp, earlier: Timestamp) -> Millis {
    Millis(time.0.saturating_sub(earlier.0))
}

fn minute(time: Timestamp) -> Timestamp {
    Timestamp(time.0 - time.0 % TICK.0)
}
