//! A SQL fence's list of the cells that have used it, and the note about another cell.
//!
//! The list never decides an admission: a lost cell's successor has a new id, and cells with
//! different lock names can share a server. So a failure to read or write it changes nothing.

use std::sync::Arc;
use std::time::Duration;

use lockd_protocol::types::CellId;
use tokio::sync::Mutex;

use crate::config::{Config, LockService, Upstream};
use crate::limits::RECHECK_TIMEOUT;
use crate::lock_service::tickets::verifiers;
use crate::net::tasks;
use crate::net::upstream::{CallError, InstallError};
use crate::telemetry::findings::Finding;
use crate::telemetry::health::FenceHealth;

/// The shortest pause between two recordings. They repeat because one may fail, the fence may be
/// installed again, and another cell may appear.
const RECORD_PAUSE: Duration = Duration::from_secs(60);

/// Returns a note if the fence lists another cell. Without the cell's file, which `install` does
/// not need, there is nothing to compare.
pub async fn finding(config: &Config, admin_url: Option<&str>) -> Option<Finding> {
    let own = own_cells(&config.locks)?;
    let listed = exchange(&config.upstream, admin_url, &[]).await.ok()?;
    note(&config.upstream, &own, &listed)
}

/// Records a serving gateway's cells, and logs the others.
pub(super) struct Recorder {
    /// The gateway's cells, or `None` if it ignores the list.
    own: Option<Vec<CellId>>,
    /// The note of the last exchange with the server. Each exchange holds this lock.
    logged: Mutex<Option<Finding>>,
}

impl Recorder {
    pub(super) fn new(config: &Config) -> Arc<Recorder> {
        Arc::new(Recorder {
            own: own_cells(&config.locks).filter(|_| config.records_cells),
            logged: Mutex::default(),
        })
    }

    /// Logs other cells, and records nothing.
    pub(super) async fn look(&self, upstream: &Upstream) {
        self.update(upstream, &[]).await;
    }

    /// Records the gateway's cells after admissions, until the future is dropped.
    pub(super) async fn run(self: Arc<Recorder>, upstream: Upstream, health: Arc<FenceHealth>) {
        loop {
            health.admitted.notified().await;
            let (recorder, upstream) = (Arc::clone(&self), upstream.clone());
            // A task of its own outlasts a reload, and the start of a shutdown.
            tasks::spawn(async move {
                let own = recorder.own.as_deref().unwrap_or_default();
                recorder.update(&upstream, own).await;
            });
            tokio::time::sleep(RECORD_PAUSE).await;
        }
    }

    /// Waits for a recording in flight, because a gateway may stop right after its only job.
    pub(super) async fn finish(&self) {
        drop(self.logged.lock().await);
    }

    async fn update(&self, upstream: &Upstream, added: &[CellId]) {
        let Some(own) = &self.own else { return };
        let mut logged = self.logged.lock().await;
        match exchange(upstream, None, added).await {
            Ok(listed) => {
                let found = note(upstream, own, &listed);
                if let Some(note) = found.as_ref().filter(|_| found != *logged) {
                    tracing::warn!(remedy = note.remedy, "{}", note.what);
                }
                *logged = found;
            }
            Err(error) => tracing::debug!(
                %error,
                "cannot use the fence's list of cells; the gateway tries again after a later \
                 admission"
            ),
        }
    }
}

/// Returns the configured cells, including those of `[[prefix]]` tables.
fn own_cells(service: &LockService) -> Option<Vec<CellId>> {
    match service {
        LockService::Lockd(file) => Some(verifiers(file).ok()?.map().cells_under("")),
        LockService::Etcd(_) | LockService::Zookeeper(_) => Some(Vec::new()),
    }
}

/// Returns the listed cells, and then lists `added` too.
async fn exchange(
    upstream: &Upstream,
    admin_url: Option<&str>,
    added: &[CellId],
) -> Result<Vec<CellId>, InstallError> {
    let Some(list) = upstream.cell_list() else {
        return Ok(Vec::new());
    };
    let exchanging = list.exchange(admin_url, added);
    let listed = tokio::time::timeout(RECHECK_TIMEOUT, exchanging).await;
    listed.map_err(|_| CallError::Timeout)?
}

fn note(upstream: &Upstream, own: &[CellId], listed: &[CellId]) -> Option<Finding> {
    let others = listed.iter().filter(|cell| !own.contains(cell));
    let others = Vec::from_iter(others.map(CellId::to_string));
    if others.is_empty() {
        return None;
    }
    let what = format!(
        "another cell has used this fence: {}. If two cells grant a lock of the same name, the one \
         with higher tokens ends the other's holders, and shuts them out for good",
        others.join(", ")
    );
    let list = upstream.cell_list()?;
    let advice = "check that the configuration names the right database and cell; if holders are \
                  already shut out, see docs/troubleshooting.md\n\
                  to forget a retired cell, run this as the fence's administrator:";
    let mut remedy = vec![advice.to_owned()];
    remedy.extend(others.iter().map(|cell| list.removal(cell)));
    Some(Finding::note(what, Some(remedy.join("\n"))))
}
