//! Reads and extends the fence's list of cells, over a connection that no admission uses.

use gateway_core::net::upstream::InstallError;
use lockd_protocol::types::CellId;

use super::install::administrator;
use super::sql::BEGIN;
use crate::config::PostgresConfig;
use crate::fence::admin::{get, server_error};

/// Reads the list from the catalog, which needs no right: see `cells.sql`.
const LISTED: &str = "
    select unnest(string_to_array(obj_description(p.oid, 'pg_proc'), ' ')) from pg_proc p
     where p.pronamespace = to_regnamespace('fence') and p.proname = 'rows_list_cell' order by 1";

/// Returns the listed cells, and then adds those of `own` that are missing.
pub(crate) async fn exchange(
    config: &PostgresConfig,
    admin_url: Option<&str>,
    own: &[CellId],
) -> Result<Vec<CellId>, InstallError> {
    let client = administrator(config, admin_url).await?;
    let rows = client.query(LISTED, &[]).await;
    let mut listed = Vec::new();
    for row in &rows.map_err(|error| server_error(&error))? {
        listed.extend(get::<&str>(row, 0)?.parse::<CellId>());
    }
    for cell in own.iter().filter(|cell| !listed.contains(cell)) {
        // One message, so that a paused gateway holds no lock; nor does a missing standby.
        let record = format!(
            "{BEGIN}; set local synchronous_commit = local; \
             select fence.rows_list_cell('{cell}', true); commit"
        );
        let recorded = client.batch_execute(&record).await;
        recorded.map_err(|error| server_error(&error))?;
    }
    Ok(listed)
}
