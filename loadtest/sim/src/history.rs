//! Timed requests and answers for each lock, checked against the lock models after a run. They are
//! recorded at the clients, independently of the log and the nodes.

use std::collections::BTreeMap;

use lockd_protocol::client::{Acquire, Outcome, Wants};
use lockd_protocol::{LockName, Mode, Sequence};

use lockd_models::check::Operation;
use lockd_models::{Op, Owner, Ret};

/// Only this many initial operations of each lock are recorded.
const OPERATIONS_MAX: usize = 1200;

/// The first ID for the lock owners that the history invents for semaphore permits and for
/// acquisitions without an owner.
const NAMELESS: u64 = 1 << 32;

/// The position of an operation in a lock's history.
#[derive(Clone, Debug)]
struct At {
    lock: LockName,
    index: usize,
    owner: Owner,
}

/// The histories of all locks.
#[derive(Debug, Default)]
pub(super) struct Histories {
    locks: BTreeMap<LockName, History>,
    /// Acquisitions in flight, by client and task, with the position in the history of each
    /// requested lock.
    asked: BTreeMap<(usize, usize), Vec<Option<At>>>,
    /// Granted acquisitions, by client and session.
    held: BTreeMap<(usize, u64, Sequence), Vec<At>>,
    released: BTreeMap<(usize, Sequence), Vec<At>>,
    last: u64,
    /// Whether recording of the history has stopped, because of an operation that the lock models
    /// do not cover.
    over: bool,
}

#[derive(Debug, Default)]
pub(super) struct History {
    pub(super) operations: Vec<Operation>,
    /// The number of permits, if the lock is a semaphore.
    pub(super) permits: Option<u32>,
    /// Whether recording of the history has stopped for this lock.
    over: bool,
}

/// Returns an ID for a client's session that is unique in the whole run.
fn session_name(client: usize, session: u64) -> u64 {
    (client as u64) << 32 | session
}

impl Histories {
    pub(super) fn locks(&self) -> impl Iterator<Item = (&LockName, &History)> {
        self.locks.iter()
    }

    /// Stops recording the history. The prefix recorded so far must still be linearizable.
    pub(super) fn end_here(&mut self) {
        self.over = true;
    }

    fn add(&mut self, called: u64, lock: &LockName, owner: Owner, op: Op) -> Option<At> {
        let history = self.locks.entry(lock.clone()).or_default();
        history.over |= self.over || history.operations.len() >= OPERATIONS_MAX;
        // Always record a possible session end, which often becomes known only later.
        if history.over && !matches!(op, Op::End { .. }) {
            return None;
        }
        history.operations.push(Operation {
            called,
            op,
            returned: None,
        });
        Some(At {
            lock: lock.clone(),
            index: history.operations.len() - 1,
            owner,
        })
    }

    fn returned(&mut self, now: u64, at: &At, ret: Ret) {
        // Discard the result if recording of the history has stopped, because the result may depend
        // on operations that were not recorded.
        let kept = |history: &&mut History| !self.over && !history.over;
        let history = self.locks.get_mut(&at.lock).filter(kept);
        if let Some(operation) = history.and_then(|it| it.operations.get_mut(at.index)) {
            operation.returned = Some((now, ret));
        }
    }

    /// Records the start of a task's acquisition.
    pub(super) fn asks(&mut self, now: u64, by: (usize, u64, usize), what: &Acquire) {
        let (client, session, task) = by;
        let several = !matches!(what.wants, Wants::One(_));
        if several && what.owner.is_some() {
            // Stop recording, because the lock models cannot tell whether an owner's overlapping
            // acquisitions share one hold.
            self.end_here();
        }
        let mut wants = Vec::new();
        for want in what.wants.each() {
            self.last += 1;
            let permits = match want.mode {
                Mode::Permit { of } => Some(of),
                _ => None,
            };
            let who = match &what.owner {
                Some(_) if permits.is_none() => task as u64,
                _ => NAMELESS + self.last,
            };
            let owner = Owner {
                session: session_name(client, session),
                who,
            };
            let shared = want.mode == Mode::Shared;
            let op = Op::Acquire { owner, shared };
            wants.push(self.add(now, &want.lock, owner, op));
            if let Some(history) = self.locks.get_mut(&want.lock) {
                history.permits = history.permits.or(permits);
            }
        }
        self.asked.insert((client, task), wants);
    }

    /// Records an acquisition's outcome.
    pub(super) fn told(
        &mut self,
        now: u64,
        by: (usize, u64, usize),
        acquire: Sequence,
        outcome: &Outcome,
    ) {
        let (client, session, task) = by;
        let wants = self.asked.remove(&(client, task)).unwrap_or_default();
        let mut held = Vec::new();
        for (want, at) in wants.into_iter().enumerate() {
            let Some(at) = at else {
                continue;
            };
            match outcome {
                Outcome::Granted(grants) => {
                    let got = grants.iter().find(|grant| grant.want as usize == want);
                    let ret = got.map_or(Ret::Not, |grant| Ret::Granted(Some(grant.token.0)));
                    self.returned(now, &at, ret);
                    held.extend(got.map(|_| at));
                }
                Outcome::NotAvailable { .. }
                | Outcome::TimedOut
                | Outcome::Cancelled
                | Outcome::Refused(_) => self.returned(now, &at, Ret::Not),
                // The acquisition's outcome is unknown: the lock may have been granted and released
                // since.
                _ => self.may_be_given_back(now, &at),
            }
        }
        self.held.insert((client, session, acquire), held);
    }

    /// Records that a task cancelled its wait.
    pub(super) fn takes_back(&mut self, now: u64, client: usize, task: usize) {
        let wants = self.asked.remove(&(client, task)).unwrap_or_default();
        for at in wants.into_iter().flatten() {
            self.may_be_given_back(now, &at);
        }
    }

    fn may_be_given_back(&mut self, now: u64, at: &At) {
        let owner = at.owner;
        self.add(now, &at.lock, owner, Op::Release { owner });
    }

    /// Records the start of a release.
    pub(super) fn gives_back(&mut self, now: u64, client: usize, session: u64, acquire: Sequence) {
        let held = self.held.remove(&(client, session, acquire));
        let owner = |at: &At| (at.lock.clone(), at.owner);
        let held: Vec<_> = held.unwrap_or_default().iter().map(owner).collect();
        let releases = held.into_iter().filter_map(|(lock, owner)| {
            let op = Op::Release { owner };
            self.add(now, &lock, owner, op)
        });
        let releases = releases.collect();
        self.released.insert((client, acquire), releases);
    }

    /// Records the outcome of a release.
    pub(super) fn gave_back(
        &mut self,
        now: u64,
        client: usize,
        acquire: Sequence,
        outcome: &Outcome,
    ) {
        let ret = match outcome {
            Outcome::Released => Ret::Done,
            Outcome::NotHeld => Ret::Not,
            _ => return,
        };
        for at in self.released.remove(&(client, acquire)).unwrap_or_default() {
            self.returned(now, &at, ret);
        }
    }

    /// Records a downgrade, which may take effect at any later time, or never.
    pub(super) fn downgrades(&mut self, now: u64, client: usize, session: u64, acquire: Sequence) {
        let held = self.held.get(&(client, session, acquire));
        for at in held.cloned().unwrap_or_default() {
            let owner = at.owner;
            self.add(now, &at.lock, owner, Op::Downgrade { owner });
        }
    }

    /// Records that the cell may have ended the session at any time from `from` on.
    pub(super) fn may_end(&mut self, from: u64, client: usize, session: u64) {
        let session = session_name(client, session);
        let owner = Owner { session, who: 0 };
        let locks: Vec<LockName> = self.locks.keys().cloned().collect();
        for lock in locks {
            self.add(from, &lock, owner, Op::End { session });
        }
        self.asked.retain(|(of, _), _| *of != client);
    }
}
