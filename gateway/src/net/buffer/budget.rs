//! The memory that all sessions of the process share for messages that exceed their buffers.
//!
//! A session's I/O shell holds a [`Share`], and tells it how many bytes the session needs. `ledger`
//! decides who gets them. This file adds the two limits in time: a session waits for memory only
//! until its timeout, and loses its memory if its client stalls for that long while others wait.
//! A session that needs nothing touches neither the lock nor a timer.

mod ledger;
#[cfg(test)]
mod tests;

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep};

use self::ledger::{Ledger, Turn};
use crate::fence::refusal::Refusal;
use crate::limits::RELAY_BUFFER_BYTES;

/// Bytes that all sessions share for messages that exceed their buffers. One session at a time may
/// use more, up to the limits of its protocol.
const MESSAGE_BUDGET_BYTES: usize = 96 * 1024 * 1024;

/// Pause between two tests of whether other sessions wait for a stalled client's memory.
const STALLED_PAUSE: Duration = Duration::from_millis(100);

/// The budget belongs to the process, because sessions outlive reloads and changes of the primary.
static BUDGET: Mutex<Ledger> = Mutex::new(Ledger::new(MESSAGE_BUDGET_BYTES));

/// One session's part of the budget, which is returned on drop.
pub(crate) struct Share {
    budget: &'static Mutex<Ledger>,
    timeout: Duration,
    /// The session's entry in the ledger, while it has memory or waits for some.
    turn: Option<Turn>,
    held: usize,
    is_waiting: bool,
    /// Runs while the session waits for memory, or has memory and waits for its client.
    timer: Option<Timer>,
}

/// A session's state, as far as it concerns the budget.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Need {
    /// The memory that the session uses beyond its buffers, or is about to allocate.
    pub(crate) bytes: usize,
    /// Whether the client must send or read before the session can free that memory.
    pub(crate) awaits_client: bool,
    /// The number of bytes that the client has sent and received so far.
    pub(crate) transferred: u64,
}

/// The reason why a session cannot have the memory that it needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Shortage {
    #[error(
        "other sessions have kept the gateway's {} MiB for large messages in use for \
         `admission_timeout`",
        MESSAGE_BUDGET_BYTES >> 20
    )]
    NoRoom,
    #[error(
        "this client has stalled for `admission_timeout` with a large message, while other \
         sessions waited for the gateway's memory"
    )]
    Stalled,
}

struct Timer {
    sleep: Pin<Box<Sleep>>,
    /// [`Need::transferred`] at the timer's start.
    transferred: u64,
}

impl Share {
    pub(crate) fn new(timeout: Duration) -> Share {
        Share::of(&BUDGET, timeout)
    }

    fn of(budget: &'static Mutex<Ledger>, timeout: Duration) -> Share {
        Share {
            budget,
            timeout,
            turn: None,
            held: 0,
            is_waiting: false,
            timer: None,
        }
    }

    /// Returns the number of bytes that the session may use.
    pub(crate) fn held(&self) -> usize {
        self.held
    }

    /// Adjusts the share to the session's need. Returns `Ready(Ok)` only when the share has just
    /// grown. Poll this whenever no bytes move, so that the gateway's own delays count as no stall.
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>, need: Need) -> Poll<Result<(), Shortage>> {
        if need.bytes > self.held {
            return self.poll_growth(cx, need);
        }
        self.shrink_to(need.bytes);
        if self.held == 0 || !need.awaits_client {
            self.timer = None;
            return Poll::Pending;
        }
        loop {
            ready!(self.poll_timer(cx, need));
            if self.ledger().has_waiters() {
                return Poll::Ready(Err(Shortage::Stalled));
            }
            if let Some(timer) = &mut self.timer {
                timer.sleep.as_mut().reset(Instant::now() + STALLED_PAUSE);
            }
        }
    }

    /// Waits until the share has at least this size.
    pub(crate) async fn grow_to(&mut self, bytes: usize) -> Result<(), Shortage> {
        let need = Need {
            bytes,
            awaits_client: false,
            transferred: 0,
        };
        poll_fn(|cx| self.poll_growth(cx, need)).await
    }

    /// Grows the share only if that memory is free and nobody waits. Returns whether the share has
    /// at least this size.
    pub(crate) fn try_grow_to(&mut self, bytes: usize) -> bool {
        if bytes > self.held {
            let mut ledger = self.ledger();
            let turn = *self.turn.get_or_insert_with(|| ledger.enter());
            self.held = ledger.offer(turn, bytes);
        }
        bytes <= self.held
    }

    /// Returns the memory beyond this size to the budget, and stops waiting for more.
    pub(crate) fn shrink_to(&mut self, bytes: usize) {
        let Some(turn) = self.turn else { return };
        if bytes < self.held || bytes == 0 || self.is_waiting {
            self.held = self.held.min(bytes);
            self.turn = self.ledger().reduce(turn, self.held);
            (self.is_waiting, self.timer) = (false, None);
        }
    }

    /// Completes once `timeout` has passed and another session waits for memory.
    pub(crate) async fn contested_after(timeout: Duration) {
        sleep(timeout).await;
        while !lock(&BUDGET).has_waiters() {
            sleep(STALLED_PAUSE).await;
        }
    }

    fn poll_growth(&mut self, cx: &mut Context<'_>, need: Need) -> Poll<Result<(), Shortage>> {
        let granted = {
            let mut ledger = self.ledger();
            let turn = *self.turn.get_or_insert_with(|| ledger.enter());
            ledger.request(turn, need.bytes, cx.waker())
        };
        if granted >= need.bytes {
            (self.held, self.is_waiting, self.timer) = (granted, false, None);
            return Poll::Ready(Ok(()));
        }
        if !std::mem::replace(&mut self.is_waiting, true) {
            self.timer = None;
        }
        ready!(self.poll_timer(cx, need));
        self.shrink_to(self.held);
        Poll::Ready(Err(Shortage::NoRoom))
    }

    /// Runs the timer. Only a whole buffer of traffic restarts it, so that a client cannot keep its
    /// memory with a byte now and then.
    fn poll_timer(&mut self, cx: &mut Context<'_>, need: Need) -> Poll<()> {
        let transferred = need.transferred;
        self.timer
            .take_if(|it| transferred.saturating_sub(it.transferred) >= RELAY_BUFFER_BYTES as u64);
        let timer = self.timer.get_or_insert_with(|| Timer {
            sleep: Box::pin(sleep(self.timeout)),
            transferred,
        });
        timer.sleep.as_mut().poll(cx)
    }

    fn ledger(&self) -> MutexGuard<'static, Ledger> {
        lock(self.budget)
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.shrink_to(0);
    }
}

impl Shortage {
    /// Builds the refusal of a message that has not reached the server.
    pub(crate) fn refusal(self) -> Refusal {
        Refusal::Unavailable(format!("{self}, so this message was not run"))
    }
}

fn lock(budget: &Mutex<Ledger>) -> MutexGuard<'_, Ledger> {
    budget.lock().unwrap_or_else(PoisonError::into_inner)
}
