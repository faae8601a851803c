//! One `lockd once` command: carries out the actions of the real [`Once`] through a real session.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use lockd_protocol::client::runs::{Job, JobChange, LoginUse, RunResult, Schedule, Timestamp};
use lockd_protocol::client::{About, ClientFrame, Operation, Outcome, Wait};
use lockd_protocol::{Millis, Nonce, Sequence, Token};
use lockd_session::once::{Action, Event, Fault, Once, Tick, Verdict};
use lockd_session::{Input, Output, RequestId, SessionCore, SessionOptions, Time};

use crate::cell::{acquire, lock};
use crate::plan::{Host, LONG_RUN, MINUTE, Multiples, SECOND, TTL, patience};

/// The time after which a read or an attempt at the lock counts as unanswered.
const REQUEST_TIMEOUT: u64 = 10 * SECOND;

const RENEWAL_INTERVAL: Duration = Duration::from_secs(10);

/// A mistake that the checks must find. Each is planted between [`Once`] and its surroundings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Bug {
    NoSecondRead,
    OnlyLatestRunServes,
    RunsWithoutRecord,
    NeverGivesUp,
    HeldLockServes,
    RetriesUnansweredRecord,
    AbandonsEndRecord,
    IgnoresLocalFault,
    NeverWatchesLock,
    HostsShareOneName,
    IgnoresCalendar,
    AllowsAnExtraAttempt,
    ReleasesBeforeJob,
    TakesSuccessForLoss,
    TakesRunningForSuccess,
    KeepsFirstPatience,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Step {
    Read,
    Acquire,
    Pause,
    AwaitRun,
    SecondRead,
    RecordStart,
    RunJob,
    RecordEnd,
    Release,
}

impl Step {
    pub(crate) const ALL: [Step; 9] = [
        Step::Read,
        Step::Acquire,
        Step::Pause,
        Step::AwaitRun,
        Step::SecondRead,
        Step::RecordStart,
        Step::RunJob,
        Step::RecordEnd,
        Step::Release,
    ];
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Exit {
    RanWell,
    RanBadly,
    ServedWell,
    ServedBadly,
    GaveUp,
    NextTick,
    Forgotten,
    Unconfirmed,
    Crashed,
}

impl Exit {
    pub(crate) const ALL: [Exit; 9] = [
        Exit::RanWell,
        Exit::RanBadly,
        Exit::ServedWell,
        Exit::ServedBadly,
        Exit::GaveUp,
        Exit::NextTick,
        Exit::Forgotten,
        Exit::Unconfirmed,
        Exit::Crashed,
    ];

    pub(crate) fn is_success(self) -> bool {
        matches!(self, Exit::RanWell | Exit::ServedWell)
    }
}

/// A message to the cell. A read has the number of its action, and a frame its session's nonce.
#[derive(Debug)]
pub(crate) enum Request {
    Read(u64),
    Frame(Nonce, ClientFrame),
}

/// A reason for a command to wake.
#[derive(Debug)]
pub(crate) enum Wake {
    Start,
    Timer,
    Reconnected,
    /// The action's number, the job's record, and whether the lock is held.
    Read(u64, Option<Box<Job>>, bool),
    Frame(Nonce, Input<u64>),
}

/// The facts about a command that are fixed before its start.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Launch {
    pub(crate) seed: u64,
    pub(crate) every: Millis,
    /// The number of the schedule's tick, which only the judge knows.
    pub(crate) tick: u64,
    pub(crate) at: u64,
    pub(crate) host: Host,
    pub(crate) attempts: u8,
    /// Whether the tick's first run outlasts [`LONG_RUN`].
    pub(crate) is_long: bool,
    pub(crate) job_length: u64,
    pub(crate) job_result: RunResult,
    pub(crate) bug: Option<Bug>,
}

impl Launch {
    /// Reads the host's wall clock. It starts at one interval, so that each tick has one before it.
    fn wall(&self, now: u64) -> Timestamp {
        Timestamp(self.every.0 + now - self.host.clock_behind)
    }

    pub(crate) fn place(&self) -> Tick {
        let started = self.wall(self.at);
        if !self.host.has_calendar || self.bug == Some(Bug::IgnoresCalendar) {
            return Tick::by_interval(started, Schedule::regular(self.every));
        }
        let calendar = Arc::new(Multiples(self.every.0));
        Tick::by_calendar(started, calendar, Millis(10 * MINUTE)).expect("multiples never end")
    }

    /// Returns the true time at which the host's clock shows the next tick. Without a calendar, a
    /// command counts from the minute of its start.
    pub(crate) fn next_tick(&self) -> u64 {
        let due = self.tick * self.every.0 + self.host.clock_behind;
        let late_minutes = match self.host.has_calendar {
            true => 0,
            false => (self.at - due) / MINUTE,
        };
        due + late_minutes * MINUTE + self.every.0
    }

    /// Returns the time at which a command gives up if it sees no run of its tick.
    pub(crate) fn deadline(&self) -> u64 {
        let end = self.at + patience(self.every.0);
        match self.attempts {
            1 => end,
            _ => end.min(self.next_tick()),
        }
    }

    fn host_name(&self) -> String {
        match self.bug {
            Some(Bug::HostsShareOneName) => String::new(),
            _ => self.host.name.to_owned(),
        }
    }

    fn fault(&self) -> Option<Fault> {
        (self.host.has_fault && self.bug != Some(Bug::IgnoresLocalFault)).then_some(Fault::Local)
    }
}

pub(crate) struct Process {
    pub(crate) launch: Launch,
    pub(crate) once: Once,
    session: Option<SessionCore<u64>>,
    grant: Option<(Sequence, Token)>,
    /// Numbers the actions, so that a late answer to an earlier one is dropped.
    action: u64,
    action_ends: Option<u64>,
    /// The true result of the job, from its start on.
    pub(crate) job: Option<RunResult>,
    /// The time from the job's start to the last moment at which it worked under a valid lease.
    pub(crate) held: Option<Range<u64>>,
    /// The time at which the job has ended by itself.
    pub(crate) job_end: Option<u64>,
    pub(crate) is_output_closed: bool,
    /// The times at which this command has tried the lock.
    pub(crate) tries: Vec<u64>,
    /// The tokens under which this command has tried to record a run.
    pub(crate) tokens: Vec<Token>,
    pub(crate) exit: Option<(u64, Exit)>,
    /// The steps that this command has reached, each once.
    pub(crate) steps: Vec<Step>,
    pub(crate) outbox: Vec<Request>,
}

impl Process {
    pub(crate) fn new(launch: Launch) -> Process {
        let start = match launch.bug {
            Some(Bug::NeverGivesUp) => Time::MAX,
            _ => time(launch.at),
        };
        let mut once = Once::for_tick(start, launch.place(), false, launch.seed);
        once.yield_if_doubtful(launch.host_name());
        let extra = launch.bug == Some(Bug::AllowsAnExtraAttempt);
        once.allow_attempts(launch.attempts + u8::from(extra));
        Process {
            launch,
            once,
            session: None,
            grant: None,
            action: 0,
            action_ends: None,
            job: None,
            held: None,
            job_end: None,
            is_output_closed: false,
            tries: Vec::new(),
            tokens: Vec::new(),
            exit: None,
            steps: Vec::new(),
            outbox: Vec::new(),
        }
    }

    pub(crate) fn next_timeout(&self) -> Option<u64> {
        let session = self.session.as_ref().and_then(SessionCore::next_timeout);
        session
            .map(millis)
            .into_iter()
            .chain(self.action_ends)
            .min()
    }

    pub(crate) fn has_long_run(&self) -> bool {
        self.launch.is_long && self.job.is_some() && self.once.attempt() == 1
    }

    pub(crate) fn wake(&mut self, now: u64, wake: Wake) {
        let lease_end = self.session.as_ref().and_then(SessionCore::lease_end);
        if let Some(held) = &mut self.held
            && *self.once.action() == Action::RunJob
        {
            held.end = held.end.max(now.min(lease_end.map_or(0, millis)));
        }
        let own = self.session.as_ref().map(SessionCore::nonce);
        match wake {
            Wake::Start => self.begin(now),
            Wake::Timer if self.action_ends.is_some_and(|at| at <= now) => self.time_out(now),
            Wake::Timer => self.tell_session(now, Input::Tick),
            Wake::Reconnected => {
                self.tell_session(now, Input::Connected);
                if *self.once.action() == Action::Read {
                    self.outbox.push(Request::Read(self.action));
                }
            }
            Wake::Read(action, job, is_held) if action == self.action => {
                if self.once.watches_lock() && self.launch.bug != Some(Bug::NeverWatchesLock) {
                    self.once.observe_lock(time(now), is_held);
                }
                self.finish(now, Event::Read(job));
            }
            Wake::Frame(nonce, input) if Some(nonce) == own => self.tell_session(now, input),
            Wake::Read(..) | Wake::Frame(..) => {}
        }
        while let Some(session) = &mut self.session
            && let Some(output) = session.poll_output()
        {
            match output {
                Output::Send(frame) => self.outbox.push(Request::Frame(session.nonce(), frame)),
                Output::Done {
                    waiter,
                    sequence,
                    outcome,
                    ..
                } if waiter == self.action => {
                    self.answered(now, sequence, &outcome);
                }
                Output::Failed { waiter, .. } if waiter == self.action => {
                    self.finish(now, Event::NoAnswer);
                }
                Output::Ended(_) if *self.once.action() == Action::RunJob => {
                    self.job = Some(RunResult::Lost);
                    self.finish(now, Event::Done);
                }
                _ => {}
            }
        }
    }

    fn answered(&mut self, now: u64, sequence: Sequence, outcome: &Outcome) {
        if let Some(token) = outcome.granted_token() {
            self.grant = Some((sequence, token));
        }
        let event = match outcome {
            Outcome::Granted(_) | Outcome::Recorded | Outcome::Released => Event::Done,
            _ => Event::Declined,
        };
        self.finish(now, event);
    }

    fn time_out(&mut self, now: u64) {
        let event = match self.once.action() {
            Action::Pause(_) => Event::Done,
            Action::RunJob => {
                (self.job, self.job_end) = (Some(self.launch.job_result), Some(now));
                Event::Done
            }
            _ => {
                let request = RequestId(self.action);
                self.tell_session(now, Input::TakeBack { request });
                Event::NoAnswer
            }
        };
        self.finish(now, event);
    }

    /// Passes the current action's result on, as the planted bug distorts it.
    fn finish(&mut self, now: u64, mut event: Event) {
        match (self.launch.bug, self.once.action(), &mut event) {
            (Some(Bug::NoSecondRead), _, Event::Read(job)) if self.grant.is_some() => *job = None,
            (Some(Bug::OnlyLatestRunServes), _, Event::Read(Some(job))) => job.runs.truncate(1),
            (Some(Bug::RunsWithoutRecord), Action::RecordStart, Event::NoAnswer) => {
                event = Event::Done
            }
            (Some(Bug::RetriesUnansweredRecord), Action::RecordStart, Event::NoAnswer) => {
                event = Event::Declined;
            }
            (Some(Bug::HeldLockServes), Action::Acquire, Event::Declined) => {
                self.exit = Some((now, Exit::ServedWell));
            }
            (Some(Bug::TakesSuccessForLoss), _, Event::Read(Some(job))) => {
                misread(job, RunResult::Succeeded, RunResult::Lost);
            }
            (Some(Bug::TakesRunningForSuccess), _, Event::Read(Some(job))) => {
                misread(job, RunResult::Running, RunResult::Succeeded);
            }
            (Some(Bug::KeepsFirstPatience), Action::Pause(_), _)
                if now > self.launch.deadline() + SECOND =>
            {
                self.exit = Some((now, Exit::GaveUp));
            }
            _ => {}
        }
        self.once.handle(time(now), event);
        self.begin(now);
    }

    fn begin(&mut self, now: u64) {
        self.action += 1;
        let (step, ends) = match self.once.action().clone() {
            Action::Read => {
                self.outbox.push(Request::Read(self.action));
                let step = self.grant.map_or(Step::Read, |_| Step::SecondRead);
                (step, Some(now + REQUEST_TIMEOUT))
            }
            Action::Examine => return self.finish(now, Event::Examined(self.launch.fault())),
            Action::CloseOutput => {
                self.is_output_closed = true;
                return self.finish(now, Event::Done);
            }
            Action::Acquire => {
                self.tries.push(now);
                self.ensure_session(now);
                self.submit(now, acquire(Wait::Try));
                (Step::Acquire, Some(now + REQUEST_TIMEOUT))
            }
            Action::Pause(until) => {
                let step = self.once.awaited().map_or(Step::Pause, |_| Step::AwaitRun);
                (step, Some(millis(until)))
            }
            Action::RecordStart => {
                self.tell_session(now, Input::Tick);
                if !self.session.as_ref().is_some_and(SessionCore::is_usable) {
                    return self.finish(now, Event::Declined);
                }
                self.record(now);
                (Step::RecordStart, None)
            }
            Action::RunJob => (Step::RunJob, Some(now + self.start_job(now))),
            Action::RecordEnd => {
                self.record(now);
                (Step::RecordEnd, self.farewell_ends(now))
            }
            Action::Release => {
                let (acquire, _) = self.grant.take().expect("only a holder releases");
                let waiter = self.action;
                self.tell_session(now, Input::Release { acquire, waiter });
                (Step::Release, self.farewell_ends(now))
            }
            Action::Exit(verdict) => {
                self.exit = Some((now, self.exit_for(&verdict)));
                return;
            }
        };
        self.action_ends = ends;
        if !self.steps.contains(&step) {
            self.steps.push(step);
        }
    }

    /// Starts the job, and returns its length.
    fn start_job(&mut self, now: u64) -> u64 {
        (self.job, self.held) = (Some(RunResult::Running), Some(now..now));
        if self.launch.bug == Some(Bug::ReleasesBeforeJob) {
            let (acquire, _) = self.grant.expect("only a holder runs the job");
            self.tell_session(now, Input::Release { acquire, waiter: 0 });
        }
        match self.has_long_run() {
            true => 2 * LONG_RUN,
            false => self.launch.job_length,
        }
    }

    fn farewell_ends(&self, now: u64) -> Option<u64> {
        (self.launch.bug == Some(Bug::AbandonsEndRecord)).then_some(now + 3 * SECOND)
    }

    fn exit_for(&self, verdict: &Verdict) -> Exit {
        match verdict {
            Verdict::Ran if self.job == Some(RunResult::Succeeded) => Exit::RanWell,
            Verdict::Ran => Exit::RanBadly,
            Verdict::Failed(_) => Exit::ServedBadly,
            Verdict::Succeeded(_) => Exit::ServedWell,
            Verdict::NextTick => Exit::NextTick,
            Verdict::Forgotten => Exit::Forgotten,
            Verdict::GaveUp => Exit::GaveUp,
            Verdict::Unconfirmed => Exit::Unconfirmed,
        }
    }

    /// Records the run's start, or its end once the job has run.
    fn record(&mut self, now: u64) {
        let (_, token) = self.grant.expect("only a holder records");
        self.tokens.push(token);
        let at = self.launch.wall(now);
        let change = Box::new(match self.job {
            None => JobChange::Start {
                token,
                schedule: self.launch.place().schedule(at),
                tick: self.once.tick(),
                host: self.launch.host_name(),
                at,
                has_login: false,
            },
            Some(result) => JobChange::End {
                token,
                at,
                result,
                login: LoginUse::NotGiven,
            },
        });
        let lock = lock();
        self.submit(now, Operation::Job { lock, change });
    }

    fn ensure_session(&mut self, now: u64) {
        if self.session.as_ref().is_none_or(|it| it.ended().is_some()) {
            self.session = Some(SessionCore::new(SessionOptions {
                nonce: Nonce((u128::from(self.launch.seed) << 64) | u128::from(self.action)),
                ttl: TTL,
                keepalive: RENEWAL_INTERVAL,
                about: About::default(),
                seed: self.launch.seed,
            }));
            self.tell_session(now, Input::Connected);
        }
    }

    fn submit(&mut self, now: u64, operation: Operation) {
        let (request, waiter) = (RequestId(self.action), self.action);
        self.tell_session(
            now,
            Input::Submit {
                request,
                operation,
                waiter,
            },
        );
    }

    fn tell_session(&mut self, now: u64, input: Input<u64>) {
        if let Some(session) = &mut self.session {
            session.handle(time(now), input);
        }
    }
}

fn misread(job: &mut Job, real: RunResult, read: RunResult) {
    let runs = job.runs.iter_mut().chain(&mut job.last_success);
    runs.filter(|run| run.result == real)
        .for_each(|run| run.result = read);
}

fn time(millis: u64) -> Time {
    Time::from_micros(millis * 1_000)
}

fn millis(time: Time) -> u64 {
    time.as_micros().div_ceil(1_000)
}
