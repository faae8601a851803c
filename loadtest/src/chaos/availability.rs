//! `loadtest chaos --availability`: checks that the gateway serves its clients whenever the
//! database serves a direct client, under faults that leave the database working.
//!
//! - `plan`: draws a run's topology and faults from its seed. Pure.
//! - `isolation`: the private network; `resolver`: its name service.
//! - `stage`: the servers and the cell, which the runs of one process share.
//! - `clients`: the direct clients and those of the gateway.
//! - `faults`: injects each kind of fault; `dumps`: backups and restores.
//! - `judge`: compares the outcomes of the clients. Pure.
//! - `stalls`: faults that make direct clients wait, with their own clients and judge.
//! - `report`: the results.

mod clients;
mod dumps;
mod faults;
pub mod isolation;
mod judge;
mod plan;
pub mod report;
mod resolver;
mod stage;
mod stalls;

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::rc::Rc;
use std::time::Instant;

use clap::ValueEnum as _;
use lockd_harness::names::Named as _;
use lockd_harness::terminal::print_line;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::Command;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::failover::database::{Database, insert_aside};
use super::handovers::{self, Handovers, Site};
use super::starvation::Starvation;
use super::{ChaosArgs, jobs, reason};
use clients::Clients;
use faults::Injector;
use plan::{Kind, Plan, Stall};
use report::{Report, Run};
use resolver::Resolver;
use stage::Stage;

/// Options of `loadtest chaos --availability`.
#[derive(Clone, Debug, clap::Args)]
pub struct AvailabilityArgs {
    /// Instead of the usual run, check that clients of the gateway fail no more often than direct
    /// clients of these databases (comma-separated)
    #[arg(
        id = "availability",
        long,
        value_name = "DATABASES",
        value_enum,
        value_delimiter = ',',
        conflicts_with_all = [
            "databases", "faults", "network", "upstream", "break_locks", "workers",
        ]
    )]
    pub databases: Vec<Database>,
    /// With --availability: kinds of faults, with commas between them [default: all]
    #[arg(
        long,
        value_name = "FAULTS",
        value_enum,
        value_delimiter = ',',
        requires = "availability"
    )]
    harmless: Vec<Kind>,
    /// With --availability: inject these stalls of an SQL database instead (comma-separated), or
    /// all if none is named
    #[arg(
        long,
        value_enum,
        value_delimiter = ',',
        num_args = 0..=1,
        requires = "availability",
        conflicts_with = "harmless"
    )]
    stalls: Option<Vec<Stall>>,
    /// With --availability: test this gateway executable instead of the built-in one
    #[arg(long, value_name = "PROGRAM", requires = "availability")]
    gateway: Option<PathBuf>,
}

/// Returns the plans of all runs as text.
#[must_use]
pub fn describe(arguments: &ChaosArgs) -> Vec<String> {
    let seeds = arguments.seeds();
    let databases = arguments.availability.databases.iter();
    let plans = databases.flat_map(|it| seeds.iter().map(|seed| plan(arguments, *it, *seed)));
    plans.map(|plan| plan.to_string()).collect()
}

/// Executes all runs in up to `--jobs` child processes at once. Each child has one database and
/// consecutive seeds, because starting the servers costs more than a run. Needs a `LocalSet`.
///
/// # Errors
/// If a child process cannot be started, or cannot set up its servers.
pub async fn run(arguments: &ChaosArgs, program: &Path) -> Result<Report, String> {
    let (databases, seeds) = (&arguments.availability.databases, arguments.seeds());
    if databases.contains(&Database::Patroni) {
        return Err("--availability has no failovers: name postgres instead of patroni".to_owned());
    }
    let has_redis = databases.iter().any(|it| it.is_redis());
    arguments.fence.require_sql(!has_redis)?;
    check_stalls(arguments)?;
    let most = usize::from(arguments.jobs);
    let per_job = seeds.len().div_ceil(most.div_ceil(databases.len())).max(1);
    let shares = |it| seeds.chunks(per_job).map(move |seeds| (it, seeds));
    let mut waiting = databases.iter().copied().flat_map(shares);
    let (sender, mut finished) = mpsc::channel::<Run>(1);
    let (mut running, mut runs) = (JoinSet::new(), Vec::new());
    let count = databases.len() * seeds.len();
    while runs.len() < count {
        while running.len() < most
            && let Some((database, seeds)) = waiting.next()
        {
            let mut command = Command::new(program);
            command.args(words(arguments, database, seeds[0]));
            command.args(["--job", "--runs", &seeds.len().to_string()]);
            running.spawn_local(hear_job(command, sender.clone()));
        }
        tokio::select! {
            Some(run) = finished.recv() => {
                arguments.says_so(&format!("{:>4}/{count}  {run}", runs.len() + 1));
                runs.push(run);
            }
            Some(ended) = running.join_next() => ended.map_err(reason)??,
        }
    }
    // Wait until the children have removed their servers.
    while let Some(ended) = running.join_next().await {
        ended.map_err(reason)??;
    }
    Ok(Report::new(runs))
}

/// Refuses `--stalls` if a run would test nothing.
fn check_stalls(arguments: &ChaosArgs) -> Result<(), String> {
    if arguments.availability.stalls.is_none() {
        return Ok(());
    }
    if arguments.duration < stalls::LENGTH_MIN {
        let least = stalls::LENGTH_MIN;
        return Err(format!("--stalls needs a --duration of at least {least:?}"));
    }
    let mut databases = arguments.availability.databases.iter();
    match databases.find(|it| plan(arguments, **it, 0).stalls.is_empty()) {
        Some(database) => Err(format!(
            "none of these --stalls applies to {}: remove it from --availability",
            database.name()
        )),
        None => Ok(()),
    }
}

/// Starts a child process, and passes on the result of each run that it prints.
async fn hear_job(mut command: Command, results: mpsc::Sender<Run>) -> Result<(), String> {
    let child = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn();
    let mut child = child.map_err(|error| format!("cannot start a process for --jobs: {error}"))?;
    let output = child
        .stdout
        .take()
        .ok_or("cannot read the output of a process for --jobs")?;
    let mut lines = BufReader::new(output).lines();
    while let Some(line) = lines.next_line().await.map_err(reason)? {
        let run = serde_json::from_str(&line).map_err(reason)?;
        results.send(run).await.map_err(reason)?;
    }
    match child.wait().await.map_err(reason)? {
        status if status.success() => Ok(()),
        status => Err(format!(
            "a process for --jobs exited before its last run ({status})"
        )),
    }
}

/// Executes the runs of one child process, and prints each result as a line of JSON. The process
/// must have called [`isolation::enter`]. Needs a `LocalSet`.
///
/// # Errors
/// If the servers cannot be set up.
pub async fn run_job(arguments: &ChaosArgs, program: &Path) -> Result<(), String> {
    jobs::end_with_parent();
    let gateway = arguments.availability.gateway.as_deref();
    let resolver = Rc::new(Resolver::start().await.map_err(reason)?);
    for &database in &arguments.availability.databases {
        let mut reusable = None;
        for seed in arguments.seeds() {
            let mut stage = match reusable.take() {
                Some(stage) => stage,
                None => {
                    let (resolver, fence) = (Rc::clone(&resolver), arguments.fence);
                    Box::pin(Stage::start(database, fence, program, gateway, resolver)).await?
                }
            };
            let plan = plan(arguments, database, seed);
            let mut run = Run::new(
                &plan,
                super::shell_command(words(arguments, database, seed)),
            );
            let begun = Instant::now();
            let executed = match plan.stalls.is_empty() {
                true => Box::pin(execute(&mut stage, &plan, &mut run)).await,
                false => Box::pin(stalls::execute(&mut stage, &plan, &mut run)).await,
            };
            run.failed = executed.err();
            run.took_s = begun.elapsed().as_secs_f64();
            match run.passed() && run.failed.is_none() {
                true => reusable = Some(stage),
                false => run.kept = Some(stage.keep_logs().display().to_string()),
            }
            print_line(&serde_json::to_string(&run).map_err(reason)?);
        }
    }
    Ok(())
}

/// Starts a gateway and the clients, injects the plan's faults, and records the results in `run`.
async fn execute(stage: &mut Stage, plan: &Plan, run: &mut Run) -> Result<(), String> {
    let mut gateway = stage.start_gateway(plan).await?;
    let clients = Clients::start(stage, &gateway).await?;
    let site = Site {
        database: stage.database,
        cell: stage.cell.client_config().to_owned(),
        gateways: vec![stage.database.application(gateway.port)],
        write: insert_aside,
    };
    let handovers = (!stage.has_rules).then(|| Handovers::start(site));
    let mut starvation = Starvation::default();
    starvation.sample(gateway.process.pid());
    let mut injector = Injector {
        stage,
        gateway: &mut gateway,
        clients: &clients,
    };
    let mut injected = Ok(());
    for fault in &plan.faults {
        match Box::pin(injector.inject(fault)).await {
            Ok(period) => run.faults.push(period),
            Err(error) => {
                injected = Err(format!("{}: {error}", fault.kind.name()));
                break;
            }
        }
    }
    starvation.sample(gateway.process.pid());
    run.starved = starvation.share();
    let history = clients.stop().await;
    run.judgement = judge::judge(plan, &run.faults, &history);
    run.handovers = handovers::finish(handovers, |it| run.judgement.add_violation(it)).await;
    if stage.has_rules
        && let Err(wrong) = Box::pin(clients::check_direct_access(stage)).await
        && injected.is_ok()
    {
        run.judgement.add_violation(wrong);
    }
    if let Err(ended) = gateway.process.check() {
        run.judgement.add_violation(ended.to_string());
    }
    if !run.passed() {
        let json = serde_json::to_string(&history).map_err(reason)?;
        std::fs::write(stage.directory().join("history.json"), json).map_err(reason)?;
    }
    injected
}

fn plan(arguments: &ChaosArgs, database: Database, seed: u64) -> Plan {
    if let Some(stalls) = &arguments.availability.stalls {
        let stalls = match stalls.as_slice() {
            [] => Stall::value_variants(),
            some => some,
        };
        return Plan::of_stalls(database, seed, arguments.duration, stalls);
    }
    let kinds = match arguments.availability.harmless.as_slice() {
        [] => Kind::value_variants(),
        some => some,
    };
    Plan::draw(database, seed, arguments.duration, kinds)
}

/// Returns the arguments of `loadtest` for the single run of `seed`.
fn words(arguments: &ChaosArgs, database: Database, seed: u64) -> Vec<String> {
    let mut words = vec!["chaos".to_owned()];
    let mut add = |flag: &str, value: String| words.extend([flag.to_owned(), value]);
    add("--availability", database.name());
    add("--seed", seed.to_string());
    let duration = humantime::format_duration(arguments.duration);
    add("--duration", duration.to_string());
    let AvailabilityArgs {
        harmless, gateway, ..
    } = &arguments.availability;
    if !harmless.is_empty() {
        let names: Vec<String> = harmless.iter().map(|kind| kind.name()).collect();
        add("--harmless", names.join(","));
    }
    let stalls = plan(arguments, database, seed).stalls;
    if !stalls.is_empty() {
        let names: Vec<String> = stalls.iter().map(|(stall, _)| stall.name()).collect();
        add("--stalls", names.join(","));
    }
    if let Some(gateway) = gateway {
        add("--gateway", gateway.display().to_string());
    }
    words.extend(arguments.fence.words());
    words
}
