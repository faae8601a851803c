//! Quorum sizes, and the highest value that a quorum has reached.
//!
//! Counts nodes, never messages: a node that reports twice still counts once.

use crate::membership::Membership;

/// The quorums of a membership.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Quorum {
    members: usize,
    prepare: usize,
    accept: usize,
}

#[cfg_attr(feature = "sim", planted::bugs)]
impl Quorum {
    pub(crate) fn of(membership: &Membership) -> Quorum {
        Quorum {
            members: membership.members.len(),
            prepare: membership.quorums.prepare.into(),
            accept: membership.quorums.accept.into(),
        }
    }

    /// Whether promises from this many nodes are a quorum that elects a leader.
    pub(crate) fn is_prepared_by(self, nodes: usize) -> bool {
        nodes >= self.prepare
    }

    /// Whether this many nodes are a quorum that can decide an entry.
    pub(crate) fn is_accepted_by(self, nodes: usize) -> bool {
        nodes >= self.accept
    }

    /// Returns how many peers a member needs for both quorums.
    pub(crate) fn peers_needed(self) -> usize {
        self.prepare.max(self.accept).saturating_sub(1)
    }

    /// Returns how many members may be missing while the others still form both quorums.
    pub(crate) fn spare(self) -> usize {
        self.members.saturating_sub(self.prepare.max(self.accept))
    }

    /// The highest value that an accept quorum has reached, given one value of every member.
    pub(crate) fn accepted<T: Ord + Copy>(self, mut values: Vec<T>) -> T {
        assert_eq!(values.len(), self.members, "one value of each member");
        values.sort_unstable();
        values[self.members - self.accept]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::Quorums;
    use crate::types::NodeId;

    fn quorum(prepare: u8, accept: u8, members: u64) -> Quorum {
        Quorum::of(&Membership {
            quorums: Quorums { prepare, accept },
            ..Membership::first((1..=members).map(NodeId)).unwrap()
        })
    }

    #[test]
    fn quorum_value_is_independent_of_order() {
        let three = quorum(2, 2, 3);
        for values in [[1, 5, 9], [9, 5, 1], [5, 9, 1]] {
            assert_eq!(three.accepted(values.to_vec()), 5);
        }
        assert_eq!(quorum(3, 3, 5).accepted(vec![7, 1, 3, 9, 2]), 3);
        assert_eq!(quorum(1, 1, 1).accepted(vec![4]), 4);
        assert_eq!(quorum(3, 3, 4).accepted(vec![1, 2, 3, 4]), 2);
    }

    #[test]
    fn small_accept_quorum_needs_a_larger_prepare_quorum() {
        let four = quorum(3, 2, 4);
        assert_eq!(four.accepted(vec![1, 2, 3, 4]), 3);
        assert!(four.is_accepted_by(2) && !four.is_accepted_by(1));
        assert!(four.is_prepared_by(3) && !four.is_prepared_by(2));
    }
}
