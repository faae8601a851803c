//! Executes several runs at once. Each one is a child process that executes a single run in
//! namespaces of its own and prints its report.

use std::path::Path;
use std::process::Stdio;

use rustix::process::Signal;
use serde::Deserialize;
use tokio::process::Command;

use super::report::Run;

/// The part of a child's report that the parent merges.
#[derive(Deserialize)]
struct Single {
    runs: [Run; 1],
}

/// Starts `program` with the `arguments` of a single run, and returns the run's result.
///
/// # Errors
/// If the child prints no report.
pub(super) async fn run_in_child(program: &Path, arguments: &[String]) -> Result<Run, String> {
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
