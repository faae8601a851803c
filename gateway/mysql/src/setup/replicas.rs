//! Warns of the readers of the binary log, and stops a first installation for them. The fence's DDL
//! stops some of them, and the server does not show their settings.

use gateway_core::net::upstream::InstallError;
use gateway_core::telemetry::findings::Finding;

use super::administrator::Administrator;
use super::script::literal;
use crate::config::MysqlConfig;

/// The account of the gateway of `gateway dev`.
pub const TRIAL_ACCOUNT: &str = "fence_dev";

/// The condition that a reader of the binary log is connected. `SHOW REPLICAS` would need a further
/// right.
const HAS_READER: &str =
    "exists (select 1 from information_schema.processlist pr where pr.command like 'Binlog Dump%')";

/// The condition that a replica has connected since the server's start.
const HAD_READER: &str = "exists (select 1 from \
    /*M! information_schema.global_status g \
      where g.variable_name = 'SLAVE_CONNECTIONS' and g.variable_value <> '0' */ \
    /*!80000 performance_schema.events_statements_summary_global_by_event_name e \
      where e.event_name in ('statement/com/Register Replica', 'statement/com/Register Slave') \
        and e.count_star > 0 */)";

const HAS_FENCE: &str = "exists (select 1 from information_schema.tables t \
    where t.table_schema = 'fence' and t.table_name = 'floor')";

const EFFECT: &str = "the server has replicas, or other readers of its binary log. The \
    installation stops each replica that filters out the schema fence with \
    replicate-wild-do-table, replicate-wild-ignore-table or replicate-ignore-db. It can also stop \
    an older Debezium, such as 3.0, which cannot parse the fence's routines";

const REMEDY: &str = "on such a replica, run this beforehand, or to resume it:\n\
    set sql_log_bin = 0; create database if not exists fence; start replica;\n\
    a replica that may be promoted must instead replicate the schema fence and the accounts: see \
    docs/gateway/mariadb.md\n\
    upgrade such a Debezium, or set schema.history.internal.skip.unparseable.ddl=true";

const CONFIRMATION: &str = "then repeat this command with --replicas-prepared, or set \
    gateway.replicasPrepared=true in the Helm chart";

/// Returns a note if the server may have readers of its binary log.
///
/// # Errors
/// [`InstallError`] if the login fails. Unless the readers are prepared, also in place of the note
/// for a first installation.
pub async fn before_install(
    config: &MysqlConfig,
    admin_url: Option<&str>,
    are_prepared: bool,
) -> Result<Vec<Finding>, InstallError> {
    let primary = Box::pin(Administrator::locate(config, admin_url)).await?;
    let mut admin = Box::pin(Administrator::connect(&primary, admin_url)).await?;
    let mut holds = async |condition: &str| {
        let rows = admin.rows::<bool>(&format!("select {condition}"), ()).await;
        rows.ok()?.pop()
    };
    // An administrator may lack the rights for the history and for the accounts.
    let has_readers = holds(HAS_READER).await != Some(false)
        || holds(HAD_READER).await == Some(true)
        || config.endpoints().len() > 1;
    let is_first = holds(HAS_FENCE).await != Some(true) || holds(&is_trial()).await == Some(true);
    admin.disconnect().await;
    if has_readers && is_first && !are_prepared {
        let effect = (EFFECT.to_owned(), format!("{REMEDY}\n{CONFIRMATION}"));
        return Err(InstallError::unprepared([effect]));
    }
    let note = || Finding::note(EFFECT, Some(REMEDY.to_owned()));
    Ok(Vec::from_iter(has_readers.then(note)))
}

/// Returns the statements with which a printed script stops as [`before_install`] does. MySQL has
/// no `SIGNAL` outside a routine, so there the message is the name of a missing column.
pub fn refusal() -> String {
    let message = "prepare the replicas as in docs/gateway/mariadb.md, and add --replicas-prepared";
    let signal = literal(&format!(
        "signal sqlstate '45000' set message_text = '{message}'"
    ));
    let stop = format!("/*M! {signal} */ /*!80000 'do `{message}`' */");
    let condition = format!(
        "({HAS_READER} or {HAD_READER}) and (not {HAS_FENCE} or {})",
        is_trial()
    );
    format!(
        "set @fence_step = if({condition}, {stop}, 'do 0');\n\
         prepare fence_step from @fence_step;\nexecute fence_step;\n"
    )
}

/// Returns the condition that the fence serves only `gateway dev`. The server also lists the
/// creator of a routine, with the right to alter it.
fn is_trial() -> String {
    format!(
        "(select coalesce(min(p.user = '{TRIAL_ACCOUNT}'), false) from mysql.procs_priv p \
         where p.db = 'fence' and p.routine_name = 'admit' and p.proc_priv not like '%Alter%')"
    )
}
