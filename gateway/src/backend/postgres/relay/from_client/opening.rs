//! Recognises the messages with which a holder opens a transaction: a plain `BEGIN`, and a unit
//! that only presents tickets. `relay::opening` explains their use. No I/O.

use super::inspection::look;
use super::{FromClient, Reset, Stop};
use crate::backend::postgres::relay::idle::{Idle, Transaction};
use crate::backend::postgres::relay::local_tickets::Presentation;
use crate::backend::postgres::relay::prepared::Prepared;
use crate::backend::postgres::wire::messages::{self, HEADER_BYTES, Header, message};
use crate::backend::postgres::wire::statement::{self, control};
use crate::limits::OPENING_BYTES_MAX;

/// The query that the Go client sends with its tickets, to look up the outcome of a broken commit.
const IDENTIFY: &[u8] =
    b"SELECT pg_current_xact_id()::text, extract(epoch from pg_postmaster_start_time())::text";

/// A client's messages that do nothing but begin a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Begin {
    text: String,
    /// The number of the client's bytes.
    total: usize,
    /// The client's messages as a complete unit.
    pub(crate) unit: Vec<u8>,
    /// The answer that the server would give to the client's messages.
    pub(crate) answer: Vec<u8>,
}

/// The content of the unit that begins with a presentation.
pub(crate) enum Unit {
    /// The unit has no effect that a rollback would not undo. Contains the headers of the messages
    /// behind the presentation.
    OnlyPresents(Vec<Header>),
    /// The rest of the unit has not arrived, and the client cannot expect an answer yet.
    Incomplete,
    Other,
}

impl FromClient {
    /// Makes the scan stop at each plain `BEGIN` from now on.
    pub(crate) fn expect_tickets(&mut self) {
        self.expects_tickets = true;
    }

    /// Returns the `BEGIN` that is next in the buffer, unless other work is already pipelined
    /// behind it, which would have to wait for the server's answer.
    pub(super) fn find_begin(&self, idle: &Idle) -> Option<Begin> {
        let is_at_rest = idle.is_idle() && idle.transaction() == Transaction::None;
        if !self.expects_tickets || !is_at_rest || self.reset != Reset::None {
            return None;
        }
        let begin = read_begin(self.buffer.rest())?;
        let rest = self.buffer.rest().get(begin.total..)?;
        let presents = |next| look(next, rest, &self.prepared, "", true).may_present();
        let next = messages::header(rest).ok()?;
        next.is_none_or(presents).then_some(begin)
    }

    /// Removes the messages of [`Stop::Begin`], and resumes the scan.
    pub(crate) fn take_begin(&mut self, begin: Begin) {
        if begin.unit.starts_with(b"P") {
            let control = control::Control::of(begin.text.as_bytes());
            self.prepared.parsed(b"", control);
        }
        self.take_out(begin.total);
        self.only_begin = Some(begin.text);
    }

    /// Returns the SQL that would undo this presentation, if no other work is in its transaction.
    pub(crate) fn undoing(&self, message: &Presentation, idle: &Idle) -> Option<String> {
        let ([presented], true) = (message.tickets.as_slice(), idle.is_idle()) else {
            return None;
        };
        let (before, _) = message.text().split_at_checked(presented.statement.start)?;
        let (last, _) = control::kinds(message.text()).last()?;
        match idle.transaction() {
            _ if last != presented.statement.start || !presented.is_local => None,
            Transaction::Open if presented.is_first => {
                Some(format!("ROLLBACK; {}", self.only_begin.as_ref()?))
            }
            Transaction::None => control::plain_begin(before).map(|_| "ROLLBACK".to_owned()),
            _ => None,
        }
    }

    /// Inspects the unit that begins with the presentation at which the scan has stopped.
    pub(crate) fn unit_of_presentation(&self) -> Unit {
        let (mut rest, mut headers, mut length) = (self.buffer.rest(), Vec::new(), 0);
        let mut previous = None;
        loop {
            let header = match messages::header(rest) {
                Ok(Some(header)) if length + header.total <= OPENING_BYTES_MAX => header,
                Ok(None) => return Unit::Incomplete,
                _ => return Unit::Other,
            };
            let Some(body) = take(&mut rest, header.kind) else {
                return Unit::Incomplete;
            };
            length += header.total;
            headers.extend(previous.and(Some(header)));
            match (previous.replace(header.kind), header.kind, body) {
                (None, b'Q', _) | (Some(b'E'), b'S', _) => return Unit::OnlyPresents(headers),
                // The transaction is new, so it has only the portals that this unit binds.
                (None, b'B', _) | (Some(b'P'), b'B', [0, 0, ..]) => {}
                (Some(b'B'), b'D', [b'P', ..]) | (Some(b'B' | b'D'), b'E', _) => {}
                (Some(b'E'), b'P', [0, text @ .., 0, 0, 0])
                    if statement::shows(text, statement::SETTING) || text == IDENTIFY => {}
                _ => return Unit::Other,
            }
        }
    }

    /// Puts the bytes of a forwarded unit back, and stops the scan at its presentation again.
    /// Returns `false` if newer input has taken their room.
    pub(crate) fn put_back(&mut self, message: &Presentation, unit: &[u8]) -> bool {
        if let Some(statement) = &message.statement {
            let prepared = Prepared::LocalTickets(statement.clone());
            self.prepared.insert(&statement.name, prepared);
        }
        self.stop = Some(Stop::Present(message.clone()));
        self.buffer.exchange(0, unit)
    }
}

/// Reads a plain `BEGIN`, as a Query or as the unnamed statement of the extended protocol.
fn read_begin(bytes: &[u8]) -> Option<Begin> {
    let bytes = bytes.get(..OPENING_BYTES_MAX).unwrap_or(bytes);
    let (mut rest, mut answer) = (bytes, Vec::new());
    let (text, is_complete) = match take(&mut rest, b'Q') {
        Some(query) => (query.strip_suffix(b"\0")?, true),
        None => {
            let parse = take(&mut rest, b'P')?;
            let text = parse.strip_prefix(b"\0")?.strip_suffix(&[0; 3])?;
            // The Bind has no names and no parameters, and at most one format for results.
            let formats = take(&mut rest, b'B')?.strip_prefix(&[0; 6])?;
            let described = take(&mut rest, b'D');
            let is_plain = matches!(formats, [0, 0] | [0, 1, 0, 0 | 1])
                && matches!(described, None | Some(b"P\0"))
                && matches!(take(&mut rest, b'E')?, [0, _, _, _, _]);
            let kinds = b"12".iter().chain(described.and(Some(&b'n')));
            answer.extend(kinds.flat_map(|kind| message(*kind, b"")));
            (is_plain.then_some(text)?, take(&mut rest, b'S').is_some())
        }
    };
    let tag = control::plain_begin(text)?;
    answer.extend(message(b'C', &[tag.as_bytes(), b"\0"].concat()));
    let total = bytes.len() - rest.len();
    let mut unit = bytes.get(..total)?.to_vec();
    match is_complete {
        true => answer.extend(message(b'Z', b"T")),
        false => unit.extend(message(b'S', b"")),
    }
    Some(Begin {
        text: String::from_utf8_lossy(text).into_owned(),
        total,
        unit,
        answer,
    })
}

/// Splits off the first message if it is complete and of this type, and returns its body.
fn take<'a>(bytes: &mut &'a [u8], kind: u8) -> Option<&'a [u8]> {
    let header = messages::header(bytes).ok()?.filter(|it| it.kind == kind)?;
    let (first, rest) = bytes.split_at_checked(header.total)?;
    *bytes = rest;
    first.get(HEADER_BYTES..)
}
