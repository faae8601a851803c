//! `loadtest chaos --holders`: checks that holders keep their locks, and can acquire others, under
//! faults that outlast a lease but leave a route to the cell.
//!
//! - `plan`: draws a run's scenes from its seed. Pure.
//! - `scene`: injects the faults of one scene, and verifies that they were in effect.
//! - `rollout`: the scene in which all nodes restart with new addresses.
//! - `cell`: a scene's cell, and the faults of its leader; `zone`: the names of its nodes.
//! - `machines`: the holders' processes; `worker`: the process with the Rust holders.
//! - `report`: the results.

mod cell;
mod machines;
mod plan;
pub mod report;
mod rollout;
mod scene;
pub mod worker;
mod zone;

use std::path::Path;
use std::time::{Duration, Instant};

use lockd_harness::names::Named as _;

use super::clients::Worker;
use super::network::links::Host;
use super::{ChaosArgs, jobs, name_server, network, shell_command};
use plan::{Kind, Scene};
use report::{Report, Run};
use scene::Stage;

/// The default TTL of all clients.
const TTL: Duration = lockd::limits::LOCK_TTL;

/// How often a scene is tried if its faults miss, as when a busy machine causes an election.
const TRIES: usize = 3;

/// The nice value of a run's processes. They mostly sleep, but must reconnect within seconds even
/// beside compilers and other tests.
const NICENESS: i32 = -15;

/// Options of `loadtest chaos --holders`.
#[derive(Clone, Debug, clap::Args)]
pub struct ScenesArgs {
    /// Instead of the usual run, check that holders keep their locks under faults that leave them
    /// a route to the cell, in these scenes (comma-separated) [default: all but rollout and calm]
    #[arg(
        long = "holders",
        value_name = "SCENES",
        value_enum,
        value_delimiter = ',',
        num_args = 0..=1,
        conflicts_with_all = [
            "availability", "databases", "duration", "faults", "network", "upstream",
            "break_locks", "no_rules",
        ]
    )]
    pub scenes: Option<Vec<Kind>>,
}

impl ScenesArgs {
    fn kinds(&self) -> &[Kind] {
        match self.scenes.as_deref() {
            None | Some([]) => &Kind::FAULTY,
            Some(some) => some,
        }
    }
}

/// Returns the scenes of all runs as text.
#[must_use]
pub fn describe(arguments: &ChaosArgs) -> Vec<String> {
    let lines = |seed| {
        let scenes = plan::draw(seed, arguments.holders.kinds()).into_iter();
        scenes.map(move |scene| format!("seed {seed}, {scene}"))
    };
    arguments.seeds().into_iter().flat_map(lines).collect()
}

/// Gives the process of one run a private network and resolver. It must have a single thread.
///
/// # Errors
/// If the system allows no namespaces or no tunnels.
pub fn enter() -> Result<(), String> {
    // Without the right to raise its priority, the run still works on a quiet machine.
    let _ = rustix::process::setpriority_process(None, NICENESS);
    let resolv = format!("nameserver {}\n", network::address(Host::Stage));
    network::leave_the_machine()
        .and_then(|()| name_server::configure_resolver(&resolv))
        .map_err(|error| {
            format!(
                "cannot create a private network ({error}): run this as root, or allow user \
                 namespaces and access to /dev/net/tun"
            )
        })
}

/// Executes all runs, each in a child process that has called [`enter`]. Needs a `LocalSet`.
///
/// # Errors
/// If a `--worker` is unusable, or no temporary directory can be created.
pub async fn run(arguments: &ChaosArgs, program: &Path) -> Result<Report, String> {
    let (workers, seeds) = (Worker::external(&arguments.workers)?, arguments.seeds());
    let mut runs = Vec::new();
    if arguments.job {
        jobs::end_with_parent();
        for seed in seeds {
            runs.push(run_one(arguments, program, &workers, seed).await?);
        }
        return Ok(Report { runs });
    }
    let all = seeds.iter().map(|seed| words(arguments, *seed));
    let running = jobs::run_all(program, arguments.jobs, all, |(index, run)| {
        let run = run.unwrap_or_else(|why| Run {
            seed: seeds[index],
            failed: Some(why),
            ..Run::default()
        });
        arguments.says_so(&format!("{:>4}/{}  {run}", runs.len() + 1, seeds.len()));
        runs.push(run);
    });
    running.await?;
    Ok(Report { runs })
}

async fn run_one(
    arguments: &ChaosArgs,
    program: &Path,
    workers: &[Worker],
    seed: u64,
) -> Result<Run, String> {
    let begun = Instant::now();
    let directory = tempfile::Builder::new().prefix("lockd-chaos-").tempdir();
    let directory = directory
        .map_err(|error| format!("cannot create a temporary directory: {error}; check TMPDIR"))?;
    let mut run = Run {
        seed,
        repeat: shell_command(words(arguments, seed)),
        ..Run::default()
    };
    let playing = async {
        let mut stage = Stage::start(seed, program, directory.path(), workers).await?;
        for scene in plan::draw(seed, arguments.holders.kinds()) {
            let played = play(&mut stage, &scene, &mut run).await;
            played.map_err(|why| format!("{}: {why}", scene.kind.name()))?;
        }
        Ok::<(), String>(())
    };
    let played = Box::pin(playing).await;
    run.failed = played.err();
    run.took_s = begun.elapsed().as_secs_f64();
    if run.violations() > 0 || run.failed.is_some() {
        run.kept = Some(directory.keep().display().to_string());
    }
    Ok(run)
}

/// Plays a scene until its faults were in effect or a holder suffered, and records every try.
async fn play(stage: &mut Stage, scene: &Scene, run: &mut Run) -> Result<(), String> {
    for _ in 0..TRIES {
        let mut outcome = report::Outcome {
            scene: scene.kind.name(),
            ..Default::default()
        };
        let played = Box::pin(stage.play(scene, &mut outcome)).await;
        let is_conclusive = outcome.missed.is_empty() || !outcome.violations.is_empty();
        run.scenes.push(outcome);
        if played.is_err() || is_conclusive {
            return played;
        }
    }
    Err(format!("a fault was not in effect in any of {TRIES} tries"))
}

/// Returns the arguments of `loadtest` for the single run of `seed`.
fn words(arguments: &ChaosArgs, seed: u64) -> Vec<String> {
    let kinds = Vec::from_iter(arguments.holders.kinds().iter().map(Kind::name));
    let mut words = vec!["chaos".to_owned()];
    let mut add = |flag: &str, value: String| words.extend([flag.to_owned(), value]);
    add("--holders", kinds.join(","));
    add("--seed", seed.to_string());
    for command in &arguments.workers {
        add("--worker", command.clone());
    }
    words
}
