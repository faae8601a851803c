//! The cell's membership, and how an operator changes it.

use std::collections::BTreeMap;

use bytes::Bytes;
use lockd_protocol::client::{Answer, MemberChange, NodeFrame, ReconfigureRefusal};
use lockd_protocol::{HostPort, NodeId};
use paxos::{Membership, Quorums, ReconfigureError, Time};
use serde::{Deserialize, Serialize};

use super::Core;
use super::clients::ConnectionId;
use crate::limits::SEEN_NODES_MAX;

/// A member's address and disk, as recorded in the membership.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The `host:port` with which the member joined or to which it was moved, for nodes and
    /// clients.
    pub address: String,
    /// Identifies the member's disk: see [`lockd_protocol::peer::PeerHello::incarnation`].
    pub incarnation: u64,
}

pub type Members = BTreeMap<NodeId, Member>;

/// Encodes the members' addresses and disks as the opaque context that Paxos stores with a
/// membership.
#[must_use]
pub fn encode_members(members: &Members) -> Bytes {
    let encoded = postcard::to_vec(members);
    encoded
        .expect("data made of numbers and texts has an encoding")
        .into()
}

/// Decodes the members from the opaque context that Paxos stores with a membership. Empty if lockd
/// did not write that context.
#[must_use]
pub fn decode_members(membership: &Membership) -> Members {
    postcard::from_bytes(&membership.context).unwrap_or_default()
}

/// An operator's request to change the membership.
#[derive(Debug)]
pub(super) struct Wanted {
    pub(super) epoch: u32,
    pub(super) change: MemberChange,
    pub(super) quorums: Option<(u8, u8)>,
    pub(super) force: bool,
}

impl Core {
    /// Records that a node has contacted this one and identified its disk, which it must do before
    /// it can join.
    pub fn peer_seen(&mut self, node: NodeId, incarnation: u64) {
        let member = self.membership.contains(paxos::NodeId(node.0));
        if !member && (self.seen.len() < SEEN_NODES_MAX || self.seen.contains_key(&node)) {
            self.seen.insert(node, incarnation);
        }
    }

    /// The membership that this node knows.
    #[must_use]
    pub fn membership(&self) -> &Membership {
        &self.membership
    }

    #[must_use]
    pub fn members(&self) -> &Members {
        &self.members
    }

    pub(super) fn membership_changed(&mut self, membership: Membership) {
        let before = std::mem::replace(&mut self.members, decode_members(&membership));
        self.relocate(&before);
        self.seen
            .retain(|node, _| !membership.contains(paxos::NodeId(node.0)));
        tracing::info!(
            node = %self.settings.node,
            epoch = %membership.epoch,
            members = ?membership.members.iter().map(|id| id.0).collect::<Vec<_>>(),
            "the membership"
        );
        self.membership = membership;
        self.tell_all_members();
    }

    pub(super) fn tell_all_members(&mut self) {
        for id in self.clients.ids() {
            self.tell_members(id);
        }
    }

    pub(super) fn tell_members(&mut self, connection: ConnectionId) {
        let members = self.addresses();
        if self.clients.is_welcomed(connection) && !members.is_empty() {
            let epoch = self.membership.epoch.0;
            let frame = NodeFrame::Members { epoch, members };
            self.clients.send(connection, &frame);
        }
    }

    /// Returns the cell's members, each with the address at which clients reach it.
    pub(super) fn addresses(&self) -> Vec<(NodeId, String)> {
        let ids = self.members.keys();
        ids.filter_map(|id| Some((*id, self.address_of(*id)?)))
            .collect()
    }

    /// Returns the address at which clients reach a member of the cell.
    pub(super) fn address_of(&self, node: NodeId) -> Option<String> {
        let member = self.members.get(&node)?;
        Some(self.address_book.told(node, &member.address))
    }

    /// Begins a membership change, or returns the refusal.
    pub(super) fn reconfigure(&mut self, now: Time, wanted: Wanted) -> Answer {
        match self.try_reconfigure(now, wanted) {
            Ok(()) => Answer::Reconfiguring,
            Err(refusal) => Answer::NotReconfigured(refusal),
        }
    }

    fn try_reconfigure(&mut self, now: Time, wanted: Wanted) -> Result<(), ReconfigureRefusal> {
        let epoch = self.membership.epoch.0;
        if wanted.epoch != epoch {
            return Err(ReconfigureRefusal::OtherEpoch { epoch });
        }
        if self.is_there_already(&wanted.change) {
            return Ok(());
        }
        let mut next = self.next_members(&wanted.change);
        if let Some((node, address)) = joining(&wanted.change) {
            if next.is_ok() && !wanted.force {
                next = self.check_joining_address(now, node, &address).and(next);
            }
            if matches!(next, Err(ReconfigureRefusal::NotSeen { .. })) {
                self.expect(node, address);
            }
        }
        let next = next?;
        let quorums = wanted
            .quorums
            .map(|(prepare, accept)| Quorums { prepare, accept });
        let count = next.len();
        let keeps = quorums.is_none() && count == self.membership.members.len();
        let quorums = match quorums {
            _ if keeps => self.membership.quorums,
            Some(quorums) => quorums,
            None => Quorums::majority(count),
        };
        if !wanted.force {
            self.check_reachable(&next, quorums)?;
        }
        let ids = next.keys().map(|id| paxos::NodeId(id.0)).collect();
        let context = encode_members(&next);
        let begun = self.replica.reconfigure(now, ids, Some(quorums), context);
        begun.map(drop).map_err(refusal)
    }

    /// Whether `change` moves a member to the address already in the log. If so, clients are given
    /// that address from now on.
    fn is_there_already(&mut self, change: &MemberChange) -> bool {
        let MemberChange::Replace { old, new, address } = change else {
            return false;
        };
        let member = self.members.get(old).filter(|_| old == new);
        let there = member.is_some_and(|member| member.address == *address);
        if there && let Ok(address) = address.parse() {
            self.reached(*old, address);
        }
        there
    }

    fn next_members(&self, change: &MemberChange) -> Result<Members, ReconfigureRefusal> {
        let mut next = self.members.clone();
        let (old, new) = match change {
            MemberChange::Replace { old, new, address } if old == new => {
                let member = next.get_mut(old);
                let member = member.ok_or(ReconfigureRefusal::Unknown { node: *old })?;
                member.address = check_address(address)?;
                return Ok(next);
            }
            MemberChange::Add { node, address } => (None, Some((*node, address))),
            MemberChange::Remove { node } => (Some(*node), None),
            MemberChange::Replace { old, new, address } => (Some(*old), Some((*new, address))),
            _ => {
                let message =
                    "this node does not know that kind of membership change: upgrade the nodes"
                        .to_owned();
                return Err(ReconfigureRefusal::Invalid(message));
            }
        };
        if let Some(node) = old
            && next.remove(&node).is_none()
        {
            return Err(ReconfigureRefusal::Unknown { node });
        }
        if let Some((node, address)) = new {
            let newest = NodeId(self.membership.newest.0);
            if node <= newest {
                return Err(ReconfigureRefusal::NumberUsed { node, newest });
            }
            let address = check_address(address)?;
            let seen = self.seen.get(&node).copied();
            let incarnation = seen.ok_or(ReconfigureRefusal::NotSeen { node })?;
            next.insert(
                node,
                Member {
                    address,
                    incarnation,
                },
            );
        }
        Ok(next)
    }

    /// Returns this leader, and the members that it has heard just now.
    fn heard_members(&self) -> Vec<NodeId> {
        let within = self.replica.patience_micros();
        // A new leader counts each peer's silence only from its election, so only `synced` shows
        // that a peer has answered.
        let peers = self.replica.status().peers.into_iter();
        let heard = peers.filter(|peer| peer.synced && peer.silent_micros <= within);
        let heard = heard.map(|peer| NodeId(peer.node.0));
        heard.chain([self.settings.node]).collect()
    }

    /// Refuses a membership that currently has no reachable quorum.
    fn check_reachable(&self, next: &Members, quorums: Quorums) -> Result<(), ReconfigureRefusal> {
        let mut reachable = self.heard_members();
        let learners = self.replica.status().learners;
        reachable.extend(learners.iter().map(|(node, _)| NodeId(node.0)));
        let reachable = next.keys().filter(|id| reachable.contains(id)).count();
        let needed = usize::from(quorums.prepare.max(quorums.accept));
        if reachable >= needed {
            return Ok(());
        }
        Err(ReconfigureRefusal::WouldStandStill {
            reachable: reachable as u32,
            needed: needed as u32,
        })
    }
}

/// Returns the node that a change adds to the cell, with the address that the operator gave.
fn joining(change: &MemberChange) -> Option<(NodeId, HostPort)> {
    match change {
        MemberChange::Replace { old, new, .. } if old == new => None,
        MemberChange::Add { node, address }
        | MemberChange::Replace {
            new: node, address, ..
        } => Some((*node, address.parse().ok()?)),
        _ => None,
    }
}

/// Validates that `text` is an address which other machines can dial.
fn check_address(text: &str) -> Result<String, ReconfigureRefusal> {
    let invalid = |message: String| ReconfigureRefusal::Invalid(message);
    let address: HostPort = text.parse().map_err(|error| invalid(format!("{error}")))?;
    match address.is_reachable() {
        true => Ok(address.to_string()),
        false => Err(invalid(format!(
            "nobody can reach a node at {address}: give a specific host and port"
        ))),
    }
}

fn refusal(error: ReconfigureError) -> ReconfigureRefusal {
    match error {
        ReconfigureError::NotLeader(_) | ReconfigureError::Stopping => {
            ReconfigureRefusal::InProgress
        }
        ReconfigureError::NumberUsed { node, newest } => ReconfigureRefusal::NumberUsed {
            node: NodeId(node.0),
            newest: NodeId(newest.0),
        },
        ReconfigureError::NotCaughtUp {
            node,
            durable,
            decided,
        } => ReconfigureRefusal::NotCaughtUp {
            node: NodeId(node.0),
            durable: durable.0,
            decided: decided.0,
        },
        other => ReconfigureRefusal::Invalid(other.to_string()),
    }
}
