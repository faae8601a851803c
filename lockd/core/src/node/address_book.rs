//! Node addresses. The log remembers the addresses with which the members joined, but addresses
//! change. So a node tries the address in its own configuration first, then the one in the log,
//! then the one that the other node announced, and tells clients where it has reached the others.
//!
//! An address is only a hint. The peer's certificate shows whether the right node has answered.

use std::collections::{BTreeMap, BTreeSet};

use lockd_protocol::client::ReconfigureRefusal;
use lockd_protocol::{HostPort, NodeId};
use paxos::Time;

use super::members::Members;
use crate::limits::JOINING_DIAL_MAX;

/// The address book: node addresses from sources other than the log. Covers at most the members,
/// the configured nodes and the nodes that want to join.
#[derive(Clone, Debug, Default)]
pub struct AddressBook {
    configured: BTreeMap<NodeId, HostPort>,
    /// The address at which each node is connected, or to which an operator has since moved it.
    reached: BTreeMap<NodeId, HostPort>,
    /// The address that each node announced as its own.
    announced: BTreeMap<NodeId, HostPort>,
    /// The address that each node which is not a member announced as its own.
    joining: BTreeMap<NodeId, HostPort>,
    expected: Option<Expected>,
    /// Whether the node that is expected to join has changed since the last iteration of the loop.
    expects_another: bool,
}

/// A node that an operator wants to add. The leader dials this node, because the node may know only
/// an outdated address of the leader, and because the operator may have mistyped the node's
/// address.
#[derive(Clone, Debug)]
struct Expected {
    node: NodeId,
    address: HostPort,
    /// When the leader first noticed that the joining node's own address differs from `address`.
    doubted_since: Option<Time>,
    /// Whether the leader has connected to the joining node at `address`, which the operator gave.
    is_reached: bool,
}

impl AddressBook {
    /// Creates an address book from the configured addresses.
    #[must_use]
    pub fn new(configured: BTreeMap<NodeId, HostPort>) -> AddressBook {
        let reachable = |(_, address): &(NodeId, HostPort)| address.is_reachable();
        AddressBook {
            configured: configured.into_iter().filter(reachable).collect(),
            ..AddressBook::default()
        }
    }

    /// Returns the addresses to try for a node, best first.
    #[must_use]
    pub fn to_dial(&self, node: NodeId, members: &Members) -> Vec<HostPort> {
        let mut addresses: Vec<HostPort> =
            self.configured.get(&node).cloned().into_iter().collect();
        let member = members
            .get(&node)
            .and_then(|member| member.address.parse().ok());
        addresses.extend(member.filter(|member| !addresses.contains(member)));
        let announced = self.announced.get(&node).cloned();
        addresses.extend(announced.filter(|announced| !addresses.contains(announced)));
        let expected = self.expected.iter().filter(|it| it.node == node);
        addresses.extend(expected.map(|it| it.address.clone()));
        addresses
    }

    /// Returns a member's address for clients, falling back to `remembered` from the log.
    pub(super) fn told(&self, node: NodeId, remembered: &str) -> String {
        let known = [&self.reached, &self.announced, &self.configured];
        let known = known.into_iter().find_map(|known| known.get(&node));
        known.map_or_else(|| remembered.to_owned(), ToString::to_string)
    }

    fn expected_at(&mut self, node: NodeId, address: &HostPort) -> Option<&mut Expected> {
        let expected = self.expected.as_mut();
        expected.filter(|it| it.node == node && it.address == *address)
    }

    fn forget_all_but(&mut self, members: &Members) {
        self.expected = None;
        for node in members.keys() {
            if let Some(address) = self.joining.remove(node) {
                self.announced.insert(*node, address);
            }
        }
        for known in [&mut self.reached, &mut self.announced] {
            known.retain(|node, _| members.contains_key(node));
        }
    }
}

impl super::Core {
    /// Resets the address book to these configured addresses, which supplement the log's.
    pub fn look_at(&mut self, configured: BTreeMap<NodeId, HostPort>) {
        self.address_book = AddressBook::new(configured);
    }

    /// Returns the nodes to dial: the members and a joining node, plus the configured nodes while
    /// this node is not a member.
    #[must_use]
    pub fn peers(&self) -> BTreeSet<NodeId> {
        let own = self.settings.node;
        let mut peers: BTreeSet<NodeId> = self.members.keys().copied().collect();
        if !peers.remove(&own) {
            peers.extend(self.address_book.configured.keys().filter(|id| **id != own));
        }
        peers.extend(self.address_book.expected.iter().map(|it| it.node));
        peers
    }

    /// Records the address of a node that is about to join.
    pub(super) fn expect(&mut self, node: NodeId, address: HostPort) {
        if self.address_book.expected_at(node, &address).is_none() {
            self.address_book.expected = Some(Expected {
                node,
                address,
                doubted_since: None,
                is_reached: false,
            });
            self.address_book.expects_another = true;
        }
    }

    /// Whether `node` is a joining node, which this node dials only because an operator asked to
    /// add it to the cell.
    #[must_use]
    pub fn is_expected(&self, node: NodeId) -> bool {
        let expected = self.address_book.expected.as_ref();
        expected.is_some_and(|expected| expected.node == node)
    }

    /// Checks the address that an operator gave for a joining node, to catch typos. An address that
    /// differs from the one that the node announced may be an alias, such as a host name, so it is
    /// accepted once the leader has reached the node there.
    pub(super) fn check_joining_address(
        &mut self,
        now: Time,
        node: NodeId,
        address: &HostPort,
    ) -> Result<(), ReconfigureRefusal> {
        let book = &mut self.address_book;
        let own = book.joining.get(&node).cloned();
        let is_configured = book.configured.get(&node) == Some(address);
        let Some(own) = own.filter(|own| own != address && !is_configured) else {
            return Ok(());
        };
        let Some(expected) = book.expected_at(node, address) else {
            return Err(ReconfigureRefusal::NotSeen { node });
        };
        let waited = now.micros_since(*expected.doubted_since.get_or_insert(now));
        if expected.is_reached {
            Ok(())
        } else if waited < JOINING_DIAL_MAX.as_micros() as u64 {
            Err(ReconfigureRefusal::NotSeen { node })
        } else {
            Err(ReconfigureRefusal::Invalid(format!(
                "node {node} says that it is at {own}, and the leader does not reach it at \
                 {address}: correct --address, or insist with --force"
            )))
        }
    }

    /// Returns whether [`Core::expect`] has named another joining node since the last call.
    pub(super) fn expects_another(&mut self) -> bool {
        std::mem::take(&mut self.address_book.expects_another)
    }

    /// Returns the addresses to try for a node, best first.
    #[must_use]
    pub fn to_dial(&self, node: NodeId) -> Vec<HostPort> {
        self.address_book.to_dial(node, &self.members)
    }

    /// Records that a node was reached at this address.
    pub fn reached(&mut self, node: NodeId, address: HostPort) {
        if let Some(expected) = &mut self.address_book.expected {
            expected.is_reached |= expected.node == node && expected.address == address;
        }
        self.learn(node, |known| known.reached.insert(node, address));
    }

    /// Forgets the address at which a node was reached, because the connection is gone.
    pub fn out_of_reach(&mut self, node: NodeId) {
        self.learn(node, |known| known.reached.remove(&node));
    }

    /// Records the address that a node announced.
    pub fn announced(&mut self, node: NodeId, address: HostPort) {
        if self.seen.contains_key(&node) {
            self.address_book.joining.insert(node, address.clone());
        }
        self.learn(node, |known| known.announced.insert(node, address));
    }

    fn learn(&mut self, node: NodeId, change: impl FnOnce(&mut AddressBook) -> Option<HostPort>) {
        let Some(member) = self.members.get(&node) else {
            return;
        };
        let before = self.address_book.told(node, &member.address);
        change(&mut self.address_book);
        if self.address_book.told(node, &member.address) != before {
            self.tell_all_members();
        }
    }

    /// Updates the address book after the cell's members changed from `before`. An address to which
    /// an operator moved a member overrides the one at which it was last reached.
    pub(super) fn relocate(&mut self, before: &Members) {
        self.address_book.forget_all_but(&self.members);
        for (node, member) in &self.members {
            let moved = before
                .get(node)
                .is_some_and(|old| old.address != member.address);
            if moved && let Ok(address) = member.address.parse() {
                self.address_book.reached.insert(*node, address);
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
    fn configured_address_is_tried_before_the_logged_one() {
        let known = AddressBook::new([(NodeId(2), address("node-2:7400"))].into());
        let to_dial = |log: &str| known.to_dial(NodeId(2), &members(log));
        let both = [address("node-2:7400"), address("10.0.0.2:7400")];
        assert_eq!(to_dial("10.0.0.2:7400"), both);
        assert_eq!(to_dial("node-2:7400"), both[..1]);
        assert!(known.to_dial(NodeId(3), &members("a:1")).is_empty());
    }

    #[test]
    fn clients_get_the_most_reliable_known_address() {
        let told = |known: &AddressBook| known.told(NodeId(2), "log:1");
        let mut known = AddressBook::default();
        assert_eq!(told(&known), "log:1");
        known = AddressBook::new([(NodeId(2), address("file:1"))].into());
        assert_eq!(told(&known), "file:1");
        known.announced.insert(NodeId(2), address("own:1"));
        assert_eq!(told(&known), "own:1");
        known.reached.insert(NodeId(2), address("reached:1"));
        assert_eq!(told(&known), "reached:1");
        known.forget_all_but(&Members::new());
        assert_eq!(told(&known), "file:1");
    }

    #[test]
    fn joining_node_is_dialled_until_the_members_change() {
        let mut known = AddressBook {
            expected: Some(Expected {
                node: NodeId(5),
                address: address("new:1"),
                doubted_since: None,
                is_reached: false,
            }),
            ..AddressBook::default()
        };
        let to_dial = |known: &AddressBook| known.to_dial(NodeId(5), &members("log:1"));
        assert_eq!(to_dial(&known), [address("new:1")]);
        known.forget_all_but(&members("log:1"));
        assert!(to_dial(&known).is_empty());
    }

    #[test]
    fn wildcard_address_is_never_advertised() {
        let known = AddressBook::new([(NodeId(2), address("0.0.0.0:7400"))].into());
        assert_eq!(known.told(NodeId(2), "10.0.0.2:7400"), "10.0.0.2:7400");
        let only = [address("10.0.0.2:7400")];
        assert_eq!(known.to_dial(NodeId(2), &members("10.0.0.2:7400")), only);
    }
}
