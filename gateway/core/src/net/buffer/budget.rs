//! The memory that all sessions of the process share for messages that exceed their buffers.
//!
//! A session's I/O shell holds a [`Share`], and tells it how many bytes the session needs. `ledger`
//! decides who gets them, and how long the others wait. This file runs the timers, and reports each
//! session's progress. A session loses its memory if its client stalls while others wait for it.
//! A session that needs nothing touches neither the lock nor a timer.

mod ledger;
#[cfg(test)]
mod simulation;
#[cfg(test)]
mod tests;

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use lockd_fence::refusal::Refusal;
use tokio::time::{Instant, Sleep, sleep};

use self::ledger::{Ledger, Turn};
use crate::limits::{
    BUDGET_PAUSE, BUDGET_SHARED_BYTES, RELAY_BUFFER_BYTES, SMALL_MESSAGE_BYTES_MAX,
};
use crate::net::topology::Primary;

/// The budget belongs to the process, because sessions outlive reloads and changes of the primary.
static BUDGET: Mutex<Ledger> = Mutex::new(Ledger::new());

/// One session's part of the budget, which is returned on drop.
pub struct Share {
    budget: &'static Mutex<Ledger>,
    timeouts: Timeouts,
    /// The server whose stalls extend a wait.
    primary: Option<Arc<Primary>>,
    /// The session's entry in the ledger, while it has memory or waits for some.
    turn: Option<Turn>,
    held: usize,
    is_waiting: bool,
    /// [`Need::transferred`] at the session's last advance.
    transferred: u64,
    /// Runs while the session waits for memory, or has memory and waits for its client.
    timer: Option<Pin<Box<Sleep>>>,
}

/// A session's state, as far as it concerns the budget.
#[derive(Clone, Copy, Debug)]
pub struct Need {
    pub claim: Claim,
    /// Whether the client must send or read before the session can free its memory.
    pub awaits_client: bool,
    /// Whether the gateway keeps the session's input back. That wait has its own limit, and the
    /// sessions behind this one wait as long.
    pub is_held: bool,
    /// The number of bytes that the session has moved so far.
    pub transferred: u64,
}

/// The memory that a session uses beyond its buffers, or is about to allocate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Claim {
    pub bytes: usize,
    pub size: Size,
    /// Whether the message belongs to a transaction that the server has already begun.
    pub is_in_transaction: bool,
}

/// A message's length, compared with `SMALL_MESSAGE_BYTES_MAX`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Size {
    #[default]
    Small,
    /// The message is small so far, but its length is unknown.
    Undecided,
    Large,
}

/// The reason why a session cannot have the memory that it needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Shortage {
    #[error(
        "other sessions' messages fill the gateway's {} MiB for large messages, and have stopped \
         advancing (does the server keep them waiting?)",
        BUDGET_SHARED_BYTES >> 20
    )]
    NoRoom,
    #[error(
        "this client has stalled for `admission_timeout` with a large message, while other \
         sessions waited for the gateway's memory"
    )]
    Stalled,
}

/// The settings `admission_timeout` and `stall_timeout`.
#[derive(Clone, Copy, Debug)]
struct Timeouts {
    admission: Duration,
    stall: Duration,
}

impl Share {
    pub(crate) fn new(admission_timeout: Duration) -> Share {
        Share::of(&BUDGET, admission_timeout)
    }

    fn of(budget: &'static Mutex<Ledger>, admission: Duration) -> Share {
        let stall = Duration::ZERO;
        Share {
            budget,
            timeouts: Timeouts { admission, stall },
            primary: None,
            turn: None,
            held: 0,
            is_waiting: false,
            transferred: 0,
            timer: None,
        }
    }

    /// Lets the session wait up to `stall_timeout` while this server is stalled.
    pub(crate) fn outwaiting(mut self, primary: &Arc<Primary>, stall_timeout: Duration) -> Share {
        (self.primary, self.timeouts.stall) = (Some(Arc::clone(primary)), stall_timeout);
        self
    }

    /// Returns the number of bytes that the session may use.
    pub fn granted(&self) -> usize {
        self.held
    }

    /// Adjusts the share to the session's need. Returns `Ready(Ok)` only when the share has just
    /// grown. Poll this whenever no bytes move, so that the gateway's own delays count as no stall.
    pub fn poll(&mut self, cx: &mut Context<'_>, need: Need) -> Poll<Result<(), Shortage>> {
        self.note_progress(need);
        if need.claim.bytes > self.held {
            return self.poll_growth(cx, need.claim);
        }
        self.shrink_to(need.claim.bytes);
        let Some(turn) = self.turn.filter(|_| need.awaits_client) else {
            self.timer = None;
            return Poll::Pending;
        };
        loop {
            ready!(self.poll_timer(cx, self.timeouts.admission));
            if self.ledger().is_contested(turn) {
                return Poll::Ready(Err(Shortage::Stalled));
            }
        }
    }

    /// Waits until the share has at least this size.
    pub(crate) async fn grow_to(&mut self, claim: Claim) -> Result<(), Shortage> {
        poll_fn(|cx| self.poll_growth(cx, claim)).await
    }

    /// Grows the share only if that memory is free and nobody waits for it. Returns whether the
    /// share has at least this size.
    pub fn try_grow_to(&mut self, claim: Claim) -> bool {
        if claim.bytes > self.held {
            let mut ledger = self.ledger();
            let turn = self.turn.unwrap_or_else(|| ledger.enter());
            self.held = ledger.offer(turn, claim);
            self.turn = (self.held > 0 || self.is_waiting).then_some(turn);
        }
        claim.bytes <= self.held
    }

    /// Returns the memory beyond this size to the budget, and stops waiting for more.
    pub fn shrink_to(&mut self, bytes: usize) {
        let Some(turn) = self.turn else { return };
        if bytes < self.held || bytes == 0 || self.is_waiting {
            self.held = self.held.min(bytes);
            self.turn = self.ledger().reduce(turn, self.held);
            (self.is_waiting, self.timer) = (false, None);
        }
    }

    /// Reports an advance to the ledger. Only a whole buffer of traffic counts as one, so that a
    /// client can neither keep its memory nor keep others waiting with a byte now and then.
    fn note_progress(&mut self, need: Need) {
        let Some(turn) = self.turn else {
            self.transferred = need.transferred;
            return;
        };
        if need.transferred.saturating_sub(self.transferred) >= RELAY_BUFFER_BYTES as u64 {
            self.transferred = need.transferred;
            self.timer.take_if(|_| !self.is_waiting);
        } else if !need.is_held {
            return;
        }
        self.ledger().note_advance(turn);
    }

    fn poll_growth(&mut self, cx: &mut Context<'_>, claim: Claim) -> Poll<Result<(), Shortage>> {
        let (turn, granted) = {
            let mut ledger = self.ledger();
            let turn = *self.turn.get_or_insert_with(|| ledger.enter());
            (turn, ledger.request(turn, claim, cx.waker()))
        };
        if granted >= claim.bytes {
            (self.held, self.is_waiting, self.timer) = (granted, false, None);
            return Poll::Ready(Ok(()));
        }
        if !std::mem::replace(&mut self.is_waiting, true) {
            self.timer = None;
        }
        loop {
            let passed = BUDGET_PAUSE + ready!(self.poll_timer(cx, BUDGET_PAUSE));
            let is_stalled = self.primary.as_ref().is_some_and(|it| it.is_stalled());
            let timeouts = self.timeouts;
            if self.ledger().gives_up(turn, passed, is_stalled, timeouts) {
                self.shrink_to(self.held);
                return Poll::Ready(Err(Shortage::NoRoom));
            }
        }
    }

    /// Runs the timer, which expires after `first`, and then after each [`BUDGET_PAUSE`]. Returns
    /// the time by which it is late.
    fn poll_timer(&mut self, cx: &mut Context<'_>, first: Duration) -> Poll<Duration> {
        let timer = self.timer.get_or_insert_with(|| Box::pin(sleep(first)));
        ready!(timer.as_mut().poll(cx));
        let (now, deadline) = (Instant::now(), timer.deadline());
        timer.as_mut().reset(now + BUDGET_PAUSE);
        Poll::Ready(now.saturating_duration_since(deadline))
    }

    fn ledger(&self) -> MutexGuard<'static, Ledger> {
        self.budget.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.shrink_to(0);
    }
}

impl Claim {
    /// Builds the claim of a message that has this length.
    pub fn whole(bytes: usize) -> Claim {
        Claim {
            bytes,
            size: Size::of(bytes, true),
            is_in_transaction: false,
        }
    }
}

impl Size {
    /// Classifies a message that has at least this length, or exactly this length if `is_final`.
    pub fn of(length: usize, is_final: bool) -> Size {
        match (length <= SMALL_MESSAGE_BYTES_MAX, is_final) {
            (true, true) => Size::Small,
            (true, false) => Size::Undecided,
            (false, _) => Size::Large,
        }
    }
}

impl Shortage {
    /// Builds the refusal of a message that has not reached the server.
    pub fn refusal(self) -> Refusal {
        Refusal::Unavailable(format!("{self}, so this message was not run"))
    }
}
