//! Commands on their way into the log: encoded once, and cut into payloads as large as an entry
//! may be.
//!
//! **Fair turns.** A connection's commands go straight into the next entry, up to a fixed share.
//! The rest waits in a per-connection queue, and the queues are served round-robin. So a light
//! client's command is proposed after one entry, however much another sends. All queues share one
//! memory bound, and a single queue may use half of the free space (a dynamic threshold: Choudhury
//! and Hahne, 1998): a flooding client reaches its limit while the others still find room.
//!
//! **A short log.** The log's order is final, so a backlog has to wait in these queues to be fair.
//! No payload is handed out while [`UNDECIDED_BYTES_MAX`] are proposed and not yet decided.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use paxos::Slot;
use paxos::limits::PAYLOAD_BYTES_MAX;

use super::clients::ConnectionId;
use crate::limits::{ENTRY_SHARE_BYTES, PENDING_COMMANDS_BYTES_MAX, UNDECIDED_BYTES_MAX};
use crate::state::command::{Batch, Command};

/// Commands that wait to be proposed in a log entry.
#[derive(Debug, Default)]
#[cfg_attr(feature = "model", derive(Clone))]
pub(super) struct Proposals {
    full: VecDeque<Bytes>,
    open: Batch,
    /// The bytes of commands that each connection has in the log entry being filled.
    shares: BTreeMap<ConnectionId, usize>,
    lines: BTreeMap<ConnectionId, Line>,
    /// The connection that the round-robin over command queues served last.
    last: ConnectionId,
    /// Total bytes of pending commands.
    bytes: usize,
    /// The slot and size of each payload that is proposed and not yet decided, oldest first.
    undecided: VecDeque<(Slot, usize)>,
    undecided_bytes: usize,
}

/// One connection's queue of encoded commands that wait for a log entry.
#[derive(Debug, Default)]
#[cfg_attr(feature = "model", derive(Clone, Hash))]
struct Line {
    commands: VecDeque<Box<[u8]>>,
    bytes: usize,
}

impl Proposals {
    /// Queues a client's command. Returns `false` if too many bytes are pending.
    pub(super) fn push(&mut self, from: ConnectionId, command: &Command) -> bool {
        let share = self.shares.get(&from).copied().unwrap_or(0);
        let free = PENDING_COMMANDS_BYTES_MAX.saturating_sub(self.bytes);
        let waits = share >= ENTRY_SHARE_BYTES || self.lines.contains_key(&from);
        if !waits && free > 0 {
            let bytes = self.push_unbounded(command);
            *self.shares.entry(from).or_default() += bytes;
            return true;
        }
        let mut encoded = Batch::default();
        encoded.push(command);
        let encoded = encoded.take().into_boxed_slice();
        let waiting = self.lines.get(&from).map_or(0, |line| line.bytes);
        if waiting + encoded.len() > free / 2 {
            return false;
        }
        self.bytes += encoded.len();
        let line = self.lines.entry(from).or_default();
        line.bytes += encoded.len();
        line.commands.push_back(encoded);
        true
    }

    /// Queues a command without checking the memory limit, and returns its encoded size. The
    /// leader's own commands are already limited per iteration of its loop.
    pub(super) fn push_unbounded(&mut self, command: &Command) -> usize {
        let before = self.open.len();
        self.open.push(command);
        let bytes = self.open.len() - before;
        self.bytes += bytes;
        self.cut(before);
        bytes
    }

    /// Splits the payload being filled, which has outgrown a log entry, before its last command.
    /// That command starts at offset `before`.
    fn cut(&mut self, before: usize) {
        if self.open.len() <= PAYLOAD_BYTES_MAX || before == 0 {
            return;
        }
        let mut bytes = Bytes::from(self.open.take());
        let last = bytes.split_off(before);
        self.full.push_back(bytes);
        self.open = Batch::from(last.to_vec());
        self.shares.clear();
    }

    /// Fills the next log entry's payload from the connections' queues, round-robin.
    fn fill(&mut self) {
        while self.full.is_empty() && !self.lines.is_empty() {
            let after = (
                std::ops::Bound::Excluded(self.last),
                std::ops::Bound::Unbounded,
            );
            let next = self.lines.range(after).next().or(self.lines.iter().next());
            let Some(from) = next.map(|(from, _)| *from) else {
                return;
            };
            self.last = from;
            let Some(line) = self.lines.get_mut(&from) else {
                return;
            };
            if let Some(command) = line.commands.pop_front() {
                line.bytes -= command.len();
                let before = self.open.len();
                self.open.append(&command);
                self.cut(before);
            }
            if self.lines.get(&from).is_some_and(|l| l.commands.is_empty()) {
                self.lines.remove(&from);
            }
        }
    }

    /// Removes and returns the payload for the next log entry, unless too many bytes are undecided.
    pub(super) fn take(&mut self) -> Option<Bytes> {
        if self.undecided_bytes >= UNDECIDED_BYTES_MAX {
            return None;
        }
        self.fill();
        let payload = match self.full.pop_front() {
            Some(payload) => payload,
            None if self.open.is_empty() => return None,
            None => {
                self.shares.clear();
                Bytes::from(self.open.take())
            }
        };
        self.bytes -= payload.len();
        Some(payload)
    }

    /// Records that a payload of this size was proposed for `slot`.
    pub(super) fn proposed(&mut self, slot: Slot, bytes: usize) {
        self.undecided.push_back((slot, bytes));
        self.undecided_bytes += bytes;
    }

    /// Records that the log is decided up to and including `decided`.
    pub(super) fn decided(&mut self, decided: Slot) {
        while let Some(&(slot, bytes)) = self.undecided.front()
            && slot <= decided
        {
            self.undecided.pop_front();
            self.undecided_bytes -= bytes;
        }
    }

    /// Whether a payload is proposed, and not yet recorded as decided.
    pub(super) fn has_undecided(&self) -> bool {
        !self.undecided.is_empty()
    }

    /// Returns the next log entry's payload, if no further commands wait behind it.
    pub(super) fn only_payload(&self) -> Option<&[u8]> {
        (self.open.len() == self.bytes).then(|| self.open.as_bytes())
    }

    /// Takes back a payload that could not be proposed yet.
    pub(super) fn put_back(&mut self, payload: Bytes) {
        self.bytes += payload.len();
        self.full.push_front(payload);
    }

    /// Returns the total bytes of pending commands.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Drops all commands when a leadership ends. Clients resend them to the next leader.
    pub(super) fn clear(&mut self) {
        *self = Proposals::default();
    }
}

#[cfg(feature = "model")]
impl std::hash::Hash for Proposals {
    /// Hashes the pending commands, but not their connections.
    fn hash<H: std::hash::Hasher>(&self, hasher: &mut H) {
        (&self.full, &self.open).hash(hasher);
        self.lines.values().for_each(|line| line.hash(hasher));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::command;
    use lockd_protocol::client::About;
    use lockd_protocol::{Millis, Nonce};

    const ONE: ConnectionId = ConnectionId(1);
    const OTHER: ConnectionId = ConnectionId(2);

    fn open(nonce: u128) -> Command {
        Command::Open {
            nonce: Nonce(nonce),
            ttl: Millis(1000),
            identity: "client".to_owned(),
            about: About::described("x".repeat(200)),
        }
    }

    fn decode(payload: &[u8]) -> Vec<Command> {
        command::decode(payload).expect("whole commands")
    }

    #[test]
    fn commands_are_packed_into_entries_in_order() {
        let mut proposals = Proposals::default();
        let commands: Vec<Command> = (0..2000).map(open).collect();
        let mut taken = commands.iter().map(|command| proposals.push(ONE, command));
        assert!(taken.all(|taken| taken));
        let mut seen = Vec::new();
        while let Some(payload) = proposals.take() {
            assert!(payload.len() <= PAYLOAD_BYTES_MAX);
            seen.extend(decode(&payload));
        }
        assert_eq!(seen, commands);
        assert_eq!(proposals.bytes, 0);
    }

    #[test]
    fn flooding_client_leaves_room_for_others() {
        let mut proposals = Proposals::default();
        let taken = (0..u128::MAX)
            .take_while(|nonce| proposals.push(ONE, &open(*nonce)))
            .count();
        let bytes = proposals.bytes;
        assert!(taken * 200 >= PENDING_COMMANDS_BYTES_MAX / 4);
        assert!(bytes <= PENDING_COMMANDS_BYTES_MAX / 2 + PAYLOAD_BYTES_MAX);
        assert!(proposals.push(OTHER, &open(1)));
        let payload = proposals.take().expect("one");
        assert!(proposals.push(ONE, &open(1)));
        proposals.put_back(payload);
        proposals.clear();
        assert!(proposals.take().is_none());
    }

    #[test]
    fn backlog_delays_other_clients_by_at_most_one_entry() {
        let mut proposals = Proposals::default();
        for nonce in 0..10_000 {
            assert!(proposals.push(ONE, &open(nonce)));
        }
        let payload = proposals.take().expect("one");
        assert!(payload.len() > PAYLOAD_BYTES_MAX / 2, "the entry is used");
        for victim in [900_001, 900_002] {
            assert!(proposals.push(OTHER, &open(victim)));
            let next = decode(&proposals.take().expect("another"));
            assert!(next.contains(&open(victim)), "{victim}");
        }
    }

    #[test]
    fn connection_queues_are_served_round_robin() {
        let mut proposals = Proposals::default();
        for nonce in 0..4000 {
            assert!(proposals.push(ONE, &open(nonce)));
            assert!(proposals.push(OTHER, &open(1_000_000 + nonce)));
        }
        proposals.take();
        let next = decode(&proposals.take().expect("there is more"));
        let others = |command: &&Command| match command {
            Command::Open { nonce, .. } => nonce.0 >= 1_000_000,
            _ => false,
        };
        let of_other = next.iter().filter(others).count();
        assert!(next.len().abs_diff(2 * of_other) <= 2, "{of_other}");
    }
}
