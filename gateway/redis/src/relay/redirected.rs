//! Handles a server's order to connect elsewhere.
//!
//! The client gets an error without an address. That server cannot serve the session any more, so
//! the session ends, but only once the client has all replies: a driver might repeat unanswered
//! commands that have taken effect.

use super::Relay;
use super::from_server::Stop;
use crate::wire::redirect::REPLACEMENT;
use crate::wire::resp::{self, Value};

impl Relay {
    /// Replaces a redirection among the client's replies.
    pub(super) fn replace_redirect(&mut self) {
        self.note_redirect();
        self.from_server.replace(&resp::line('-', REPLACEMENT));
    }

    /// Removes the redirection of one of the gateway's own commands, and returns its replacement.
    pub(super) fn replace_own_redirect(&mut self) -> Stop {
        self.note_redirect();
        self.from_server.take_out();
        Stop::Reply(Value::Error(REPLACEMENT.into()))
    }

    fn note_redirect(&mut self) {
        if !std::mem::replace(&mut self.is_redirected, true) {
            tracing::warn!(
                "Redis has redirected a client's command to another node, so that client must \
                 connect again; if this continues, check that [redis] leads to the primary"
            );
            self.session.gateway.primary.suspect();
        }
    }
}
