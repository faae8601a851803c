//! `loadtest overhead`: the cost of the gateway in front of a database. Standard benchmark tools
//! put the same load on a server directly, through the gateway, and for PostgreSQL also through
//! PgBouncer, in alternating rounds.

pub mod advance;
pub mod mariadb;
pub mod postgres;
pub mod redis;
pub mod report;
pub mod ticket;
pub mod tool;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::upstream::Starter;
use clap::ValueEnum;
use lockd_harness::keeper::{KeepOptions, Keeper, Kept};
use lockd_harness::names::Named as _;
use lockd_testbed::cell::OwnCell;
use lockd_testbed::fenced::GatewayConfig;
use lockd_testbed::process::Process;

use crate::machine::{self, CpuMeter, Machine};
use crate::peer::servers::reason;
use crate::run::report::several;
use report::{Overhead, Row};
use ticket::{LOCK, Ticket};
use tool::{Bed, Load, Sample};

const ROUNDS_MAX: u64 = 1000;

/// Maximum number of clients. Our servers admit this many in addition to setup connections.
const CLIENTS_MAX: u64 = 256;

/// Options of `loadtest overhead`.
#[derive(Clone, Debug, clap::Args)]
pub struct OverheadArgs {
    /// The databases to measure behind the gateway [default: all].
    #[arg(long, value_enum, value_delimiter = ',')]
    pub databases: Vec<Database>,
    /// Numbers of clients, each with a connection of its own.
    #[arg(long, value_delimiter = ',', default_value = "1,16",
          value_parser = clap::value_parser!(u64).range(1..=CLIENTS_MAX))]
    pub clients: Vec<u64>,
    /// How many times everything is measured; the table shows the round of median throughput.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=ROUNDS_MAX))]
    pub rounds: u64,
    /// How long to measure in each round.
    #[arg(long, default_value = "3s", value_parser = lockd_runtime::durations::parse)]
    pub duration: Duration,
    /// How many times a new holder's ticket is presented, to measure the time of its admission
    /// with and without busy sessions of the previous holder.
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub advances: u32,
    /// Measure this gateway executable instead of the gateway that is built into this program.
    #[arg(long, value_name = "PROGRAM")]
    pub gateway: Option<PathBuf>,
    /// Have PostgreSQL wait this long before each flush of its log, as a slower disk would.
    #[arg(long, value_name = "TIME", value_parser = flush_delay)]
    pub flush_delay: Option<Duration>,
    /// Write the result as JSON to this file (`-`: to standard output, instead of the table).
    #[arg(long, value_name = "FILE")]
    pub json: Option<PathBuf>,
}

/// The maximum of PostgreSQL's `commit_delay`.
const FLUSH_DELAY_MAX: Duration = Duration::from_millis(100);

fn flush_delay(text: &str) -> Result<Duration, String> {
    let delay = lockd_runtime::durations::parse(text)?;
    match delay <= FLUSH_DELAY_MAX {
        true => Ok(delay),
        false => Err("give at most 100ms, the limit of PostgreSQL's commit_delay".to_owned()),
    }
}

/// A database that can be measured behind the gateway.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Database {
    /// PostgreSQL, measured with pgbench and compared with PgBouncer.
    Postgres,
    /// MariaDB, measured with sysbench.
    Mariadb,
    /// Redis, measured with redis-benchmark.
    Redis,
}

/// Runs all requested measurements.
///
/// # Errors
/// If the cell does not start or its lock is lost. A database that does not start is reported in
/// the result instead.
pub async fn measure(arguments: &OverheadArgs, program: &Path) -> Result<Overhead, String> {
    let directory = directory_for_all().map_err(|error| error.to_string())?;
    let cell = OwnCell::start(program, directory.path()).await;
    let cell = cell.map_err(|error| error.to_string())?;
    let ticket = Ticket::acquire(cell.client_config(), LOCK).await?;
    let mut overhead = Overhead::new(Machine::describe());
    let databases = match arguments.databases.as_slice() {
        [] => Database::value_variants(),
        chosen => chosen,
    };
    for &database in databases {
        eprintln!("starting {}", database.name());
        let place = BedSetup {
            program,
            gateway: arguments.gateway.as_deref(),
            directory: directory.path(),
            cell: cell.gateway_config(),
            holder: cell.client_config(),
            ticket: &ticket,
        };
        if let Err(reason) = measure_one(arguments, database, &place, &mut overhead).await {
            overhead.missing.push((database, reason));
        }
    }
    ticket.release().await?;
    cell.stop();
    Ok(overhead)
}

async fn measure_one(
    arguments: &OverheadArgs,
    database: Database,
    place: &BedSetup<'_>,
    overhead: &mut Overhead,
) -> Result<(), String> {
    let bed = match database {
        Database::Postgres => postgres::start(place, arguments.flush_delay).await?,
        Database::Mariadb => mariadb::start(place).await?,
        Database::Redis => redis::start(place).await?,
    };
    let rows = rounds(arguments, &bed).await?;
    overhead.rows.extend(rows);
    let Some(guarded) = bed.ways.iter().find(|way| way.guarded) else {
        return Ok(());
    };
    let site = match database {
        Database::Mariadb => mariadb::site(guarded.port),
        _ => postgres::site(guarded.port),
    };
    let advances = Box::pin(advance::measure(arguments.advances, place, &site)).await?;
    overhead.advances.push((database, advances));
    Ok(())
}

/// The programs, files and ticket needed to set up a database server for a benchmark ([`Bed`]).
pub struct BedSetup<'a> {
    /// The path of this executable, which also runs the gateway and the processes that supervise
    /// the servers.
    pub program: &'a Path,
    /// A separate gateway executable to use instead of the built-in gateway.
    pub gateway: Option<&'a Path>,
    pub directory: &'a Path,
    /// The gateway's `client.toml` for the cell.
    pub cell: &'a Path,
    /// A lock holder's `client.toml` for the cell.
    pub holder: &'a Path,
    /// The ticket of [`LOCK`], which is held throughout.
    pub ticket: &'a Ticket,
}

impl BedSetup<'_> {
    async fn keep(&self, kept: Kept) -> Result<Keeper, String> {
        let options = KeepOptions {
            // Allow more connections than the benchmark tool opens, for setup and administration.
            clients: 2 * CLIENTS_MAX,
            ..KeepOptions::default()
        };
        let keeper = Keeper::start(self.program, self.directory, kept, &options).await;
        keeper.map_err(reason)
    }

    /// Installs the fence, and starts a gateway.
    async fn start_gateway(
        &self,
        settings: &GatewayConfig,
        admin_url: &str,
    ) -> Result<(Process, SocketAddr), String> {
        let starter = Starter::new(self.program, self.gateway, self.directory, self.cell.into());
        starter.guard(settings, admin_url).await.map_err(words)
    }
}

fn words(error: impl std::fmt::Display) -> String {
    error.to_string()
}

/// Measures every route to one server under each load, in alternating rounds.
async fn rounds(arguments: &OverheadArgs, bed: &Bed) -> Result<Vec<Row>, String> {
    let mut rows = Vec::new();
    for load in bed.loads {
        for &clients in &arguments.clients {
            let mut of_load: Vec<Row> = bed
                .ways
                .iter()
                .map(|way| Row::new(bed.database, load, clients, way.name))
                .collect();
            for round in 0..arguments.rounds {
                eprintln!(
                    "{} {}, {}, round {} of {}",
                    bed.database.name(),
                    load.name,
                    several(clients, "client"),
                    round + 1,
                    arguments.rounds
                );
                let mut ways: Vec<_> = bed.ways.iter().zip(&mut of_load).collect();
                if round % 2 == 1 {
                    // Alternate the order, so that no route always runs first.
                    ways.reverse();
                }
                for (way, row) in ways {
                    let sample = one_round(bed, load, way, clients, arguments.duration).await?;
                    row.rounds.push(sample);
                }
            }
            rows.extend(of_load);
        }
    }
    Ok(rows)
}

/// Runs the benchmark tool once, and measures the CPU time of the server and of the gateway or
/// pooler.
async fn one_round(
    bed: &Bed,
    load: &Load,
    way: &tool::Way,
    clients: u64,
    duration: Duration,
) -> Result<Sample, String> {
    let server = CpuMeter::start(bed.keeper.pid());
    let relay = way.relay.map(CpuMeter::start);
    let measured = match bed.database {
        Database::Postgres => postgres::run(bed, load, way, clients, duration).await?,
        Database::Mariadb => mariadb::run(bed, load, way, clients, duration).await?,
        Database::Redis => redis::run(load, way, clients, duration).await?,
    };
    // The exit of this round's backends must not count in the next round.
    machine::until_idle(bed.keeper.pid(), way.relay).await;
    let relay = relay.map_or(Duration::ZERO, |relay| relay.spent());
    Ok(Sample::new(measured, server.spent(), relay))
}

/// Creates a world-readable temporary directory, for servers that run as other users.
fn directory_for_all() -> std::io::Result<tempfile::TempDir> {
    use std::os::unix::fs::PermissionsExt as _;
    let directory = tempfile::tempdir()?;
    std::fs::set_permissions(directory.path(), std::fs::Permissions::from_mode(0o755))?;
    Ok(directory)
}
