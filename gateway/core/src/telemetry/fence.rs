//! The highest token that a server has admitted for a lock, as it is listed for people.

use std::cmp::Reverse;

use lockd_protocol::types::{LockName, Token};
use serde_json::{Value, json};

use crate::limits::FENCES_LISTED_MAX;

/// The fence's state for one lock, as listed for operators.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LockFence {
    pub lock: String,
    /// The highest token admitted.
    pub token: String,
    /// Whether all writes in flight under lower tokens have ended, if the backend knows that.
    pub drained: Option<bool>,
    /// The number of sessions with a current ticket of this lock, and the number with a stale one.
    pub sessions: Option<(i64, i64)>,
}

impl LockFence {
    /// Returns the highest token admitted, as a number.
    pub(crate) fn mark(&self) -> Token {
        Token(self.token.parse().unwrap_or(0))
    }

    #[must_use]
    pub fn to_json(&self) -> Value {
        let mut object = json!({ "lock": self.lock, "token": self.token });
        if let (Some(drained), Some((sessions, stale))) = (self.drained, self.sessions) {
            object["drained"] = json!(drained);
            object["sessions"] = json!(sessions);
            object["stale_sessions"] = json!(stale);
        }
        object
    }
}

/// The marks that a listing asks for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Selection {
    /// At most this many marks, with the highest tokens.
    Newest(usize),
    /// The marks of these locks. Their sessions need not be counted.
    Named(Vec<LockName>),
}

impl Selection {
    /// Selects from a listing that ends after [`FENCES_LISTED_MAX`] marks. Fails if a named lock
    /// may lie beyond that end, because its absence would mean that no token was admitted.
    pub(crate) fn among(&self, mut listed: Vec<LockFence>) -> Result<Vec<LockFence>, String> {
        let is_cut_off = listed.len() >= FENCES_LISTED_MAX;
        sort_newest_first(&mut listed);
        match self {
            Selection::Newest(most) => listed.truncate(*most),
            Selection::Named(locks) => {
                listed.retain(|fence| locks.iter().any(|lock| lock.as_str() == fence.lock));
                if is_cut_off && listed.len() < locks.len() {
                    return Err(
                        "this fence has too many marks to search by name; in an SQL \
                                database, run `gateway install`"
                            .into(),
                    );
                }
            }
        }
        Ok(listed)
    }
}

pub fn sort_newest_first(fences: &mut [LockFence]) {
    fences.sort_by_cached_key(|fence| (Reverse(fence.mark()), fence.lock.clone()));
}

/// The highest admitted token of one lock and its sessions, as listed for operators.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mark {
    pub lock: String,
    /// The highest token that has been admitted, or whose admission has begun to shut out lower
    /// tokens.
    pub token: i64,
    /// No write under a token below this one is still in flight.
    pub drained: i64,
    /// The number of open sessions that have a current ticket of this lock.
    pub sessions: i64,
    /// The number of open sessions whose ticket of this lock is stale.
    pub stale_sessions: i64,
}

impl From<Mark> for LockFence {
    fn from(mark: Mark) -> LockFence {
        LockFence {
            lock: mark.lock,
            token: mark.token.to_string(),
            drained: Some(mark.drained == mark.token),
            sessions: Some((mark.sessions, mark.stale_sessions)),
        }
    }
}
