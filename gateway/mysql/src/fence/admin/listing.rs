//! Reads the fence's descriptions of marks and of ended holders, for operators.

use std::sync::Arc;

use gateway_core::net::upstream::CallError;
use gateway_core::telemetry::{Mark, Selection, Telemetry};
use mysql_async::Row;

use super::Admin;
use super::links::Links;
use crate::config::MysqlConfig;
use crate::wire::connection::field;

impl Admin {
    /// Creates a pool that only lists marks, and so also works on a read-only server.
    pub(crate) fn for_reading(config: &MysqlConfig, telemetry: Arc<Telemetry>) -> Admin {
        Admin {
            links: Arc::new(Links::for_reading(config)),
            sweeps: Links::for_reading(config),
            ..Admin::new(config, telemetry)
        }
    }

    /// Returns the marks, ordered by lock.
    ///
    /// # Errors
    /// [`CallError`] if the server cannot be asked.
    pub async fn marks(&self, most: i32) -> Result<Vec<Mark>, CallError> {
        let rows = self.call(0, "call fence.marks(?)", (most,)).await?;
        rows.iter().map(mark).collect()
    }

    /// Returns the selected marks, in any order.
    pub(crate) async fn select(&self, selection: &Selection) -> Result<Vec<Mark>, CallError> {
        let rows = match selection {
            Selection::Named(locks) => {
                let names = locks.iter().map(|lock| lock.as_str().as_bytes());
                let names = names.map(|name| data_encoding::HEXLOWER.encode(name));
                let list = serde_json::Value::from_iter(names).to_string();
                self.call(0, "call fence.marks_of(?)", (list,)).await?
            }
            // This call reads all marks, so no session may wait behind it.
            Selection::Newest(most) => {
                self.sweep_step("call fence.newest_marks(?)", (*most,))
                    .await?
            }
        };
        rows.iter().map(mark).collect()
    }
}

/// Records the holders that a procedure has killed.
pub(super) fn report_ended(telemetry: &Arc<Telemetry>, rows: &[Row], column: usize) {
    let report = rows
        .first()
        .map(|row| field::<Option<Vec<u8>>>(row, column));
    if let Some(Ok(Some(report))) = report {
        telemetry.ended_by_fence(&String::from_utf8_lossy(&report));
    }
}

fn mark(row: &Row) -> Result<Mark, CallError> {
    Ok(Mark {
        lock: field(row, 0)?,
        token: field(row, 1)?,
        drained: field(row, 2)?,
        sessions: field(row, 3)?,
        stale_sessions: field(row, 4)?,
    })
}
