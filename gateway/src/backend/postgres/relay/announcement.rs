//! Decides when a transaction announces its tickets, and builds the SQL for that. No I/O.
//!
//! `SELECT .. FOR UPDATE` fires no trigger, and a pass names no backend. So a transaction with
//! passes takes an advisory lock for each ticket, by which the fence finds and ends a stale holder
//! that blocks its successor (`sql/blockers.sql`). The keys follow from the tickets alone, and the
//! SQL travels with the client's own messages, so an announcement needs no admission and no round
//! trip. Safety does not depend on it.
//!
//! Taking an advisory lock takes the transaction's snapshot, after which `SET TRANSACTION` fails.
//! `SELECT set_config(..)` does that anyway, and gets the locks as its `WHERE` clause. All other
//! tickets are announced in front of the next statement that takes a snapshot.

use std::fmt::Write as _;

use ring::digest::{SHA256, digest};

use super::idle::{Idle, Transaction};
use super::local_tickets::Presentation;
use crate::backend::postgres::wire::statement::control::{self, Kind};
use crate::fence::set::{TicketSet, VerifiedTicket};
use crate::limits::ANNOUNCEMENTS_MAX;

/// The only column of an announcement's empty result, by which the relay recognises and hides it.
pub(crate) const COLUMN: &str = "lockd_announcement";

const LOCK: &str = "pg_catalog.pg_try_advisory_xact_lock_shared";

/// The first half of the key that names a generation: "lock" in ASCII.
const GENERATION_CLASS: u32 = 0x6c6f_636b;

/// A ticket's key consists of this many bits of its lock's hash, and then of its token.
const NAME_BITS: u32 = 43;
const TOKEN_BITS: u32 = 20;
const TOKEN_MASK: u64 = (1 << TOKEN_BITS) - 1;

/// Follows the statements that a client sends, to know which tickets its transaction has announced.
#[derive(Clone, Debug, Default)]
pub(crate) struct Announcer {
    session: TicketSet,
    /// Whether the fence knows the session's tickets only by their passes.
    is_injected: bool,
    current: Current,
    /// Rises when tickets are replaced, because their advisory locks cannot be released.
    generation: u32,
    /// How often the transaction has replaced its tickets.
    replacements: u32,
    is_due: bool,
    /// A statement that may hold locks was sent while an announcement was due.
    is_overdue: bool,
    has_announced: bool,
    in_block: bool,
}

/// The tickets under which the transaction's next statement runs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
enum Current {
    #[default]
    OfSession,
    Presented(TicketSet),
    /// Only the server knows the value of `fence.ticket`, as after a rollback to a savepoint.
    InSetting,
}

/// The announcements that go with one Query or Bind.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Plan {
    /// A statement to run before the message.
    pub(crate) in_front: Option<String>,
    /// Additions to the message's SQL text, each with its offset.
    pub(crate) insertions: Vec<(usize, String)>,
    /// How many of the insertions are statements, whose answers have to be hidden.
    pub(crate) statements: usize,
}

impl Announcer {
    /// Sets the session's tickets. The session must be idle and outside a transaction.
    pub(crate) fn carry(&mut self, session: &TicketSet, is_injected: bool) {
        (self.session, self.is_injected) = (session.clone(), is_injected && !session.is_empty());
        self.end_transaction();
    }

    /// Takes the transaction's state from the server, if that has answered every message.
    pub(crate) fn observe(&mut self, idle: &Idle) {
        if !idle.is_idle() {
            return;
        }
        if idle.transaction() == Transaction::None {
            self.end_transaction();
            self.generation = 0;
        } else {
            self.in_block = true;
        }
    }

    /// Whether the transaction has tickets that the fence knows only by their passes.
    pub(crate) fn is_active(&self) -> bool {
        self.is_injected || self.current != Current::OfSession
    }

    /// Whether an announcement has to precede a statement of this kind.
    pub(crate) fn precedes(&self, kind: Kind) -> bool {
        self.is_due && (kind == Kind::Query || (kind == Kind::Other && self.in_block))
    }

    /// Whether a Query with this text may need an announcement.
    pub(crate) fn concerns(&self, text: &[u8]) -> bool {
        let mut is_due = self.is_due;
        self.is_active()
            && control::kinds(text).any(|(_, kind)| {
                is_due |= matches!(kind, Kind::RollbackTo | Kind::Unset);
                is_due && matches!(kind, Kind::Query | Kind::Other)
            })
    }

    /// Whether the transaction may hold locks, such as those of `LOCK TABLE`, without having
    /// announced its tickets.
    pub(crate) fn is_overdue(&self) -> bool {
        self.is_due && self.is_overdue
    }

    /// Records a statement that is sent to the server as it is.
    pub(crate) fn sent(&mut self, kind: Kind) {
        match kind {
            Kind::Begin => self.in_block = true,
            Kind::End => self.end_transaction(),
            _ if !self.is_active() => {}
            Kind::RollbackTo => {
                // The rollback releases the advisory locks that were taken after the savepoint.
                if self.current != Current::OfSession {
                    self.current = Current::InSetting;
                }
                self.is_due = true;
            }
            Kind::Unset => self.replace(Current::InSetting),
            Kind::WithoutSnapshot => {}
            Kind::Lock | Kind::Query | Kind::Other => self.is_overdue |= self.is_due,
        }
    }

    /// Returns the statement that announces the current tickets, if one is due. The caller has to
    /// send it.
    pub(crate) fn take_statement(&mut self) -> Option<String> {
        let condition = self.take_condition()?;
        Some(format!("select 1 as {COLUMN} where not ({condition})"))
    }

    /// Records a message whose presentations were admitted as `sets`, and plans its announcements.
    /// The server must have answered all earlier messages, and be in the state `transaction`.
    pub(crate) fn plan(
        &mut self,
        message: &Presentation,
        sets: &[TicketSet],
        transaction: Transaction,
    ) -> Plan {
        self.in_block = transaction != Transaction::None;
        let (text, is_bind) = (message.text(), message.statement.is_some());
        let mut plan = Plan::default();
        // A semicolon after an arbitrary statement may be part of it, as in `BEGIN ATOMIC`.
        let mut is_start_certain = true;
        for (number, (start, kind)) in control::kinds(text).enumerate() {
            let mut tickets = message.tickets.iter().enumerate();
            let is_announced = match tickets.rfind(|(_, it)| it.statement.start == start) {
                Some((index, presented)) => {
                    let Some(set) = sets.get(index) else { break };
                    self.present(set);
                    is_start_certain = true;
                    if kind == Kind::Query
                        && let Some(condition) = self.take_condition()
                    {
                        // The line break ends a comment at the end of the statement.
                        let clause = format!("\nwhere {condition}");
                        plan.insertions.push((presented.statement.end, clause));
                    }
                    // After an earlier announcement the snapshot exists, so replace it at once.
                    self.has_announced
                }
                None => {
                    let rest = text.get(start..).unwrap_or_default();
                    let is_alone = !self.in_block && self.current == Current::OfSession;
                    let is_announced = is_start_certain
                        && self.precedes(kind)
                        && (!is_alone || control::may_keep_rows_locked(rest));
                    is_start_certain &= !matches!(kind, Kind::Query | Kind::Other);
                    self.sent(kind);
                    is_announced
                }
            };
            let Some(statement) = is_announced.then(|| self.take_statement()).flatten() else {
                continue;
            };
            // A statement of its own keeps the positions in the server's error messages right. But
            // outside a block, PostgreSQL 18 would then not commit the Query behind it.
            if is_bind || (number == 0 && transaction == Transaction::Open) {
                plan.in_front = Some(statement);
            } else {
                plan.insertions.push((start, format!("{statement}; ")));
                plan.statements += 1;
            }
        }
        plan
    }

    fn present(&mut self, set: &TicketSet) {
        if !matches!(&self.current, Current::Presented(current) if current == set) {
            self.replace(Current::Presented(set.clone()));
        }
    }

    fn replace(&mut self, next: Current) {
        let replaces = self.has_announced || !self.session.is_empty();
        if replaces && self.replacements < ANNOUNCEMENTS_MAX {
            self.replacements += 1;
            self.generation = self
                .generation
                .saturating_add(1)
                .min(i32::MAX.cast_unsigned());
        }
        (self.current, self.is_due) = (next, true);
    }

    /// Keeps the generation, because the server skips a `COMMIT` that follows an error.
    fn end_transaction(&mut self) {
        (self.current, self.replacements) = (Current::OfSession, 0);
        (self.is_due, self.is_overdue) = (self.is_injected, false);
        (self.has_announced, self.in_block) = (false, false);
    }

    /// Returns an SQL condition that takes the advisory locks and is always true, if an
    /// announcement is due.
    fn take_condition(&mut self) -> Option<String> {
        if !std::mem::take(&mut self.is_due) {
            return None;
        }
        self.is_overdue = false;
        let generation = self.generation;
        let mut calls = Vec::new();
        if generation > 0 {
            calls.push(format!("{LOCK}({GENERATION_CLASS}, {generation})"));
        }
        let call = |ticket| format!("{LOCK}({})", key(ticket, generation));
        match &self.current {
            _ if self.replacements >= ANNOUNCEMENTS_MAX => {}
            Current::OfSession => calls.extend(self.session.tickets().iter().map(call)),
            Current::Presented(set) => calls.extend(set.tickets().iter().map(call)),
            Current::InSetting => calls.push(self.call_for_setting()),
        }
        self.has_announced |= !calls.is_empty();
        (!calls.is_empty()).then(|| calls.join(" is not null and ") + " is not null")
    }

    /// Returns an expression that computes the keys from the tickets behind the passes in
    /// `fence.ticket`, or else from those of the session, and locks them.
    fn call_for_setting(&self) -> String {
        let session: String = self.session.tickets().iter().map(in_words).collect();
        let generation = self.generation;
        format!(
            "(select count({LOCK}((('x' || encode(sha256(decode(m[2], 'hex')), 'hex'))\
             ::bit({NAME_BITS})::int8 # {generation}) << {TOKEN_BITS} \
             | (m[1]::int8 & {TOKEN_MASK}))) \
             from regexp_matches(coalesce(substring(current_setting('fence.ticket', true), \
             '^[{{].*'), '{session}'), ' ([0-9]+):([0-9a-f]+)', 'g') m)"
        )
    }
}

/// Formats a ticket as it follows the passes: a space, the token, `:` and the lock in hexadecimal.
pub(crate) fn in_words(ticket: &VerifiedTicket) -> String {
    let mut words = format!(" {}:", ticket.token);
    for byte in ticket.lock.as_str().bytes() {
        // Formatting into a `String` cannot fail.
        let _ = write!(words, "{byte:02x}");
    }
    words
}

/// Must agree with `fence.announced_in_the_way`.
fn key(ticket: &VerifiedTicket, generation: u32) -> u64 {
    let hash = digest(&SHA256, ticket.lock.as_str().as_bytes());
    let first = hash.as_ref().first_chunk().copied().unwrap_or_default();
    let name = u64::from_be_bytes(first) >> (u64::BITS - NAME_BITS);
    ((name ^ u64::from(generation)) << TOKEN_BITS) | (ticket.token.0 & TOKEN_MASK)
}

#[cfg(test)]
mod tests {
    use lockd_protocol::types::{LockName, Token};

    use super::*;
    use crate::backend::postgres::wire::messages::{HEADER_BYTES, query};

    fn set(token: u64) -> TicketSet {
        let (lock, token) = (LockName::new("a").unwrap(), Token(token));
        TicketSet::new(vec![VerifiedTicket { lock, token }]).unwrap()
    }

    fn plan(announcer: &mut Announcer, text: &str, token: u64) -> Plan {
        let bytes = query(text);
        let message = Presentation::of_query(&bytes[HEADER_BYTES..], bytes.len());
        announcer.plan(&message, &[set(token)], Transaction::Open)
    }

    #[test]
    fn set_local_is_announced_before_the_first_snapshot() {
        let text =
            "set local fence.ticket = 'x'; set transaction read write; lock t; table t; table u";
        let planned = plan(&mut Announcer::default(), text, 5);
        let [(offset, statement)] = &planned.insertions[..] else {
            panic!("{planned:?}");
        };
        assert_eq!(&text[*offset..], "table t; table u");
        // SHA-256 of "a" begins with ca978112ca1bbdca.
        let key = ((0xca97_8112_ca1b_bdca_u64 >> 21) << 20) + 5;
        assert!(statement.contains(&format!("({key})")), "{statement}");
    }

    #[test]
    fn nothing_is_inserted_after_a_statement_whose_end_is_uncertain() {
        let mut announcer = Announcer::default();
        announcer.carry(&set(5), true);
        let bytes =
            query("create procedure p() begin atomic select 1; select from t for update; end");
        let message = Presentation::of_query(&bytes[HEADER_BYTES..], bytes.len());
        let planned = announcer.plan(&message, &[], Transaction::None);
        assert_eq!(planned, Plan::default());
    }

    #[test]
    fn a_transaction_takes_a_bounded_number_of_advisory_locks() {
        let (mut announcer, text) = (
            Announcer::default(),
            "select set_config('fence.ticket', 'x', true)",
        );
        let tokens = 1..=3 * u64::from(ANNOUNCEMENTS_MAX);
        let mut clauses: Vec<_> = tokens
            .map(|token| plan(&mut announcer, text, token))
            .collect();
        clauses.dedup();
        assert_eq!(clauses.len(), ANNOUNCEMENTS_MAX as usize + 1);
    }
}
