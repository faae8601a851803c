//! `loadtest chaos`: runs real processes under every kind of fault that this machine allows, and
//! checks the clients' histories.
//!
//! - `plan`: draws a run's faults from its seed. Pure.
//! - `stage`: the processes and their controls; `clients`: the client processes among them.
//! - `operator`: runs `lockd` commands; `joining`: node replacement.
//! - `network`: carries every packet; `disk`: disks small enough to fill; `backup`: disk
//!   rollbacks; `freezer`: pauses processes without a signal.
//! - `director`: executes the plan; `breaking`: an operator task that breaks locks.
//! - `worker`: a client process; `history`: its record of calls and answers.
//! - `judge`: checks the histories for violations; `starvation`: measures the machine's overload.
//! - `report`: the results of many runs; `jobs`: executes runs in parallel.
//! - `balanced`: the holders behind a TCP balancer.
//! - `handovers`: delayed commits and writers without a lock, for runs without guard rules.
//! - `failover`: runs of another kind, in which a database fails over.
//! - `availability`: runs of a third kind, which compare the gateway's clients with direct ones.
//! - `holders`: runs of a fourth kind, in which no fault may cost a holder its lock.
//! - `name_server`: the DNS server of the last two kinds.

pub mod availability;
mod backup;
pub mod balanced;
mod breaking;
mod clients;
mod director;
mod disk;
pub mod failover;
mod freezer;
mod handovers;
pub mod history;
pub mod holders;
mod jobs;
mod joining;
pub mod judge;
mod name_server;
pub mod network;
pub mod operator;
pub mod plan;
pub mod report;
mod stage;
mod starvation;
pub mod worker;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use crate::upstream::UpstreamChoice;
use clap::ValueEnum as _;
use clap::builder::ArgPredicate;
use lockd_harness::names::Named as _;
use lockd_harness::terminal::print_line;

use crate::oracle::Violation;
use clients::Worker;
use director::Director;
use judge::judge_across;
use network::Way;
use plan::{Kind, Plan};
use report::{Report, Run};
use stage::{Setting, Stage};

/// How long any client may wait for a lock and a write after the last fault.
const SERVED_WITHIN: Duration = Duration::from_secs(20);

/// The number of chaos runs with `--smoke` and with `--full`.
const SMOKE_RUNS: u64 = 20;
const FULL_RUNS: u64 = 200;

/// Upper bound of random seeds, which keeps them easy to type.
const SEEDS: u64 = 1_000_000;

/// Options of `loadtest chaos`.
#[derive(Clone, Debug, clap::Args)]
pub struct ChaosArgs {
    /// The seed of the first run, which determines all of its faults; each further run uses the
    /// next seed [default: random]
    #[arg(long)]
    pub seed: Option<u64>,
    /// The number of runs
    #[arg(long, default_value_t = 1, conflicts_with_all = ["smoke", "full"])]
    pub runs: u64,
    /// Do a short test of 20 runs
    #[arg(long)]
    pub smoke: bool,
    /// Do a full test of 200 runs
    #[arg(long, conflicts_with = "smoke")]
    pub full: bool,
    /// How many runs at once, each in a process of its own
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..))]
    pub jobs: u8,
    /// This process executes runs for a parent process.
    #[arg(long, hide = true)]
    pub job: bool,
    /// Also run this shell command as a client; repeatable. loadtest/README.md has its contract
    #[arg(long = "worker", value_name = "COMMAND")]
    pub workers: Vec<String>,
    /// How long faults are injected in each run; 6s with --availability. With --stalls, the length
    /// of each stall, and 35s
    #[arg(
        long,
        default_value = "12s",
        default_value_if("stalls", ArgPredicate::IsPresent, "35s"),
        default_value_if("availability", ArgPredicate::IsPresent, "6s"),
        value_parser = lockd_runtime::durations::parse
    )]
    pub duration: Duration,
    /// Kinds of faults, with commas between them [default: all]
    #[arg(long, value_enum, value_delimiter = ',', hide_possible_values = false)]
    pub faults: Vec<Kind>,
    /// How the processes are connected [default: by network namespaces, if available]
    #[arg(long, value_enum)]
    pub network: Option<Way>,
    /// The data store behind the gateway: `embedded` (its own store), or `postgres` or `mariadb`
    /// (a private server, with --network loopback)
    #[arg(long, default_value = "embedded")]
    pub upstream: UpstreamChoice,
    /// Print the planned faults without running anything
    #[arg(long)]
    pub plan: bool,
    /// Have an operator repeatedly break locks without waiting for their holders. This voids the
    /// guarantees, to test that the checks notice
    #[arg(long)]
    pub break_locks: bool,
    #[command(flatten)]
    pub fence: handovers::FenceArgs,
    #[command(flatten)]
    pub failover: failover::FailoverArgs,
    #[command(flatten)]
    pub availability: availability::AvailabilityArgs,
    #[command(flatten)]
    pub holders: holders::ScenesArgs,
    /// Write the result as JSON to this file (`-`: standard output)
    #[arg(long, value_name = "FILE")]
    pub json: Option<PathBuf>,
}

impl ChaosArgs {
    /// Draws the plans of all runs.
    ///
    /// # Errors
    /// If a `--worker` is unusable.
    pub fn plans(&self) -> Result<Vec<Plan>, String> {
        let clients = Worker::all(&self.workers)?.len() as u8;
        let kinds = match self.faults.as_slice() {
            [] => Kind::value_variants(),
            some => some,
        };
        let plan = |seed| {
            let mut plan = Plan::draw(seed, self.duration, kinds, clients);
            plan.breaks_locks = self.break_locks;
            plan
        };
        Ok(self.seeds().into_iter().map(plan).collect())
    }

    /// Returns the seeds of all runs. Without `--seed`, each call draws new ones.
    fn seeds(&self) -> Vec<u64> {
        let first = self.seed.unwrap_or_else(|| rand::random_range(0..SEEDS));
        let runs = match (self.smoke, self.full) {
            (true, _) => SMOKE_RUNS,
            (_, true) => FULL_RUNS,
            _ => self.runs,
        };
        (0..runs).map(|run| first.wrapping_add(run)).collect()
    }

    /// Returns the arguments of `loadtest` for the single run of `seed`.
    fn single_run(&self, seed: u64, way: Way) -> Vec<String> {
        let mut arguments = vec!["chaos".to_owned()];
        let mut add = |flag: &str, value: String| arguments.extend([flag.to_owned(), value]);
        add("--seed", seed.to_string());
        if self.duration != Duration::from_secs(12) {
            let duration = humantime::format_duration(self.duration);
            add("--duration", duration.to_string());
        }
        if !self.faults.is_empty() {
            let names: Vec<String> = self.faults.iter().map(|kind| kind.name()).collect();
            add("--faults", names.join(","));
        }
        if way == Way::Loopback {
            add("--network", way.name());
        }
        if self.upstream != UpstreamChoice::Embedded {
            add("--upstream", self.upstream.name().to_owned());
        }
        for command in &self.workers {
            add("--worker", command.clone());
        }
        if self.break_locks {
            arguments.push("--break-locks".to_owned());
        }
        arguments.extend(self.fence.words());
        arguments
    }

    fn says_so(&self, line: &str) {
        // Standard output must contain only the JSON.
        match self.json.as_deref() == Some(Path::new("-")) {
            true => eprintln!("{line}"),
            false => print_line(line),
        }
    }
}

/// Moves this process into a private network namespace, if the runs should use one. The process
/// must have a single thread.
///
/// # Errors
/// If namespaces were requested but are unavailable, or the options conflict.
pub fn enter(arguments: &ChaosArgs) -> Result<Way, String> {
    arguments
        .fence
        .require_sql(arguments.upstream.has_transactions())?;
    match (&arguments.upstream, arguments.network) {
        _ if arguments.plan => Ok(Way::Loopback),
        (UpstreamChoice::Embedded, wanted) => Way::enter(wanted),
        (UpstreamChoice::Postgres { .. }, _) => Err(
            "chaos cannot use an existing server: give --upstream postgres without a URL"
                .to_owned(),
        ),
        (_, Some(Way::Namespaces)) => {
            Err("this --upstream listens only on loopback: omit --network namespaces".to_owned())
        }
        _ => Way::enter(Some(Way::Loopback)),
    }
}

/// Executes all runs. `program` is this executable, which is also started for every child process.
///
/// # Errors
/// If nothing could be run, or a file not be written.
pub async fn run(arguments: &ChaosArgs, way: Way, program: &Path) -> Result<Report, String> {
    if arguments.job {
        jobs::end_with_parent();
    }
    let plans = arguments.plans()?;
    let mut report = Report::new(way, arguments.upstream.name(), &plans);
    let mut finished = 0;
    let mut add = |run: Run| {
        finished += 1;
        arguments.says_so(&format!("{finished:>4}/{}  {}", plans.len(), run.line()));
        for story in &run.judgement.stories {
            arguments.says_so(&format!("  BROKEN: {story}"));
        }
        if let Some(kept) = &run.kept {
            let again = &run.repeat;
            arguments.says_so(&format!("  history and logs: {kept}\n  again: {again}"));
        }
        report.add(run);
    };
    if arguments.jobs > 1 && plans.len() > 1 {
        let runs = plans.iter().map(|it| arguments.single_run(it.seed, way));
        let running = jobs::run_all(program, arguments.jobs, runs, |(index, run)| {
            add(run.unwrap_or_else(|why| Run::that_failed(&plans[index], why)));
        });
        running.await?;
        return Ok(report);
    }
    for plan in &plans {
        let tell = |line: &str| {
            if plans.len() == 1 {
                arguments.says_so(line);
            }
        };
        let (seed, ttl) = (plan.seed, plan.ttl.as_secs_f64());
        tell(&format!("seed {seed}: leases of {ttl} s"));
        let run = Box::pin(run_one(arguments, way, program, plan, tell)).await;
        add(run.unwrap_or_else(|why| Run::that_failed(plan, why)));
    }
    Ok(report)
}

async fn run_one(
    arguments: &ChaosArgs,
    way: Way,
    program: &Path,
    plan: &Plan,
    tell: impl Fn(&str),
) -> Result<Run, String> {
    let begun = Instant::now();
    let directory = tempfile::Builder::new().prefix("lockd-chaos-").tempdir();
    let directory = directory
        .map_err(|error| format!("cannot create a temporary directory: {error}; check TMPDIR"))?;
    let setting = Setting {
        program,
        directory: directory.path(),
        way,
        upstream: &arguments.upstream,
        fence: arguments.fence,
        workers: &Worker::all(&arguments.workers)?,
    };
    let mut stage = Stage::set(&setting, plan).await?;
    let handovers = stage.start_handovers(&setting).await?;
    let mut director = Director::new(&mut stage, plan);
    let outcomes = director.run(tell).await;
    let (mut broken, restore) = (std::mem::take(&mut director.broken), director.restore);
    drop(director);
    let served = stage.clients.finish(SERVED_WITHIN).await;
    if let Err(who) = &served {
        let seconds = SERVED_WITHIN.as_secs();
        broken.push(format!(
            "liveness: not served within {seconds} s after the faults: {who} (each client must be \
             able to lock and write again by then)"
        ));
    }
    let handovers = handovers::finish(handovers, |story| broken.push(story)).await;
    broken.extend(
        stage
            .reap_nodes()
            .into_iter()
            .filter_map(|it| it.code.err()),
    );
    stage.observe_processes();
    let (collected, starved) = (stage.clients.collect(), stage.starvation.share());
    drop(stage);
    broken.extend(collected.broken);
    let mut judgement = judge_across(&collected.accounts, restore);
    judgement.violations += broken.len() as u64;
    judgement
        .stories
        .extend(broken.into_iter().map(|what| Violation {
            what,
            history: Vec::new(),
        }));
    let kept = (judgement.violations > 0).then(|| directory.keep().display().to_string());
    Ok(Run {
        seed: plan.seed,
        took_s: begun.elapsed().as_secs_f64(),
        ttl_s: plan.ttl.as_secs_f64(),
        faults: outcomes,
        served_after_s: served.ok().map(|served| served.as_secs_f64()),
        starved,
        judgement,
        handovers,
        workers: collected.work,
        kept,
        repeat: shell_command(arguments.single_run(plan.seed, way)),
        failed: None,
    })
}

/// Returns the shell command that runs `loadtest` with these arguments.
fn shell_command(arguments: Vec<String>) -> String {
    let words = shlex::try_join(arguments.iter().map(String::as_str));
    format!(
        "loadtest {}",
        words.expect("no argument of a process contains NUL")
    )
}

fn reason(error: impl std::fmt::Display) -> String {
    error.to_string()
}
