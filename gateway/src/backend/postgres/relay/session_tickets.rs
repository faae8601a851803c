//! Tickets for a whole session: `SET fence.ticket`, and the return to the login's tickets after
//! `RESET ALL` or `DISCARD ALL`. They change only while the session is idle outside a transaction,
//! or a statement could run under a ticket that it was not sent under.

use super::expected::{Fate, Mark, Unit};
use super::inspection::{Bind, Message};
use super::local_tickets::NO_PASSES;
use super::own_messages::Denial;
use super::prepared::Prepared;
use super::transaction::{Status, Step};
use super::{Event, Passes, Relay, Request, Wait};
use crate::backend::postgres::wire::messages::{self, Header, Severity};
use crate::backend::postgres::wire::statement::control::Kind;
use crate::fence::refusal::Refusal;

const IN_PIPELINE: Refusal = Refusal::Misplaced(
    "other statements precede it in the same pipeline; send SET fence.ticket first after a Sync, \
     or use SET LOCAL fence.ticket",
);

const IN_TRANSACTION: Refusal =
    Refusal::Misplaced("a transaction is open; use SET LOCAL fence.ticket within one");

#[derive(Clone, Debug, Default)]
pub(super) struct SessionTickets {
    /// The tickets that the session was given at its login.
    initial: String,
    /// The current tickets, as the client presented them.
    current: String,
    passes: Passes,
    /// The refusal of the last tickets, if they were meant to fence the whole connection. It
    /// answers all work, because the client must not continue as an ordinary writer.
    refusal: Option<Refusal>,
    reset: Reset,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Reset {
    #[default]
    None,
    /// The server has reset the session, whose tickets must go before the next unit.
    Due,
    /// The reset is due, but a transaction is open. Its own setting hides the session's tickets.
    Hidden,
}

impl SessionTickets {
    pub(super) fn passes(&self) -> &Passes {
        &self.passes
    }

    pub(super) fn refusal(&self) -> Option<&Refusal> {
        self.refusal.as_ref()
    }

    pub(super) fn forget_refusal(&mut self) {
        self.refusal = None;
    }

    /// Records a step that the server has completed.
    pub(super) fn completed(&mut self, step: Step) {
        if matches!(step, Step::Run(kind) if kind.resets()) {
            self.reset = Reset::Due;
        } else if step.presents() && self.reset == Reset::Due {
            self.reset = Reset::Hidden;
        }
    }
}

impl Relay {
    /// Records the admitted tickets of the start-up packet.
    pub(crate) fn start_with(&mut self, tickets: &str, passes: Passes) {
        self.session = SessionTickets {
            initial: tickets.to_owned(),
            current: tickets.to_owned(),
            passes,
            ..SessionTickets::default()
        };
        self.audit_session();
    }

    /// Whether the session has tickets of its own, or a lock in its user name.
    pub(super) fn has_session_tickets(&self) -> bool {
        let mut current = self.session.current.chars();
        self.options.has_login || !current.all(|c| c == ',' || c.is_whitespace())
    }

    /// Whether a successor would end this session's backend, so that all its work is fenced.
    pub(super) fn has_fenced_backend(&self) -> bool {
        let options = self.options;
        options.fences_connection
            && !options.shares_backend
            && !options.observes
            && self.has_session_tickets()
    }

    /// Has the session tickets of a message registered. Returns `None` if it presents none.
    pub(super) fn register_session_tickets(
        &mut self,
        message: &Message,
    ) -> Result<Option<Result<(), Refusal>>, Wait> {
        if self.held.registration.is_some() {
            return Ok(self.held.registration.clone());
        }
        let Some(tickets) = self.session_tickets_in(message) else {
            return Ok(None);
        };
        if self.expected.unit() >= Unit::Runs {
            return Ok(Some(Err(IN_PIPELINE)));
        }
        self.await_answers()?;
        if self.expected.transaction().status != Status::Outside {
            return Ok(Some(Err(IN_TRANSACTION)));
        }
        if self.expected.unit() == Unit::Prepares {
            // Drivers close or prepare statements without a Sync. End that unit, so that later
            // statements see all commits before the admission.
            self.send_sync(Fate::Dropped);
            return Err(Wait::Server);
        }
        Err(Wait::Fence(Request::Register(tickets.to_owned())))
    }

    /// Takes the fence's answer to [`Request::Register`]. After a refusal the session has no
    /// tickets but the locks in its user name.
    pub(super) fn registered(
        &mut self,
        tickets: String,
        outcome: Result<(), Refusal>,
        passes: Passes,
    ) {
        let is_strict = self.options.fences_connection && !self.options.observes;
        self.session.refusal = outcome.clone().err().filter(|_| is_strict);
        self.session.current = outcome.as_ref().map(|()| tickets).unwrap_or_default();
        self.session.passes = passes;
        self.audit_session();
        self.session.reset = Reset::None;
        if !self.held.is_reset {
            self.held.registration = Some(outcome);
        }
        if let Some(read_only) = &mut self.read_only {
            read_only.presented();
        }
    }

    /// Answers a Query that is only `SET fence.ticket`. The server does not see a valid ticket.
    pub(super) fn answer_session_tickets(
        &mut self,
        header: Header,
        message: Message,
        result: &Result<(), Refusal>,
    ) -> Result<(), Wait> {
        if !self.down.is_between_messages() {
            return Err(Wait::Server);
        }
        let answer = match result {
            Ok(()) => messages::command_complete("SET"),
            Err(refusal) if self.held.registration.is_some() && !self.options.observes => {
                self.events.push_back(Event::Refused(refusal.clone()));
                messages::refusal(Severity::Error, refusal)
            }
            Err(refusal) => {
                let denial = Denial::Fence(refusal.clone());
                if self.enforces(&denial) {
                    return self.refuse(header, &denial);
                }
                self.forward(header, message);
                return Ok(());
            }
        };
        self.up.discard(header.total as u64);
        self.down.insert(&[answer, messages::ready()].concat());
        Ok(())
    }

    /// Returns the session to the tickets of its login, before a unit that follows a reset or
    /// begins with one.
    pub(super) fn reset_session_tickets(&mut self, message: &Message) -> Result<(), Wait> {
        let session = &self.session;
        let is_initial = session.current == session.initial && session.refusal.is_none();
        if is_initial || self.held.is_reset || self.expected.unit() != Unit::Empty {
            return Ok(());
        }
        let begins_with_reset = match message {
            Message::Query(query) => query.statements.first().is_some_and(|it| it.kind.resets()),
            Message::Parse { name, meaning } => {
                name.is_empty() && matches!(meaning.step(), Step::Run(kind) if kind.resets())
            }
            _ => message.runs(Kind::resets),
        };
        self.await_mark(Mark::Reset)?;
        if self.session.reset == Reset::None && !begins_with_reset {
            return Ok(());
        }
        self.await_answers()?;
        let returns_to_none = self.session.initial.is_empty() && !self.options.has_login;
        match self.expected.transaction().status {
            Status::Outside => {
                self.held.is_reset = true;
                return Err(Wait::Fence(Request::Register(self.session.initial.clone())));
            }
            // The transaction may have locked the session's rows in the fence, so they have to
            // stay.
            Status::Open if self.session.reset == Reset::Due && returns_to_none => {
                let hide = format!("set local fence.ticket = '{NO_PASSES}'");
                self.run(
                    &hide,
                    &[],
                    Step::UnpinnedTicket(Kind::Setting),
                    &Fate::Aside,
                );
                self.send_sync(Fate::Aside);
                return Err(Wait::Server);
            }
            _ => {}
        }
        Ok(())
    }

    fn session_tickets_in<'a>(&self, message: &'a Message) -> Option<&'a str> {
        match message {
            Message::SessionTickets(tickets) => Some(tickets),
            Message::Parse {
                name,
                meaning: Prepared::SessionTickets { tickets, .. },
            } if self.statements.has_room_for_tickets(name) => Some(tickets),
            Message::Bind(Bind {
                meaning: Prepared::SessionTickets { tickets, is_fresh },
                ..
            }) => {
                // The fence may have lost the admission, so each later execution presents again.
                let is_repeated = !is_fresh && self.expected.unit() == Unit::Empty;
                (is_repeated || **tickets != self.session.current).then_some(tickets)
            }
            _ => None,
        }
    }
}
