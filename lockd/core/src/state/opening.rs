//! Opens a session and binds it to an identity.
//!
//! A session belongs to the identity that opened it, which is replicated with it and never changes.
//! So every leader can tell which clients may use it.

use lockd_protocol::client::{About, Refusal};
use lockd_protocol::limits::{TTL_MAX_MS, TTL_MIN_MS};
use lockd_protocol::{LockName, Millis, Nonce, Sequence, SessionId};

use super::session::{Replay, Session};
use super::{State, check_text};
use crate::limits::SESSIONS_MAX;

impl State {
    pub(super) fn open(
        &mut self,
        nonce: Nonce,
        ttl: Millis,
        identity: &str,
        about: About,
    ) -> Result<SessionId, Refusal> {
        if let Some(session) = self.nonces.get(&nonce) {
            return match self.identity_of(*session) == Some(identity) {
                true => Ok(*session),
                false => Err(Refusal::OtherIdentity {
                    session: *session,
                    asks: identity.to_owned(),
                }),
            };
        }
        if !(TTL_MIN_MS..=TTL_MAX_MS).contains(&ttl.0) {
            return Err(Refusal::BadTtl {
                min_ms: TTL_MIN_MS,
                max_ms: TTL_MAX_MS,
            });
        }
        check_text("the identity", identity)?;
        about.check().map_err(Refusal::BadAbout)?;
        if self.sessions.len() >= SESSIONS_MAX {
            return Err(Refusal::Busy);
        }
        self.last_session = SessionId(self.last_session.0 + 1);
        let identity = self.accounts.intern(identity);
        self.nonces.insert(nonce, self.last_session);
        let mut session = Box::new(Session::new(nonce, ttl, identity, about));
        self.accounts.add(&mut session);
        self.sessions.insert(self.last_session, session);
        Ok(self.last_session)
    }

    /// The identity that owns a session; `None` if there is no such session.
    #[must_use]
    pub fn identity_of(&self, session: SessionId) -> Option<&str> {
        self.sessions.get(&session).map(|s| &**s.identity())
    }

    /// How many sessions an identity has.
    #[must_use]
    pub fn sessions_of(&self, identity: &str) -> usize {
        self.accounts.of(identity).sessions
    }

    /// Returns whether a session that was opened under this nonce still exists.
    #[must_use]
    pub fn is_opened(&self, nonce: Nonce) -> bool {
        self.nonces.contains_key(&nonce)
    }

    /// Whether the session exists and has not seen this request yet.
    #[must_use]
    pub fn is_new(&self, session: SessionId, sequence: Sequence) -> bool {
        let session = self.sessions.get(&session);
        session.is_some_and(|session| matches!(session.replay(sequence), Replay::New))
    }

    /// How many acquisitions a session has, held or waited for.
    #[must_use]
    pub fn acquisitions_of(&self, session: SessionId) -> usize {
        let session = self.sessions.get(&session);
        session.map_or(0, |session| session.acquisitions().len())
    }

    /// Returns the number of waiting acquisitions over all locks.
    #[must_use]
    pub fn waiter_count(&self) -> usize {
        self.waiters.len()
    }

    /// Returns the number of waiters for a lock.
    #[must_use]
    pub fn waiters_of(&self, lock: &LockName) -> usize {
        self.locks.get(lock).map_or(0, |lock| lock.queue().len())
    }
}
