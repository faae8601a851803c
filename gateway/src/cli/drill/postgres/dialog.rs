//! Follows one PostgreSQL connection, and enters its writes in a [`Ledger`]. No I/O.
//!
//! A command tag shows most writes. But a `SELECT` may write through a function. So the dialog adds
//! a *probe* after it, in the same unit: a query that shows whether the transaction has written.
//! The client does not see the probe's answers. A unit is one Query, or the messages up to a Sync.
//! Each unit waits for the answer to the previous one, so that its tickets are known.

use std::collections::{HashMap, VecDeque};
use std::mem::{replace, take};
use std::sync::Arc;

use gateway_core::limits::STATEMENT_LOOK_BYTES;
use gateway_postgres::wire::messages::{
    backend, bound_values, c_string, error_field, frontend, message, significant,
};
use gateway_postgres::wire::statement::Quoting;
use gateway_postgres::wire::statement::control::{self, Kind};
use tokio::sync::oneshot;

use super::sql::{PROBE, Statement, Tickets, is_write_tag, probe_messages};
use crate::cli::dev::handshake::is_challenge;
use crate::cli::drill::ledger::{Answer, LOGIN, Ledger, Lock, Locks, Period};
use crate::cli::drill::prefixes::Upload;
use crate::cli::drill::statement::Guess;
use crate::cli::drill::tap::Candidate;

const PASSWORD: u8 = b'p';
const DATA_ROW: u8 = b'D';
const FUNCTION_RESULT: u8 = b'V';
/// The SQLSTATE of a session that was terminated.
const TERMINATED: &str = "57P01";

pub(super) struct Dialog {
    pub(super) ledger: Ledger,
    /// The channels that wait for the answer to the current unit.
    pub(super) unanswered: Vec<oneshot::Sender<Answer>>,
    /// Whether the client has closed its connection.
    pub(super) is_abandoned: bool,
    is_authenticated: bool,
    lock: Arc<Lock>,
    quoting: Quoting,
    /// The texts of the prepared statements, by name.
    prepared: HashMap<Vec<u8>, Vec<u8>>,
    portals: HashMap<Vec<u8>, Statement>,
    expected: VecDeque<Expected>,
    /// Whether the client has completed a unit whose ReadyForQuery has not arrived.
    is_unit_complete: bool,
    is_copying: bool,
    upload: Upload,
    has_failed: bool,
    is_in_block: bool,
    /// Whether the next statement will have the ticket, if the earlier ones of its unit succeed.
    expects_ticket: bool,
    /// Whether the transaction may already have written. A query then needs a probe before it too,
    /// so that the two results can be compared.
    needs_baseline: bool,
    /// The result of the transaction's latest probe.
    progress: Option<Vec<u8>>,
    /// The completed statement whose probe is answered next.
    suspect: Option<Statement>,
}

enum Expected {
    /// The answer to a Parse, Bind or Close.
    Acknowledgement {
        is_own: bool,
    },
    Statement(Statement),
    Probe,
}

impl Dialog {
    pub(super) fn new(lock: Arc<Lock>, ledger: Ledger) -> Dialog {
        Dialog {
            expects_ticket: ledger.has_ticket(),
            ledger,
            unanswered: Vec::new(),
            is_abandoned: false,
            is_authenticated: false,
            lock,
            quoting: Quoting::default(),
            prepared: HashMap::new(),
            portals: HashMap::new(),
            expected: VecDeque::new(),
            // The start-up packet is the first unit.
            is_unit_complete: true,
            is_copying: false,
            upload: Upload::default(),
            has_failed: false,
            is_in_block: false,
            needs_baseline: false,
            progress: None,
            suspect: None,
        }
    }

    /// Whether the dialog accepts the client's next message.
    pub(super) fn is_ready(&self) -> bool {
        !self.is_unit_complete || self.is_copying
    }

    /// Records a client's message, and returns the bytes for the gateway.
    pub(super) fn request(
        &mut self,
        kind: u8,
        body: &[u8],
        period: Period,
    ) -> (Vec<u8>, Option<Candidate>) {
        let (first, rest) = c_string(body).unwrap_or_default();
        let second = c_string(rest).unwrap_or_default().0;
        let mut candidate = None;
        match kind {
            frontend::QUERY => return self.query(first, period),
            frontend::EXECUTE => return (self.execute(first, message(kind, body), period), None),
            frontend::PARSE => {
                let name = significant(first).to_vec();
                self.prepared.insert(name, second.to_vec());
                self.acknowledge(1, false);
            }
            frontend::BIND => candidate = self.bind(first, second, body, period),
            frontend::CLOSE => {
                match first.split_first() {
                    Some((b'S', name)) => drop(self.prepared.remove(significant(name))),
                    Some((_, name)) => drop(self.portals.remove(significant(name))),
                    None => {}
                }
                self.acknowledge(1, false);
            }
            frontend::FUNCTION_CALL => {
                let call = Statement::of_function_call(body, &self.lock, period);
                candidate = call.as_ref().and_then(|it| self.candidate(it));
                self.expected.extend(call.map(Expected::Statement));
                self.is_unit_complete = true;
            }
            PASSWORD => self.is_unit_complete = true,
            // The server ignores a Sync during a COPY.
            frontend::SYNC if !self.is_copying => self.is_unit_complete = true,
            frontend::COPY_DATA => self.upload.add(body, &self.lock.prefixes),
            frontend::COPY_DONE | frontend::COPY_FAIL => self.is_copying = false,
            _ => {}
        }
        (message(kind, body), candidate)
    }

    /// Records a server's message. Returns whether the client gets it.
    pub(super) fn response(&mut self, kind: u8, body: &[u8]) -> bool {
        let is_probe = matches!(self.expected.front(), Some(Expected::Probe));
        match kind {
            backend::PARSE_COMPLETE | backend::BIND_COMPLETE | backend::CLOSE_COMPLETE => {
                let answered = self.expected.pop_front();
                return !matches!(answered, Some(Expected::Acknowledgement { is_own: true }));
            }
            backend::ROW_DESCRIPTION => return !is_probe,
            DATA_ROW if is_probe => {
                self.probed(body);
                return false;
            }
            backend::COMMAND_COMPLETE => {
                if let Some(Expected::Statement(statement)) = self.expected.pop_front() {
                    self.completed(statement, body);
                }
                return !is_probe;
            }
            backend::EMPTY_QUERY | backend::PORTAL_SUSPENDED | FUNCTION_RESULT => {
                if let Some(Expected::Statement(statement)) = self.expected.pop_front() {
                    self.completed(statement, b"SELECT");
                }
            }
            backend::COPY_IN => {
                self.is_copying = true;
                // In the extended protocol, the server has ignored the unit's Sync.
                let copy = self.expected.front();
                if matches!(copy, Some(Expected::Statement(it)) if it.is_extended) {
                    self.is_unit_complete = false;
                }
            }
            _ if is_challenge(kind, body) => self.is_unit_complete = false,
            backend::PARAMETER_STATUS => self.quoting.reported(body),
            backend::ERROR => self.failed(body),
            backend::READY_FOR_QUERY => self.ready(body == b"I"),
            _ => {}
        }
        true
    }

    fn query(&mut self, text: &[u8], period: Period) -> (Vec<u8>, Option<Candidate>) {
        self.is_unit_complete = true;
        let (parts, has_more) = control::read(text, true);
        if has_more || self.quoting.readable(text).len() < text.len() {
            // A probe could land inside a string.
            let summary = Statement::read(text, &[], &self.lock, period).summary;
            // Count the unreadable text as a committed write. It may contain a `COMMIT`, so only a
            // ticket for the whole connection certainly fences it.
            self.ledger.commit();
            self.ledger.write(&summary, period);
            self.ledger.commit();
            return (message(frontend::QUERY, &[text, b"\0"].concat()), None);
        }
        let (mut probed, mut copied, mut candidates) = (Vec::new(), 0, Vec::new());
        for part in parts {
            let own = text.get(part.span.clone()).unwrap_or_default();
            let mut statement = Statement::read(own, &[], &self.lock, period);
            // The gateway inspects only the start of a Query, and ignores a ticket beyond that.
            (statement.tickets).take_if(|_| part.span.start >= STATEMENT_LOOK_BYTES);
            probed.extend(text.get(copied..part.span.start).unwrap_or_default());
            copied = part.span.end;
            let needs_probe = statement.needs_probe;
            if needs_probe && self.needs_baseline {
                probed.extend(format!("{PROBE};").bytes());
                self.expected.push_back(Expected::Probe);
            }
            probed.extend(own);
            candidates.extend(self.offered(&statement));
            self.send(statement);
            if needs_probe {
                // The line break ends a trailing comment.
                probed.extend(format!("\n;{PROBE}").bytes());
                self.expected.push_back(Expected::Probe);
            }
        }
        probed.extend(text.get(copied..).unwrap_or_default());
        probed.push(0);
        let candidate = Candidate::choose(candidates, &self.ledger);
        (message(frontend::QUERY, &probed), candidate)
    }

    fn bind(
        &mut self,
        portal: &[u8],
        name: &[u8],
        body: &[u8],
        period: Period,
    ) -> Option<Candidate> {
        let values: Vec<_> = bound_values(body).collect();
        let by_sql = [b"EXECUTE ", name].concat();
        let text = self.prepared.get(significant(name)).unwrap_or(&by_sql);
        let mut statement = Statement::read(text, &values, &self.lock, period);
        statement.is_extended = true;
        let candidate = self.candidate(&statement);
        self.portals.insert(significant(portal).to_vec(), statement);
        self.acknowledge(1, false);
        candidate
    }

    fn execute(&mut self, portal: &[u8], execute: Vec<u8>, period: Period) -> Vec<u8> {
        let mut statement = match self.portals.get_mut(significant(portal)) {
            Some(bound) => {
                let statement = bound.clone();
                // A further Execute only fetches the remaining rows.
                bound.summary.guess = Guess::None;
                statement
            }
            None => Statement::read(b"FETCH", &[], &self.lock, period),
        };
        statement.period = period;
        let (needs_probe, mut bytes) = (statement.needs_probe, Vec::new());
        if needs_probe && self.needs_baseline {
            bytes.extend(self.probe());
        }
        bytes.extend(execute);
        self.send(statement);
        if needs_probe {
            bytes.extend(self.probe());
        }
        bytes
    }

    fn probe(&mut self) -> Vec<u8> {
        self.acknowledge(4, true);
        self.expected.push_back(Expected::Probe);
        self.acknowledge(2, true);
        probe_messages()
    }

    fn acknowledge(&mut self, count: usize, is_own: bool) {
        let answers = (0..count).map(|_| Expected::Acknowledgement { is_own });
        self.expected.extend(answers);
    }

    fn candidate(&self, statement: &Statement) -> Option<Candidate> {
        Candidate::choose(Vec::from_iter(self.offered(statement)), &self.ledger)
    }

    fn offered(&self, statement: &Statement) -> Option<Candidate> {
        (statement.needs_probe || statement.summary.guess != Guess::None).then(|| Candidate {
            summary: statement.summary.clone(),
            has_ticket: self.expects_ticket,
        })
    }

    fn send(&mut self, statement: Statement) {
        self.needs_baseline |= statement.kind.is_work() || statement.kind == Kind::Lock;
        match (statement.tickets, statement.kind) {
            (Some(Tickets::ForTransaction(locks)), _) => {
                self.expects_ticket |= locks == Locks::Tested
            }
            (Some(_), _) | (_, Kind::End | Kind::Chain | Kind::RollbackTo) => {
                self.expects_ticket = self.ledger.connection_has_ticket();
            }
            _ => {}
        }
        self.expected.push_back(Expected::Statement(statement));
    }

    fn completed(&mut self, mut statement: Statement, tag: &[u8]) {
        if tag.starts_with(b"COPY") {
            statement.summary.has_prefix |= take(&mut self.upload).has_prefix;
        }
        let ledger = &mut self.ledger;
        ledger.prepare(&statement.summary);
        match (statement.tickets, statement.kind) {
            (Some(Tickets::ForTransaction(locks)), _) => ledger.present(locks),
            (Some(Tickets::Withdrawn), _) => ledger.withdraw(),
            (_, Kind::Begin) => self.is_in_block = true,
            // An exclusive table lock gives the transaction an ID, as a write does. So the next
            // query needs a probe before it too.
            (_, Kind::Lock) => self.progress = Some(Vec::new()),
            (_, Kind::Savepoint) => ledger.set_savepoint(&statement.savepoint),
            (_, Kind::Release) => ledger.release(&statement.savepoint),
            (_, Kind::RollbackTo) => ledger.roll_back_to(&statement.savepoint),
            (_, Kind::End | Kind::Chain | Kind::TwoPhase) => {
                self.is_in_block = statement.kind == Kind::Chain;
                // The COMMIT of a failed transaction has this tag too.
                self.end_transaction(!tag.starts_with(b"ROLLBACK"));
            }
            _ if statement.summary.guess != Guess::None || is_write_tag(tag) => {
                ledger.write(&statement.summary, statement.period);
            }
            _ => self.suspect = Some(statement).filter(|it| it.needs_probe),
        }
    }

    /// Reads the probe's row: the number of columns, and the length and text of its only value.
    fn probed(&mut self, row: &[u8]) {
        let progress = row.get(2 + 4..).filter(|it| !it.is_empty());
        let before = replace(&mut self.progress, progress.map(<[u8]>::to_vec));
        if let Some(statement) = self.suspect.take()
            && progress.is_some()
            && before != self.progress
        {
            self.ledger.write(&statement.summary, statement.period);
        }
    }

    fn failed(&mut self, fields: &[u8]) {
        let field = |name| String::from_utf8_lossy(error_field(fields, name)).into_owned();
        let (code, message) = (field(b'C'), field(b'M'));
        let is_by_fence = code.starts_with("FN") || code == TERMINATED;
        // A procedure may have committed before its error.
        if let Some(Expected::Statement(statement)) = self.expected.front()
            && statement.kind == Kind::Routine
            && !(self.is_in_block || is_by_fence || self.ledger.has_ticket())
        {
            self.ledger.write(&statement.summary, statement.period);
            self.ledger.settle();
        }
        (self.has_failed, self.is_copying) = (true, false);
        let answer = match code.as_str() {
            TERMINATED => Answer::Ended,
            _ => Answer::Error { code, message },
        };
        if let Some(name) = self.lost_work(&answer) {
            self.ledger.note_refusal(&name, &answer);
        }
        self.answer(&answer);
    }

    /// Names the work that the job loses by an error. It loses none with an idle session, or with a
    /// login for which it no longer waits.
    fn lost_work(&self, error: &Answer) -> Option<String> {
        if !self.is_authenticated {
            return (!self.is_abandoned).then(|| LOGIN.to_owned());
        }
        let running = self.expected.iter().find_map(|it| match it {
            Expected::Statement(statement) => Some(statement.summary.name.as_str()),
            _ => None,
        });
        let open = self.ledger.open_write().map(|it| it.statement.as_str());
        // The error may answer a Parse or Bind whose Execute has not arrived yet.
        let unknown = (*error != Answer::Ended).then_some("a statement");
        running.or(open).or(unknown).map(str::to_owned)
    }

    fn ready(&mut self, is_idle: bool) {
        (self.is_authenticated, self.upload) = (true, Upload::default());
        let has_failed = take(&mut self.has_failed);
        if is_idle {
            self.end_transaction(!has_failed);
        }
        self.expected.clear();
        (self.is_unit_complete, self.is_in_block, self.suspect) = (false, !is_idle, None);
        self.expects_ticket = self.ledger.has_ticket();
        self.needs_baseline = self.progress.is_some() || self.ledger.open_write().is_some();
        self.answer(&Answer::Accepted);
    }

    fn end_transaction(&mut self, is_committed: bool) {
        self.progress = None;
        match is_committed {
            true => self.ledger.commit(),
            false => self.ledger.roll_back(),
        }
    }

    fn answer(&mut self, answer: &Answer) {
        for sender in self.unanswered.drain(..) {
            // The drill ignores most answers.
            let _ = sender.send(answer.clone());
        }
    }
}
