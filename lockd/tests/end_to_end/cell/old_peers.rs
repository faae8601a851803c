//! A node refuses a peer that speaks the protocol of 0.8.0 or earlier, and says how to upgrade.

use std::net::SocketAddr;

use lockd_protocol::NodeId;
use lockd_protocol::frame::{self, Decoder};
use lockd_protocol::limits::{PEER_ALPN, PEER_PROTOCOL_VERSION};
use lockd_protocol::peer::{Introduction, LogProgress, PeerHello};
use quinn::ConnectionError;
use tokio::time::timeout;

use crate::cli_support::{PATIENCE, wait_until};
use crate::nodes::Nodes;
use crate::support::dial;

/// The advice that both sides of a refused connection get.
pub(super) const WAY: &str =
    "upgrade through 0.10.0 and 0.11.0, or stop everything and start the new programs";

/// Starts node 1 alone, and returns its address.
fn start_first(nodes: &mut Nodes) -> SocketAddr {
    nodes.start(1);
    nodes.wait_for_first_start(1);
    nodes.address(1).parse().unwrap()
}

#[tokio::test]
async fn peer_with_an_old_protocol_is_told_how_to_upgrade() {
    let mut nodes = Nodes::new();
    let address = start_first(&mut nodes);
    for protocol in ["lockd-peer/1", "lockd-peer/2", "lockd-peer/3"] {
        let connection = dial(&nodes.home(2), protocol.as_bytes(), address).await;
        let closed = timeout(PATIENCE, connection.unwrap().closed()).await;
        let Ok(ConnectionError::ApplicationClosed(close)) = closed else {
            panic!("{protocol}: {closed:?}");
        };
        let reason = String::from_utf8_lossy(&close.reason);
        assert!(reason.starts_with("node 2 runs lockd 0.8.0"), "{reason}");
        assert!(reason.contains(WAY), "{reason}");
    }
    wait_until("the node logs each refusal", || {
        let is_refusal = |line: &&str| line.contains("ERROR") && line.contains(WAY);
        nodes.log(1).lines().filter(is_refusal).count() == 3
    });
}

#[tokio::test]
async fn peer_with_the_current_protocol_is_answered() {
    let mut nodes = Nodes::new();
    let identity = nodes.store_at_rest(2).identity();
    let address = start_first(&mut nodes);
    let connection = dial(&nodes.home(2), PEER_ALPN, address).await.unwrap();
    let introduction = Introduction {
        hello: PeerHello {
            version: PEER_PROTOCOL_VERSION,
            cell: nodes.layout.cell,
            node: NodeId(2),
            incarnation: identity.incarnation.0,
            starts: 7,
            boot: 7,
        },
        own: None,
        yours: None,
        log: Some(LogProgress {
            writes_at_start: 7,
            writes: 7,
        }),
        take_over: false,
    };
    let mut bytes = Vec::new();
    frame::encode(&introduction, &mut bytes).unwrap();
    let mut send = connection.open_uni().await.unwrap();
    send.write_all(&bytes).await.unwrap();
    let mut stream = connection.accept_uni().await.expect("an answer");
    let mut decoder = Decoder::default();
    let theirs = loop {
        if let Some(theirs) = decoder.next::<Introduction>().unwrap() {
            break theirs.hello;
        }
        let chunk = timeout(PATIENCE, stream.read_chunk(65536, true)).await;
        decoder.feed(&chunk.unwrap().unwrap().expect("more to come").bytes);
    };
    assert_eq!((theirs.node, theirs.cell), (NodeId(1), nodes.layout.cell));
    assert!(!nodes.log(1).contains(WAY));
}
