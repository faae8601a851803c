//! The console's view of scheduled jobs.

use std::time::SystemTime;

use lockd_protocol::client::runs::Timestamp;
use serde_json::{Value, json};

use crate::cli::config::ConfigArgs;
use crate::cli::exit::Failure;
use crate::cli::runs;
use crate::cli::runs::health::{self, Health};
use crate::limits::CONSOLE_ITEMS_MAX;

/// Lists the first jobs. All are read and judged, so that no healthy job displaces a troubled one.
pub(super) async fn list(config: ConfigArgs, prefix: String) -> Result<Value, Failure> {
    let client = config.observer().await?;
    // Taken first, so that a run which ends during a slow reading does not look overlong.
    let now = Timestamp::from(SystemTime::now());
    let jobs = client.jobs(&prefix).await?;
    let mut jobs = health::troubled_first(jobs, now);
    let (total, troubled) = (jobs.len(), jobs.partition_point(Health::is_in_trouble));
    jobs.truncate(CONSOLE_ITEMS_MAX as usize);
    Ok(json!({
        "jobs": jobs.iter().map(runs::json::job).collect::<Value>(),
        "total": total,
        "troubled": troubled,
        "legend": health::legend_of_runs(&jobs),
        "now": now.0,
    }))
}
