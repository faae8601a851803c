//! `loadtest trips`: the round trips and syncs for which a fenced transaction waits, and its rate
//! and CPU time over links with a delay. Each figure is also measured without lock and gateway.
//!
//! - `stage`: a database and its gateway, each behind a forwarder.
//! - `client`: the built-in client, and the worker programs of other languages.
//! - `count`: counts round trips in lock-step; `meter` reads the database's own counters.

mod client;
mod count;
mod meter;
pub mod report;
mod stage;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use crate::target::ROWS;
use clap::ValueEnum;
use lockd_harness::names::Named as _;
use lockd_testbed::cell::OwnCell;

use crate::machine::{self, CpuMeter, Machine};
use crate::run::scene::route::{BUILT_IN, GatewayProgram, WITHOUT_RULES};
use client::{Client, Session, Worker};
use report::{Cpu, Figures, Row, Trips};
use stage::{Stage, Way};

/// Transactions before a measurement. Some drivers prepare a statement at its fifth use.
const WARMUP_TRANSACTIONS: usize = 7;

/// A single connection mostly waits for the delay, so this fraction of `--duration` is enough.
const SINGLE_DURATION_DIVISOR: u32 = 10;

/// Options of `loadtest trips`.
#[derive(Clone, Debug, clap::Args)]
pub struct TripsArgs {
    /// The databases to measure.
    #[arg(
        long,
        value_enum,
        value_delimiter = ',',
        default_value = "postgres,mariadb,redis,redis-data"
    )]
    pub databases: Vec<Database>,
    /// The number of connections that share one kept lock.
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u16).range(2..=ROWS))]
    pub connections: u16,
    /// Round-trip time to the database, from the gateway and from direct clients.
    #[arg(long, default_value = "1ms", value_name = "TIME",
          value_parser = lockd_runtime::durations::parse)]
    pub database_delay: Duration,
    /// Round-trip time from clients to the gateway.
    #[arg(long, default_value = "0s", value_name = "TIME",
          value_parser = lockd_runtime::durations::parse)]
    pub gateway_delay: Duration,
    /// Round-trip time from clients to the cell, which they reach over TCP.
    #[arg(long, default_value = "0s", value_name = "TIME",
          value_parser = lockd_runtime::durations::parse)]
    pub cell_delay: Duration,
    /// How often each rate is measured; the table shows the median. 0 gives only the counts.
    #[arg(long, default_value_t = 3)]
    pub rounds: u16,
    /// How long to measure the rate of --connections in each round. A single connection gets a
    /// tenth of this.
    #[arg(long, default_value = "2s", value_parser = lockd_runtime::durations::parse)]
    pub duration: Duration,
    /// Also measure the clients of this shell command; repeatable. loadtest/README.md has its
    /// contract.
    #[arg(long, value_name = "COMMAND")]
    pub worker: Vec<String>,
    /// A `gateway` program to measure, with a server of its own; repeat it to measure several in
    /// turns. `no-rules` and `no-rules:PROGRAM` configure no guard rule, and leave out Redis.
    #[arg(long, default_value = BUILT_IN, value_name = "PROGRAM")]
    pub gateway: Vec<GatewayProgram>,
    /// Write the result as JSON to this file (`-`: to standard output, instead of the table).
    #[arg(long, value_name = "FILE")]
    pub json: Option<PathBuf>,
}

/// A database with its kind of fence.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, serde::Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Database {
    /// PostgreSQL, which syncs each commit.
    Postgres,
    /// MariaDB, which syncs each commit and has no binary log.
    Mariadb,
    /// Redis without a disk, fenced by its access list.
    Redis,
    /// Redis without a disk, with the data fence.
    RedisData,
}

/// How transactions through the gateway are fenced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Lock {
    /// Each transaction presents the ticket of the same grant.
    Kept,
    /// The lock is released and acquired again before each transaction.
    New,
    /// The connection has logged in under a kept lock, and presents no ticket.
    Login,
    /// The transactions pass the gateway unfenced, as a baseline for a login.
    #[serde(rename = "none")]
    Absent,
}

/// Measures every client on every chosen database. Needs a `LocalSet`.
///
/// # Errors
/// If a server or a worker does not start, or a transaction fails.
pub async fn measure(arguments: &TripsArgs, program: &Path) -> Result<Trips, String> {
    let directory = tempfile::tempdir()
        .map_err(|error| format!("cannot create a temporary directory: {error}; check TMPDIR"))?;
    let directory = directory.path();
    let disk_sync = machine::sync_latency(directory).map_err(text)?;
    let mut cell = OwnCell::start(program, directory).await.map_err(text)?;
    let leader = cell.leader().await.map_err(text)?;
    let to_leader = stage::delay_cell(&cell, leader, arguments.cell_delay).await?;
    let config = cell.client_config();
    let mut clients = vec![Client::built_in(config).await?];
    for (number, command) in arguments.worker.iter().enumerate() {
        let log = directory.join(format!("worker-{number}.log"));
        let worker = Worker::start(program, command, config, &log).await?;
        clients.push(Client::Worker(Box::new(worker)));
    }
    let mut trips = Trips::new(arguments, Machine::describe(), disk_sync);
    for &database in &arguments.databases {
        let is_sql = matches!(database, Database::Postgres | Database::Mariadb);
        let mut stages = Vec::new();
        for gateway in arguments.gateway.iter().filter(|it| it.has_rules || is_sql) {
            let home = directory.join(format!("stage-{}-{}", trips.rows.len(), stages.len()));
            let starting = Stage::start(arguments, database, gateway, program, &home, &cell);
            stages.push(Box::pin(starting).await?);
        }
        if stages.is_empty() {
            eprintln!("leaving out {}, which needs guard rules", database.name());
            continue;
        }
        for client in &mut clients {
            for row in client.rows(database, arguments.connections.into()) {
                let cases = stages.iter().map(|stage| (row.clone(), stage));
                let rows = Box::pin(fill(cases.collect(), arguments, client)).await;
                trips.rows.extend(rows?);
            }
        }
        // Another program may be too old for logins. Under guard rules, a user with logins cannot
        // also work without a lock, which the baseline needs.
        if is_sql && stages.iter().any(|stage| stage.gateway.is_built_in()) {
            stages.retain(|stage| stage.gateway == WITHOUT_RULES);
            if stages.is_empty() {
                let home = directory.join(format!("stage-{}-logins", trips.rows.len()));
                let gateway = &WITHOUT_RULES;
                let starting = Stage::start(arguments, database, gateway, program, &home, &cell);
                stages.push(Box::pin(starting).await?);
            }
            let rows = Box::pin(fill_logins(arguments, &stages[0], &mut clients[0])).await;
            trips.rows.extend(rows?);
        }
    }
    if to_leader.is_some() && cell.leader().await.map_err(text)? != leader {
        let bypassed = "the cell changed its leader, so clients bypassed --cell-delay";
        return Err(format!("{bypassed}: repeat the run on an idle machine"));
    }
    Ok(trips)
}

/// Measures the built-in client's logins, in turns with its work without a ticket.
async fn fill_logins(
    arguments: &TripsArgs,
    stage: &Stage,
    client: &mut Client,
) -> Result<Vec<Row>, String> {
    let mut rows = Vec::new();
    for connections in [1, arguments.connections.into()] {
        let case = |lock| (Row::new(stage.database, BUILT_IN, lock, connections), stage);
        let cases = [Lock::Login, Lock::Absent].map(case);
        rows.extend(fill(cases.into(), arguments, client).await?);
    }
    Ok(rows)
}

/// Fills empty rows, each on its stage. Errors name the first row.
async fn fill(
    mut cases: Vec<(Row, &Stage)>,
    arguments: &TripsArgs,
    client: &mut Client,
) -> Result<Vec<Row>, String> {
    let (first, _) = &cases[0];
    let title = format!("{}, {}", first.database.name(), first.title());
    let duration = match first.connections {
        1 => arguments.duration / SINGLE_DURATION_DIVISOR,
        _ => arguments.duration,
    };
    eprintln!("measuring {title}");
    let measured = take_turns(&mut cases, arguments, client, duration).await;
    measured.map_err(|error| format!("cannot measure {title}: {error}"))?;
    Ok(cases.into_iter().map(|(row, _)| row).collect())
}

/// Counts the trips of each row, and then measures all rates in alternating rounds.
async fn take_turns(
    cases: &mut [(Row, &Stage)],
    arguments: &TripsArgs,
    client: &mut Client,
    duration: Duration,
) -> Result<(), String> {
    let mut turns = Vec::new();
    for (row, stage) in cases {
        row.gateway = stage.gateway.name();
        let [direct, fenced] = count_trips(row, arguments, stage, client).await?;
        turns.push((*stage, direct, &mut row.direct));
        turns.push((*stage, fenced, &mut row.fenced));
    }
    for _ in 0..arguments.rounds {
        for (stage, session, figures) in &mut turns {
            add_round(figures, stage, client, session, duration).await?;
        }
        turns.reverse();
    }
    Ok(())
}

/// Counts the trips of a row's transaction. Returns the direct and the fenced session.
async fn count_trips(
    row: &mut Row,
    arguments: &TripsArgs,
    stage: &Stage,
    client: &mut Client,
) -> Result<[Session; 2], String> {
    stage.set_delays(Duration::ZERO, Duration::ZERO);
    let mut direct = warm_up(client, row, stage, Way::Direct).await?;
    row.direct = count::at_database(stage, client, &mut direct).await?;
    let mut fenced = warm_up(client, row, stage, Way::RemoteGateway).await?;
    row.fenced = count::at_database(stage, client, &mut fenced).await?;
    row.trips_to_gateway = count::at_gateway(stage, client, &mut fenced).await?;

    if arguments.gateway_delay.is_zero() && arguments.rounds > 0 {
        fenced = warm_up(client, row, stage, Way::LocalGateway).await?;
    }
    // Counting has closed connections, whose exit would distort the first round's CPU time.
    machine::until_idle(stage.keeper.pid(), Some(stage.upstream.gateway_pid())).await;
    stage.set_delays(arguments.gateway_delay, arguments.database_delay);
    Ok([direct, fenced])
}

async fn warm_up(
    client: &mut Client,
    row: &Row,
    stage: &Stage,
    way: Way,
) -> Result<Session, String> {
    let mut session = client.connect(row, stage, way).await?;
    for _ in 0..WARMUP_TRANSACTIONS {
        client.prepare_lock(&session).await?;
        client.write(&mut session, Instant::now()).await?;
    }
    Ok(session)
}

/// Measures the rate and the CPU time once. Both include the release and acquisition of a new lock.
async fn add_round(
    figures: &mut Figures,
    stage: &Stage,
    client: &mut Client,
    session: &mut Session,
    duration: Duration,
) -> Result<(), String> {
    // During the other turns, a gateway may have released the registrations that it kept.
    client.write(session, Instant::now()).await?;
    let database = CpuMeter::start(stage.keeper.pid());
    let gateway = CpuMeter::start(stage.upstream.gateway_pid());
    let worker = client.pid().map(CpuMeter::start);
    let own_before = machine::own_cpu();
    let (begun, mut transactions) = (Instant::now(), 0);
    let until = match session.lock {
        Some(Lock::New) => begun,
        Some(Lock::Kept | Lock::Login | Lock::Absent) | None => begun + duration,
    };
    while transactions == 0 || begun.elapsed() < duration {
        client.prepare_lock(session).await?;
        transactions += client.write(session, until).await?;
    }
    let transactions = transactions as f64;
    figures
        .per_s
        .push(transactions / begun.elapsed().as_secs_f64());
    let own = machine::own_cpu().saturating_sub(own_before);
    let us = |spent: Duration| spent.as_secs_f64() * 1e6 / transactions;
    figures.cpu_us.push(Cpu {
        client: us(worker.map_or(own, |worker| worker.spent())),
        database: us(database.spent()),
        gateway: session.lock.map_or(0.0, |_| us(gateway.spent())),
    });
    Ok(())
}

fn text(error: impl std::fmt::Display) -> String {
    error.to_string()
}
