//! The statements that a client may send, and the places at which the relay adds the pin.

use super::server::{Operation, Pass};
use super::{Bug, HOLDER_IS_SERVED, Pin, World};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Statement {
    Begin(Block),
    SetConfig(u8),
    SetLocal(u8),
    Read,
    Write,
    Ddl,
    LockTable,
    /// A `CALL` or `DO` that commits, and then writes.
    Call,
    Savepoint,
    RollbackTo,
    Release,
    /// `COMMIT`, or the Sync that ends an implicit transaction.
    End,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Block {
    /// Pipelined statements without `BEGIN`.
    Implicit,
    ReadCommitted,
    RepeatableRead,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Relay {
    pub(super) remembered: Option<Pass>,
    /// Whether a pin has failed for the remembered pass.
    pub(super) was_refused: bool,
    pub(super) block: Option<Block>,
    /// The transaction's latest pass. The relay cannot tell whether a rollback has undone it.
    pub(super) presented: Option<Pass>,
    is_pin_due: bool,
    /// Whether the transaction may have a snapshot or locks.
    has_worked: bool,
}

impl Relay {
    pub(super) fn end_transaction(&mut self) {
        (self.block, self.presented) = (None, None);
        (self.is_pin_due, self.has_worked) = (false, false);
    }
}

/// Lists the statements that the server would accept next.
pub(super) fn statements(world: &World) -> Vec<Statement> {
    let Some(block) = world.relay.block else {
        let blocks = [Block::Implicit, Block::ReadCommitted, Block::RepeatableRead];
        return blocks.map(Statement::Begin).into();
    };
    let backend = &world.backend;
    let mut all = vec![Statement::End];
    all.extend(backend.savepoint.map(|_| Statement::RollbackTo));
    if backend.has_failed {
        return all;
    }
    all.extend([Statement::Read, Statement::Write, Statement::Ddl]);
    match (block, backend.savepoint) {
        (Block::Implicit, _) => all.push(Statement::Call),
        (_, None) => all.extend([Statement::LockTable, Statement::Savepoint]),
        (_, Some(_)) => all.extend([Statement::LockTable, Statement::Release]),
    }
    if backend.frame.ticket.is_none() {
        all.extend((1..=world.granted).map(Statement::SetConfig));
        all.extend((1..=world.granted).map(Statement::SetLocal));
    }
    all
}

impl Pin {
    /// Puts a statement's operations in transit. Returns `None` if the relay refuses or delays it.
    pub(super) fn forward(self, world: &mut World, statement: Statement) -> Option<()> {
        let has_ticket = world.relay.presented.is_some();
        let operation = match statement {
            Statement::Begin(block) => {
                world.relay.block = Some(block);
                return Some(());
            }
            Statement::SetConfig(token) => present(world, token, true)?,
            Statement::SetLocal(token) => present(world, token, false)?,
            Statement::Read => Operation::Read,
            Statement::Write | Statement::Ddl => Operation::Write,
            Statement::LockTable => Operation::LockTable,
            Statement::Call if has_ticket && !self.has(Bug::ForwardsCallsThatCommit) => {
                return None;
            }
            Statement::Call => Operation::CommitAndWrite,
            Statement::Savepoint => Operation::Savepoint,
            Statement::RollbackTo => {
                world.relay.is_pin_due |= has_ticket && !self.has(Bug::KeepsPinAcrossRollbackTo);
                Operation::RollbackTo
            }
            Statement::Release => Operation::Release,
            Statement::End => Operation::End,
        };
        let place = self.place(&world.relay, statement);
        let place = place.filter(|_| world.relay.is_pin_due);
        world.backend.in_transit = match place {
            Some(Place::Before) => [self.operations(), &[operation]].concat(),
            Some(Place::Behind) => [&[operation], self.operations()].concat(),
            None => vec![operation],
        };
        world.relay.is_pin_due &= place.is_none();
        world.relay.has_worked |=
            !matches!(statement, Statement::SetLocal(_) | Statement::Savepoint);
        Some(())
    }

    /// Decides where a due pin goes. `None` postpones it, because it would take the snapshot.
    fn place(self, relay: &Relay, statement: Statement) -> Option<Place> {
        if self.has(Bug::PinsOnlyBeforeCommit) {
            let is_commit = statement == Statement::End && relay.block != Some(Block::Implicit);
            return is_commit.then_some(Place::Before);
        }
        if self.has(Bug::PinsInTriggers) && statement == Statement::Ddl {
            return None;
        }
        match statement {
            Statement::SetConfig(_) => Some(Place::Behind),
            Statement::SetLocal(_) if relay.has_worked && !self.has(Bug::PostponesAfterAWrite) => {
                Some(Place::Behind)
            }
            Statement::LockTable if !self.has(Bug::PostponesAcrossLockTable) => Some(Place::Behind),
            Statement::Read | Statement::Write | Statement::Ddl | Statement::Call => {
                Some(Place::Before)
            }
            _ => None,
        }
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

/// The position of the pin beside the client's statement, in the same flight.
#[derive(Clone, Copy)]
enum Place {
    Before,
    Behind,
}

/// Exchanges a ticket for its pass.
fn present(world: &mut World, token: u8, may_remember: bool) -> Option<Operation> {
    let remembered = world.relay.remembered;
    if !(may_remember && remembered.is_some_and(|pass| pass.token == token)) {
        world.relay.remembered = Some(world.admit(token)?);
        world.relay.was_refused = false;
    }
    let is_refused_again = world.relay.was_refused && token == world.granted;
    world.verdict.require(HOLDER_IS_SERVED, !is_refused_again);
    // An older snapshot cannot show that a successor has raised the mark and is waiting.
    let is_shut_out = token < world.fence.mark && world.backend.snapshot.is_none();
    world.backend.must_refuse = is_shut_out || token < world.admitted;
    (world.relay.presented, world.relay.is_pin_due) = (world.relay.remembered, true);
    world.relay.presented.map(Operation::SetTicket)
}
