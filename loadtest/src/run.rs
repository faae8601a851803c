//! `loadtest run`: puts a workload on a cell, checks every answer, and reports the performance.
//!
//! All clients share one thread. On a small machine that is cheapest, and leaves the most CPU to
//! the servers.

pub mod arrivals;
pub mod chance;
pub mod choice;
pub mod clients;
pub mod histories;
pub mod interval;
pub mod latency;
pub mod measure;
pub mod progress;
pub mod report;
pub mod round;
pub mod scene;
pub mod spending;
pub mod surge;
pub mod workload;

use std::path::{Path, PathBuf};
use std::time::Duration;

use lockd_harness::keeper::KeepOptions;

use crate::bench::peer::{Peer, Service};
use crate::bench::servers::Servers;
use crate::bench::{Bench, Running};
use crate::machine::{self, SyncLatency};
use crate::report::files::{self, Files, WriteError};
use arrivals::RateArgs;
use chance::ChanceArgs;
use report::Report;
use round::Setup;
use scene::route::GatewayArgs;
use workload::{Phases, Plan, Shape, Workload};

/// Maximum number of clients in a run.
pub(crate) const CLIENTS_MAX: u64 = 100_000;

/// Options of `loadtest run`.
#[derive(Clone, Debug, clap::Args)]
pub struct RunArgs {
    /// The workload, which determines the locks that clients request.
    #[arg(long, value_enum, default_value = "uncontended")]
    pub workload: Workload,
    /// The numeric parameters of the workload.
    #[command(flatten)]
    pub shape: Shape,
    /// The flags that set when requests are sent.
    #[command(flatten)]
    pub rate: RateArgs,
    /// Multiply the request rate by this factor during the middle third of the run. Requests that
    /// no client has begun by its end are dropped.
    #[arg(long, value_name = "TIMES", requires = "rate",
          value_parser = clap::value_parser!(u32).range(2..=10_000))]
    pub surge: Option<u32>,
    /// The flags for the random seed and the clients' think time.
    #[command(flatten)]
    pub chance: ChanceArgs,
    /// The flags that select the data store and statements for writes.
    #[command(flatten)]
    pub gateway: GatewayArgs,
    /// The number of clients, each with a session of its own and one operation at a time.
    #[arg(long, default_value_t = 64,
          value_parser = clap::value_parser!(u64).range(1..=CLIENTS_MAX))]
    pub clients: u64,
    /// Connections that carry the sessions [default: one for each client].
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=CLIENTS_MAX))]
    pub connections: Option<u64>,
    /// How long to measure.
    #[arg(long, default_value = "5s", value_parser = humantime::parse_duration)]
    pub duration: Duration,
    /// How long to run before measuring.
    #[arg(long, default_value = "1s", value_parser = humantime::parse_duration)]
    pub warmup: Duration,
    /// How long to hold each lock.
    #[arg(long, default_value = "0s", value_parser = humantime::parse_duration)]
    pub hold: Duration,
    /// TTL of the sessions.
    #[arg(long, default_value = "10s", value_parser = humantime::parse_duration)]
    pub ttl: Duration,
    /// Request a signed ticket with each grant.
    #[arg(long)]
    pub tickets: bool,
    /// How the clients connect: quic, tcp or auto.
    #[arg(long, default_value = "quic")]
    pub transport: lockd_client::Transport,
    /// Write the result as JSON to this file (`-`: to standard output, instead of the text).
    #[arg(long, value_name = "FILE")]
    pub json: Option<PathBuf>,
    /// The flags for output files other than JSON.
    #[command(flatten)]
    pub files: Files,
    /// Write the latencies of each second to this file, as an interval log of HDR histograms.
    #[arg(long, value_name = "FILE")]
    pub hdr: Option<PathBuf>,
    /// Drive the cell of this `client.toml` [default: start three nodes as processes].
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// The process IDs of the given cell's nodes, to report their CPU and memory use.
    #[arg(long, value_name = "PID", value_delimiter = ',', requires = "config")]
    pub pids: Vec<u32>,
    /// Kill the leader (as `kill -9`) this long after measuring began. Needs nodes that this
    /// command has started.
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration,
          conflicts_with_all = ["config", "surge"])]
    pub kill_leader_at: Option<Duration>,
    /// Where the nodes started here keep their data: a directory on the disk to be measured
    /// [default: the directory for temporary files].
    #[arg(long, value_name = "DIR", conflicts_with = "config")]
    pub dir: Option<PathBuf>,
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
    #[error("--duration is zero: give at least 1ms")]
    NoDuration,
    /// A write workload needs a cell started by this run.
    #[error("fenced-writes and unfenced-writes start a cell of their own: give no --config")]
    NotOurCell,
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
        if self.duration.is_zero() {
            return Err(RunError::NoDuration);
        }
        if self.kill_leader_at.is_some_and(|at| at >= self.duration) {
            return Err(RunError::KillTooLate);
        }
        if self.workload.writes() && self.config.is_some() {
            return Err(RunError::NotOurCell);
        }
        if self.gateway.has_alternatives() {
            return Err(RunError::SeveralRoutes);
        }
        Ok(())
    }

    fn setup(&self, disk: SyncLatency) -> Setup {
        let workload = self.workload;
        Setup {
            peer: Peer::Lockd,
            plan: Plan {
                workload,
                shape: self.shape,
                clients: usize::try_from(self.clients).unwrap_or(usize::MAX),
                prefix: workload.prefix("run"),
                hold: self.hold,
                think: self.chance.think,
                rate: self.rate.rate(),
                seed: self.chance.seed(),
            },
            connections: usize::try_from(self.connections()).unwrap_or(usize::MAX),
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
            route: (self.gateway.routes(workload).pop()).filter(|_| workload.writes()),
        }
    }
}

/// Runs a workload. `program` is this executable, which is also started for the nodes.
///
/// # Errors
/// [`RunError`], if the workload could not be run. Violations are in the report.
pub async fn run(arguments: &RunArgs, program: &Path) -> Result<Report, RunError> {
    arguments.check()?;
    let directory = files::temporary_directory(arguments.dir.as_deref())?;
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
            Running::Started(cell.await.map_err(RunError::Failed)?)
        }
    };
    let cell = [(Service::Cell, cell)];
    let mut bench = Bench::new(program, directory.path(), arguments.clients, cell);
    let report = Box::pin(bench.round(&arguments.setup(disk))).await;
    let stopped = bench.stop().await;
    let report = report.map_err(RunError::Failed)?;
    stopped.map_err(RunError::Failed)?;
    Ok(report)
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
