//! A port that forwards to nodes, as `kubectl port-forward`, a load balancer or a firewall does.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use lockd_testbed::forwarder::{Forwarder, Line, Verdict};
use tokio::net::UdpSocket;
use tokio::runtime::Runtime;

/// The first byte of a stream that a follower relays.
pub(super) const RELAY_MARK: u8 = b'R';

/// A test proxy that forwards traffic from a local port to nodes until it is dropped.
pub(super) struct Middlebox {
    pub(super) address: SocketAddr,
    tcp: Forwarder,
    rules: Arc<Rules>,
    _runtime: Runtime,
}

/// The rules for UDP datagrams.
struct Rules {
    target: SocketAddr,
    /// The senders whose datagrams pass.
    nodes: Vec<SocketAddr>,
    /// Whether all datagrams pass.
    is_open: AtomicBool,
}

impl Middlebox {
    /// Forwards TCP connections to each of `targets` in turn, and drops all datagrams.
    pub(super) fn to(targets: &[SocketAddr]) -> Middlebox {
        Middlebox::start(targets, &[], Arc::default())
    }

    /// Starts a middlebox that lets `nodes` reach `target`, and silently drops clients' traffic.
    pub(super) fn firewall(target: SocketAddr, nodes: &[SocketAddr]) -> Middlebox {
        let line = Line::default();
        line.set_filter(Some(only_relays));
        Middlebox::start(&[target], nodes, line.into())
    }

    pub(super) fn open_to_all(&self) {
        self.tcp.line.set_filter(None);
        self.rules.is_open.store(true, Ordering::Relaxed);
    }

    /// Drops clients' datagrams from now on.
    pub(super) fn close_udp(&self) {
        self.rules.is_open.store(false, Ordering::Relaxed);
    }

    /// Ignores clients' new TCP connections from now on.
    pub(super) fn close_tcp(&self) {
        self.tcp.line.set_filter(Some(only_relays));
    }

    fn start(targets: &[SocketAddr], nodes: &[SocketAddr], line: Arc<Line>) -> Middlebox {
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        let runtime = runtime.worker_threads(1).enable_all().build().unwrap();
        let (tcp, udp) = runtime.block_on(async {
            loop {
                let address = lockd_testbed::free_address().unwrap();
                let tcp = Forwarder::start(address, targets.to_vec(), Arc::clone(&line));
                let tcp = tcp.await.unwrap();
                if let Ok(udp) = UdpSocket::bind(tcp.address).await {
                    return (tcp, udp);
                }
            }
        });
        let rules = Arc::new(Rules {
            target: targets[0],
            nodes: nodes.to_vec(),
            is_open: AtomicBool::new(false),
        });
        runtime.spawn(forward_datagrams(Arc::new(udp), rules.clone()));
        Middlebox {
            address: tcp.address,
            tcp,
            rules,
            _runtime: runtime,
        }
    }
}

fn only_relays(first: &[u8]) -> Verdict {
    match first {
        [RELAY_MARK, ..] => Verdict::Forward,
        _ => Verdict::Ignore,
    }
}

async fn forward_datagrams(front: Arc<UdpSocket>, rules: Arc<Rules>) {
    let mut backs = HashMap::<SocketAddr, Arc<UdpSocket>>::new();
    let mut bytes = vec![0; 65536];
    loop {
        let (count, source) = front.recv_from(&mut bytes).await.unwrap();
        if !rules.nodes.contains(&source) && !rules.is_open.load(Ordering::Relaxed) {
            continue;
        }
        let back = backs.entry(source).or_insert_with(|| {
            let back = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
            back.set_nonblocking(true).unwrap();
            let back = Arc::new(UdpSocket::from_std(back).unwrap());
            tokio::spawn(return_datagrams(back.clone(), front.clone(), source));
            back
        });
        let _ = back.send_to(&bytes[..count], rules.target).await;
    }
}

async fn return_datagrams(back: Arc<UdpSocket>, front: Arc<UdpSocket>, to: SocketAddr) {
    let mut bytes = vec![0; 65536];
    while let Ok((count, _)) = back.recv_from(&mut bytes).await {
        let _ = front.send_to(&bytes[..count], to).await;
    }
}
