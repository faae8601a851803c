//! Keeps a Query from overtaking the messages in front of it, on which its pin may depend.
//!
//! PostgreSQL handles messages in their order, but a pooler need not. pgcat keeps the messages of
//! the extended protocol until a Sync, and forwards a Query at once. Pgpool-II can hang on such a
//! mixture. So only on a [`Route::Direct`] does the relay send a Query behind an unfinished unit of
//! its own:
//!
//! ```text
//! in front of a Query    direct            otherwise
//! the pin                pin, Query        pin, Sync, Query
//! a held opening         opening, Query    opening, Sync, (the server's answer), Query
//! ```
//!
//! Such a pin runs in a transaction block, which its failure aborts. The server then refuses the
//! Query, and the client gets only the pin's error. Outside a block, the pin is a part of the
//! Query's text. A FunctionCall is treated like a Query.

use super::expected::{Fate, Unit};
use super::inspection::Message;
use super::transaction::{Status, Step};
use super::{Relay, Wait};
use crate::wire::messages::{Header, frontend};

/// The programs between the gateway and a session's backend.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Route {
    /// The server has accepted the gateway's own TCP connection.
    #[default]
    Direct,
    /// The session has a backend of its own, but a proxy may be in between.
    Proxy,
    /// A pooler may choose the backend of each transaction.
    Pooler,
}

/// Whether a client's request is a whole unit, which needs no Sync.
pub(super) fn is_simple(header: Header) -> bool {
    matches!(header.kind, frontend::QUERY | frontend::FUNCTION_CALL)
}

impl Relay {
    /// Whether the client's next message could overtake the messages of an unfinished unit.
    pub(super) fn may_overtake(&self, header: Header) -> bool {
        self.options.route != Route::Direct
            && is_simple(header)
            && self.expected.unit() != Unit::Empty
    }

    /// Waits for the answers to a unit that a holder has left unfinished in front of a Query,
    /// because that unit may have the Query's `BEGIN`, ticket or pin.
    pub(super) fn await_order(&mut self, header: Header, message: &Message) -> Result<(), Wait> {
        let is_holder = self.is_holder || self.pins_session() || message.may_present();
        match is_holder && self.may_overtake(header) {
            true => self.await_answers(),
            false => Ok(()),
        }
    }

    /// Sends the pin in front of a Query in a transaction block, if its first step needs one.
    pub(super) fn pin_before_query(&mut self, step: Step) {
        let state = self.expected.forecast();
        if state.status == Status::Open && self.needs_pin_before(step, state) {
            self.send_pin(&Fate::BeforeQuery);
            if self.options.route != Route::Direct {
                self.send_sync(Fate::BeforeQuery);
            }
        }
    }
}
