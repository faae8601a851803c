//! The pause in which a cell that was restored from a backup grants no locks: its remaining time,
//! and its early end by an operator.

use lockd_protocol::Millis;
use lockd_protocol::client::{Answer, Refusal};
use paxos::Time;

use super::Core;
use super::clients::ConnectionId;
use crate::state::command::Command;

impl Core {
    /// Returns how much longer a restored cell grants no locks. Only the leader knows this exactly;
    /// any other node returns an upper bound from the log.
    pub(super) fn pause_left(&self, now: Time) -> Option<Millis> {
        let session = self.state.pause_session()?;
        if let Some(leading) = self.leading.as_ref().filter(|leading| leading.established) {
            return Some(leading.leases.left(now, session));
        }
        let spent = self.state.silent_for(session).unwrap_or_default();
        let ttl = self.state.session_ttl(session)?;
        Some(Millis(ttl.0.saturating_sub(spent.0)))
    }

    /// Proposes to end the pause in which a restored cell grants no locks. The command is an
    /// ordinary session expiry.
    pub(super) fn end_pause(
        &mut self,
        now: Time,
        connection: ConnectionId,
        reason: &str,
    ) -> Answer {
        let session = self.state.pause_session();
        if session.is_some() {
            self.audit(connection, &format!("end the pause: {reason}"));
        }
        if !self.clients.is_operator(connection) {
            let what = "end the pause".to_owned();
            return Answer::Refused(Refusal::NotOperator { what });
        }
        // Until its first entry is applied, a leader may not know that the cell is paused after a
        // restore.
        let Some(leading) = self.leading.as_ref().filter(|leading| leading.established) else {
            return Answer::Refused(Refusal::Busy);
        };
        let leadership = leading.leadership;
        let expire = session.map(|session| Command::Expire {
            session,
            leadership,
        });
        match expire.is_none_or(|expire| self.proposals.push(connection, &expire)) {
            true => Answer::Report(self.report(now)),
            false => Answer::Refused(Refusal::Busy),
        }
    }
}
