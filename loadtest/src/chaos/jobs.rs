//! Executes several runs at once. Each one is a child process that executes a single run in
//! namespaces of its own and prints its report.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use rustix::process::Signal;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::process::Command;
use tokio::task::JoinSet;

use super::reason;

/// Time between the starts of the first parallel runs. Starting is the busiest part of a run.
const JOBS_APART: Duration = Duration::from_secs(2);

/// The part of a child's report that the parent merges.
#[derive(Deserialize)]
struct Single<R> {
    runs: [R; 1],
}

/// Starts `program` with the arguments of each run, up to `jobs` at once. Passes each run's index
/// and result to `add`.
pub(super) async fn run_all<R: DeserializeOwned + 'static>(
    program: &Path,
    jobs: u8,
    runs: impl Iterator<Item = Vec<String>>,
    mut add: impl FnMut((usize, Result<R, String>)),
) -> Result<(), String> {
    let mut running = JoinSet::new();
    for (index, arguments) in runs.enumerate() {
        if running.len() == usize::from(jobs) {
            if let Some(run) = running.join_next().await {
                add(run.map_err(reason)?);
            }
        } else if !running.is_empty() {
            tokio::time::sleep(JOBS_APART).await;
        }
        let program = program.to_owned();
        running.spawn_local(async move { (index, run_in_child(&program, &arguments).await) });
    }
    while let Some(run) = running.join_next().await {
        add(run.map_err(reason)?);
    }
    Ok(())
}

/// Starts `program` with the `arguments` of a single run, and returns the run's result.
///
/// # Errors
/// If the child prints no report.
async fn run_in_child<R: DeserializeOwned>(
    program: &Path,
    arguments: &[String],
) -> Result<R, String> {
    let mut command = Command::new(program);
    command.args(arguments).args(["--job", "--json", "-"]);
    let output = command.stdin(Stdio::null()).output().await;
    let output = output.map_err(|error| format!("cannot start the run's process: {error}"))?;
    match serde_json::from_slice(&output.stdout) {
        Ok(Single { runs: [run] }) => Ok(run),
        Err(_) => {
            let (status, log) = (output.status, String::from_utf8_lossy(&output.stderr));
            Err(format!(
                "the run's process exited without a report ({status}):\n{log}"
            ))
        }
    }
}

/// Has the kernel interrupt this child when its parent exits. SIGKILL would leave the run's
/// directory and frozen processes behind.
pub(super) fn end_with_parent() {
    // If the parent-death signal cannot be set, this child still exits when its run ends.
    let _ = rustix::process::set_parent_process_death_signal(Some(Signal::TERM));
}
