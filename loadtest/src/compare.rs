//! `loadtest compare`: runs the same workload on lockd and on other lock services, in alternating
//! rounds on locally started servers. Can also compare their behaviour in accidents, failovers and
//! takeovers.

pub mod accident;
pub mod failover;
pub mod report;
pub mod takeover;
mod times;
mod trend;
pub mod warmup;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use lockd_harness::keeper::Timeouts;

use crate::machine::{self, SyncLatency};
use crate::output::{self, Files, WriteError};
use crate::peer::{Chosen, Peer, Service};
use crate::run::CLIENTS_MAX;
use crate::run::arrivals::RateArgs;
use crate::run::bench::{Bench, Running};
use crate::run::chance::{ChanceArgs, Seed};
use crate::run::interrupt::Interrupt;
use crate::run::round::Setup;
use crate::run::scene::route::GatewayArgs;
use crate::run::workload::{Phases, Plan, Shape, Workload};
use accident::system::Accident;
use clap::ValueEnum;
use report::{Comparison, Row};

const ROUNDS_MAX: u64 = 1000;

/// The maximum number of trials: lock holders for each injected fault, each with its own row, or
/// leader losses.
const TRIALS_MAX: u64 = 100;

/// Minimum TTL, because the oldest Redis recipe only supports whole seconds.
const TTL_MIN: Duration = Duration::from_secs(1);

/// Options of `loadtest compare`.
#[derive(Clone, Debug, clap::Args)]
pub struct CompareArgs {
    /// The lock implementations to compare lockd with [default: all].
    ///
    /// Two peers are measured only if named. `lockd-tickets` requests a ticket with each grant.
    /// `lockd-defaults` also has a thread for each connection, like a program that sets no option.
    #[arg(long, value_enum, value_delimiter = ',')]
    pub peers: Vec<Chosen>,
    /// Numbers of clients, each doing one thing at a time.
    #[arg(long, value_delimiter = ',', default_value = "1,16",
          value_parser = clap::value_parser!(u64).range(1..=CLIENTS_MAX))]
    pub clients: Vec<u64>,
    /// Connections that the clients share, where they can [default: one for each client].
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=CLIENTS_MAX))]
    pub connections: Option<u64>,
    /// Let all clients share one connection and one session, as the tasks of a service do.
    ///
    /// Only for the workloads `uncontended`, `fenced-writes` and `unfenced-writes`, with lockd,
    /// etcd, ZooKeeper and `postgres-advisory`. The latter keeps a connection for each task,
    /// because an advisory lock does not exclude the tasks of one connection from each other.
    #[arg(long, conflicts_with_all = ["connections", "accident", "failover", "takeover"])]
    pub shared_session: bool,
    /// The workloads, which determine the locks that clients request.
    #[arg(
        long,
        value_enum,
        value_delimiter = ',',
        default_value = "uncontended,contended"
    )]
    pub workloads: Vec<Workload>,
    /// The numeric parameters of the workloads.
    #[command(flatten)]
    pub shape: Shape,
    /// The flags that set when requests are sent.
    #[command(flatten)]
    pub rate: RateArgs,
    /// The flags for the random seed and the clients' think time.
    #[command(flatten)]
    pub chance: ChanceArgs,
    /// The flags that select the data stores and statements for writes.
    #[command(flatten)]
    pub gateway: GatewayArgs,
    /// How many times everything is measured; the table shows the round of median throughput.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=ROUNDS_MAX))]
    pub rounds: u64,
    /// How long to measure in each round.
    #[arg(long, default_value = "3s", value_parser = lockd_runtime::durations::parse)]
    pub duration: Duration,
    /// How long to run before measuring, in each round.
    #[arg(long, default_value = "1s", value_parser = lockd_runtime::durations::parse)]
    pub warmup: Duration,
    /// The most load that a ZooKeeper started here gets before the first round. Its JVMs count as
    /// warm after at least 60 s, once their rate has stopped rising; otherwise the result has a
    /// warning.
    #[arg(long, value_name = "DURATION", default_value = "5m",
          value_parser = lockd_runtime::durations::parse,
          conflicts_with_all = ["accident", "failover", "takeover"])]
    pub jvm_warmup_max: Duration,
    /// How long to hold each lock.
    #[arg(long, default_value = "0s", value_parser = lockd_runtime::durations::parse)]
    pub hold: Duration,
    /// TTL of sessions and of locks that have one.
    #[arg(long, default_value = "10s", value_parser = lockd_runtime::durations::parse)]
    pub ttl: Duration,
    /// Use this server instead of starting one: `redis=redis://...`, `postgres=postgres://...`,
    /// `mariadb=mysql://...`, `redlock=...` five times, `etcd=http://...` and `zookeeper=HOST:PORT`
    /// for each node, `lockd=client.toml`. Can be repeated.
    #[arg(long = "endpoint", value_name = "NAME=URL")]
    pub endpoints: Vec<Endpoint>,
    /// Instead of measuring acquire-release cycles: inject faults into lock holders between reading
    /// a row and writing it, and count the lost writes.
    #[arg(long, conflicts_with_all = ["failover", "endpoints", "rate", "csv", "html"])]
    pub accident: bool,
    /// The faults to inject with `--accident` [default: all].
    #[arg(long, value_enum, value_delimiter = ',', requires = "accident")]
    pub accidents: Vec<Accident>,
    /// Instead of measuring acquire-release cycles: kill and pause the leaders of the clusters, and
    /// measure for how long no lock is granted.
    #[arg(long, conflicts_with_all = ["endpoints", "rate", "csv", "html"])]
    pub failover: bool,
    /// Instead of measuring acquire-release cycles: kill lock holders, and measure how long their
    /// successors wait.
    #[arg(long, conflicts_with_all = ["accident", "failover", "endpoints", "rate", "csv", "html"])]
    pub takeover: bool,
    /// The number of trials: holders for each fault of `--accident`, killed holders of each kind,
    /// or leaders that each cluster loses in each way.
    #[arg(long, default_value_t = 10,
          value_parser = clap::value_parser!(u64).range(1..=TRIALS_MAX))]
    pub trials: u64,
    /// How long clients work undisturbed before each loss, with `--failover`. After a minute,
    /// lockd's timeouts have adapted.
    #[arg(long, default_value = "2s", value_parser = lockd_runtime::durations::parse)]
    #[arg(requires = "failover")]
    pub calm: Duration,
    /// The failure detection timeouts of the other clusters, with `--failover`.
    #[arg(long, value_enum, default_value = "default", requires = "failover")]
    pub timeouts: Timeouts,
    /// Write the result as JSON to this file (`-`: to standard output, instead of the table).
    #[arg(long, value_name = "FILE")]
    pub json: Option<PathBuf>,
    /// The flags for output files other than JSON.
    #[command(flatten)]
    pub files: Files,
}

/// A server that the user supplies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoint {
    service: Service,
    url: String,
}

impl FromStr for Endpoint {
    type Err = String;

    fn from_str(text: &str) -> Result<Endpoint, String> {
        let mut services: Vec<Service> = Peer::all().iter().map(|peer| peer.service()).collect();
        services.sort_unstable();
        services.dedup();
        let (name, url) = text.split_once('=').unwrap_or((text, ""));
        let service = services.iter().find(|service| service.name() == name);
        match service {
            Some(&service) if !url.is_empty() => Ok(Endpoint {
                service,
                url: url.to_owned(),
            }),
            _ => {
                let names: Vec<String> = services.iter().map(|service| service.name()).collect();
                Err(format!(
                    "give NAME=URL, with a NAME of {}",
                    names.join(", ")
                ))
            }
        }
    }
}

/// An error that prevents a comparison.
#[derive(Debug, thiserror::Error)]
pub enum CompareError {
    /// The duration of the measurement is zero.
    #[error("--duration is zero: give at least 1ms")]
    NoDuration,
    /// Locks would expire before they are released.
    #[error("--ttl is too short: at least {} s, and more than twice --hold", TTL_MIN.as_secs())]
    TtlTooShort,
    /// A variant of lockd was chosen for a comparison that injects faults.
    #[error(
        "lockd-tickets and lockd-defaults do not go with --accident, --failover or --takeover: \
         omit them from --peers"
    )]
    VariantWithFaults,
    /// A shared session was chosen for a workload or a peer that cannot have one.
    #[error(
        "--shared-session needs --workloads uncontended, fenced-writes or unfenced-writes, and \
         --peers with only lockd, etcd, ZooKeeper and postgres-advisory"
    )]
    SharedSession,
    /// The database for the `--accident` comparison did not start.
    #[error("cannot start PostgreSQL for the rows that holders write: {0}")]
    NoDatabase(String),
    /// A file could not be written.
    #[error(transparent)]
    Write(#[from] WriteError),
}

impl CompareArgs {
    /// Validates the options.
    ///
    /// # Errors
    /// [`CompareError`].
    pub fn check(&self) -> Result<(), CompareError> {
        if self.duration.is_zero() {
            return Err(CompareError::NoDuration);
        }
        if self.ttl < TTL_MIN || self.ttl <= self.hold.saturating_mul(2) {
            return Err(CompareError::TtlTooShort);
        }
        let injects_faults = self.accident || self.failover || self.takeover;
        if injects_faults && self.peers().into_iter().any(Peer::is_variant_of_lockd) {
            return Err(CompareError::VariantWithFaults);
        }
        // etcd's recipe does not exclude two tasks of one session from the same lock.
        let has_own_locks = |it: &Workload| *it == Workload::Uncontended || it.writes();
        let serves_tasks = |it: Peer| it.shares_sessions() || it == Peer::PostgresAdvisory;
        let can_share =
            self.workloads.iter().all(has_own_locks) && self.peers().into_iter().all(serves_tasks);
        if self.shared_session && !can_share {
            return Err(CompareError::SharedSession);
        }
        Ok(())
    }

    /// Returns the lock implementations to compare, lockd first.
    fn peers(&self) -> Vec<Peer> {
        let everyone = Peer::value_variants().iter().copied();
        let chosen = |peer: &Peer| {
            let is_named = self.peers.contains(&Chosen::One(*peer));
            let is_implied = !self.names_peers() && Peer::all().contains(peer);
            *peer == Peer::Lockd || is_named || is_implied
        };
        everyone.filter(chosen).collect()
    }

    /// Returns whether lock implementations were chosen by name, in which case each must be
    /// measured.
    fn names_peers(&self) -> bool {
        !self.peers.is_empty() && !self.peers.contains(&Chosen::All)
    }

    fn clients_max(&self) -> u64 {
        self.clients.iter().max().copied().unwrap_or(1)
    }

    fn endpoints(&self) -> BTreeMap<Service, Vec<String>> {
        let mut endpoints: BTreeMap<Service, Vec<String>> = BTreeMap::new();
        for endpoint in &self.endpoints {
            let urls = endpoints.entry(endpoint.service).or_default();
            urls.push(endpoint.url.clone());
        }
        endpoints
    }

    /// Returns whether all clients of a measurement share one session.
    fn shares_session(&self, row: &Row) -> bool {
        self.shared_session && row.peer.shares_sessions()
    }

    /// Returns how many connections the clients of a measurement open.
    fn connections(&self, row: &Row) -> u64 {
        if self.shares_session(row) {
            return 1;
        }
        let shared = self.connections.filter(|_| row.peer.shares_connections());
        shared.unwrap_or(row.clients).min(row.clients)
    }

    /// Builds the parameters of one round of a row. The round's locks begin with `name`, so that it
    /// does not wait for locks that an earlier round left behind.
    fn setup(&self, row: &Row, name: &str, seed: Seed, disk: &SyncLatency) -> Setup {
        Setup {
            peer: row.peer,
            plan: Plan {
                workload: row.workload,
                shape: self.shape,
                clients: usize::try_from(row.clients).unwrap_or(usize::MAX),
                prefix: row.workload.prefix(name),
                hold: self.hold,
                think: self.chance.think,
                rate: self.rate.rate(),
                seed,
            },
            connections: usize::try_from(self.connections(row)).unwrap_or(usize::MAX),
            shared_session: self.shares_session(row),
            tickets: row.workload == Workload::FencedWrites || row.peer.is_variant_of_lockd(),
            transport: lockd_client::Transport::Quic,
            ttl: self.ttl,
            phases: Phases {
                warmup: self.warmup,
                duration: self.duration,
            },
            disk: disk.clone(),
            surge: None,
            kill_leader_at: None,
            keep_histograms: false,
            route: row.planned_route.clone(),
            interrupt: Interrupt::default(),
        }
    }

    fn rows(&self) -> Vec<Row> {
        let mut rows = Vec::new();
        for &workload in self.workloads.iter().filter(|it| !it.writes()) {
            for &clients in &self.clients {
                let peers = self.peers();
                rows.extend(peers.iter().map(|&peer| Row::new(peer, workload, clients)));
            }
        }
        for &clients in &self.clients {
            rows.extend(self.writing_rows(clients));
        }
        rows
    }

    /// Returns the result table's rows for the workloads that write. Rows with the same data store
    /// and statements are adjacent, so that they are measured close in time and share a database
    /// table.
    fn writing_rows(&self, clients: u64) -> Vec<Row> {
        let has_unfenced = self.workloads.contains(&Workload::UnfencedWrites);
        let mut rows = Vec::new();
        for &workload in self.workloads.iter().filter(|it| it.writes()) {
            let mut peers = self.peers();
            // The other lock services have no fence, so they take part with their unfenced writes.
            if workload == Workload::FencedWrites && has_unfenced {
                // `lockd-tickets` would repeat `lockd`, whose fenced writes have tickets too.
                peers.retain(|peer| matches!(peer, Peer::Lockd | Peer::LockdDefaults));
            }
            for route in self.gateway.routes(workload) {
                let row = |&peer| Row::new(peer, workload, clients).along(route.clone());
                rows.extend(peers.iter().map(row));
            }
        }
        let upstreams = &self.gateway.upstream;
        rows.sort_by_key(|row| {
            let route = row.planned_route.as_ref()?;
            let upstream = upstreams.iter().position(|it| *it == route.upstream);
            Some((upstream, route.manner.scope as u8))
        });
        rows
    }
}

/// Runs the same workloads on all lock implementations. `program` is this executable, which is also
/// started for every child process.
///
/// # Errors
/// [`CompareError`], if nothing could be compared at all. The result contains violations, and the
/// reason for each implementation that could not be measured.
pub async fn compare(arguments: &CompareArgs, program: &Path) -> Result<Comparison, CompareError> {
    let directory = output::temporary_directory(None)?;
    let disk = machine::sync_latency(directory.path()).map_err(|source| WriteError {
        path: directory.path().to_owned(),
        source,
    })?;
    let given = arguments.endpoints().into_iter().map(|(service, urls)| {
        let pids = Vec::new();
        (service, Running::Given { urls, pids })
    });
    let mut bench = Bench::new(program, directory.path(), arguments.clients_max(), given);
    let seed = arguments.chance.seed();
    let mut rows = arguments.rows();
    warmup::run(arguments, &mut bench, &disk, &mut rows).await;
    for round in 1..=arguments.rounds {
        for (number, row) in rows.iter_mut().enumerate() {
            if row.not_measured.is_some() {
                continue;
            }
            // All lock implementations use the same random seed within a round, and each round has
            // a different seed.
            let name = format!("{round}/{number}");
            let setup = arguments.setup(row, &name, seed.of_round(round), &disk);
            eprintln!("round {round} of {}: {}", arguments.rounds, row.describe());
            match bench.round(&setup).await {
                Ok(report) => row.rounds.push(report),
                Err(reason) => row.not_measured = Some(reason),
            }
        }
    }
    for row in rows.iter_mut().filter(|row| !row.rounds.is_empty()) {
        row.peer_version = bench.version(row.peer.service()).await;
    }
    let mut comparison = Comparison::new(rows, disk, arguments.names_peers());
    comparison.left_behind = bench.stop().await.err();
    Ok(comparison)
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;
    use lockd_harness::keeper::Kept;
    use lockd_harness::names::Named as _;

    const GUIDE: &str = include_str!("../README.md");

    #[derive(clap::Parser)]
    struct Line {
        #[command(flatten)]
        arguments: CompareArgs,
    }

    pub(super) fn arguments(words: &[&str]) -> CompareArgs {
        Line::parse_from([&["compare"], words].concat()).arguments
    }

    #[test]
    fn lockd_is_always_compared_and_always_first() {
        let some = arguments(&["--peers", "redlock,redis", "--clients", "1,4"]);
        assert_eq!(some.peers(), [Peer::Lockd, Peer::Redis, Peer::Redlock]);
        assert!(some.names_peers());
        for all in [&[][..], &["--peers", "all"], &["--peers", "redis,all"]] {
            let all = arguments(all);
            assert_eq!(all.peers(), Peer::all());
            assert!(!all.names_peers());
        }
        let rows = some.rows();
        assert_eq!(rows.len(), 2 * 2 * 3);
        let lockd = rows.iter().step_by(3);
        assert!(lockd.into_iter().all(|row| row.peer == Peer::Lockd));
    }

    #[test]
    fn variants_of_lockd_are_measured_only_by_name_and_without_faults() {
        let variants = |words: &[&str]| {
            let peers = arguments(words).peers().into_iter();
            Vec::from_iter(peers.filter(|peer| peer.is_variant_of_lockd()))
        };
        assert_eq!(variants(&[]), []);
        assert_eq!(
            variants(&["--peers=all,lockd-tickets"]),
            [Peer::LockdTickets]
        );
        for mode in ["--accident", "--failover", "--takeover"] {
            let checked = arguments(&["--peers=lockd-defaults", mode]).check();
            assert!(matches!(checked, Err(CompareError::VariantWithFaults)));
        }
    }

    #[test]
    fn writes_to_one_store_in_one_manner_are_measured_in_turns() {
        let words = "--workloads fenced-writes,unfenced-writes --peers etcd --clients 2 \
                     --upstream redis --upstream mariadb --ticket-scope session,transaction \
                     --gateway built-in --gateway old";
        let rows = arguments(&words.split_whitespace().collect::<Vec<_>>()).rows();
        let described: Vec<String> = rows.iter().map(Row::describe).collect();
        let tables = ["redis, session", "mariadb, session", "mariadb, transaction"];
        let expected = tables.iter().flat_map(|table| {
            [
                format!("lockd, fenced-writes, 2 clients, {table} scope"),
                format!("lockd, fenced-writes, 2 clients, {table} scope, through old"),
                format!("lockd, unfenced-writes, 2 clients, {table} scope"),
                format!("etcd, unfenced-writes, 2 clients, {table} scope"),
            ]
        });
        assert_eq!(described, expected.collect::<Vec<_>>());
    }

    #[test]
    fn every_command_of_the_guide_is_understood() {
        let command = "cargo run --release -p loadtest -- ";
        let lines = GUIDE.lines();
        let commands = lines.filter_map(|line| line.strip_prefix(command));
        let commands: Vec<&str> = commands
            .filter(|line| line.starts_with("compare"))
            .collect();
        assert!(commands.len() >= 5, "{commands:?}");
        for words in commands {
            let parsed = Line::try_parse_from(words.split_whitespace());
            assert!(
                parsed.is_ok_and(|line| line.arguments.check().is_ok()),
                "{words}"
            );
        }
    }

    #[test]
    fn every_peer_is_in_the_guide() {
        for peer in Peer::value_variants()
            .iter()
            .filter(|it| **it != Peer::Liar)
        {
            let name = peer.name();
            assert!(GUIDE.contains(&format!("| `{name}` |")), "{name}");
        }
    }

    #[test]
    fn connections_are_shared_only_where_supported() {
        let shared = arguments(&["--connections", "4"]);
        let row = |peer, clients| Row::new(peer, Workload::Contended, clients);
        for (peer, clients, connections) in [
            (Peer::Lockd, 16, 4),
            (Peer::Etcd, 1, 1),
            (Peer::ZookeeperHerd, 16, 16),
            (Peer::PostgresAdvisory, 16, 16),
        ] {
            assert_eq!(shared.connections(&row(peer, clients)), connections);
        }
        assert_eq!(arguments(&[]).connections(&row(Peer::Lockd, 16)), 16);
    }

    #[test]
    fn a_shared_session_needs_separate_locks_and_peers_with_sessions() {
        for (workloads, peers, is_valid) in [
            ("uncontended", "lockd-defaults,etcd,zookeeper-curator", true),
            ("fenced-writes,unfenced-writes", "postgres-advisory", true),
            ("uncontended,contended", "etcd", false),
            ("uncontended", "etcd,redis", false),
        ] {
            let words = [
                "--shared-session",
                "--workloads",
                workloads,
                "--peers",
                peers,
            ];
            assert_eq!(arguments(&words).check().is_ok(), is_valid, "{words:?}");
        }
    }

    #[test]
    fn endpoints_are_gathered_by_service() {
        let given = arguments(&["--endpoint", "redlock=a", "--endpoint", "redlock=b=c"]);
        let expected = (Service::Kept(Kept::Redlock), vec!["a".into(), "b=c".into()]);
        assert_eq!(given.endpoints(), BTreeMap::from([expected]));
    }

    #[test]
    fn unknown_endpoint_error_lists_the_known_names() {
        for text in ["redis", "redis=", "oracle=tcp://x"] {
            let error = Endpoint::from_str(text).unwrap_err();
            for name in ["lockd", "postgres", "mariadb", "redis-always", "redlock"] {
                assert!(error.contains(name), "{error}");
            }
        }
    }

    #[test]
    fn a_ttl_that_a_holder_could_outlive_is_refused() {
        for words in [["--ttl", "999ms"], ["--hold", "5s"], ["--duration", "0s"]] {
            assert!(arguments(&words).check().is_err(), "{words:?}");
        }
        assert!(arguments(&["--hold", "4s"]).check().is_ok());
    }
}
