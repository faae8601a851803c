//! The voters and the quorum sizes.
//!
//! A membership holds for one epoch. The next one is named by the epoch's last entry.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::limits::{MEMBERS_MAX, MEMBERSHIP_CONTEXT_BYTES_MAX};
use crate::types::{Epoch, NodeId};

/// The voters of one epoch.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Membership {
    /// The sequence number of this membership. 0 on a joining node that knows no voters yet.
    pub epoch: Epoch,
    /// The node numbers of the voters, in ascending order.
    pub members: Vec<NodeId>,
    /// The highest number that any member ever had. A number is given once, and a new member's is
    /// above this one, so a non-member with a lower number has been removed.
    pub newest: NodeId,
    pub quorums: Quorums,
    /// Opaque data that the driver shares with all nodes, such as addresses.
    pub context: Bytes,
}

/// How many acceptors a leader needs (Howard, Malkhi, Spiegelman: *Flexible Paxos*, 2016).
///
/// Every prepare quorum must share a node with every accept quorum. Two accept quorums need not.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Quorums {
    /// The number of promises that a candidate needs to become the leader.
    pub prepare: u8,
    /// The number of acceptors that must accept an entry, or acknowledge a leadership check.
    pub accept: u8,
}

/// Why a membership was refused.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[non_exhaustive]
pub enum MembershipError {
    /// The membership has no members, or too many.
    #[error("members: {count} nodes; a cell has 1 to {MEMBERS_MAX}")]
    Count {
        /// The number of members in the invalid membership.
        count: usize,
    },
    /// A member is named twice, or the members are not in order.
    #[error("members: node {node} is named twice, or out of order")]
    Order { node: NodeId },
    /// A member's number is 0, which is reserved for "none" in ballots.
    #[error("members: nodes are numbered from 1")]
    Zero,
    /// A member's node number is above the highest one recorded as assigned.
    #[error("newest: node {node} is a member and above {newest}, the highest number given")]
    Newest { node: NodeId, newest: NodeId },
    /// The quorum sizes are invalid: every prepare quorum must intersect every accept quorum.
    #[error(
        "quorums: {prepare} to prepare and {accept} to accept among {members} nodes need not share \
         a node, so two leaders could decide differently (--prepare-quorum, --accept-quorum); \
         their sum must be above {members}, and neither 0 nor above {members}"
    )]
    Apart {
        prepare: u8,
        accept: u8,
        members: usize,
    },
    /// The membership's opaque `context` data exceeds its size limit.
    #[error("context: {bytes} bytes; at most {MEMBERSHIP_CONTEXT_BYTES_MAX} are allowed")]
    Context { bytes: usize },
}

impl Quorums {
    #[must_use]
    pub fn majority(members: usize) -> Quorums {
        // Callers limit the number of members to `MEMBERS_MAX`, so a majority always fits a `u8`.
        let half = u8::try_from(members / 2 + 1).unwrap_or(u8::MAX);
        Quorums {
            prepare: half,
            accept: half,
        }
    }
}

impl Membership {
    /// Builds the first membership of a cell, with majority quorums.
    ///
    /// # Errors
    ///
    /// If there are no members or too many, or one is named twice.
    pub fn first(members: impl IntoIterator<Item = NodeId>) -> Result<Membership, MembershipError> {
        let mut members: Vec<NodeId> = members.into_iter().collect();
        members.sort_unstable();
        let membership = Membership {
            epoch: Epoch::FIRST,
            newest: members.last().copied().unwrap_or_default(),
            quorums: Quorums::majority(members.len()),
            members,
            context: Bytes::new(),
        };
        membership.validate()?;
        Ok(membership)
    }

    /// Returns the empty membership with which a joining node starts.
    #[must_use]
    pub fn none() -> Membership {
        Membership {
            epoch: Epoch(0),
            members: Vec::new(),
            newest: NodeId(0),
            quorums: Quorums {
                prepare: 0,
                accept: 0,
            },
            context: Bytes::new(),
        }
    }

    #[must_use]
    pub fn contains(&self, node: NodeId) -> bool {
        self.members.contains(&node)
    }

    /// Whether `node` is a former member.
    #[must_use]
    pub fn has_removed(&self, node: NodeId) -> bool {
        node <= self.newest && !self.contains(node)
    }

    /// Validates a membership that came from a peer, a disk or an operator.
    ///
    /// # Errors
    ///
    /// Returns the first violated rule.
    pub fn validate(&self) -> Result<(), MembershipError> {
        let count = self.members.len();
        if !(1..=MEMBERS_MAX).contains(&count) {
            return Err(MembershipError::Count { count });
        }
        if let Some(pair) = self.members.windows(2).find(|pair| pair[0] >= pair[1]) {
            return Err(MembershipError::Order { node: pair[1] });
        }
        if self.members[0] == NodeId(0) {
            return Err(MembershipError::Zero);
        }
        let highest = self.members[count - 1];
        if self.newest < highest {
            return Err(MembershipError::Newest {
                node: highest,
                newest: self.newest,
            });
        }
        let Quorums { prepare, accept } = self.quorums;
        let size = |quorum: u8| (1..=count).contains(&usize::from(quorum));
        let meet = usize::from(prepare) + usize::from(accept) > count;
        if !(size(prepare) && size(accept) && meet) {
            return Err(MembershipError::Apart {
                prepare,
                accept,
                members: count,
            });
        }
        if self.context.len() > MEMBERSHIP_CONTEXT_BYTES_MAX {
            return Err(MembershipError::Context {
                bytes: self.context.len(),
            });
        }
        Ok(())
    }

    /// Encodes the membership for a stop entry or a record on disk.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let encoded = postcard::to_vec(self);
        encoded
            .expect("data made of numbers, bytes and sequences has an encoding")
            .into()
    }

    /// Decodes a membership that fills `bytes` exactly. The result is either valid or
    /// [`Membership::none`].
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Membership> {
        let (membership, rest) = postcard::take_from_bytes::<Membership>(bytes).ok()?;
        let known = membership == Membership::none() || membership.validate().is_ok();
        (rest.is_empty() && known).then_some(membership)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn membership(prepare: u8, accept: u8, members: u64) -> Membership {
        Membership {
            quorums: Quorums { prepare, accept },
            ..Membership::first((1..=members).map(NodeId)).unwrap()
        }
    }

    #[test]
    fn quorums_that_need_not_share_a_node_are_refused() {
        for members in 1..=MEMBERS_MAX as u8 {
            for prepare in 0..=members + 1 {
                for accept in 0..=members + 1 {
                    let meet = prepare + accept > members;
                    let sized = (1..=members).contains(&prepare) && (1..=members).contains(&accept);
                    let valid = membership(prepare, accept, u64::from(members)).validate();
                    assert_eq!(
                        valid.is_ok(),
                        meet && sized,
                        "{prepare}+{accept} of {members}"
                    );
                }
            }
        }
    }

    #[test]
    fn members_must_be_nonempty_unique_and_nonzero() {
        assert_eq!(
            Membership::first([]),
            Err(MembershipError::Count { count: 0 })
        );
        assert!(matches!(
            Membership::first([NodeId(1), NodeId(1)]),
            Err(MembershipError::Order { node: NodeId(1) })
        ));
        assert_eq!(
            Membership::first([NodeId(0), NodeId(1)]),
            Err(MembershipError::Zero)
        );
        let many = (1..=MEMBERS_MAX as u64 + 1).map(NodeId);
        assert!(matches!(
            Membership::first(many),
            Err(MembershipError::Count { .. })
        ));
    }

    #[test]
    fn a_majority_is_more_than_half() {
        let sizes = (1..=5).map(|members| Quorums::majority(members).accept);
        assert_eq!(sizes.collect::<Vec<u8>>(), [1, 2, 2, 3, 3]);
        assert_eq!(Quorums::majority(4).prepare, 3);
    }

    #[test]
    fn former_member_counts_as_removed() {
        let later = Membership {
            members: [1, 3].map(NodeId).to_vec(),
            newest: NodeId(4),
            ..membership(2, 2, 2)
        };
        assert_eq!(later.validate(), Ok(()));
        let removed = (1..=5).filter(|node| later.has_removed(NodeId(*node)));
        assert_eq!(removed.collect::<Vec<u64>>(), [2, 4]);
        assert!(later.contains(NodeId(3)) && !later.contains(NodeId(2)));
    }

    #[test]
    fn the_highest_number_given_is_at_least_a_members() {
        let newest = |newest| Membership {
            newest: NodeId(newest),
            ..membership(2, 2, 3)
        };
        assert_eq!(newest(3).validate(), Ok(()));
        assert_eq!(newest(9).validate(), Ok(()));
        let (node, below) = (NodeId(3), NodeId(2));
        let refused = MembershipError::Newest {
            node,
            newest: below,
        };
        assert_eq!(newest(2).validate(), Err(refused));
    }

    #[test]
    fn a_context_is_no_longer_than_its_limit() {
        let with = |bytes| Membership {
            context: Bytes::from(vec![0; bytes]),
            ..membership(2, 2, 3)
        };
        let bytes = MEMBERSHIP_CONTEXT_BYTES_MAX;
        assert_eq!(with(bytes).validate(), Ok(()));
        let bytes = bytes + 1;
        assert_eq!(
            with(bytes).validate(),
            Err(MembershipError::Context { bytes })
        );
    }

    #[test]
    fn only_valid_memberships_are_decoded() {
        let three = Membership {
            context: Bytes::from_static(b"where they are"),
            ..membership(2, 2, 3)
        };
        let encoded = three.encode();
        assert_eq!(Membership::decode(&encoded), Some(three));
        for end in 0..encoded.len() {
            assert_eq!(Membership::decode(&encoded[..end]), None);
        }
        let none = Membership::none();
        assert_eq!(Membership::decode(&none.encode()), Some(none));
        let apart = membership(1, 1, 3);
        assert_eq!(Membership::decode(&apart.encode()), None);
    }
}
