//! Decides which sessions get memory. Reads no clock.
//!
//! Sessions are served in the order in which they first asked, so a large message is never starved
//! by smaller ones. A session that gives memory back goes to the end of that order.
//!
//! A Redis command does not announce its length, so its session asks again and again. Sessions that
//! each have a part of the budget could then all wait for more. Therefore the first session that
//! does not fit becomes *exempt*: it gets all that it asks for, and its memory does not count
//! against the others. Only one session is exempt at a time, and its protocol limits its need.

use std::collections::BTreeMap;
use std::task::Waker;

/// A session's position in the order of service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Turn(u64);

/// The memory that each session has, and the sessions that wait for more.
#[derive(Debug)]
pub(super) struct Ledger {
    limit: usize,
    /// The sum of `held`.
    used: usize,
    held: BTreeMap<Turn, usize>,
    /// The total size that each waiting session wants.
    queue: BTreeMap<Turn, (usize, Waker)>,
    exempt: Option<Turn>,
    last_turn: u64,
}

impl Ledger {
    pub(super) const fn new(limit: usize) -> Ledger {
        Ledger {
            limit,
            used: 0,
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

    /// Asks for a total of `bytes`, and returns the session's memory. If that is less, the session
    /// waits, and is woken once it has the rest.
    pub(super) fn request(&mut self, turn: Turn, bytes: usize, waker: &Waker) -> usize {
        if self.exempt == Some(turn) || bytes <= self.held_by(turn) {
            self.grant(turn, bytes);
        } else {
            self.queue.insert(turn, (bytes, waker.clone()));
            self.serve();
        }
        self.held_by(turn)
    }

    /// Like [`Ledger::request`], but the session neither waits nor becomes exempt.
    pub(super) fn offer(&mut self, turn: Turn, bytes: usize) -> usize {
        if !self.has_waiters() && self.fits(turn, bytes) {
            self.grant(turn, bytes);
        }
        self.held_by(turn)
    }

    /// Leaves a session with `bytes`, and ends its wait. Returns its new turn if it keeps memory.
    pub(super) fn reduce(&mut self, turn: Turn, bytes: usize) -> Option<Turn> {
        self.queue.remove(&turn);
        self.used -= self.held.remove(&turn).unwrap_or(0);
        let next = (bytes > 0).then(|| self.enter());
        if let Some(next) = next {
            self.grant(next, bytes);
        }
        if self.exempt == Some(turn) {
            self.exempt = next;
        }
        self.serve();
        next
    }

    pub(super) fn has_waiters(&self) -> bool {
        !self.queue.is_empty()
    }

    fn serve(&mut self) {
        if self.used <= self.limit {
            self.exempt = None;
        }
        while let Some((&turn, &(bytes, _))) = self.queue.first_key_value() {
            if !self.fits(turn, bytes) && *self.exempt.get_or_insert(turn) != turn {
                return;
            }
            self.grant(turn, bytes);
            if let Some((_, waker)) = self.queue.remove(&turn) {
                waker.wake();
            }
        }
    }

    fn fits(&self, turn: Turn, bytes: usize) -> bool {
        let exempt = self.exempt.filter(|it| *it != turn);
        let others = self.used - self.held_by(turn) - exempt.map_or(0, |it| self.held_by(it));
        others.saturating_add(bytes) <= self.limit
    }

    fn grant(&mut self, turn: Turn, bytes: usize) {
        let held = self.held.entry(turn).or_default();
        self.used += bytes.saturating_sub(*held);
        *held = bytes.max(*held);
    }

    fn held_by(&self, turn: Turn) -> usize {
        self.held.get(&turn).copied().unwrap_or(0)
    }
}
