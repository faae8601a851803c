//! Answers the *opening* of a holder's transaction: a plain `BEGIN`, and a newly admitted ticket
//! directly behind it. The gateway sends both in front of the client's next message, so that all
//! three share one round trip.
//!
//! ```text
//! the client sends          the server gets
//! BEGIN                     a Flush, which has no answer
//! SELECT set_config(..)     nothing; the gateway admits the ticket on its own connection
//! UPDATE ..                 BEGIN, SELECT set_config(..) WHERE pin(..), UPDATE ..
//! ```
//!
//! - No Sync separates the opening from that message, so the server skips the message's unit if
//!   the opening fails. The work in later units waits for the opening's answer, and so does a Query
//!   that could overtake the opening (see `order`). Behind a pooler, there is no opening.
//! - Such a failure ends the session. So does a successor that finds a transaction with its pin.
//! - A remembered pass joins no opening. Only the pin checks it, and a client may present a ticket
//!   merely to have it checked.
//! - The server gets a Flush in place of the `BEGIN`, which stops its `idle_session_timeout`. If
//!   the client pauses, the opening is sent alone, so that the timeouts for transactions apply.

use std::sync::Arc;

use gateway_core::limits::STATEMENT_LOOK_BYTES;

use super::expected::{Fate, Sent};
use super::inspection::Message;
use super::local_tickets::{PIN, Presented, TicketStatement};
use super::lone_units::{LoneUnit, Source};
use super::prepared::Prepared;
use super::presenting::Admission;
use super::transaction::Step;
use super::{Passes, Relay, Route, ServerError, Wait};
use crate::wire::messages::{self, Header, frontend};
use crate::wire::statement::control::{self, Kind};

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
    /// Answers the client's next unit and keeps it, if it belongs to an opening. Returns
    /// whether it does.
    pub(super) fn answer_opening(&mut self, header: Header) -> Result<bool, Wait> {
        let may_answer = self.is_holder
            && self.is_idle()
            && self.server_error == ServerError::None
            && self.down.is_between_messages()
            && self.options.route != Route::Pooler
            // A read-only session needs messages of the gateway in front of each transaction.
            && self.read_only.is_none();
        match &self.opening {
            None if may_answer && self.is_outside() => Ok(self.answer_begin().is_some()),
            Some(Opening { passes: None, .. }) if may_answer => self.answer_ticket(header),
            _ => Ok(false),
        }
    }

    /// Sends the opening, if there is one, in front of the client's next message.
    pub(super) fn send_opening_before(&mut self, header: Header) {
        if self.opening.is_some() {
            self.send_opening();
            if self.may_overtake(header) {
                self.send_sync(Fate::Aside);
            }
        }
    }

    /// Sends the opening, if there is one, within the current unit.
    pub(super) fn send_opening(&mut self) {
        let Some(opening) = self.opening.take() else {
            return;
        };
        let begin = Step::Run(Kind::Begin);
        self.prepare_unnamed(&opening.begin, Prepared::Runs(begin));
        // A new transaction has no unnamed portal yet, which this Bind would replace.
        self.send(Sent::Bind, &messages::bind(b"", b"", &[]), &Fate::Aside);
        self.up.insert(&messages::execute(b""));
        self.expected.push(Sent::Execute, begin, Fate::Aside);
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

    fn answer_begin(&mut self) -> Option<()> {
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
        self.up.insert(&messages::message(frontend::FLUSH, b""));
        Some(())
    }

    /// Has the ticket of a lone `set_config` admitted. If it joins no opening, the result of
    /// the admission stays for its Query or Bind.
    fn answer_ticket(&mut self, header: Header) -> Result<bool, Wait> {
        let Some((statement, presented)) = self.lone_presentation(header) else {
            return Ok(false);
        };
        self.admit_tickets(&[presented])?;
        let (Admission::Done(passes, None), Some(unit), Some(opening)) = (
            &self.outcomes.admission,
            LoneUnit::read(self.up.rest()),
            &mut self.opening,
        ) else {
            return Ok(false);
        };
        let is_accepted = |it: &&Passes| !it.text.is_empty() && !self.outcomes.is_cancelled;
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
    fn send_ticket(&mut self, passes: Passes) {
        let text =
            format!("select pg_catalog.set_config('fence.ticket', $1, true) where {PIN}($1)");
        self.run(&text, &[&passes.text], Step::PinnedTicket, &Fate::Aside);
        self.early_passes = passes.text;
    }

    fn prepare_unnamed(&mut self, text: &[u8], meaning: Prepared) {
        let parsed = self.send(Sent::Parse, &messages::parse(b"", text), &Fate::Aside);
        self.statements.set(parsed, b"", meaning);
    }
}
