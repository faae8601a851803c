//! Lets the drill run a line with `lockd once` unchanged.
//!
//! That command has a long lease, and skips a tick that is served. So the drill has its session
//! expired, and deletes its record as the operator of the cell of `gateway dev`. The command itself
//! has no mode for the drill, which could repeat a run in another cell. Without a record,
//! it runs at once under any schedule, and does not wait because its last run has failed.

use std::ffi::OsString;
use std::fs::canonicalize;
use std::path::PathBuf;

use lockd_client::Client;
use lockd_protocol::client::runs::{Job, Run, RunResult};
use lockd_protocol::types::Token;

use super::{CLIENT_CONFIG, DESCRIPTION, cannot_start, report};
use crate::cli::Failure;
use crate::cli::dev::failed;

/// The scheduled jobs in the cell of `gateway dev`.
pub(super) struct Scheduled {
    pub(super) cell: Client,
    /// The operator's configuration.
    pub(super) operator: PathBuf,
}

impl Scheduled {
    /// Frees the lock if a run holds it. The caller has paused or ended that run's processes.
    pub(super) async fn end_lease(&self, lock: &str) -> Result<(), Failure> {
        let jobs = self.jobs(lock).await?;
        let job = jobs.iter().find(|job| job.name.as_str() == lock);
        // A command that was killed after recording its end has not released the lock either.
        let Some(run) = job.and_then(|job| job.runs.first()) else {
            return Ok(());
        };
        let detail = self.cell.who(lock).await.map_err(failed)?;
        let mut holders = detail.into_iter().flat_map(|detail| detail.holders);
        let Some(holder) = holders.find(|holder| holder.token == run.token) else {
            return Ok(());
        };
        report("ending the lease of `lockd once` early");
        let expired = self.cell.expire_abandoned(holder.session).await;
        expired.map_err(|error| failed(format!("cannot end the lease of {lock}: {error}")))
    }

    /// Deletes the records of all jobs that are not running. The command may have steps under other
    /// names than the drilled lock's, and a skipped step would hide its writes.
    pub(super) async fn forget_ticks(&self) -> Result<(), Failure> {
        let mut jobs = self.jobs("").await?;
        jobs.retain(|job| running(job).is_none());
        if jobs.is_empty() {
            return Ok(());
        }
        let operator = self.connect().await?;
        for Job { name, .. } in &jobs {
            let forgotten = operator.forget_job(name).await;
            forgotten.map_err(|it| failed(format!("cannot forget the runs of {name}: {it}")))?;
        }
        operator.close().await;
        Ok(())
    }

    /// Returns the tokens of the runs in progress, under any name.
    pub(super) async fn runs(&self) -> Result<Vec<Token>, Failure> {
        let jobs = self.jobs("").await?;
        Ok(jobs.iter().filter_map(running).map(|it| it.token).collect())
    }

    /// Returns the tokens of the runs that have ended badly, under any name.
    pub(super) async fn bad_runs(&self) -> Result<Vec<Token>, Failure> {
        let jobs = self.jobs("").await?;
        let latest = jobs.iter().filter_map(|job| job.runs.first());
        Ok(latest
            .filter(|it| it.result.is_bad())
            .map(|it| it.token)
            .collect())
    }

    async fn jobs(&self, prefix: &str) -> Result<Vec<Job>, Failure> {
        self.cell.jobs(prefix).await.map_err(failed)
    }

    async fn connect(&self) -> Result<Client, Failure> {
        let config = self.operator.clone();
        let builder = Client::builder().config_file(config).map_err(failed)?;
        let connecting = Box::pin(builder.description(DESCRIPTION).connect());
        connecting.await.map_err(failed)
    }
}

/// Refuses a `lockd once` whose `--config` bypasses the cell of `gateway dev`. Its run would take a
/// real tick.
pub(super) fn check_cell(command: &[OsString]) -> Result<(), Failure> {
    let line = command.join(" ".as_ref());
    let line = line.to_string_lossy();
    for rest in line.split("lockd once ").skip(1) {
        let words = rest
            .split([' ', '=', '"', '\''])
            .filter(|it| !it.is_empty());
        let flags = words.take_while(|word| *word != "--");
        let file = flags.skip_while(|word| *word != "--config").nth(1);
        if file.is_some_and(|file| canonicalize(file).ok() != canonicalize(CLIENT_CONFIG).ok()) {
            return Err(cannot_start(
                "leave --config out of `lockd once`: the drill uses the cell of `gateway dev`, and \
                 a run in another cell would take the real job's tick",
            ));
        }
    }
    Ok(())
}

fn running(job: &Job) -> Option<&Run> {
    let latest = job.runs.first();
    latest.filter(|run| run.result == RunResult::Running)
}
