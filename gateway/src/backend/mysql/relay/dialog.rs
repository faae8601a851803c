//! Scans the packets of client and server, and tracks which side of a session sends next. A command
//! goes to the server only when the previous answer is complete, so a session that presents a
//! ticket is idle by construction. Pipelined commands wait in the client's buffer. No I/O.

mod commands;

use super::keeping::Keeping;
use super::loss::Loss;
use super::scope::Scope;
use super::tenants::Tenants;
use super::transaction::{Duty, Transaction};
use crate::backend::mysql::wire::command::{Prepared, Special};
use crate::backend::mysql::wire::messages::{Refused, ServerRefusal};
use crate::backend::mysql::wire::packet::{self, HEADER_BYTES, Header, PAYLOAD_MAX};
use crate::backend::mysql::wire::response::{
    self, Dialect, LOOK_BYTES, Response, Taken, Violation,
};
use crate::limits::{
    ERROR_LOOK_BYTES, MYSQL_SHORT_ANSWER_BYTES_MAX, RELAY_BUFFER_BYTES, STATEMENT_LOOK_BYTES,
};
use crate::net::buffer::Buffer;

/// Whose turn it is in a MySQL session: the client's, the server's or the gateway's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Turn {
    /// The client may send a command.
    Client,
    /// The server is answering a command.
    Server(Response),
    /// The client uploads a file for `LOAD DATA LOCAL`; then the server answers.
    File,
    /// The client sends its next authentication packet.
    Login,
    /// The gateway has to act before the next command runs.
    Gateway(Duty),
}

/// The server's complete answer to a [`Special`] command, held back at the front of the buffer
/// while the gateway updates the session's tickets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Held {
    pub(crate) total: usize,
    /// The packet's sequence number.
    pub(crate) sequence: u8,
    /// The session's status flags after a successful command; `None` if the server returned an
    /// error.
    pub(crate) done: Option<u16>,
}

#[derive(Debug)]
pub(crate) struct Side {
    pub(crate) buffer: Buffer,
    /// Whether the next packet continues the payload of the previous one.
    continued: bool,
}

impl Side {
    fn new(ahead: &[u8]) -> Side {
        Side {
            buffer: Buffer::holding(ahead, RELAY_BUFFER_BYTES),
            continued: false,
        }
    }

    fn pass(&mut self, header: Header) {
        self.continued = header.is_continued();
        self.buffer.pass(header.total() as u64);
    }
}

/// The protocol state and the buffers of a MySQL session, in both directions.
#[derive(Debug)]
pub(crate) struct Dialog {
    pub(crate) from_client: Side,
    pub(crate) from_server: Side,
    pub(crate) dialect: Dialect,
    pub(crate) transaction: Transaction,
    pub(crate) keeping: Keeping,
    pub(crate) loss: Option<Loss>,
    pub(crate) scope: Scope,
    pub(crate) prepared: Prepared,
    pub(crate) tenants: Tenants,
    /// The reason to refuse the command that waits for the gateway, whose task has failed.
    pub(crate) objection: Option<Refused>,
    /// The name of the gateway's own account, to which no client may switch by a change of user.
    pub(crate) own_account: Option<String>,
    /// Whether neither a guard rule nor a ticket stands against XA transactions.
    pub(crate) allows_xa: bool,
    turn: Turn,
    special: Option<Special>,
    /// The tickets of the command in flight, if their admission need not wait for its answer.
    early: Option<String>,
    held: Option<Held>,
    /// The party that acts next, once the answer that the gateway is holding back is released.
    after_held: Turn,
    refused: Option<Refused>,
    /// Bytes of a refused command's packet that remain to be discarded.
    dropping: Option<usize>,
    /// Sequence number of the last discarded packet.
    dropped_at: u8,
    /// Whether the gateway refused the last prepare command, so that the server regards an earlier
    /// statement as the last one prepared.
    last_is_refused: bool,
    /// The fence's refusals that were found among the server's errors and have not been recorded
    /// yet.
    refusals: Vec<ServerRefusal>,
    /// Whether a statement of this session has timed out waiting for a database lock.
    gave_up: bool,
    /// Number of answers that the server has completed in this session.
    answers: u64,
}

impl Dialog {
    /// Creates the session's protocol state from the bytes that client and server have already sent
    /// after the login.
    pub(crate) fn new(dialect: Dialect, client_ahead: &[u8], server_ahead: &[u8]) -> Dialog {
        Dialog {
            from_client: Side::new(client_ahead),
            from_server: Side::new(server_ahead),
            dialect,
            own_account: None,
            allows_xa: false,
            turn: Turn::Client,
            special: None,
            early: None,
            held: None,
            after_held: Turn::Client,
            refused: None,
            dropping: None,
            dropped_at: 0,
            last_is_refused: false,
            refusals: Vec::new(),
            gave_up: false,
            answers: 0,
            transaction: Transaction::default(),
            keeping: Keeping::default(),
            prepared: Prepared::default(),
            tenants: Tenants::default(),
            objection: None,
            loss: None,
            scope: Scope::default(),
        }
    }

    /// Scans the buffered input of both client and server.
    pub(crate) fn scan(&mut self) -> Result<(), Violation> {
        // A completed answer lets the next command through, so scan again until the party that acts
        // next stays the same.
        loop {
            self.scan_server()?;
            let turn = self.turn;
            self.scan_client();
            if turn == self.turn {
                return Ok(());
            }
        }
    }

    /// Whether the gateway must act on this session, now or once the bytes already scanned have
    /// been forwarded.
    pub(crate) fn has_business(&self) -> bool {
        let answers = self.held.is_some() || self.refused.is_some() || self.early.is_some();
        answers
            || !self.refusals.is_empty()
            || self.gave_up
            || matches!(self.turn, Turn::Gateway(_))
    }

    /// Returns the gateway's next task once all earlier commands and answers have been written.
    /// The caller must perform the task before it scans again.
    pub(crate) fn take_duty(&mut self) -> Option<Duty> {
        let all_sent = self.from_server.buffer.all_sent() && self.from_client.buffer.all_sent();
        match self.turn {
            Turn::Gateway(duty) if all_sent => {
                self.turn = Turn::Client;
                Some(duty)
            }
            _ => None,
        }
    }

    /// Gives the gateway a task. The server must not be answering a command.
    pub(crate) fn interpose(&mut self, duty: Duty) {
        self.turn = Turn::Gateway(duty);
    }

    /// Returns tickets that can be admitted while the server answers their command, once that
    /// command has been written.
    pub(crate) fn take_early(&mut self) -> Option<String> {
        self.early.take_if(|_| self.from_client.buffer.all_sent())
    }

    /// Performs [`Duty::DeferBegin`]: removes the waiting `BEGIN`, and returns its answer.
    pub(crate) fn defer_begin(&mut self) -> Vec<u8> {
        let buffer = &mut self.from_client.buffer;
        buffer.consume(packet::header(buffer.filled()).map_or(0, Header::total));
        self.transaction.begun();
        packet::ok(1, self.keeping.defer_begin())
    }

    /// Performs [`Duty::AnswerRepeated`]: removes the waiting command, and supplies the answer that
    /// the server would give. The tickets are then admitted as usual.
    pub(crate) fn answer_repeated(&mut self, status: u16) {
        let (up, down) = (&mut self.from_client.buffer, &mut self.from_server.buffer);
        up.consume(packet::header(up.filled()).map_or(0, Header::total));
        // An unsolicited packet is the server's reason for closing, and serves as the answer.
        if down.filled().is_empty() && !down.is_passing() {
            down.push(&packet::ok(1, status));
        }
        self.turn = Turn::Server(Response::Result);
    }

    /// Whether a statement has timed out waiting for a database lock since the last call.
    pub(crate) fn take_gave_up(&mut self) -> bool {
        std::mem::take(&mut self.gave_up)
    }

    /// Returns the number of completed answers, which identifies the answer in flight.
    pub(crate) fn answers(&self) -> u64 {
        self.answers
    }

    /// Returns the fence's refusals found among the server's errors since the last call.
    pub(crate) fn take_refusals(&mut self) -> Vec<ServerRefusal> {
        std::mem::take(&mut self.refusals)
    }

    /// Returns the answer that the gateway is holding back, once all earlier bytes have been
    /// written to the client.
    pub(crate) fn held(&self) -> Option<(Held, &Special)> {
        let held = self.held.filter(|_| self.from_server.buffer.all_sent())?;
        Some((held, self.special.as_ref()?))
    }

    /// Forwards the answer that was held back.
    pub(crate) fn forward_held(&mut self) {
        if let Some(held) = self.take_held() {
            self.from_server.buffer.pass(held.total as u64);
        }
    }

    /// Discards the answer that was held back, so that the caller can write another.
    pub(crate) fn discard_held(&mut self) {
        if let Some(held) = self.take_held() {
            self.from_server.buffer.consume(held.total);
        }
    }

    fn take_held(&mut self) -> Option<Held> {
        let held = self.held.take()?;
        self.special = None;
        self.turn = self.after_held;
        Some(held)
    }

    /// Returns a refused command that the gateway must now answer, with the answer's sequence
    /// number.
    pub(crate) fn refused(&mut self) -> Option<(Refused, u8)> {
        if self.dropping.is_some() || !self.from_server.buffer.filled().is_empty() {
            return None;
        }
        let refused = self.refused.take()?;
        Some((refused, self.dropped_at.wrapping_add(1)))
    }

    /// Whether the server has yet to complete its answer to a command.
    pub(crate) fn is_answering(&self) -> bool {
        self.turn != Turn::Client
    }

    /// Whether nothing is in flight, and no transaction is open.
    pub(crate) fn is_at_rest(&self) -> bool {
        self.turn == Turn::Client && !self.transaction.is_open() && !self.is_within_client_packet()
    }

    /// Whether the client is in the middle of sending a command, a file or its login.
    pub(crate) fn is_within_client_packet(&self) -> bool {
        let unfinished = self.from_client.buffer.is_passing() || self.from_client.continued;
        let begun = !self.from_client.buffer.filled().is_empty() && self.turn == Turn::Client;
        unfinished || begun || matches!(self.turn, Turn::File | Turn::Login)
    }

    fn scan_client(&mut self) {
        loop {
            if self.dropping.is_some() && !self.drop_on() {
                return;
            }
            if self.refused.is_some() {
                return;
            }
            if matches!(self.turn, Turn::Server(_) | Turn::Gateway(_))
                && !self.from_client.continued
            {
                return;
            }
            let Some(header) = packet::header(self.from_client.buffer.rest()) else {
                return;
            };
            if self.from_client.continued {
                self.from_client.pass(header);
                continue;
            }
            match self.turn {
                Turn::Client => {
                    if !self.command(header) {
                        return;
                    }
                }
                Turn::File => {
                    // An empty packet ends the client's file upload, unless it continues a packet
                    // of maximum size.
                    self.from_client.pass(header);
                    if header.payload == 0 {
                        self.turn = Turn::Server(Response::Result);
                    }
                }
                Turn::Login => {
                    self.from_client.pass(header);
                    self.turn = Turn::Server(Response::Login);
                }
                Turn::Server(_) | Turn::Gateway(_) => return,
            }
        }
    }

    fn scan_server(&mut self) -> Result<(), Violation> {
        while self.held.is_none() {
            let rest = self.from_server.buffer.rest();
            let Some(header) = packet::header(rest) else {
                return Ok(());
            };
            if self.from_server.continued {
                self.from_server.pass(header);
                continue;
            }
            let look = header.payload.min(LOOK_BYTES);
            let Some(payload) = rest.get(HEADER_BYTES..HEADER_BYTES + look) else {
                return Ok(());
            };
            let mut response = match self.turn {
                Turn::Server(response) => response,
                Turn::Login => Response::Login,
                // An unsolicited packet from the server can only be its reason for closing the
                // connection.
                Turn::Client | Turn::File | Turn::Gateway(_) => {
                    self.from_server.pass(header);
                    continue;
                }
            };
            if response == Response::Prepared {
                self.prepared.answered(payload);
                self.tenants.prepared(payload);
            }
            let taken = response.take(header, payload, self.dialect)?;
            if taken == Taken::Failed && ServerRefusal::is_one(payload) {
                let end = HEADER_BYTES + header.payload.min(ERROR_LOOK_BYTES);
                let Some(whole) = rest.get(HEADER_BYTES..end) else {
                    return Ok(());
                };
                self.refusals.extend(ServerRefusal::read(whole));
            }
            let done = match taken {
                Taken::Done(status) => Some(status),
                _ => None,
            };
            let over = done.is_some() || taken == Taken::Failed;
            self.gave_up |= taken == Taken::Failed && is_error_of(payload, &LOCK_TIMEOUTS);
            let may_roll_back = is_error_of(payload, &ROLLBACKS);
            self.answers += u64::from(over);
            if over && self.special.is_some() {
                if header.payload > MYSQL_SHORT_ANSWER_BYTES_MAX {
                    return Err(Violation("the reply to a short command is too long"));
                }
                if rest.len() < header.total() {
                    return Ok(());
                }
                self.held = Some(Held {
                    total: header.total(),
                    sequence: header.sequence,
                    done: done.map(Option::unwrap_or_default),
                });
                self.after_held = self.next_turn(taken, may_roll_back);
                return Ok(());
            }
            self.turn = match taken {
                _ if over => self.next_turn(taken, may_roll_back),
                Taken::File => Turn::File,
                Taken::Ask => Turn::Login,
                _ => Turn::Server(response),
            };
            if matches!(taken, Taken::Done(Some(_))) && self.hides_transaction() {
                response::report_transaction(self.from_server.buffer.rest_mut());
            }
            self.from_server.pass(header);
        }
        Ok(())
    }

    /// Whether the client has a transaction to end, of which the server may not know.
    fn hides_transaction(&self) -> bool {
        let awaits_rollback = |loss: &Loss| loss.awaits_rollback(&self.transaction);
        self.transaction.is_unreported() || self.loss.as_ref().is_some_and(awaits_rollback)
    }

    /// Records the last packet of an answer, and returns the party that acts next.
    fn next_turn(&mut self, last: Taken, may_roll_back: bool) -> Turn {
        self.tenants.answered(last != Taken::Failed);
        self.keeping.is_status_outdated |= last == Taken::Failed;
        let duty = match last {
            Taken::Done(Some(status)) => {
                self.keeping.succeeded(status);
                if self.transaction.rolls_back_to_savepoint() {
                    self.loss.take_if(|loss| loss.ends_at_savepoint());
                }
                if let Some(loss) = &mut self.loss
                    && status & response::IN_TRANSACTION != 0
                {
                    loss.begun();
                }
                self.transaction.succeeded(status).then_some(Duty::Release)
            }
            Taken::Failed => self
                .transaction
                .failed(may_roll_back)
                .then_some(Duty::AskStatus),
            _ => None,
        };
        duty.map_or(Turn::Client, Turn::Gateway)
    }
}

/// The errors that report a lock wait timeout, or a failed NOWAIT in MySQL.
const LOCK_TIMEOUTS: [u16; 2] = [1205, 3572];

/// The errors with which InnoDB may roll back the whole transaction: a changed row, a failed
/// commit, a lock wait timeout, a full lock table, a deadlock.
const ROLLBACKS: [u16; 5] = [1020, 1180, 1205, 1206, 1213];

fn is_error_of(payload: &[u8], codes: &[u16]) -> bool {
    let code = payload.get(1..).and_then(|rest| rest.first_chunk());
    code.is_some_and(|code| codes.contains(&u16::from_le_bytes(*code)))
}

const _: () = assert!(HEADER_BYTES + STATEMENT_LOOK_BYTES < RELAY_BUFFER_BYTES);
const _: () = assert!(HEADER_BYTES + MYSQL_SHORT_ANSWER_BYTES_MAX < RELAY_BUFFER_BYTES);
const _: () = assert!(MYSQL_SHORT_ANSWER_BYTES_MAX < PAYLOAD_MAX);

#[cfg(test)]
mod tests;
