//! Tests of a node's TCP port: certificates, limits, protocol versions, and malformed input.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use lockd::identities::revoke;
use lockd::renewal::renew;
use lockd_client::{Client, ClientConfig, NodeAccess, Transport};
use lockd_protocol::client::{About, ClientFrame, Dismissal, NodeFrame, Refusal};
use lockd_protocol::frame::{self, Decoder};
use lockd_protocol::limits::{CLIENT_ALPN, RELAY_ALPN};
use lockd_protocol::roles::NODE_SERVER_NAME;
use lockd_protocol::{CellId, Millis, NodeId, Nonce};
use lockd_runtime::processes::Process;
use rustix::process::{Signal, kill_process};
use rustls::{ClientConnection, StreamOwned};

use super::middlebox::{Middlebox, RELAY_MARK};
use super::site::{Holder, Site, run, succeed};
use crate::cli_support::{pid, wait_until};
use crate::nodes::Nodes;
use crate::support::{PATIENCE, tls_of};

/// The exit code when the cell refuses a client.
const REFUSED: i32 = 123;

/// A TLS connection to a node, over which a test can send arbitrary bytes.
struct Raw {
    stream: StreamOwned<ClientConnection, TcpStream>,
    decoder: Decoder,
}

impl Raw {
    /// Begins TLS on `socket` with the identity whose files are in `home`.
    fn over(socket: TcpStream, home: &Path, alpn: &[&[u8]]) -> Raw {
        let name = NODE_SERVER_NAME.try_into().unwrap();
        let tls = ClientConnection::new(Arc::new(tls_of(home, alpn)), name).unwrap();
        Raw {
            stream: StreamOwned::new(tls, socket),
            decoder: Decoder::default(),
        }
    }

    fn to(site: &Site, node: u64) -> Raw {
        let home = site.nodes.root().join("client");
        Raw::over(connect(site.address(node)), &home, &[CLIENT_ALPN])
    }

    fn say(&mut self, message: &ClientFrame) {
        let mut bytes = Vec::new();
        frame::encode(message, &mut bytes).unwrap();
        self.stream.write_all(&bytes).unwrap();
    }

    /// Returns the node's next frame, skipping member lists; `None` once the node has closed the
    /// connection.
    fn hear(&mut self) -> Option<NodeFrame> {
        loop {
            match self.decoder.next().unwrap() {
                Some(NodeFrame::Members { .. }) => continue,
                Some(frame) => return Some(frame),
                None => {}
            }
            let mut bytes = [0; 1024];
            match self.stream.read(&mut bytes).unwrap() {
                0 => return None,
                count => self.decoder.feed(&bytes[..count]),
            }
        }
    }

    /// Sends Hello, and returns the protocol version and the node ID from the node's Welcome reply.
    fn greet(&mut self, version: u16, cell: CellId) -> (u16, NodeId) {
        self.say(&ClientFrame::Hello { version, cell });
        match self.hear() {
            Some(NodeFrame::Welcome { version, node, .. }) => (version, node),
            other => panic!("no Welcome: {other:?}"),
        }
    }

    /// Expects the node to reject this client in a final frame, and returns the kind of rejection.
    fn dismissal(&mut self) -> Dismissal {
        let frames: Vec<NodeFrame> = std::iter::from_fn(|| self.hear()).collect();
        match frames.last() {
            Some(NodeFrame::Dismissed { kind, .. }) => *kind,
            _ => panic!("no dismissal: {frames:?}"),
        }
    }
}

fn connect(address: SocketAddr) -> TcpStream {
    let socket = TcpStream::connect(address).unwrap();
    socket.set_read_timeout(Some(PATIENCE)).unwrap();
    socket
}

/// Asserts that the node closes or resets the connection.
fn assert_closed(mut socket: TcpStream) {
    if let Err(error) = socket.read_to_end(&mut Vec::new()) {
        assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset);
    }
}

#[test]
fn a_handshake_that_its_client_has_abandoned_is_not_answered() {
    let nodes = Nodes::started_with(1);
    let config = ClientConfig::load(&nodes.layout.clients[0]).unwrap();
    let node = pid(nodes.pid(1));
    kill_process(node, Signal::STOP).unwrap();
    wait_until("the node stops", || {
        Process::read(node).unwrap().is_stopped()
    });
    let socket = connect(config.nodes[0].parse().unwrap());
    let raw = Raw::over(socket, &nodes.root().join("client"), &[CLIENT_ALPN]);
    let (mut tls, mut socket) = raw.stream.into_parts();
    tls.write_tls(&mut socket).unwrap();
    socket.shutdown(Shutdown::Write).unwrap();
    kill_process(node, Signal::CONT).unwrap();
    assert_eq!(socket.read(&mut [0; 1]).unwrap(), 0);
}

#[test]
fn each_version_gets_refusals_in_its_own_form() {
    let site = Site::start(1, "");
    let (leader, cell) = (site.leader(), site.nodes.layout.cell);
    for (offered, agreed) in [(4, 4), (5, 5), (99, 5)] {
        let mut raw = Raw::to(&site, leader);
        assert_eq!(raw.greet(offered, cell).0, agreed);
        raw.say(&ClientFrame::Open {
            nonce: Nonce(offered.into()),
            ttl: Millis(1),
            about: About::default(),
        });
        match (agreed, raw.hear().unwrap()) {
            (4, NodeFrame::Opened { result, .. }) => {
                assert!(matches!(result, Err(Refusal::BadTtl { .. })));
            }
            (5, NodeFrame::OpenRefused { retry, text, .. }) => {
                assert!(!retry && text.contains("TTL must lie between"), "{text}");
            }
            other => panic!("{other:?}"),
        }
    }
    let mut raw = Raw::to(&site, leader);
    let (version, cell) = (5, CellId([7; 16]));
    raw.say(&ClientFrame::Hello { version, cell });
    assert_eq!(raw.dismissal(), Dismissal::OTHER_CELL);
}

#[test]
fn garbage_ends_only_its_own_connection() {
    let site = Site::start(1, "");
    let port = Middlebox::to(&site.inside);
    let holder = Holder::start(&site.config("client", port.address), "a", "10s");
    let silent = connect(site.address(1));
    // A TLS handshake message that announces a length of 65,535 bytes, sent in records of 16,384
    // bytes.
    let endless = [&b"\x16\x03\x01\x40\x00\x01\x00\xff\xff"[..], &[0; 16_380]].concat();
    for garbage in [
        &b"GET / HTTP/1.1\r\n\r\n"[..],
        &[RELAY_MARK; 64],
        &[0xff; 9000],
        &endless,
    ] {
        let mut socket = connect(site.address(1));
        // Ignore write errors: the node may close the connection before it has read all the
        // garbage.
        let _ = socket.write_all(garbage);
        assert_closed(socket);
    }
    for garbage in [&u32::MAX.to_le_bytes()[..], &[1, 0, 0, 0, 0x7f]] {
        let mut raw = Raw::to(&site, 1);
        raw.greet(5, site.nodes.layout.cell);
        raw.stream.write_all(garbage).unwrap();
        assert_eq!(raw.dismissal(), Dismissal::PROTOCOL);
    }
    let client = site.nodes.root().join("client");
    let mut without_alpn = Raw::over(connect(site.address(1)), &client, &[]);
    assert_eq!(without_alpn.dismissal(), Dismissal::PROTOCOL);
    let mut as_node = Raw::over(
        connect(site.address(1)),
        &site.nodes.home(1),
        &[CLIENT_ALPN],
    );
    assert_eq!(as_node.dismissal(), Dismissal::CERTIFICATE);
    assert_closed(silent);
    holder.release();
}

#[test]
fn stream_is_relayed_only_on_request_and_only_once() {
    let site = Site::start(3, "");
    let leader = site.leader();
    let follower = leader % 3 + 1;
    let home = site.nodes.root().join("client");
    let answers = |first: &[u8], alpn: &[&[u8]]| {
        let mut socket = connect(site.address(follower));
        socket.write_all(first).unwrap();
        let (_, node) = Raw::over(socket, &home, alpn).greet(5, site.nodes.layout.cell);
        node.0
    };
    assert_eq!(answers(&[], &[CLIENT_ALPN]), follower);
    assert_eq!(answers(&[], &[CLIENT_ALPN, RELAY_ALPN]), leader);
    assert_eq!(answers(&[RELAY_MARK], &[CLIENT_ALPN, RELAY_ALPN]), follower);
    wait_until("the relay has ended with its client", || {
        site.metric(follower, "relayed_connections", "") == 0
    });
}

#[test]
fn revoked_and_expired_certificates_are_refused() {
    let site = Site::start(3, "");
    let (root, cell) = (site.nodes.root(), site.nodes.layout.cell);
    let follower = site.address(site.leader() % 3 + 1);
    let port = Middlebox::to(&[follower]);
    let mut relayed = Raw::over(
        connect(follower),
        &root.join("client"),
        &[CLIENT_ALPN, RELAY_ALPN],
    );
    relayed.greet(5, cell);
    revoke(&root, cell, "client").unwrap();
    wait_until("all nodes have read the list", || {
        (1..=3).all(|node| site.nodes.log(node).contains("read the certificates again"))
    });
    assert_eq!(relayed.dismissal(), Dismissal::CERTIFICATE);
    let refused = run(&site.config("client", port.address), &["ls"]);
    assert!(refused.one_line(REFUSED).contains("revoked"));

    let yesterday = SystemTime::now() - Duration::from_secs(24 * 60 * 60);
    renew(
        &root,
        cell,
        &[root.join("gateway/cert.pem")],
        Some(yesterday),
    )
    .unwrap();
    let refused = run(&site.config("gateway", port.address), &["ls"]);
    assert!(refused.one_line(REFUSED).contains("expired"));
}

#[test]
fn connection_quota_counts_both_transports() {
    let site = Site::start(1, "\n[quota]\nconnections_per_identity = 1\n");
    let builder = Client::builder().config_file(site.config("client", site.address(1)));
    let builder = builder.unwrap().connect_timeout(PATIENCE);
    let _over_quic = builder
        .clone()
        .transport(Transport::Quic)
        .connect_blocking()
        .unwrap();
    assert_eq!(Raw::to(&site, 1).dismissal(), Dismissal::TOO_MANY);
    let refused = builder
        .transport(Transport::Tcp)
        .connect_blocking()
        .unwrap_err();
    assert!(
        refused.to_string().contains("connections_per_identity"),
        "{refused}"
    );
}

#[test]
fn silent_connection_is_closed_and_an_idle_client_is_not() {
    let site = Site::start(1, "");
    let config = site.config("client", site.address(1));
    let builder = Client::builder()
        .config_file(&config)
        .unwrap()
        .without_session();
    let _idle = builder
        .transport(Transport::Tcp)
        .connect_blocking()
        .unwrap();
    let access = NodeAccess {
        config: ClientConfig::load(&config).unwrap(),
        transport: Transport::Tcp,
    };
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let reader = runtime
        .block_on(access.connect(&access.config.nodes[0], PATIENCE))
        .unwrap();
    let mut raw = Raw::to(&site, 1);
    raw.greet(5, site.nodes.layout.cell);
    let accepted = site.metric(1, "accepted_total", "");
    while raw.hear().is_some() {}
    wait_until("only the idle client is left", || {
        site.connections(1) == [0, 1]
    });
    assert_eq!(site.metric(1, "accepted_total", ""), accepted);
    // A `NodeReader` sends no keep-alive pings, so it must reconnect after the node has closed its
    // idle connection.
    assert_eq!(runtime.block_on(reader.status()).unwrap().node, NodeId(1));
}

/// Returns the files of a cell of one node, and that node's address.
fn single_node() -> (Nodes, SocketAddr) {
    let nodes = Nodes::of(1);
    let config = ClientConfig::load(&nodes.layout.operator).unwrap();
    (nodes, config.nodes[0].parse().unwrap())
}

#[test]
fn node_warns_and_serves_quic_if_the_tcp_port_is_taken() {
    let (mut nodes, address) = single_node();
    let _taken = TcpListener::bind(address).unwrap();
    nodes.start(1);
    nodes.wait_for_leader();
    assert!(nodes.log(1).contains("cannot listen on TCP"));
    succeed(&nodes.layout.clients[0], &["lock", "a", "--", "true"]);
}

/// Starts a node with file descriptors for 14 TCP connections.
fn node_with_few_files() -> (Nodes, SocketAddr) {
    let (mut nodes, address) = single_node();
    let mut limited = Command::new("sh");
    limited.args(["-c", "ulimit -n 270; exec \"$0\" serve --config \"$1\""]);
    limited.arg(env!("CARGO_BIN_EXE_lockd"));
    limited.arg(&nodes.layout.nodes[0]);
    nodes.launch(NodeId(1), limited).unwrap();
    nodes.wait_for_leader();
    (nodes, address)
}

#[test]
fn clients_leave_file_descriptors_for_an_operator() {
    let (nodes, address) = node_with_few_files();
    let config = |name: &str| nodes.root().join(name).join("client.toml");
    let over_tcp = |name: &str| {
        let builder = Client::builder().config_file(config(name)).unwrap();
        builder
            .transport(Transport::Tcp)
            .connect_timeout(PATIENCE)
            .connect_blocking()
    };
    let mut leaked = Vec::new();
    wait_until("clients have all their descriptors", || {
        leaked.extend(over_tcp("client"));
        leaked.len() == 13
    });
    let error = over_tcp("client").unwrap_err().to_string();
    assert!(
        error.contains(&address.to_string()) && error.contains("too many"),
        "{error}"
    );
    over_tcp("operator").unwrap();
}

#[test]
fn connections_leave_file_descriptors_for_the_log() {
    let (nodes, address) = node_with_few_files();
    let warning = "the limit of 270 open files is enough for 14 TCP connections";
    assert!(nodes.log(1).contains(warning), "{}", nodes.log(1));
    let _flood: Vec<TcpStream> = (0..300).map(|_| connect(address)).collect();
    wait_until("it warns", || {
        nodes.log(1).contains("refusing TCP connections")
    });
    let open = fs::read_dir(format!("/proc/{}/fd", nodes.pid(1)))
        .unwrap()
        .count();
    assert!(open < 100, "{open} descriptors are open");
    succeed(&nodes.layout.clients[0], &["lock", "a", "--", "true"]);
}
