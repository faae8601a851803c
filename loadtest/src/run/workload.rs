//! The state that a run's clients share, and how they acquire and release locks. Every answer goes
//! to the oracle and to the counters.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::{Duration, Instant};

use tokio::sync::Notify;

use super::activity::Activity;
use super::arrivals::{self, Arrivals, Rate};
use super::chance::{Dice, Seed};
use super::choice::{Choice, Chooser, Kind};
use super::histories::Histories;
use super::measure::Measure;
use crate::driver::{Driver, DriverError, Guard, Released};
use crate::oracle::{ClientIndex, Hold, LockIndex, Oracle};

pub use super::choice::{Shape, Workload};

/// Pause of a client after an operation failed, so that a dead cell is not hammered.
const AFTER_TROUBLE: Duration = Duration::from_millis(20);

/// How long the phases of a run last.
#[derive(Clone, Copy, Debug)]
pub struct Phases {
    pub warmup: Duration,
    pub duration: Duration,
}

/// The load that the clients of a run generate.
#[derive(Clone, Debug)]
pub struct Plan {
    pub workload: Workload,
    pub shape: Shape,
    /// The requested number of clients. A workload may add [others](Workload::others).
    pub clients: usize,
    /// Prefix of the lock names, which keeps runs apart.
    pub prefix: String,
    /// How long a client holds each lock.
    pub hold: Duration,
    /// Mean time that a client pauses between two acquire-release cycles.
    pub think: Duration,
    /// The request rate of an open-loop load; `None` for a closed loop.
    pub rate: Option<Rate>,
    pub seed: Seed,
}

impl Plan {
    /// Returns the names of all locks. A semaphore uses one name for all its permits.
    #[must_use]
    pub fn names(&self) -> Vec<String> {
        let locks = self.workload.locks(self.clients, self.shape);
        let names = (0..locks).map(|lock| format!("{}/{lock}", self.prefix));
        names.collect()
    }
}

/// State shared by the clients of a run, which all run on one thread.
pub struct Shared {
    plan: Plan,
    chooser: Chooser,
    /// One random stream per client. An open loop has a single stream, so that a request's draws do
    /// not depend on its client.
    dice: RefCell<Vec<Dice>>,
    names: Vec<String>,
    arrivals: Option<Arrivals>,
    stopping: Cell<bool>,
    over: Notify,
    is_interrupted: Cell<bool>,
    pub activity: RefCell<Activity>,
    pub measure: RefCell<Measure>,
    pub oracle: RefCell<Oracle>,
    /// The history of requests and answers for each lock.
    pub histories: RefCell<Histories>,
}

impl Shared {
    #[must_use]
    pub fn new(plan: Plan) -> Rc<Shared> {
        let (workload, shape, clients) = (plan.workload, plan.shape, plan.clients);
        let locks = workload.locks(clients, shape);
        let now = Instant::now();
        let (drivers, others) = (clients + workload.others(), workload.others());
        let cycling = if others > 0 { others } else { clients };
        let dice = match plan.rate {
            Some(_) => vec![plan.seed.client(0)],
            None => (0..cycling)
                .map(|client| plan.seed.client(client))
                .collect(),
        };
        Rc::new(Shared {
            chooser: Chooser::new(workload, shape),
            names: plan.names(),
            dice: RefCell::new(dice),
            arrivals: plan.rate.map(Arrivals::new),
            stopping: Cell::new(false),
            over: Notify::new(),
            is_interrupted: Cell::new(false),
            activity: RefCell::new(Activity::new(plan.hold, now)),
            measure: RefCell::new(Measure::new(cycling, locks)),
            oracle: RefCell::new(Oracle::new(now, drivers, locks)),
            histories: RefCell::new(Histories::new(workload.model(shape), now)),
            plan,
        })
    }

    #[must_use]
    pub fn plan(&self) -> &Plan {
        &self.plan
    }

    /// Ends the warm-up, and starts a measurement of the `planned` length.
    pub fn begin(&self, now: Instant, planned: Duration) {
        self.measure.borrow_mut().begin(now, planned);
        self.activity.borrow_mut().begin(now);
    }

    /// Ends the measurement. Requests still waiting for a client count as skipped.
    pub fn end(&self, now: Instant) {
        let waiting = self.arrivals.as_ref().map(Arrivals::waiting);
        let waiting = waiting.unwrap_or_default();
        let mut measure = self.measure.borrow_mut();
        measure.skipped(waiting.len() as u64, now);
        measure.end(now, waiting);
        self.activity.borrow_mut().end(now);
    }

    /// Notes that the user has interrupted the run. Later errors are not counted, because Ctrl-C
    /// also ends the servers that the run has started.
    pub fn interrupt(&self) {
        self.is_interrupted.set(true);
    }

    #[must_use]
    pub fn is_interrupted(&self) -> bool {
        self.is_interrupted.get()
    }

    /// Runs one cycle of a client, and tracks it as [activity](Activity).
    pub async fn track(
        &self,
        cycle: impl Future<Output = Result<(), DriverError>>,
    ) -> Result<(), DriverError> {
        self.activity.borrow_mut().cycle_begins(Instant::now());
        let result = cycle.await;
        let mut activity = self.activity.borrow_mut();
        activity.cycle_ends(result.is_ok(), Instant::now());
        result
    }

    /// Sets the rate multiplier of an open loop.
    pub fn surge(&self, times: u32) {
        let given_up = self.arrivals.as_ref().map_or(0, |all| all.surge(times));
        let mut measure = self.measure.borrow_mut();
        measure.skipped(given_up as u64, Instant::now());
    }

    /// Stops every client after its current acquire-release cycle.
    pub fn stop(&self) {
        self.stopping.set(true);
        self.over.notify_waiters();
        if let Some(arrivals) = &self.arrivals {
            arrivals.stop();
        }
    }

    /// Returns whether clients should continue.
    #[must_use]
    pub fn goes_on(&self) -> bool {
        !self.stopping.get()
    }

    /// Waits until every client has to stop.
    pub async fn stopped(&self) {
        let over = self.over.notified();
        if !self.stopping.get() {
            over.await;
        }
    }

    /// Records a client's failed operation and pauses. The client may continue with a new session.
    pub async fn trouble(&self, client: ClientIndex, trouble: DriverError) {
        self.oracle.borrow_mut().gives_up(client);
        if !self.is_interrupted() {
            self.measure.borrow_mut().trouble(trouble, Instant::now());
        }
        tokio::time::sleep(AFTER_TROUBLE).await;
    }

    /// Draws the client's next locks, and its think time before requesting them.
    pub fn next_choice(&self, client: ClientIndex) -> (Choice, Duration) {
        let mut dice = self.dice.borrow_mut();
        let of = client.0 % dice.len().max(1);
        let choice = self.chooser.next(client, &mut dice[of]);
        let think = match self.plan.think {
            Duration::ZERO => Duration::ZERO,
            mean => dice[of].exponential(mean),
        };
        (choice, think)
    }

    #[must_use]
    pub fn name(&self, lock: LockIndex) -> &str {
        &self.names[lock.0]
    }

    /// Waits for the next request and returns its due time, or `None` if the client should stop.
    pub(super) async fn next_request(&self) -> Option<Instant> {
        if self.stopping.get() {
            return None;
        }
        let Some(arrivals) = &self.arrivals else {
            return Some(Instant::now());
        };
        let due = arrivals.next().await?;
        self.measure.borrow_mut().begins(due, Instant::now());
        Some(due)
    }
}

/// Issues the requests of an open-loop load at their scheduled times.
pub(super) async fn schedule(shared: Rc<Shared>) {
    if let Some(arrivals) = &shared.arrivals
        && let Err(error) = arrivals::schedule(arrivals, shared.plan.seed, &shared.measure).await
    {
        let trouble = DriverError::new(format!(
            "the timer for --rate failed: {error}; check `ulimit -n`"
        ));
        shared.measure.borrow_mut().trouble(trouble, Instant::now());
    }
}

/// A grant that a client holds.
pub(super) struct Held<G> {
    pub(super) guard: G,
    holds: Vec<Hold>,
    /// The time at which the client received the grant.
    pub(super) at: Instant,
    /// The time at which the grant's lease ends, unless it is renewed.
    until: Instant,
}

/// Acquires the chosen locks and reports that to the safety checks.
pub(super) async fn acquire<D: Driver>(
    client: ClientIndex,
    driver: &mut D,
    choice: &Choice,
    shared: &Shared,
) -> Result<Held<D::Guard>, DriverError> {
    shared.oracle.borrow_mut().asks(client);
    let asked = Instant::now();
    let is_shared = choice.kind == Kind::Shared;
    let ask = |lock: &LockIndex| {
        let mut histories = shared.histories.borrow_mut();
        histories.asks(client, *lock, is_shared, asked)
    };
    let entries: Vec<_> = choice.locks.iter().map(ask).collect();
    let taking = driver.take(choice.want(&shared.names)).await;
    let guard = taking.inspect_err(|_| gives_up(client, choice, asked, shared))?;
    let now = Instant::now();
    let until = now + guard.valid_for();
    let mut holds = Vec::with_capacity(choice.locks.len());
    for (index, (lock, entry)) in choice.locks.iter().zip(entries).enumerate() {
        let mut oracle = shared.oracle.borrow_mut();
        let hold = Hold {
            lock: match choice.kind {
                Kind::Permit(of) => permit(&mut oracle, client, guard.slot(), of as usize),
                Kind::Exclusive | Kind::Shared => *lock,
            },
            token: oracle.number(guard.token_of(index)),
            shared: is_shared,
        };
        oracle.granted(client, hold, now, until);
        if !is_shared {
            shared.measure.borrow_mut().comes_to(client, hold.lock, now);
        }
        shared
            .histories
            .borrow_mut()
            .granted(entry, hold.token, now);
        holds.push(hold);
    }
    Ok(Held {
        guard,
        holds,
        at: now,
        until,
    })
}

/// Maps a semaphore's permit to the lock index under which the safety checker tracks it.
fn permit(oracle: &mut Oracle, client: ClientIndex, slot: usize, permits: usize) -> LockIndex {
    if slot >= permits {
        oracle.no_such_permit(client, slot, permits);
        return LockIndex(0);
    }
    LockIndex(slot)
}

/// The lock service's answer to a release, with its timing.
pub(super) struct Answer {
    pub(super) released: Released,
    sent: Instant,
    at: Instant,
}

impl Answer {
    /// Counts a completed cycle if the release succeeded.
    pub(super) fn count(&self, client: ClientIndex, shared: &Shared) {
        if self.released == Released::Yes {
            let mut measure = shared.measure.borrow_mut();
            measure.released(client, self.sent, self.at);
        }
    }
}

/// Releases the acquired locks and reports that to the safety checks.
pub(super) async fn release<D: Driver>(
    client: ClientIndex,
    driver: &mut D,
    held: Held<D::Guard>,
    choice: &Choice,
    shared: &Shared,
) -> Result<Answer, DriverError> {
    let sent = Instant::now();
    let until = held.until.max(sent + held.guard.valid_for());
    for hold in &held.holds {
        let mut oracle = shared.oracle.borrow_mut();
        oracle.lets_go(client, hold.lock, hold.token, sent);
    }
    let let_go = |lock: &LockIndex| {
        let mut histories = shared.histories.borrow_mut();
        histories.lets_go(client, *lock, sent)
    };
    let entries: Vec<_> = choice.locks.iter().map(let_go).collect();
    let releasing = driver.release(held.guard).await;
    let answer = releasing.inspect_err(|_| gives_up(client, choice, until, shared))?;
    let now = Instant::now();
    let mut histories = shared.histories.borrow_mut();
    for (lock, entry) in choice.locks.iter().zip(entries) {
        histories.released(entry, answer, now);
        if answer == Released::NotHeld {
            histories.may_end(client, *lock, until);
        }
    }
    let mut oracle = shared.oracle.borrow_mut();
    for hold in &held.holds {
        oracle.released(client, hold.lock, hold.token, answer, now, until);
    }
    Ok(Answer {
        released: answer,
        sent,
        at: now,
    })
}

/// Records in the histories that the client's session may have ended after an error.
fn gives_up(client: ClientIndex, choice: &Choice, from: Instant, shared: &Shared) {
    let mut histories = shared.histories.borrow_mut();
    for lock in &choice.locks {
        histories.may_end(client, *lock, from);
    }
    histories.goes_on(client);
}
