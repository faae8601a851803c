//! Places the pin: the call that locks a transaction's passes and checks them. No work of a
//! transaction with tickets may run or commit without it.
//!
//! - `SELECT set_config(..)` gets the pin as its `WHERE` clause, so ticket and pin end together.
//! - The pin takes the transaction's snapshot, after which `SET TRANSACTION` fails. So after `SET
//!   LOCAL` it is *due*, and goes in front of the first work. If the transaction has already done
//!   work, the pin follows the ticket at once.
//! - `LOCK TABLE` is meant to precede the snapshot. If a pin has taken that before the client's
//!   first query, the gateway refuses the lock above `READ COMMITTED`.
//! - A further ticket adds to the earlier ones. The gateway's statement pins the passes in the
//!   setting, and those of the `deferred` tickets that it has replaced.
//! - If a savepoint precedes the pin, its rollback or release makes the pin due again. The
//!   statement reads local settings, so it never pins a ticket that was rolled back.
//! - A procedure could commit, and continue without its pin. So it always runs in a block.
//! - If the gateway cannot read a statement that could part a ticket from its pin, it refuses it.
//!
//! In transaction mode, the pin of a login's locks is due at the start of each transaction,
//! whatever tickets that transaction presents or withdraws. If the transaction has presented none,
//! the pin also puts the login's passes into `fence.ticket`, where the triggers of guard rules find
//! them.
//!
//! # Example: one ticket
//!
//! A holder with token 7 pauses inside its transaction, and its successor gets token 8:
//!
//! ```text
//! the holder sends              in the database
//! BEGIN
//! SET LOCAL fence.ticket = t7   token 7 is admitted, and its pass replaces the ticket
//! UPDATE ..                     the pin runs first: it locks the pass, and finds it
//! (pauses)                      token 8's admission waits for that lock, and then ends the backend
//! COMMIT                        fails: the transaction was rolled back
//! ```
//!
//! If the holder pauses before its `UPDATE` instead, the admission of token 8 deletes the pass
//! without waiting. The pin then finds no pass and raises `FN001`, so the `UPDATE` never runs.
//!
//! # Example: two tickets and a savepoint
//!
//! `pin(setting)` pins the passes that are in `fence.ticket` at that moment. Ticket b replaces a
//! there before any pin has run, so the gateway remembers a. `fence.counts_1` is the flag by which
//! a later pin could tell whether b has been rolled back: see `deferred`.
//!
//! ```text
//! the client sends             the gateway adds in front     afterwards the pin is
//! BEGIN
//! SET LOCAL fence.ticket = a                                 due
//! SET TRANSACTION ..                                         due: no snapshot yet
//! SAVEPOINT s                                                due
//! SET LOCAL fence.ticket = b   SET LOCAL fence.counts_1      due
//! UPDATE ..                    SELECT pin(setting), pin(a)   taken for b and a
//! ROLLBACK TO s                                              due: the server has unlocked both
//! UPDATE ..                    SELECT pin(setting), pin(a)   taken for a: the setting is a again
//! SELECT set_config(.., c)     (WHERE pin(c), behind)        taken for a and c
//! COMMIT
//! ```

use lockd_fence::refusal::Refusal;

use super::deferred::defers;
use super::expected::{Fate, Mark, Unit};
use super::inspection::Message;
use super::local_tickets::PIN;
use super::own_messages::Denial;
use super::transaction::{Pin, Progress, Savepoints, Status, Step, Transaction};
use super::{Relay, Wait};
use crate::wire::messages::{raise, raise_refusal, raising_if};
use crate::wire::statement::control::Kind;

/// The SQL condition that a transaction uses one snapshot for all its statements.
pub(super) const KEEPS_SNAPSHOT: &str =
    "pg_catalog.current_setting('transaction_isolation') IN ('repeatable read', 'serializable')";

pub(super) const UNREADABLE: Denial = Denial::misplaced(
    "the gateway cannot read this statement, and so cannot fence it: the message is longer than 16 \
     MiB, the session's settings make its backslashes ambiguous, or the session has too many \
     prepared statements; present the ticket with set_config, in a message of its own",
);

const IN_READ_ONLY_SAVEPOINT: Refusal = Refusal::Misplaced(
    "under REPEATABLE READ and SERIALIZABLE, tickets cannot change in a read-only savepoint; \
     release it first",
);

const LOCK_AFTER_PIN: &str = "this LOCK TABLE comes too late: the ticket has already taken the \
    transaction's snapshot, which would miss the writes that commit before the lock (FN005)";

const LOCK_EARLIER: &str = "Lock all tables in one statement, before any savepoint, and before \
    set_config or directly after SET LOCAL. Or use READ COMMITTED.";

const NEEDS_BLOCK: Denial = Denial::misplaced(
    "under a ticket, a fast-path function call needs BEGIN first, and so does a pipeline in which \
     a simple query or a transaction command follows DO or CALL",
);

impl Relay {
    /// Whether the transaction has locked tables and has no pin, so that a successor could not find
    /// it.
    pub(super) fn locks_without_pin(&self) -> bool {
        let now = self.expected.transaction();
        now.status == Status::Open && now.progress >= Progress::Locked && self.is_pin_due(now)
    }

    /// Whether the next request must wait for the outcome of earlier units. If not, each state in
    /// which those units can end has its pin, and keeps it at every rollback to a savepoint.
    pub(super) fn needs_exact_state(&self) -> bool {
        self.may_need_pin(self.expected.forecast())
            || self.expected.transaction().savepoints == Savepoints::BeforePin
            || self.expected.has(Mark::SavepointBeforePin)
            || !self.login_passes.text.is_empty()
    }

    /// Whether statements that present no ticket can make a pin necessary in this state.
    pub(super) fn may_need_pin(&self, state: Transaction) -> bool {
        let is_loose = state.pin != Pin::Taken || state.savepoints == Savepoints::BeforePin;
        (state.has_tickets && is_loose) || self.pins_session()
    }

    /// Whether the work of a transaction needs a pin.
    pub(super) fn is_fenced(&self, state: Transaction) -> bool {
        state.has_tickets || self.pins_session()
    }

    pub(super) fn needs_pin_before(&self, step: Step, state: Transaction) -> bool {
        // Table locks survive an error in a later savepoint, so their pin has to survive it too.
        let keeps_locks = step == Step::Run(Kind::Savepoint) && state.progress >= Progress::Locked;
        let erases_flags =
            step == Step::Run(Kind::ResetAll) && self.expected.deferred().depends_on_flags();
        self.is_pin_due(state)
            && state.status != Status::Failed
            && (step.is_work() || keeps_locks || erases_flags)
    }

    /// Whether a pin has to follow a step at once. `state` is the state after that step.
    pub(super) fn needs_pin_behind(&self, step: Step, state: Transaction) -> bool {
        let changes_tickets = matches!(
            step,
            Step::Ticket | Step::PinnedTicketBeforePin | Step::Run(Kind::Unset | Kind::ResetAll)
        );
        changes_tickets
            && self.is_pin_due(state)
            && (!defers(state) || self.expected.deferred().is_full())
    }

    /// Whether a procedure could commit the transaction that has its pin.
    pub(super) fn needs_block(&self, state: Transaction) -> bool {
        self.is_fenced(state) && state.status == Status::Outside
    }

    /// Replaces a savepoint or a further ticket by its `BeforePin` step if a pin is still due, so
    /// that the transaction's state records their order.
    pub(super) fn qualify(&self, step: Step, state: Transaction) -> Step {
        let has_others = self.pins_session() || !self.expected.deferred().is_empty();
        match step {
            _ if !self.is_pin_due(state) => step,
            Step::Run(Kind::Savepoint) => Step::SavepointBeforePin,
            Step::PinnedTicket if has_others => Step::PinnedTicketBeforePin,
            step => step,
        }
    }

    /// Returns the statements that have to precede a change of `fence.ticket` after a savepoint, or
    /// a table lock after the pin.
    pub(super) fn statements_before(&self, step: Step) -> Vec<String> {
        let state = self.expected.forecast();
        let mut statements = self.expected.deferred().flags_before(step, state);
        // With an old snapshot, only a row lock reveals a deleted pass, and a read-only savepoint
        // cannot take one. The pin is repeated after the savepoint's release, and must then find
        // the same passes in `fence.ticket`. So refuse to change them.
        let may_lose_check = state.has_read_only_savepoint && state.has_tickets;
        if may_lose_check && step.changes_setting() && state.progress == Progress::Snapshot {
            let is_read_only = "pg_catalog.current_setting('transaction_read_only')::boolean";
            let condition = format!("{KEEPS_SNAPSHOT} AND {is_read_only}");
            let refuse = raise_refusal(&IN_READ_ONLY_SAVEPOINT);
            statements.push(raising_if(&condition, &refuse));
        }
        if step == Step::Run(Kind::Lock) && state.has_early_snapshot {
            let refuse = raise("FN005", LOCK_AFTER_PIN, None, LOCK_EARLIER);
            statements.push(raising_if(KEEPS_SNAPSHOT, &refuse));
        }
        statements
    }

    /// Sends the pin, if the client's next message of the extended protocol needs one for this
    /// step.
    pub(super) fn pin_before(&mut self, step: Step) {
        if self.needs_pin_before(step, self.expected.forecast()) {
            self.send_pin(&Fate::Dropped);
        }
    }

    /// Sends the pin, if it has to follow the Execute that was just forwarded.
    pub(super) fn pin_behind(&mut self, step: Step) {
        if self.needs_pin_behind(step, self.expected.forecast()) {
            self.send_pin(&Fate::Dropped);
        }
    }

    /// Returns the denial of a request that might run without its pin.
    pub(super) fn cannot_pin(&self, message: &Message) -> Option<Denial> {
        let state = self.expected.forecast();
        if !self.is_fenced(state) {
            return None;
        }
        let is_own_block = self.expected.unit() == Unit::InOwnBlock;
        match message {
            Message::Query(_) => is_own_block.then_some(NEEDS_BLOCK),
            Message::FunctionCall => {
                (is_own_block || self.needs_block(state)).then_some(NEEDS_BLOCK)
            }
            _ if message.runs(|kind| kind == Kind::Unknown) => {
                let is_unsafe = self.may_need_pin(state) || self.needs_block(state);
                (is_unsafe || is_own_block).then_some(UNREADABLE)
            }
            _ => (is_own_block && message.runs(Kind::controls_transaction)).then_some(NEEDS_BLOCK),
        }
    }

    /// Opens a transaction block for a `DO` or `CALL` of the extended protocol. The server then
    /// refuses a `COMMIT` in it, as PostgreSQL 18 does in any pipeline.
    pub(super) fn make_routine_atomic(&mut self, message: &Message) -> Result<(), Wait> {
        if self.needs_block(self.expected.forecast())
            && !matches!(message, Message::Query(_))
            && message.runs(|kind| kind == Kind::Routine)
        {
            // If the server skipped this `BEGIN`, the later `COMMIT` could end a block of the
            // client.
            self.await_answers()?;
            self.run("BEGIN", &[], Step::Run(Kind::Begin), &Fate::Dropped);
            self.expected.enter_own_block();
        }
        Ok(())
    }

    /// Ends the block of [`Relay::make_routine_atomic`], in front of the client's Sync.
    pub(super) fn end_own_block(&mut self) -> Result<(), Wait> {
        if self.expected.unit() == Unit::InOwnBlock {
            self.await_deallocation()?;
            // After an error, this Sync ends the skipping, and the `COMMIT` rolls back.
            self.send_sync(Fate::Dropped);
            self.close_failed_portal();
            self.run("COMMIT", &[], Step::Run(Kind::End), &Fate::Dropped);
        }
        Ok(())
    }

    fn is_pin_due(&self, state: Transaction) -> bool {
        state.pin != Pin::Taken && self.is_fenced(state)
    }

    pub(super) fn pins_session(&self) -> bool {
        !self.login_passes.text.is_empty()
    }

    pub(super) fn send_pin(&mut self, fate: &Fate) {
        // A pooler may keep the statement's text for other clients, so the passes are parameters.
        let (text, values) = self.pin_statement(|number, _| format!("${number}"));
        let values = Vec::from_iter(values.iter().map(String::as_str));
        self.run(&text, &values, Step::Pin, fate);
    }

    /// Builds the statement that pins all tickets of the transaction and of its session, and lists
    /// its arguments. `spell` turns an argument's number and value into a parameter or a literal.
    pub(super) fn pin_statement(&self, spell: fn(usize, &str) -> String) -> (String, Vec<String>) {
        let mut values = Vec::new();
        let mut argument = |passes: &str| {
            values.push(passes.to_owned());
            spell(values.len(), passes)
        };
        let own = "pg_catalog.current_setting('fence.ticket', true)";
        let (mut calls, mut otherwise) = (Vec::new(), String::new());
        if self.pins_session() {
            let login = argument(&self.login_passes.text);
            calls.push(format!("{PIN}({login})"));
            otherwise = format!(" else pg_catalog.set_config('fence.ticket', {login}, true) <> ''");
        }
        calls.push(format!(
            "case when pg_catalog.starts_with({own}, '{{') then {PIN}({own}){otherwise} end"
        ));
        calls.extend(self.expected.deferred().pins(argument));
        (format!("select {}", calls.join(", ")), values)
    }
}
