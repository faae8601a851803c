//! Maintains one outgoing connection to each peer that the core lists.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::rc::Rc;

use lockd_protocol::{HostPort, NodeId};
use lockd_runtime::reach::Failure as _;
use lockd_runtime::resolver::Resolver;
use quinn::ConnectionError;
use tokio::task::spawn_local;

use super::{Dialled, PeerLink};
use crate::limits::{FOREIGN_REDIAL, PEER_REDIAL};
use crate::node::accept::hear_peer;
use crate::node::dial::{Ended, Refused};
use crate::node::old_peers;
use crate::node::revoked::close_when_revoked;
use crate::node::shell::Shell;
use crate::node::subject::Subject;

/// The number of distinct dial errors remembered per peer, so that each is logged only once until
/// the peer is reached.
const COMPLAINTS_MAX: usize = 8;

/// Starts and stops dial tasks to match the core's list of peers, whenever that may have changed.
pub(in crate::node) async fn dial_members(shell: Rc<Shell>) {
    loop {
        shell.links().redial.notified().await;
        let wanted = shell.core().peers();
        let mut dialled = shell.links().dialled.borrow_mut();
        dialled.retain(|id, _| wanted.contains(id));
        for id in wanted {
            dialled.entry(id).or_insert_with(|| {
                let (link, foreign) = (Rc::<PeerLink>::default(), Rc::<Cell<bool>>::default());
                let dialling = keep_dialling(shell.clone(), link.clone(), foreign.clone(), id);
                let task = spawn_local(dialling).abort_handle();
                Dialled {
                    link,
                    foreign,
                    task,
                }
            });
        }
    }
}

/// Keeps a connection to a peer, until the task is aborted.
async fn keep_dialling(
    shell: Rc<Shell>,
    link: Rc<PeerLink>,
    foreign: Rc<Cell<bool>>,
    peer: NodeId,
) {
    let mut complaints = BTreeSet::new();
    // The addresses at which a node of another cell answered. That cell may have taken over a
    // peer's old address.
    let mut strangers: Vec<HostPort> = Vec::new();
    loop {
        let known = shell.core().to_dial(peer);
        let _resolving = Resolver::system().keep_resolved(&known);
        let promising = known.iter().filter(|address| !strangers.contains(address));
        let promising: Vec<_> = promising.cloned().collect();
        let (reached, ended) = connect_once(&shell, &link, peer, promising.clone()).await;
        let connected = reached.is_some();
        match ended.refused {
            Refused::OtherCell => strangers.extend(reached.map_or(promising, |at| vec![at])),
            _ => strangers.clear(),
        }
        let all = !known.is_empty() && known.iter().all(|address| strangers.contains(address));
        foreign.set(all);
        if all {
            strangers.clear();
        }
        // A node stops if all peers that it dials belong to another cell. Exempt a joining peer, or
        // a mistyped address for that peer could stop the only member of a cell.
        let is_misplaced = shell.links().all_are_foreign() && !shell.core().is_expected(peer);
        let reason = ended.reason.as_str();
        let news = !complaints.contains(reason);
        match ended.refused {
            // The peer refuses this node's disk. Only log that here, because `Shell::parted` has
            // already decided whether this node must stop.
            Refused::OtherDisk if news => tracing::warn!(
                %peer,
                reason,
                "a peer refuses this node's disk, because it remembers other or newer data for \
                 this node; after a restore, stop all nodes of the lost cell"
            ),
            Refused::OtherCell if is_misplaced => {
                return shell.refused_as_foreign(peer, ended);
            }
            Refused::OtherCell if news => tracing::warn!(
                %peer,
                reason,
                "a peer is of another cell; check the addresses in node.toml. This node exits if \
                 that is true of all its peers"
            ),
            Refused::TooOld if news => old_peers::log_refusal(peer, reason),
            Refused::No if connected => {
                tracing::info!(%peer, reason, "lost the connection to a peer; reconnecting");
            }
            Refused::No if news => {
                tracing::info!(%peer, reason, "cannot reach a peer; retrying");
            }
            Refused::OtherCell | Refused::OtherDisk | Refused::TooOld | Refused::No => {}
        }
        if connected && ended.refused == Refused::No || complaints.len() > COMPLAINTS_MAX {
            complaints.clear();
        }
        complaints.insert(ended.reason);
        let is_refused = matches!(ended.refused, Refused::OtherDisk | Refused::TooOld);
        let pause = match foreign.get() || is_refused {
            true => FOREIGN_REDIAL,
            false => PEER_REDIAL,
        };
        tokio::time::sleep(pause).await;
    }
}

/// Connects to a peer once, and exchanges messages until the connection breaks. Returns the address
/// that was reached, if any, and the reason for the end.
async fn connect_once(
    shell: &Rc<Shell>,
    link: &PeerLink,
    peer: NodeId,
    addresses: Vec<HostPort>,
) -> (Option<HostPort>, Ended) {
    let links = shell.links();
    let dialler = links.dialler.borrow().clone();
    let (reached, address) = match dialler.dial(peer, addresses).await {
        Ok(reached) => reached,
        Err(ended) => return (None, ended),
    };
    let connection = reached.connection;
    if let Some(reason) = old_peers::refuse(&connection, peer) {
        let ended = Ended {
            refused: Refused::TooOld,
            is_revoked: false,
            reason,
        };
        return (None, ended);
    }
    tracing::info!(%peer, %address, "connected to a peer");
    shell.core().reached(peer, address.clone());
    shell.wake();
    if let Some(Subject { serial, .. }) = Subject::shown_on(&connection) {
        let revocable = close_when_revoked(shell.revoked(), connection.clone(), serial);
        spawn_local(revocable);
    }
    let ended = tokio::select! {
        ended = link.speak(&connection, links, Some(&address)) => ended.err(),
        () = hear_peer(shell, &connection, peer, false) => Some(connection.closed().await),
    };
    link.disconnected();
    shell.core().out_of_reach(peer);
    shell.parted(peer, &connection);
    let ended = Ended::from(ended.unwrap_or(ConnectionError::LocallyClosed));
    match reached.remembered {
        // Another cell with the same authority refuses this node only after the handshake.
        Some(note) if ended.refused == Refused::OtherCell => {
            tokio::time::sleep(FOREIGN_REDIAL).await;
            (None, ended.at_remembered(&note))
        }
        _ => (Some(address), ended),
    }
}
