//! A conversation together with its meaning: the tickets that count at each step, and the rows that
//! it commits unless it is overtaken. The meaning follows the manual, not the relay.

mod author;

use std::collections::BTreeSet;
use std::fmt;
use std::ops::Range;

use rand::RngExt as _;
use rand::rngs::StdRng;

use super::client::Command;
pub(super) use author::draw;

pub(super) const LOCKS: [char; 3] = ['a', 'b', 'c'];

/// The place where a conversation runs.
#[derive(Clone, Copy)]
pub(super) struct Stage<'a> {
    /// The number of the table and its procedures.
    pub(super) table: usize,
    pub(super) first_row: u64,
    /// The locks whose tickets the conversation may present, if any.
    pub(super) locks: &'a [char],
    pub(super) first_token: u64,
    /// The lock of the connection's start-up ticket, whose token is `first_token`.
    pub(super) start_up: Option<char>,
    /// Signs a token of a lock.
    pub(super) ticket: &'a dyn Fn(char, u64) -> String,
}

impl Stage<'_> {
    pub(super) fn start_up_ticket(&self) -> Option<String> {
        self.start_up
            .map(|lock| (self.ticket)(lock, self.first_token))
    }
}

/// Draws the lock of a start-up ticket, for a quarter of all conversations.
pub(super) fn draw_start_up(dice: &mut StdRng) -> Option<char> {
    LOCKS.get(dice.random_range(0..4 * LOCKS.len())).copied()
}

/// A conversation. It ends without an open transaction, and without a transaction's tickets.
#[derive(Default)]
pub(super) struct Plan {
    pub(super) steps: Vec<Step>,
    pub(super) writes: Vec<Write>,
}

pub(super) struct Step {
    pub(super) command: Command,
    /// Whether the client waits for all earlier answers before it sends the command.
    pub(super) waits: bool,
    /// Whether the server answers with an error of its own.
    pub(super) fails: bool,
    pub(super) role: Role,
    /// The locks whose tickets certainly count when the step begins.
    pub(super) fenced_by: BTreeSet<char>,
    /// The locks whose successors may make the step fail.
    pub(super) exposed_to: BTreeSet<char>,
    /// The rows that the step inserts.
    pub(super) rows: Range<u64>,
    pub(super) has_named_gate: bool,
    /// Whether the gateway may report a transaction that the server has committed implicitly.
    pub(super) outlasts_commit: bool,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Role {
    Work,
    /// The step presents this number of tickets.
    Tickets(u8),
    RollbackToSavepoint,
    /// The step opens a transaction and works in it, or fails to end one. If the gateway refuses
    /// it, no transaction may be open afterwards.
    Boundary,
    /// The step is or ends with `COMMIT`.
    Commit,
}

pub(super) struct Write {
    pub(super) row: u64,
    pub(super) step: usize,
    /// The steps of the write's transaction.
    pub(super) transaction: Range<usize>,
    /// The lock of the connection's start-up ticket.
    pub(super) connection: Option<char>,
    /// The locks of the transaction's tickets, at the write and at the transaction's end.
    pub(super) tickets: BTreeSet<char>,
    pub(super) final_tickets: BTreeSet<char>,
    pub(super) is_committed: bool,
}

impl Plan {
    /// Returns the steps of a range in groups that are sent without waiting for an answer.
    pub(super) fn flights(&self, steps: Range<usize>) -> impl Iterator<Item = &[Step]> {
        self.steps[steps].chunk_by(|_, next| !next.waits)
    }

    /// Whether the plan has a failing statement, then the same ticket again, and then a ping.
    pub(super) fn pings_after_error(&self, is_fenced: bool) -> bool {
        (2..self.steps.len()).any(|step| {
            let error = &self.steps[step - 2];
            self.steps[step].command == Command::Ping
                && self.repeats_tickets(step - 1)
                && error.fails
                && error.fenced_by.is_empty() != is_fenced
        })
    }

    /// Whether a step presents a transaction's tickets with the same text as the last presentation.
    pub(super) fn repeats_tickets(&self, step: usize) -> bool {
        let command = &self.steps[step].command;
        let mut earlier = self.steps[..step].iter();
        let last = earlier.rfind(|it| matches!(it.role, Role::Tickets(_)));
        last.is_some_and(|it| it.command == *command)
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let doubtful: String = self.exposed_to.difference(&self.fenced_by).collect();
        let certain: String = self.fenced_by.iter().collect();
        let pipe = if self.waits { ' ' } else { '|' };
        let command = format!("{:?}", self.command);
        write!(f, "{certain:3} {doubtful:3} {pipe} {command:.200}")
    }
}
