//! How a node introduces itself to a peer. The first frame of each stream is an
//! [`Introduction`]; the messages of `paxos` follow.

use serde::{Deserialize, Serialize};

use crate::address::HostPort;
use crate::types::{CellId, NodeId};

/// The identity of a peer, checked against the cell's record of the node. A node whose
/// disk was copied, emptied or rolled back must not vote, because it may have forgotten promises.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerHello {
    /// The sending node's version of the peer protocol, [`crate::limits::PEER_PROTOCOL_VERSION`].
    pub version: u16,
    /// The cell that the node belongs to.
    pub cell: CellId,
    /// The node's number, which must match its certificate.
    pub node: NodeId,
    /// Identifies the node's disk: a random number drawn when the disk was set up.
    pub incarnation: u64,
    /// Durable count of the node's starts with this disk.
    pub starts: u64,
    /// A random number that identifies this run of the node's process.
    pub boot: u64,
}

/// The progress of a node's log. The write count never decreases, so peers that remember it detect
/// a disk that was rolled back.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogProgress {
    /// The number of writes that the node's log had when the node started.
    pub writes_at_start: u64,
    /// The number of writes to the node's log that are durable now.
    pub writes: u64,
}

/// The first frame of a peer stream. The addresses are for clients, and for finding a node again; a
/// node's identity does not depend on them.
///
/// A node repeats the introduction on separate short streams while its log grows, and to ask
/// another node to take over.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Introduction {
    /// The greeting that identifies the sending node, its cell and its disk.
    pub hello: PeerHello,
    /// The sender's configured address, if peers can reach it.
    pub own: Option<HostPort>,
    /// The address at which the sender reached the receiver, if the sender dialled.
    pub yours: Option<HostPort>,
    /// The sender's log progress. Every node sends it; the `Option` is part of the wire format.
    pub log: Option<LogProgress>,
    /// The sender is a leader that is about to stop, and asks the receiver to take over.
    pub take_over: bool,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::frame;

    #[test]
    fn introduction_matches_its_golden_bytes() {
        let hello = PeerHello {
            version: 2,
            cell: CellId([7; 16]),
            node: NodeId(3),
            incarnation: 9,
            starts: 4,
            boot: 5,
        };
        let introduction = Introduction {
            hello,
            own: Some("a:1".parse().unwrap()),
            yours: None,
            log: Some(LogProgress {
                writes_at_start: 6,
                writes: 8,
            }),
            take_over: true,
        };
        let mut bytes = Vec::new();
        frame::encode(&introduction, &mut bytes).unwrap();
        let golden = [
            &[31, 0, 0, 0, 2][..],
            &[7; 16],
            &[3, 9, 4, 5, 1, 3],
            b"a:1",
            &[0, 1, 6, 8, 1],
        ];
        assert_eq!(bytes, golden.concat());
        assert_eq!(frame::decode::<Introduction>(&bytes[4..]), Ok(introduction));
    }
}
