//! Reads and extends the fence's list of cells, over a connection that no admission uses.

use gateway_core::net::upstream::InstallError;
use lockd_protocol::types::CellId;

use super::administrator::Administrator;
use crate::config::MysqlConfig;

/// Returns the listed cells, and then adds those of `own` that are missing.
pub(crate) async fn exchange(
    config: &MysqlConfig,
    admin_url: Option<&str>,
    own: &[CellId],
) -> Result<Vec<CellId>, InstallError> {
    let config = Administrator::locate(config, admin_url).await?;
    let mut admin = Administrator::connect(&config, admin_url).await?;
    let ids: Vec<String> = admin.rows("call fence.look_at_cells()", ()).await?;
    let listed = Vec::from_iter(ids.iter().filter_map(|id| id.parse::<CellId>().ok()));
    for cell in own.iter().filter(|cell| !listed.contains(cell)) {
        let record = "call fence.record_cell(?)";
        admin.rows::<i64>(record, (cell.to_string(),)).await?;
    }
    admin.disconnect().await;
    Ok(listed)
}
