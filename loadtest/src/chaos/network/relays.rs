//! Hosts that share this machine's loopback interface, for when namespaces are unavailable. A relay
//! receives each node's packets and forwards them if the links allow. Datagrams only: network
//! faults do not affect connections from clients to the gateway.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket as StdSocket};
use std::sync::Arc;

use tokio::net::UdpSocket;
use tokio::task::JoinSet;

use super::links::{Host, Links, NODES_MAX};
use super::{Shared, pass_on};

/// Longest datagram, bytes.
const DATAGRAM_BYTES: usize = 64 * 1024;

/// Maps source ports of 127.0.0.1 to hosts.
pub(super) type Ports = BTreeMap<u16, Host>;

/// The forwarding socket at a node's advertised address.
pub(super) struct Relay {
    node: u8,
    socket: StdSocket,
    /// The node's advertised address.
    pub(super) known: SocketAddr,
}

impl Relay {
    /// Creates a relay for each possible node.
    ///
    /// # Errors
    /// If a port cannot be bound.
    pub(super) fn all() -> io::Result<Vec<Relay>> {
        let relay = |node| {
            let socket = StdSocket::bind((Ipv4Addr::LOCALHOST, 0))?;
            socket.set_nonblocking(true)?;
            let known = socket.local_addr()?;
            Ok(Relay {
                node,
                socket,
                known,
            })
        };
        (1..=NODES_MAX).map(relay).collect()
    }

    /// Returns the node's listening address: the relay's port on the node's own loopback address.
    pub(super) fn own(&self) -> SocketAddr {
        SocketAddr::from((Ipv4Addr::new(127, 0, 0, 1 + self.node), self.known.port()))
    }
}

/// Forwards datagrams until the future is dropped.
pub(super) async fn forward(relays: Vec<Relay>, links: Shared<Links>, ports: Shared<Ports>) {
    let mut tasks = JoinSet::new();
    for relay in relays {
        tasks.spawn_local(serve(relay, links.clone(), ports.clone()));
    }
    while tasks.join_next().await.is_some() {}
}

/// Forwards to one node, and its answers back. Each sender has a socket of its own towards the
/// node, by which the node tells them apart.
async fn serve(relay: Relay, links: Shared<Links>, ports: Shared<Ports>) {
    let (node, own) = (Host::Node(relay.node), relay.own());
    let Ok(socket) = UdpSocket::from_std(relay.socket) else {
        return;
    };
    let socket = Arc::new(socket);
    let mut senders: HashMap<SocketAddr, Arc<UdpSocket>> = HashMap::new();
    let mut answers = JoinSet::new();
    let mut piece = vec![0; DATAGRAM_BYTES];
    loop {
        // An error means that a sender is gone.
        let Ok((length, sender)) = socket.recv_from(&mut piece).await else {
            continue;
        };
        let from = who(sender, &ports);
        let towards_node = match senders.get(&sender) {
            Some(known) => Arc::clone(known),
            None => {
                let Ok(new) = connected(own).await else {
                    continue;
                };
                let new = Arc::new(new);
                senders.insert(sender, Arc::clone(&new));
                let (back, links, ports) = (Arc::clone(&socket), links.clone(), ports.clone());
                answers.spawn_local(answer(node, Arc::clone(&new), back, sender, links, ports));
                new
            }
        };
        let copies = links.lock().pass(from, node, length);
        pass_on(copies, &piece[..length], move |piece| {
            let _ = towards_node.try_send(piece);
        });
    }
}

async fn answer(
    node: Host,
    from: Arc<UdpSocket>,
    back: Arc<UdpSocket>,
    sender: SocketAddr,
    links: Shared<Links>,
    ports: Shared<Ports>,
) {
    let mut piece = vec![0; DATAGRAM_BYTES];
    loop {
        // An error means that the node is currently down.
        let Ok(length) = from.recv(&mut piece).await else {
            tokio::task::yield_now().await;
            continue;
        };
        let copies = links.lock().pass(node, who(sender, &ports), length);
        let back = Arc::clone(&back);
        pass_on(copies, &piece[..length], move |piece| {
            let _ = back.try_send_to(piece, sender);
        });
    }
}

async fn connected(to: SocketAddr) -> io::Result<UdpSocket> {
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await?;
    socket.connect(to).await?;
    // Until the runtime knows that the socket is writable, `try_send` would drop the first
    // datagram.
    socket.writable().await?;
    Ok(socket)
}

/// The host that sends from this address. Each node has its own IP address; unknown senders are
/// exempt from faults.
fn who(sender: SocketAddr, ports: &Shared<Ports>) -> Host {
    match sender.ip() {
        IpAddr::V4(address) if address != Ipv4Addr::LOCALHOST => {
            Host::Node(address.octets()[3].saturating_sub(1))
        }
        _ => {
            let host = ports.lock().get(&sender.port()).copied();
            host.unwrap_or(Host::Stage)
        }
    }
}
