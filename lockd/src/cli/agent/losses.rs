//! Remembers why kept locks were lost, so that a request that arrives after a lock's hold time can
//! still report the reason.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::limits::AGENT_LOSSES_MAX;

/// The most recent losses of kept locks, oldest first.
#[derive(Clone, Default)]
pub(super) struct Losses(Arc<Mutex<VecDeque<Loss>>>);

struct Loss {
    key: String,
    error: String,
}

impl Losses {
    /// Records the error for the lost lock under `key`, and evicts the oldest loss at the limit.
    pub(super) fn record(&self, key: String, error: String) {
        let mut all = self.all();
        if all.len() == AGENT_LOSSES_MAX {
            all.pop_front();
        }
        all.push_back(Loss { key, error });
    }

    /// Returns the error for the lock that was lost under `key`, if it is still remembered.
    pub(super) fn error(&self, key: &str) -> Option<String> {
        let all = self.all();
        let loss = all.iter().find(|loss| loss.key == key)?;
        Some(loss.error.clone())
    }

    /// Removes the recorded loss of the lock under `key`. Terraform can acquire a lock under the
    /// same key again, and the new lock must not report the earlier loss.
    pub(super) fn forget(&self, key: &str) {
        self.all().retain(|loss| loss.key != key);
    }

    fn all(&self) -> MutexGuard<'_, VecDeque<Loss>> {
        // Ignore poisoning, because nothing can panic while this mutex is locked.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_loss_is_evicted_at_the_limit() {
        let losses = Losses::default();
        for n in 0..=AGENT_LOSSES_MAX {
            losses.record(n.to_string(), format!("error {n}"));
        }
        assert_eq!(losses.error("0"), None);
        assert_eq!(losses.error("1").as_deref(), Some("error 1"));
    }
}
