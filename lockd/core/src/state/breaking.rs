//! Breaking a lock. The holders are notified, and the lock moves when they have released it or
//! their leases must have ended; or at once, if the operator requests that.

use std::collections::BTreeSet;

use lockd_protocol::client::{Change, Outcome, Refusal};
use lockd_protocol::limits::BROKEN_HOLDERS_TOLD_MAX;
use lockd_protocol::{LockName, Sequence, SessionId, Token};

use super::lock::{Hold, Lock};
use super::session::Broken;
use super::{Effect, State, check_text};

impl State {
    /// Breaks the grant with the token `only`, or every grant of the lock.
    pub(super) fn break_lock(
        &mut self,
        name: &LockName,
        only: Option<Token>,
        reason: String,
        at_once: bool,
        effects: &mut Vec<Effect>,
    ) -> Outcome {
        if let Err(refusal) = check_text("the reason", &reason) {
            return Outcome::Refused(refusal);
        }
        let exists = |lock: &&mut Lock| match only {
            Some(token) => lock.holds.get(token).is_some(),
            None => !lock.holds.is_empty(),
        };
        let Some(lock) = self.locks.get_mut(name).filter(exists) else {
            return Outcome::NothingToBreak;
        };
        let Some(fence) = self.last_token.next() else {
            return Outcome::Refused(Refusal::TokensUsedUp);
        };
        self.last_token = fence;
        let mut holders = Vec::new();
        let tokens = match only {
            Some(token) => vec![token],
            None => lock.holds.iter().map(|hold| hold.token).collect(),
        };
        for token in tokens {
            let Some(hold) = lock.holds.get_mut(token) else {
                continue;
            };
            holders.push((hold.session, hold.token));
            let reason = hold
                .more_mut()
                .breaking
                .get_or_insert(reason.clone())
                .clone();
            let Some(session) = self.sessions.get_mut(&hold.session) else {
                continue;
            };
            session.breaking.extend(hold.acquisitions());
            let ttl = session.ttl();
            effects.extend(breaks(name, hold, &reason, ttl, at_once));
        }
        if at_once {
            for (_, token) in &holders {
                self.end_hold(name, *token, effects);
            }
        }
        holders.truncate(BROKEN_HOLDERS_TOLD_MAX);
        holders.shrink_to_fit();
        Outcome::Broken { holders, fence }
    }

    pub(super) fn finish_break(
        &mut self,
        name: &LockName,
        token: Token,
        effects: &mut Vec<Effect>,
    ) {
        let hold = self.locks.get(name).and_then(|lock| lock.holds.get(token));
        if hold.is_some_and(|hold| hold.breaking().is_some()) {
            self.end_hold(name, token, effects);
        }
    }

    /// Returns the notifications that a session must get about its grants that an operator has
    /// broken or is breaking.
    #[must_use]
    pub fn breaks_of(&self, id: SessionId) -> Vec<Effect> {
        let Some(session) = self.sessions.get(&id) else {
            return Vec::new();
        };
        let ttl = session.ttl();
        let gone = session.broken().iter();
        let gone = gone.map(|(acquire, broken)| Effect::BreakBegan {
            lock: broken.lock.clone(),
            session: id,
            acquire: *acquire,
            token: broken.token,
            reason: broken.reason.clone(),
            ttl,
            at_once: true,
        });
        let mut told: Vec<Effect> = gone.collect();
        let mut seen = BTreeSet::new();
        let breaking = session.breaking.iter();
        for acquisition in breaking.filter_map(|acquire| session.acquisitions().get(acquire)) {
            for (name, hold) in self.holds(acquisition) {
                if let Some(reason) = hold.breaking()
                    && seen.insert(hold.token)
                {
                    told.extend(breaks(name, hold, reason, ttl, false));
                }
            }
        }
        told
    }

    /// Ends a grant, every acquisition that shares it, and those acquisitions' other grants.
    fn end_hold(&mut self, name: &LockName, token: Token, effects: &mut Vec<Effect>) {
        let hold = self.locks.get(name).and_then(|lock| lock.holds.get(token));
        let Some((id, acquisitions, broken)) = hold.map(|hold| {
            let acquisitions: Vec<Sequence> = hold.acquisitions().collect();
            let broken = Broken {
                lock: name.clone(),
                token,
                reason: hold.breaking().unwrap_or_default().to_owned(),
            };
            (hold.session, acquisitions, broken)
        }) else {
            return;
        };
        let mut freed = BTreeSet::new();
        for acquire in acquisitions {
            let over = &Outcome::Over;
            self.quit(id, acquire, over, Change::Broken, &mut freed, effects);
            if let Some(session) = self.sessions.get_mut(&id) {
                session.note_broken(acquire, broken.clone());
                self.accounts.update(session);
            }
        }
        self.settle(freed, effects);
    }
}

/// Builds, for each acquisition that shares a grant, the notification that an operator is breaking
/// that grant.
fn breaks<'a>(
    name: &'a LockName,
    hold: &'a Hold,
    reason: &'a str,
    ttl: lockd_protocol::Millis,
    at_once: bool,
) -> impl Iterator<Item = Effect> + 'a {
    hold.acquisitions().map(move |acquire| Effect::BreakBegan {
        lock: name.clone(),
        session: hold.session,
        acquire,
        token: hold.token,
        reason: reason.to_owned(),
        ttl,
        at_once,
    })
}
