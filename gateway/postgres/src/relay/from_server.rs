//! Matches the server's messages with the queue of expected answers, and forwards or drops each.

use gateway_core::limits::ERROR_LOOK_BYTES;

use super::expected::Fate;
use super::transaction::{Pin, Progress, Status, Step};
use super::{Event, Phase, Relay, ServerError, UNKNOWN_OUTCOME, read_only};
use crate::wire::messages::backend::{
    COPY_IN, ERROR, NOTICE, NOTIFICATION, PARAMETER_STATUS, READY_FOR_QUERY,
};
use crate::wire::messages::{self, BadLength, HEADER_BYTES, Header, Refused};

impl Relay {
    pub(super) fn read_server(&mut self) -> Result<(), BadLength> {
        while !self.down.is_backlogged() && !matches!(self.phase, Phase::Dismissed(_)) {
            let Some(header) = messages::header(self.down.rest())? else {
                break;
            };
            let end = header.total.min(HEADER_BYTES + ERROR_LOOK_BYTES);
            match (header.kind, self.down.rest().get(HEADER_BYTES..end)) {
                (ERROR | PARAMETER_STATUS | READY_FOR_QUERY, None) => break,
                (ERROR, Some(fields)) => {
                    let fields = fields.to_vec();
                    self.error(header, &fields);
                    continue;
                }
                (PARAMETER_STATUS, Some(body)) => {
                    let body = body.to_vec();
                    self.parameter(header, &body);
                }
                (READY_FOR_QUERY, Some([])) => return Err(BadLength(READY_FOR_QUERY)),
                (READY_FOR_QUERY, Some([b'I', ..])) => self.ready(header, Status::Outside),
                (READY_FOR_QUERY, Some([b'T', ..])) => self.ready(header, Status::Open),
                (READY_FOR_QUERY, _) => self.ready(header, Status::Failed),
                (NOTICE | NOTIFICATION, _) => self.down.pass(header.total as u64),
                _ => self.result(header),
            }
            if self.server_error == ServerError::Ordinary {
                self.server_error = ServerError::None;
            }
        }
        self.confirm_names();
        Ok(())
    }

    /// Ends the session with a fatal error, unless the server has already sent one.
    pub(super) fn dismiss(&mut self, error: &[u8], reason: String) {
        if self.server_error != ServerError::Fatal && self.down.is_between_messages() {
            self.down.insert(error);
        }
        self.phase = Phase::Dismissed(reason);
    }

    /// Tells the client that the server's connection has ended, unless the server has said why.
    pub(super) fn server_closed(&mut self) {
        self.report_end();
        if self.server_error == ServerError::None && !matches!(self.phase, Phase::Dismissed(_)) {
            let text = "the PostgreSQL server closed the connection";
            let error = messages::fatal("08006", text, None, Some(UNKNOWN_OUTCOME));
            self.dismiss(&error, text.to_owned());
        }
    }

    fn report_end(&mut self) {
        if self.server_error != ServerError::Fatal {
            let was_at_rest = self.is_outside() && self.is_idle();
            self.events.push_back(Event::Ended { was_at_rest });
        }
    }

    fn result(&mut self, header: Header) {
        self.deliver(header);
        if header.kind == COPY_IN {
            self.expected.begin_copy();
        }
        let oldest = self.expected.oldest();
        let Some(entry) = oldest.filter(|entry| entry.ends_with(header.kind)) else {
            return;
        };
        if let Fate::Replaced(statement) = &entry.fate {
            self.down.insert(&statement.description());
        }
        let before = self.expected.transaction();
        let step = self.expected.complete();
        let pins = matches!(step, Step::Pin | Step::PinnedTicket);
        let is_first = match self.has_fenced_backend() {
            true => (pins || step.is_work()) && before.progress < Progress::Notified,
            false => {
                pins && before.pin == Pin::Never && self.is_fenced(self.expected.transaction())
            }
        };
        if is_first {
            self.events.push_back(Event::Fenced);
        }
    }

    fn ready(&mut self, header: Header, status: Status) {
        self.deliver(header);
        self.expected.ready(status);
        if status == Status::Outside {
            self.confirm_names();
            self.portals.clear();
        }
    }

    fn error(&mut self, header: Header, fields: &[u8]) {
        if messages::is_fatal(fields) {
            self.report_end();
            self.server_error = ServerError::Fatal;
            return self.down.pass(header.total as u64);
        }
        let code = messages::error_field(fields, b'C');
        if let Some(refused) = Refused::read(fields) {
            self.events.push_back(Event::RefusedByServer(refused));
        } else if code == b"40001" {
            let step = self.expected.oldest().map(|entry| entry.step);
            let is_of_pin = matches!(
                step,
                Some(Step::Pin | Step::PinnedTicket | Step::PinnedTicketBeforePin)
            );
            self.events.push_back(Event::Conflict { is_of_pin });
        }
        if self.is_next_answer(&Fate::Aside) {
            return self.fail_aside(fields);
        }
        match self.expected.has_reported_error() {
            true => self.down.discard(header.total as u64),
            false => self.down.pass(header.total as u64),
        }
        self.server_error = ServerError::Ordinary;
        let failed = self.expected.fail();
        self.statements.discard(&failed);
        self.portals.discard(&failed);
    }

    /// Ends the session after an error for which the client does not wait.
    fn fail_aside(&mut self, fields: &[u8]) {
        let field = |name| String::from_utf8_lossy(messages::error_field(fields, name));
        let reason = field(b'M');
        let (code, failure) = match self.expected.oldest().map(|entry| entry.step) {
            Some(Step::Pin) => (
                "57P01",
                "terminating the connection of an idle transaction that has locked tables",
            ),
            Some(Step::PinnedTicket) => {
                // The client needs the fence's own code, to learn that it has lost its lock.
                let (detail, hint) = (field(b'D'), field(b'H'));
                let [detail, hint] =
                    [&*detail, &*hint].map(|it| Some(it).filter(|it| !it.is_empty()));
                let error = messages::fatal(&field(b'C'), &reason, detail, hint);
                return self.dismiss(&error, reason.into_owned());
            }
            _ if self.read_only.is_some() || self.expected.transaction().status == Status::Open => {
                (
                    "08006",
                    "the server refused a statement of the gateway, so the session cannot continue",
                )
            }
            _ => (
                "08006",
                "the server refused a BEGIN that the gateway had already answered as successful, \
                 so the session cannot continue",
            ),
        };
        let text = format!("{failure}: {reason}");
        let hint = "The transaction had no effect. Connect again.";
        let error = messages::fatal(code, &text, None, Some(hint));
        self.dismiss(&error, text);
    }

    fn parameter(&mut self, header: Header, body: &[u8]) {
        self.quoting.reported(body);
        let is_aside = self.is_next_answer(&Fate::Aside);
        match &mut self.read_only {
            Some(_) if is_aside && body.starts_with(read_only::SETTING.as_bytes()) => {
                return self.down.discard(header.total as u64);
            }
            Some(read_only) => read_only.reported(body),
            None => {}
        }
        self.down.pass(header.total as u64);
    }

    /// Forwards or drops a message, as the oldest entry says.
    fn deliver(&mut self, header: Header) {
        match self.expected.oldest().map(|entry| &entry.fate) {
            None | Some(Fate::Forwarded) => self.down.pass(header.total as u64),
            Some(_) => self.down.discard(header.total as u64),
        }
    }

    fn is_next_answer(&self, fate: &Fate) -> bool {
        self.expected.oldest().is_some_and(|it| it.fate == *fate)
    }

    fn confirm_names(&mut self) {
        self.statements.confirm(self.expected.answered());
        self.portals.confirm(self.expected.answered());
    }
}
