//! Decides which sessions get memory, and when a wait for it ends. Reads no clock.
//!
//! The memory is divided into [`Lane`]s, and each session has all its memory in one of them. A lane
//! serves the sessions that it admits in the order in which they first asked. So a large message is
//! never starved by smaller ones, which pass it in lanes of their own. A session that gives memory
//! back goes to the end of that order.
//!
//! A wait has no fixed limit, because a slow message may take any time. It ends once none of the
//! messages that it depends on has advanced for a while: see [`Ledger::gives_up`].

use std::collections::BTreeMap;
use std::task::Waker;
use std::time::Duration;

use super::{Claim, Size, Timeouts};
use crate::limits::{
    BUDGET_PAUSE, BUDGET_SHARED_BYTES, BUDGET_SMALL_LANE_BYTES, BUDGET_TRANSACTIONS_BYTES,
};

/// The time by which a waiter outlasts `admission_timeout`. A stalled client loses its memory after
/// that timeout, which must happen before the sessions that wait for this memory give up.
pub(super) const GRACE: Duration = BUDGET_PAUSE.saturating_mul(2);

/// The memory that each session has, and the sessions that wait for more.
#[derive(Debug)]
pub(super) struct Ledger {
    /// The use of each lane, in the order of [`Lane::ALL`].
    lanes: [Usage; Lane::ALL.len()],
    held: BTreeMap<Turn, (Lane, usize)>,
    queue: BTreeMap<Turn, Waiter>,
    /// The session in [`Lane::Exempt`].
    exempt: Option<Turn>,
    last_turn: u64,
}

/// A session's position in the order of service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Turn(u64);

/// A part of the budget. A session takes the first lane that admits it and has room.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Lane {
    Shared,
    /// Admits messages that will stay small.
    Small,
    /// Also admits messages that are small so far. These may turn out to be large, and then keep
    /// their memory while they wait for more, so they are kept out of [`Lane::Small`].
    Undecided,
    /// Gives one session all that it asks for, within the limits of its protocol. A Redis command
    /// does not announce its length, so its session asks again and again. Without this lane,
    /// sessions that each have a part of the budget could all wait for more.
    Exempt,
    /// Admits the messages of open transactions. Behind a pooler, the messages in the other lanes
    /// may be waiting for the backends of these transactions.
    Transactions,
}

#[derive(Clone, Copy, Debug)]
struct Usage {
    bytes: usize,
    /// The number of times that a message in the lane has advanced.
    advances: u64,
}

#[derive(Debug)]
struct Waiter {
    claim: Claim,
    waker: Waker,
    /// The result of [`Ledger::advances_for`] at the last look.
    advances: u64,
    /// The time since the last advance.
    still: Duration,
    /// The part of `still` since the server's last stall, without pauses of the gateway.
    counted: Duration,
}

impl Ledger {
    pub(super) const fn new() -> Ledger {
        let unused = Usage {
            bytes: 0,
            advances: 0,
        };
        Ledger {
            lanes: [unused; Lane::ALL.len()],
            held: BTreeMap::new(),
            queue: BTreeMap::new(),
            exempt: None,
            last_turn: 0,
        }
    }

    /// Returns a turn behind all earlier ones.
    pub(super) fn enter(&mut self) -> Turn {
        self.last_turn += 1;
        Turn(self.last_turn)
    }

    /// Asks for a claim, and returns the session's memory. If that is less, the session waits, and
    /// is woken once it has the rest.
    pub(super) fn request(&mut self, turn: Turn, claim: Claim, waker: &Waker) -> usize {
        if claim.bytes <= self.held_by(turn) {
            return self.held_by(turn);
        }
        if self.exempt == Some(turn) {
            self.grant(turn, Lane::Exempt, claim.bytes);
            return claim.bytes;
        }
        let (advances, earlier) = (self.advances_for(claim), self.queue.get(&turn));
        let is_known = earlier.is_some_and(|it| it.claim == claim);
        let waiter = self.queue.entry(turn).or_insert_with(|| Waiter {
            claim,
            waker: waker.clone(),
            advances,
            still: Duration::ZERO,
            counted: Duration::ZERO,
        });
        waiter.waker.clone_from(waker);
        if !is_known {
            waiter.claim = claim;
            self.serve();
        }
        self.held_by(turn)
    }

    /// Like [`Ledger::request`], but the session neither waits, nor passes a waiting one, nor
    /// becomes exempt.
    pub(super) fn offer(&mut self, turn: Turn, claim: Claim) -> usize {
        let is_free = |&lane: &Lane| {
            lane != Lane::Exempt
                && lane.admits(claim)
                && self.fits(turn, lane, claim.bytes)
                && !self.is_wanted(lane)
        };
        if claim.bytes > self.held_by(turn)
            && !self.queue.contains_key(&turn)
            && let Some(lane) = Lane::ALL.into_iter().find(is_free)
        {
            self.grant(turn, lane, claim.bytes);
            self.serve();
        }
        self.held_by(turn)
    }

    /// Leaves a session with `bytes`, and ends its wait. Returns its new turn if it keeps memory.
    pub(super) fn reduce(&mut self, turn: Turn, bytes: usize) -> Option<Turn> {
        self.queue.remove(&turn);
        if bytes < self.held_by(turn) {
            self.note_advance(turn);
        }
        let lane = self.remove(turn).filter(|_| bytes > 0);
        let next = lane.map(|lane| {
            let next = self.enter();
            self.insert(next, lane, bytes);
            next
        });
        self.serve();
        next
    }

    /// Records that a session's message has advanced, which restarts the time of the sessions that
    /// wait behind it, and of its own wait.
    pub(super) fn note_advance(&mut self, turn: Turn) {
        if let Some(&(lane, _)) = self.held.get(&turn) {
            self.lanes[lane as usize].advances += 1;
        }
        if let Some(waiter) = self.queue.get_mut(&turn) {
            (waiter.still, waiter.counted) = (Duration::ZERO, Duration::ZERO);
        }
    }

    /// Decides whether a wait ends. Call this after each [`BUDGET_PAUSE`], with the time that has
    /// really passed, and with whether the server is stalled.
    pub(super) fn gives_up(
        &mut self,
        turn: Turn,
        passed: Duration,
        is_stalled: bool,
        timeouts: Timeouts,
    ) -> bool {
        let advances = self.queue.get(&turn).map(|it| self.advances_for(it.claim));
        let (Some(advances), Some(waiter)) = (advances, self.queue.get_mut(&turn)) else {
            return false;
        };
        if std::mem::replace(&mut waiter.advances, advances) != advances {
            (waiter.still, waiter.counted) = (Duration::ZERO, Duration::ZERO);
            return false;
        }
        waiter.still += passed;
        if is_stalled && timeouts.stall > timeouts.admission {
            waiter.counted = Duration::ZERO;
            return waiter.still >= timeouts.stall;
        }
        // While the gateway was paused or overloaded, no message could advance.
        waiter.counted += passed.min(BUDGET_PAUSE);
        waiter.counted >= timeouts.admission.saturating_add(GRACE)
    }

    /// Whether a waiting session could use this session's memory.
    pub(super) fn is_contested(&self, turn: Turn) -> bool {
        let held = self.held.get(&turn);
        held.is_some_and(|&(lane, _)| self.is_wanted(lane))
    }

    fn serve(&mut self) {
        loop {
            if let Some(turn) = self.exempt
                && self.fits(turn, Lane::Shared, self.held_by(turn))
            {
                self.insert(turn, Lane::Shared, self.held_by(turn));
            }
            let Some((turn, lane)) = self.next_to_serve() else {
                return;
            };
            if let Some(waiter) = self.queue.remove(&turn) {
                self.grant(turn, lane, waiter.claim.bytes);
                waiter.waker.wake();
            }
        }
    }

    /// Returns the first waiter that fits into a lane which no earlier waiter wants.
    fn next_to_serve(&self) -> Option<(Turn, Lane)> {
        let mut is_wanted = [false; Lane::ALL.len()];
        for (&turn, Waiter { claim, .. }) in &self.queue {
            for lane in Lane::ALL.into_iter().filter(|lane| lane.admits(*claim)) {
                let is_first = !std::mem::replace(&mut is_wanted[lane as usize], true);
                if is_first && self.fits(turn, lane, claim.bytes) {
                    return Some((turn, lane));
                }
            }
        }
        None
    }

    fn is_wanted(&self, lane: Lane) -> bool {
        self.queue.values().any(|it| lane.admits(it.claim))
    }

    fn fits(&self, turn: Turn, lane: Lane, bytes: usize) -> bool {
        let own = self.held.get(&turn).filter(|it| it.0 == lane);
        let others = self.lanes[lane as usize].bytes - own.map_or(0, |it| it.1);
        let limit = match lane {
            Lane::Shared => BUDGET_SHARED_BYTES,
            Lane::Small | Lane::Undecided => BUDGET_SMALL_LANE_BYTES,
            Lane::Exempt => return others == 0,
            Lane::Transactions => BUDGET_TRANSACTIONS_BYTES,
        };
        others.saturating_add(bytes) <= limit
    }

    /// Counts the advances that bring a claim closer to its memory. Those of open transactions
    /// always count, because the other lanes may be waiting for their backends.
    fn advances_for(&self, claim: Claim) -> u64 {
        let matters = |&lane: &Lane| lane.admits(claim) || lane == Lane::Transactions;
        let lanes = Lane::ALL.into_iter().filter(matters);
        lanes.map(|lane| self.lanes[lane as usize].advances).sum()
    }

    /// Gives a session more memory. That counts as an advance, so that the session has a whole
    /// timeout to use the memory before the sessions behind it give up.
    fn grant(&mut self, turn: Turn, lane: Lane, bytes: usize) {
        self.insert(turn, lane, bytes);
        self.note_advance(turn);
    }

    fn insert(&mut self, turn: Turn, lane: Lane, bytes: usize) {
        self.remove(turn);
        self.held.insert(turn, (lane, bytes));
        self.lanes[lane as usize].bytes += bytes;
        if lane == Lane::Exempt {
            self.exempt = Some(turn);
        }
    }

    fn remove(&mut self, turn: Turn) -> Option<Lane> {
        let (lane, bytes) = self.held.remove(&turn)?;
        self.lanes[lane as usize].bytes -= bytes;
        self.exempt.take_if(|it| *it == turn);
        Some(lane)
    }

    fn held_by(&self, turn: Turn) -> usize {
        self.held.get(&turn).map_or(0, |it| it.1)
    }
}

impl Lane {
    const ALL: [Lane; 5] = [
        Lane::Shared,
        Lane::Small,
        Lane::Undecided,
        Lane::Exempt,
        Lane::Transactions,
    ];

    fn admits(self, claim: Claim) -> bool {
        match self {
            Lane::Shared | Lane::Exempt => true,
            Lane::Small => claim.size == Size::Small,
            Lane::Undecided => claim.size != Size::Large,
            Lane::Transactions => claim.is_in_transaction,
        }
    }
}
