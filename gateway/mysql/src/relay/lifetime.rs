//! The lifetime of a session's tickets. [`Lifetime`] owns all of their state, which only an
//! [`Input`] changes, and acts only through its [`Output`]s. It knows nothing of buffers.
//!
//! Its rule is: in doubt, keep the binding or close the connection.
//!
//! - `commands` judges each command of the client, and checks that work has its registration.
//! - `answers` takes the server's answers, from which `transaction` decides when tickets end.
//! - `presenting` changes the tickets, and `releasing` ends their registration.

use std::collections::VecDeque;

use lockd_fence::refusal::Refusal;

pub(super) use self::commands::Step;
use self::counted::Counted;
pub(super) use self::forecast::Forecast;
use self::keeping::Keeping;
use self::loss::Loss;
pub(super) use self::own::{BEGIN, Own};
use self::presenting::Held;
pub(super) use self::transaction::Results;
use self::transaction::{Tickets, Transaction};
use super::{Answer, Event, Options, Phase, Registration, Request};
use crate::wire::command::Command;
use crate::wire::messages::Refused;

mod answers;
mod commands;
mod counted;
mod forecast;
mod keeping;
mod loss;
mod own;
mod presenting;
mod releasing;
mod transaction;

#[derive(Clone, Debug)]
pub(super) struct Lifetime {
    is_mariadb: bool,
    has_rules: bool,
    transaction: Transaction,
    held: Option<Held>,
    /// The error for the command that waits for a release or a rollback.
    objection: Option<Refused>,
    registration: Registration,
    counted: Counted,
    /// Whether the server has ever received a presentation on this connection.
    has_presented: bool,
    loss: Option<Loss>,
    /// Whether the gateway has forgotten a loss because the current command ends its transaction.
    is_ending_loss: bool,
    ownership: Ownership,
    keeping: Keeping,
    outputs: VecDeque<Output>,
}

/// An event that may change a session's tickets.
pub(super) enum Input<'a> {
    Authenticated(Registration),
    /// The relay takes this step for a client's command.
    Command(Command<'a>, &'a Step),
    /// The server has answered a client's command. `held` is its OK packet, if that is held back.
    Succeeded {
        forecast: Forecast,
        results: Results,
        status: Option<u16>,
        held: Option<Vec<u8>>,
    },
    /// The server has answered a client's command with an error.
    Failed {
        forecast: Forecast,
        results: Results,
        code: u16,
    },
    /// The server has answered the gateway, with its status flags or an error's code.
    OwnAnswered {
        own: Own,
        outcome: Result<Option<u16>, u16>,
        value: &'a [u8],
    },
    FenceAnswered(Answer, Registration),
    /// A successor waits, and no work is in flight.
    Overtaken(Refusal),
    /// No transaction has used a kept registration in time.
    KeepingExpired,
}

/// An instruction to the relay.
#[derive(Clone, Debug)]
pub(super) enum Output {
    Send(Own),
    /// Tell the server to close the connection.
    Quit,
    /// Send this packet to the client.
    Reply(Vec<u8>),
    Enter(Phase),
    Report(Event),
    /// Forget the state that the server drops when it resets a session.
    SessionReset,
}

/// Whether the guards' triggers may use the session's registration. They must ignore one whose
/// release is still being retried, and the variable `@fence_released` tells them so.
#[derive(Clone, Copy, Debug, Default)]
struct Ownership {
    is_given_up: bool,
    is_variable_set: bool,
}

impl Lifetime {
    /// Creates the state of a session whose login has ended with this status.
    pub(super) fn new(options: &Options, status: u16) -> Lifetime {
        Lifetime {
            is_mariadb: options.is_mariadb,
            has_rules: options.has_rules,
            transaction: Transaction::new(status),
            held: None,
            objection: None,
            registration: Registration::default(),
            counted: Counted::default(),
            has_presented: false,
            loss: None,
            is_ending_loss: false,
            ownership: Ownership::default(),
            keeping: Keeping::default(),
            outputs: VecDeque::new(),
        }
    }

    pub(super) fn handle(&mut self, input: Input<'_>) {
        match input {
            Input::Authenticated(registration) => self.registration = registration,
            Input::Command(command, step) => self.take_step(command, step),
            Input::Succeeded {
                forecast,
                results,
                status,
                held,
            } => self.command_succeeded(&forecast, results, status, held),
            Input::Failed {
                forecast,
                results,
                code,
            } => self.command_failed(forecast, results, code),
            Input::OwnAnswered {
                own,
                outcome,
                value,
            } => self.own_answered(own, outcome, value),
            Input::FenceAnswered(answer, registration) => self.fence_answered(answer, registration),
            Input::Overtaken(reason) => self.yield_to_successor(reason),
            Input::KeepingExpired => self.release(),
        }
        if !self.transaction.has_valid_tickets() {
            self.counted = Counted::default();
        }
    }

    pub(super) fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    pub(super) fn transaction(&self) -> &Transaction {
        &self.transaction
    }

    pub(super) fn registration(&self) -> &Registration {
        &self.registration
    }

    /// Whether the session works under a ticket of its transaction or its login.
    pub(super) fn has_tickets(&self) -> bool {
        self.transaction.has_valid_tickets() || self.registration.has_login()
    }

    pub(super) fn is_keeping(&self) -> bool {
        self.transaction.tickets() == Tickets::Kept
    }

    /// Whether the answer to the client's command in flight must be held back.
    pub(super) fn holds_answer(&self) -> bool {
        self.held.is_some()
    }

    pub(super) fn allows_xa(&self) -> bool {
        !self.has_rules && (!self.registration.is_bound() || self.is_keeping())
    }

    /// Whether the client has a transaction to end, of which the server may not know.
    pub(super) fn hides_transaction(&self) -> bool {
        let loss = self.loss.as_ref();
        self.transaction.is_unreported()
            || loss.is_some_and(|loss| loss.awaits_rollback(&self.transaction))
    }

    fn fence_answered(&mut self, answer: Answer, registration: Registration) {
        self.ownership.is_given_up &= registration.carried.is_empty() && !registration.is_bound();
        self.registration = registration;
        match answer {
            Answer::Reset(Err(reason))
            | Answer::Admitted(Err(reason))
            | Answer::Restored(Err(reason))
                if self.lacks_login() =>
            {
                self.refuse_held_for_login(&reason);
                self.end_login(reason);
            }
            Answer::Reset(outcome) => self.conclude(outcome),
            Answer::Admitted(outcome) => self.admitted(outcome),
            Answer::Welcomed(outcome) => self.welcomed(outcome),
            Answer::Kept(is_kept) => self.kept(is_kept),
            Answer::Unbound(is_released) => self.unbound(is_released),
            Answer::Restored(outcome) => self.restored(outcome),
        }
    }

    /// Whether the session has a fenced login but no binding registration, so that its work would
    /// be unfenced.
    fn lacks_login(&self) -> bool {
        self.registration.has_login() && !self.registration.is_bound()
    }

    fn send(&mut self, own: Own) {
        self.outputs.push_back(Output::Send(own));
    }

    fn reply(&mut self, packet: Vec<u8>) {
        self.outputs.push_back(Output::Reply(packet));
    }

    fn ask(&mut self, request: Request) {
        self.enter(Phase::Asking(request));
    }

    fn enter(&mut self, phase: Phase) {
        self.outputs.push_back(Output::Enter(phase));
    }

    fn report(&mut self, event: Event) {
        self.outputs.push_back(Output::Report(event));
    }
}
