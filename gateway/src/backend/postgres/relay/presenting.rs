//! The relay's steps for tickets that last one transaction, and for `RESET ALL`. `local_tickets`
//! explains the design.

use super::Relay;
use super::announcement::Plan;
use super::from_client::Form;
use super::idle::Transaction;
use super::local_tickets::{Deferred, NO_PASSES, Presentation, Presented};
use super::opening::Guessing;
use super::own_messages::Turn;
use crate::backend::postgres::wire::messages::{self, Severity};
use crate::fence::refusal::Refusal;
use crate::fence::set::TicketSet;
use crate::net::legs::End;

const UNCOUNTABLE: Refusal = Refusal::Misplaced(
    "the gateway cannot match the server's answers to this session's requests; connect again",
);

const FOR_SESSION: Refusal = Refusal::Misplaced(
    "set_config presents tickets only for one transaction (is_local = true); pass true as its \
     third argument",
);

const AFTER_SNAPSHOT: Refusal = Refusal::Misplaced(
    "this transaction has already taken its snapshot; under REPEATABLE READ and SERIALIZABLE, \
     present the ticket before the first query",
);

impl Relay {
    /// Answers the Parse of a statement that may present tickets, without forwarding it. Returns
    /// `false` if the server's earlier answers must arrive first.
    pub(super) async fn defer(&mut self, statement: Deferred, total: usize) -> Result<bool, End> {
        let form = Form::Parse(statement.name.clone());
        let refusal = match self.turn().await? {
            Turn::Wait => return Ok(false),
            Turn::Skipping => return Ok(self.pass_on(total, &form)),
            Turn::Unknown => UNCOUNTABLE,
            Turn::Ready if self.from_client.can_remember(&statement.name) => {
                self.from_client.defer(statement, total);
                self.legs.tell_client(&messages::message(b'1', b"")).await?;
                return Ok(true);
            }
            Turn::Ready => super::TOO_MANY_STATEMENTS,
        };
        let raising = messages::raising_refusal(&refusal);
        self.raise(total, &form, &raising).await
    }

    /// Answers the Describe of a ticket statement that the server has not received yet. Returns
    /// `false` if the server's earlier answers must arrive first.
    pub(super) async fn describe(&mut self, answer: &[u8], total: usize) -> Result<bool, End> {
        match self.turn().await? {
            Turn::Wait => return Ok(false),
            Turn::Skipping | Turn::Unknown => {
                self.from_client.let_through(total, b'D', &mut self.idle);
            }
            Turn::Ready => {
                self.from_client.take_out(total);
                self.legs.tell_client(answer).await?;
            }
        }
        Ok(true)
    }

    /// Admits the tickets of a Query or Bind, and forwards the message with their passes. Returns
    /// `false` if the server's earlier answers must arrive first.
    pub(super) async fn present(&mut self, message: Presentation) -> Result<bool, End> {
        let name = message.statement.as_ref().map(|it| it.name.clone());
        let form = name.map_or(Form::Query, Form::Bind);
        match self.turn().await? {
            Turn::Wait => return Ok(false),
            Turn::Skipping => return Ok(self.pass_on(message.total, &form)),
            Turn::Unknown if form == Form::Query && message.tickets.is_empty() => {
                return Ok(self.pass_on(message.total, &form));
            }
            Turn::Unknown => {
                let raising = messages::raising_refusal(&UNCOUNTABLE);
                return self.raise(message.total, &form, &raising).await;
            }
            Turn::Ready => {}
        }
        let guess = match self.guess(&message).await? {
            Guessing::Wait => return Ok(false),
            Guessing::Sent(guess) => Some(guess),
            Guessing::Impossible => None,
        };
        let (mut passes, mut sets, mut raising) = (Vec::new(), Vec::new(), None);
        for presented in &message.tickets {
            match self.exchange_for_passes(presented).await {
                Ok((its_passes, set)) => {
                    passes.push(its_passes);
                    sets.push(set);
                    self.from_client.expect_tickets();
                }
                Err(refusal) => {
                    // Do not count the refusal here: it is counted when the server's error passes
                    // through the gateway.
                    raising = Some(messages::raising_refusal(&refusal));
                    break;
                }
            }
        }
        match guess {
            Some(guess) if guess.is_right(&passes) => return Ok(true),
            Some(guess) => self.undo(&message, *guess).await?,
            None => {}
        }
        self.hear_hidden_units().await?;
        if let Some(raising) = raising.as_ref().filter(|_| form != Form::Query) {
            return self.raise(message.total, &form, raising).await;
        }
        self.forward(&message, &passes, &sets, raising.as_deref());
        Ok(true)
    }

    /// Restores the tickets that the session had at its login, after `RESET ALL` or `DISCARD ALL`.
    /// Returns `false` if the server's earlier answers must arrive first.
    pub(super) async fn reset(&mut self) -> Result<bool, End> {
        if !self.idle.is_idle() || !self.from_server.is_silent() {
            return Ok(false);
        }
        let login = self.from_client.login_tickets().to_owned();
        let transaction = self.idle.transaction();
        if transaction != Transaction::None {
            // The open transaction may have locked the session's rows in the fence, so its tickets
            // cannot be removed yet. Meanwhile an empty `SET LOCAL fence.ticket` hides them from
            // the triggers.
            let hides = login.is_empty() && self.injection.progress.tickets.is_empty();
            if hides && transaction == Transaction::Open {
                let hide = format!("set local fence.ticket = '{NO_PASSES}'");
                self.run_aside(&hide).await?;
            }
            self.from_client.postpone_reset();
            return Ok(true);
        }
        // If the login's tickets are stale by now, the session continues without tickets.
        if let Err(refusal) = self.session.show(&login).await
            && self.session.is_unsettled()
        {
            let error = messages::refusal(Severity::Fatal, &refusal);
            self.tell_fatal(&error).await?;
            return Err(End::Dismissed(refusal.to_string()));
        }
        self.carry_tickets();
        self.read_only.presented();
        self.from_client.finish_reset();
        Ok(true)
    }

    /// Admits tickets for one transaction. Returns the passes that the server gets in their place,
    /// and the verified tickets.
    async fn exchange_for_passes(
        &mut self,
        presented: &Presented,
    ) -> Result<(String, TicketSet), Refusal> {
        let admitted = match presented.is_local {
            true => self.session.admit_for_transaction(&presented.text).await,
            false => Err(FOR_SESSION),
        };
        let none = || (NO_PASSES.to_owned(), TicketSet::default());
        match admitted {
            Ok((_, set)) if set.is_empty() => Ok(none()),
            Err(refusal) if self.session.observes() => {
                self.session.client.refused(&refusal, "");
                Ok(none())
            }
            admitted => admitted,
        }
    }

    /// Returns the statements that the server must run before the client's statement sets the
    /// transaction's tickets.
    fn preliminaries(&self) -> Vec<String> {
        let progress = &self.injection.progress;
        let mut statements = Vec::new();
        if progress.has_snapshot && !self.session.observes() {
            let keeps_snapshot = "pg_catalog.current_setting('transaction_isolation') \
                                  IN ('repeatable read', 'serializable')";
            statements.push(messages::raising_refusal_if(
                keeps_snapshot,
                &AFTER_SNAPSHOT,
            ));
        }
        if self.read_only.is_closed() && progress.transaction == Transaction::Open {
            statements.push("SET TRANSACTION READ WRITE".to_owned());
        }
        statements
    }

    fn plan_announcements(&mut self, message: &Presentation, sets: &[TicketSet]) -> Plan {
        if self.session.observes() {
            return Plan::default();
        }
        let announcer = &mut self.from_client.announcer;
        announcer.observe(&self.idle);
        announcer.plan(message, sets, self.injection.progress.transaction)
    }

    /// Sends the client's rewritten message, preceded by the session's own tickets and the
    /// gateway's preparatory statements, whose answers are hidden from the client.
    pub(super) fn forward(
        &mut self,
        message: &Presentation,
        passes: &[String],
        sets: &[TicketSet],
        raising: Option<&str>,
    ) {
        let is_first = message.tickets.first().is_some_and(|it| it.is_first);
        let has_tickets = sets.last().is_some_and(|set| !set.is_empty());
        let preliminaries = match is_first && has_tickets {
            true => self.preliminaries(),
            false => Vec::new(),
        };
        let plan = self.plan_announcements(message, sets);
        let (transaction, kind) = (self.injection.progress.transaction, message.kind());
        let front = self.injection.put_in_front(transaction, kind);
        let mut bytes = front.unwrap_or_default();
        let (mut own, mut prefix) = (Vec::new(), String::new());
        if message.statement.is_some() {
            own.extend(
                preliminaries
                    .iter()
                    .flat_map(|it| messages::own_statement(it)),
            );
            self.injection
                .hide_answers(Presentation::MESSAGES_BEFORE_BIND);
        } else {
            own.extend(self.from_client.placeholders(message.text()));
            prefix.extend(preliminaries.iter().map(|it| format!("{it}; ")));
            self.injection.hide_tags_of_query(preliminaries.len());
            self.injection.hide_announcements(plan.statements);
        }
        own.extend(
            plan.in_front
                .iter()
                .flat_map(|it| messages::own_statement(it)),
        );
        self.injection.hide_answers(own.len());
        bytes.extend(own.concat());
        bytes.extend(message.rewrite(passes, &prefix, &plan.insertions, raising));
        self.from_client
            .let_through_as(message, &bytes, &mut self.idle);
        self.injection
            .progress
            .sent(self.from_client.take_control());
        if let Some(tickets) = sets.last() {
            self.injection.progress.tickets = tickets.clone();
        }
    }
}
