//! A node's memory of its peers' disks, which keeps a rolled-back disk from voting.
//!
//! A disk that was rolled back as a whole looks valid to its own node. But every write adds a frame
//! to the log, even one that promises, truncates or repairs, and the count never drops. So each
//! node reports its frame count to its peers, and a node that starts with fewer frames than it once
//! reported has lost data. Ballots and the end of the log would not do: a valid log gets shorter
//! when a snapshot replaces superseded entries.
//!
//! Knows no file: `store/peers.rs` keeps the memory.

use std::collections::BTreeMap;

use thiserror::Error;

use crate::types::{Incarnation, NodeId};

/// A node's report on the state of its disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskMark {
    pub incarnation: Incarnation,
    /// How often the node was started with this disk, this start included.
    pub starts: u64,
    /// A random number that identifies this start of the node.
    pub boot: u64,
    /// The number of frames (one per write) in the node's log at this start; `None` if its release
    /// does not report them.
    pub frames_at_start: Option<u64>,
    /// The number of frames (one per write) that are now durable in the node's log.
    pub frames: u64,
}

/// The most advanced disk state that a peer has reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Remembered {
    pub(crate) incarnation: Incarnation,
    pub(crate) starts: u64,
    pub(crate) boot: u64,
    pub(crate) frames: u64,
}

/// The most advanced known state of each peer's disk.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerMemory(pub(crate) BTreeMap<NodeId, Remembered>);

/// A disk is in an older state than its node once reported.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum Rollback {
    /// The disk records fewer starts than its node reported earlier, so it was rolled back.
    #[error(
        "node {node} reports its start number {starts}, but had already reported number {known}: \
         its data directory was copied or {} to an older state",
        Rollback::PHRASE
    )]
    Starts {
        node: NodeId,
        starts: u64,
        /// The number of starts that the node reported earlier.
        known: u64,
    },
    /// The log on the disk has fewer writes than its node reported earlier, so it was rolled back.
    #[error(
        "node {node} started with {frames} writes in its log, and had {known} before: its disk was \
         {}, or lost acknowledged writes",
        Rollback::PHRASE
    )]
    Log {
        node: NodeId,
        frames: u64,
        /// The number of frames (one per write) that the node reported earlier for its log.
        known: u64,
    },
}

impl Rollback {
    /// The words that every message of a rollback contains. A node that finds them in a peer's
    /// refusal never votes again. Released nodes send and expect them, so they must not change.
    pub const PHRASE: &str = "set back";
}

impl PeerMemory {
    /// Compares a node's report on its disk with its earlier ones, and remembers the newer state.
    ///
    /// # Errors
    ///
    /// If the disk was rolled back. The memory is then unchanged.
    pub fn meet(&mut self, node: NodeId, mark: &DiskMark) -> Result<(), Rollback> {
        let same_disk = |known: &&Remembered| known.incarnation == mark.incarnation;
        let known = self.0.get(&node).filter(same_disk).copied();
        if let Some(known) = known.filter(|known| known.boot != mark.boot) {
            if mark.starts <= known.starts {
                let (starts, known) = (mark.starts, known.starts);
                return Err(Rollback::Starts {
                    node,
                    starts,
                    known,
                });
            }
            let frames = mark.frames_at_start;
            if let Some(frames) = frames.filter(|frames| *frames < known.frames) {
                let known = known.frames;
                return Err(Rollback::Log {
                    node,
                    frames,
                    known,
                });
            }
        }
        let newest = Remembered {
            incarnation: mark.incarnation,
            starts: mark.starts,
            boot: mark.boot,
            // Keep the higher count, because a peer's reports on two streams may arrive in any
            // order.
            frames: mark.frames.max(known.map_or(0, |known| known.frames)),
        };
        self.0.insert(node, newest);
        Ok(())
    }

    /// Returns a copy that has only the disk states of the peers for which `nodes` is true.
    #[must_use]
    pub fn of(&self, nodes: impl Fn(NodeId) -> bool) -> PeerMemory {
        let known = self.0.iter().filter(|(node, _)| nodes(**node));
        PeerMemory(known.map(|(node, known)| (*node, *known)).collect())
    }

    /// Returns how many frames (one per write) a peer last reported for its log; 0 if unknown.
    #[must_use]
    pub fn frames(&self, node: NodeId) -> u64 {
        self.0.get(&node).map_or(0, |known| known.frames)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId(2);

    fn mark(starts: u64, at_start: u64, frames: u64) -> DiskMark {
        DiskMark {
            incarnation: Incarnation(5),
            starts,
            boot: 100 + starts,
            frames_at_start: Some(at_start),
            frames,
        }
    }

    #[test]
    fn node_with_all_reported_frames_is_accepted() {
        let mut memory = PeerMemory::default();
        for mark in [
            mark(1, 1, 1),
            mark(1, 1, 40),
            mark(2, 40, 40),
            mark(3, 41, 50),
        ] {
            assert_eq!(memory.meet(NODE, &mark), Ok(()));
        }
        assert_eq!(memory.meet(NODE, &mark(3, 41, 45)), Ok(()), "it came late");
        assert_eq!(memory.frames(NODE), 50);
    }

    #[test]
    fn rollback_is_detected_despite_later_writes() {
        let mut memory = PeerMemory::default();
        memory.meet(NODE, &mark(2, 40, 50)).unwrap();
        let again = memory.meet(NODE, &mark(3, 49, 99));
        let (node, frames, known) = (NODE, 49, 50);
        assert_eq!(
            again,
            Err(Rollback::Log {
                node,
                frames,
                known
            })
        );
        let copy = DiskMark {
            boot: 7,
            ..mark(2, 50, 50)
        };
        let refused = memory.meet(NODE, &copy);
        assert!(matches!(refused, Err(Rollback::Starts { .. })));
        assert_eq!(memory.meet(NODE, &mark(3, 50, 50)), Ok(()), "unchanged");
    }

    #[test]
    fn missing_frame_count_is_accepted_and_erases_nothing() {
        let mut memory = PeerMemory::default();
        memory.meet(NODE, &mark(2, 40, 50)).unwrap();
        let older_release = DiskMark {
            frames_at_start: None,
            ..mark(3, 0, 0)
        };
        assert_eq!(memory.meet(NODE, &older_release), Ok(()));
        assert!(memory.meet(NODE, &mark(4, 49, 49)).is_err());
        assert_eq!(memory.meet(NODE, &mark(4, 60, 60)), Ok(()));
    }

    #[test]
    fn new_disk_starts_a_new_record() {
        let mut memory = PeerMemory::default();
        memory.meet(NODE, &mark(2, 40, 50)).unwrap();
        let other = DiskMark {
            incarnation: Incarnation(6),
            ..mark(1, 1, 1)
        };
        assert_eq!(memory.meet(NODE, &other), Ok(()));
        assert_eq!(memory.frames(NODE), 1);
        assert_eq!(memory.of(|node| node != NODE), PeerMemory::default());
    }
}
