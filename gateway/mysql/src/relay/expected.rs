//! The queue of the answers that the server owes, in the order of their commands.
//!
//! Only the first entry's command has been sent. A client's command enters only an empty queue, so
//! the session's state is known whenever the relay decides about a command.

use std::collections::VecDeque;

use super::lifetime::{Forecast, Own, Results};
use crate::wire::packet::Header;
use crate::wire::response::Response;

#[derive(Clone, Debug, Default)]
pub(super) struct Expected {
    entries: VecDeque<Entry>,
    /// The number of complete answers, which identifies the one in flight.
    completed: u64,
}

#[derive(Clone, Debug)]
pub(super) struct Entry {
    pub(super) sender: Sender,
    pub(super) turn: Turn,
    /// The sequence number that the command's or answer's next packet must have.
    pub(super) sequence: u8,
    pub(super) results: Results,
    /// Whether the server has asked the client for more, and so has begun to run the command.
    pub(super) has_begun: bool,
}

/// The sender of a command, which decides where its answer goes.
#[derive(Clone, Debug)]
pub(super) enum Sender {
    /// The answer is forwarded.
    Client(Forecast),
    /// The answer is dropped, after the relay has noted the first value of its last row.
    Gateway(Own, Vec<u8>),
}

/// The side that sends a command's next packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Turn {
    Server(Response),
    /// The client uploads a file for `LOAD DATA LOCAL`.
    File,
    /// The client sends its next authentication packet.
    Authentication,
}

impl Entry {
    pub(super) fn is_clients(&self) -> bool {
        matches!(self.sender, Sender::Client(_))
    }

    /// Notes a packet of either side.
    pub(super) fn passed(&mut self, header: Header) {
        self.sequence = header.sequence.wrapping_add(1);
    }
}

impl Expected {
    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Whether a command of the client is in flight.
    pub(super) fn has_clients(&self) -> bool {
        self.entries.iter().any(Entry::is_clients)
    }

    pub(super) fn completed(&self) -> u64 {
        self.completed
    }

    pub(super) fn first(&self) -> Option<&Entry> {
        self.entries.front()
    }

    pub(super) fn first_mut(&mut self) -> Option<&mut Entry> {
        self.entries.front_mut()
    }

    /// Returns the command in flight if it is the gateway's own.
    pub(super) fn own(&self) -> Option<&Own> {
        match &self.first()?.sender {
            Sender::Gateway(own, _) => Some(own),
            Sender::Client(_) => None,
        }
    }

    pub(super) fn push(&mut self, sender: Sender, response: Response) {
        self.entries.push_back(Entry {
            sender,
            turn: Turn::Server(response),
            sequence: 1,
            results: Results::default(),
            has_begun: false,
        });
    }

    /// Removes the first entry, whose answer is complete.
    pub(super) fn complete(&mut self) -> Option<Entry> {
        self.completed += 1;
        self.entries.pop_front()
    }
}
