//! Matches the server's packets with the queue of expected answers, and reports each complete
//! answer to the session's `lifetime`. A packet that does not fit ends the session.

use gateway_core::limits::{ERROR_LOOK_BYTES, RELAY_BUFFER_BYTES};

use super::expected::{Entry, Sender, Turn};
use super::lifetime::{Input, Own};
use super::scope::Scope;
use super::{Event, Phase, Relay};
use crate::limits::MYSQL_SHORT_ANSWER_BYTES_MAX;
use crate::wire::messages::ServerRefusal;
use crate::wire::packet::{self, Fields, HEADER_BYTES, Header};
use crate::wire::response::{
    LOOK_BYTES, PROGRESS, Response, Taken, Violation, error_code, report_transaction,
};

const UNEXPECTED: Violation = Violation("a packet belongs to no command");

const _: () = assert!(HEADER_BYTES + MYSQL_SHORT_ANSWER_BYTES_MAX < RELAY_BUFFER_BYTES);
const _: () = assert!(HEADER_BYTES + ERROR_LOOK_BYTES < RELAY_BUFFER_BYTES);

impl Relay {
    /// Handles the server's buffered packets.
    pub(super) fn read_server(&mut self) {
        // An early admission, or the release of a kept registration, can overlap with a command.
        // That command's answer waits for the fence's.
        while match self.phase {
            Phase::Relaying => true,
            Phase::Asking(_) => self.expected.is_empty(),
            Phase::Superseded(_) | Phase::Dismissed(_) | Phase::Broken(_) => false,
        } {
            match self.read_server_packet() {
                Ok(true) => {}
                Ok(false) => return,
                Err(violation) => self.phase = Phase::Broken(violation.to_string()),
            }
        }
    }

    /// Handles one packet. Returns `false` if more of it has to arrive first.
    fn read_server_packet(&mut self) -> Result<bool, Violation> {
        let Some(header) = packet::header(self.down.rest()) else {
            return Ok(false);
        };
        if self.is_answer_continued {
            self.forward_to_client(header);
            return Ok(true);
        }
        let Some(end) = self.inspected_bytes(header)? else {
            return Ok(false);
        };
        let payload = self.down.rest().get(HEADER_BYTES..end).unwrap_or_default();
        let error = error_code(payload);
        let is_client_sending = self.is_within_client_packet();
        let awaited = self
            .expected
            .first_mut()
            .and_then(|entry| match entry.turn {
                Turn::Server(response)
                    if entry.sequence == header.sequence && !is_client_sending =>
                {
                    Some((entry, response))
                }
                _ => None,
            });
        let Some((entry, mut response)) = awaited else {
            return self.unexpected(header, error);
        };
        let (before, taken) = (
            response,
            response.take(header, payload, self.options.dialect)?,
        );
        entry.passed(header);
        if let (Taken::Ask, Some(proof)) = (taken, &mut self.proof) {
            proof.note_request(payload);
        }
        entry.turn = match taken {
            Taken::File => Turn::File,
            Taken::Ask => Turn::Authentication,
            _ => Turn::Server(response),
        };
        if let Taken::Next(status) | Taken::Done(Some(status)) = taken {
            entry.results.add(status);
        }
        if let Sender::Gateway(_, value) = &mut entry.sender {
            if matches!(taken, Taken::File | Taken::Ask) {
                return Err(UNEXPECTED);
            }
            if before == Response::Rows && taken == Taken::More {
                *value = Fields(payload).counted().unwrap_or_default().to_vec();
            }
        } else if before == Response::Prepared {
            self.prepared.answered(payload);
            self.tenants.prepared(payload);
        }
        match taken {
            Taken::Done(status) => self.complete(header, Ok(status)),
            Taken::Failed => {
                let refusal = ServerRefusal::read(payload).map(Event::RefusedByServer);
                self.events.extend(refusal);
                self.complete(header, Err(error.unwrap_or_default()));
            }
            _ if self.expected.own().is_some() => self.down.discard(header.total() as u64),
            _ => self.forward_to_client(header),
        }
        Ok(true)
    }

    /// Returns the length of the part of a packet that the relay reads, once that has arrived.
    fn inspected_bytes(&self, header: Header) -> Result<Option<usize>, Violation> {
        let rest = self.down.rest();
        let most = if self.expected.own().is_some() || self.lifetime.holds_answer() {
            if header.payload > MYSQL_SHORT_ANSWER_BYTES_MAX {
                return Err(Violation("the reply to a short command is too long"));
            }
            header.payload
        } else if rest.get(HEADER_BYTES) == Some(&packet::ERR) {
            ERROR_LOOK_BYTES
        } else {
            LOOK_BYTES
        };
        let end = HEADER_BYTES + header.payload.min(most);
        Ok((rest.len() >= end).then_some(end))
    }

    /// Handles a packet that belongs to no expected answer. A server sends an error on its own
    /// before it closes the connection, and the client should see that error. Any other packet
    /// means that the relay has lost track, and that the server may still be working.
    fn unexpected(&mut self, header: Header, error: Option<u16>) -> Result<bool, Violation> {
        let is_uploading = self
            .expected
            .first()
            .is_some_and(|it| it.turn == Turn::File);
        match error {
            Some(PROGRESS) if is_uploading => self.down.pass(header.total() as u64),
            None | Some(PROGRESS) => return Err(UNEXPECTED),
            Some(code) => {
                self.down.pass(header.total() as u64);
                self.phase = Phase::Broken(format!("the server sent the error {code} unasked"));
            }
        }
        Ok(true)
    }

    fn forward_to_client(&mut self, header: Header) {
        self.is_answer_continued = header.is_continued();
        self.down.pass(header.total() as u64);
        // The entry is gone if the continued packet was the answer's last.
        if let Some(entry) = self.expected.first_mut().filter(|it| it.is_clients()) {
            entry.passed(header);
        }
    }

    /// Takes an answer's last packet, with the status flags if it has any, or the error's code.
    fn complete(&mut self, header: Header, outcome: Result<Option<u16>, u16>) {
        let Some(Entry {
            sender, results, ..
        }) = self.expected.complete()
        else {
            return;
        };
        self.write_own_command();
        let forecast = match sender {
            Sender::Client(forecast) => forecast,
            Sender::Gateway(own, value) => {
                self.down.discard(header.total() as u64);
                if let Own::SetScope = own {
                    self.scope = Scope::Set;
                }
                let value = &value;
                return self.handle(Input::OwnAnswered {
                    own,
                    outcome,
                    value,
                });
            }
        };
        self.tenants.answered(outcome.is_ok());
        if !self.expected.has_clients() {
            self.read_lock.answered(outcome.is_ok());
        }
        let succeeded = |status, held| Input::Succeeded {
            forecast,
            results,
            status,
            held,
        };
        match outcome {
            Ok(status) if self.lifetime.holds_answer() => {
                let answer = self.down.rest().get(..header.total());
                let answer = answer.unwrap_or_default().to_vec();
                self.down.discard(header.total() as u64);
                self.handle(succeeded(status, Some(answer)));
            }
            Ok(status) => {
                self.handle(succeeded(status, None));
                if status.is_some() && self.lifetime.hides_transaction() {
                    report_transaction(self.down.rest_mut());
                }
                self.forward_to_client(header);
            }
            Err(code) => {
                self.forward_to_client(header);
                self.handle(Input::Failed {
                    forecast,
                    results,
                    code,
                });
            }
        }
    }
}
