//! A lock service whose answer depends on the lock's name.

use std::future::pending;
use std::sync::Mutex;

use gateway_core::lock_service::{Answer, Cell, OwnLock, StaticCell};
use lockd_fence::refusal::Refusal;
use lockd_fence::set::VerifiedTicket;
use lockd_protocol::types::{LockName, Token};

/// Confirms all claims, except that it never answers for `job-silent`. After one confirmation,
/// `job-ending` is no longer granted, and `job-fading` gets no answer.
#[derive(Default)]
pub(super) struct ScriptedCell {
    asked: Mutex<Vec<LockName>>,
    empty: StaticCell,
}

impl Cell for ScriptedCell {
    fn confirm_claim<'a>(&'a self, claim: &'a VerifiedTicket) -> Answer<'a, (), Refusal> {
        let mut asked = self.asked.lock().unwrap();
        let is_repeated = asked.contains(&claim.lock);
        asked.push(claim.lock.clone());
        match (claim.lock.as_str(), is_repeated) {
            ("job-silent", _) | ("job-fading", true) => Box::pin(pending()),
            ("job-ending", true) => self.empty.confirm_claim(claim),
            _ => Box::pin(async { Ok(()) }),
        }
    }

    fn grants<'a>(&'a self, lock: &'a LockName, token: Token) -> Answer<'a, bool> {
        self.empty.grants(lock, token)
    }

    fn draw(&self) -> Answer<'_, Token> {
        self.empty.draw()
    }

    fn hold<'a>(&'a self, lock: &'a LockName) -> Answer<'a, Box<dyn OwnLock>> {
        self.empty.hold(lock)
    }
}
