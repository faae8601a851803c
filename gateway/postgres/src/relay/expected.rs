//! The queue of the answers that the server owes, and the state of the transaction at both ends of
//! that queue. Sees message types, never bytes.
//!
//! After an error the server skips the rest of the unit. So a forecast of the transaction's state
//! is exact for the next message of the same unit: if the forecast is wrong, that message never
//! runs. Across units a forecast may be wrong, and the relay waits wherever that would matter.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use super::audit::Audit;
use super::deferred::Deferred;
use super::local_tickets::TicketStatement;
use super::transaction::{Savepoints, Status, Step, Transaction};
use crate::limits::{IDLE_QUEUE_ENTRIES_MAX, UNANSWERED_MESSAGES_MAX};
use crate::wire::messages::backend;
use crate::wire::statement::control::Kind;

/// The number of an entry among all entries that a session's queue has had.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Position(u64);

/// A message, or one statement of a Query, that the server has not answered yet.
#[derive(Clone, Debug)]
pub(super) struct Entry {
    pub(super) sent: Sent,
    pub(super) step: Step,
    pub(super) fate: Fate,
    /// The passes of a [`Step::Ticket`], or the arguments of a [`Step::Pin`], one on each line.
    passes: Option<Arc<str>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Sent {
    Parse,
    Bind,
    Describe,
    Execute,
    Close,
    Sync,
    /// One statement of the Query whose entry follows.
    Statement,
    /// A Query or FunctionCall. Its step stands for all statements that have no entry.
    Query,
    /// No message: this entry is complete as soon as the server gets to it.
    Marker,
}

/// The treatment of an entry's answers. Notices and notifications always reach the client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Fate {
    Forwarded,
    /// The client gets the description of this statement instead.
    Replaced(Arc<TicketStatement>),
    /// The client gets only an error, which it takes for the answer to its next message.
    Dropped,
    /// Dropped, in front of a Query. The client takes an error for the answer to that Query, which
    /// the server skips up to a Sync of the gateway, or refuses behind one.
    BeforeQuery,
    /// Dropped, because the client expects no answer, not even an error. An error ends the session.
    Aside,
}

/// The way in which the server will treat the next message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Mode {
    #[default]
    Normal,
    /// The server reads the data of a `COPY`, and ignores a Sync.
    Copying,
    /// The server discards all messages up to the client's next Sync.
    Skipping,
    /// The server discards all messages up to a Sync, which the gateway has to send.
    NeedsSync,
}

/// The content of the unit that the client has not ended yet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Unit {
    #[default]
    Empty,
    /// The unit has only prepared, described or closed statements.
    Prepares,
    Runs,
    /// The gateway has opened a transaction block in this unit, and has to end it.
    InOwnBlock,
}

/// The kinds of entry for which a later message may have to wait.
#[derive(Clone, Copy, Debug)]
pub(super) enum Mark {
    /// The end of a unit whose failure would make the forecast wrong.
    UnitEnd,
    /// The end of any unit, including the gateway's own.
    Ready,
    Aside,
    BeforeQuery,
    /// A statement that may begin a `COPY FROM STDIN`.
    Copy,
    /// A statement that drops prepared statements.
    Deallocation,
    /// A statement that may take long, or end a transaction.
    Slow,
    /// A step at which a savepoint precedes a pin.
    SavepointBeforePin,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Expected {
    entries: VecDeque<Entry>,
    /// The position of the oldest entry.
    front: Position,
    /// For each [`Mark`], the position behind its newest entry.
    marks: [Position; 8],
    /// The server will send the answers before this position without a further Flush.
    flushed: Position,
    /// The messages from this position on have not left the gateway. Earlier ones may have.
    written: Position,
    /// Whether the server has answered an Execute of the client, but not yet the end of its unit.
    has_executed: bool,
    /// Whether the client has got the error of a [`Fate::BeforeQuery`] whose Query is unanswered.
    has_failed_before_query: bool,
    mode: Mode,
    unit: Unit,
    /// The state as of the server's last answer.
    confirmed: State,
    /// Caches the result of applying all entries to `confirmed`.
    forecast: State,
    /// The session's passes, if the audit requires each transaction to pin them.
    session_passes: Option<String>,
    lacks_pin: bool,
}

#[derive(Clone, Debug, Default)]
struct State {
    transaction: Transaction,
    deferred: Deferred,
    audit: Audit,
}

impl Entry {
    /// Whether a server message of this type is the last one for this entry.
    pub(super) fn ends_with(&self, kind: u8) -> bool {
        use backend::*;
        match self.sent {
            Sent::Parse => kind == PARSE_COMPLETE,
            Sent::Bind => kind == BIND_COMPLETE,
            Sent::Close => kind == CLOSE_COMPLETE,
            Sent::Describe => matches!(kind, ROW_DESCRIPTION | NO_DATA),
            Sent::Execute => matches!(kind, COMMAND_COMPLETE | EMPTY_QUERY | PORTAL_SUSPENDED),
            Sent::Statement => kind == COMMAND_COMPLETE,
            Sent::Sync | Sent::Query => kind == READY_FOR_QUERY,
            Sent::Marker => false,
        }
    }

    fn ends_unit(&self) -> bool {
        matches!(self.sent, Sent::Sync | Sent::Query)
    }

    /// Whether the entry raises an error, which is the only work that the gateway itself sends.
    fn is_refusal(&self) -> bool {
        self.step.is_work() && self.fate == Fate::Dropped
    }

    fn apply_to(&self, state: &mut State, session: Option<&str>) {
        state.apply(self, session);
        if self.ends_unit() {
            state.end_unit(state.transaction.status);
        }
    }
}

impl State {
    fn allows(&self, entry: &Entry, session: Option<&str>) -> bool {
        let status = self.transaction.status;
        let allows = |step| self.audit.allows(step, status, session);
        let commits = entry.ends_unit() && status == Status::Outside;
        (entry.is_refusal() || allows(entry.step)) && (!commits || allows(Step::Run(Kind::End)))
    }

    fn apply(&mut self, entry: &Entry, session: Option<&str>) {
        let (passes, status) = (entry.passes.as_ref(), self.transaction.status);
        if !entry.is_refusal() {
            self.audit.apply(entry.step, passes, status, session);
        }
        self.transaction.apply(entry.step);
        self.deferred.apply(entry.step, passes, self.transaction);
    }

    fn end_unit(&mut self, status: Status) {
        if status == Status::Outside {
            self.audit = Audit::default();
        }
        self.transaction.end_unit(status);
        self.deferred.apply(Step::Nothing, None, self.transaction);
    }
}

impl Expected {
    /// Records a message that goes to the server, and returns the position of its entry.
    pub(super) fn push(&mut self, sent: Sent, step: Step, fate: Fate) -> Position {
        self.push_with(sent, step, fate, None)
    }

    /// Records a statement with its passes, if it is a [`Step::Ticket`] or a [`Step::Pin`].
    pub(super) fn push_with(
        &mut self,
        sent: Sent,
        step: Step,
        fate: Fate,
        passes: Option<Arc<str>>,
    ) -> Position {
        let entry = Entry {
            sent,
            step,
            fate,
            passes,
        };
        let (position, session) = (self.back(), self.session_passes.as_deref());
        self.lacks_pin |= !self.forecast.allows(&entry, session);
        entry.apply_to(&mut self.forecast, session);
        self.mark(&entry, Position(position.0 + 1));
        self.unit = match sent {
            Sent::Sync | Sent::Query => Unit::Empty,
            Sent::Bind | Sent::Execute if entry.fate == Fate::Forwarded || step.is_work() => {
                self.unit.max(Unit::Runs)
            }
            _ => self.unit.max(Unit::Prepares),
        };
        self.mode = Mode::Normal;
        self.entries.push_back(entry);
        self.pass_markers();
        position
    }

    pub(super) fn require_session_pin(&mut self, passes: Option<String>) {
        self.session_passes = passes;
    }

    /// Whether an entry has failed the audit, so that its message must not reach the server.
    pub(super) fn lacks_pin(&self) -> bool {
        self.lacks_pin
    }

    pub(super) fn enter_own_block(&mut self) {
        self.unit = Unit::InOwnBlock;
    }

    /// Returns whether the server needs a Flush to send all outstanding answers. If so, the caller
    /// has to send one.
    pub(super) fn take_flush(&mut self) -> bool {
        let back = self.back();
        std::mem::replace(&mut self.flushed, back) < back
    }

    /// Records that the messages of all entries so far may have reached the server.
    pub(super) fn note_write(&mut self) {
        self.written = self.back();
    }

    /// Whether the client's oldest unit without an end may have had an effect: the server may have
    /// a message that it has not answered, or has run a statement, which can have committed.
    /// Messages with [`Fate::Aside`] do not count, because they are no work of the client.
    pub(super) fn may_have_run(&self) -> bool {
        let mut written = (self.front.0..self.written.0).zip(&self.entries);
        self.has_executed || written.any(|(_, entry)| entry.fate != Fate::Aside)
    }

    /// Records the last answer to the oldest entry, and returns its step.
    pub(super) fn complete(&mut self) -> Step {
        let Some(entry) = self.pop() else {
            return Step::Nothing;
        };
        self.confirmed.apply(&entry, self.session_passes.as_deref());
        self.pass_markers();
        entry.step
    }

    /// Records a ReadyForQuery.
    pub(super) fn ready(&mut self, status: Status) {
        while let Some(entry) = self.pop() {
            if entry.ends_unit() {
                self.confirmed.apply(&entry, self.session_passes.as_deref());
                break;
            }
        }
        self.confirmed.end_unit(status);
        if self.entries.is_empty() {
            self.entries.shrink_to(IDLE_QUEUE_ENTRIES_MAX);
        }
        self.pass_markers();
        if !self.has(Mark::UnitEnd) {
            self.forecast.clone_from(&self.confirmed);
            for entry in &self.entries {
                entry.apply_to(&mut self.forecast, self.session_passes.as_deref());
            }
        }
    }

    /// Records an error, and returns the positions of the entries that now have no effect.
    pub(super) fn fail(&mut self) -> Range<Position> {
        let first = self.front;
        let Some(failed) = self.entries.front() else {
            return first..first;
        };
        self.confirmed.transaction.fail();
        let resumes_at = match failed.sent {
            Sent::Statement | Sent::Query => Sent::Query,
            _ => Sent::Sync,
        };
        let otherwise = match failed.fate {
            Fate::BeforeQuery => Mode::NeedsSync,
            _ => Mode::Skipping,
        };
        self.has_failed_before_query |= failed.fate == Fate::BeforeQuery;
        while self.oldest().is_some_and(|it| it.sent != resumes_at) {
            self.pop();
        }
        self.mode = match self.entries.is_empty() {
            true => otherwise,
            false => Mode::Normal,
        };
        first..self.front
    }

    /// Whether the client has already got an error for the message that the server answers next.
    pub(super) fn has_reported_error(&self) -> bool {
        self.has_failed_before_query
    }

    /// Records a CopyInResponse.
    pub(super) fn begin_copy(&mut self) {
        self.mode = Mode::Copying;
    }

    /// Records a CopyDone or CopyFail.
    pub(super) fn end_copy(&mut self) {
        if self.mode != Mode::Copying {
            return;
        }
        // The server has ignored each Flush during the `COPY`.
        (self.mode, self.flushed) = (Mode::Normal, self.marks[Mark::UnitEnd as usize]);
        let is_last = self.marks[Mark::Copy as usize].0 == self.front.0 + 1;
        if is_last && self.oldest().is_some_and(|it| it.sent != Sent::Query) {
            self.marks[Mark::Copy as usize] = self.front;
        }
    }

    pub(super) fn oldest(&self) -> Option<&Entry> {
        self.entries.front()
    }

    /// Whether an entry of this kind is unanswered.
    pub(super) fn has(&self, mark: Mark) -> bool {
        self.marks[mark as usize] > self.front
    }

    /// Whether an entry with [`Fate::Aside`] is unanswered in an earlier unit, so that the server
    /// would not skip the next message after its failure.
    pub(super) fn has_unit_aside(&self) -> bool {
        self.has(Mark::Aside)
            && self.marks[Mark::Ready as usize] >= self.marks[Mark::Aside as usize]
    }

    /// Returns the position before which every entry is answered.
    pub(super) fn answered(&self) -> Position {
        self.front
    }

    /// Returns the position at which the current unit begins.
    pub(super) fn unit_start(&self) -> Position {
        self.marks[Mark::UnitEnd as usize]
    }

    /// Whether the server will send a ReadyForQuery without further input.
    pub(super) fn awaits_ready(&self) -> bool {
        self.has(Mark::UnitEnd) && self.mode == Mode::Normal
    }

    pub(super) fn is_full(&self) -> bool {
        self.entries.len() >= UNANSWERED_MESSAGES_MAX
    }

    pub(super) fn is_idle(&self) -> bool {
        self.entries.is_empty() && self.unit == Unit::Empty && self.mode == Mode::Normal
    }

    pub(super) fn mode(&self) -> Mode {
        self.mode
    }

    pub(super) fn unit(&self) -> Unit {
        self.unit
    }

    /// Returns the transaction's state as of the server's last answer.
    pub(super) fn transaction(&self) -> Transaction {
        self.confirmed.transaction
    }

    /// Returns the state in which the next message will run, if no unanswered message fails.
    pub(super) fn forecast(&self) -> Transaction {
        self.forecast.transaction
    }

    /// Returns the deferred pins that belong to [`Expected::forecast`].
    pub(super) fn deferred(&self) -> &Deferred {
        &self.forecast.deferred
    }

    /// Returns the state that still matters once all entries are answered.
    #[cfg(test)]
    pub(super) fn without_queue(&self) -> impl std::fmt::Debug {
        let states = (&self.confirmed, &self.forecast);
        (self.mode, self.unit, self.has_executed, states)
    }

    /// Returns the number of entries for which the queue has memory.
    #[cfg(test)]
    pub(super) fn capacity(&self) -> usize {
        self.entries.capacity()
    }

    fn mark(&mut self, entry: &Entry, behind: Position) {
        let mut set = |mark: Mark| self.marks[mark as usize] = behind;
        match entry.fate {
            Fate::Aside => set(Mark::Aside),
            Fate::BeforeQuery => set(Mark::BeforeQuery),
            _ if entry.ends_unit() => set(Mark::UnitEnd),
            _ => {}
        }
        if let Step::Run(kind) = entry.step {
            if matches!(kind, Kind::CopyIn | Kind::Unknown) {
                set(Mark::Copy);
            }
            if matches!(kind, Kind::Deallocate | Kind::DiscardAll) {
                set(Mark::Deallocation);
            }
            if !matches!(
                kind,
                Kind::Begin | Kind::Setting | Kind::ReadOnly | Kind::Savepoint
            ) {
                set(Mark::Slow);
            }
        }
        if self.forecast.transaction.savepoints == Savepoints::BeforePin {
            set(Mark::SavepointBeforePin);
        }
        if entry.ends_unit() {
            set(Mark::Ready);
            self.flushed = behind;
        }
    }

    /// Returns the position behind the newest entry.
    pub(super) fn back(&self) -> Position {
        Position(self.front.0 + self.entries.len() as u64)
    }

    fn pop(&mut self) -> Option<Entry> {
        let entry = self.entries.pop_front()?;
        self.front.0 += 1;
        if entry.fate == Fate::Forwarded {
            self.has_executed |= entry.sent == Sent::Execute;
            self.has_failed_before_query &= !entry.ends_unit();
            self.has_executed &= !entry.ends_unit();
        }
        Some(entry)
    }

    fn pass_markers(&mut self) {
        while self.oldest().is_some_and(|it| it.sent == Sent::Marker) {
            self.pop();
        }
    }
}
