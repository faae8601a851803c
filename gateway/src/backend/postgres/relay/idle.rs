//! Decides whether a session is idle, by counting the messages sent to the server and its answers.
//! Pure bookkeeping: sees message types, never bytes or sockets.
//!
//! Query, Sync and FunctionCall are each answered by one ReadyForQuery. Exceptions:
//! - During COPY FROM STDIN the server swallows every Sync up to CopyDone or CopyFail. Clients
//!   may send a Sync before the server announces the copy, so sent messages are kept in order until
//!   they are answered.
//! - After an error in an extended-protocol message the server discards everything up to the next
//!   Sync. So each such message is also counted until it is answered: a client may prepare a
//!   statement, wait for the answer to a Flush, and continue with a Query. If a Query is discarded,
//!   its answer never comes and later messages cannot be counted: such a session never counts as
//!   idle again.
//!
//! Taking a busy session for idle would let a statement run under a ticket that it was not sent
//! under. So in case of doubt a session counts as busy.

use std::collections::VecDeque;

use crate::limits::UNANSWERED_MESSAGES_MAX;

/// The transaction state in ReadyForQuery.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Transaction {
    #[default]
    None,
    Open,
    /// The transaction has failed and awaits its rollback.
    Failed,
}

impl Transaction {
    fn of(state: u8) -> Transaction {
        match state {
            b'I' => Transaction::None,
            b'T' => Transaction::Open,
            _ => Transaction::Failed,
        }
    }
}

/// A message sent to the server that matters for counting the outstanding answers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Sent {
    /// A message that the server answers with one ReadyForQuery.
    Query,
    /// A Sync, which the server answers with one ReadyForQuery unless it arrives during a COPY.
    Sync,
    /// A run of unanswered extended-protocol messages. An Execute among them may begin a COPY.
    Extended(usize),
    /// A run of the gateway's own unanswered messages, whose answers are hidden from the client.
    Own(usize),
    /// One CopyData message, or several in a row.
    CopyData,
    CopyEnd,
}

/// The strongest effect of the extended-protocol messages since the last Sync.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Unit {
    #[default]
    None,
    /// Since the last Sync, the client has only closed statements and portals.
    Closes,
    /// Since the last Sync, the client has prepared or described statements, but run none.
    Prepares,
    /// Since the last Sync, the client has bound or executed a portal.
    Runs,
}

/// Tracks the unanswered messages of one session.
#[derive(Clone, Debug, Default)]
pub(crate) struct Idle {
    unanswered: VecDeque<Sent>,
    /// The number of unanswered Query and Sync messages.
    answers_due: usize,
    /// The strongest effect of the client's messages since its last Sync.
    unit: Unit,
    /// Whether the server discards messages until the next Sync, because of an error.
    skipping: bool,
    /// Whether a COPY FROM STDIN is in progress that the client has not ended.
    copying: bool,
    /// Whether the client has sent data for the current COPY, so that a Sync would come in the
    /// middle of that data.
    copy_data: bool,
    uncountable: bool,
    /// The client has ended the session.
    over: bool,
    transaction: Transaction,
    /// The number of unanswered units whose answers the client does not get. They precede all other
    /// messages, and the other fields describe the session as it will be after them.
    hidden_units: usize,
}

impl Idle {
    /// Whether the server has answered every message sent to it, and no unit of messages is half
    /// sent.
    pub(crate) fn is_idle(&self) -> bool {
        self.answers_due == 0 && self.is_unit_boundary()
    }

    /// Whether the next message begins a new unit.
    pub(crate) fn is_unit_boundary(&self) -> bool {
        self.unit == Unit::None && !self.skipping && !self.copying && !self.uncountable
    }

    /// Whether the client has sent messages since its last Sync, but run no statement. Once they
    /// are answered, the gateway can end such a unit with its own Sync without the client noticing.
    pub(crate) fn is_unit_unused(&self) -> bool {
        let is_unused = matches!(self.unit, Unit::Closes | Unit::Prepares);
        is_unused && !self.skipping && !self.copying && !self.uncountable
    }

    /// Whether the server has answered every message, including those since the last Sync.
    pub(crate) fn is_answered(&self) -> bool {
        self.unanswered.is_empty() && !self.copying
    }

    /// Whether the gateway can still count this session's outstanding answers, and so tell when it
    /// is idle.
    pub(crate) fn is_countable(&self) -> bool {
        !self.uncountable
    }

    /// Whether the server will answer all messages in flight without further input.
    pub(crate) fn can_be_answered(&self) -> bool {
        !self.uncountable && !self.copying
    }

    /// Whether the server discards messages because of an earlier error.
    pub(crate) fn is_skipping(&self) -> bool {
        self.skipping
    }

    /// Whether the number of unanswered messages is below its limit, so that another may be sent to
    /// the server.
    pub(crate) fn has_room(&self) -> bool {
        self.unanswered.len() < UNANSWERED_MESSAGES_MAX
    }

    /// Whether the client has sent Terminate, and so expects no further messages.
    pub(crate) fn is_over(&self) -> bool {
        self.over
    }

    /// The transaction state as of the last ReadyForQuery.
    pub(crate) fn transaction(&self) -> Transaction {
        self.transaction
    }

    /// Records a message of this type sent to the server.
    pub(crate) fn sent(&mut self, kind: u8) {
        match kind {
            b'Q' | b'F' => {
                self.uncountable |= self.copying || self.skipping;
                self.unit = Unit::None;
                self.push(Sent::Query);
            }
            // The server answers a Sync during a COPY only after an error in the data, so answers
            // cannot be counted once data has been sent.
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

    /// Records extended-protocol messages of the gateway, in front of the client's next one.
    pub(crate) fn sent_own(&mut self, messages: usize) {
        if messages > 0 {
            self.push(Sent::Own(messages));
        }
    }

    /// Whether a server message of this type answers a message of [`Idle::sent_own`].
    pub(crate) fn is_own_answer(&self, kind: u8) -> bool {
        matches!(self.unanswered.front(), Some(Sent::Own(_))) && b"123C".contains(&kind)
    }

    /// Records units that were sent to an idle server, and have to leave it in the state `after`.
    pub(crate) fn hide_units(&mut self, units: usize, after: Transaction) {
        self.hidden_units += units;
        self.transaction = after;
    }

    pub(crate) fn has_hidden_units(&self) -> bool {
        self.hidden_units > 0
    }

    /// Records the ReadyForQuery of a hidden unit. Returns `false`, and changes nothing, if the
    /// last one has left the server in another state than expected.
    pub(crate) fn end_hidden_unit(&mut self, state: u8) -> bool {
        let is_expected = self.hidden_units > 1 || Transaction::of(state) == self.transaction;
        self.hidden_units -= usize::from(is_expected);
        is_expected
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
        // The end of a COPY matters only after an unanswered message or before a pending Sync. A
        // stray one is dropped when the next answer arrives.
        self.unanswered.push_back(sent);
    }

    /// Records a server message of this type, which may answer an extended-protocol message.
    pub(crate) fn heard(&mut self, kind: u8) {
        let Some(Sent::Extended(count) | Sent::Own(count)) = self.unanswered.front_mut() else {
            return;
        };
        if matches!(kind, b'1' | b'2' | b'3' | b'C' | b'I' | b's' | b'n' | b'T') {
            *count -= 1;
            if *count == 0 {
                self.unanswered.pop_front();
            }
        }
    }

    /// Records an ErrorResponse from the server.
    pub(crate) fn failed(&mut self) {
        // After an error the server also discards any remaining COPY data.
        self.copying = false;
        let of_unit = match self.unanswered.front() {
            Some(sent) => matches!(sent, Sent::Extended(_) | Sent::Own(_)),
            // If no message is unanswered, the error comes from a COPY that was begun since the
            // last Sync, if there is one.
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

    /// Records a ReadyForQuery from the server.
    pub(crate) fn ready(&mut self, state: u8) {
        self.transaction = Transaction::of(state);
        // A failed COPY ends at ReadyForQuery, even if the client sends more data.
        self.copying = false;
        loop {
            match self.unanswered.pop_front() {
                Some(Sent::Query | Sent::Sync) => {
                    self.answers_due -= 1;
                    break;
                }
                Some(_) => {}
                // This ReadyForQuery answers a Sync that was sent during a COPY: the COPY failed
                // before the server could ignore the Sync.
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

    /// Forgets the messages of a COPY that failed or never began, which the server ignores.
    fn drop_leftovers_of_copy(&mut self) {
        while matches!(
            self.unanswered.front(),
            Some(Sent::CopyEnd | Sent::CopyData)
        ) {
            self.unanswered.pop_front();
        }
    }

    /// Records a CopyInResponse, with which the server begins a COPY FROM STDIN.
    pub(crate) fn copy_begins(&mut self) {
        // The COPY was begun by the oldest unanswered message if that is a Query, or else by an
        // Execute.
        self.drop_leftovers_of_copy();
        let simple = self.unanswered.front() == Some(&Sent::Query);
        let behind = usize::from(simple);
        self.copying = true;
        self.copy_data = false;
        while let Some(&sent) = self.unanswered.get(behind) {
            match sent {
                Sent::Query => {
                    // A Query during a COPY is an error, after which the server's answers are
                    // unpredictable.
                    self.uncountable = true;
                    return;
                }
                Sent::Sync => {
                    self.uncountable |= self.copy_data;
                    self.answers_due -= 1;
                }
                Sent::CopyData => self.copy_data = true,
                Sent::Extended(_) | Sent::Own(_) => {}
                Sent::CopyEnd => self.copying = false,
            }
            self.unanswered.remove(behind);
            if !self.copying {
                break;
            }
        }
        if !simple && self.answers_due == 0 {
            // A COPY begun by an Execute still needs a Sync before the session is idle.
            self.unit = Unit::Runs;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Replays a sequence of message types, and returns the resulting state. `>` precedes each of
    /// the server's messages; the others are the client's.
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
            // The client prepares a statement and flushes, as asyncpg does, and then sends a simple
            // query.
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
    fn a_session_with_messages_in_flight_is_not_idle() {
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
    fn an_uncountable_session_never_becomes_idle() {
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
    fn executions_within_a_unit_are_unlimited() {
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
