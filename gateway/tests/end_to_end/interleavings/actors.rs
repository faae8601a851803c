//! One handover of a lock: the old holder, its successor and a sweep, each with a gateway's
//! connection, and the faults that they look for.
//!
//! The real [`Admission`] chooses the steps of each login. The gateway's code for these steps and
//! for the sweep has timers, so its calls are restated here. The cell is one variable.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;

use lockd_fence::admission::{Admission, Admitted, Era, Event, Step};
use lockd_fence::refusal::Refusal;
use lockd_fence::set::VerifiedTicket;
use lockd_protocol::types::{LockName, Token};

use super::dialect::{Dialect, Link, Login};
use super::scheduler::{self, Actor, Turn};
use super::search::Schedule;

pub(super) const NAMES: [&str; 3] = ["old holder", "successor", "sweep"];
pub(super) const LOCK: &str = "job";

/// The token of the holder before the old one, which has left a mark.
pub(super) const EARLIER: u64 = 5;
const OLD: u64 = 10;
const NEW: u64 = 20;

/// The sweep may remove all marks, as if another lock had this token.
const SWEEP_LIMIT: u64 = 100;

/// The state from which a search starts, and the behaviour of its actors.
#[derive(Clone, Copy, Debug)]
pub(super) struct Scene {
    pub(super) marks: Marks,
    /// Whether logins try a batch first. A gateway does so unless a batch has failed recently.
    pub(super) is_batched: bool,
    /// Whether the old holder's registration binds its connection. A gateway's always does. One
    /// that does not lets a stale write reach the triggers of guarded tables.
    pub(super) old_binds: bool,
    /// Whether the old holder's gateway releases the login, rather than freezing.
    pub(super) old_releases: bool,
    pub(super) has_sweep: bool,
}

impl Scene {
    /// Leaves the sweep out, and with it most of the schedules.
    pub(super) const fn without_sweep(mut self) -> Scene {
        self.has_sweep = false;
        self
    }
}

/// The fence's confidence in its marks.
#[derive(Clone, Copy, Debug)]
pub(super) enum Marks {
    /// Both tokens are above the horizon.
    Trusted,
    /// The old token is below the horizon, so the cell must confirm it.
    Doubted,
    /// No era has begun, as after a restart.
    Lost,
}

impl Marks {
    pub(super) fn horizon(self) -> Option<u64> {
        match self {
            Marks::Trusted => Some(0),
            Marks::Doubted => Some(OLD + 1),
            Marks::Lost => None,
        }
    }
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Fault {
    #[error("the old holder wrote after its successor")]
    StaleWrite,
    #[error("the current holder was refused or disconnected ({0})")]
    ShutOut(String),
    #[error("a call failed ({0})")]
    CallFailed(String),
}

/// The situations that a search must reach, or it proves too little.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Seen {
    OldWrote,
    OldRefused,
    OldKilled,
    AdmittedInBatch,
    Eviction,
    NewEra,
    Seed,
    LockWait,
    SuccessorSwept,
}

impl Seen {
    pub(super) const ALL: [Seen; 9] = [
        Seen::OldWrote,
        Seen::OldRefused,
        Seen::OldKilled,
        Seen::AdmittedInBatch,
        Seen::Eviction,
        Seen::NewEra,
        Seen::Seed,
        Seen::LockWait,
        Seen::SuccessorSwept,
    ];
}

/// Runs the handover in one schedule.
pub(super) async fn run(
    database: &impl Dialect,
    gateways: &[Link],
    scene: Scene,
    schedule: &mut Schedule,
) -> Result<BTreeSet<Seen>, Fault> {
    database.reset(scene.marks).await;
    let old = database.log_in(OLD, scene.old_binds).await;
    let new = database.log_in(NEW, true).await;
    let handover = Handover {
        database,
        scene,
        granted: Cell::new(Some(OLD)),
        seen: RefCell::default(),
    };
    let [first, second, third] = [0, 1, 2].map(|at| Actor::new(&gateways[at]));
    let (has_waited, may_write, succeeded, swept) = tokio::join!(
        scheduler::run(database, [first.0, second.0, third.0], schedule),
        handover.old_holder(first.1, &old),
        handover.successor(second.1, &new),
        handover.sweep(third.1),
    );
    if has_waited {
        handover.note(Seen::LockWait);
    }
    // Waking the old holder only now saves the schedule's preemption for another place.
    if may_write? {
        handover.write(&old).await?;
    }
    let sql = "select token from writes order by id";
    let tokens = database.control().ask(sql).await.concat();
    if !tokens.iter().map(|it| number::<u64>(it)).is_sorted() {
        return Err(Fault::StaleWrite);
    }
    if tokens.contains(&OLD.to_string()) {
        handover.note(Seen::OldWrote);
    }
    succeeded.and(swept).map(|()| handover.seen.take())
}

struct Handover<'a, D> {
    database: &'a D,
    scene: Scene,
    /// The token that the cell grants now.
    granted: Cell<Option<u64>>,
    seen: RefCell<BTreeSet<Seen>>,
}

impl<D: Dialect> Handover<'_, D> {
    /// Starts just after the cell has confirmed the login. Returns whether another of the login's
    /// statements can still reach the server.
    async fn old_holder(&self, turn: Turn, login: &Login) -> Result<bool, Fault> {
        if let Some(refusal) = self.admit(&turn, login).await? {
            self.shut_out(login, Seen::OldRefused, refusal.to_string())?;
            return Ok(false);
        }
        turn.pause("writes").await;
        self.write(login).await?;
        if self.scene.old_releases {
            D::release(&turn, login, self.scene.is_batched).await?;
        }
        Ok(!self.scene.old_releases || D::RELEASES_EARLY)
    }

    async fn successor(&self, turn: Turn, login: &Login) -> Result<(), Fault> {
        turn.pause("gets the lock").await;
        self.granted.set(Some(NEW));
        if let Some(refusal) = self.admit(&turn, login).await? {
            return Err(Fault::ShutOut(refusal.to_string()));
        }
        // No pause comes first, so this write marks the moment of the admission.
        self.write(login).await?;
        turn.pause("writes, disconnects and unlocks").await;
        self.write(login).await?;
        self.database.disconnect(login).await;
        self.granted.set(None);
        D::release(&turn, login, self.scene.is_batched).await
    }

    async fn sweep(&self, turn: Turn) -> Result<(), Fault> {
        if !self.scene.has_sweep {
            return Ok(());
        }
        let mark = turn.call("marks_after('', 1)").await?;
        let token = number(&mark[1]);
        if self.granted.get() != Some(token) {
            turn.call(&format!("raise_horizon({SWEEP_LIMIT})")).await?;
            if D::remove_mark(&turn, token).await? && token == NEW {
                self.note(Seen::SuccessorSwept);
            }
        }
        D::compact(&turn).await
    }

    /// Runs an admission, and returns its refusal, if any.
    async fn admit(&self, turn: &Turn, login: &Login) -> Result<Option<Refusal>, Fault> {
        let (mut admission, mut step) = Admission::start();
        let (mut tries_batch, mut has_evicted) = (self.scene.is_batched, false);
        loop {
            let event = match step {
                Step::Admitted => return Ok(None),
                Step::Refused(refusal) => return Ok(Some(refusal)),
                Step::Admit if tries_batch && D::admit_in_batch(turn, login).await? => {
                    self.note(Seen::AdmittedInBatch);
                    Event::Admit(Admitted::Done)
                }
                Step::Admit => {
                    tries_batch &= D::REPEATS_BATCH;
                    Event::Admit(admitted(&D::admit(turn, login).await?))
                }
                Step::Evict => {
                    self.note(Seen::Eviction);
                    D::evict(turn, login, has_evicted).await?;
                    has_evicted = true;
                    Event::Evicted
                }
                Step::BeginEra => {
                    self.note(Seen::NewEra);
                    Event::EraBegun(Era(number(&turn.call("begin_era()").await?[0])))
                }
                Step::DrawToken => Event::Drawn(Token(self.granted.get().unwrap_or(NEW) + 1)),
                Step::SetHorizon(Era(era), token) => {
                    turn.call(&format!("set_horizon({era}, {token})")).await?;
                    Event::Noted
                }
                Step::AskCell(asked) => Event::Granted(self.granted.get() == Some(asked.token.0)),
                Step::Seed(Era(era), VerifiedTicket { token, .. }) => {
                    self.note(Seen::Seed);
                    turn.call(&format!("seed({era}, '{LOCK}', {token})"))
                        .await?;
                    Event::Noted
                }
            };
            step = admission.next(event);
        }
    }

    async fn write(&self, login: &Login) -> Result<(), Fault> {
        let mut sql = format!("insert into writes (token) values ({})", login.token);
        if !login.binds {
            // The insert runs only if the guarded table's trigger accepts the update.
            sql.insert_str(0, "update free set n = n + 1; ");
        }
        match login.link.try_ask(&sql).await {
            Ok(_) => Ok(()),
            Err(error) => self.shut_out(login, Seen::OldKilled, error),
        }
    }

    /// Records that the fence has stopped a login, which is a fault while its token is granted.
    fn shut_out(&self, login: &Login, how: Seen, reason: String) -> Result<(), Fault> {
        if self.granted.get() == Some(login.token) {
            return Err(Fault::ShutOut(reason));
        }
        self.note(how);
        Ok(())
    }

    fn note(&self, seen: Seen) {
        self.seen.borrow_mut().insert(seen);
    }
}

/// Reads the row of `fence.admit`, which begins with the same columns on both servers.
fn admitted(row: &[String]) -> Admitted {
    let lock = LockName::new(LOCK).unwrap();
    match row[0].as_str() {
        "ok" => Admitted::Done,
        "advanced" => Admitted::Advanced,
        "busy" => Admitted::Busy,
        "unseeded" => Admitted::Unseeded,
        "gone" => Admitted::Gone,
        "stale" => Admitted::Stale {
            lock,
            presented: Token(number(&row[2])),
            needed: Token(number(&row[3])),
        },
        "unknown" => {
            let token = Token(number(&row[2]));
            Admitted::Unknown(Era(number(&row[4])), VerifiedTicket { lock, token })
        }
        _ => panic!("fence.admit returned {row:?}"),
    }
}

fn number<T: std::str::FromStr>(text: &str) -> T {
    let parsed = text.parse();
    parsed.unwrap_or_else(|_| panic!("{text:?} is not a number"))
}
