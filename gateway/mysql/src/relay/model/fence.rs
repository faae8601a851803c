//! A model of one connection's registration, as `fence/session.rs` and the fence's procedures keep
//! it. A ticket's text is its lock's name, and the ticket is stale once the lock's mark is raised.

use lockd_fence::refusal::Refusal;
use lockd_protocol::types::{LockName, Token};

use crate::relay::{Answer, Earlier, Registration, Request};
use crate::wire::messages::Unwelcome;

const NAMES: [&str; 3] = ["a", "b", "c"];

/// A set of locks, with one bit for each of [`NAMES`].
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct Locks(u8);

impl Locks {
    pub(super) const NONE: Locks = Locks(0);

    pub(super) fn of(names: &str) -> Locks {
        let letters = names.bytes().filter(u8::is_ascii_lowercase);
        Locks(letters.fold(0, |bits, letter| bits | 1 << (letter - b'a')))
    }

    pub(super) fn is_empty(self) -> bool {
        self.0 == 0
    }

    pub(super) fn with(self, other: Locks) -> Locks {
        Locks(self.0 | other.0)
    }

    pub(super) fn without(self, other: Locks) -> Locks {
        Locks(self.0 & !other.0)
    }

    pub(super) fn intersects(self, other: Locks) -> bool {
        self.0 & other.0 != 0
    }

    pub(super) fn each(self) -> impl Iterator<Item = Locks> {
        let all = (0..NAMES.len()).map(|at| Locks(1 << at));
        all.filter(move |lock| self.intersects(*lock))
    }

    fn names(self) -> Vec<LockName> {
        let name = |lock: Locks| LockName::new(NAMES[lock.0.ilog2() as usize]).unwrap();
        self.each().map(name).collect()
    }
}

impl std::fmt::Debug for Locks {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.names().fmt(f)
    }
}

#[derive(Clone, Default, Hash)]
pub(super) struct Fence {
    login: Locks,
    raised: Locks,
    /// The locks whose successors have been admitted.
    admitted: Locks,
    /// The locks whose successors must wait for this connection.
    bound: Locks,
    carried: String,
    is_kept: bool,
    /// Whether the last admission retained earlier tickets, which rules out keeping.
    retains: bool,
    is_unsettled: bool,
    outages_left: u8,
    is_down: bool,
}

impl Fence {
    pub(super) fn new(login: Locks, outages_left: u8) -> Fence {
        Fence {
            login,
            bound: login,
            outages_left,
            ..Fence::default()
        }
    }

    pub(super) fn raised(&self) -> Locks {
        self.raised
    }

    pub(super) fn admitted(&self) -> Locks {
        self.admitted
    }

    pub(super) fn bound(&self) -> Locks {
        self.bound
    }

    pub(super) fn may_fail(&self) -> bool {
        self.outages_left > 0
    }

    pub(super) fn raise(&mut self, lock: Locks) {
        self.raised = self.raised.with(lock);
        self.bind(self.bound);
    }

    /// Replaces the binding, and admits each successor that no longer has to wait.
    pub(super) fn bind(&mut self, locks: Locks) {
        self.bound = locks;
        self.admitted = self.admitted.with(self.raised.without(locks));
    }

    /// Returns the reason that the gateway's poll would give for releasing the registration.
    pub(super) fn notice(&self) -> Option<Refusal> {
        self.check(self.bound).err()
    }

    pub(super) fn registration(&self) -> Registration {
        Registration {
            carried: self.carried.clone(),
            locks: Locks::of(&self.carried).names(),
            is_in_fence: !self.bound.is_empty() || self.is_unsettled,
            bound: self.bound.names(),
            login: self.login.names(),
            is_unsettled: self.is_unsettled,
        }
    }

    /// Answers a request. A release that fails takes effect all the same, which is the worst case.
    pub(super) fn answer(&mut self, request: &Request, is_available: bool) -> Answer {
        self.is_down = !is_available;
        self.outages_left -= u8::from(self.is_down);
        let answer = match request {
            Request::Reset => Answer::Reset(self.show("")),
            Request::Restore => Answer::Restored(self.show("")),
            Request::Welcome(_) => Answer::Welcomed(self.show("").map_err(Unwelcome::Login)),
            Request::Admit {
                tickets, earlier, ..
            } => Answer::Admitted(match earlier {
                Earlier::Drop => self.show(tickets),
                Earlier::Retain => self.extend(tickets),
                Earlier::Restore => self.show("").and_then(|()| self.extend(tickets)),
            }),
            Request::Keep { .. } => {
                self.is_kept = !self.retains && !self.bound.is_empty();
                if self.is_kept {
                    self.carried.clear();
                }
                Answer::Kept(self.is_kept)
            }
            Request::Unbind => {
                self.release();
                Answer::Unbound(is_available)
            }
        };
        self.is_down = false;
        answer
    }

    fn show(&mut self, tickets: &str) -> Result<(), Refusal> {
        let shown = self.replace(tickets);
        if shown.is_err() && !self.login.is_empty() && !tickets.is_empty() {
            self.replace("")?;
        }
        shown
    }

    fn replace(&mut self, tickets: &str) -> Result<(), Refusal> {
        let locks = Locks::of(tickets).with(self.login);
        if !self.reuses(locks) {
            self.release();
            self.is_unsettled = self.is_down;
            self.check(locks)?;
            self.bind(locks);
        }
        (self.carried, self.is_kept, self.retains) = (tickets.into(), false, false);
        Ok(())
    }

    fn extend(&mut self, tickets: &str) -> Result<(), Refusal> {
        let locks = Locks::of(tickets).with(self.login);
        if !self.reuses(locks) {
            self.retains = true;
            self.check(locks)?;
            self.bind(self.bound.with(locks));
        }
        self.carried = tickets.into();
        Ok(())
    }

    /// Whether the gateway accepts these locks without calling the fence.
    fn reuses(&self, locks: Locks) -> bool {
        let needs_no_call = self.is_kept || locks == self.login;
        locks == self.bound && needs_no_call && !self.retains && !self.is_unsettled
    }

    fn release(&mut self) {
        (self.carried, self.is_kept, self.retains) = (String::new(), false, false);
        self.bind(Locks::NONE);
    }

    fn check(&self, locks: Locks) -> Result<(), Refusal> {
        if self.is_down {
            return Err(Refusal::Unavailable("outage".into()));
        }
        match locks.each().find(|lock| self.raised.intersects(*lock)) {
            None => Ok(()),
            Some(stale) => Err(Refusal::Stale {
                lock: stale.names().remove(0),
                presented: Token(1),
                needed: Some(Token(2)),
            }),
        }
    }
}
