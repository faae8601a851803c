//! `gateway uninstall`: removes the fence from a server. Writes can pass without a ticket as soon
//! as the first trigger is dropped.

use gateway_core::config::machine_role;
use gateway_core::net::upstream::InstallError;
use gateway_core::rules::TableRule;
use gateway_core::telemetry::findings::Finding;

use super::administrator::Administrator;
use super::guard::{EVENTS, drop_guard, drop_trigger};
use super::script::{identifier, literal, refuse_pattern};
use crate::config::MysqlConfig;

/// Lists all triggers of the fence, including those on tables that no guard rule names any more.
const TRIGGERS: &str = "select trigger_schema, trigger_name from information_schema.triggers
    where definer = 'fence_owner@localhost'";

/// Counts the privileges of the gateway's account that did not come from `install`.
const OTHER_RIGHTS: &str = "select count(*) from (
      select grantee, privilege_type, '' as table_schema from information_schema.user_privileges
       where privilege_type not in ('USAGE', 'XA_RECOVER_ADMIN')
      union all
      select grantee, privilege_type, table_schema from information_schema.schema_privileges
      union all
      select grantee, privilege_type, table_schema from information_schema.table_privileges
    ) given where table_schema <> 'fence' and grantee = ";

/// Returns a row if the installed fence can bind connections.
const CAN_BIND: &str = "select 1 from information_schema.routines
    where routine_schema = 'fence' and routine_name = 'end_all_bound'";

/// Lists the account and host of each connected gateway: all accounts that may admit tickets.
const GATEWAYS: &str = "select distinct concat(p.user, ' at ', substring_index(p.host, ':', 1))
    from information_schema.processlist p
    where p.id <> connection_id() and cast(p.user as binary) in (
      select cast(g.user as binary) from mysql.procs_priv g
       where g.db = 'fence' and g.routine_name = 'admit' and g.proc_priv not like '%Alter%')
    order by 1";

/// Returns the statements that remove the fence, for the server's command-line client.
#[must_use]
pub fn sql(config: &MysqlConfig) -> String {
    let mut sql = String::new();
    if config.guards.iter().any(TableRule::has_schema_pattern) {
        return refuse_pattern("uninstall") + ";\n";
    }
    for rule in &config.guards {
        for event in EVENTS {
            sql += &drop_guard(&rule.schema, &rule.table, event);
            sql += ";\n";
        }
    }
    for statement in [DROP_SCHEMA, DROP_OWNER, &drop_gateway(&config.user)] {
        sql += statement;
        sql += ";\n";
    }
    if machine_role::matches(&config.user) {
        sql += &format!(
            "select concat('drop user ', u.user, ';') as `for the other machines, also run` \
             from {};\n",
            machine_accounts()
        );
    }
    sql
}

/// Returns the table and the condition that select the accounts of `gateway setup`.
fn machine_accounts() -> String {
    let pattern = machine_role::PATTERN;
    format!("mysql.user u where u.host = '%' and u.user regexp '{pattern}'")
}

const TRY_RIGHTS: &str = "drop table if exists fence.no_such_table";
const DROP_SCHEMA: &str = "drop database if exists fence";
const DROP_OWNER: &str = "drop user if exists fence_owner@localhost, fence_owner@'127.0.0.1'";

fn drop_gateway(user: &str) -> String {
    format!("drop user if exists {}@'%'", identifier(user))
}

/// Removes the fence, as the administrator of `admin_url`. Returns notes on anything that stays.
///
/// # Errors
/// [`InstallError`]; the call may be repeated.
pub async fn uninstall(
    config: &MysqlConfig,
    admin_url: Option<&str>,
) -> Result<Vec<Finding>, InstallError> {
    let config = &Administrator::locate(config, admin_url).await?;
    let mut admin = Administrator::connect(config, admin_url).await?;
    admin.take_turn().await?;
    admin.require_own_schema().await?;
    // An application's account may be able to drop its tables' triggers, and nothing else.
    admin.change("the schema fence", TRY_RIGHTS).await?;
    let triggers: Vec<(String, String)> = admin.rows(TRIGGERS, ()).await?;
    for (schema, name) in triggers {
        let table = format!("the table of the trigger {schema}.{name}");
        admin.change(&table, &drop_trigger(&schema, &name)).await?;
    }
    let mut left = Vec::from_iter(end_holders(&mut admin).await?);
    admin.change("the schema fence", DROP_SCHEMA).await?;
    admin.change("the fence's owner", DROP_OWNER).await?;
    let others = format!("select u.user from {} and u.user <> ?", machine_accounts());
    let others: Vec<String> = match admin.rows(&others, (&config.user,)).await {
        // Removing a fence of `gateway install` needs no right to list the accounts.
        Err(InstallError::Denied { .. }) if !machine_role::matches(&config.user) => Vec::new(),
        others => others?,
    };
    for user in others.iter().chain([&config.user]) {
        left.extend(remove_account(&mut admin, user).await?);
    }
    admin.disconnect().await;
    Ok(left)
}

/// Drops a gateway's account, or returns a note if it has further rights.
async fn remove_account(
    admin: &mut Administrator,
    user: &str,
) -> Result<Option<Finding>, InstallError> {
    let (account, drop) = (format!("'{user}'@'%'"), drop_gateway(user));
    let others = format!("{OTHER_RIGHTS}{}", literal(&account));
    let others: Vec<i64> = admin.rows(&others, ()).await?;
    if others.first().is_some_and(|rights| *rights > 0) {
        let what = format!(
            "the account {account} stays: it has rights that the fence did not give; drop it if \
             nothing else uses it"
        );
        return Ok(Some(Finding::note(what, Some(format!("{drop};")))));
    }
    admin.change("the gateway's account", &drop).await?;
    Ok(None)
}

/// Describes the gateways that are connected to the server.
pub async fn gateways(
    config: &MysqlConfig,
    admin_url: Option<&str>,
) -> Result<Vec<String>, InstallError> {
    let config = &Administrator::locate(config, admin_url).await?;
    let mut admin = Administrator::connect(config, admin_url).await?;
    let gateways = admin.rows(GATEWAYS, ()).await;
    admin.disconnect().await;
    gateways
}

/// Ends the connections that tickets bind, because a fence that is installed later would not know
/// them. A damaged fence must stay removable, so a failure to end them is only a note.
async fn end_holders(admin: &mut Administrator) -> Result<Option<Finding>, InstallError> {
    if admin.rows::<i64>(CAN_BIND, ()).await?.is_empty() {
        return Ok(None);
    }
    // Without the marks, no further ticket can be admitted.
    admin
        .change("the schema fence", "drop table if exists fence.hw")
        .await?;
    let ended = admin
        .change("the schema fence", "call fence.end_all_bound()")
        .await;
    Ok(ended.err().map(|error| {
        let what = format!(
            "connections with tickets may still be open ({error}); stop all gateways before you \
             install the fence again"
        );
        Finding::note(what, None)
    }))
}
