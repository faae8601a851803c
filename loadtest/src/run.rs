//! `loadtest run`: puts a workload on a cell, checks every answer, and reports the performance.
//!
//! All clients share one thread. On a small machine that is cheapest, and leaves the most CPU to
//! the servers.

pub mod activity;
pub mod arrivals;
pub mod bench;
pub mod cell;
pub mod chance;
pub mod choice;
pub mod clients;
pub mod histories;
pub mod interrupt;
pub mod interval;
pub mod latency;
pub mod measure;
pub mod progress;
pub mod report;
pub mod round;
pub mod scene;
pub mod search;
pub mod spending;
pub mod surge;
pub mod workload;

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::builder::ArgPredicate::IsPresent;
use lockd_harness::keeper::KeepOptions;

use crate::machine::{self, SyncLatency};
use crate::output::{self, Files, WriteError};
use crate::peer::servers::Servers;
use crate::peer::{Peer, Service};
use arrivals::RateArgs;
use bench::{Bench, Running};
use chance::ChanceArgs;
use choice::Needs;
use interrupt::Interrupt;
use report::Report;
use round::Setup;
use scene::route::{GatewayArgs, Route};
use scene::table::Table;
use search::SearchArgs;
use workload::{Phases, Plan, Shape, Workload};

/// Maximum number of clients in a run.
pub(crate) const CLIENTS_MAX: u64 = 100_000;

/// The start of `--help`.
pub(crate) const EXAMPLES: &str = "\
Examples:
  Start a cell of three nodes, put load on it, and kill its leader:
    loadtest run --clients 16 --duration 10s --kill-leader-at 2s
  Measure your cell at a fixed rate:
    loadtest run --config client.toml --tickets --rate 500 --duration 30s
  Find the highest rate at which 99 % of the grants take at most 20 ms:
    loadtest run --config client.toml --tickets --find-rate 20ms --html rate.html
  Do the same with a fenced write through your gateway under each lock:
    loadtest run --config client.toml --find-rate 50ms --through postgres://app:pw@gate:6543/shop";

/// The reason of a round or a search that the user has ended.
const INTERRUPTED: &str = "interrupted";

/// Options of `loadtest run`.
#[derive(Clone, Debug, clap::Args)]
#[command(mut_arg("ticket_scope", |it| it.default_value_if("through", IsPresent, "transaction")))]
pub struct RunArgs {
    /// The number of clients, each with a session of its own and one operation at a time.
    #[arg(long, default_value_t = 64,
          value_parser = clap::value_parser!(u64).range(1..=CLIENTS_MAX))]
    #[arg(help_heading = "Clients")]
    pub clients: u64,
    /// How long to measure.
    #[arg(long, default_value = "5s", value_parser = lockd_runtime::durations::parse)]
    #[arg(help_heading = "Clients")]
    pub duration: Duration,
    /// How long to run before measuring.
    #[arg(long, default_value = "1s", value_parser = lockd_runtime::durations::parse)]
    #[arg(help_heading = "Clients")]
    pub warmup: Duration,
    /// Connections that carry the sessions [default: one for each client].
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=CLIENTS_MAX))]
    #[arg(help_heading = "Clients")]
    pub connections: Option<u64>,
    /// TTL of the sessions.
    #[arg(long, default_value = "10s", value_parser = lockd_runtime::durations::parse)]
    #[arg(help_heading = "Clients")]
    pub ttl: Duration,
    /// Request a signed ticket with each grant.
    #[arg(long)]
    #[arg(help_heading = "Clients")]
    pub tickets: bool,
    /// How the clients connect: quic, tcp or auto.
    #[arg(long, default_value = "quic")]
    #[arg(help_heading = "Clients")]
    pub transport: lockd_client::Transport,
    /// Drive the cell of this `client.toml` [default: start three nodes as processes].
    #[arg(long, value_name = "FILE")]
    #[arg(help_heading = "Cell")]
    pub config: Option<PathBuf>,
    /// The process IDs of the given cell's nodes, to report their CPU and memory use.
    #[arg(long, value_name = "PID", value_delimiter = ',', requires = "config")]
    #[arg(help_heading = "Cell")]
    pub pids: Vec<u32>,
    /// Kill the leader (as `kill -9`) this long after measuring began. Needs nodes that this
    /// command has started.
    #[arg(long, value_name = "DURATION", value_parser = lockd_runtime::durations::parse,
          conflicts_with_all = ["config", "surge"])]
    #[arg(help_heading = "Cell")]
    pub kill_leader_at: Option<Duration>,
    /// Where the nodes started here keep their data: a directory on the disk to be measured
    /// [default: the directory for temporary files].
    #[arg(long, value_name = "DIR", conflicts_with = "config")]
    #[arg(help_heading = "Cell")]
    pub dir: Option<PathBuf>,
    /// The workload, which determines the locks that clients request.
    #[arg(
        long,
        value_enum,
        default_value = "uncontended",
        default_value_if("through", IsPresent, "fenced-writes")
    )]
    #[arg(help_heading = "Workload")]
    pub workload: Workload,
    /// How long to hold each lock.
    #[arg(long, default_value = "0s", value_parser = lockd_runtime::durations::parse)]
    #[arg(help_heading = "Workload")]
    pub hold: Duration,
    /// The numeric parameters of the workload.
    #[command(flatten, next_help_heading = "Workload")]
    pub shape: Shape,
    /// The flags for the random seed and the clients' think time.
    #[command(flatten, next_help_heading = "Workload")]
    pub chance: ChanceArgs,
    /// The flags that set when requests are sent.
    #[command(flatten, next_help_heading = "Rate")]
    pub rate: RateArgs,
    /// The flags that search for the highest rate.
    #[command(flatten, next_help_heading = "Rate")]
    pub search: SearchArgs,
    /// Multiply the request rate by this factor during the middle third of the run. Requests that
    /// no client has begun by its end are dropped.
    #[arg(long, value_name = "TIMES", requires = "rate",
          value_parser = clap::value_parser!(u32).range(2..=10_000))]
    #[arg(help_heading = "Rate")]
    pub surge: Option<u32>,
    /// Run `fenced-writes` through your own gateway, with tickets for one transaction:
    /// `postgres://USER:PASSWORD@HOST:PORT/DATABASE` or `mysql://...`. The run creates a table
    /// `lockd_loadtest_*` there, and drops it at the end.
    // The type is not `GatewayUrl`, because clap would print an invalid value with its password.
    #[arg(long, value_name = "URL", requires = "config",
          conflicts_with_all = ["upstream", "gateway"])]
    #[arg(help_heading = "Fenced writes")]
    pub through: Option<String>,
    /// The flags that select the data store and statements for writes.
    #[command(flatten, next_help_heading = "Fenced writes")]
    pub gateway: GatewayArgs,
    /// Write the result as JSON to this file (`-`: to standard output, instead of the text).
    #[arg(long, value_name = "FILE")]
    #[arg(help_heading = "Output")]
    pub json: Option<PathBuf>,
    /// The flags for output files other than JSON.
    #[command(flatten, next_help_heading = "Output")]
    pub files: Files,
    /// Write the latencies of each second to this file, as an interval log of HDR histograms.
    #[arg(long, value_name = "FILE")]
    #[arg(help_heading = "Output")]
    pub hdr: Option<PathBuf>,
}

/// An error that prevents a run.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// The options ask for more connections than clients.
    #[error("--connections {connections} is more than --clients {clients}: give at most as many")]
    Connections { connections: u64, clients: u64 },
    /// The requested time for killing the leader lies after the end of the run.
    #[error("--kill-leader-at lies after the end of the run: give less than --duration")]
    KillTooLate,
    /// The duration of the measurement is zero.
    #[error("--duration, --find-rate or --confirm is zero: give at least 1ms")]
    NoDuration,
    /// A gateway that this run starts needs a cell that this run has started.
    #[error(
        "with --config, only fenced-writes can write, and it needs your gateway: give --through \
         URL, or no --config"
    )]
    NotOurCell,
    /// `--through` was given for a workload that would not use it.
    #[error("--through is for fenced-writes: give no other --workload")]
    NotFenced,
    /// The workload has no rate to search for.
    #[error("--find-rate needs a workload whose clients acquire and release locks")]
    NoRate,
    /// The user interrupted the run before anything was measured.
    #[error("interrupted before the measurement began")]
    Interrupted,
    /// An option has several values, which only a comparison can measure.
    #[error("run takes one --upstream, --ticket-scope and --gateway: use compare for several")]
    SeveralRoutes,
    /// A file could not be written.
    #[error(transparent)]
    Write(#[from] WriteError),
    /// A process failed to start, or the round failed.
    #[error("{0}")]
    Failed(String),
}

impl RunArgs {
    fn connections(&self) -> u64 {
        self.connections.unwrap_or(self.clients)
    }

    fn check(&self) -> Result<(), RunError> {
        let (connections, clients) = (self.connections(), self.clients);
        if connections > clients {
            return Err(RunError::Connections {
                connections,
                clients,
            });
        }
        let SearchArgs { find_rate, confirm } = self.search;
        if [Some(self.duration), find_rate, Some(confirm)].contains(&Some(Duration::ZERO)) {
            return Err(RunError::NoDuration);
        }
        if self.kill_leader_at.is_some_and(|at| at >= self.duration) {
            return Err(RunError::KillTooLate);
        }
        if self.through.is_some() && self.workload != Workload::FencedWrites {
            return Err(RunError::NotFenced);
        }
        if self.workload.writes() && self.config.is_some() && self.through.is_none() {
            return Err(RunError::NotOurCell);
        }
        if find_rate.is_some() && self.workload.needs() == Needs::Sessions {
            return Err(RunError::NoRate);
        }
        if self.gateway.has_alternatives() {
            return Err(RunError::SeveralRoutes);
        }
        Ok(())
    }

    fn setup(&self, disk: SyncLatency, table: Option<&Table>, interrupt: &Interrupt) -> Setup {
        let workload = self.workload;
        let mut prefix = workload.prefix("run");
        let mut gateway = self.gateway.clone();
        if let Some(table) = table {
            // The usual names begin with `orders/`, which may be in use in the user's cell.
            prefix = format!("loadtest/{}", table.name);
            gateway.upstream = vec![table.upstream()];
            gateway.baselines.get_or_insert(search::BASELINES);
        }
        let route = gateway.routes(workload).pop().map(|route| Route {
            table: table.cloned(),
            ..route
        });
        Setup {
            peer: Peer::Lockd,
            plan: Plan {
                workload,
                shape: self.shape,
                clients: usize::try_from(self.clients).unwrap_or(usize::MAX),
                prefix,
                hold: self.hold,
                think: self.chance.think,
                rate: self.rate.rate(),
                seed: self.chance.seed(),
            },
            connections: usize::try_from(self.connections()).unwrap_or(usize::MAX),
            shared_session: false,
            tickets: self.tickets || workload == Workload::FencedWrites,
            transport: self.transport,
            ttl: self.ttl,
            phases: Phases {
                warmup: self.warmup,
                duration: self.duration,
            },
            disk,
            surge: self.surge,
            kill_leader_at: self.kill_leader_at,
            keep_histograms: self.hdr.is_some(),
            route: route.filter(|_| workload.writes()),
            interrupt: interrupt.clone(),
        }
    }
}

/// The result of a run that has measured something.
pub struct Finished {
    pub report: Report,
    /// An error that came after the measurement, such as a table that could not be removed.
    pub late_error: Option<String>,
}

/// Runs a workload. `program` is this executable, which is also started for the nodes.
///
/// # Errors
/// [`RunError`], if the workload could not be run. Violations are in the report.
pub async fn run(
    arguments: &RunArgs,
    program: &Path,
    interrupt: &Interrupt,
) -> Result<Finished, RunError> {
    arguments.check()?;
    let directory = output::temporary_directory(arguments.dir.as_deref())?;
    let data = arguments.dir.as_deref().unwrap_or(directory.path());
    let disk = machine::sync_latency(data).map_err(|source| WriteError {
        path: data.to_owned(),
        source,
    })?;
    let cell = match &arguments.config {
        Some(config) => Running::Given {
            urls: vec![config.display().to_string()],
            pids: arguments.pids.clone(),
        },
        None => {
            let options = KeepOptions::default();
            let cell = Servers::start(Service::Cell, program, directory.path(), &options);
            let cell = interrupt.or(Box::pin(cell)).await;
            let cell = cell.ok_or(RunError::Interrupted)?;
            Running::Started(cell.map_err(RunError::Failed)?)
        }
    };
    let table = match &arguments.through {
        Some(url) => {
            let url = url.parse().map_err(RunError::Failed)?;
            Some(Table::create(url).await.map_err(RunError::Failed)?)
        }
        None => None,
    };
    let cell = [(Service::Cell, cell)];
    let mut bench = Bench::new(program, directory.path(), arguments.clients, cell);
    let setup = arguments.setup(disk, table.as_ref(), interrupt);
    let SearchArgs { find_rate, confirm } = arguments.search;
    let report = match find_rate {
        Some(p99) => search::run(&mut bench, &setup, p99, confirm).await,
        None => round_unless_interrupted(&mut bench, &setup).await,
    };
    let mut cleaned = bench.stop().await;
    if let Some(table) = table {
        cleaned = cleaned.and(table.remove().await);
    }
    match (report, cleaned) {
        (Ok(report), cleaned) => Ok(Finished {
            report,
            late_error: cleaned.err(),
        }),
        (Err(_), Ok(())) if interrupt.is_raised() => Err(RunError::Interrupted),
        (Err(error), Ok(())) => Err(RunError::Failed(error)),
        (Err(error), Err(left)) => Err(RunError::Failed(format!("{error}; {left}"))),
    }
}

/// Runs a round. An interrupt cancels its preparation, or shortens its measurement.
async fn round_unless_interrupted(bench: &mut Bench, setup: &Setup) -> Result<Report, String> {
    let round = Box::pin(bench.round(setup));
    let report = setup.interrupt.or_deferred(round).await;
    report.unwrap_or_else(|| Err(INTERRUPTED.to_owned()))
}

/// Writes the interval log to `path`, if given.
///
/// # Errors
/// [`WriteError`].
pub fn write_interval_log(report: &Report, path: Option<&Path>) -> Result<(), WriteError> {
    let (Some(path), Some(log)) = (path, &report.interval_log) else {
        return Ok(());
    };
    std::fs::write(path, log).map_err(|source| WriteError {
        path: path.to_owned(),
        source,
    })
}
