//! The server's side of a relay: scans message headers and reports them to the code that tracks
//! whether the session is idle. All messages reach the client unchanged, except the answers to the
//! gateway's own messages. No I/O.

use super::announcement;
use super::idle::Idle;
use super::read_only::ReadOnly;
use super::ticket_injection::TicketInjection;
use crate::backend::postgres::wire::messages::{self, HEADER_BYTES, Refused, Severity};
use crate::limits::{ERROR_LOOK_BYTES, RELAY_BUFFER_BYTES};
use crate::net::buffer::Buffer;

/// The number of bytes that the gateway inspects at the start of a command tag.
const TAG_LOOK_BYTES: usize = 16;

/// Length of an announcement's RowDescription: the number of columns, a name, and its type.
const ANNOUNCEMENT_BYTES: usize = HEADER_BYTES + 2 + announcement::COLUMN.len() + 1 + 18;

/// Output of the server after which the session cannot continue.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Unexpected {
    #[error(transparent)]
    Length(#[from] messages::BadLength),
    #[error(
        "the server refused a BEGIN that the gateway had already answered as successful, so the \
         session cannot continue"
    )]
    NoTransaction,
}

impl Unexpected {
    pub(super) fn caused(&self, error: &std::io::Error) -> bool {
        error.get_ref().and_then(|it| it.downcast_ref()) == Some(self)
    }
}

/// Bytes received from the server and not yet sent to the client.
#[derive(Debug)]
pub(crate) struct FromServer {
    pub(crate) buffer: Buffer,
    /// Whether the server's last message was an error.
    said_error: bool,
    /// Whether the server has sent a fatal error, after which it closes the connection.
    said_fatal: bool,
    /// Refusals of the fence that have not been recorded yet.
    refused: Vec<Refused>,
}

impl FromServer {
    /// Creates the scanner with the bytes that the server has already sent after the login.
    pub(crate) fn new(ahead: &[u8]) -> FromServer {
        FromServer {
            buffer: Buffer::holding(ahead, RELAY_BUFFER_BYTES),
            said_error: false,
            said_fatal: false,
            refused: Vec::new(),
        }
    }

    /// Whether the server's output so far ends in the middle of a message.
    pub(crate) fn is_within_message(&self) -> bool {
        self.buffer.is_passing() || !self.buffer.rest().is_empty()
    }

    /// Whether all of the server's output has been sent to the client.
    pub(crate) fn is_silent(&self) -> bool {
        !self.buffer.is_passing() && self.buffer.filled().is_empty()
    }

    /// Whether the server's last message was an error.
    pub(crate) fn said_error(&self) -> bool {
        self.said_error
    }

    /// Whether the server has sent a fatal error. The gateway must not add another: libpq returns a
    /// result for each, and a driver that expects one result then reports neither error.
    pub(crate) fn said_fatal(&self) -> bool {
        self.said_fatal
    }

    /// Records that the server sent a fatal error while the gateway awaited the reply to a message
    /// of its own. Those replies bypass the scan that normally detects fatal errors.
    pub(crate) fn note_fatal(&mut self) {
        self.said_fatal = true;
    }

    /// Returns the fence's refusals found among the server's errors since the last call.
    pub(crate) fn take_refused(&mut self) -> Vec<Refused> {
        std::mem::take(&mut self.refused)
    }

    /// Scans the bytes buffered from the server.
    pub(crate) fn scan(
        &mut self,
        idle: &mut Idle,
        injection: &mut TicketInjection,
        read_only: &mut ReadOnly,
    ) -> Result<(), Unexpected> {
        loop {
            let rest = self.buffer.rest();
            let Some(header) = messages::header(rest)? else {
                return Ok(());
            };
            // Notices, notifications, changed settings and fatal errors always reach the client.
            if idle.has_hidden_units() && !b"NAS".contains(&header.kind) {
                if header.total > RELAY_BUFFER_BYTES {
                    return Err(messages::BadLength(header.kind).into());
                }
                let body = rest.get(HEADER_BYTES..header.total);
                let Some(body) = body.filter(|_| self.buffer.all_sent()) else {
                    return Ok(());
                };
                let state = body.first().copied().unwrap_or_default();
                if header.kind == b'Z' && !idle.end_hidden_unit(state) {
                    return Err(Unexpected::NoTransaction);
                }
                if header.kind != b'E' || !messages::is_fatal(body) {
                    self.buffer.consume(header.total);
                    continue;
                }
            }
            if header.kind == b'T' && injection.awaits_announcement() {
                let Some(description) = rest.get(..header.total.min(ANNOUNCEMENT_BYTES)) else {
                    return Ok(());
                };
                if header.total == ANNOUNCEMENT_BYTES && describes_announcement(description) {
                    if !self.buffer.all_sent() {
                        return Ok(());
                    }
                    self.buffer.consume(header.total);
                    injection.announced();
                    continue;
                }
            }
            let is_injected = injection.is_answer(header.kind);
            if is_injected || idle.is_own_answer(header.kind) {
                let body_max = if header.kind == b'C' {
                    TAG_LOOK_BYTES
                } else {
                    0
                };
                if header.total > HEADER_BYTES + body_max {
                    return Err(messages::BadLength(header.kind).into());
                }
                // A server message can be removed only at the front of the buffer, once all earlier
                // bytes are sent.
                if !self.buffer.all_sent() || rest.len() < header.total {
                    return Ok(());
                }
                self.buffer.consume(header.total);
                match is_injected {
                    true => injection.answered(),
                    false => idle.heard(header.kind),
                }
                continue;
            }
            if header.kind == b'C' {
                let end = header.total.min(HEADER_BYTES + TAG_LOOK_BYTES);
                match rest.get(HEADER_BYTES..end) {
                    Some(tag) => injection.done(tag),
                    None => return Ok(()),
                }
            }
            if read_only.is_on() && header.kind == b'S' {
                match rest.get(HEADER_BYTES..header.total.min(RELAY_BUFFER_BYTES)) {
                    Some(body) => read_only.reported(body),
                    None => return Ok(()),
                }
            }
            match header.kind {
                b'Z' if header.total == HEADER_BYTES => {
                    return Err(messages::BadLength(b'Z').into());
                }
                b'E' => {
                    let end = header.total.min(HEADER_BYTES + ERROR_LOOK_BYTES);
                    let Some(fields) = rest.get(HEADER_BYTES..end) else {
                        return Ok(());
                    };
                    self.said_fatal |= messages::is_fatal(fields);
                    let refused = Refused::read(fields);
                    if let Some(refusal) = read_only.in_place_of(fields) {
                        // A server message can be replaced only at the front of the buffer, once
                        // all earlier bytes are sent.
                        if !self.buffer.all_sent()
                            || rest.len() < header.total.min(RELAY_BUFFER_BYTES)
                        {
                            return Ok(());
                        }
                        let refusal = messages::refusal(Severity::Error, refusal);
                        if self.buffer.exchange(header.total, &refusal) {
                            continue;
                        }
                    }
                    self.refused.extend(refused);
                    injection.failed();
                    idle.failed();
                }
                b'Z' => match rest.get(HEADER_BYTES) {
                    Some(&state) => {
                        idle.ready(state);
                        injection.ready(idle.transaction());
                    }
                    None => return Ok(()),
                },
                b'G' => idle.copy_begins(),
                kind => idle.heard(kind),
            }
            self.said_error = header.kind == b'E';
            self.buffer.pass(header.total as u64);
        }
    }
}

fn describes_announcement(description: &[u8]) -> bool {
    let name = description.get(HEADER_BYTES + 2..).unwrap_or_default();
    name.starts_with(announcement::COLUMN.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backend::postgres::relay::idle::Transaction;
    use crate::backend::postgres::wire::messages::{message, ready};

    #[test]
    fn answers_pass_unchanged_in_any_chunk_size() {
        let mut bytes = message(b'T', &[1; 50_000]);
        bytes.extend(ready());
        bytes.extend(message(b'E', b"x"));
        for step in [1, 4, 6, 1000, bytes.len()] {
            let (mut from_server, mut idle) = (FromServer::new(b""), Idle::default());
            idle.sent(b'Q');
            let mut out = Vec::new();
            for mut chunk in bytes.chunks(step) {
                while !chunk.is_empty() {
                    let taken = from_server.buffer.push(chunk);
                    chunk = &chunk[taken..];
                    from_server
                        .scan(
                            &mut idle,
                            &mut TicketInjection::default(),
                            &mut ReadOnly::default(),
                        )
                        .unwrap();
                    out.extend_from_slice(from_server.buffer.cleared());
                    from_server.buffer.sent(from_server.buffer.cleared().len());
                }
            }
            assert!(out == bytes && idle.is_idle() && from_server.said_error());
            assert!(!from_server.is_within_message());
        }
    }

    #[test]
    fn answers_to_injected_messages_are_removed() {
        let answers = b"3132323".iter().flat_map(|kind| message(*kind, b""));
        let answers: Vec<u8> = answers.collect();
        let before = message(b'A', &[5; 40]);
        let own = [
            message(b'D', &[1; 50_000]),
            message(b'C', b"COMMIT\0"),
            ready(),
        ]
        .concat();
        let bytes = [&before[..], &answers, &own].concat();
        for step in [1, 4, 6, 1000, bytes.len()] {
            let (mut from_server, mut idle) = (FromServer::new(b""), Idle::default());
            let mut injection = TicketInjection::default();
            injection.carry("{a} 1:ff");
            injection.put_in_front(Transaction::None, b'Q');
            idle.sent(b'Q');
            let mut out = Vec::new();
            for mut chunk in bytes.chunks(step) {
                while !chunk.is_empty() {
                    let taken = from_server.buffer.push(chunk);
                    chunk = &chunk[taken..];
                    // Scan repeatedly, because each pass may bring another answer to the gateway's
                    // own messages to the front of the buffer.
                    for _ in 0..8 {
                        let read_only = &mut ReadOnly::default();
                        from_server
                            .scan(&mut idle, &mut injection, read_only)
                            .unwrap();
                        out.extend_from_slice(from_server.buffer.cleared());
                        from_server.buffer.sent(from_server.buffer.cleared().len());
                    }
                }
            }
            assert!(out == [&before[..], &own].concat(), "in steps of {step}");
            assert!(idle.is_idle() && injection.is_due(&idle));
        }
    }
}
