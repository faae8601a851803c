//! Remembers the tokens that clients have presented to a gateway with eager fencing. Such a gateway
//! raises a mark at the grant, so the mark does not show that the holder uses its ticket.

use std::sync::atomic::{AtomicBool, Ordering};

use dashmap::DashMap;
use lockd_fence::set::TicketSet;
use lockd_protocol::types::{LockName, Token};

use crate::limits::PRESENTED_KEPT_MAX;

/// The latest token that a client has presented for each lock. Stays empty without eager fencing.
#[derive(Default)]
pub(crate) struct Presented {
    is_eager: AtomicBool,
    tokens: DashMap<LockName, Token>,
}

impl Presented {
    pub(crate) fn set_eager(&self, is_eager: bool) {
        self.is_eager.store(is_eager, Ordering::Relaxed);
    }

    pub(crate) fn note(&self, set: &TicketSet) {
        if !self.is_eager() {
            return;
        }
        for ticket in set.tickets() {
            if self.latest(&ticket.lock) >= Some(ticket.token) {
                continue;
            }
            if self.tokens.len() >= PRESENTED_KEPT_MAX {
                self.tokens.clear();
            }
            self.tokens.insert(ticket.lock.clone(), ticket.token);
        }
    }

    pub(super) fn is_eager(&self) -> bool {
        self.is_eager.load(Ordering::Relaxed)
    }

    pub(super) fn latest(&self, lock: &LockName) -> Option<Token> {
        self.tokens.get(lock).map(|token| *token)
    }
}
