//! Decides when the client asks the cell to expire a session whose lease has run out. No I/O.
//!
//! A cell that recovers from an outage renews every session for a full TTL, so the client would
//! wait behind its own lost session. The query must wait for the session's last guard, because
//! unfenced work may still be stopping. Unlike a close, an expiry keeps `delay_after_expiry`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use lockd_protocol::SessionId;
use lockd_protocol::client::{Answer, ClientFrame, Query};

use crate::core::Time;

/// The pause before a query is repeated because its session has not ended yet.
const REPEAT_AFTER: Duration = Duration::from_millis(200);

/// The ids of these queries lie above this one, and the ids of the program's queries below.
const QUERY_ID_BASE: u64 = 1 << 63;

#[derive(Default)]
pub(super) struct LostSessions {
    /// The number of remaining guards and the TTL of each lost session that is still in use.
    in_use: BTreeMap<SessionId, (usize, Duration)>,
    /// The lost sessions without guards, by the id of their query.
    expiring: BTreeMap<u64, Expiring>,
    /// The queries that are to be sent at `send_at`. The other ones await their answers.
    unsent: BTreeSet<u64>,
    send_at: Option<Time>,
    queries: u64,
}

struct Expiring {
    session: SessionId,
    ttl: Duration,
    first_answer: Option<Time>,
}

impl LostSessions {
    /// Records a session whose lease has run out while the program had this many of its guards.
    pub(super) fn add(&mut self, session: SessionId, guards: usize, ttl: Duration) {
        if guards > 0 {
            self.in_use.insert(session, (guards, ttl));
            return;
        }
        self.queries += 1;
        let id = QUERY_ID_BASE + self.queries;
        let expiring = Expiring {
            session,
            ttl,
            first_answer: None,
        };
        self.expiring.insert(id, expiring);
        self.unsent.insert(id);
    }

    /// Records that the program has released or dropped a guard of an ended session.
    pub(super) fn released(&mut self, session: SessionId) {
        if let Some((guards, ttl)) = self.in_use.remove(&session) {
            self.add(session, guards - 1, ttl);
        }
    }

    /// Handles the answer to any query.
    pub(super) fn answered(&mut self, now: Time, id: u64, answer: &Answer) {
        let Some(expiring) = self.expiring.get_mut(&id) else {
            return;
        };
        let is_pending = match answer {
            Answer::Expiring { has_ended } => !has_ended,
            Answer::Refused(refusal) => refusal.is_momentary(),
            _ => false,
        };
        // After a TTL, the leader ends the session without being asked.
        if is_pending && now.since(*expiring.first_answer.get_or_insert(now)) < expiring.ttl {
            self.unsent.insert(id);
            self.send_at.get_or_insert(now.after(REPEAT_AFTER));
        } else {
            self.expiring.remove(&id);
        }
    }

    /// Keeps all queries for the next connection.
    pub(super) fn disconnected(&mut self) {
        self.unsent = self.expiring.keys().copied().collect();
        self.send_at = None;
    }

    pub(super) fn needs_connection(&self) -> bool {
        !self.expiring.is_empty()
    }

    /// Returns the time at which [`LostSessions::take_frames`] has queries to repeat.
    pub(super) fn next_timeout(&self) -> Time {
        self.send_at.unwrap_or(Time::MAX)
    }

    /// Returns the queries that are not in flight. The caller must send them.
    pub(super) fn take_frames(&mut self) -> Vec<ClientFrame> {
        self.send_at = None;
        let unsent = std::mem::take(&mut self.unsent).into_iter();
        let frames = unsent.filter_map(|id| {
            let session = self.expiring.get(&id)?.session;
            let (query, stale) = (Query::Expire { session }, false);
            Some(ClientFrame::Query { id, query, stale })
        });
        frames.collect()
    }
}

#[cfg(test)]
mod tests {
    use lockd_protocol::client::Refusal;

    use super::*;

    const SESSION: SessionId = SessionId(7);
    const QUERY: u64 = QUERY_ID_BASE + 1;
    const START: Time = Time::from_micros(0);
    const TTL: Duration = Duration::from_secs(10);

    fn asked() -> LostSessions {
        let mut lost = LostSessions::default();
        lost.add(SESSION, 0, TTL);
        assert_eq!(lost.take_frames().len(), 1);
        lost
    }

    #[test]
    fn an_unanswered_query_is_repeated_only_on_a_new_connection() {
        let mut lost = asked();
        assert_eq!(lost.take_frames(), []);
        lost.disconnected();
        assert_eq!(lost.take_frames().len(), 1);
    }

    #[test]
    fn a_query_is_repeated_for_one_ttl_from_its_first_answer() {
        let pending = Answer::Expiring { has_ended: false };
        for answer in [pending, Answer::Refused(Refusal::Busy)] {
            let (mut lost, recovered) = (asked(), START.after(100 * TTL));
            lost.answered(recovered, QUERY, &answer);
            assert_eq!(lost.next_timeout(), recovered.after(REPEAT_AFTER));
            assert_eq!(lost.take_frames().len(), 1);
            lost.answered(recovered.after(TTL), QUERY, &answer);
            assert!(!lost.needs_connection());
        }
    }

    #[test]
    fn the_end_of_the_session_or_a_lasting_refusal_stops_the_queries() {
        let (session, asks, node) = (SESSION, "app".to_owned(), "0.5.0".to_owned());
        for answer in [
            Answer::Expiring { has_ended: true },
            Answer::Refused(Refusal::Unsupported { node }),
            Answer::Refused(Refusal::OtherIdentity { session, asks }),
        ] {
            let mut lost = asked();
            lost.answered(START, QUERY, &answer);
            lost.disconnected();
            assert_eq!(lost.take_frames(), []);
        }
    }
}
