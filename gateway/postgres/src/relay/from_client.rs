//! Handles the client's next message: waits until the relay knows enough, and then forwards,
//! rewrites or refuses it. A message that has to wait is handled again from the start, so each step
//! before a [`Wait`] records what it has done.

use gateway_core::limits::{HOLDER_MESSAGE_BYTES_MAX, STATEMENT_LOOK_BYTES};
use lockd_fence::refusal::Refusal;

use super::expected::{Fate, Mark, Mode, Sent, Unit};
use super::inspection::{Bind, Inspection, Message, Objection, Target};
use super::own_messages::Denial;
use super::pinning::UNREADABLE;
use super::prepared::Prepared;
use super::presenting::Admission;
use super::transaction::{Status, Step};
use super::{Event, Outcomes, Phase, Quoting, Relay, Wait};
use crate::wire::messages::frontend::{
    BIND, CLOSE, COPY_DATA, COPY_DONE, COPY_FAIL, DESCRIBE, EXECUTE, FLUSH, FUNCTION_CALL, PARSE,
    QUERY, SYNC, TERMINATE,
};
use crate::wire::messages::{self, HEADER_BYTES, Header};
use crate::wire::statement::control::Kind;

impl Relay {
    pub(super) fn read_client(&mut self) -> Result<(), Wait> {
        if self.expected.mode() == Mode::NeedsSync && self.up.is_between_messages() {
            self.send_sync(Fate::Forwarded);
        }
        let header = match messages::header(self.up.rest()) {
            Ok(header) => header.ok_or(Wait::Client)?,
            Err(error) => return self.violation(error.to_string()),
        };
        if self.up.is_backlogged() || self.down.is_backlogged() {
            return Err(Wait::Server);
        }
        // If the gateway's messages in front of a Query fail, the server would skip this one too.
        self.await_mark(Mark::BeforeQuery)?;
        let is_full =
            self.expected.is_full() || self.statements.is_full() || self.portals.is_full();
        if is_full && self.expected.mode() != Mode::Copying {
            self.await_answers()?;
        }
        if self.answer_opening(header)? {
            self.outcomes = Outcomes::default();
            return Ok(());
        }
        self.send_opening_before(header);
        self.withhold_unit();
        match header.kind {
            QUERY | FUNCTION_CALL | PARSE | BIND | DESCRIBE | EXECUTE | CLOSE => {
                match self.expected.mode() {
                    Mode::Skipping => self.up.discard(header.total as u64),
                    _ => self.request(header)?,
                }
                // `answer_opening` asks for the admission of a Bind while its Parse still waits.
                if header.kind != PARSE || matches!(self.outcomes.admission, Admission::NotAsked) {
                    self.outcomes = Outcomes::default();
                }
            }
            SYNC => self.sync(header)?,
            COPY_DATA | COPY_DONE | COPY_FAIL => {
                self.await_copy()?;
                if header.kind != COPY_DATA {
                    self.expected.end_copy();
                }
                self.up.pass(header.total as u64);
            }
            TERMINATE => {
                self.up.pass(header.total as u64);
                self.phase = Phase::Terminated;
            }
            _ => self.up.pass(header.total as u64),
        }
        if self.expected.unit() == Unit::Empty
            && let Some(read_only) = &mut self.read_only
        {
            read_only.end_unit();
        }
        Ok(())
    }

    /// Waits until the server has answered every message.
    pub(super) fn await_answers(&mut self) -> Result<(), Wait> {
        if self.expected.oldest().is_none() {
            return Ok(());
        }
        if self.expected.mode() == Mode::Copying {
            // The server waits for data, and would fail at the client's next message.
            let reason = b"the client sent another request before the end of its data\0";
            self.up.insert(&messages::message(COPY_FAIL, reason));
            self.expected.end_copy();
        }
        if self.expected.take_flush() {
            self.up.insert(&messages::message(FLUSH, b""));
        }
        Err(Wait::Server)
    }

    /// Waits until the server has answered the entries of one kind.
    pub(super) fn await_mark(&mut self, mark: Mark) -> Result<(), Wait> {
        match self.expected.has(mark) {
            true => self.await_answers(),
            false => Ok(()),
        }
    }

    /// Reads a request from `bytes`, once its first `limit` bytes have arrived.
    pub(super) fn look_at(
        &self,
        header: Header,
        bytes: &[u8],
        limit: usize,
    ) -> Result<(Message, Option<Objection>), Wait> {
        let end = header.total.min(HEADER_BYTES + limit);
        // The server reports a changed setting only at the end of its unit.
        let quoting = match self.expected.unit() >= Unit::Runs {
            true => Quoting::UNKNOWN,
            false => self.quoting,
        };
        let inspection = Inspection {
            head: bytes.get(HEADER_BYTES..end).ok_or(Wait::Client)?,
            is_whole: end == header.total,
            quoting,
            statements: &self.statements,
            portals: &self.portals,
        };
        Ok(inspection.read(header.kind))
    }

    /// Sends a request to the server, with the pins that it needs.
    fn forward(&mut self, header: Header, message: Message) {
        match message {
            Message::Query(query) => return self.forward_query(header, &query),
            Message::Parse { name, meaning } => return self.forward_parse(header, &name, meaning),
            Message::Bind(bind) => return self.forward_bind(header, bind),
            Message::FunctionCall => {
                self.pin_before_query(Step::Run(Kind::Query));
                self.expect(Sent::Query, Step::Run(Kind::Query));
            }
            Message::Execute { portal, meaning } => {
                return self.forward_execute(header, &portal, &meaning);
            }
            Message::Describe(target) => {
                let fate = match target {
                    Target::Statement(name) => match self.statements.get(&name) {
                        Prepared::LocalTickets { statement, .. } => Fate::Replaced(statement),
                        _ => Fate::Forwarded,
                    },
                    Target::Portal(_) => Fate::Forwarded,
                };
                self.expected.push(Sent::Describe, Step::Nothing, fate);
            }
            Message::Close(target) => {
                let position = self.expect(Sent::Close, Step::Nothing);
                let (names, name) = match target {
                    Target::Statement(name) => (&mut self.statements, name),
                    Target::Portal(name) => (&mut self.portals, name),
                };
                names.set(position, &name, Prepared::ORDINARY);
            }
        }
        self.up.pass(header.total as u64);
    }

    /// Records that the next message drops the unnamed statement, even if that message fails.
    pub(super) fn forget_unnamed(&mut self) {
        if self.statements.may_know(b"") {
            let position = self.expect(Sent::Marker, Step::Nothing);
            self.statements.set(position, b"", Prepared::ORDINARY);
        }
    }

    fn request(&mut self, header: Header) -> Result<(), Wait> {
        if self.needs_exact_state() {
            self.await_mark(Mark::UnitEnd)?;
        }
        self.await_deallocation()?;
        let (message, objection) = self.inspect(header)?;
        if objection == Some(Objection::LongName) {
            return self.violation("the name of a prepared statement is too long".into());
        }
        self.await_order(header, &message)?;
        if self.depends_on_tickets(&message) || self.is_in_doubt(&message) {
            self.await_mark(Mark::UnitEnd)?;
        }
        if objection == Some(Objection::SessionTickets) {
            return self.refuse_session(Refusal::SESSION_TICKET);
        }
        // A refused Query opens no transaction, so later work would run without its tickets.
        if let Some(refusal) = &self.outcomes.shortage
            && header.kind == QUERY
            && (message.may_present() || objection.is_some())
        {
            return self.refuse_session(refusal.clone());
        }
        // The client's work must not run if a `BEGIN` or a setting of the gateway fails.
        let has_effect = |kind| !matches!(kind, Kind::Setting | Kind::ReadOnly);
        let needs_opening = message.runs(has_effect) || !message.tickets().is_empty();
        if self.expected.has_unit_aside() && needs_opening {
            return Err(Wait::Server);
        }
        let denial = match objection {
            _ if self.outcomes.shortage.is_some() => {
                self.outcomes.shortage.clone().map(Denial::Fence)
            }
            Some(Objection::Ambiguous) => Some(UNREADABLE),
            Some(_) => Some(Denial::MISPLACED),
            None => self
                .enforce_read_only(header)?
                .or_else(|| self.denial(&message)),
        };
        if let Some(denial) = denial {
            return self.refuse(header, &denial);
        }
        self.admit(&message)?;
        self.make_routine_atomic(&message)?;
        if self.options.has_rules && message.runs(|kind| kind == Kind::TwoPhase) {
            self.events.push_back(Event::ObservedTwoPhase);
        }
        self.note_for_read_only(header);
        self.forward(header, message);
        Ok(())
    }

    /// Reads the start of the next request, or all of it if tickets or pins depend on the rest.
    fn inspect(&mut self, header: Header) -> Result<(Message, Option<Objection>), Wait> {
        let (message, objection) = self.look_at(header, self.up.rest(), STATEMENT_LOOK_BYTES)?;
        let is_long = header.total > HEADER_BYTES + STATEMENT_LOOK_BYTES;
        let matters = || {
            // On a connection that is fenced as a whole, the relay adds nothing to a transaction.
            // It reads a long Query only if it must refuse a PREPARE TRANSACTION in it.
            let may_prepare = self.has_fenced_backend() && self.options.allows_two_phase;
            let is_watched = may_prepare || self.may_need_pin(self.expected.forecast());
            (header.kind == QUERY && is_watched)
                || message.may_present()
                || objection == Some(Objection::Misplaced)
        };
        let fits = header.total <= HOLDER_MESSAGE_BYTES_MAX && self.outcomes.shortage.is_none();
        if is_long && fits && matters() {
            self.up.reserve(header.total);
            return self.look_at(header, self.up.rest(), header.total);
        }
        Ok((message, objection))
    }

    /// Whether the relay treats a request differently in a transaction with tickets, even if their
    /// pin is taken, or behind a lone ticket. An error in an earlier unit may have skipped a
    /// `BEGIN`, a ticket or a `COMMIT`, so the forecast cannot tell whether that applies.
    fn depends_on_tickets(&self, message: &Message) -> bool {
        let state = self.expected.forecast();
        !message.tickets().is_empty()
            || state.follows_lone_ticket && message.starts_unfenced()
            || message.runs(|kind| match kind {
                // A pin follows these, and would take the snapshot of an unrelated transaction.
                Kind::Unset | Kind::ResetAll => state.has_tickets,
                // The gateway may put its snapshot check into the Query of a `LOCK TABLE`. Two
                // statements form a transaction block, so the lock would succeed outside one.
                Kind::Lock => state.has_early_snapshot,
                Kind::TwoPhase => self.is_holder,
                _ => false,
            })
    }

    /// Whether the meaning of a request depends on the outcome of an earlier unit.
    fn is_in_doubt(&self, message: &Message) -> bool {
        let (names, name) = match message {
            Message::Bind(Bind {
                statement: name, ..
            })
            | Message::Describe(Target::Statement(name)) => (&self.statements, name),
            Message::Execute { portal, .. } => (&self.portals, portal),
            Message::Query(query) => return query.may_hide_ticket,
            _ => return false,
        };
        names.is_in_doubt(name, self.expected.unit_start())
    }

    /// Returns the reason, if any, why the session's state forbids a request.
    fn denial(&self, message: &Message) -> Option<Denial> {
        if let Message::Parse { name, meaning } = message
            && meaning.has_tickets()
            && !self.statements.has_room_for_tickets(name)
        {
            return Some(Denial::TOO_MANY_STATEMENTS);
        }
        if self.expected.forecast().follows_lone_ticket && message.starts_unfenced() {
            return Some(Denial::AFTER_LONE_TICKET);
        }
        // A prepared transaction outlives its session, so no successor could end it.
        if message.runs(|kind| kind == Kind::TwoPhase) {
            let has_tickets = self.expected.forecast().has_tickets
                || !message.tickets().is_empty()
                || self.options.has_login;
            if has_tickets || (self.options.has_rules && !self.options.observes) {
                return Some(Denial::TwoPhase);
            }
        }
        if self.outcomes.is_cancelled && message.tickets().is_empty() && !message.may_present() {
            return Some(Denial::Cancelled);
        }
        self.cannot_pin(message)
    }

    fn forward_parse(&mut self, header: Header, name: &[u8], meaning: Prepared) {
        if self.expected.forecast().status == Status::Open {
            // A Parse locks the statement's tables, with which a paused holder could block others.
            self.pin_before(meaning.step());
        }
        match &meaning {
            Prepared::LocalTickets { statement, .. } => {
                self.replace(header, &messages::parse(name, statement.placeholder()));
            }
            _ => self.up.pass(header.total as u64),
        }
        if name.is_empty() {
            self.forget_unnamed();
        }
        let position = self.expect(Sent::Parse, Step::Nothing);
        self.statements.set(position, name, meaning);
    }

    fn forward_bind(&mut self, header: Header, bind: Bind) {
        if let Prepared::LocalTickets {
            statement,
            on_server,
        } = &bind.meaning
        {
            return self.present_in_bind(header, &bind, statement, on_server.as_deref());
        }
        self.pin_before(bind.meaning.step());
        self.up.pass(header.total as u64);
        let position = self.expect(Sent::Bind, Step::Nothing);
        self.portals.set(position, &bind.portal, bind.meaning);
    }

    fn forward_execute(&mut self, header: Header, portal: &[u8], meaning: &Prepared) {
        self.pin_before(meaning.step());
        let step = self.qualify(meaning.step(), self.expected.forecast());
        for text in self.statements_before(step) {
            self.run(&text, &[], Step::Nothing, &Fate::Dropped);
        }
        self.up.pass(header.total as u64);
        let position =
            self.expected
                .push_with(Sent::Execute, step, Fate::Forwarded, meaning.passes());
        if let Prepared::Deallocates(_, dropped) = meaning {
            self.statements.deallocate(position, dropped);
        }
        // A portal has its effect only once. A further Execute can only fetch rows.
        self.portals.set(position, portal, Prepared::ORDINARY);
        self.pin_behind(step);
    }

    fn sync(&mut self, header: Header) -> Result<(), Wait> {
        self.await_copy()?;
        if header.total != HEADER_BYTES {
            return self.violation(messages::BadLength(SYNC).to_string());
        }
        if self.expected.mode() == Mode::Copying {
            self.up.discard(header.total as u64);
            return Ok(());
        }
        self.end_own_block()?;
        self.up.pass(header.total as u64);
        self.expect(Sent::Sync, Step::Nothing);
        Ok(())
    }

    /// Waits until a pooler knows which prepared statements are gone. PgBouncer omits the Parse of
    /// a statement that it has prepared before, such as one of the gateway, and learns of a
    /// deallocation only from the server's answer.
    pub(super) fn await_deallocation(&mut self) -> Result<(), Wait> {
        match self.options.shares_backend {
            true => self.await_mark(Mark::Deallocation),
            false => Ok(()),
        }
    }

    /// Waits until it is known whether the server has begun a `COPY FROM STDIN`. The server ignores
    /// a Sync during the `COPY`, but answers it if the `COPY` has just failed, and the gateway
    /// could not tell which happened. So the server never gets such a Sync.
    fn await_copy(&mut self) -> Result<(), Wait> {
        match self.expected.mode() {
            Mode::Copying => Ok(()),
            _ => self.await_mark(Mark::Copy),
        }
    }

    /// Ends the session at a statement whose tickets would fence nothing, because after a mere
    /// error the program might continue.
    fn refuse_session(&mut self, refusal: Refusal) -> Result<(), Wait> {
        // The client would take the error for the answer to an earlier statement, which may commit.
        self.await_answers()?;
        if !self.down.is_between_messages() {
            return Err(Wait::Server);
        }
        let error = messages::refusal(&refusal);
        self.dismiss(&error, refusal.to_string());
        self.events.push_back(Event::Refused(refusal));
        Ok(())
    }

    /// Ends the session because the client has violated the protocol.
    fn violation(&mut self, reason: String) -> Result<(), Wait> {
        if !self.up.all_sent() {
            return Err(Wait::Server);
        }
        let error = messages::fatal("08P01", &reason, None, None);
        self.dismiss(&error, reason);
        Ok(())
    }
}
