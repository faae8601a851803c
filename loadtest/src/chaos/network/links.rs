//! Applies each link fault to the packets between hosts, and counts the packets that it affected.
//! Has no clock and does no I/O.

use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

/// A participant in the network.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Host {
    /// The process that directs the chaos run. Network faults never affect it.
    Stage,
    Gateway,
    /// The machine of a node, numbered from 1.
    Node(u8),
    /// The machine of a client, numbered from 1.
    Client(u8),
    /// The machine of the holders that reach the cell through a balancer.
    Balanced,
}

/// The transport protocol of a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    Udp,
    Tcp,
}

/// Maximum packet size in bytes, as on Ethernet.
pub const MTU_BYTES: usize = 1500;

/// The number of machines for nodes: three for the initial cell, and one for each kind of fault
/// that replaces a node.
pub const NODES_MAX: u8 = 6;

/// Maximum number of concurrent clients.
pub const CLIENTS_MAX: u8 = 7;

impl Host {
    pub fn all() -> impl Iterator<Item = Host> {
        let nodes = (1..=NODES_MAX).map(Host::Node);
        let clients = (1..=CLIENTS_MAX).map(Host::Client);
        [Host::Stage, Host::Gateway]
            .into_iter()
            .chain(nodes)
            .chain(clients)
            .chain([Host::Balanced])
    }

    /// Returns the host's index among all hosts, from 0.
    #[must_use]
    pub fn index(self) -> u8 {
        match self {
            Host::Stage => 0,
            Host::Gateway => 1,
            Host::Node(number) => 1 + number,
            Host::Client(number) => 1 + NODES_MAX + number,
            Host::Balanced => 2 + NODES_MAX + CLIENTS_MAX,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hosts(u32);

impl Hosts {
    /// Returns the set of all machines on which nodes can run.
    #[must_use]
    pub fn nodes() -> Hosts {
        (1..=NODES_MAX).map(Host::Node).collect()
    }

    /// All hosts that faults may affect.
    #[must_use]
    pub fn everybody() -> Hosts {
        Host::all().filter(|host| *host != Host::Stage).collect()
    }

    fn has(self, host: Host) -> bool {
        self.0 & (1 << host.index()) != 0
    }
}

impl FromIterator<Host> for Hosts {
    fn from_iter<I: IntoIterator<Item = Host>>(hosts: I) -> Hosts {
        Hosts(
            hosts
                .into_iter()
                .fold(0, |all, host| all | 1 << host.index()),
        )
    }
}

impl From<Host> for Hosts {
    fn from(host: Host) -> Hosts {
        Hosts::from_iter([host])
    }
}

/// A fault's effect on packets. Shares are per thousand.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// All packets are lost.
    Cut,
    /// All UDP packets are lost.
    NoUdp,
    /// This share of packets is lost.
    Loss(u32),
    /// Each packet is delayed by between one and two times this duration.
    Delay(Duration),
    /// Each packet is delayed by this duration.
    Latency(Duration),
    /// This share of packets arrives twice.
    Duplication(u32),
    /// This share of packets is delayed by up to this duration, so that later ones overtake them.
    Reordering(u32, Duration),
    /// Packets longer than this many bytes are lost.
    Hole(usize),
}

/// An effect on packets from some hosts to others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LinkFault {
    pub from: Hosts,
    pub to: Hosts,
    /// Whether packets in the opposite direction are affected too.
    pub both_ways: bool,
    pub effect: Effect,
}

/// The delay of each copy of a packet. A packet without copies is lost.
pub type Copies = [Option<Duration>; 2];

#[derive(Debug)]
pub struct Links {
    dice: StdRng,
    troubles: Vec<(LinkFault, u64)>,
}

impl Links {
    #[must_use]
    pub fn new(seed: u64) -> Links {
        Links {
            dice: StdRng::seed_from_u64(seed),
            troubles: Vec::new(),
        }
    }

    /// Starts a link fault.
    pub fn begin(&mut self, trouble: LinkFault) {
        self.troubles.push((trouble, 0));
    }

    /// Ends a link fault, and returns the number of packets that it affected.
    pub fn end(&mut self, trouble: LinkFault) -> u64 {
        let at = self
            .troubles
            .iter()
            .position(|(other, _)| *other == trouble);
        at.map_or(0, |at| self.troubles.remove(at).1)
    }

    /// Returns the number of packets that an active link fault has affected.
    #[must_use]
    pub fn met(&self, trouble: LinkFault) -> u64 {
        let found = self.troubles.iter().find(|(other, _)| *other == trouble);
        found.map_or(0, |(_, met)| *met)
    }

    /// Applies the active faults to a packet.
    pub fn pass(&mut self, from: Host, to: Host, protocol: Protocol, bytes: usize) -> Copies {
        let (mut copies, mut delay) = (1, Duration::ZERO);
        let dice = &mut self.dice;
        for (trouble, met) in &mut self.troubles {
            if !trouble.is_between(from, to) {
                continue;
            }
            let mut happens = |share| dice.random_ratio(share, 1000);
            let meets = match trouble.effect {
                Effect::Cut => true,
                Effect::NoUdp => protocol == Protocol::Udp,
                Effect::Loss(share) | Effect::Duplication(share) => happens(share),
                Effect::Reordering(share, _) => happens(share),
                Effect::Delay(_) | Effect::Latency(_) => true,
                Effect::Hole(most) => bytes > most,
            };
            if !meets {
                continue;
            }
            *met += 1;
            match trouble.effect {
                Effect::Cut | Effect::NoUdp | Effect::Loss(_) | Effect::Hole(_) => copies = 0,
                Effect::Duplication(_) => copies *= 2,
                Effect::Delay(least) => delay += least.mul_f64(1.0 + dice.random::<f64>()),
                Effect::Latency(fixed) => delay += fixed,
                Effect::Reordering(_, most) => delay += most.mul_f64(dice.random()),
            }
        }
        [(copies > 0).then_some(delay), (copies > 1).then_some(delay)]
    }
}

impl LinkFault {
    fn is_between(&self, from: Host, to: Host) -> bool {
        let there = self.from.has(from) && self.to.has(to);
        there || (self.both_ways && self.from.has(to) && self.to.has(from))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONCE: Copies = [Some(Duration::ZERO), None];
    const LOST: Copies = [None, None];

    fn trouble(from: impl Into<Hosts>, both_ways: bool, effect: Effect) -> LinkFault {
        LinkFault {
            from: from.into(),
            to: Hosts::nodes(),
            both_ways,
            effect,
        }
    }

    #[test]
    fn one_way_cut_spares_the_other_direction() {
        let (one, two) = (Host::Node(1), Host::Node(2));
        let cut = trouble(one, false, Effect::Cut);
        let mut links = Links::new(1);
        links.begin(cut);
        assert_eq!(links.pass(one, two, Protocol::Udp, 100), LOST);
        assert_eq!(links.pass(two, one, Protocol::Udp, 100), ONCE);
        assert_eq!(links.pass(one, Host::Gateway, Protocol::Udp, 100), ONCE);
        assert_eq!(links.end(cut), 1);
        assert_eq!(links.pass(one, two, Protocol::Udp, 100), ONCE);
    }

    #[test]
    fn blocking_udp_spares_tcp() {
        let (client, node) = (Host::Client(1), Host::Node(2));
        let no_udp = trouble(client, true, Effect::NoUdp);
        let mut links = Links::new(1);
        links.begin(no_udp);
        assert_eq!(links.pass(client, node, Protocol::Tcp, 100), ONCE);
        assert_eq!(links.pass(node, client, Protocol::Udp, 100), LOST);
        assert_eq!(links.met(no_udp), 1);
    }

    #[test]
    fn mtu_hole_drops_only_long_packets() {
        let (client, node) = (Host::Client(1), Host::Node(2));
        let mut links = Links::new(1);
        links.begin(trouble(client, true, Effect::Hole(1300)));
        assert_eq!(links.pass(client, node, Protocol::Udp, 1300), ONCE);
        assert_eq!(links.pass(node, client, Protocol::Udp, 1301), LOST);
    }

    #[test]
    fn shares_of_packets_are_lost_repeated_and_delayed() {
        let (client, node) = (Host::Client(1), Host::Node(2));
        let least = Duration::from_millis(10);
        let effects = [
            Effect::Loss(100),
            Effect::Duplication(200),
            Effect::Delay(least),
        ];
        let mut links = Links::new(7);
        let troubles = effects.map(|effect| trouble(client, false, effect));
        troubles.iter().for_each(|trouble| links.begin(*trouble));
        let all: Vec<Copies> = (0..10_000)
            .map(|_| links.pass(client, node, Protocol::Udp, 9))
            .collect();
        let [lost, repeated, delayed] = troubles.map(|trouble| links.end(trouble));
        assert!((900..1100).contains(&lost), "{lost}");
        assert!((1800..2200).contains(&repeated), "{repeated}");
        assert_eq!(delayed, 10_000);
        let copies = all.iter().flatten().flatten();
        assert!(
            copies
                .clone()
                .all(|delay| (least..=2 * least).contains(delay))
        );
        assert_eq!(
            all.iter().filter(|copies| **copies == LOST).count() as u64,
            lost
        );
    }

    #[test]
    fn every_host_has_a_number_of_its_own() {
        let numbers: Vec<u8> = Host::all().map(Host::index).collect();
        assert_eq!(numbers, Vec::from_iter(0..numbers.len() as u8));
    }
}
