//! The decisions of `lockd once`: whether this process runs the job for its tick.
//!
//! Several machines start the same command at about the same time. Each one
//!
//! 1. reads the job's record, waits while its tick has a run in progress, and exits if the tick has
//!    succeeded or has no attempt left;
//! 2. examines its machine and tries the lock, and returns to step 1 after a pause if the machine
//!    is doubtful or the lock is held;
//! 3. reads the record again as the holder, records the run, and only then starts the job;
//! 4. records the end, releases the lock, and exits.
//!
//! Only the holder writes the record, so no run can start between the read and the write of step 3,
//! and the count of the tick's runs is exact. A held lock decides nothing, because its holder may
//! die before it records a run.
//!
//! A command's *patience* limits the steps before its run. It starts again at each answer that
//! shows the tick's run in progress, and when that run ends. No machine yields in its last
//! `COMPETE_MIN`, so that a failure of all machines is still recorded.
//!
//! The driver carries out each [`Action`], and passes the result to [`Once::handle`].

mod tick;
mod yielding;

use std::time::Duration;

use lockd_protocol::Millis;
use lockd_protocol::client::runs::{Job, Run, RunResult, Schedule, Timestamp};
use lockd_protocol::limits::RUNS_KEPT;

use self::tick::remembered;
pub use self::tick::{Calendar, MISSED_MAX, Notice, Tick, are_close};
use self::yielding::Yielding;
pub use self::yielding::{FAULT_HEAD_START, Fault, HEAD_START};
use crate::{Backoff, Time};

/// Start times are rounded down to this unit, which is also the shortest interval of a schedule.
pub const TICK: Millis = Millis(60_000);

/// The greatest number of runs that a tick may be allowed. The record must hold all of them.
pub const ATTEMPTS_MAX: u8 = 9;

const _: () = assert!((ATTEMPTS_MAX as usize) < RUNS_KEPT);

/// The last part of a command's patience, in which even a doubtful machine competes.
const COMPETE_MIN: Duration = Duration::from_secs(10);

/// The longest time for which a command tries to serve its tick.
const PATIENCE_MAX: Duration = Duration::from_secs(5 * 60);

/// The first pause between two tries. A rival needs about this long to record its run.
const PAUSE_MIN: Duration = Duration::from_millis(10);

/// The longest pause between two tries.
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// The first pause between two reads of a run in progress.
const POLL_MIN: Duration = Duration::from_millis(100);

/// The longest pause between two reads of a run in progress. Within another machine's
/// [`HEAD_START`], a waiter must notice the run's end and get the lock.
const POLL_MAX: Duration = Duration::from_secs(3);

/// The driver's next step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Read the job's record: [`Event::Read`] or [`Event::NoAnswer`].
    Read,
    /// Look for a reason why the job would fail here: [`Event::Examined`].
    Examine,
    /// Close the standard output, because this command will only wait. The next program of a
    /// pipeline then ends before the real run's does, and cannot overwrite its result.
    CloseOutput,
    /// Try the lock: [`Event::Done`], [`Event::Declined`] or [`Event::NoAnswer`].
    Acquire,
    /// Wait until this time.
    Pause(Time),
    /// Record the start, and retry until the lease ends: [`Event::Done`], [`Event::Declined`] or
    /// [`Event::NoAnswer`].
    RecordStart,
    /// Run the job to its end.
    RunJob,
    /// Record the end, and retry until the lease ends.
    RecordEnd,
    /// Release the lock, and retry until the lease ends.
    Release,
    /// End the command.
    Exit(Verdict),
}

/// The result of an [`Action`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// The cell has answered with the job's record, if there is one.
    Read(Option<Box<Job>>),
    /// The machine has this fault, if any.
    Examined(Option<Fault>),
    /// The action has succeeded.
    Done,
    /// The action has certainly had no effect, and may succeed later.
    Declined,
    /// The cell has not answered.
    NoAnswer,
}

/// The reason why a command ends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// This command has run the job.
    Ran,
    /// This other run has succeeded. No other verdict lets a command without a run exit with 0.
    Succeeded(Run),
    /// This other run has ended badly or left its login unused, and no attempt may follow it.
    Failed(Run),
    /// The next tick has come before this tick had a final result.
    NextTick,
    /// The run that this command has waited for is no longer on record.
    Forgotten,
    /// The tick was not served in time, because the lock stayed held or the cell away.
    GaveUp,
    /// The job was not started, although its run may be on record. A further try would take that
    /// run for a rival's.
    Unconfirmed,
}

/// The decisions of one command.
#[derive(Debug)]
pub struct Once {
    tick: Tick,
    again: bool,
    attempts: u8,
    /// Absent if the command never lets other machines go first.
    yielding: Option<Yielding>,
    next_tick_at: Time,
    patience_ends: Time,
    /// The number of the tick's runs at the last read; `None` before the first.
    earlier_runs: Option<usize>,
    /// The tick's latest run at the last read. A command with `again` ignores that run.
    latest: Option<Run>,
    is_output_closed: bool,
    pauses: Backoff,
    polls: Backoff,
    action: Action,
    is_holder: bool,
    /// The verdict that follows the release; without one, another try follows.
    verdict: Option<Verdict>,
}

impl Once {
    /// Begins a command that was started at `wall` by its machine's clock. With `again`, it also
    /// runs a tick that is served.
    #[must_use]
    pub fn new(now: Time, wall: Timestamp, every: Millis, again: bool, seed: u64) -> Once {
        let tick = Tick::by_interval(wall, Schedule::regular(every));
        Once::for_tick(now, tick, again, seed)
    }

    /// Like [`Once::new`], for a tick of any schedule.
    #[must_use]
    pub fn for_tick(now: Time, tick: Tick, again: bool, seed: u64) -> Once {
        Once {
            next_tick_at: now.after(tick.until_next().into()),
            patience_ends: now.after(patience(tick.every())),
            tick,
            again,
            attempts: 1,
            yielding: None,
            earlier_runs: None,
            latest: None,
            is_output_closed: false,
            pauses: Backoff::new(PAUSE_MIN, PAUSE_MAX, seed),
            polls: Backoff::new(POLL_MIN, POLL_MAX, !seed),
            action: Action::Read,
            is_holder: false,
            verdict: None,
        }
    }

    /// Lets the command follow a bad run, until the tick has had this many runs. That needs a
    /// calendar. Call it before the first action.
    pub fn allow_attempts(&mut self, attempts: u8) {
        self.attempts = attempts.min(ATTEMPTS_MAX);
    }

    /// Lets other machines go first whenever this one, which records its runs as `host`, is
    /// doubtful. Call it before the first action.
    pub fn yield_if_doubtful(&mut self, host: String) {
        self.yielding = Some(Yielding::new(host));
    }

    /// Returns whether the driver should also look at the lock during [`Action::Read`], and call
    /// [`Once::observe_lock`]. Otherwise only the command's own tries reveal a holder.
    #[must_use]
    pub fn watches_lock(&self) -> bool {
        let watches = self.yielding.as_ref().is_some_and(Yielding::watches_lock);
        watches && !self.is_holder && self.awaited().is_none()
    }

    /// Notes whether another session holds the lock.
    pub fn observe_lock(&mut self, now: Time, is_held: bool) {
        if let Some(yielding) = &mut self.yielding {
            yielding.observe_lock(now, is_held);
        }
    }

    /// Returns the minute that the command's run records as its tick. A further attempt repeats the
    /// previous run's, so that a reader without the calendar can tell that they belong together.
    #[must_use]
    pub fn tick(&self) -> Timestamp {
        let followed = self.latest.as_ref();
        followed.map_or_else(|| self.tick.recorded(), |run| run.tick)
    }

    /// Returns the number of the command's run within its tick, counted from 1.
    #[must_use]
    pub fn attempt(&self) -> usize {
        self.earlier_runs.unwrap_or(0) + 1
    }

    /// Returns the other run that the command waits for, or that its own run would follow.
    #[must_use]
    pub fn latest_run(&self) -> Option<&Run> {
        self.latest.as_ref()
    }

    /// Returns the run in progress that the command waits for.
    #[must_use]
    pub fn awaited(&self) -> Option<&Run> {
        self.latest_run()
            .filter(|run| run.result == RunResult::Running)
    }

    /// Returns the step that the driver has to carry out now.
    #[must_use]
    pub fn action(&self) -> &Action {
        &self.action
    }

    /// Takes the result of the current action, and chooses the next one.
    pub fn handle(&mut self, now: Time, event: Event) {
        self.action = match (&self.action, event) {
            (Action::Read, Event::Read(job)) => self.judge(now, job.as_deref()),
            (Action::Examine, Event::Examined(fault)) => {
                if let Some(yielding) = &mut self.yielding {
                    yielding.observe_machine(now, fault);
                }
                match now < self.compete_at() {
                    true => self.retry(now),
                    false => Action::Acquire,
                }
            }
            (Action::Acquire, Event::Done) => {
                self.is_holder = true;
                // This grant may be the first sign of a release.
                self.observe_lock(now, false);
                match now < self.compete_at() {
                    true => Action::Release,
                    false => Action::Read,
                }
            }
            (Action::Acquire, Event::Declined) => {
                if let Some(yielding) = &mut self.yielding {
                    yielding.observe_refusal();
                }
                self.retry(now)
            }
            (Action::Read | Action::Examine | Action::Acquire, _) => self.retry(now),
            (Action::CloseOutput, _) => self.poll(now),
            (Action::Pause(_), _) => Action::Read,
            (Action::RecordStart, Event::Done) if now >= self.last_moment() => {
                self.end(Verdict::NextTick)
            }
            (Action::RecordStart, Event::Done) => Action::RunJob,
            (Action::RecordStart, Event::Declined) => Action::Release,
            (Action::RecordStart, _) => self.end(Verdict::Unconfirmed),
            (Action::RunJob, _) => Action::RecordEnd,
            (Action::RecordEnd, _) => self.end(Verdict::Ran),
            (Action::Release, _) => {
                self.is_holder = false;
                match self.verdict.take() {
                    Some(verdict) => Action::Exit(verdict),
                    None => self.retry(now),
                }
            }
            (Action::Exit(_), _) => return,
        };
    }

    fn judge(&mut self, now: Time, job: Option<&Job>) -> Action {
        let count = job.map_or(0, |job| self.tick.count_runs(job));
        let is_first_read = self.earlier_runs.replace(count).is_none();
        let mut latest = job.and_then(|job| self.tick.serving(job));
        if let Some(known) = &self.latest {
            let mut runs = job.into_iter().flat_map(remembered);
            let Some(known) = runs.find(|run| run.token == known.token) else {
                return self.end(Verdict::Forgotten);
            };
            latest = latest.or(Some(known));
        }
        let Some((job, run)) = job.zip(latest).filter(|_| !self.again) else {
            if let Some(yielding) = self.yielding.as_mut().filter(|_| is_first_read) {
                yielding.restart(now, job, false);
            }
            return self.compete(now);
        };
        let is_news = self.latest.replace(run.clone()).as_ref() != Some(run);
        let may_follow =
            count < self.attempts.into() && !self.is_output_closed && self.tick.is_open(job);
        match run.result {
            RunResult::Running => self.wait(now, may_follow),
            RunResult::Succeeded if !run.left_login_unused() => {
                self.end(Verdict::Succeeded(run.clone()))
            }
            _ if !may_follow => self.end(Verdict::Failed(run.clone())),
            _ => {
                if is_news {
                    self.prepare_attempt(now, job);
                }
                self.compete(now)
            }
        }
    }

    fn wait(&mut self, now: Time, may_follow: bool) -> Action {
        self.patience_ends = now.after(patience(self.tick.every()));
        if now >= self.next_tick_at {
            self.end(Verdict::NextTick)
        } else if self.is_holder {
            // Another run has started, so this command's grant is lost.
            Action::Release
        } else if !may_follow && !self.is_output_closed {
            self.is_output_closed = true;
            Action::CloseOutput
        } else {
            self.poll(now)
        }
    }

    fn poll(&mut self, now: Time) -> Action {
        Action::Pause(now.after(self.polls.next_delay()).min(self.next_tick_at))
    }

    fn prepare_attempt(&mut self, now: Time, job: &Job) {
        self.patience_ends = now.after(patience(self.tick.every()));
        self.pauses.reset();
        if let Some(yielding) = &mut self.yielding {
            yielding.restart(now, Some(job), true);
        }
    }

    fn compete(&mut self, now: Time) -> Action {
        // After a long freeze of this process, the record may have dropped this tick's run.
        if now >= self.give_up_at() {
            self.give_up()
        } else if self.is_holder && now < self.compete_at() {
            Action::Release
        } else if self.is_holder {
            Action::RecordStart
        } else if self.yielding.is_some() && now < self.give_up_at().before(COMPETE_MIN) {
            Action::Examine
        } else {
            Action::Acquire
        }
    }

    fn retry(&mut self, now: Time) -> Action {
        let limit = match now < self.compete_at() {
            true => self.compete_at(),
            false => self.give_up_at(),
        };
        match now < limit {
            true => Action::Pause(now.after(self.pauses.next_delay()).min(limit)),
            false => self.give_up(),
        }
    }

    fn give_up(&mut self) -> Action {
        self.end(match self.patience_ends < self.last_moment() {
            true => Verdict::GaveUp,
            false => Verdict::NextTick,
        })
    }

    fn compete_at(&self) -> Time {
        let until = self.yielding.as_ref().map(Yielding::until);
        let latest = self.give_up_at().before(COMPETE_MIN);
        until.unwrap_or_default().min(latest)
    }

    fn give_up_at(&self) -> Time {
        self.patience_ends.min(self.last_moment())
    }

    /// Returns the time from which the command neither waits nor starts the job, whatever its
    /// patience. A tick's only run may start after the next tick, because nothing would replace it.
    fn last_moment(&self) -> Time {
        match self.latest.is_some() || (self.attempts > 1 && !self.again) {
            true => self.next_tick_at,
            false => Time::MAX,
        }
    }

    fn end(&mut self, verdict: Verdict) -> Action {
        if !self.is_holder {
            return Action::Exit(verdict);
        }
        self.verdict = Some(verdict);
        Action::Release
    }
}

/// Returns how long a command tries to serve its tick.
#[must_use]
pub fn patience(every: Millis) -> Duration {
    Duration::from(every).min(PATIENCE_MAX)
}
