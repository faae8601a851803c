//! How a node introduces itself to another one: the first frame of each of its streams, a
//! [`PeerHello`] (ALPN `lockd-peer/1`) or an [`Introduction`] (`lockd-peer/2`). What follows are
//! the messages of `paxos`.

use serde::{Deserialize, Serialize};

use crate::address::HostPort;
use crate::types::{CellId, NodeId};

/// The first frame. What it says is compared with what the cell knows of the node: a node whose
/// disk was copied, emptied or set back must not vote, because it does not remember what the one
/// that the others know has promised.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerHello {
    /// [`crate::limits::PEER_PROTOCOL_VERSION`] of the node.
    pub version: u16,
    /// The cell that the node belongs to.
    pub cell: CellId,
    /// Its number, which its certificate says too.
    pub node: NodeId,
    /// Its disk, by a random number drawn when that was set up.
    pub incarnation: u64,
    /// How often it was started with that disk, durably counted.
    pub starts: u64,
    /// This start of it, by a random number.
    pub boot: u64,
}

/// How far a node's log is. The number of its writes never falls, so peers that remember it notice
/// a disk that was set back.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogProgress {
    /// Writes in the log when the node started.
    pub writes_at_start: u64,
    /// Writes that are durable now.
    pub writes: u64,
}

/// The first frame since nodes tell each other where they are and how far their disks are. The
/// addresses are for clients, and for finding a node again; a node's identity does not depend on
/// them.
///
/// A node repeats the introduction on short streams of their own: while its log grows, and to have
/// another node take over.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Introduction {
    /// Identifies the node, its cell and its disk.
    pub hello: PeerHello,
    /// Where it is by its own configuration, if others can reach it there.
    pub own: Option<HostPort>,
    /// Where it has reached the node that it speaks to, if it dialled that.
    pub yours: Option<HostPort>,
    /// How far its log is; nodes that speak `lockd-peer/1` do not say.
    pub log: Option<LogProgress>,
    /// It leads and is about to stop: the node that it speaks to is to lead in its place.
    pub take_over: bool,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::frame;

    #[test]
    fn an_introduction_begins_with_the_hello_and_keeps_its_bytes() {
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
