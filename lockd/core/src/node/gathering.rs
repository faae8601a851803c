//! Decides when pending commands are batched into a log entry.
//!
//! An entry costs each node a sync and two messages, however few commands it has. So commands wait
//! for more while the entry before is undecided. Acquisitions that can only join a queue wait even
//! if it is decided: an entry of their own would delay the holder's release. Sharing the entry of
//! that release hands the lock over with one sync. Commands also wait for busy clients that are
//! about to ask again: see [`super::wave`].
//!
//! A server limits each wait to 4 ms. In an otherwise idle cell, a request for a free lock does not
//! wait at all.

use lockd_protocol::SessionId;
use lockd_protocol::client::Operation;
use paxos::Time;

use super::Core;
use crate::limits::GATHER_BYTES_MAX;
use crate::state::command::{self, Command};

/// The wait of the pending commands for more.
#[derive(Clone, Copy, Debug)]
pub(super) struct Gathering {
    /// The time at which the commands are proposed in any case.
    limit: Time,
    /// The time at which the node's loop must decide again.
    pub(super) due: Time,
}

impl Core {
    /// Records the time at which [`Core::turn`] has returned. This only improves batching, so a
    /// driver in virtual time need not call it.
    pub fn turn_ended(&mut self, now: Time) {
        if let Some(leading) = &mut self.leading {
            leading.wave.sent(now);
        }
    }

    /// Returns whether pending commands should wait for more to share their log entry. If so,
    /// schedules the node's loop to run at the end of the wait.
    pub(super) fn gathers(&mut self, now: Time) -> bool {
        let latest = now.plus_micros(self.replica.timing().batch_micros);
        let limit = self.gathering.map_or(latest, |wait| wait.limit);
        let due = self.end_of_wait(limit).filter(|due| now < *due);
        self.gathering = due.map(|due| Gathering { limit, due });
        due.is_some()
    }

    /// Returns until when the pending commands should wait, if at all.
    fn end_of_wait(&self, limit: Time) -> Option<Time> {
        let is_small = |payload: &&[u8]| (1..GATHER_BYTES_MAX).contains(&payload.len());
        let payload = self.proposals.only_payload().filter(is_small)?;
        // While the disk is busy, commands wait anyway, and the write's completion runs the node's
        // loop again.
        if !self.replica.idle_for_proposals() {
            return None;
        }
        // A decided entry counts until it is applied, because its answers may begin a wave.
        let is_unanswered = self.replica.has_undecided() || self.proposals.has_undecided();
        if is_unanswered || self.only_queues(payload) {
            return Some(limit);
        }
        let expected = self.leading.as_ref()?.wave.expected_until()?;
        Some(expected.min(limit))
    }

    fn only_queues(&self, payload: &[u8]) -> bool {
        command::decode_each(payload).all(|command| match command {
            Ok(Command::Request {
                session, operation, ..
            }) => self.would_queue(session, &operation),
            _ => false,
        })
    }

    /// Whether an operation is an acquisition that can only join a queue.
    pub(super) fn would_queue(&self, session: SessionId, operation: &Operation) -> bool {
        matches!(operation, Operation::Acquire(it) if self.state.would_queue(session, it))
    }
}
