//! Links to the other nodes of the cell; `dialling` keeps the connections for them.
//!
//! Each node dials every member; a node that is not a member yet dials the nodes in its
//! configuration. On each connection either side may open two streams: one for messages between
//! leader and followers, and one of lower priority for bulk data. Additional short streams report
//! the sender's log progress. Until this node has dialled a peer, it sends on the connection that
//! the peer dialled. Messages that cannot be sent are dropped, which the protocol expects of any
//! network.

pub(super) mod dialling;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;

use lockd_protocol::peer::{Introduction, LogProgress, PeerHello};
use lockd_protocol::{HostPort, NodeId, frame};
use paxos::Message;
use paxos::message::Body;
use quinn::{Connection, ConnectionError, SendStream};
use tokio::sync::{Notify, watch};
use tokio::task::AbortHandle;

use super::dial::Dialler;
use super::transport;
use crate::limits::PEER_OUTBOX_BYTES_MAX;

/// The QUIC priority of the stream for bulk data to a peer; the stream for urgent messages has 0.
const BULK_PRIORITY: i32 = -1;

/// The outgoing queues and the connection for one peer.
#[derive(Debug, Default)]
pub(super) struct PeerLink {
    urgent: Outbox,
    bulk: Outbox,
    /// The QUIC connection to the peer that is in use, if there is one.
    connection: RefCell<Option<Connection>>,
}

#[derive(Debug, Default)]
struct Outbox {
    bytes: RefCell<Vec<u8>>,
    wake: Notify,
}

impl PeerLink {
    /// Queues a message for the peer. Drops it if there is no connection or too much is queued.
    fn send(&self, message: &Message) {
        let bulk = matches!(message.body, Body::Chunk(_) | Body::Learned(_));
        let outbox = if bulk { &self.bulk } else { &self.urgent };
        let mut bytes = outbox.bytes.borrow_mut();
        if !self.is_connected() || bytes.len() > PEER_OUTBOX_BYTES_MAX {
            return;
        }
        let framed = frame::encode_with(&mut bytes, |out| {
            message.encode(out);
            Ok(())
        });
        if let Err(error) = framed {
            tracing::error!(
                %error,
                "internal error: cannot encode a message to a peer as a frame; it is not sent"
            );
        }
        outbox.wake.notify_one();
    }

    /// Sends the queued messages to a peer until the connection breaks. `yours` is the dialled
    /// address, if this node dialled. Each stream begins with a frame that identifies this node.
    async fn speak(
        &self,
        connection: &Connection,
        links: &Links,
        yours: Option<&HostPort>,
    ) -> Result<(), ConnectionError> {
        let urgent = connection.open_uni().await?;
        let bulk = connection.open_uni().await?;
        let _ = bulk.set_priority(BULK_PRIORITY);
        let introduction = links.introduction(yours);
        *self.connection.borrow_mut() = Some(connection.clone());
        tokio::select! {
            () = self.urgent.pump(urgent, &introduction) => {}
            () = self.bulk.pump(bulk, &introduction) => {}
            () = links.tell_progress(connection, yours) => {}
            _ = connection.closed() => {}
        }
        self.disconnected();
        Err(connection.closed().await)
    }

    fn is_connected(&self) -> bool {
        self.connection.borrow().is_some()
    }

    fn disconnected(&self) {
        *self.connection.borrow_mut() = None;
        self.urgent.bytes.borrow_mut().clear();
        self.bulk.bytes.borrow_mut().clear();
    }
}

impl Outbox {
    /// Writes this node's introduction to a peer's stream, then every queued message, until the
    /// stream fails.
    async fn pump(&self, mut stream: SendStream, introduction: &[u8]) {
        let mut bytes = introduction.to_vec();
        loop {
            if stream.write_all(&bytes).await.is_err() {
                return;
            }
            bytes.clear();
            if self.bytes.borrow().is_empty() {
                self.wake.notified().await;
            }
            std::mem::swap(&mut bytes, &mut *self.bytes.borrow_mut());
        }
    }
}

/// This node's connections and outgoing queues to all its peers.
pub(super) struct Links {
    dialler: RefCell<Dialler>,
    hello: PeerHello,
    /// This node's configured address, if peers can reach it.
    own: Option<HostPort>,
    /// Number of writes in this node's log at startup; `writes` has the current number.
    writes_at_start: u64,
    writes: watch::Receiver<u64>,
    dialled: RefCell<BTreeMap<NodeId, Dialled>>,
    redial: Notify,
    /// The links that send over connections which the peers dialled, used until this node has
    /// dialled them.
    guests: RefCell<BTreeMap<NodeId, Rc<PeerLink>>>,
}

struct Dialled {
    link: Rc<PeerLink>,
    /// Whether the dialled node belongs to another cell.
    foreign: Rc<Cell<bool>>,
    task: AbortHandle,
}

impl Drop for Dialled {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Links {
    /// Creates the links to this node's peers. `writes` reports the number of writes in this node's
    /// log.
    pub(super) fn new(
        dialler: Dialler,
        hello: PeerHello,
        own: Option<HostPort>,
        writes: watch::Receiver<u64>,
    ) -> Links {
        let writes_at_start = *writes.borrow();
        Links {
            writes_at_start,
            writes,
            dialler: RefCell::new(dialler),
            hello,
            own,
            dialled: RefCell::default(),
            redial: Notify::new(),
            guests: RefCell::default(),
        }
    }

    pub(super) fn hello(&self) -> &PeerHello {
        &self.hello
    }

    /// Uses these QUIC and TLS settings for future connections to peers.
    pub(super) fn dial_with(&self, config: quinn::ClientConfig) {
        self.dialler.borrow_mut().config = config;
    }

    /// Encodes this node's introduction. `yours` is the dialled address, if this node dialled.
    fn introduction(&self, yours: Option<&HostPort>) -> Vec<u8> {
        encoded(&Introduction {
            hello: self.hello,
            own: self.own.clone(),
            yours: yours.cloned(),
            log: Some(self.progress()),
            take_over: false,
        })
    }

    fn progress(&self) -> LogProgress {
        LogProgress {
            writes_at_start: self.writes_at_start,
            writes: *self.writes.borrow(),
        }
    }

    /// Sends a peer this node's log progress whenever the log has grown, until the connection
    /// breaks.
    async fn tell_progress(&self, connection: &Connection, yours: Option<&HostPort>) {
        let mut writes = self.writes.clone();
        while writes.changed().await.is_ok() {
            let Ok(mut stream) = connection.open_uni().await else {
                return;
            };
            let introduction = self.introduction(yours);
            if stream.write_all(&introduction).await.is_err() {
                return;
            }
            let _ = stream.finish();
        }
        std::future::pending().await
    }

    /// Queues a message for a peer, or drops it: see [`PeerLink::send`].
    pub(super) fn send(&self, to: NodeId, message: &Message) {
        if let Some(link) = self.to(to) {
            link.send(message);
        }
    }

    fn to(&self, peer: NodeId) -> Option<Rc<PeerLink>> {
        let dialled = self.dialled.borrow();
        let link = dialled.get(&peer).map(|to| &to.link);
        let link = link.filter(|link| link.is_connected()).cloned();
        link.or_else(|| self.guests.borrow().get(&peer).cloned())
    }

    fn connection(&self, peer: NodeId) -> Option<Connection> {
        self.to(peer)?.connection.borrow().clone()
    }

    /// The address of a peer, if it is connected.
    pub(super) fn remote(&self, peer: NodeId) -> Option<SocketAddr> {
        self.connection(peer)
            .as_ref()
            .map(Connection::remote_address)
    }

    /// Asks a peer to take over as leader.
    pub(super) async fn hand_over(&self, successor: NodeId) {
        let Some(connection) = self.connection(successor) else {
            return;
        };
        let request = encoded(&Introduction {
            hello: self.hello,
            own: None,
            yours: None,
            log: Some(self.progress()),
            take_over: true,
        });
        if let Ok(mut stream) = connection.open_uni().await
            && stream.write_all(&request).await.is_ok()
        {
            let _ = stream.finish();
        }
    }

    /// Signals that the set of nodes to dial may have changed.
    pub(super) fn redial(&self) {
        self.redial.notify_one();
    }

    /// Closes the connection that this node dialled to a peer.
    pub(super) fn hang_up(&self, peer: NodeId) {
        self.dialled.borrow_mut().remove(&peer);
    }

    /// Whether all dialled nodes belong to another cell, which means that this node is
    /// misconfigured.
    fn all_are_foreign(&self) -> bool {
        let dialled = self.dialled.borrow();
        !dialled.is_empty() && dialled.values().all(|to| to.foreign.get())
    }

    /// Sends messages to a peer on the connection that it dialled, until that breaks.
    pub(super) async fn answer(&self, peer: NodeId, connection: &Connection) {
        let link = Rc::<PeerLink>::default();
        self.guests.borrow_mut().insert(peer, link.clone());
        let _ = link.speak(connection, self, None).await;
        let mut guests = self.guests.borrow_mut();
        if guests.get(&peer).is_some_and(|now| Rc::ptr_eq(now, &link)) {
            guests.remove(&peer);
        }
    }
}

/// Encodes a node's introduction, the first frame of a stream to a peer.
fn encoded(introduction: &Introduction) -> Vec<u8> {
    let mut bytes = Vec::new();
    let fits = frame::encode(introduction, &mut bytes);
    fits.expect("two addresses and some numbers fit a frame");
    bytes
}

/// The settings with which peers are dialled.
pub(super) fn client_config(
    tls: std::sync::Arc<quinn::crypto::rustls::QuicClientConfig>,
) -> quinn::ClientConfig {
    let mut config = quinn::ClientConfig::new(tls);
    config.transport_config(std::sync::Arc::new(transport::peer_transport()));
    config
}
