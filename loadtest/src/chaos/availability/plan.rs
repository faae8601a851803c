//! The plan of an availability run: how the gateway finds its server, and which faults follow each
//! other. A pure function of the database, the seed, the duration and the requested kinds.

use std::fmt;
use std::time::Duration;

use lockd_harness::names::Named as _;
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use serde::{Deserialize, Serialize};

use crate::chaos::failover::database::Database;

/// The range of a fault's planned length, in milliseconds. The gateway probes its servers every
/// second, so each fault meets several probes.
const LENGTHS_MS: std::ops::Range<u64> = 2000..3000;

/// A kind of fault that leaves a direct client's open connection working.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum, Serialize, Deserialize,
)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Kind {
    /// The name service answers after 0.5 to 2.5 s
    DnsSlow,
    /// The name service answers with an error, denies that the name exists, or is silent
    DnsFails,
    /// The name service answers with one of two addresses of the server in turn
    DnsAlternates,
    /// The server's name gets another address while the name service is slow, and the old address
    /// later refuses connections
    DnsMoves,
    /// The server refuses new connections, because it has too many
    ServerFull,
    /// The server answers up to 0.5 s late
    ServerSlow,
    /// The gateway's password changes at the server, and only later in its `password_file`
    PasswordRotation,
    /// All processes of the standby are stopped
    StandbyFrozen,
    /// One of the three Sentinels is stopped
    SentinelFrozen,
    /// The gateway is stopped again and again for up to 0.4 s, as by a CPU quota
    GatewayThrottled,
    /// A backup is taken, and its output is read slowly
    Backup,
    /// Another tenant is restored from its dump, and its rows arrive slowly
    TenantRestore,
}

/// A kind of fault that a direct client outwaits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Stall {
    /// All processes of the primary are stopped
    ServerFrozen,
    /// The primary is stopped for 1.5 s of every 2 s
    ServerStuttering,
    /// A backup holds the global read lock of MariaDB or MySQL
    BackupLock,
    /// A table that all writers need is locked
    TableLocked,
    /// Commits wait for a synchronous standby
    StandbyLost,
    /// All nodes of the cell are stopped, and the primary for the first 1.5 s
    CellFrozen,
}

/// The way in which the gateway's configuration names the server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Topology {
    /// `host` is the primary's name.
    OneHost,
    /// `host` lists the primary and the standby.
    BothHosts,
    /// `host` is the primary's name, with `failover = true` as for a load balancer.
    Balancer,
    Sentinel,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Fault {
    pub(super) kind: Kind,
    /// The fault's shortest length. It lasts until every client has also made an attempt.
    pub(super) lasts: Duration,
    /// The fault's severity, from 0 to 1000.
    pub(super) strength: u32,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Plan {
    pub(super) database: Database,
    pub(super) seed: u64,
    pub(super) topology: Topology,
    pub(super) faults: Vec<Fault>,
    /// The stalls with their lengths. A plan has either faults or stalls.
    pub(super) stalls: Vec<(Stall, Duration)>,
}

impl Kind {
    fn applies_to(self, database: Database, topology: Topology) -> bool {
        match self {
            Kind::SentinelFrozen => topology == Topology::Sentinel,
            // Sentinel names the server's own address, so its connections pass no slow link.
            Kind::ServerSlow => topology != Topology::Sentinel,
            Kind::TenantRestore => !database.is_redis(),
            _ => true,
        }
    }
}

impl Fault {
    /// Returns the time between `least` and `most` milliseconds that matches the severity.
    pub(super) fn scaled(&self, least: u32, most: u32) -> Duration {
        Duration::from_millis((least + (most - least) * self.strength / 1000).into())
    }
}

impl Plan {
    /// Draws faults until they fill `duration`, each of the `kinds` at most once. Consecutive
    /// seeds take the topologies in turn.
    pub(super) fn draw(database: Database, seed: u64, duration: Duration, kinds: &[Kind]) -> Plan {
        let topology = match seed % 3 {
            0 => Topology::OneHost,
            1 => Topology::BothHosts,
            _ if database.is_redis() => Topology::Sentinel,
            _ => Topology::Balancer,
        };
        let mut dice = StdRng::seed_from_u64(seed);
        let mut kinds = kinds.to_vec();
        kinds.retain(|kind| kind.applies_to(database, topology));
        kinds.shuffle(&mut dice);
        let (mut faults, mut planned) = (Vec::new(), Duration::ZERO);
        for kind in kinds {
            if planned >= duration {
                break;
            }
            let lasts = Duration::from_millis(dice.random_range(LENGTHS_MS));
            planned += lasts;
            faults.push(Fault {
                kind,
                lasts,
                strength: dice.random_range(0..=1000),
            });
        }
        Plan {
            database,
            seed,
            topology,
            faults,
            stalls: Vec::new(),
        }
    }

    /// Plans each of the `stalls` that applies to the database. The seed decides only the topology.
    pub(super) fn of_stalls(
        database: Database,
        seed: u64,
        length: Duration,
        stalls: &[Stall],
    ) -> Plan {
        let applies = |stall: &&Stall| match stall {
            Stall::BackupLock => database == Database::Mariadb,
            _ => !database.is_redis(),
        };
        let stalls = stalls.iter().filter(applies);
        Plan {
            stalls: stalls.map(|stall| (*stall, length)).collect(),
            ..Plan::draw(database, seed, length, &[])
        }
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (database, topology) = (self.database.name(), self.topology.name());
        write!(f, "{database}, seed {}: {topology}", self.seed)?;
        for fault in &self.faults {
            let (kind, lasts) = (fault.kind.name(), fault.lasts.as_secs_f64());
            write!(
                f,
                "\n  {kind:<18} {lasts:.3} s, strength {}",
                fault.strength
            )?;
        }
        for (stall, length) in &self.stalls {
            write!(f, "\n  {:<18} {:.3} s", stall.name(), length.as_secs_f64())?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use clap::ValueEnum as _;

    use super::*;

    fn plan(database: Database, seed: u64) -> Plan {
        let duration = Duration::from_secs(6);
        Plan::draw(database, seed, duration, Kind::value_variants())
    }

    #[test]
    fn seed_determines_the_plan() {
        assert_eq!(plan(Database::Redis, 7), plan(Database::Redis, 7));
        assert_ne!(
            plan(Database::Redis, 7).faults,
            plan(Database::Redis, 10).faults
        );
    }

    #[test]
    fn fifty_runs_plan_every_fault_that_applies_to_a_database() {
        for (database, missing) in [
            (Database::Postgres, Kind::SentinelFrozen),
            (Database::Redis, Kind::TenantRestore),
        ] {
            let faults = Vec::from_iter((1..=50).flat_map(|seed| plan(database, seed).faults));
            for kind in Kind::value_variants() {
                let is_planned = faults.iter().any(|fault| fault.kind == *kind);
                assert_eq!(is_planned, *kind != missing, "{database:?}, {kind:?}");
            }
        }
    }
}
