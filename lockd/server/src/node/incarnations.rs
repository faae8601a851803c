//! Verifies a peer's identity: its cell, its disk and its count of starts.
//!
//! A certificate proves a node's number, but not that the node remembers its promises. To check
//! that, the cell's membership names the disk that each member joined with, and nodes remember the
//! progress of their peers' disks.

use std::collections::BTreeMap;

use lockd_core::node::members::Members;
use lockd_protocol::NodeId;
use lockd_protocol::limits::PEER_PROTOCOL_VERSION;
use lockd_protocol::peer::{LogProgress, PeerHello};
use paxos::{DiskMark, Incarnation, PeerMemory};
use quinn::VarInt;

use super::transport;

/// The reason why this node refuses a peer's connection.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Refusal {
    /// The QUIC error code with which the refused peer's connection is closed.
    pub(super) code: VarInt,
    /// An explanation of why the peer is refused, which both nodes log.
    pub(super) reason: String,
}

#[derive(Debug, Default)]
pub(super) struct PeerIncarnations {
    /// The latest greeting received from each peer since this node started.
    met: BTreeMap<NodeId, PeerHello>,
    /// How far each peer's log is known to have grown, including progress seen before this node's
    /// start.
    memory: PeerMemory,
}

impl PeerIncarnations {
    pub(super) fn new(memory: PeerMemory) -> PeerIncarnations {
        PeerIncarnations {
            met: BTreeMap::new(),
            memory,
        }
    }

    /// Returns the record of the peers' disk progress to persist across a restart. It covers only
    /// members, because other nodes have no vote that a lost promise could affect.
    pub(super) fn memory_of(&self, members: &Members) -> PeerMemory {
        self.memory.of(|node| members.contains_key(&NodeId(node.0)))
    }

    /// Admits or refuses the node that sent `hello` and whose certificate names `certified`.
    /// Returns whether that node has restarted since it was last seen. `log` is its log progress,
    /// if reported.
    pub(super) fn admit(
        &mut self,
        own: &PeerHello,
        members: &Members,
        certified: NodeId,
        hello: &PeerHello,
        log: Option<LogProgress>,
    ) -> Result<bool, Refusal> {
        if hello.version != PEER_PROTOCOL_VERSION {
            let reason = format!(
                "the node speaks version {} of the peer protocol, this one speaks \
                 {PEER_PROTOCOL_VERSION}: update the older of the two",
                hello.version
            );
            return Err(refusal(transport::CLOSE_BAD_BYTES, reason));
        }
        if hello.cell != own.cell {
            let reason = format!(
                "node {} belongs to cell {}, but this node to cell {}",
                certified, hello.cell, own.cell
            );
            return Err(refusal(transport::CLOSE_OTHER_CELL, reason));
        }
        if hello.node != certified {
            let reason = format!(
                "node {} has the certificate of node {certified}: give each node its own \
                 certificate",
                hello.node
            );
            return Err(refusal(transport::CLOSE_WRONG_ROLE, reason));
        }
        if hello.node == own.node && hello.boot != own.boot {
            let reason = format!("another process runs as node {} already", own.node);
            return Err(refusal(transport::CLOSE_OTHER_DISK, reason));
        }
        let known = members.get(&certified).map(|member| member.incarnation);
        let met = self.met.get(&certified);
        let known = known.or(met.map(|met| met.incarnation));
        if known.is_some_and(|known| known != hello.incarnation) {
            let reason = format!(
                "the cell knows node {certified} with another disk: its data directory is not the \
                 original one"
            );
            return Err(refusal(transport::CLOSE_OTHER_DISK, reason));
        }
        let mark = DiskMark {
            incarnation: Incarnation(hello.incarnation),
            starts: hello.starts,
            boot: hello.boot,
            frames_at_start: log.map(|log| log.writes_at_start),
            frames: log.map_or(0, |log| log.writes),
        };
        let met = self.memory.meet(paxos::NodeId(certified.0), &mark);
        met.map_err(|rollback| refusal(transport::CLOSE_OTHER_DISK, rollback.to_string()))?;
        let old = self.met.insert(certified, *hello);
        Ok(old.is_some_and(|old| old.boot != hello.boot))
    }
}

/// Returns whether a peer refused this node because this node's disk was rolled back. Released
/// nodes use one error code for that and for an unknown disk, so only the text tells them apart.
pub(super) fn is_rollback(reason: &str) -> bool {
    reason.contains(paxos::Rollback::PHRASE)
}

fn refusal(code: VarInt, reason: String) -> Refusal {
    Refusal { code, reason }
}

#[cfg(test)]
mod tests {
    use super::*;
    use lockd_core::node::members::Member;
    use lockd_protocol::CellId;

    fn hello(node: u64, incarnation: u64, starts: u64, boot: u64) -> PeerHello {
        PeerHello {
            version: PEER_PROTOCOL_VERSION,
            cell: CellId([1; 16]),
            node: NodeId(node),
            incarnation,
            starts,
            boot,
        }
    }

    fn members() -> Members {
        let address = "127.0.0.1:1".to_owned();
        let member = Member {
            address,
            incarnation: 20,
        };
        [(NodeId(2), member)].into()
    }

    fn admit(met: &mut PeerIncarnations, hello: PeerHello) -> Result<bool, VarInt> {
        let own = super::tests::hello(1, 10, 5, 100);
        let admitted = met.admit(&own, &members(), NodeId(2), &hello, None);
        admitted.map_err(|refusal| refusal.code)
    }

    #[test]
    fn earlier_start_of_a_restarted_peer_is_refused() {
        let mut met = PeerIncarnations::default();
        assert_eq!(admit(&mut met, hello(2, 20, 7, 1)), Ok(false));
        assert_eq!(
            admit(&mut met, hello(2, 20, 7, 1)),
            Ok(false),
            "a second stream"
        );
        assert_eq!(admit(&mut met, hello(2, 20, 8, 2)), Ok(true), "again");
        let other_disk = Err(transport::CLOSE_OTHER_DISK);
        assert_eq!(
            admit(&mut met, hello(2, 20, 7, 1)),
            other_disk,
            "the old one"
        );
        assert_eq!(admit(&mut met, hello(2, 20, 8, 3)), other_disk, "a copy");
    }

    #[test]
    fn disk_progress_of_members_survives_a_restart() {
        let own = hello(1, 10, 5, 100);
        let log = |writes_at_start, writes| {
            Some(LogProgress {
                writes_at_start,
                writes,
            })
        };
        let mut met = PeerIncarnations::default();
        for (node, disk) in [(2, 20), (4, 40)] {
            let hello = hello(node, disk, 7, 1);
            let admitted = met.admit(&own, &members(), NodeId(node), &hello, log(50, 90));
            assert_eq!(admitted, Ok(false));
        }
        let mut met = PeerIncarnations::new(met.memory_of(&members()));
        let mut admit = |node, hello, log| {
            let admitted = met.admit(&own, &members(), NodeId(node), &hello, log);
            admitted.map_err(|refusal| refusal.code)
        };
        let rollback = admit(2, hello(2, 20, 8, 2), log(89, 200));
        assert_eq!(rollback, Err(transport::CLOSE_OTHER_DISK));
        let honest = admit(2, hello(2, 20, 8, 2), log(90, 90));
        assert_eq!(honest, Ok(false), "it was not met since the restart");
        let prepared_again = admit(4, hello(4, 41, 1, 3), log(1, 1));
        assert_eq!(prepared_again, Ok(false), "it never had a vote");
    }

    #[test]
    fn a_rollback_is_told_apart_from_an_unknown_disk() {
        let own = hello(1, 10, 5, 100);
        let mut met = PeerIncarnations::default();
        let mut refused = |hello, writes| {
            let log = LogProgress {
                writes_at_start: writes,
                writes,
            };
            let admitted = met.admit(&own, &members(), NodeId(2), &hello, Some(log));
            admitted.err().map(|refusal| is_rollback(&refusal.reason))
        };
        assert_eq!(refused(hello(2, 20, 7, 1), 50), None);
        assert_eq!(refused(hello(2, 20, 7, 2), 50), Some(true), "fewer starts");
        assert_eq!(refused(hello(2, 20, 8, 2), 49), Some(true), "fewer writes");
        assert_eq!(refused(hello(2, 21, 8, 2), 50), Some(false));
        assert!(is_rollback("its disk was set back"), "a released node");
    }

    #[test]
    fn a_member_with_another_disk_or_another_cell_is_refused() {
        let mut met = PeerIncarnations::default();
        let other_disk = Err(transport::CLOSE_OTHER_DISK);
        assert_eq!(admit(&mut met, hello(2, 21, 9, 1)), other_disk);
        let mut other = hello(2, 20, 1, 1);
        other.cell = CellId([2; 16]);
        assert_eq!(admit(&mut met, other), Err(transport::CLOSE_OTHER_CELL));
        let mut newer = hello(2, 20, 1, 1);
        newer.version += 1;
        assert_eq!(admit(&mut met, newer), Err(transport::CLOSE_BAD_BYTES));
        let wrong = hello(3, 20, 1, 1);
        assert_eq!(admit(&mut met, wrong), Err(transport::CLOSE_WRONG_ROLE));
    }

    #[test]
    fn non_member_is_bound_to_its_first_disk() {
        let own = hello(1, 10, 5, 100);
        let mut met = PeerIncarnations::default();
        let mut admit = |hello| met.admit(&own, &members(), NodeId(4), &hello, None);
        assert_eq!(admit(hello(4, 40, 1, 1)), Ok(false));
        assert!(admit(hello(4, 41, 9, 2)).is_err());
        let mut met = PeerIncarnations::default();
        let twin = met.admit(&own, &members(), NodeId(1), &hello(1, 10, 6, 101), None);
        assert!(twin.is_err_and(|refusal| refusal.reason.contains("another process")));
    }
}
