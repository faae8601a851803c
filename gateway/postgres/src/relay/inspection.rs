//! Reads the start of a client's request, and says what the request means. Changes nothing.

use std::sync::Arc;

use super::Quoting;
use super::local_tickets::{self, Presented, TicketStatement};
use super::prepared::{Names, Prepared};
use super::transaction::Step;
use crate::limits::TICKET_STATEMENT_BYTES_MAX;
use crate::wire::messages::{c_string, frontend};
use crate::wire::statement::control::{self, Kind, Statement};
use crate::wire::statement::hidden::{self, Suspicion};
use crate::wire::statement::{Verdict, judge};

/// A message of a client that the server answers, other than Sync.
#[derive(Debug)]
pub(super) enum Message {
    Query(Query),
    FunctionCall,
    Parse { name: Vec<u8>, meaning: Prepared },
    Bind(Bind),
    Describe(Target),
    Execute { portal: Vec<u8>, meaning: Prepared },
    Close(Target),
}

#[derive(Debug)]
pub(super) struct Query {
    pub(super) statements: Vec<Statement>,
    /// Whether further statements may follow, which the gateway could not read.
    pub(super) has_unread_rest: bool,
    /// Whether the text could contain a presentation under other settings of the session.
    pub(super) may_hide_ticket: bool,
    pub(super) tickets: Vec<Presented>,
}

#[derive(Debug)]
pub(super) struct Bind {
    pub(super) portal: Vec<u8>,
    pub(super) statement: Vec<u8>,
    pub(super) meaning: Prepared,
    pub(super) tickets: Vec<Presented>,
}

#[derive(Debug)]
pub(super) enum Target {
    Statement(Vec<u8>),
    Portal(Vec<u8>),
}

/// A reason to refuse a message that lies in the message itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Objection {
    /// The message presents a ticket in a form that the gateway does not accept.
    Misplaced,
    /// The message presents tickets for the whole session.
    SessionTickets,
    /// The session's settings make a part of the text ambiguous, and that part names the setting.
    Ambiguous,
    /// A name is so long that the gateway cannot see the content behind it.
    LongName,
}

/// The start of a message's body, and the session's state that gives it its meaning.
pub(super) struct Inspection<'a> {
    pub(super) head: &'a [u8],
    /// Whether `head` is the whole body.
    pub(super) is_whole: bool,
    pub(super) quoting: Quoting,
    pub(super) statements: &'a Names,
    pub(super) portals: &'a Names,
}

impl Message {
    /// Returns the tickets that the message presents for one transaction.
    pub(super) fn tickets(&self) -> &[Presented] {
        match self {
            Message::Query(Query { tickets, .. }) | Message::Bind(Bind { tickets, .. }) => tickets,
            _ => &[],
        }
    }

    /// Whether the message belongs to a statement that may present tickets.
    pub(super) fn may_present(&self) -> bool {
        match self {
            Message::Parse { meaning, .. } | Message::Bind(Bind { meaning, .. }) => {
                meaning.has_tickets()
            }
            _ => !self.tickets().is_empty(),
        }
    }

    /// Whether the first statement that the message binds or runs is neither `BEGIN` nor a
    /// presentation. Returns `false` if there is no such statement.
    pub(super) fn starts_unfenced(&self) -> bool {
        match self {
            Message::Query(query) => match query.statements.first() {
                Some(first) => first.kind != Kind::Begin && query.tickets_of(first).is_empty(),
                None => query.has_unread_rest,
            },
            Message::FunctionCall => true,
            Message::Bind(bind) => {
                bind.tickets.is_empty() && bind.meaning.step() != Step::Run(Kind::Begin)
            }
            _ => false,
        }
    }

    /// Whether any statement that the message binds or runs passes a test.
    pub(super) fn runs(&self, test: impl Fn(Kind) -> bool) -> bool {
        match self {
            Message::Query(query) => {
                let is_other = |it: &&Statement| query.tickets_of(it).next().is_none();
                let mut others = query.statements.iter().filter(is_other);
                others.any(|it| test(it.kind)) || (query.has_unread_rest && test(Kind::Unknown))
            }
            Message::FunctionCall => test(Kind::Query),
            Message::Bind(Bind { meaning, .. }) | Message::Execute { meaning, .. } => {
                matches!(meaning.step(), Step::Run(kind) if test(kind))
            }
            _ => false,
        }
    }
}

impl Query {
    /// Returns the indexes of the tickets that one of this Query's statements presents.
    pub(super) fn tickets_of(&self, statement: &Statement) -> std::ops::Range<usize> {
        let before = |end| self.tickets.partition_point(|it| it.statement.start < end);
        before(statement.span.start)..before(statement.span.start + 1)
    }
}

impl Inspection<'_> {
    /// Reads a request of this type. A malformed one gets a harmless meaning, because the server
    /// will refuse it.
    pub(super) fn read(&self, kind: u8) -> (Message, Option<Objection>) {
        let name = |bytes| until_zero(bytes).to_vec();
        let target = || match self.head {
            [b'S', rest @ ..] => Target::Statement(name(rest)),
            [_, rest @ ..] | rest @ [] => Target::Portal(name(rest)),
        };
        let message = match kind {
            frontend::QUERY => return self.query(),
            frontend::PARSE => return self.parse(),
            frontend::BIND => return self.bind(),
            frontend::DESCRIBE => Message::Describe(target()),
            frontend::CLOSE => Message::Close(target()),
            frontend::EXECUTE => {
                let portal = name(self.head);
                let meaning = self.portals.get(&portal);
                Message::Execute { portal, meaning }
            }
            _ if hidden::is_in_function_call(self.head) => {
                return (Message::FunctionCall, Some(Objection::Misplaced));
            }
            _ => Message::FunctionCall,
        };
        (message, None)
    }

    fn query(&self) -> (Message, Option<Objection>) {
        let whole = until_zero(self.head);
        let text = self.quoting.readable(whole);
        let is_whole = self.is_whole && text.len() == whole.len();
        let (statements, has_unread_rest) = control::read(text, is_whole);
        let (mut tickets, mut objection) = (Vec::new(), None);
        match judge(whole) {
            Verdict::Pass => {}
            Verdict::Session => objection = Some(Objection::SessionTickets),
            Verdict::Local => {
                tickets = local_tickets::in_query(whole);
                objection = object_to_session(&tickets);
                let unread = statements.last().filter(|_| has_unread_rest);
                if let (Some(unread), Some(last)) = (unread, tickets.last())
                    && last.statement.start >= unread.span.start
                {
                    (tickets, objection) = (Vec::new(), Some(Objection::Misplaced));
                }
            }
            Verdict::Misplaced => objection = Some(Objection::Misplaced),
        }
        // The scanner may take a presentation in the ambiguous part for the content of a string.
        let is_named_behind = |text: &[u8]| {
            whole
                .get(text.len()..)
                .is_some_and(hidden::mentions_setting)
        };
        if is_named_behind(text) {
            (tickets, objection) = (Vec::new(), Some(Objection::Ambiguous));
        }
        let query = Query {
            statements,
            has_unread_rest,
            may_hide_ticket: hidden::mentions_setting(whole)
                && is_named_behind(Quoting::UNKNOWN.readable(whole)),
            tickets,
        };
        (Message::Query(query), objection)
    }

    fn parse(&self) -> (Message, Option<Objection>) {
        let named = c_string(self.head);
        let (name, rest) = named.unwrap_or_default();
        let text = until_zero(rest);
        let is_short = self.is_whole && self.head.len() <= TICKET_STATEMENT_BYTES_MAX;
        let with_tickets = match judge(text) {
            _ if named.is_none() && !self.is_whole => Err(Objection::LongName),
            Verdict::Pass => Ok(None),
            Verdict::Session => Err(Objection::SessionTickets),
            Verdict::Local if is_short => {
                Ok(
                    TicketStatement::read(rest).map(|it| Prepared::LocalTickets {
                        statement: Arc::new(it),
                        on_server: None,
                    }),
                )
            }
            Verdict::Local | Verdict::Misplaced => Err(Objection::Misplaced),
        };
        let objection = with_tickets.as_ref().err().copied();
        let meaning = with_tickets.ok().flatten().unwrap_or_else(|| {
            match control::read_first(text, text.len() < rest.len()) {
                (kind, Some(dropped)) => Prepared::Deallocates(kind, dropped),
                (kind, None) => match Suspicion::of(text) {
                    Suspicion::None => Prepared::Runs(Step::Run(kind)),
                    suspicion => Prepared::Suspect(kind, suspicion),
                },
            }
        });
        let name = name.to_vec();
        (Message::Parse { name, meaning }, objection)
    }

    fn bind(&self) -> (Message, Option<Objection>) {
        let (portal, rest) = c_string(self.head).unwrap_or_default();
        let statement = c_string(rest).map(|(name, _)| name);
        let meaning = self.statements.get(statement.unwrap_or_default());
        let (tickets, objection) = match &meaning {
            _ if statement.is_none() && !self.is_whole => (Vec::new(), Some(Objection::LongName)),
            Prepared::LocalTickets { statement, .. } => {
                let tickets = statement.tickets_in(self.head);
                let objection = object_to_session(&tickets);
                (tickets, objection)
            }
            _ if meaning.suspicion().is_confirmed_by(self.head) => {
                (Vec::new(), Some(Objection::Misplaced))
            }
            _ => (Vec::new(), None),
        };
        let bind = Bind {
            portal: portal.to_vec(),
            statement: statement.unwrap_or_default().to_vec(),
            meaning,
            tickets,
        };
        (Message::Bind(bind), objection)
    }
}

/// Objects if a `set_config` turns out to be for the session, which its parameters can decide.
fn object_to_session(tickets: &[Presented]) -> Option<Objection> {
    let mut for_session = tickets.iter().filter(|it| !it.is_local).peekable();
    for_session.peek()?;
    Some(match for_session.all(|it| it.text.is_empty()) {
        true => Objection::Misplaced,
        false => Objection::SessionTickets,
    })
}

/// Returns the SQL text in the start of the body of a Query or Parse.
pub(super) fn statement_text(kind: u8, head: &[u8]) -> Option<&[u8]> {
    match kind {
        frontend::QUERY => Some(until_zero(head)),
        frontend::PARSE => Some(until_zero(c_string(head)?.1)),
        _ => None,
    }
}

fn until_zero(bytes: &[u8]) -> &[u8] {
    c_string(bytes).map_or(bytes, |(text, _)| text)
}
