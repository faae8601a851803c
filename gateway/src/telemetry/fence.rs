//! The highest token that a server has admitted for a lock, as it is listed for people.

use serde_json::{Value, json};

/// The fence of one lock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LockFence {
    pub lock: String,
    /// The highest token admitted.
    pub token: String,
    /// Whether no older writer is left, where that is known.
    pub drained: Option<bool>,
    /// How many sessions carry a current ticket, and how many a stale one.
    pub sessions: Option<(i64, i64)>,
}

impl LockFence {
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

/// One lock's mark, for operators.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mark {
    pub lock: String,
    /// Highest token admitted or closing.
    pub token: i64,
    /// No writer below this is left.
    pub drained: i64,
    /// Live sessions that carry a current ticket.
    pub sessions: i64,
    /// Live sessions whose ticket is stale.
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
