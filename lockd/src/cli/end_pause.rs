//! `lockd end-pause`: lets a restored cell grant locks before its pause is over. For operators.

use std::process::ExitCode;
use std::time::Duration;

use lockd_client::{Client, ErrorKind};
use tokio::time::{sleep, timeout};

use super::config::ConfigArgs;
use super::exit::{self, Failure};
use super::{output, run_async};

/// How long the cell may take to decide the end of its pause after a restore.
const PATIENCE: Duration = Duration::from_secs(30);

/// The interval at which the request to end the pause is repeated, because a change of leader may
/// lose it.
const RETRY: Duration = Duration::from_millis(500);

/// Ends the pause after a restore early; only with an operator's identity
///
/// A restored cell grants no locks until the old leases have ended. Use this command only when no
/// client of the lost cell can still rely on a lock. The leader writes the request to its audit
/// log. Locks in the backup stay with their old holders, shown as `lost: NAME`, until these expire,
/// or until `lockd break`.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// The reason for ending the pause, for the audit log
    #[arg(long, value_name = "TEXT")]
    reason: String,
    #[command(flatten)]
    config: ConfigArgs,
}

pub(super) fn run(args: &Args) -> Result<ExitCode, Failure> {
    let skipped = run_async(async {
        let client = args.config.client()?.description("lockd end-pause");
        let client = client.without_session().connect().await?;
        let ended = timeout(PATIENCE, end(&client, &args.reason)).await;
        client.close().await;
        ended.unwrap_or_else(|_| {
            let message = "the cell has not confirmed the end of the pause: repeat the command";
            Err(Failure::new(exit::UNREACHABLE, message))
        })
    })?;
    output::print(&match skipped {
        Some(left) => format!("the pause has ended {} early\n", in_seconds(left)),
        None => "the cell is not paused\n".to_owned(),
    })?;
    Ok(ExitCode::SUCCESS)
}

/// Repeats the request to end a restored cell's pause until the pause is over. Returns the time
/// that was left at the first request.
async fn end(client: &Client, reason: &str) -> Result<Option<Duration>, Failure> {
    let mut skipped = None;
    loop {
        match client.end_pause(reason).await {
            Ok(None) => return Ok(skipped),
            Ok(left) => skipped = skipped.or(left),
            Err(error) if error.kind() == ErrorKind::Definite => return Err(error.into()),
            Err(_) => {}
        }
        sleep(RETRY).await;
    }
}

/// Formats a time in whole seconds, rounded up.
pub(super) fn in_seconds(time: Duration) -> humantime::FormattedDuration {
    let seconds = time.as_secs() + u64::from(time.subsec_nanos() > 0);
    humantime::format_duration(Duration::from_secs(seconds))
}
