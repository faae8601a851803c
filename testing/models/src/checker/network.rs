//! The network: every message ever sent stays in flight, so it may be lost, late, repeated or
//! overtaken. A message that can no longer have an effect is forgotten.

use std::hash::{Hash, Hasher};

use paxos::message::Body;
use paxos::{Ballot, Message, NodeId, Slot};

use super::disk::Disk;

/// The most distinct messages that one model instance may produce.
const MESSAGES_MAX: usize = 1024;

/// A message in flight.
#[derive(Clone, Debug, Hash)]
pub struct Envelope {
    pub from: NodeId,
    pub to: NodeId,
    pub message: Message,
}

/// An interned message, with the fields that the model checker reads often.
pub struct Sent {
    pub(super) envelope: Envelope,
    pub label: Label,
}

impl Hash for Sent {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.envelope.hash(state);
    }
}

/// A set of messages in flight, identified by their interned numbers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Network([u64; MESSAGES_MAX / 64]);

impl Network {
    pub fn insert(&mut self, message: u32) {
        self.0[message as usize / 64] |= 1 << (message % 64);
    }

    pub(super) fn remove(&mut self, message: u32) {
        self.0[message as usize / 64] &= !(1 << (message % 64));
    }

    /// Whether every message of `other` is also in this network.
    pub(super) fn includes(&self, other: &Network) -> bool {
        let mut words = self.0.iter().zip(&other.0);
        words.all(|(own, other)| other & !own == 0)
    }

    pub fn messages(&self) -> impl Iterator<Item = u32> + '_ {
        self.0.iter().zip(0u32..).flat_map(|(word, index)| {
            let mut rest = *word;
            std::iter::from_fn(move || {
                let bit = rest.trailing_zeros();
                rest &= rest.wrapping_sub(1);
                (bit < 64).then_some(64 * index + bit)
            })
        })
    }
}

/// The part of a node's state that decides whether a message to or from it can still have an
/// effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Position {
    /// The ballot that the node campaigns or leads under.
    pub ballot: Option<Ballot>,
    pub leads: bool,
    pub durably_promised: Ballot,
    pub durably_accepted: Ballot,
    pub durably_decided: Slot,
}

impl Position {
    pub fn new(ballot: Option<Ballot>, leads: bool, disk: &Disk) -> Position {
        Position {
            ballot,
            leads,
            durably_promised: disk.promised,
            durably_accepted: disk.accepted,
            durably_decided: disk.decided,
        }
    }
}

/// The fields of a message from which the model checker decides whether it can still have an
/// effect.
#[derive(Clone, Copy, Debug)]
pub struct Label {
    pub from: NodeId,
    pub to: NodeId,
    pub ballot: Ballot,
    /// The decided slot that the message reports or asks about.
    pub decided: Slot,
    pub kind: Kind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Prepare,
    /// A leader's message to a follower, other than `Prepare`.
    Log,
    Fetch,
    ToCandidate,
    ToLeader,
    Reject,
    /// A message that contains or announces decided entries.
    Fact,
    /// A message without a ballot, which the model checker never discards as ineffective.
    Other,
}

impl Label {
    pub(super) fn of(envelope: &Envelope) -> Label {
        let (ballot, kind) = match &envelope.message.body {
            Body::Prepare(prepare) => (prepare.ballot, Kind::Prepare),
            Body::Promise(promise) => (promise.ballot, Kind::ToCandidate),
            Body::Fetch(fetch) => (fetch.ballot, Kind::Fetch),
            Body::Entries(entries) => (entries.ballot, Kind::ToCandidate),
            Body::Sync(sync) => (sync.ballot, Kind::Log),
            Body::Accept(accept) => (accept.ballot, Kind::Log),
            Body::Accepted(accepted) => (accepted.ballot, Kind::ToLeader),
            Body::Reject(reject) => (reject.ballot, Kind::Reject),
            Body::Behind(_) | Body::Learned(_) => (Ballot::NONE, Kind::Fact),
            Body::Learn(_)
            | Body::Removed
            | Body::Offer(_)
            | Body::FetchChunk(_)
            | Body::Chunk(_) => (Ballot::NONE, Kind::Other),
            Body::Ping(_) | Body::Pong(_) | Body::TakeOver(_) => {
                unreachable!("drivers here measure no delays")
            }
        };
        let decided = match &envelope.message.body {
            Body::Behind(behind) => behind.decided,
            Body::Learned(learned) => learned.decided,
            _ => Slot::NONE,
        };
        let (from, to) = (envelope.from, envelope.to);
        Label {
            from,
            to,
            ballot,
            decided,
            kind,
        }
    }

    /// Whether the message can never again change anything. Relies on the replica's guarantees
    /// without planted bugs: a ballot is used by one campaign only, even across a restart, and the
    /// durable promised and accepted ballots only rise.
    pub(super) fn is_dead(self, sender: Position, receiver: Position) -> bool {
        let answered_in_vain = sender.ballot != Some(self.ballot);
        match self.kind {
            // A reply to a candidate is obsolete if its receiver no longer campaigns under the
            // reply's ballot, because a node never campaigns under the same ballot again.
            Kind::ToCandidate => receiver.ballot != Some(self.ballot) || receiver.leads,
            Kind::ToLeader | Kind::Reject => receiver.ballot != Some(self.ballot),
            // A `Prepare` has no more effect once the receiver has accepted its ballot or a later
            // one, or will always refuse it and the sender no longer waits for the answer.
            Kind::Prepare => {
                receiver.durably_accepted >= self.ballot
                    || receiver.durably_promised > self.ballot && answered_in_vain
            }
            Kind::Log => receiver.durably_promised > self.ballot && answered_in_vain,
            // Decided entries tell nothing new to a node that has decided that far. Waiting in vain
            // for an answer is modelled as a separate event.
            Kind::Fact => receiver.durably_decided >= self.decided,
            Kind::Other => false,
            Kind::Fetch => receiver.durably_promised > self.ballot || answered_in_vain,
        }
    }
}
