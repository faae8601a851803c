//! Has a transaction's tickets admitted, and forwards the Query or Bind with their passes and pins.
//!
//! The gateway admits tickets on a connection of its own, so that the client's rollback cannot undo
//! the admission. It then forwards the client's statement with the passes as the value of
//! `fence.ticket`. The server therefore ends the tickets as it ends any local setting.

use std::sync::Arc;

use lockd_fence::refusal::Refusal;

use super::expected::{Fate, Mark, Sent};
use super::inspection::{Bind, Message, Query};
use super::local_tickets::{self, Edit, Edits, Presented, TicketStatement};
use super::own_messages::Denial;
use super::pinning::{KEEPS_SNAPSHOT, UNREADABLE};
use super::prepared::Prepared;
use super::transaction::{Progress, Status, Step};
use super::{Passes, Relay, Request, Wait};
use crate::wire::messages::{self, HEADER_BYTES, Header, frontend};
use crate::wire::statement::control::{Kind, Statement};

const AFTER_SNAPSHOT: Refusal = Refusal::Misplaced(
    "this transaction has already taken its snapshot; under REPEATABLE READ and SERIALIZABLE, \
     present the ticket before the first query",
);

/// The progress of the admission of the tickets in the client's next message.
#[derive(Debug, Default)]
pub(super) enum Admission {
    #[default]
    NotAsked,
    NotRemembered,
    /// The passes of the only presentation, which only its pin will check.
    Remembered(Passes),
    /// The passes of the first presentations, and the refusal of the next one.
    Done(Vec<Passes>, Option<Refusal>),
}

impl Relay {
    /// Waits for the passes of the tickets that a message presents for its transaction.
    pub(super) fn admit(&mut self, message: &Message) -> Result<(), Wait> {
        match (message, self.expected.forecast().status) {
            (Message::Bind(_), Status::Failed) => Ok(()),
            _ => self.admit_tickets(message.tickets()),
        }
    }

    pub(super) fn admit_tickets(&mut self, tickets: &[Presented]) -> Result<(), Wait> {
        match (&self.outcomes.admission, tickets) {
            (Admission::Remembered(_) | Admission::Done(..), _) | (_, []) => return Ok(()),
            _ if self.outcomes.is_cancelled => return Ok(()),
            // The pin in the same statement checks remembered passes.
            (Admission::NotAsked, [only]) if only.is_in_select => {
                return Err(Wait::Fence(Request::Recall(only.text.clone())));
            }
            _ => {}
        }
        // The admission might wait for this session's own earlier work, or end it.
        self.await_mark(Mark::Slow)?;
        if self.up.is_withholding() {
            // The Flush below must be sent before the admission, during which no bytes move. So
            // wait until the buffer no longer holds a unit back.
            return Err(Wait::Server);
        }
        if self.expected.forecast().status != Status::Outside {
            // Any message stops the server's `idle_in_transaction_session_timeout`.
            self.up.insert(&messages::message(frontend::FLUSH, b""));
        }
        let tickets = tickets.iter().map(|it| it.text.clone()).collect();
        Err(Wait::Fence(Request::Admit(tickets)))
    }

    /// Forwards a Query, with passes in place of its tickets and with the pins that it needs.
    pub(super) fn forward_query(&mut self, header: Header, query: &Query) {
        // Separate messages keep the positions in the server's errors right. But outside a block,
        // PostgreSQL 18 would not commit the Query behind them.
        if let Some(first) = query.statements.first()
            && query.tickets_of(first).is_empty()
        {
            self.pin_before_query(Step::Run(first.kind));
        }
        if self.is_lock_without_block(query) {
            for text in self.statements_before(Step::Run(Kind::Lock)) {
                self.run(&text, &[], Step::Nothing, &Fate::BeforeQuery);
            }
        }
        self.forget_unnamed();
        let mut edits = Edits::default();
        let rest = match self.edit_query(query, &mut edits) {
            Ok(()) if query.has_unread_rest => Step::Run(Kind::Unknown),
            Ok(()) => Step::Nothing,
            Err(refusal) => {
                edits.in_text.push(refusal);
                Step::Nothing
            }
        };
        self.expect(Sent::Query, rest);
        self.forward_edited(header, edits.in_text);
    }

    /// Whether a Query is a single `LOCK TABLE` outside a transaction block. The gateway adds no
    /// statement to such a Query, or the server would accept a lock that it should refuse.
    fn is_lock_without_block(&self, query: &Query) -> bool {
        matches!(&query.statements[..], [only] if only.kind == Kind::Lock)
            && self.expected.forecast().status == Status::Outside
    }

    /// Forwards the Bind of a statement that may present tickets. The server gets the statement's
    /// real text first, unless it has that text already.
    pub(super) fn present_in_bind(
        &mut self,
        header: Header,
        bind: &Bind,
        statement: &Arc<TicketStatement>,
        on_server: Option<&[u8]>,
    ) {
        if self.expected.forecast().status == Status::Failed {
            // The server refuses to parse this too, with the error that the client expects.
            return self.raise(header, &UNREADABLE.statement());
        }
        let (passes, denial) = self.take_admission();
        if let Some(denial) = denial.or_else(|| self.deny_if_empty(&bind.tickets)) {
            return self.raise(header, &denial.statement());
        }
        let mut edits = Edits::default();
        let portal = self.present(&bind.tickets, &passes, &mut edits);
        for text in self.preliminaries(&passes) {
            self.run(&text, &[], Step::Nothing, &Fate::Dropped);
        }
        let text = statement.edited(edits.in_text);
        if on_server != Some(&text) {
            let name = &bind.statement;
            let meaning = |on_server| Prepared::LocalTickets {
                statement: Arc::clone(statement),
                on_server,
            };
            let closed = self.send(
                Sent::Close,
                &messages::close_statement(name),
                &Fate::Dropped,
            );
            self.statements.set(closed, name, meaning(None));
            let parsed = self.send(Sent::Parse, &statement.parse(name, &text), &Fate::Dropped);
            self.statements
                .set(parsed, name, meaning(Some(text.into())));
        }
        self.forward_edited(header, edits.in_bind);
        let position = self.expect(Sent::Bind, Step::Nothing);
        self.portals.set(position, &bind.portal, portal);
    }

    /// Records the statements of a Query, and collects the changes to its text. Stops at a
    /// statement that must not run, and returns the edit that refuses it.
    fn edit_query(&mut self, query: &Query, edits: &mut Edits) -> Result<(), Edit> {
        let (passes, denial) = self.take_admission();
        for (number, statement) in query.statements.iter().enumerate() {
            let (start, own) = (statement.span.start, query.tickets_of(statement));
            let mut meaning = Prepared::Runs(Step::Run(statement.kind));
            if let Some(tickets) = query.tickets.get(own.clone()).filter(|it| !it.is_empty()) {
                let Some(passes) = passes.get(own) else {
                    let denial = denial.unwrap_or(UNREADABLE);
                    return Err((statement.span.clone(), denial.statement().into()));
                };
                if let Some(denial) = self.deny_if_empty(tickets) {
                    return Err((statement.span.clone(), denial.statement().into()));
                }
                // Further on in a Query, the pin reports a snapshot that is too old.
                for text in self.preliminaries(passes).iter().filter(|_| number == 0) {
                    self.insert_statement(edits, start, text);
                }
                meaning = self.present(tickets, passes, edits);
            }
            self.pin_around(query, statement, &meaning, edits);
        }
        match query.statements.last() {
            Some(last) if query.has_unread_rest && self.may_need_pin(self.expected.forecast()) => {
                let refusal = format!("{}; ", UNREADABLE.statement());
                Err((last.span.start..last.span.start, refusal.into()))
            }
            _ => Ok(()),
        }
    }

    /// Records one statement of a Query, and puts a pin before or behind it if it needs one.
    fn pin_around(
        &mut self,
        query: &Query,
        statement: &Statement,
        meaning: &Prepared,
        edits: &mut Edits,
    ) {
        let (step, before) = (meaning.step(), self.expected.forecast());
        // A Query of several statements is a block, in which a procedure cannot commit.
        let may_commit = matches!(step, Step::Run(Kind::Routine | Kind::Unknown));
        if self.needs_pin_before(step, before) || (may_commit && self.needs_block(before)) {
            self.insert_pin(edits, statement.span.start, |pin| format!("{pin}; "));
        }
        let step = self.qualify(step, self.expected.forecast());
        if !self.is_lock_without_block(query) {
            for text in self.statements_before(step) {
                self.insert_statement(edits, statement.span.start, &text);
            }
        }
        let position =
            self.expected
                .push_with(Sent::Statement, step, Fate::Forwarded, meaning.passes());
        if let Some(dropped) = &statement.deallocation {
            self.statements.deallocate(position, dropped);
        }
        if self.needs_pin_behind(step, self.expected.forecast()) {
            // The line break ends a comment at the end of the client's statement.
            self.insert_pin(edits, statement.span.end, |pin| format!("\n; {pin}"));
        }
    }

    fn insert_statement(&mut self, edits: &mut Edits, offset: usize, text: &str) {
        edits
            .in_text
            .push((offset..offset, format!("{text}; ").into()));
        self.expected
            .push(Sent::Statement, Step::Nothing, Fate::Dropped);
    }

    fn insert_pin(&mut self, edits: &mut Edits, offset: usize, separated: fn(&str) -> String) {
        let (text, values) = self.pin_statement(|_, passes| format!("'{passes}'"));
        edits
            .in_text
            .push((offset..offset, separated(&text).into()));
        let passes = Some(values.join("\n").into());
        self.expected
            .push_with(Sent::Statement, Step::Pin, Fate::Dropped, passes);
    }

    /// Returns the passes of a message's first presentations, and the denial of the next one.
    fn take_admission(&mut self) -> (Vec<Passes>, Option<Denial>) {
        match std::mem::take(&mut self.outcomes.admission) {
            _ if self.outcomes.is_cancelled => (Vec::new(), Some(Denial::Cancelled)),
            Admission::Remembered(passes) => (vec![passes], None),
            Admission::Done(passes, refusal) => (passes, refusal.map(Denial::Fence)),
            Admission::NotAsked | Admission::NotRemembered => (Vec::new(), None),
        }
    }

    /// Denies a statement whose tickets are all empty, unless the transaction has presented tickets
    /// that it can withdraw. An unset variable would otherwise leave the transaction unfenced.
    fn deny_if_empty(&self, tickets: &[Presented]) -> Option<Denial> {
        let is_empty = |it: &Presented| it.text.trim_ascii().is_empty();
        let are_empty = !tickets.is_empty() && tickets.iter().all(is_empty);
        (are_empty && !self.expected.forecast().has_tickets)
            .then_some(Denial::Fence(Refusal::EMPTY_FIRST_TICKET))
    }

    /// Collects the edits that put passes into one statement, and returns its meaning.
    fn present(&mut self, tickets: &[Presented], passes: &[Passes], edits: &mut Edits) -> Prepared {
        let (Some(presented), Some(last)) = (tickets.last(), passes.last()) else {
            return Prepared::ORDINARY;
        };
        local_tickets::substitute(tickets, passes, edits);
        self.is_holder = true;
        let kind = match presented.is_in_select {
            true => Kind::Query,
            false => Kind::Setting,
        };
        if last.text.is_empty() {
            Prepared::Runs(Step::Withdrawal(kind))
        } else if presented.is_in_select {
            Prepared::Runs(Step::PinnedTicket)
        } else {
            Prepared::Presents(last.text.as_str().into())
        }
    }

    /// Returns the statements that the server must run before a statement presents these passes.
    fn preliminaries(&mut self, passes: &[Passes]) -> Vec<String> {
        let (state, mut statements) = (self.expected.forecast(), Vec::new());
        let Some(passes) = passes.last().filter(|it| !it.text.is_empty()) else {
            return statements;
        };
        if state.progress < Progress::Snapshot {
            self.early_passes.clone_from(&passes.text);
        } else if !state.has_tickets {
            self.early_passes.clear();
        }
        // Tickets may be presented again, as after a rollback to a savepoint.
        let is_early = |pass: &str| self.early_passes.contains(pass);
        let is_late = state.progress == Progress::Snapshot && !passes.each().all(is_early);
        if is_late {
            let refuse = messages::raise_refusal(&AFTER_SNAPSHOT);
            statements.push(messages::raising_if(KEEPS_SNAPSHOT, &refuse));
        }
        let is_read_only = self.read_only.as_ref().is_some_and(|it| it.is_closed());
        if is_read_only && state.status == Status::Open {
            statements.push("SET TRANSACTION READ WRITE".to_owned());
        }
        statements
    }

    /// Forwards the client's next message with changes to the inspected part of its body.
    fn forward_edited(&mut self, header: Header, edits: Vec<Edit>) {
        let Some(end) = edits
            .iter()
            .map(|(range, _)| HEADER_BYTES + range.end)
            .max()
        else {
            return self.up.pass(header.total as u64);
        };
        let head = self.up.rest().get(HEADER_BYTES..end).unwrap_or_default();
        let head = local_tickets::edited(head, edits);
        let length = u32::try_from(4 + head.len() + header.total - end).unwrap_or(u32::MAX);
        for part in [&[header.kind][..], &length.to_be_bytes(), &head] {
            self.up.insert(part);
        }
        self.up.discard(end as u64);
        self.up.pass((header.total - end) as u64);
    }
}
