//! The queries that await their answers, and are sent again on each new connection.

use std::collections::HashMap;

use lockd_protocol::client::{Answer, ClientFrame, Query, Scope};
use tokio::sync::oneshot;

#[derive(Default)]
pub(super) struct Queries {
    pending: HashMap<u64, (Query, oneshot::Sender<Answer>)>,
    last_id: u64,
}

impl Queries {
    pub(super) fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    /// Whether a caller waits for an answer that only the leader has.
    pub(super) fn need_leader(&self) -> bool {
        self.pending.values().any(|(query, reply)| {
            !reply.is_closed() && !matches!(query, Query::Status | Query::Report)
        })
    }

    /// Records a query, and returns its frame.
    pub(super) fn ask(&mut self, query: Query, reply: oneshot::Sender<Answer>) -> ClientFrame {
        self.last_id += 1;
        self.pending.insert(self.last_id, (query.clone(), reply));
        frame(self.last_id, query)
    }

    /// Builds a small query that only a leader answers, about locks that the client may read. No
    /// caller waits for the answer.
    pub(super) fn probe(&mut self, readable: Scope) -> ClientFrame {
        let query = match readable {
            Scope::Lock(lock) => Query::Lock {
                lock,
                skip_holders: 0,
                skip_waiters: 0,
                limit: 1,
            },
            Scope::Prefix(prefix) => Query::Locks {
                prefix,
                after: None,
                limit: 1,
            },
        };
        self.last_id += 1;
        frame(self.last_id, query)
    }

    pub(super) fn answer(&mut self, id: u64, answer: Answer) {
        if let Some((_, reply)) = self.pending.remove(&id) {
            // Ignore a failed send: the caller may have stopped waiting for the answer.
            let _ = reply.send(answer);
        }
    }

    /// Returns the frames of all unanswered queries. Sending them again is safe because queries
    /// change nothing, and a membership change names its epoch and so is applied only once.
    pub(super) fn unanswered(&mut self) -> impl Iterator<Item = ClientFrame> {
        self.pending.retain(|_, (_, reply)| !reply.is_closed());
        let pending = self.pending.iter();
        pending.map(|(id, (query, _))| frame(*id, query.clone()))
    }
}

/// Builds a query for the cell's current state, which the node must not answer with stale data.
fn frame(id: u64, query: Query) -> ClientFrame {
    let stale = false;
    ClientFrame::Query { id, query, stale }
}
