//! The locks on which the current transaction relies: those of all tickets presented for it.

use lockd_fence::limits::TICKETS_PER_SESSION_MAX;
use lockd_fence::refusal::Refusal;
use lockd_protocol::types::LockName;

#[derive(Clone, Debug, Default)]
pub(super) struct Counted {
    locks: Vec<LockName>,
    /// The reason why the gateway has released the tickets of these locks.
    revocation: Option<Refusal>,
}

impl Counted {
    pub(super) fn is_empty(&self) -> bool {
        self.locks.is_empty()
    }

    pub(super) fn locks(&self) -> &[LockName] {
        &self.locks
    }

    pub(super) fn is_revoked(&self) -> bool {
        self.revocation.is_some()
    }

    pub(super) fn revoke(&mut self, reason: Refusal) {
        self.revocation = Some(reason);
    }

    /// Adds the locks of newly admitted tickets. If the earlier tickets were revoked, the new ones
    /// must cover all earlier locks, or the transaction would continue without a lock that it
    /// relies on.
    pub(super) fn add(&mut self, locks: &[LockName]) -> Result<(), Refusal> {
        if let Some(reason) = &self.revocation
            && !self.locks.iter().all(|lock| locks.contains(lock))
        {
            return Err(reason.clone());
        }
        self.revocation = None;
        for lock in locks {
            // The list stops growing once it is too long for one presentation to renew.
            if self.locks.len() <= TICKETS_PER_SESSION_MAX && !self.locks.contains(lock) {
                self.locks.push(lock.clone());
            }
        }
        Ok(())
    }
}
