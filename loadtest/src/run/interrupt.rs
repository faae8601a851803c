//! Ctrl-C during a run. A measurement ends early and is reported; a preparation is cancelled.

use std::cell::Cell;
use std::pin::pin;
use std::rc::Rc;

use tokio::sync::Notify;

/// The user's request to stop, shared by all parts of a run.
#[derive(Clone, Debug, Default)]
pub struct Interrupt(Rc<State>);

#[derive(Debug, Default)]
struct State {
    is_raised: Cell<bool>,
    is_deferred: Cell<bool>,
    raised: Notify,
}

impl Interrupt {
    pub fn raise(&self) {
        self.0.is_raised.set(true);
        self.0.raised.notify_waiters();
    }

    #[must_use]
    pub fn is_raised(&self) -> bool {
        self.0.is_raised.get()
    }

    /// Runs `work` until it completes or the user interrupts it.
    pub async fn or<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let raised = self.0.raised.notified();
        if self.is_raised() {
            return None;
        }
        tokio::select! {
            biased;
            () = raised => None,
            output = work => Some(output),
        }
    }

    /// Like [`Interrupt::or`], but awaits `work` to its end once it has called
    /// [`Interrupt::defer`].
    pub async fn or_deferred<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        self.0.is_deferred.set(false);
        let mut work = pin!(work);
        match self.or(&mut work).await {
            None if self.0.is_deferred.get() => Some(work.await),
            output => output,
        }
    }

    /// Declares that the caller handles an interrupt itself from now on.
    pub fn defer(&self) {
        self.0.is_deferred.set(true);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn work_is_cancelled_unless_it_has_deferred_the_interrupt() {
        for defers in [false, true] {
            let interrupt = Interrupt::default();
            let work = async {
                if defers {
                    interrupt.defer();
                }
                interrupt.raise();
                tokio::task::yield_now().await;
            };
            assert_eq!(interrupt.or_deferred(work).await.is_some(), defers);
            assert_eq!(interrupt.or_deferred(async {}).await, None);
        }
    }
}
