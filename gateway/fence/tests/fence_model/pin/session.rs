//! The statements that may reach the server, and the pass that the gateway remembers.
//!
//! The pin may run at any time. This model assumes that no write under a ticket runs or commits
//! without it, which `gateway_postgres::relay::model` checks on the real relay.

use super::server::{Operation, Pass};
use super::{Bug, HOLDER_IS_SERVED, Pin, World};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Statement {
    Begin(Isolation),
    /// Presents a token together with its pin, and may use a remembered pass.
    SetConfig(u8),
    SetLocal(u8),
    Pin,
    Other(Operation),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Isolation {
    ReadCommitted,
    RepeatableRead,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Gateway {
    pub(super) remembered: Option<Pass>,
    /// Whether a pin has failed for the remembered pass.
    pub(super) was_refused: bool,
}

/// Lists the statements that may come next.
pub(super) fn statements(world: &World) -> Vec<Statement> {
    let (backend, frame) = (&world.backend, world.backend.frame);
    if backend.isolation.is_none() {
        return [Isolation::ReadCommitted, Isolation::RepeatableRead]
            .map(Statement::Begin)
            .into();
    }
    let (is_open, has_savepoint) = (!backend.has_failed, backend.savepoint.is_some());
    let lacks_pin = is_open && frame.ticket.is_some() && !frame.is_checked;
    let others = [
        (!(lacks_pin && frame.has_written), Operation::End),
        (has_savepoint, Operation::RollbackTo),
        (is_open && !lacks_pin, Operation::Read),
        (is_open && !lacks_pin, Operation::Write),
        (is_open && !has_savepoint, Operation::Savepoint),
        (is_open && has_savepoint, Operation::Release),
    ];
    let others = others.iter().filter(|it| it.0);
    let mut all = Vec::from_iter(others.map(|it| Statement::Other(it.1)));
    all.extend(is_open.then_some(Statement::Pin));
    if is_open && frame.ticket.is_none() {
        all.extend((1..=world.granted).map(Statement::SetConfig));
        all.extend((1..=world.granted).map(Statement::SetLocal));
    }
    all
}

impl Pin {
    /// Puts a statement's operations in transit. Returns `None` if its ticket is not admitted.
    pub(super) fn forward(self, world: &mut World, statement: Statement) -> Option<()> {
        world.backend.in_transit = match statement {
            Statement::Begin(isolation) => {
                world.backend.isolation = Some(isolation);
                Vec::new()
            }
            Statement::SetConfig(token) => {
                [&[present(world, token, true)?], self.operations()].concat()
            }
            Statement::SetLocal(token) => vec![present(world, token, false)?],
            Statement::Pin => self.operations().into(),
            Statement::Other(operation) => vec![operation],
        };
        Some(())
    }

    /// Returns the steps of the pin, whose statement takes its snapshot first.
    fn operations(self) -> &'static [Operation] {
        use Operation::{CheckPass, LockPass, Read};
        match self.0 {
            Some(Bug::ChecksWithoutLock) => &[Read, CheckPass],
            Some(Bug::ChecksBeforeLocking) => &[Read, CheckPass, LockPass],
            _ => &[Read, LockPass, CheckPass],
        }
    }
}

/// Exchanges a ticket for its pass.
fn present(world: &mut World, token: u8, may_remember: bool) -> Option<Operation> {
    let remembered = world.gateway.remembered;
    if !(may_remember && remembered.is_some_and(|pass| pass.token == token)) {
        world.gateway.remembered = Some(world.admit(token)?);
        world.gateway.was_refused = false;
    }
    let is_refused_again = world.gateway.was_refused && token == world.granted;
    world.verdict.require(HOLDER_IS_SERVED, !is_refused_again);
    // An older snapshot cannot show that a successor has raised the mark and is waiting.
    let is_shut_out = token < world.fence.mark && world.backend.snapshot.is_none();
    world.backend.must_refuse = is_shut_out || token < world.admitted;
    world.gateway.remembered.map(Operation::SetTicket)
}
