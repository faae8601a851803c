//! The server's side of a relay: walks over message headers and tells the idle count what the
//! server has said. Everything goes to the client as it came, except the answers to messages that
//! the gateway itself has sent. No I/O.

use super::idle::Idle;
use super::messages::{self, HEADER_BYTES, Refused, Severity};
use super::read_only::ReadOnly;
use super::ticket_injection::TicketInjection;
use crate::limits::{ERROR_LOOK_BYTES, RELAY_BUFFER_BYTES};
use crate::net::buffer::Buffer;

/// How much of a command's tag is looked at.
const TAG_LOOK_BYTES: usize = 16;

/// What the server has sent and the client has not got yet.
#[derive(Debug)]
pub(super) struct FromServer {
    pub(super) buffer: Buffer,
    /// The last message was an error.
    said_error: bool,
    /// Refusals of the fence that have not been recorded yet.
    refused: Vec<Refused>,
}

impl FromServer {
    /// Begins with what is still to be told from the login.
    pub(super) fn new(ahead: &[u8]) -> FromServer {
        FromServer {
            buffer: Buffer::holding(ahead, RELAY_BUFFER_BYTES),
            said_error: false,
            refused: Vec::new(),
        }
    }

    /// Whether the server has ended in the middle of a message.
    pub(super) fn is_within_message(&self) -> bool {
        self.buffer.is_passing() || !self.buffer.rest().is_empty()
    }

    /// Whether all that the server has said is with the client.
    pub(super) fn is_silent(&self) -> bool {
        !self.buffer.is_passing() && self.buffer.filled().is_empty()
    }

    /// Whether the last that the server said was an error.
    pub(super) fn said_error(&self) -> bool {
        self.said_error
    }

    /// Refusals of the fence among the server's errors since this was last asked.
    pub(super) fn take_refused(&mut self) -> Vec<Refused> {
        std::mem::take(&mut self.refused)
    }

    /// Walks over what has come in.
    pub(super) fn scan(
        &mut self,
        idle: &mut Idle,
        injection: &mut TicketInjection,
        read_only: &mut ReadOnly,
    ) -> Result<(), messages::BadLength> {
        loop {
            let rest = self.buffer.rest();
            let Some(header) = messages::header(rest)? else {
                return Ok(());
            };
            if injection.is_answer(header.kind) {
                let body_max = if header.kind == b'C' {
                    TAG_LOOK_BYTES
                } else {
                    0
                };
                if header.total > HEADER_BYTES + body_max {
                    return Err(messages::BadLength(header.kind));
                }
                // Taken out at the front only, once what is before it has been sent.
                if !self.buffer.all_sent() || rest.len() < header.total {
                    return Ok(());
                }
                self.buffer.consume(header.total);
                injection.answered();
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
                b'Z' if header.total == HEADER_BYTES => return Err(messages::BadLength(b'Z')),
                b'E' => {
                    let end = header.total.min(HEADER_BYTES + ERROR_LOOK_BYTES);
                    let Some(fields) = rest.get(HEADER_BYTES..end) else {
                        return Ok(());
                    };
                    let refused = Refused::read(fields);
                    if let Some(refusal) = read_only.in_place_of(fields) {
                        // Exchanged at the front only, once what is before it has been sent.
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

#[cfg(test)]
mod tests {
    use super::super::idle::Transaction;
    use super::super::messages::{message, ready};
    use super::*;

    #[test]
    fn answers_are_counted_and_go_through_unchanged_in_any_pieces() {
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
    fn the_answers_to_the_gateways_own_messages_are_taken_out_in_any_pieces() {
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
                    // Each look may find something at the front that the one before has uncovered.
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
