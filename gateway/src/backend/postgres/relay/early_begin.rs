//! Answers a holder's plain `BEGIN` without waiting for the server, so that the presentation of the
//! ticket shares its round trip.
//!
//! The client's work still waits for the server's own answer, and so never runs outside the
//! transaction. If the server refuses the `BEGIN` after all, the session ends.

use super::expected::Sent;
use super::inspection::Message;
use super::transaction::{Status, Step};
use super::{Relay, ServerError};
use crate::backend::postgres::wire::messages::frontend::{
    BIND, DESCRIBE, EXECUTE, PARSE, QUERY, SYNC,
};
use crate::backend::postgres::wire::messages::{self, HEADER_BYTES, backend};
use crate::backend::postgres::wire::statement::control::{self, Kind};
use crate::limits::{EARLY_BEGIN_BYTES_MAX, STATEMENT_LOOK_BYTES};

impl Relay {
    /// Forwards and answers the unit that starts with this message, if it is only a plain `BEGIN`.
    /// Returns whether it was.
    pub(super) fn begin_early(&mut self, message: &Message) -> bool {
        let begins = || match message {
            Message::Parse { meaning, .. } => meaning.step() == Step::Run(Kind::Begin),
            message => message.runs(|kind| kind == Kind::Begin),
        };
        let is_possible = self.is_holder
            && self.is_idle()
            && self.expected.transaction().status == Status::Outside
            && self.read_only.is_none()
            && self.server_error == ServerError::None
            && self.down.is_between_messages();
        let mut rest = self.up.rest();
        let answer = (is_possible && begins()).then(|| take_begin(&mut rest));
        // Pipelined work would have to wait for the server's answer, which costs a round trip.
        let Some(answer) = answer
            .flatten()
            .filter(|_| rest.is_empty() || self.presents(rest))
        else {
            return false;
        };
        let behind = rest.len();
        while self.up.rest().len() > behind
            && let Ok(Some(header)) = messages::header(self.up.rest())
        {
            match self.look_at(header, self.up.rest(), header.total) {
                Ok((message, _)) if header.kind != SYNC => self.forward(header, message),
                _ => {
                    self.up.pass(header.total as u64);
                    self.expect(Sent::Sync, Step::Nothing);
                }
            }
        }
        self.expected.set_aside();
        self.down.insert(&answer);
        true
    }

    /// Whether the message at the start of `bytes` may present tickets.
    fn presents(&self, bytes: &[u8]) -> bool {
        let Ok(Some(header)) = messages::header(bytes) else {
            return false;
        };
        let next = self.look_at(header, bytes, STATEMENT_LOOK_BYTES);
        next.is_ok_and(|(message, _)| message.may_present())
    }
}

/// Splits off a unit that is a plain `BEGIN`, as a Query or as the unnamed statement. Returns the
/// answer that the server would give.
fn take_begin(rest: &mut &[u8]) -> Option<Vec<u8>> {
    let mut answer = Vec::new();
    let text = match take(rest, QUERY) {
        Some(query) => query.strip_suffix(b"\0")?,
        None => {
            let text = take(rest, PARSE)?
                .strip_prefix(b"\0")?
                .strip_suffix(&[0; 3])?;
            // The Bind has no names and no parameters, and at most one format for results.
            let formats = take(rest, BIND)?.strip_prefix(&[0; 6])?;
            let described = take(rest, DESCRIBE);
            let is_plain = matches!(formats, [0, 0] | [0, 1, 0, 0 | 1])
                && matches!(described, None | Some(b"P\0"))
                && matches!(take(rest, EXECUTE)?, [0, _, _, _, _])
                && take(rest, SYNC)?.is_empty();
            let kinds = [backend::PARSE_COMPLETE, backend::BIND_COMPLETE].into_iter();
            let kinds = kinds.chain(described.and(Some(backend::NO_DATA)));
            answer.extend(kinds.flat_map(|kind| messages::message(kind, b"")));
            is_plain.then_some(text)?
        }
    };
    answer.extend(messages::command_complete(control::plain_begin(text)?));
    answer.extend(messages::message(backend::READY_FOR_QUERY, b"T"));
    Some(answer)
}

/// Splits off the first message if it is complete, short and of this type, and returns its body.
fn take<'a>(bytes: &mut &'a [u8], kind: u8) -> Option<&'a [u8]> {
    let header = messages::header(bytes).ok()?;
    let header = header.filter(|it| it.kind == kind && it.total <= EARLY_BEGIN_BYTES_MAX)?;
    let (first, rest) = bytes.split_at_checked(header.total)?;
    *bytes = rest;
    first.get(HEADER_BYTES..)
}
