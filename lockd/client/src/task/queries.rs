//! The queries that await their answers, and are sent again on each new connection.

use std::collections::HashMap;
use std::time::Duration;

use lockd_protocol::client::{Answer, ClientFrame, Query, Refusal, Scope};
use tokio::sync::oneshot;

use crate::core::Time;

/// The start of the reason with which a node of release 0.1 closes the connection on an unknown
/// query. Later releases refuse such a query.
pub(super) const UNREADABLE: &str = "a frame cannot be read";

/// How long the client withholds newer queries after a node of release 0.1 has failed to read one.
/// Each would cost all sessions their connection, but the node may be upgraded at any time.
const WITHHOLDING_TIME: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct Queries {
    pending: HashMap<u64, (Query, oneshot::Sender<Answer>)>,
    last_id: u64,
    /// The time until which queries that release 0.1 does not know are refused without asking.
    withheld_until: Time,
    /// A node's refusal of `Query::Login`, and the time until which it is repeated without asking.
    /// Each unknown query makes a node pause the connection, which would slow all logins down.
    login_refusal: Option<(Answer, Time)>,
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

    /// Records a query, and returns its frame unless the query is withheld.
    pub(super) fn ask(
        &mut self,
        now: Time,
        query: Query,
        reply: oneshot::Sender<Answer>,
    ) -> Option<ClientFrame> {
        if now < self.withheld_until && is_unknown_to_first_release(&query) {
            refuse(reply);
            return None;
        }
        if let (Query::Login { .. }, Some((refusal, until))) = (&query, &self.login_refusal)
            && now < *until
        {
            let _ = reply.send(refusal.clone());
            return None;
        }
        self.last_id += 1;
        self.pending.insert(self.last_id, (query.clone(), reply));
        Some(frame(self.last_id, query))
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

    pub(super) fn answer(&mut self, now: Time, id: u64, answer: Answer) {
        if let Some((query, reply)) = self.pending.remove(&id) {
            if matches!(query, Query::Login { .. })
                && matches!(answer, Answer::Refused(Refusal::Unsupported { .. }))
            {
                self.login_refusal = Some((answer.clone(), now.after(WITHHOLDING_TIME)));
            }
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

    /// Handles a node's reason for closing the connection. If the node could not read a frame,
    /// refuses the pending queries that release 0.1 does not know.
    pub(super) fn dismissed(&mut self, now: Time, reason: &str) {
        if !reason.starts_with(UNREADABLE) {
            return;
        }
        self.withheld_until = now.after(WITHHOLDING_TIME);
        let unknown = self
            .pending
            .extract_if(|_, (query, _)| is_unknown_to_first_release(query));
        unknown.for_each(|(_, (_, reply))| refuse(reply));
    }
}

fn is_unknown_to_first_release(query: &Query) -> bool {
    !matches!(
        query,
        Query::Status
            | Query::Locks { .. }
            | Query::Lock { .. }
            | Query::Sessions { .. }
            | Query::Reconfigure { .. }
    )
}

fn refuse(reply: oneshot::Sender<Answer>) {
    let node = "0.1.0".to_owned();
    // Ignore a failed send: the caller may have stopped waiting for the answer.
    let _ = reply.send(Answer::Refused(Refusal::Unsupported { node }));
}

/// Builds a query for the cell's current state, which the node must not answer with stale data.
fn frame(id: u64, query: Query) -> ClientFrame {
    let stale = false;
    ClientFrame::Query { id, query, stale }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_query_that_closes_the_connection_is_not_sent_again_for_a_while() {
        let (mut queries, start) = (Queries::default(), Time::default());
        let (report, mut refusal) = oneshot::channel();
        let (status, _waiting) = oneshot::channel();
        queries.ask(start, Query::Report, report);
        let kept = queries.ask(start, Query::Status, status);
        queries.dismissed(start, "the node is stopping");
        assert_eq!(queries.unanswered().count(), 2);

        queries.dismissed(start, "a frame cannot be read: Serde Deserialization Error");
        assert!(matches!(refusal.try_recv(), Ok(Answer::Refused(_))));
        assert!(queries.unanswered().eq(kept));
        for (now, is_sent) in [(start, false), (start.after(WITHHOLDING_TIME), true)] {
            let frame = queries.ask(now, Query::Report, oneshot::channel().0);
            assert_eq!(frame.is_some(), is_sent);
        }
    }
}
