//! Decides when pending commands are batched into a log entry.
//!
//! An entry costs each node a sync and two messages, however few commands it has. So commands wait
//! for more while the entry before is undecided. Acquisitions that can only join a queue wait even
//! if it is decided: an entry of their own would delay the holder's release. Sharing the entry of
//! that release hands the lock over with one sync.
//!
//! A server limits each wait to 4 ms. In an otherwise idle cell, a request for a free lock does not
//! wait at all.

use lockd_protocol::client::Operation;
use paxos::Time;

use super::Core;
use crate::limits::GATHER_BYTES_MAX;
use crate::state::command::{self, Command};

impl Core {
    /// Returns whether pending commands should wait for more to share their log entry. If so,
    /// schedules the node's loop to run at the end of the batching delay.
    pub(super) fn gathers(&mut self, now: Time) -> bool {
        let latest = now.plus_micros(self.replica.timing().batch_micros);
        let until = self.gathers_until.unwrap_or(latest);
        let is_small = |payload: &&[u8]| (1..GATHER_BYTES_MAX).contains(&payload.len());
        // While the disk is busy, commands wait anyway, and the write's completion runs the node's
        // loop again.
        let gathers = now < until
            && self.replica.idle_for_proposals()
            && self
                .proposals
                .only_payload()
                .filter(is_small)
                .is_some_and(|payload| self.replica.has_undecided() || self.only_queues(payload));
        self.gathers_until = gathers.then_some(until);
        gathers
    }

    fn only_queues(&self, payload: &[u8]) -> bool {
        command::decode_each(payload).all(|command| match command {
            Ok(Command::Request {
                session,
                operation: Operation::Acquire(acquire),
                ..
            }) => self.state.would_queue(session, &acquire),
            _ => false,
        })
    }
}
