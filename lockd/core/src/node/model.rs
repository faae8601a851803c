//! Hooks for a model checker: it starts elections explicitly, and nodes with the same future
//! behaviour have the same hash.

use std::hash::{Hash, Hasher};

use lockd_protocol::client::ClientFrame;
use lockd_protocol::{Nonce, SessionId};
use paxos::Time;

use super::Core;
use super::clients::ConnectionId;
use super::leading::Asked;
use crate::limits::{EXPIRY_GRACE, STALL};

impl Core {
    /// Switches to these voters in one epoch change; an operator would need several steps.
    pub fn reconfigure_now(&mut self, now: Time, voters: Vec<paxos::NodeId>) -> bool {
        let context = self.membership.context.clone();
        let begun = self.replica.reconfigure(now, voters, None, context);
        begun.is_ok()
    }

    pub fn campaign_now(&mut self, now: Time, round: u64) -> bool {
        self.replica.campaign_now(now, round)
    }

    pub fn heartbeat_now(&mut self, now: Time) -> bool {
        self.replica.heartbeat_now(now)
    }

    /// Whether a session is open here, as far as this node has applied the log.
    #[must_use]
    pub fn has_session(&self, session: SessionId) -> bool {
        self.state.session_ttl(session).is_some()
    }

    /// Returns whether this node is a leader whose first entry is applied and whose loop is due to
    /// run at `now`.
    #[must_use]
    pub fn is_due(&self, now: Time) -> bool {
        self.is_established() && self.due <= now
    }

    /// Whether this node leads.
    #[must_use]
    pub fn leads(&self) -> bool {
        self.leading.is_some()
    }

    /// Returns whether the renewal with this number waits at this node for a quorum to confirm the
    /// leadership.
    #[must_use]
    pub fn is_renewing(&self, number: u64) -> bool {
        let leading = self.leading.as_ref();
        leading.is_some_and(|leading| leading.leases.is_renewing(number))
    }

    /// Handles a client's frame, skipping the handshake.
    pub fn welcomed_frame(&mut self, now: Time, connection: ConnectionId, frame: ClientFrame) {
        self.clients.welcome(connection);
        self.client_frame(now, connection, frame);
    }

    /// Hashes everything that affects the node's behaviour, with times relative to `now`.
    ///
    /// Leaves out compaction, status and connections, except whether one waits for the answer to
    /// `opening`. Times are clamped at the age beyond which they make no difference.
    pub fn hash_at<H: Hasher>(&self, now: Time, opening: Nonce, hasher: &mut H) {
        let oldest = -((EXPIRY_GRACE + STALL).as_micros() as i64) - 1;
        let relative_to = |base: Time, time: Time| (time.0 as i64 - base.0 as i64).max(oldest);
        let relative = |time| relative_to(now, time);
        (&self.replica, &self.membership, self.applied, self.origin).hash(hasher);
        (self.state.digest(), &self.proposals, self.removed).hash(hasher);
        self.clients.is_opening(opening).hash(hasher);
        let Some(leading) = &self.leading else {
            return;
        };
        (leading.leadership, leading.established).hash(hasher);
        // The length of a leader's stall does not affect the hash, because the next run of its loop
        // extends every lease by that length.
        let stalled = leading.established && self.stall(now).is_some();
        let base = if stalled { self.due } else { now };
        leading.leases.hash(|time| relative_to(base, time), hasher);
        let alarms = leading.timers.next().map(relative);
        let due = leading.established.then(|| relative(self.due));
        (alarms, due, leading.pending.len()).hash(hasher);
        for pending in &leading.pending {
            let id = match &pending.asked {
                Asked::Query { id, .. } => *id,
                Asked::Request(_) => 0,
                Asked::Watch { watch, .. } | Asked::Unwatch { watch } => *watch,
            };
            (pending.confirm, id).hash(hasher);
        }
    }
}
