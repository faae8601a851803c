//! Hosts with network namespaces of their own. Each host's only device ends in this module, which
//! reads its packets and writes them to the destination host if the links allow.

use std::fs::File;
use std::io;
use std::net::Ipv4Addr;
use std::rc::Rc;

use nix::sched::{CloneFlags, unshare};
use tokio::task::JoinSet;
use tokio_tun::Tun;

use super::links::{Host, Links, MTU_BYTES, Protocol};
use super::{Shared, pass_on};

/// The first three bytes of every host's address. They are visible only inside the run.
const NETWORK: [u8; 3] = [10, 77, 0];

/// Position of the protocol number in an IPv4 header, and the number of UDP.
const PROTOCOL: usize = 9;
const UDP: u8 = 17;

/// Position of the destination address in an IPv4 header.
const DESTINATION: std::ops::Range<usize> = 16..20;

/// Returns the address of a host that has a network namespace.
pub(crate) fn address(host: Host) -> Ipv4Addr {
    let [a, b, c] = NETWORK;
    Ipv4Addr::new(a, b, c, host.index() + 1)
}

/// A host's TUN device, through which this process reads and writes its packets, and the host's
/// network namespace.
pub(super) struct Tunnel {
    host: Host,
    device: Tun,
    pub(super) namespace: File,
}

/// Creates a TUN device for each host, each in a new namespace except the first host's. The calling
/// thread ends up in the last namespace.
///
/// # Errors
/// If the kernel refuses a namespace or a device.
pub(super) fn dig() -> io::Result<Vec<Tunnel>> {
    let mut tunnels = Vec::new();
    for host in Host::all() {
        if host != Host::Stage {
            unshare(CloneFlags::CLONE_NEWNET)?;
        }
        let device = Tun::builder()
            .address(address(host))
            .netmask(Ipv4Addr::new(255, 255, 255, 0))
            .mtu(MTU_BYTES as i32)
            .up();
        let devices = device.build().map_err(io::Error::other)?;
        let device = devices.into_iter().next();
        tunnels.push(Tunnel {
            host,
            device: device.ok_or(io::ErrorKind::NotFound)?,
            namespace: File::open("/proc/thread-self/ns/net")?,
        });
    }
    Ok(tunnels)
}

/// Forwards packets until the future is dropped.
pub(super) async fn forward(tunnels: Vec<Tunnel>, links: Shared<Links>) {
    let tunnels = Rc::new(tunnels);
    let mut readers = JoinSet::new();
    for at in 0..tunnels.len() {
        readers.spawn_local(read(Rc::clone(&tunnels), at, links.clone()));
    }
    while readers.join_next().await.is_some() {}
}

/// Reads and forwards the packets that one host sends.
async fn read(tunnels: Rc<Vec<Tunnel>>, at: usize, links: Shared<Links>) {
    let mut packet = [0; MTU_BYTES];
    let from = &tunnels[at];
    while let Ok(length) = from.device.recv(&mut packet).await {
        let packet = &packet[..length];
        let Some(to) = destination(packet, &tunnels) else {
            continue;
        };
        // ICMP counts as TCP: a firewall that blocks UDP lets it pass.
        let protocol = match packet[PROTOCOL] {
            UDP => Protocol::Udp,
            _ => Protocol::Tcp,
        };
        let copies = links
            .lock()
            .pass(from.host, tunnels[to].host, protocol, length);
        let tunnels = Rc::clone(&tunnels);
        pass_on(copies, packet, move |packet| {
            // A packet that the host has no room for is lost, as on any network.
            let _ = tunnels[to].device.try_send(packet);
        });
    }
}

/// Returns the index of a packet's destination host, or `None` for IPv6 and multicast.
fn destination(packet: &[u8], tunnels: &[Tunnel]) -> Option<usize> {
    let is_version_4 = packet.first()? >> 4 == 4;
    let [a, b, c, last] = packet.get(DESTINATION)?.try_into().ok()?;
    let at = usize::from(u8::checked_sub(last, 1)?);
    (is_version_4 && [a, b, c] == NETWORK && at < tunnels.len()).then_some(at)
}
