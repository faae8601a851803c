//! When is a session idle? Counted from what was sent to the server and what it answered.
//! Pure bookkeeping: sees message types, never bytes or sockets.
//!
//! Query, Sync and FunctionCall are each answered by one ReadyForQuery. Exceptions:
//! - During COPY FROM STDIN the server swallows every Sync up to CopyDone or CopyFail. Clients
//!   may send them before the server has said that the copy begins, so what was sent is kept in
//!   order until it is answered.
//! - After an error in a message of the extended protocol the server throws everything away up to
//!   the next Sync. So each of those messages is counted too, until the server has answered it: a
//!   client may prepare a statement, wait for the answer to a Flush, and go on with a Query. A
//!   client whose Query was thrown away waits for an answer that never comes, and what follows
//!   cannot be counted: such a session never counts as idle again.
//!
//! Taking a busy session for idle would let a statement run under a ticket that it was not sent
//! under. So in case of doubt a session counts as busy.

use std::collections::VecDeque;

use crate::limits::UNANSWERED_MESSAGES_MAX;

/// The transaction state in ReadyForQuery.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Transaction {
    /// None is open.
    #[default]
    None,
    Open,
    /// One has failed, and waits for its end.
    Failed,
}

/// What was sent and has an effect on the count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Sent {
    /// Answered by one ReadyForQuery.
    Query,
    /// Answered by one ReadyForQuery, unless a copy swallows it.
    Sync,
    /// So many messages of the extended protocol in a row that are not answered yet. An Execute
    /// among them may begin a copy.
    Extended(usize),
    /// One CopyData, or several in a row.
    CopyData,
    CopyEnd,
}

/// What messages of the extended protocol have done since the last Sync, the most of it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Unit {
    #[default]
    None,
    /// Closed statements and portals.
    Closes,
    /// Prepared and described statements.
    Prepares,
    /// Bound or executed portals.
    Runs,
}

/// The count of one session.
#[derive(Debug, Default)]
pub(super) struct Idle {
    unanswered: VecDeque<Sent>,
    /// Queries and Syncs among the unanswered.
    answers_due: usize,
    /// What is open without a Sync after it.
    unit: Unit,
    /// The server throws away what it gets, up to a Sync.
    skipping: bool,
    /// The server takes copy data, and its end has not been sent.
    copying: bool,
    /// Data of the copy has been sent, so a Sync would come in the middle of it.
    copy_data: bool,
    uncountable: bool,
    /// The client has ended the session.
    over: bool,
    transaction: Transaction,
}

impl Idle {
    /// Whether everything sent has been answered and nothing is half sent.
    pub(super) fn is_idle(&self) -> bool {
        self.answers_due == 0 && self.is_unit_boundary()
    }

    /// Whether the next message begins a unit of its own.
    pub(super) fn is_unit_boundary(&self) -> bool {
        self.unit == Unit::None && !self.skipping && !self.copying && !self.uncountable
    }

    /// Whether a unit is open in which nothing was run. A Sync in the client's place would end it,
    /// once everything is answered, and the client would not miss anything.
    pub(super) fn is_unit_unused(&self) -> bool {
        let is_unused = matches!(self.unit, Unit::Closes | Unit::Prepares);
        is_unused && !self.skipping && !self.copying && !self.uncountable
    }

    /// Whether the server has answered everything, the messages of an open unit included.
    pub(super) fn is_answered(&self) -> bool {
        self.unanswered.is_empty() && !self.copying
    }

    /// Whether this session can become idle without the client's help.
    pub(super) fn is_countable(&self) -> bool {
        !self.uncountable
    }

    /// Whether the server will answer all messages in flight without further input.
    pub(super) fn can_be_answered(&self) -> bool {
        !self.uncountable && !self.copying
    }

    /// Whether the server throws away what it gets, because of an error before.
    pub(super) fn is_skipping(&self) -> bool {
        self.skipping
    }

    /// Whether more may be sent before the server has answered some of it.
    pub(super) fn has_room(&self) -> bool {
        self.unanswered.len() < UNANSWERED_MESSAGES_MAX
    }

    /// Whether the client has ended the session, and expects to hear of it no more.
    pub(super) fn is_over(&self) -> bool {
        self.over
    }

    /// The transaction state as of the last ReadyForQuery.
    pub(super) fn transaction(&self) -> Transaction {
        self.transaction
    }

    /// A message of this type is sent to the server.
    pub(super) fn sent(&mut self, kind: u8) {
        match kind {
            b'Q' | b'F' => {
                self.uncountable |= self.copying || self.skipping;
                self.unit = Unit::None;
                self.push(Sent::Query);
            }
            // After an error in the data the server would answer it, otherwise not.
            b'S' if self.copying => self.uncountable |= self.copy_data,
            b'S' => {
                (self.unit, self.skipping) = (Unit::None, false);
                self.push(Sent::Sync);
            }
            b'd' if self.copying => self.copy_data = true,
            b'd' if self.unanswered.back() == Some(&Sent::CopyData) => {}
            b'd' => self.push(Sent::CopyData),
            b'c' | b'f' if self.copying => self.copying = false,
            b'c' | b'f' => self.push(Sent::CopyEnd),
            b'C' => self.extended(Unit::Closes),
            b'P' | b'D' => self.extended(Unit::Prepares),
            b'B' | b'E' => self.extended(Unit::Runs),
            b'X' => self.over = true,
            _ => {}
        }
    }

    fn extended(&mut self, does: Unit) {
        self.uncountable |= self.copying;
        self.unit = self.unit.max(does);
        match self.unanswered.back_mut() {
            _ if self.skipping => {}
            Some(Sent::Extended(count)) => *count += 1,
            _ => self.push(Sent::Extended(1)),
        }
    }

    fn push(&mut self, sent: Sent) {
        if matches!(sent, Sent::Query | Sent::Sync) {
            self.answers_due += 1;
        }
        // A copy's end matters only behind something that is still unanswered, or in an open unit;
        // an end of nothing is dropped when the next answer comes.
        self.unanswered.push_back(sent);
    }

    /// The server says something of this type: perhaps the answer to a message of the extended
    /// protocol.
    pub(super) fn heard(&mut self, kind: u8) {
        let Some(Sent::Extended(count)) = self.unanswered.front_mut() else {
            return;
        };
        if matches!(kind, b'1' | b'2' | b'3' | b'C' | b'I' | b's' | b'n' | b'T') {
            *count -= 1;
            if *count == 0 {
                self.unanswered.pop_front();
            }
        }
    }

    /// The server says that something has failed.
    pub(super) fn failed(&mut self) {
        // What the client still sends of a copy is thrown away as well.
        self.copying = false;
        let of_unit = match self.unanswered.front() {
            Some(sent) => matches!(sent, Sent::Extended(_)),
            // The copy of a unit.
            None => self.unit != Unit::None,
        };
        if !of_unit {
            return;
        }
        while let Some(sent) = self.unanswered.front() {
            if *sent == Sent::Sync {
                return;
            }
            self.uncountable |= *sent == Sent::Query;
            self.unanswered.pop_front();
        }
        self.skipping = true;
    }

    /// The server says ReadyForQuery.
    pub(super) fn ready(&mut self, state: u8) {
        self.transaction = match state {
            b'I' => Transaction::None,
            b'T' => Transaction::Open,
            _ => Transaction::Failed,
        };
        // A copy that fails ends here, whatever the client still sends of it.
        self.copying = false;
        loop {
            match self.unanswered.pop_front() {
                Some(Sent::Query | Sent::Sync) => {
                    self.answers_due -= 1;
                    break;
                }
                Some(_) => {}
                // A copy has failed before it could swallow the Sync that was sent into it.
                None => {
                    if std::mem::take(&mut self.skipping) {
                        self.unit = Unit::None;
                    }
                    break;
                }
            }
        }
        self.drop_leftovers_of_copy();
    }

    /// The data of a copy that never began, or that has failed, is ignored by the server.
    fn drop_leftovers_of_copy(&mut self) {
        while matches!(
            self.unanswered.front(),
            Some(Sent::CopyEnd | Sent::CopyData)
        ) {
            self.unanswered.pop_front();
        }
    }

    /// The server says CopyInResponse.
    pub(super) fn copy_begins(&mut self) {
        // The statement that began it: the Query at the front, or an Execute before any answer.
        self.drop_leftovers_of_copy();
        let simple = self.unanswered.front() == Some(&Sent::Query);
        let behind = usize::from(simple);
        self.copying = true;
        self.copy_data = false;
        while let Some(&sent) = self.unanswered.get(behind) {
            match sent {
                Sent::Query => {
                    // Sent during a copy: that is an error, and the answers are unpredictable.
                    self.uncountable = true;
                    return;
                }
                Sent::Sync => {
                    self.uncountable |= self.copy_data;
                    self.answers_due -= 1;
                }
                Sent::CopyData => self.copy_data = true,
                Sent::Extended(_) => {}
                Sent::CopyEnd => self.copying = false,
            }
            self.unanswered.remove(behind);
            if !self.copying {
                break;
            }
        }
        if !simple && self.answers_due == 0 {
            // The unit of the copy still wants its Sync.
            self.unit = Unit::Runs;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The types of the client's messages; `>` before each of the server's.
    fn after(messages: &str) -> Idle {
        let mut idle = Idle::default();
        let mut bytes = messages.bytes();
        while let Some(byte) = bytes.next() {
            match byte {
                b' ' => {}
                b'>' => match bytes.next() {
                    Some(b'Z') => idle.ready(b'I'),
                    Some(b'G') => idle.copy_begins(),
                    Some(b'E') => idle.failed(),
                    Some(kind) => idle.heard(kind),
                    None => {}
                },
                sent => idle.sent(sent),
            }
        }
        idle
    }

    #[test]
    fn every_kind_of_exchange_comes_back_to_idle() {
        for messages in [
            "Q >Z",
            "PBDES >Z",
            "PBES PBES >Z >Z",
            "PDS >Z BES >Z",
            "F >Z",
            "PBEH PBES >Z",
            "Q >G ddc >Z",
            "Q >G S dd c >Z",
            "Q >G dd >Z",
            "Q >G dd >Z dc",
            "Q ddc >G >Z",
            "Q f >G >Z",
            "PBES >G ddc S >Z",
            "PBES ddc S >G >Z",
            "PBE ddc S >G >Z",
            "PBE >G ddc S >Z",
            "PBES f S >G >Z",
            "Q ddc >Z",
            "PBES ddc S >Z >Z",
            "Q ddc >Z Q >G ddc >Z",
            "Q >G dc >G dc >Z",
            "Q >G ddc Q >Z >Z",
            "PBES PBES >Z >G dc S >Z",
            // Prepared and flushed, as asyncpg does it, and then a query.
            "PDH >1 >T Q >Z",
            "PBE Q >Z",
            "PBE F >Z S >Z",
            "PDH >E S >Z Q >Z",
            "PBES >1 >2 >E >Z",
            "PBE >1 >2 >C BE >E S >Z",
            "PBE PBE >E PBE S >Z",
            "PBES PBES >E >Z >1 >2 >C >Z",
            "PBES >1 >2 >G dd >E c S >Z",
            "PBES >1 >2 >G >E >Z f S >Z",
            "Q >G d >E dcS >Z >Z",
        ] {
            let idle = after(messages);
            assert!(idle.is_idle(), "{messages}: {idle:?}");
        }
    }

    #[test]
    fn what_is_under_way_is_not_idle() {
        for messages in [
            "Q",
            "PBE",
            "PBES",
            "Q Q >Z",
            "PBEH",
            "Q >G",
            "Q >G dd",
            "PBES >G ddc",
            "PBES >G dd S",
            "PDH >1 >T",
            "PBE >E",
            "PBE >E P",
        ] {
            let idle = after(messages);
            assert!(!idle.is_idle(), "{messages}: {idle:?}");
        }
    }

    #[test]
    fn what_cannot_be_counted_is_busy_for_ever() {
        for messages in [
            "PBE Q >1 >E",
            "PBE >1 >E Q",
            "Q Q >G c >Z >Z",
            "Q >G Q >Z >Z",
            "Q >G d S c >Z",
            "Q d S c >G",
        ] {
            let idle = after(messages);
            assert!(
                !idle.is_countable() && !idle.is_idle(),
                "{messages}: {idle:?}"
            );
        }
    }

    #[test]
    fn the_memory_of_unanswered_messages_is_bounded() {
        let mut idle = Idle::default();
        for _ in 0..UNANSWERED_MESSAGES_MAX {
            assert!(idle.has_room());
            idle.sent(b'S');
        }
        assert!(!idle.has_room());
        idle.ready(b'I');
        assert!(idle.has_room());
    }

    #[test]
    fn a_unit_may_execute_as_often_as_it_likes() {
        let mut idle = Idle::default();
        for _ in 0..2 * UNANSWERED_MESSAGES_MAX {
            idle.sent(b'B');
            idle.sent(b'E');
        }
        assert!(idle.has_room(), "its Sync would never come");
        idle.sent(b'S');
        idle.ready(b'I');
        assert!(idle.is_idle());
    }

    #[test]
    fn a_unit_is_unused_as_long_as_nothing_was_run_in_it() {
        for (messages, is_unused, is_answered) in [
            ("CC", true, false),
            ("PBES >Z C", true, false),
            ("CP >3 >1", true, true),
            ("PDH >1 >T", true, true),
            ("PDH >1", true, false),
            ("PDH >1 >E", false, true),
            ("PB >1 >2", false, true),
            ("PBES C", true, false),
            ("Q >Z", false, true),
        ] {
            let idle = after(messages);
            let found = (idle.is_unit_unused(), idle.is_answered());
            assert_eq!(found, (is_unused, is_answered), "{messages}: {idle:?}");
        }
    }

    #[test]
    fn the_transaction_state_is_that_of_the_last_answer() {
        let mut idle = after("Q");
        idle.ready(b'T');
        assert_eq!(idle.transaction(), Transaction::Open);
        idle.sent(b'Q');
        idle.ready(b'E');
        assert_eq!(idle.transaction(), Transaction::Failed);
    }
}
