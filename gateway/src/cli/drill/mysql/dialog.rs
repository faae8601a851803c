//! Follows one MariaDB or MySQL connection, and enters its writes in a [`Ledger`]. No I/O.
//!
//! The server has no command tags, but it counts the writing statements of a session, including
//! those inside functions and procedures. So the drill reads these counters, with a query called
//! the *probe*, before and after each statement that may hide a write. A probe overwrites the
//! session's warnings and row counts. The second probe is therefore postponed until the client
//! sends a command that does not read those.

use std::collections::HashMap;
use std::mem::take;
use std::sync::Arc;

use gateway_mysql::wire::attributes::text_behind;
use gateway_mysql::wire::command::{
    BULK_EXECUTE, CLOSE, Command, EXECUTE, LAST_PREPARED, Look, PREPARE, QUERY, QUIT, Special,
};
use gateway_mysql::wire::packet::{Fields, HEADER_BYTES, Header, OK};
use gateway_mysql::wire::response::{
    AUTOCOMMIT, Dialect, IN_TRANSACTION, NO_BACKSLASH_ESCAPES, Response, error_code,
};
use gateway_mysql::wire::statement::Effect;

use super::request::{Request, Statement};
use crate::cli::drill::ledger::{Answer, LOGIN, Ledger, Lock, Period};
use crate::cli::drill::prefixes::Upload;
use crate::cli::drill::tap::Candidate;

pub(super) const PROBE: &str = "show session status where variable_name regexp \
    '^Com_(insert|update|delete|replace|load|truncate|create|alter|drop|rename|grant|revoke)'";

/// The counter in the last row of the probe's answer.
const LAST_COUNTER: &[u8] = b"Com_update_multi";

const SEND_LONG_DATA: u8 = 0x18;
/// The name under which a refused ticket is listed.
const TICKET: &str = "a ticket";

/// The most commands that may postpone a probe.
const POSTPONED_MAX: usize = 64;
/// The errors with which the server may roll back a whole transaction: a changed record, a lock
/// wait timeout, and a deadlock.
const ROLLS_BACK: [u16; 3] = [1020, 1205, 1213];
/// The errors of a connection that was killed.
const KILLED: [u16; 2] = [1927, 4031];

pub(super) struct Dialog {
    pub(super) ledger: Ledger,
    lock: Arc<Lock>,
    dialect: Dialect,
    prepared: HashMap<[u8; 4], Vec<Statement>>,
    /// The parameters that were sent ahead of a prepared statement's next execution.
    long_data: HashMap<[u8; 4], Upload>,
    status: u16,
    /// Whether a statement has begun the transaction. The status flags cannot tell, because the
    /// gateway reports an open transaction as soon as a ticket is presented.
    has_begun: bool,
    /// Whether `LOCK TABLES` has extended the transaction's tickets.
    locks_tables: bool,
    /// The commands that have presented the transaction's tickets.
    presentations: Vec<Vec<u8>>,
    /// The sum of the counters at the latest probe.
    writes: Option<u64>,
    /// A command whose probe is postponed, followed by all commands that were answered since.
    postponed: Vec<(Request, Outcome)>,
}

/// The server's answer to a command.
#[derive(Default)]
pub(super) struct Outcome {
    pub(super) first_packet: Vec<u8>,
    /// The status flags after each result.
    pub(super) statuses: Vec<u16>,
    pub(super) error: Option<Error>,
    pub(super) status_after_error: Option<u16>,
    /// The file of a `LOAD DATA LOCAL`.
    pub(super) file: Upload,
    /// Whether the client had gone when its login failed.
    pub(super) is_abandoned: bool,
    has_warnings: bool,
    /// The sum of the counters in the answer to a probe.
    sum: Option<u64>,
    /// The sum of the rows so far. `sql_select_limit` may cut the answer short.
    partial_sum: u64,
}

pub(super) struct Error {
    number: u16,
    state: String,
    message: String,
}

impl Dialog {
    pub(super) fn new(
        lock: Arc<Lock>,
        ledger: Ledger,
        dialect: Dialect,
        status: Option<u16>,
    ) -> Dialog {
        Dialog {
            ledger,
            lock,
            dialect,
            prepared: HashMap::new(),
            long_data: HashMap::new(),
            status: status.unwrap_or(AUTOCOMMIT),
            has_begun: false,
            locks_tables: false,
            presentations: Vec::new(),
            writes: None,
            postponed: Vec::new(),
        }
    }

    /// Reads a client's command, given its first header and all its bytes.
    pub(super) fn read(&mut self, header: Header, bytes: &[u8]) -> Request {
        let command = Command::read(header, bytes, self.dialect);
        let payload = bytes.get(HEADER_BYTES..header.total()).unwrap_or_default();
        let (response, special) = match command.map(|it| it.look(self.has_escapes())) {
            Some(Look::Silent) => (None, None),
            Some(Look::Answered(response, special)) => (Some(response), special),
            _ if payload.first() == Some(&PREPARE) => (Some(Response::Prepared), None),
            _ => (Some(Response::Result), None),
        };
        let mut statements = match payload {
            [QUERY, body @ ..] if special.is_none() => {
                let text = match self.dialect.query_attributes {
                    true => text_behind(body).unwrap_or_default(),
                    false => body,
                };
                self.statements(text)
            }
            [EXECUTE | BULK_EXECUTE, rest @ ..] => {
                let prepared = rest.first_chunk().and_then(|id| self.prepared.get(id));
                (prepared.cloned()).unwrap_or_else(|| self.statements(b"EXECUTE"))
            }
            _ => Vec::new(),
        };
        if self.has_prefix_in_values(payload, bytes) {
            for statement in &mut statements {
                statement.summary.has_prefix = true;
            }
        }
        Request {
            response,
            special,
            payload: Vec::from(if statements.is_empty() { payload } else { &[] }),
            statements,
            period: Period::Before,
        }
    }

    pub(super) fn has_suspect(&self) -> bool {
        !self.postponed.is_empty()
    }

    pub(super) fn needs_probe_before(&self, request: &Request) -> bool {
        let ends_wait = request.special.is_some()
            || request.payload == [QUIT]
            || request.statements.iter().any(|it| !it.reads_diagnostics)
            || !request.statements.is_empty() && self.postponed.len() >= POSTPONED_MAX;
        self.has_suspect() && ends_wait || request.statements.iter().any(|it| it.needs_probe)
    }

    /// Records the answer to a probe, and judges the commands that have waited for it.
    pub(super) fn probed(&mut self, probe: &Outcome) {
        let postponed = take(&mut self.postponed);
        let statements = postponed.iter().flat_map(|(it, _)| &it.statements);
        let known = statements.filter(|it| it.is_certain_write()).count() as u64;
        let has_written = match (self.writes, probe.sum) {
            (Some(before), Some(after)) => after.saturating_sub(before) > known,
            // After a refusal, the transaction can only roll back.
            _ => !probe.is_refusal(),
        };
        self.writes = probe.sum;
        for (request, outcome) in postponed {
            self.enter(&request, &outcome, has_written);
        }
    }

    /// Returns the commands that have presented tickets for the next statement only. A probe would
    /// use those tickets up.
    pub(super) fn unused_tickets(&self) -> Vec<Vec<u8>> {
        match self.status & IN_TRANSACTION != 0 || self.locks_tables {
            true => Vec::new(),
            false => self.presentations.clone(),
        }
    }

    pub(super) fn lose_tickets(&mut self, answer: &Answer) {
        self.ledger.note_refusal(TICKET, answer);
        self.end_transaction(false);
    }

    pub(super) fn candidate(&self, request: &Request) -> Option<Candidate> {
        let statements = request.statements.iter();
        let offered = statements.filter(|it| it.may_write());
        let offered = offered.map(|it| Candidate {
            summary: it.summary.clone(),
            has_ticket: self.ledger.has_ticket(),
        });
        Candidate::choose(offered.collect(), &self.ledger)
            .filter(|_| !request.statements.is_empty())
    }

    /// Records the work that the job loses if `answer` is a refusal. It loses none with a ping or a
    /// rollback on a superseded connection.
    pub(super) fn note_refusal(&mut self, request: &Request, answer: &Answer) {
        let name = match (&request.special, request.payload.as_slice()) {
            _ if *answer == Answer::Accepted => None,
            (Some(Special::ChangeUser(_)), _) => Some(LOGIN.to_owned()),
            (Some(Special::Present(_)), _) => Some(TICKET.to_owned()),
            (_, [PREPARE, text @ ..]) => self.statements(text).pop().map(|it| it.summary.name),
            _ => {
                let work = request
                    .statements
                    .iter()
                    .filter(|it| it.effect != Effect::Rollback);
                work.min_by_key(|it| !it.may_write())
                    .map(|it| it.summary.name.clone())
            }
        };
        if let Some(name) = name {
            self.ledger.note_refusal(&name, answer);
        }
    }

    pub(super) fn answered(&mut self, mut request: Request, outcome: Outcome) {
        for statement in &mut request.statements {
            statement.summary.has_prefix |= outcome.file.has_prefix;
        }
        if let Some(special) = &request.special {
            return self.enter_special(special, &request.payload, &outcome);
        }
        let answer = outcome.first_packet.get(HEADER_BYTES..);
        match (request.payload.as_slice(), answer) {
            ([PREPARE, text @ ..], Some([OK, rest @ ..])) => {
                let statements = self.statements(text);
                for id in rest.first_chunk().into_iter().chain([&LAST_PREPARED]) {
                    self.prepared.insert(*id, statements.clone());
                }
            }
            ([CLOSE, a, b, c, d], _) => drop(self.prepared.remove(&[*a, *b, *c, *d])),
            _ if request.statements.is_empty() => {}
            _ if self.has_suspect() => self.postponed.push((request, outcome)),
            _ if request.statements.iter().any(|it| it.needs_probe) && !outcome.is_refusal() => {
                self.postponed.push((request, outcome));
            }
            _ => self.enter(&request, &outcome, false),
        }
    }

    fn statements(&self, text: &[u8]) -> Vec<Statement> {
        Statement::all(text, self.has_escapes(), &self.lock.prefixes)
    }

    /// Searches a command's parameters, and any text beyond the `payload` of its first packet.
    fn has_prefix_in_values(&mut self, payload: &[u8], bytes: &[u8]) -> bool {
        let prefixes = &self.lock.prefixes;
        match *payload {
            [SEND_LONG_DATA, a, b, c, d, _, _, ref piece @ ..] => {
                let upload = self.long_data.entry([a, b, c, d]).or_default();
                upload.add(piece, prefixes);
                false
            }
            [EXECUTE | BULK_EXECUTE | CLOSE, a, b, c, d, ..] => {
                let upload = self.long_data.remove(&[a, b, c, d]);
                upload.is_some_and(|it| it.has_prefix) || prefixes.occur_in(bytes)
            }
            _ => bytes.len() > HEADER_BYTES + payload.len() && prefixes.occur_in(bytes),
        }
    }

    fn has_escapes(&self) -> bool {
        self.status & NO_BACKSLASH_ESCAPES == 0
    }

    fn enter_special(&mut self, special: &Special, payload: &[u8], outcome: &Outcome) {
        let Some(status) = outcome.status() else {
            return;
        };
        self.status = status;
        match special {
            Special::Present(tickets) if tickets.is_empty() => {
                self.ledger.withdraw();
                self.presentations.clear();
            }
            Special::Present(tickets) => {
                self.ledger
                    .present(self.lock.in_tickets(tickets.as_bytes()));
                if !self.presentations.iter().any(|it| it == payload) {
                    self.presentations.push(payload.to_vec());
                }
            }
            Special::Reset | Special::ChangeUser(_) => {
                self.end_transaction(false);
                self.prepared.clear();
                self.locks_tables = false;
                if matches!(special, Special::ChangeUser(_)) {
                    let user = Fields(payload.get(1..).unwrap_or_default()).text();
                    let locks = self.lock.log_in(user.unwrap_or_default());
                    self.ledger.log_in(locks);
                }
            }
        }
    }

    /// Records a command's statements in the ledger. `has_written` says whether the probe has found
    /// a hidden write among them.
    fn enter(&mut self, request: &Request, outcome: &Outcome, has_written: bool) {
        let was_open = self.status & IN_TRANSACTION != 0;
        let statements = &request.statements;
        let succeeded = outcome.error.as_ref().map(|_| outcome.statuses.len());
        let succeeded = succeeded.unwrap_or(statements.len());
        // A procedure may return several results.
        let is_aligned = outcome.statuses.len() == statements.len();
        for (at, statement) in statements.iter().enumerate().take(succeeded + 1) {
            let has_succeeded = at < succeeded;
            if statement.needs_probe && has_written || statement.is_certain_write() && has_succeeded
            {
                self.ledger.write(&statement.summary, request.period);
            }
            if has_succeeded {
                self.ledger.prepare(&statement.summary);
                // A warning after a rollback means that changes to non-transactional tables remain.
                let undoes = (is_aligned || at == 0) && !outcome.has_warnings;
                self.control(statement, undoes);
            }
            let status = outcome.statuses.get(at).filter(|_| is_aligned);
            let may_commit = statement.is_procedure || statement.effect == Effect::Commits;
            if may_commit && !outcome.is_refusal()
                || status.is_some_and(|it| it & IN_TRANSACTION == 0)
            {
                self.ledger.settle();
            }
        }
        self.status = outcome.status().unwrap_or(self.status);
        let has_worked = statements.iter().any(|it| !it.effect.is_inert());
        let is_open = self.status & IN_TRANSACTION != 0;
        let rolls_back = (outcome.error.as_ref()).is_some_and(|it| ROLLS_BACK.contains(&it.number));
        if outcome.is_refusal() || rolls_back && !is_open {
            self.end_transaction(false);
        } else if !is_open && self.locks_tables {
            self.ledger.settle();
        } else if !is_open && (was_open || has_worked) {
            self.end_transaction(true);
        }
        self.has_begun = is_open && (self.has_begun || has_worked);
    }

    /// Applies a successful statement's effect on its transaction.
    fn control(&mut self, statement: &Statement, undoes: bool) {
        match statement.effect {
            Effect::Begin { .. } => {
                match self.has_begun || self.locks_tables {
                    true => self.end_transaction(true),
                    false => self.ledger.settle(),
                }
                self.has_begun = true;
            }
            Effect::Commit => self.end_transaction(true),
            Effect::Rollback => self.end_transaction(!undoes),
            Effect::Savepoint => self.ledger.set_savepoint(&statement.savepoint),
            Effect::ReleaseSavepoint => self.ledger.release(&statement.savepoint),
            Effect::RollbackTo if undoes => self.ledger.roll_back_to(&statement.savepoint),
            Effect::LockTables => {
                self.ledger.settle();
                self.locks_tables = !self.presentations.is_empty();
            }
            Effect::UnlockTables if self.locks_tables => self.end_transaction(true),
            _ => {}
        }
    }

    fn end_transaction(&mut self, is_committed: bool) {
        match is_committed {
            true => self.ledger.commit(),
            false => self.ledger.roll_back(),
        }
        self.presentations.clear();
        (self.has_begun, self.locks_tables) = (false, false);
    }
}

impl Outcome {
    /// Adds a row of the answer to a probe, which has the name and value of a counter.
    pub(super) fn add_counter(&mut self, row: &[u8]) {
        let mut fields = Fields(row);
        let (name, value) = (fields.counted(), fields.counted());
        let value = value.and_then(|it| str::from_utf8(it).ok()?.parse::<u64>().ok());
        self.partial_sum = self.partial_sum.saturating_add(value.unwrap_or(0));
        self.sum = (name == Some(LAST_COUNTER)).then_some(self.partial_sum);
    }

    pub(super) fn done(mut self, status: Option<u16>, payload: &[u8]) -> Outcome {
        let mut fields = Fields(payload.strip_prefix(&[OK]).unwrap_or_default());
        // Skip the affected rows, the last insert ID and the status.
        let _ = (fields.number(), fields.number(), fields.u16());
        self.has_warnings = fields.u16().is_some_and(|count| count > 0);
        self.statuses.extend(status);
        self
    }

    pub(super) fn failed(mut self, payload: &[u8]) -> Outcome {
        let text = |bytes: Option<&[u8]>| String::from_utf8_lossy(bytes.unwrap_or_default()).into();
        self.error = Some(Error {
            number: error_code(payload).unwrap_or(0),
            state: text(payload.get(4..9)),
            message: text(payload.get(9..)),
        });
        self
    }

    /// Returns the session's status flags after the command.
    pub(super) fn status(&self) -> Option<u16> {
        match self.error {
            Some(_) => self.status_after_error,
            None => self.statuses.last().copied(),
        }
    }

    pub(super) fn answer(&self) -> Answer {
        match &self.error {
            None => Answer::Accepted,
            Some(error) if KILLED.contains(&error.number) => Answer::Ended,
            Some(error) => Answer::Error {
                code: error.state.clone(),
                message: error.message.clone(),
            },
        }
    }

    /// Whether the fence has refused the transaction's tickets.
    fn is_refusal(&self) -> bool {
        (self.error.as_ref()).is_some_and(|it| it.state == "FN001")
    }
}
