//! Expires a session early, because its own client reports that the session's process is dead.
//!
//! A closed connection proves nothing: a paused holder would still believe in its lease. The keeper
//! of `lockd lock`, however, has seen all processes of the job end. The command is the ordinary
//! expiry, so a lock's delay after an expiry takes effect.

use lockd_protocol::SessionId;
use lockd_protocol::client::{Answer, Refusal};

use super::Core;
use super::clients::ConnectionId;
use crate::state::command::Command;

impl Core {
    pub(super) fn expire_abandoned(
        &mut self,
        connection: ConnectionId,
        session: SessionId,
    ) -> Answer {
        let Some(leading) = self.leading.as_mut().filter(|leading| leading.established) else {
            return Answer::Refused(Refusal::Busy);
        };
        let Some(owner) = self.state.identity_of(session) else {
            return Answer::Expiring { has_ended: true };
        };
        let asks = self.clients.identity(connection).to_owned();
        if asks != owner {
            self.clients.penalize(connection);
            return Answer::Refused(Refusal::OtherIdentity { session, asks });
        }
        let expire = Command::Expire {
            session,
            leadership: leading.leadership,
        };
        if !self.proposals.push(connection, &expire) {
            return Answer::Refused(Refusal::Busy);
        }
        leading.leases.mark_ending(session);
        leading.remembered.expiring(session, &self.state);
        Answer::Expiring { has_ended: false }
    }
}
