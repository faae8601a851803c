//! Node addresses. The log remembers the addresses with which the members joined, but addresses
//! change. So a node tries the address in its own configuration first, then the one in the log, and
//! tells clients where it has reached the others.

use std::collections::{BTreeMap, BTreeSet};

use lockd_protocol::{HostPort, NodeId};

use super::members::Members;

/// What is known of where the nodes are, beside the log. At most of the members and those that the
/// configuration names.
#[derive(Clone, Debug, Default)]
pub struct Whereabouts {
    configured: BTreeMap<NodeId, HostPort>,
    /// Where a node is connected to, or an operator has moved it to since.
    reached: BTreeMap<NodeId, HostPort>,
    /// Where a node says that it is.
    announced: BTreeMap<NodeId, HostPort>,
    /// The node that an operator wants to add and that has not introduced itself. It may look for
    /// the leader where that is not any more, so the leader dials it.
    expected: Option<(NodeId, HostPort)>,
    /// Another node is expected than in the last turn.
    expects_another: bool,
}

impl Whereabouts {
    /// What a configuration says.
    #[must_use]
    pub fn new(configured: BTreeMap<NodeId, HostPort>) -> Whereabouts {
        let reachable = |(_, address): &(NodeId, HostPort)| address.is_reachable();
        Whereabouts {
            configured: configured.into_iter().filter(reachable).collect(),
            ..Whereabouts::default()
        }
    }

    /// Where to look for a node, best first.
    #[must_use]
    pub fn to_dial(&self, node: NodeId, members: &Members) -> Vec<HostPort> {
        let mut addresses: Vec<HostPort> =
            self.configured.get(&node).cloned().into_iter().collect();
        let member = members
            .get(&node)
            .and_then(|member| member.address.parse().ok());
        addresses.extend(member.filter(|member| !addresses.contains(member)));
        let expected = self.expected.iter().filter(|(id, _)| *id == node);
        addresses.extend(expected.map(|(_, address)| address.clone()));
        addresses
    }

    /// Where clients are told that a member is, which the log knows at `remembered`.
    pub(super) fn told(&self, node: NodeId, remembered: &str) -> String {
        let known = [&self.reached, &self.announced, &self.configured];
        let known = known.into_iter().find_map(|known| known.get(&node));
        known.map_or_else(|| remembered.to_owned(), ToString::to_string)
    }

    fn forget_all_but(&mut self, members: &Members) {
        self.expected = None;
        for known in [&mut self.reached, &mut self.announced] {
            known.retain(|node, _| members.contains_key(node));
        }
    }
}

impl super::Core {
    /// Where this node is to look for others, beside what the log says.
    pub fn look_at(&mut self, configured: BTreeMap<NodeId, HostPort>) {
        self.whereabouts = Whereabouts::new(configured);
    }

    /// The nodes to look for: the members and one that is to join; while this node is no member,
    /// also those of its configuration.
    #[must_use]
    pub fn peers(&self) -> BTreeSet<NodeId> {
        let own = self.settings.node;
        let mut peers: BTreeSet<NodeId> = self.members.keys().copied().collect();
        if !peers.remove(&own) {
            peers.extend(self.whereabouts.configured.keys().filter(|id| **id != own));
        }
        peers.extend(self.whereabouts.expected.iter().map(|(id, _)| *id));
        peers
    }

    /// A node is to join at this address.
    pub(super) fn expect(&mut self, node: NodeId, address: HostPort) {
        let expected = Some((node, address));
        if self.whereabouts.expected != expected {
            self.whereabouts.expected = expected;
            self.whereabouts.expects_another = true;
        }
    }

    /// Whether [`Core::expect`] has named another node since this was asked last.
    pub(super) fn expects_another(&mut self) -> bool {
        std::mem::take(&mut self.whereabouts.expects_another)
    }

    /// Where to look for a node, best first.
    #[must_use]
    pub fn to_dial(&self, node: NodeId) -> Vec<HostPort> {
        self.whereabouts.to_dial(node, &self.members)
    }

    /// A node was reached at this address.
    pub fn reached(&mut self, node: NodeId, address: HostPort) {
        self.learn(node, |known| known.reached.insert(node, address));
    }

    /// That connection is gone, and so may be the address.
    pub fn out_of_reach(&mut self, node: NodeId) {
        self.learn(node, |known| known.reached.remove(&node));
    }

    /// A node says that it is at this address.
    pub fn announced(&mut self, node: NodeId, address: HostPort) {
        self.learn(node, |known| known.announced.insert(node, address));
    }

    fn learn(&mut self, node: NodeId, change: impl FnOnce(&mut Whereabouts) -> Option<HostPort>) {
        let Some(member) = self.members.get(&node) else {
            return;
        };
        let before = self.whereabouts.told(node, &member.address);
        change(&mut self.whereabouts);
        if self.whereabouts.told(node, &member.address) != before {
            self.tell_all_members();
        }
    }

    /// The log names these members now, and remembered `before`. An operator's word on where one
    /// has moved is newer than what was seen.
    pub(super) fn relocate(&mut self, before: &Members) {
        self.whereabouts.forget_all_but(&self.members);
        for (node, member) in &self.members {
            let moved = before
                .get(node)
                .is_some_and(|old| old.address != member.address);
            if moved && let Ok(address) = member.address.parse() {
                self.whereabouts.reached.insert(*node, address);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::members::Member;

    fn address(text: &str) -> HostPort {
        text.parse().unwrap()
    }

    fn members(of_two: &str) -> Members {
        let member = Member {
            address: of_two.to_owned(),
            incarnation: 1,
        };
        [(NodeId(2), member)].into()
    }

    #[test]
    fn the_configuration_is_tried_before_the_log_and_each_address_once() {
        let known = Whereabouts::new([(NodeId(2), address("node-2:7400"))].into());
        let to_dial = |log: &str| known.to_dial(NodeId(2), &members(log));
        let both = [address("node-2:7400"), address("10.0.0.2:7400")];
        assert_eq!(to_dial("10.0.0.2:7400"), both);
        assert_eq!(to_dial("node-2:7400"), both[..1]);
        assert!(known.to_dial(NodeId(3), &members("a:1")).is_empty());
    }

    #[test]
    fn clients_are_told_where_a_node_was_reached_then_what_it_says_then_what_is_written() {
        let told = |known: &Whereabouts| known.told(NodeId(2), "log:1");
        let mut known = Whereabouts::default();
        assert_eq!(told(&known), "log:1");
        known = Whereabouts::new([(NodeId(2), address("file:1"))].into());
        assert_eq!(told(&known), "file:1");
        known.announced.insert(NodeId(2), address("own:1"));
        assert_eq!(told(&known), "own:1");
        known.reached.insert(NodeId(2), address("reached:1"));
        assert_eq!(told(&known), "reached:1");
        known.forget_all_but(&Members::new());
        assert_eq!(told(&known), "file:1");
    }

    #[test]
    fn a_node_that_is_to_join_is_looked_for_until_the_members_change() {
        let mut known = Whereabouts {
            expected: Some((NodeId(5), address("new:1"))),
            ..Whereabouts::default()
        };
        let to_dial = |known: &Whereabouts| known.to_dial(NodeId(5), &members("log:1"));
        assert_eq!(to_dial(&known), [address("new:1")]);
        known.forget_all_but(&members("log:1"));
        assert!(to_dial(&known).is_empty());
    }

    #[test]
    fn an_address_to_listen_at_is_told_to_nobody() {
        let known = Whereabouts::new([(NodeId(2), address("0.0.0.0:7400"))].into());
        assert_eq!(known.told(NodeId(2), "10.0.0.2:7400"), "10.0.0.2:7400");
        let only = [address("10.0.0.2:7400")];
        assert_eq!(known.to_dial(NodeId(2), &members("10.0.0.2:7400")), only);
    }
}
