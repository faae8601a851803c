//! Draws the scenes of a run from its seed. Has no clock and does no I/O.

use std::fmt;
use std::time::Duration;

use lockd_harness::names::Named as _;
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use super::TTL;

/// The number of machines with holders. Each has its own faults.
pub(super) const MACHINES: u8 = 3;

const ROUND_TRIP_MAX_MS: u64 = 80;

/// Delays of a slow name server: more than `lockd lock` can spare, and less than the timeout of the
/// C library's resolver.
const SLOW_DNS_MS: std::ops::Range<u64> = 3500..4900;

/// A kind of scene.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Kind {
    /// DNS is silent, fails or is slow
    Dns,
    /// The same, and the leader is killed, stopped or frozen
    Failover,
    /// Holders lose their route to the leader, their route to a follower, or UDP
    Routes,
    /// The leader of three nodes keeps stalling
    Stalls,
    /// The only node of a cell with many holders keeps stalling, and gets little CPU time
    Starved,
    /// The nodes restart 35 s apart with new addresses, behind a DNS cache of 30 s
    Rollout,
    /// No fault, as a control
    Calm,
}

impl Kind {
    pub(super) const FAULTY: [Kind; 5] = [
        Kind::Dns,
        Kind::Failover,
        Kind::Routes,
        Kind::Stalls,
        Kind::Starved,
    ];
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DnsFault {
    Silent,
    Fails,
    /// The server answers that the name does not exist.
    Denies,
    Slow(Duration),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum RouteFault {
    CutFromLeader,
    CutFromFollower,
    NoUdp,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum LeaderFault {
    Killed,
    /// The leader gets SIGTERM, and hands over.
    Stopped,
    Frozen,
    Stalls,
    Starved,
}

/// Faults that are in effect at the same time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Scene {
    pub(super) kind: Kind,
    /// The round-trip time between any two machines. It already applies when the holders connect.
    pub(super) round_trip: Duration,
    /// Delays the faults, which varies their distance from the holders' next renewal.
    pub(super) offset: Duration,
    pub(super) leader: Option<LeaderFault>,
    /// In a rollout, the number of nodes that restart before the initial leader.
    pub(super) leaders_turn: Option<usize>,
    pub(super) nodes_dns: Option<DnsFault>,
    dns: Option<[DnsFault; MACHINES as usize]>,
    routes: Option<[RouteFault; MACHINES as usize]>,
}

/// Draws one scene of each kind. A scene does not depend on the other kinds, so it can be repeated
/// alone.
pub(super) fn draw(seed: u64, kinds: &[Kind]) -> Vec<Scene> {
    let mut scenes = Vec::from_iter(kinds.iter().map(|kind| Scene::draw(seed, *kind)));
    // Keep parallel runs from reaching their busiest scene together.
    scenes.shuffle(&mut StdRng::seed_from_u64(seed));
    scenes
}

impl Scene {
    fn draw(seed: u64, kind: Kind) -> Scene {
        use LeaderFault::{Frozen, Killed, Stalls, Starved, Stopped};
        use RouteFault::{CutFromFollower, CutFromLeader, NoUdp};
        let dice = &mut StdRng::seed_from_u64(seed.rotate_left(8) ^ kind as u64);
        let slow = DnsFault::Slow(Duration::from_millis(dice.random_range(SLOW_DNS_MS)));
        let failing = one_of(dice, [DnsFault::Fails, DnsFault::Denies]);
        let mut dns = [DnsFault::Silent, failing, slow];
        dns.shuffle(dice);
        let has_dns_faults = match kind {
            Kind::Dns | Kind::Failover => true,
            // A relay and a fallback to TCP must not depend on DNS either.
            Kind::Routes => dice.random(),
            Kind::Stalls | Kind::Starved | Kind::Rollout | Kind::Calm => false,
        };
        let between = dice.random_range(1..ROUND_TRIP_MAX_MS);
        Scene {
            kind,
            round_trip: Duration::from_millis(match kind {
                Kind::Starved | Kind::Calm => 0,
                _ => one_of(dice, [0, between, ROUND_TRIP_MAX_MS]),
            }),
            offset: match kind {
                Kind::Dns | Kind::Starved | Kind::Calm => Duration::ZERO,
                _ => (TTL / 3).mul_f64(dice.random()),
            },
            leader: match kind {
                Kind::Failover => Some(one_of(dice, [Killed, Stopped, Frozen])),
                Kind::Stalls => Some(Stalls),
                Kind::Starved => Some(Starved),
                Kind::Dns | Kind::Routes | Kind::Rollout | Kind::Calm => None,
            },
            leaders_turn: (kind == Kind::Rollout).then_some((seed % 3) as usize),
            nodes_dns: has_dns_faults.then(|| one_of(dice, dns)),
            dns: has_dns_faults.then_some(dns),
            routes: (kind == Kind::Routes).then_some([CutFromLeader, NoUdp, CutFromFollower]),
        }
    }

    /// Returns the DNS fault of a machine, numbered from 1.
    pub(super) fn dns(&self, machine: u8) -> Option<DnsFault> {
        self.dns.map(|all| all[usize::from(machine) - 1])
    }

    /// Returns the route fault of a machine, numbered from 1.
    pub(super) fn route(&self, machine: u8) -> Option<RouteFault> {
        self.routes.map(|all| all[usize::from(machine) - 1])
    }

    /// Names all faults that affect the holders of a machine.
    pub(super) fn faults_of(&self, machine: u8) -> String {
        let round_trip = self.round_trip.as_millis();
        let faults = [
            self.route(machine).map(|it| it.name()),
            self.dns(machine).map(|it| it.to_string()),
            self.leader.map(|it| format!("leader-{}", it.name())),
            self.leaders_turn
                .map(|it| format!("rollout (the leader is restart {} of 3)", it + 1)),
            self.nodes_dns.map(|it| format!("{it} at the nodes")),
            (round_trip > 0).then(|| format!("round trips of {round_trip} ms")),
        ];
        let faults = faults.into_iter().flatten();
        let joined = faults.reduce(|all, next| format!("{all} + {next}"));
        joined.unwrap_or_else(|| "no fault".to_owned())
    }
}

impl fmt::Display for Scene {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:", self.kind.name())?;
        (1..=MACHINES).try_for_each(|it| write!(f, "\n  machine {it}: {}", self.faults_of(it)))
    }
}

impl fmt::Display for DnsFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            DnsFault::Silent => f.write_str("dns-silent"),
            DnsFault::Fails => f.write_str("dns-fails"),
            DnsFault::Denies => f.write_str("dns-denies"),
            DnsFault::Slow(delay) => write!(f, "dns-slow ({delay:.1?})"),
        }
    }
}

fn one_of<T: Copy, const N: usize>(dice: &mut StdRng, choices: [T; N]) -> T {
    choices[dice.random_range(0..N)]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scene_can_be_repeated_without_the_others() {
        for scene in draw(7, &Kind::FAULTY) {
            assert_eq!(draw(7, &[scene.kind]), [scene]);
        }
    }

    #[test]
    fn fifty_runs_combine_each_dns_fault_with_each_reason_to_reconnect() {
        let scenes = (0..50).flat_map(|seed| draw(seed, &Kind::FAULTY));
        let text = String::from_iter(scenes.map(|scene| format!("{scene}\n")));
        for dns in ["dns-silent", "dns-fails", "dns-denies", "dns-slow"] {
            for other in ["killed", "stopped", "frozen", "from-leader", "no-udp"] {
                let has_both = |line: &str| line.contains(dns) && line.contains(other);
                assert!(text.lines().any(has_both), "{dns} and {other}");
            }
        }
    }
}
