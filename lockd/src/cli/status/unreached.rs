//! Tells a node that is down from one that only this machine cannot reach, as behind a forwarded
//! port. The leader knows when it last heard from each member.

use std::collections::BTreeMap;
use std::time::Duration;

use lockd_client::NodeAccess;
use lockd_client::protocol::client::Status;
use lockd_protocol::{Millis, NodeId};

use super::ask_leader;
use crate::cli::reading::span_to_text;
use crate::cli::survey::{Node, PATIENCE, newest};

/// A member is down if the leader has not heard from it for this long, which is many heartbeats.
const DOWN_AFTER: Millis = Millis(1000);

/// Pause before the leader is asked again: [`DOWN_AFTER`], and a margin for the leader's timer.
const ASK_AGAIN_AFTER: Duration = Duration::from_millis(DOWN_AFTER.0 + 200);

/// For each member's address, its number and the time since the leader last heard from it. Empty if
/// no leader answered.
#[derive(Default)]
pub(super) struct Silences(BTreeMap<String, (NodeId, Millis)>);

impl Silences {
    /// Finds out whether the leader hears the nodes that could not be reached.
    pub(super) async fn ask(access: &NodeAccess, nodes: &[Node]) -> Silences {
        let Some(leader) = newest(nodes).filter(|status| status.leading) else {
            return Silences::default();
        };
        let mut silences = Silences::of(leader);
        if nodes
            .iter()
            .all(|node| silences.is_heard(node) != Some(true))
        {
            return silences;
        }
        // A short silence proves nothing yet: the node may have died a moment ago, and a new leader
        // counts from its election. So let the silence grow, under the same leadership.
        tokio::time::sleep(ASK_AGAIN_AFTER).await;
        match ask_leader(access, PATIENCE).await {
            Ok(now) if now.leading && (now.node, now.round) == (leader.node, leader.round) => {
                Silences::of(&now)
            }
            _ => {
                silences.0.retain(|_, (_, silence)| *silence >= DOWN_AFTER);
                silences
            }
        }
    }

    fn of(leader: &Status) -> Silences {
        let members = leader.members.iter().filter_map(|(id, address)| {
            let other = leader.others.iter().find(|other| other.node == *id)?;
            Some((address.clone(), (*id, other.silent?)))
        });
        Silences(members.collect())
    }

    /// Returns whether the leader hears a node that could not be reached; `None` if that is
    /// unknown, or if the node was reached.
    pub(super) fn is_heard(&self, node: &Node) -> Option<bool> {
        node.unreached.as_ref()?;
        let (_, silence) = self.0.get(&node.address)?;
        Some(*silence < DOWN_AFTER)
    }

    /// Describes a node that could not be reached, if the leader has reported on it.
    pub(super) fn explain(&self, node: &Node) -> Option<String> {
        let (reason, (id, silence)) = (node.unreached.as_ref()?, self.0.get(&node.address)?);
        Some(match self.is_heard(node)? {
            true => {
                format!("node {id} answers the leader, but is unreachable from here ({reason})")
            }
            false => format!(
                "node {id} has not answered the leader for {}, and is unreachable from here \
                 ({reason})",
                span_to_text(*silence)
            ),
        })
    }
}
