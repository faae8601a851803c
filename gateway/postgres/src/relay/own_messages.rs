//! The messages that the gateway itself sends on a session's connection, among them its refusals.
//! The server raises a refusal, so that the transaction fails as it does after any other error.

use gateway_core::telemetry::Refused;
use lockd_fence::refusal::Refusal;

use super::expected::{Fate, Position, Sent, Unit};
use super::order::is_simple;
use super::transaction::{Status, Step};
use super::{CANCELLED, Event, Relay, Wait};
use crate::wire::messages::{self, Header, frontend};
use crate::wire::statement::control::Kind;

/// The name of the gateway's own prepared statement and portal. The client may still need its
/// unnamed ones.
const NAME: &[u8] = b"lockd_setting";

/// The refusal of prepared transactions, which has a standard SQLSTATE.
pub(super) const TWO_PHASE: Refused = Refused {
    code: "0A000",
    resource: "",
    lock: "",
    text: "prepared transactions are refused on a database under guard, and under a ticket",
};

/// The reason why a client's statement does not run.
#[derive(Clone, Debug)]
pub(super) enum Denial {
    Fence(Refusal),
    TwoPhase,
    /// The statement could make a read-only session writable.
    ReadOnly,
    Cancelled,
}

impl Denial {
    pub(super) const MISPLACED: Denial = Denial::misplaced(
        "the accepted forms are SET LOCAL fence.ticket = '...' and SELECT \
         set_config('fence.ticket', $1, true)",
    );

    pub(super) const AFTER_LONE_TICKET: Denial = Denial::misplaced(
        "the last statement presented a ticket without BEGIN, so that ticket has ended, and this \
         statement would not be fenced; send BEGIN before the ticket",
    );

    pub(super) const TOO_MANY_STATEMENTS: Denial = Denial::misplaced(
        "too many prepared statements of this session hold tickets; close some, or pass the ticket \
         as a parameter",
    );

    pub(super) const fn misplaced(reason: &'static str) -> Denial {
        Denial::Fence(Refusal::Misplaced(reason))
    }

    /// Builds the statement that raises this error.
    pub(super) fn statement(&self) -> String {
        match self {
            Denial::Fence(refusal) => messages::raising_refusal(refusal),
            Denial::TwoPhase => messages::raising(
                TWO_PHASE.code,
                TWO_PHASE.text,
                Some("A prepared transaction outlives the session whose ticket covers it."),
                "Commit in one phase.",
            ),
            Denial::ReadOnly => messages::raising(
                "FN002",
                "this session has no ticket and may only read, and the statement could make it \
                 writable (FN002)",
                None,
                "Log in under a lock, or present its ticket at the start of the transaction. To \
                 read, send statements without DO, CALL and READ WRITE, and none after a COMMIT in \
                 the same message.",
            ),
            Denial::Cancelled => messages::raising(
                "57014",
                CANCELLED,
                None,
                "The statement was waiting for the admission of a ticket.",
            ),
        }
    }
}

impl Relay {
    /// Records a client's message whose answer is forwarded.
    pub(super) fn expect(&mut self, sent: Sent, step: Step) -> Position {
        self.expected.push(sent, step, Fate::Forwarded)
    }

    /// Sends one message of the gateway that does not change the transaction.
    pub(super) fn send(&mut self, sent: Sent, message: &[u8], fate: &Fate) -> Position {
        self.up.insert(message);
        self.expected.push(sent, Step::Nothing, fate.clone())
    }

    pub(super) fn send_sync(&mut self, fate: Fate) {
        self.send(Sent::Sync, &messages::message(frontend::SYNC, b""), &fate);
    }

    /// Sends a statement of the gateway, within the current unit.
    pub(super) fn run(&mut self, text: &str, values: &[&str], step: Step, fate: &Fate) {
        // A cancelled run may have left the prepared statement behind.
        self.send(Sent::Close, &messages::close_statement(NAME), fate);
        self.send(Sent::Parse, &messages::parse(NAME, text.as_bytes()), fate);
        self.send(Sent::Bind, &messages::bind(NAME, NAME, values), fate);
        // The portal outlives the prepared statement, and an error would skip a later Close.
        self.send(Sent::Close, &messages::close_statement(NAME), fate);
        self.up.insert(&messages::execute(NAME));
        let passes = (step == Step::Pin).then(|| values.join("\n").into());
        self.expected
            .push_with(Sent::Execute, step, fate.clone(), passes);
        self.send(Sent::Close, &messages::close_portal(NAME), fate);
    }

    /// Closes the portal of a [`Relay::run`] that has failed in the open transaction block. Its
    /// name would otherwise make the next one fail.
    pub(super) fn close_failed_portal(&mut self) {
        self.send(Sent::Close, &messages::close_portal(NAME), &Fate::Dropped);
    }

    /// Sends other bytes in place of the client's next message.
    pub(super) fn replace(&mut self, header: Header, bytes: &[u8]) {
        self.up.insert(bytes);
        self.up.discard(header.total as u64);
    }

    /// Makes the server raise an error in place of the client's next message. A refusal of the
    /// fence is counted when that error comes back.
    pub(super) fn refuse(&mut self, header: Header, denial: &Denial) -> Result<(), Wait> {
        let is_two_phase = matches!(denial, Denial::TwoPhase);
        let is_own_block = self.expected.unit() == Unit::InOwnBlock;
        if is_own_block || is_two_phase {
            self.await_answers()?;
        }
        if is_two_phase {
            self.events.push_back(Event::RefusedTwoPhase);
        }
        let mut text = denial.statement();
        if !is_simple(header) {
            self.raise(header, &text);
            return Ok(());
        }
        self.forget_unnamed();
        // Clients expect a failed PREPARE TRANSACTION to roll the transaction back.
        if is_own_block || (is_two_phase && self.expected.forecast().status != Status::Outside) {
            text.insert_str(0, "ROLLBACK; ");
            self.expected
                .push(Sent::Statement, Step::Run(Kind::End), Fate::Dropped);
        }
        self.replace(header, &messages::query(&text));
        self.expect(Sent::Query, Step::Nothing);
        Ok(())
    }

    /// Runs a statement that fails in place of a message of the extended protocol.
    pub(super) fn raise(&mut self, header: Header, statement: &str) {
        self.run(statement, &[], Step::Run(Kind::Query), &Fate::Dropped);
        self.up.discard(header.total as u64);
    }
}
