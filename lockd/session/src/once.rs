//! The decisions of `lockd once`: whether this process runs the job for its tick.
//!
//! Several machines start the same command at about the same time. Each one
//!
//! 1. reads the job's record, and exits if its tick is served;
//! 2. tries the lock, and returns to step 1 after a pause if it is held;
//! 3. reads the record again as the holder, records the run, and only then starts the job;
//! 4. records the end, and releases the lock.
//!
//! Only the holder writes the record, so no run can start between the read and the write of step 3.
//! A held lock decides nothing, because its holder may die before it records a run.
//!
//! A *doubtful* machine, on which the job would probably fail, repeats step 1: for [`HEAD_START`]
//! after a bad run, and for [`FAULT_HEAD_START`] if it has a fault now. Then it competes too, so
//! that a failure of all machines is still recorded. Nobody can use a head start while the lock is
//! held, so a machine with a fault watches the lock, and counts from its release. If its identity
//! may not read the lock, only its own attempts reveal a holder, and it can overlook a release
//! during its first head start. No machine yields in the last `COMPETE_MIN` of its patience.
//!
//! The driver carries out each [`Action`], and passes the result to [`Once::handle`].

mod tick;

use std::time::Duration;

use lockd_protocol::Millis;
use lockd_protocol::client::runs::{Job, Run, Schedule, Timestamp};

pub use self::tick::{Calendar, MISSED_MAX, Notice, Tick, are_close};
use crate::{Backoff, Time};

/// Start times are rounded down to this unit, which is also the shortest interval of a schedule.
pub const TICK: Millis = Millis(60_000);

/// The time for which a machine whose latest run has ended badly lets the others go first.
pub const HEAD_START: Duration = Duration::from_secs(10);

/// The time for which a machine with a fault leaves the free lock to the others. It exceeds
/// [`HEAD_START`], because a machine that has failed once has the better chance.
pub const FAULT_HEAD_START: Duration = Duration::from_secs(20);

/// The last part of a command's patience, in which even a doubtful machine competes.
const COMPETE_MIN: Duration = Duration::from_secs(10);

/// The longest time for which a command tries to serve its tick.
const PATIENCE_MAX: Duration = Duration::from_secs(5 * 60);

/// The first pause between two attempts. A rival needs about this long to record its run.
const PAUSE_MIN: Duration = Duration::from_millis(10);

/// The longest pause between two attempts.
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// The driver's next step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Read the job's record: [`Event::Read`] or [`Event::NoAnswer`].
    Read,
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
    /// This other run has served the tick, whatever its result.
    Served(Run),
    /// The tick was not served in time, because the lock stayed held or the cell away.
    GaveUp,
    /// The job was not started, although its run may be on record. A further attempt would take
    /// that run for a rival's, and report success.
    Unconfirmed,
}

/// The facts that decide whether a command lets other machines go first.
#[derive(Clone, Debug)]
pub struct Machine {
    /// The name under which the machine records its runs.
    pub host: String,
    /// Whether a local check has found a reason why the job would fail here.
    pub has_fault: bool,
}

impl Machine {
    fn head_start(&self, job: Option<&Job>) -> Option<Duration> {
        if self.has_fault {
            return Some(FAULT_HEAD_START);
        }
        let own = job.and_then(|job| job.runs.iter().find(|run| run.host == self.host));
        own?.result.is_bad().then_some(HEAD_START)
    }
}

/// One command's attempt to serve its tick.
#[derive(Debug)]
pub struct Once {
    tick: Tick,
    again: bool,
    /// The machine that may have to wait, until the first read has decided that.
    machine: Option<Machine>,
    has_fault: bool,
    /// Whether another session had the lock at the last look or attempt.
    was_lock_held: bool,
    compete_at: Time,
    give_up_at: Time,
    pauses: Backoff,
    action: Action,
    is_holder: bool,
    /// The verdict that follows the release; without one, another attempt follows.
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
            give_up_at: now.after(patience(tick.every())),
            tick,
            again,
            machine: None,
            has_fault: false,
            was_lock_held: false,
            compete_at: Time::default(),
            pauses: Backoff::new(PAUSE_MIN, PAUSE_MAX, seed),
            action: Action::Read,
            is_holder: false,
            verdict: None,
        }
    }

    /// Lets other machines go first if this one is doubtful. Call it before the first action.
    pub fn yield_if_doubtful(&mut self, machine: Machine) {
        self.has_fault = machine.has_fault;
        self.machine = Some(machine);
    }

    /// Returns whether the driver should also look at the lock during [`Action::Read`], and call
    /// [`Once::observe_lock`]. Otherwise only the command's own attempts reveal a holder.
    #[must_use]
    pub fn watches_lock(&self) -> bool {
        self.has_fault && !self.is_holder
    }

    /// Notes whether another session holds the lock.
    pub fn observe_lock(&mut self, now: Time, is_held: bool) {
        let was_held = std::mem::replace(&mut self.was_lock_held, is_held);
        if self.has_fault && (is_held || was_held) {
            self.yield_for(now, FAULT_HEAD_START);
        }
    }

    /// Returns the minute that the command's run records as its tick.
    #[must_use]
    pub fn tick(&self) -> Timestamp {
        self.tick.recorded()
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
            (Action::Acquire, Event::Done) => {
                self.is_holder = true;
                // This grant may be the first sign of a release.
                self.observe_lock(now, false);
                match now < self.compete_at {
                    true => Action::Release,
                    false => Action::Read,
                }
            }
            (Action::Acquire, Event::Declined) => {
                self.was_lock_held = true;
                self.retry(now)
            }
            (Action::Read | Action::Acquire, _) => self.retry(now),
            (Action::Pause(_), _) => Action::Read,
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
        if let Some(head_start) = self.machine.take().and_then(|it| it.head_start(job)) {
            self.yield_for(now, head_start);
        }
        match job.and_then(|job| self.tick.serving(job)) {
            Some(run) if !self.again => self.end(Verdict::Served(run.clone())),
            // After a long freeze of this process, the record may have dropped this tick's run.
            _ if now >= self.give_up_at => self.end(Verdict::GaveUp),
            _ if self.is_holder => Action::RecordStart,
            _ if now < self.compete_at => self.pause(now),
            _ => Action::Acquire,
        }
    }

    fn yield_for(&mut self, now: Time, head_start: Duration) {
        let latest = self.give_up_at.before(COMPETE_MIN);
        self.compete_at = now.after(head_start).min(latest);
    }

    fn pause(&mut self, now: Time) -> Action {
        let limit = match now < self.compete_at {
            true => self.compete_at,
            false => self.give_up_at,
        };
        Action::Pause(now.after(self.pauses.next_delay()).min(limit))
    }

    fn retry(&mut self, now: Time) -> Action {
        match now < self.give_up_at {
            true => self.pause(now),
            false => self.end(Verdict::GaveUp),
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
