//! Notes for which grants a gateway has confirmed a fenced login, so that their holders can find a
//! login that the job never used.
//!
//! The notes are in the leader's memory, not in the log. So a leader knows a login to be unused
//! only if it has made the grant itself.

use std::collections::BTreeSet;

use lockd_protocol::Token;
use lockd_protocol::client::runs::LoginUse;
use lockd_protocol::client::{Answer, Query};

use crate::state::Effect;

/// One leadership's notes on the logins of current grants.
#[derive(Debug)]
#[cfg_attr(feature = "model", derive(Clone))]
pub(super) struct Receipts {
    /// The last token of earlier leaderships.
    inherited: Token,
    used: BTreeSet<Token>,
}

impl Receipts {
    pub(super) fn new(inherited: Token) -> Receipts {
        let used = BTreeSet::new();
        Receipts { inherited, used }
    }

    /// Notes the login that an answer confirms, before the answer is sent.
    pub(super) fn note(&mut self, query: &Query, answer: &Answer) {
        if let (Query::Login { token, .. }, Answer::Lock(Some(_))) = (query, answer) {
            self.used.insert(*token);
        }
    }

    /// Drops the notes of the grants that have ended.
    pub(super) fn drop_ended(&mut self, effects: &[Effect]) {
        for effect in effects {
            if let Effect::Changed(event) = effect
                && event.change.is_end()
            {
                self.used.remove(&event.holder.token);
            }
        }
    }

    /// Returns whether a current grant's login was used.
    pub(super) fn of(&self, token: Token) -> LoginUse {
        match self.used.contains(&token) {
            true => LoginUse::Used,
            false if token > self.inherited => LoginUse::Unused,
            false => LoginUse::Unknown,
        }
    }
}
