//! In transaction mode: how the server learns which tickets a transaction is under, and which
//! answers that brings. Pure bookkeeping over message types; no I/O.
//!
//! Behind a pooler a connection to the server is shared by all clients, so a session's tickets have
//! to end with its transaction. The gateway puts them in front of the client's own message, without
//! a Sync, in the names of portals that are bound and never run. The trigger of a guarded table
//! reads them.
//!
//! - A portal ends with its transaction, and no other backend sees it. Its statement says nothing
//!   of tickets, so a pooler may keep that.
//! - Nothing is run. A statement that is run without a Sync begins an implicit transaction block
//!   on PostgreSQL 18: a client's query behind it would be answered and not committed, and `VACUUM`
//!   or a procedure that commits would be refused.
//! - No snapshot is taken, so `BEGIN ISOLATION LEVEL` and `SET TRANSACTION` work behind it.
//!
//! The client's text only tells where a transaction ends within a pipeline. Nothing here keeps a
//! writer out; that is done by the trigger. If the injection fails, the transaction has no ticket,
//! and its writes are refused.

use super::idle::{Idle, Transaction};
use super::progress::Progress;
use crate::backend::postgres::wire::messages::{self, close_portal, close_statement};
use crate::fence::limits::TICKETS_PER_SESSION_MAX;

/// The name of the prepared statement from which the portals that carry tickets are bound. It is
/// named because the client may still need its unnamed statement.
const STATEMENT: &[u8] = b"lockd_tickets";

/// The text of the gateway's prepared statement, which explains its purpose to readers of
/// `pg_prepared_statements`.
const TEXT: &str =
    "/* its portals say which tickets a transaction has; never run */ show server_version";

/// Name prefix of a portal that holds a pass. The portal's number and the pass follow.
const PASS: &str = "fence.pass";

/// Name prefix of a portal that holds a piece of the tickets' tokens and locks, for error messages.
const WORDS: &str = "fence.word";

/// Longest name of a portal, bytes. The server truncates longer ones.
const PORTAL_NAME_BYTES_MAX: usize = 63;

/// Bytes of the tokens and locks that fit in one portal name.
const PIECE_BYTES: usize = PORTAL_NAME_BYTES_MAX - WORDS.len() - " 000 ".len();

// The ticket text is split across portal names, whose pieces are numbered with three digits and
// sorted by them, so their count must fit.
const _: () = assert!(
    TICKETS_PER_SESSION_MAX * (2 * lockd_protocol::limits::LOCK_NAME_BYTES_MAX + 22) / PIECE_BYTES
        < 1000
);

/// Tracks whether a session's current transaction has been given its tickets.
#[derive(Debug, Default)]
pub(crate) struct TicketInjection {
    /// The messages injected before a transaction. Empty if the session has no tickets.
    front: Vec<u8>,
    /// Number of messages that the gateway injects before a transaction. Each has one answer.
    answers: usize,
    /// Whether the session's tickets have been injected into the open transaction.
    injected: bool,
    /// Whether the portals that carry the tickets were bound after a savepoint, so that a rollback
    /// to it closes them.
    in_savepoint: bool,
    pub(crate) progress: Progress,
    /// Answers to the gateway's own messages that are still to come.
    answers_due: usize,
    /// Command tags still to come for statements that the gateway put into a Query.
    tags_due: usize,
    /// Announcements that the gateway put into a Query, and whose results are still to come.
    announcements_due: usize,
    /// Whether the client's message that follows the injected tickets is answered by
    /// `ReadyForQuery` without a Sync.
    lone: bool,
    /// Whether the injection of tickets has failed, and the server waits for a Sync that the client
    /// will not send.
    sync_due: bool,
}

impl TicketInjection {
    /// Sets the session's tickets, in the format of `fence.admit`: `{pass,..}`, then ` token:lock`
    /// for each ticket. The session must be idle and outside a transaction.
    pub(crate) fn carry(&mut self, admitted: &str) {
        (self.front, self.answers) = match admitted {
            "" => (Vec::new(), 0),
            admitted => front(admitted),
        };
    }

    /// Whether the relay must stop at the next unit, because its transaction may lack the tickets.
    pub(crate) fn is_due(&self, idle: &Idle) -> bool {
        let is_known = self.injected && idle.is_idle();
        self.is_on() && !is_known
    }

    /// Whether the session has tickets to inject.
    pub(crate) fn is_on(&self) -> bool {
        !self.front.is_empty()
    }

    /// Returns the messages that inject the session's tickets before a message of this type, if the
    /// transaction does not have them yet. The server must have answered all earlier messages.
    pub(crate) fn put_in_front(&mut self, transaction: Transaction, kind: u8) -> Option<Vec<u8>> {
        self.progress.answered();
        self.lone = matches!(kind, b'Q' | b'F');
        // Inject no tickets into a failed transaction, because it accepts only a rollback.
        if self.injected || !self.is_on() || transaction == Transaction::Failed {
            return None;
        }
        (self.injected, self.in_savepoint) = (true, self.progress.has_savepoint);
        self.answers_due = self.answers;
        Some(self.front.clone())
    }

    /// Records that the gateway sends this many of its own messages within a unit, the last of
    /// which raises an error.
    pub(crate) fn raises(&mut self, messages: usize) {
        (self.answers_due, self.lone) = (messages - 1, false);
    }

    /// Hides the answers to this many more of the gateway's own messages from the client.
    pub(crate) fn hide_answers(&mut self, messages: usize) {
        self.answers_due += messages;
    }

    /// Hides the command tags of the next Query's first statements from the client.
    pub(crate) fn hide_tags_of_query(&mut self, statements: usize) {
        self.tags_due = statements;
    }

    /// Hides the results of this many announcements, wherever they are in the next Query.
    pub(crate) fn hide_announcements(&mut self, statements: usize) {
        self.announcements_due = statements;
    }

    pub(crate) fn awaits_announcement(&self) -> bool {
        self.announcements_due > 0
    }

    /// Records that the description of an announcement's result was removed. Its tag comes next.
    pub(crate) fn announced(&mut self) {
        self.announcements_due -= 1;
        self.tags_due += 1;
    }

    /// Whether a server message of this type answers one of the gateway's own messages.
    pub(crate) fn is_answer(&self, kind: u8) -> bool {
        match kind {
            b'1' | b'2' | b'3' => self.answers_due > 0,
            b'C' => self.answers_due > 0 || self.tags_due > 0,
            _ => false,
        }
    }

    /// Records that an answer to the gateway's own message was removed.
    pub(crate) fn answered(&mut self) {
        match self.answers_due {
            0 => self.tags_due -= 1,
            _ => self.answers_due -= 1,
        }
    }

    /// Records an error of the server.
    pub(crate) fn failed(&mut self) {
        self.tags_due = 0;
        if self.answers_due > 0 {
            // The injection of tickets has failed, probably because it was cancelled. The server
            // now discards messages up to a Sync.
            (self.answers_due, self.injected) = (0, false);
            self.sync_due = self.lone;
        }
    }

    /// Records a `CommandComplete`. Some commands end the transaction, or close its portals.
    pub(crate) fn done(&mut self, tag: &[u8]) {
        // Do not inject the tickets again if their portals survive a rollback to a savepoint:
        // portals bound after the savepoint would be closed by the next rollback.
        let keeps_portals = self.progress.rolls_back_to_savepoint() && !self.in_savepoint;
        let closes_portals = tag.starts_with(b"COMMIT\0")
            || tag.starts_with(b"CLOSE CURSOR ALL")
            || (tag.starts_with(b"ROLLBACK\0") && !keeps_portals);
        self.injected &= !closes_portals;
        self.progress.done(tag);
    }

    /// Records a `ReadyForQuery`.
    pub(crate) fn ready(&mut self, transaction: Transaction) {
        self.injected &= transaction != Transaction::None;
        self.progress.ready(transaction);
        // Expect no more answers to the gateway's own messages: the server does not answer messages
        // that it has discarded.
        (self.answers_due, self.tags_due, self.announcements_due) = (0, 0, 0);
    }

    /// Whether a Sync has to be sent in the client's place.
    pub(crate) fn sync_due(&self) -> bool {
        self.sync_due
    }

    /// Records that the gateway has sent a Sync in the client's place.
    pub(crate) fn synced(&mut self) {
        self.sync_due = false;
    }
}

/// Whether a message of this type can begin a unit that does work.
pub(crate) fn begins_unit(kind: u8) -> bool {
    matches!(kind, b'Q' | b'F' | b'P' | b'B' | b'D' | b'E' | b'C')
}

/// Builds the messages that inject tickets: they bind a portal for each pass, and for each piece of
/// the text that lists tokens and locks. Also returns the number of messages.
fn front(admitted: &str) -> (Vec<u8>, usize) {
    let (passes, words) = admitted.split_once(' ').unwrap_or((admitted, ""));
    let passes = passes.trim_matches(['{', '}']).split(',');
    let passes = passes
        .enumerate()
        .map(|(number, pass)| format!("{PASS} {number:02} {pass}"));
    let words = words.as_bytes().chunks(PIECE_BYTES).enumerate();
    let words =
        words.map(|(number, piece)| format!("{WORDS} {number:03} {}", piece.escape_ascii()));
    let mut front = vec![
        // Close the gateway's prepared statement first: a cancelled injection of tickets, perhaps
        // by another session, may have left it behind.
        close_statement(STATEMENT),
        messages::parse(STATEMENT, TEXT),
    ];
    for name in passes.chain(words) {
        // Close the portal before binding it, because it may still exist after a rollback to a
        // savepoint.
        front.push(close_portal(name.as_bytes()));
        front.push(messages::bind(name.as_bytes(), STATEMENT));
    }
    // The prepared statement can be closed now, because portals outlive the statement that they
    // were bound from.
    front.push(close_statement(STATEMENT));
    (front.concat(), front.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn carrying() -> TicketInjection {
        let mut injection = TicketInjection::default();
        injection.carry("{a} 1:ff");
        injection
    }

    /// Returns the type byte of each message.
    fn kinds(mut bytes: &[u8]) -> String {
        let mut kinds = String::new();
        while let Ok(Some(header)) = messages::header(bytes) {
            kinds.push(char::from(header.kind));
            bytes = &bytes[header.total..];
        }
        kinds
    }

    fn take_answers(injection: &mut TicketInjection, answers: &str) {
        for kind in answers.bytes() {
            assert!(injection.is_answer(kind), "{}", char::from(kind));
            injection.answered();
        }
    }

    #[test]
    fn each_transaction_gets_the_tickets_once() {
        let (mut injection, idle) = (carrying(), Idle::default());
        assert!(injection.is_due(&idle));
        let front = injection.put_in_front(Transaction::None, b'Q').unwrap();
        assert_eq!(kinds(&front), "CPCBCBC");
        let text = String::from_utf8_lossy(&front);
        assert!(text.contains("fence.pass 00 a\0") && text.contains("fence.word 000 1:ff\0"));
        take_answers(&mut injection, "3132323");
        assert!(!injection.is_answer(b'3'));
        injection.ready(Transaction::Open);
        assert!(!injection.is_due(&idle));
        assert_eq!(injection.put_in_front(Transaction::Open, b'Q'), None);
        injection.done(b"COMMIT\0");
        injection.ready(Transaction::None);
        assert!(injection.is_due(&idle));
    }

    #[test]
    fn closed_portals_are_bound_again() {
        for tag in [&b"ROLLBACK\0"[..], b"COMMIT\0", b"CLOSE CURSOR ALL"] {
            let (mut injection, idle) = (carrying(), Idle::default());
            injection.put_in_front(Transaction::Open, b'Q');
            injection.ready(Transaction::Open);
            injection.done(b"CLOSE CURSOR\0");
            assert!(!injection.is_due(&idle));
            injection.done(tag);
            assert!(injection.is_due(&idle));
            assert!(injection.put_in_front(Transaction::Open, b'Q').is_some());
        }
        assert_eq!(
            carrying().put_in_front(Transaction::Failed, b'Q'),
            None,
            "nothing can be bound there"
        );
    }

    #[test]
    fn the_longest_ticket_set_fits_in_portal_names() {
        let lock = "f".repeat(2 * lockd_protocol::limits::LOCK_NAME_BYTES_MAX);
        let pass = "01234567-89ab-4cde-8f01-23456789abcd";
        let passes = vec![pass; TICKETS_PER_SESSION_MAX].join(",");
        let word = format!(" {}:{lock}", u64::MAX);
        let words = word.repeat(TICKETS_PER_SESSION_MAX);
        let (front, answers) = front(&format!("{{{passes}}}{words}"));
        assert_eq!(kinds(&front).len(), answers);
        let mut said = String::new();
        for part in front.split(|&byte| byte == 0) {
            let text = String::from_utf8_lossy(part);
            if let Some(at) = text.find("fence.").filter(|_| !text.contains("Pfence.")) {
                let name = &text[at..];
                assert!(name.len() <= PORTAL_NAME_BYTES_MAX, "{name}");
                said.push_str(name.strip_prefix(WORDS).map_or("", |rest| &rest[5..]));
            }
        }
        assert_eq!(said, words.trim_start());
    }

    #[test]
    fn a_failed_injection_before_a_query_needs_a_sync() {
        for (kind, due) in [(b'Q', true), (b'F', true), (b'P', false)] {
            let mut injection = carrying();
            injection.put_in_front(Transaction::None, kind);
            take_answers(&mut injection, "31");
            injection.failed();
            assert_eq!(injection.sync_due(), due);
            assert!(injection.is_due(&Idle::default()) && !injection.is_answer(b'3'));
        }
        let mut injection = carrying();
        injection.put_in_front(Transaction::None, b'Q');
        take_answers(&mut injection, "3132323");
        injection.failed();
        assert!(!injection.sync_due(), "the error was the query's own");
    }

    #[test]
    fn a_session_without_tickets_needs_no_injection() {
        let mut idle = Idle::default();
        idle.sent(b'Q');
        assert!(!TicketInjection::default().is_due(&idle) && carrying().is_due(&idle));
    }
}
