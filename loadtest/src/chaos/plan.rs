//! The plan of a run: which faults hit which hosts, when, and for how long. A pure function of the
//! seed, the run's duration and the requested kinds.
//!
//! Each run draws its own rates of kinds, so that together they cover combinations that no fixed
//! mixture would ("swarm testing": Groce et al., ISSTA 2012).

use std::fmt;
use std::time::Duration;

use lockd_harness::names::Named as _;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde::{Deserialize, Serialize};

use super::clients::FALLS_BACK;

/// The number of nodes that a cell begins with.
pub const NODES: u8 = 3;

/// The longest TTL that a session in a run may have, because a restored cell pauses only that long.
/// A starting gateway's session has this TTL.
pub(super) const LONGEST_TTL: Duration = Duration::from_secs(5);

/// Fault-free time at the start of a run.
const CALM_MS: u64 = 300;

/// The choices for a run's mean time between two faults, in milliseconds.
const PACES_MS: [u64; 4] = [250, 500, 800, 1500];

/// The choices for the weight of each kind of fault in a run. A weight of zero disables that kind.
const WEIGHTS: [u32; 5] = [0, 0, 1, 1, 4];

/// A kind of fault that a chaos run can inject.
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    clap::ValueEnum,
    Serialize,
    Deserialize,
)]
#[serde(rename_all = "kebab-case")]
pub enum Kind {
    /// A node is killed, and started again later
    NodeKill,
    /// A node is paused with SIGSTOP for a while
    NodePause,
    /// All nodes are killed at once, and started again later
    PowerCut,
    /// Each node in turn is asked to stop, and started again at once
    RollingRestart,
    /// A new node takes the place of another one, which is then gone for good
    NodeReplace,
    /// A node can neither send nor receive packets
    NodeCut,
    /// A node receives packets, but all that it sends are lost
    NodeMute,
    /// Two nodes cannot reach each other, but both reach the third
    LinkCut,
    /// A client's process is killed, and another one takes its place
    ClientKill,
    /// A client's process is paused, mostly past its lease
    ClientPause,
    /// A client is cut off from the cell, though not from the gateway
    ClientCut,
    /// The gateway is killed, and started again later
    GatewayKill,
    /// The gateway is paused for a while
    GatewayPause,
    /// The gateway is cut off from all other processes
    GatewayCut,
    /// A node, a client or the gateway is frozen by the kernel, as a container that is paused
    Freeze,
    /// Packets are lost, anywhere
    Loss,
    /// Each packet is delayed by a random time
    Delay,
    /// Packets arrive twice
    Duplication,
    /// Packets overtake each other
    Reordering,
    /// Long packets are lost
    MtuHole,
    /// Each sync of a node's disk is slow
    DiskSlow,
    /// A sync of a node's disk fails: the node exits, and is replaced
    DiskError,
    /// A node's disk is full: the node exits, and is restarted when space is free
    DiskFull,
    /// A node's disk is rolled back in place: the others refuse the node, and another one takes its
    /// place
    DiskSetBack,
    /// The wall clocks of all nodes jump by an hour, and back
    ClockJump,
    /// A node's clocks are too fast or too slow, by nearly the 1 % that is allowed
    ClockDrift,
    /// A time daemon slews a node's clock by 8.3 %, as chrony does
    ClockSlew,
    /// All nodes are killed, and come back under new addresses
    AddressChange,
    /// A node's certificate has expired when it is started again, and is renewed later
    CertificateExpiry,
    /// The leader stalls for about 0.4 s of every second, while a dead holder has to expire
    LeaderStalls,
    /// Nodes are restarted after every exit code, as by Kubernetes; adds a disk-error or a
    /// disk-set-back to a run that has neither
    AutoRestart,
    /// A backup is taken; later all nodes are lost, and the cell is restored from that backup
    CellLoss,
    /// A client loses all UDP packets for the rest of the run, and has to fall back to TCP
    ClientNoUdp,
    /// After all other faults, a node is frozen while holders reach the cell through a TCP balancer
    BalancerFreeze,
}

/// The target of a fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Victim {
    /// The node that leads when the fault begins.
    Leader,
    /// The node with this number, or its replacement.
    Node(u8),
    /// The client of this number.
    Client(u8),
    Gateway,
    /// The fault targets all hosts.
    All,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fault {
    pub kind: Kind,
    /// Start of the fault, relative to the start of the run.
    #[serde(serialize_with = "as_seconds", deserialize_with = "from_seconds")]
    pub at: Duration,
    #[serde(serialize_with = "as_seconds", deserialize_with = "from_seconds")]
    pub lasts: Duration,
    pub victim: Victim,
    /// The fault's severity, from 0 to 1000.
    pub strength: u16,
}

/// Everything that is decided before a run begins.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Plan {
    pub seed: u64,
    /// Length of the period in which faults are injected.
    #[serde(serialize_with = "as_seconds")]
    pub duration: Duration,
    /// TTL of the clients' sessions.
    #[serde(serialize_with = "as_seconds")]
    pub ttl: Duration,
    /// Number of concurrent client processes.
    pub clients: u8,
    /// Whether an operator takes locks from their holders at once, which voids the guarantees.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub breaks_locks: bool,
    /// The faults, in order of time.
    pub faults: Vec<Fault>,
}

fn as_seconds<S: serde::Serializer>(time: &Duration, to: S) -> Result<S::Ok, S::Error> {
    to.serialize_f64(time.as_secs_f64())
}

fn from_seconds<'de, D: serde::Deserializer<'de>>(from: D) -> Result<Duration, D::Error> {
    Duration::try_from_secs_f64(f64::deserialize(from)?).map_err(serde::de::Error::custom)
}

impl Kind {
    /// Returns whether this kind of fault occurs at most once per run, because it uses up a machine
    /// or a disk, or takes much of the run.
    fn is_unique(self) -> bool {
        let unique = [
            Kind::NodeReplace,
            Kind::DiskError,
            Kind::DiskFull,
            Kind::LeaderStalls,
            Kind::CellLoss,
            Kind::ClientNoUdp,
            Kind::BalancerFreeze,
        ];
        unique.contains(&self) || self.is_lasting()
    }

    /// Returns whether this kind of fault lasts for the whole run.
    fn is_lasting(self) -> bool {
        [
            Kind::DiskSetBack,
            Kind::ClockDrift,
            Kind::ClockSlew,
            Kind::AutoRestart,
        ]
        .contains(&self)
    }

    fn victim(self, clients: u8, dice: &mut StdRng) -> Victim {
        let node = Victim::Node(dice.random_range(1..=NODES));
        let client = Victim::Client(dice.random_range(1..=clients));
        let leads = dice.random_bool(0.5);
        match self {
            // Disk-full and clock-rate faults target a fixed node, because they are set up before
            // there is a leader.
            Kind::DiskFull | Kind::ClockDrift | Kind::ClockSlew => node,
            Kind::NodeKill
            | Kind::NodePause
            | Kind::NodeReplace
            | Kind::NodeCut
            | Kind::NodeMute
            | Kind::LinkCut
            | Kind::DiskSlow
            | Kind::DiskError
            | Kind::DiskSetBack
            | Kind::BalancerFreeze
            | Kind::CertificateExpiry => match leads {
                true => Victim::Leader,
                false => node,
            },
            // A backup can be taken at any node, even a dead one.
            Kind::CellLoss => node,
            Kind::LeaderStalls => Victim::Leader,
            Kind::ClientNoUdp => Victim::Client(FALLS_BACK),
            Kind::ClientKill | Kind::ClientPause | Kind::ClientCut => client,
            Kind::GatewayKill | Kind::GatewayPause | Kind::GatewayCut => Victim::Gateway,
            Kind::Freeze => pick(dice, &[Victim::Leader, node, client, Victim::Gateway]),
            Kind::PowerCut
            | Kind::RollingRestart
            | Kind::Loss
            | Kind::Delay
            | Kind::Duplication
            | Kind::Reordering
            | Kind::MtuHole
            | Kind::ClockJump
            | Kind::AutoRestart
            | Kind::AddressChange => Victim::All,
        }
    }
}

impl Plan {
    /// Draws the plan for `seed`, using only faults of these kinds.
    #[must_use]
    pub fn draw(seed: u64, duration: Duration, kinds: &[Kind], clients: u8) -> Plan {
        let mut dice = StdRng::seed_from_u64(seed);
        let ttl = Duration::from_millis(pick(&mut dice, &[1000, 1000, 2000]));
        let mut rates: Vec<(Kind, u32)> = kinds
            .iter()
            .map(|kind| (*kind, pick(&mut dice, &WEIGHTS)))
            .collect();
        if rates.iter().all(|(_, rate)| *rate == 0) {
            rates.iter_mut().for_each(|(_, rate)| *rate = 1);
        }
        let pace = pick(&mut dice, &PACES_MS);
        let mut plan = Plan {
            seed,
            duration,
            ttl,
            clients,
            breaks_locks: false,
            faults: Vec::new(),
        };
        let mut at = CALM_MS;
        while Duration::from_millis(at) < duration && rates.iter().any(|(_, rate)| *rate > 0) {
            let kind = weighted(&mut dice, &rates);
            plan.add(kind, Duration::from_millis(at), &mut dice);
            if kind.is_unique() {
                rates.retain(|(other, _)| *other != kind);
            }
            at += dice.random_range(pace / 4..=pace * 7 / 4);
        }
        plan.give_restarts_a_cause(&mut dice);
        plan.faults.sort_by_key(|fault| fault.at);
        plan
    }

    /// Adds a fault that ends a node for good, if automatic restarts are planned without one.
    fn give_restarts_a_cause(&mut self, dice: &mut StdRng) {
        let causes = [Kind::DiskError, Kind::DiskSetBack];
        let has = |kind| self.of(kind).next().is_some();
        if has(Kind::AutoRestart) && !causes.into_iter().any(has) {
            self.add(pick(dice, &causes), self.duration / 4, dice);
        }
    }

    fn add(&mut self, kind: Kind, at: Duration, dice: &mut StdRng) {
        let victim = kind.victim(self.clients, dice);
        // Some faults are too short to be noticed, and some outlast every lease.
        let most = self.ttl.mul_f64(pick(dice, &[0.3, 1.0, 2.0]));
        let lasts = most.mul_f64(dice.random_range(0.3..=1.0));
        let left = self.duration.saturating_sub(at);
        let (at, lasts) = match kind {
            _ if kind.is_lasting() => (Duration::ZERO, self.duration),
            // A full disk lasts until the end of the run, because the log's preallocated space must
            // be used up first.
            Kind::DiskFull => (at, left),
            // Leader stalls, blocked UDP and the loss of the cell begin early, so that other faults
            // overlap with them or hit the restored cell.
            Kind::LeaderStalls | Kind::ClientNoUdp => (at / 2, self.duration - at / 2),
            Kind::CellLoss => (at / 2, lasts.min(left)),
            Kind::BalancerFreeze => (self.duration, Duration::ZERO),
            _ => (at, lasts.min(left)),
        };
        let milliseconds = |time: Duration| Duration::from_millis(time.as_millis() as u64);
        let fault = Fault {
            kind,
            at,
            lasts: milliseconds(lasts),
            victim,
            strength: dice.random_range(0..=1000),
        };
        match kind {
            Kind::RollingRestart => {
                let in_turn = (1..=NODES).map(|node| Fault {
                    at: milliseconds(at + lasts * u32::from(node - 1) / u32::from(NODES)),
                    lasts: Duration::ZERO,
                    victim: Victim::Node(node),
                    ..fault
                });
                self.faults.extend(in_turn);
            }
            _ => self.faults.push(fault),
        }
    }

    pub fn of(&self, kind: Kind) -> impl Iterator<Item = &Fault> {
        self.faults.iter().filter(move |fault| fault.kind == kind)
    }
}

fn pick<T: Copy>(dice: &mut StdRng, of: &[T]) -> T {
    of[dice.random_range(0..of.len())]
}

fn weighted(dice: &mut StdRng, rates: &[(Kind, u32)]) -> Kind {
    let all = rates.iter().map(|(_, rate)| rate).sum();
    let mut drawn = dice.random_range(0..all);
    for (kind, rate) in rates {
        if drawn < *rate {
            return *kind;
        }
        drawn -= rate;
    }
    unreachable!("{drawn} is below what is left of the sum")
}

impl fmt::Display for Victim {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Victim::Leader => f.write_str("the leader"),
            Victim::Node(number) => write!(f, "node {number}"),
            Victim::Client(number) => write!(f, "client {number}"),
            Victim::Gateway => f.write_str("the gateway"),
            Victim::All => f.write_str("everybody"),
        }
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (duration, ttl) = (self.duration.as_secs_f64(), self.ttl.as_secs_f64());
        write!(f, "seed {}: {duration} s, leases of {ttl} s", self.seed)?;
        for fault in &self.faults {
            let (at, lasts) = (fault.at.as_secs_f64(), fault.lasts.as_secs_f64());
            let kind = fault.kind.name();
            write!(
                f,
                "\n{at:>8.3} s  {kind:<16} {:<12} for {lasts:.3} s",
                fault.victim
            )?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::ValueEnum as _;

    const DURATION: Duration = Duration::from_secs(12);

    fn plan(seed: u64) -> Plan {
        Plan::draw(seed, DURATION, Kind::value_variants(), 5)
    }

    #[test]
    fn seed_determines_the_plan() {
        assert_eq!(plan(7), plan(7));
        assert_ne!(plan(7).faults, plan(8).faults);
    }

    #[test]
    fn faults_fit_the_run_and_unique_kinds_occur_once() {
        for seed in 0..500 {
            let plan = plan(seed);
            assert!(!plan.faults.is_empty(), "{plan}");
            for fault in &plan.faults {
                assert!(fault.at + fault.lasts <= DURATION, "{plan}");
                let times = plan.of(fault.kind).count();
                assert!(times == 1 || !fault.kind.is_unique(), "{plan}");
            }
        }
    }

    #[test]
    fn twenty_runs_plan_every_kind_of_fault() {
        let plans: Vec<Plan> = (0..20).map(plan).collect();
        for kind in Kind::value_variants() {
            let planned = plans.iter().any(|plan| plan.of(*kind).count() > 0);
            assert!(planned, "{kind:?}");
        }
    }

    #[test]
    fn automatic_restarts_come_with_a_node_that_exits() {
        for seed in 0..20 {
            let plan = Plan::draw(seed, DURATION, &[Kind::AutoRestart], 3);
            let causes = plan.of(Kind::DiskError).chain(plan.of(Kind::DiskSetBack));
            assert_eq!((causes.count(), plan.faults.len()), (1, 2), "{plan}");
        }
    }

    #[test]
    fn pauses_and_kills_hit_every_client() {
        for kind in [Kind::ClientPause, Kind::ClientKill] {
            let plans = Vec::from_iter((0..5).map(|seed| Plan::draw(seed, DURATION, &[kind], 5)));
            let victims = plans.iter().flat_map(|plan| &plan.faults);
            let victims: Vec<Victim> = victims.map(|fault| fault.victim).collect();
            assert!((1..=5).all(|client| victims.contains(&Victim::Client(client))));
        }
    }

    #[test]
    fn only_requested_kinds_are_planned() {
        for seed in 0..20 {
            let plan = Plan::draw(seed, DURATION, &[Kind::NodeKill], 3);
            assert!(plan.faults.len() > 3);
            assert_eq!(plan.of(Kind::NodeKill).count(), plan.faults.len());
        }
    }
}
