//! In transaction mode, tells the guard triggers which locks the session has logged in with.
//!
//! Behind a pooler all clients share a backend, so a login's tickets have to end with each
//! transaction. The gateway puts them in front of the client's message, without a Sync, in the
//! names of portals that are bound and never run.
//!
//! - A portal ends with its transaction, and no other backend sees it. Its statement says nothing
//!   of tickets, so a pooler may keep that.
//! - Nothing is run. A statement that is run without a Sync begins an implicit transaction block
//!   on PostgreSQL 18: a client's Query behind it would be answered and not committed, and `VACUUM`
//!   or a procedure that commits would be refused.
//! - No snapshot is taken, so `BEGIN ISOLATION LEVEL` and `SET TRANSACTION` work behind it.
//!
//! If the portals are missing, the triggers refuse the transaction's writes.

use super::Relay;
use super::expected::Sent;
use super::own_messages::fate_before;
use super::transaction::{Portals, Status, Step};
use crate::backend::postgres::wire::messages::{self, Header, NAME_BYTES_MAX};
use crate::fence::limits::TICKETS_PER_SESSION_MAX;

/// The name of the prepared statement from which the portals are bound.
const STATEMENT: &[u8] = b"lockd_tickets";

/// The text of that statement, which explains its purpose to readers of `pg_prepared_statements`.
const TEXT: &[u8] =
    b"/* its portals say which tickets a transaction has; never run */ show server_version";

/// Name prefix of a portal that holds a pass. The portal's number and the pass follow.
const PASS: &str = "fence.pass";

/// Name prefix of a portal that holds a piece of the tickets' tokens and locks, for error messages.
const WORDS: &str = "fence.word";

/// Bytes of the tokens and locks that fit in one portal name.
const PIECE_BYTES: usize = NAME_BYTES_MAX - WORDS.len() - " 000 ".len();

// The pieces are numbered with three digits and sorted by them, so their count must fit.
const _: () = assert!(
    TICKETS_PER_SESSION_MAX * (2 * lockd_protocol::limits::LOCK_NAME_BYTES_MAX + 22) / PIECE_BYTES
        < 1000
);

impl Relay {
    /// Binds the portals in front of the client's next request, if its transaction lacks them.
    pub(super) fn bind_ticket_portals(&mut self, header: Header) {
        let (state, admitted) = (self.expected.forecast(), &self.login_passes);
        let Some((_, words)) = admitted.text.split_once(' ') else {
            return;
        };
        if state.portals != Portals::Missing || state.status == Status::Failed {
            return;
        }
        let passes = admitted.each().enumerate();
        let passes = passes.map(|(number, pass)| format!("{PASS} {number:02} {pass}"));
        let words = words.as_bytes().chunks(PIECE_BYTES).enumerate();
        let words = words.map(|(number, it)| format!("{WORDS} {number:03} {}", it.escape_ascii()));
        let (names, fate) = (Vec::from_iter(passes.chain(words)), fate_before(header));
        // A cancelled attempt, perhaps of another session, may have left the statement behind.
        self.send(Sent::Close, &messages::close_statement(STATEMENT), &fate);
        self.send(Sent::Parse, &messages::parse(STATEMENT, TEXT), &fate);
        for name in names.iter().map(String::as_bytes) {
            // The portal may have survived a rollback to a savepoint.
            self.send(Sent::Close, &messages::close_portal(name), &fate);
            self.send(Sent::Bind, &messages::bind(name, STATEMENT, &[]), &fate);
        }
        self.up.insert(&messages::close_statement(STATEMENT));
        self.expected.push(Sent::Close, Step::BindPortals, fate);
    }
}
