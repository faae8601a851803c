//! Holds back the *opening* of a holder's transaction: a plain `BEGIN`, and a newly admitted ticket
//! directly behind it. The gateway answers both itself, and sends them in front of the client's
//! next message, so that all three share one round trip.
//!
//! ```text
//! the client sends          the server gets
//! BEGIN                     nothing
//! SELECT set_config(..)     nothing; the gateway admits the ticket on its own connection
//! UPDATE ..                 BEGIN, SELECT set_config(..) WHERE pin(..), UPDATE ..
//! ```
//!
//! - No Sync separates the opening from that message, so the server skips the message's unit if
//!   the opening fails. The work in later units waits for the opening's answer.
//! - Such a failure ends the session. So does a successor that finds a transaction with its pin.
//! - A remembered pass is not held. Only the pin checks it, and a client may present a ticket
//!   merely to have it checked.
//! - If the client pauses, the opening is sent alone, so that the server's timeouts apply.

use std::sync::Arc;

use super::expected::{Fate, Sent};
use super::inspection::Message;
use super::local_tickets::{PIN, Presented, TicketStatement};
use super::lone_units::{LoneUnit, Source};
use super::prepared::Prepared;
use super::presenting::Admission;
use super::transaction::Step;
use super::{Passes, Relay, ServerError, Wait};
use crate::backend::postgres::wire::messages::{self, Header};
use crate::backend::postgres::wire::statement::control::{self, Kind};
use crate::limits::STATEMENT_LOOK_BYTES;

/// The name of the prepared statement that presents and pins an opening's passes.
const TICKET_STATEMENT: &[u8] = b"lockd_ticket";

/// The statements that the gateway has answered, and not sent to the server.
#[derive(Clone, Debug)]
pub(super) struct Opening {
    /// The text of the `BEGIN`.
    begin: Vec<u8>,
    passes: Option<Passes>,
    unnamed: Unnamed,
}

/// The unnamed prepared statement that the client expects the server to have after an opening.
#[derive(Clone, Debug)]
enum Unnamed {
    Nothing,
    Begin,
    Ticket(Arc<TicketStatement>),
}

impl Relay {
    /// Answers the client's next unit and holds it back, if it belongs to an opening. Returns
    /// whether it does.
    pub(super) fn hold_opening(&mut self, header: Header) -> Result<bool, Wait> {
        let may_answer = self.is_holder
            && self.is_idle()
            && self.server_error == ServerError::None
            && self.down.is_between_messages()
            // These sessions need messages of the gateway in front of each transaction.
            && self.read_only.is_none()
            && self.login_passes.text.is_empty();
        match &self.opening {
            None if may_answer && self.is_outside() => Ok(self.hold_begin().is_some()),
            Some(Opening { passes: None, .. }) if may_answer => self.hold_ticket(header),
            _ => Ok(false),
        }
    }

    /// Sends the opening, if there is one, within the current unit.
    pub(super) fn send_opening(&mut self) {
        let Some(opening) = self.opening.take() else {
            return;
        };
        let begin = Step::Run(Kind::Begin);
        self.prepare_unnamed(&opening.begin, Prepared::Runs(begin));
        self.execute_aside(b"", &[], begin);
        match opening.unnamed {
            Unnamed::Begin => {}
            Unnamed::Nothing => {
                let closed = self.send(Sent::Close, &messages::close_statement(b""), &Fate::Aside);
                self.statements.set(closed, b"", Prepared::ORDINARY);
            }
            Unnamed::Ticket(statement) => {
                let (text, on_server) = (statement.placeholder(), None);
                self.prepare_unnamed(
                    text,
                    Prepared::LocalTickets {
                        statement,
                        on_server,
                    },
                );
            }
        }
        if let Some(passes) = opening.passes {
            self.send_ticket(passes);
        }
    }

    fn hold_begin(&mut self) -> Option<()> {
        let unit = LoneUnit::read(self.up.rest()).filter(|it| it.parameters == 0)?;
        let (text, unnamed) = match unit.source {
            Source::Query(text) => (text, Unnamed::Nothing),
            Source::Unnamed(statement) => (statement.strip_suffix(&[0; 3])?, Unnamed::Begin),
            Source::Named => return None,
        };
        let answer = unit.answer_to_begin(control::plain_begin(text)?);
        // A longer pipeline would have to wait for the server's answer, which costs a round trip.
        let behind = self.up.rest().get(unit.length..)?;
        if LoneUnit::read(behind).map_or(0, |next| next.length) < behind.len() {
            return None;
        }
        self.opening = Some(Opening {
            begin: text.to_vec(),
            passes: None,
            unnamed,
        });
        self.answer_unit(unit.length, &answer);
        Some(())
    }

    /// Has the ticket of a lone `set_config` admitted. If the ticket is not held, the result of
    /// the admission stays for its Query or Bind.
    fn hold_ticket(&mut self, header: Header) -> Result<bool, Wait> {
        let Some((statement, presented)) = self.lone_presentation(header) else {
            return Ok(false);
        };
        self.admit_tickets(&[presented])?;
        let (Admission::Done(passes, None), Some(unit), Some(opening)) = (
            &self.held.admission,
            LoneUnit::read(self.up.rest()),
            &mut self.opening,
        ) else {
            return Ok(false);
        };
        let is_accepted = |it: &&Passes| !it.text.is_empty() && !self.held.is_cancelled;
        let Some(passes) = passes.first().filter(is_accepted) else {
            return Ok(false);
        };
        let answer = unit.answer_to_call(&statement, &passes.text);
        opening.passes = Some(passes.clone());
        match unit.source {
            Source::Query(_) => opening.unnamed = Unnamed::Nothing,
            Source::Unnamed(_) => opening.unnamed = Unnamed::Ticket(statement),
            Source::Named => {}
        }
        self.answer_unit(unit.length, &answer);
        Ok(true)
    }

    /// Returns the statement and the ticket of the client's next unit, if that only calls
    /// `set_config`, in a form that the server would accept.
    fn lone_presentation(&self, header: Header) -> Option<(Arc<TicketStatement>, Presented)> {
        let unit = LoneUnit::read(self.up.rest()).filter(|it| !it.stops_after_row)?;
        let first = self.look_at(header, self.up.rest(), STATEMENT_LOOK_BYTES);
        let (Ok((message, None)), source) = (first, unit.source) else {
            return None;
        };
        let statement = match (message, source) {
            (Message::Query(query), Source::Query(text)) if !query.tickets.is_empty() => {
                Arc::new(TicketStatement::read(&[text, &[0; 3]].concat())?)
            }
            (Message::Parse { meaning, .. }, _) => meaning.ticket_statement()?,
            (Message::Bind(bind), _) => bind.meaning.ticket_statement()?,
            _ => return None,
        };
        let presented = statement.tickets_in(unit.bind).pop()?;
        let is_lone = statement.parameters_of_lone_call() == Some(unit.parameters);
        (is_lone && presented.is_local).then_some((statement, presented))
    }

    fn answer_unit(&mut self, length: usize, answer: &[u8]) {
        self.up.discard(length as u64);
        self.down.insert(answer);
    }

    /// Sends one statement that sets `fence.ticket` to the transaction's passes and pins them.
    /// Parsing adds a sixth to that statement's cost, so a session without a pooler prepares it
    /// only once.
    fn send_ticket(&mut self, passes: Passes) {
        let text =
            || format!("select pg_catalog.set_config('fence.ticket', $1, true) where {PIN}($1)");
        let (values, step, fate) = ([passes.text.as_str()], Step::PinnedTicket, &Fate::Aside);
        if self.options.has_own_backend {
            if !std::mem::replace(&mut self.has_ticket_statement, true) {
                let parse = messages::parse(TICKET_STATEMENT, text().as_bytes());
                self.send(
                    Sent::Close,
                    &messages::close_statement(TICKET_STATEMENT),
                    fate,
                );
                self.send(Sent::Parse, &parse, fate);
            }
            self.execute_aside(TICKET_STATEMENT, &values, step);
        } else {
            self.run(&text(), &values, step, fate);
        }
        self.early_passes = passes.text;
    }

    fn prepare_unnamed(&mut self, text: &[u8], meaning: Prepared) {
        let parsed = self.send(Sent::Parse, &messages::parse(b"", text), &Fate::Aside);
        self.statements.set(parsed, b"", meaning);
    }

    /// Runs a prepared statement in the unnamed portal, which a new transaction does not have yet.
    fn execute_aside(&mut self, statement: &[u8], values: &[&str], step: Step) {
        self.send(
            Sent::Bind,
            &messages::bind(b"", statement, values),
            &Fate::Aside,
        );
        self.up.insert(&messages::execute(b""));
        self.expected.push(Sent::Execute, step, Fate::Aside);
    }
}
