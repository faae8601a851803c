//! The checks that `gateway install` makes before it changes anything.

use gateway_core::net::upstream::{CallError, InstallError};
use gateway_core::rules::{TableRule, rule_for};
use gateway_core::telemetry::findings::Finding;

use super::administrator::Administrator;
use super::guard::{self, is_own_schema};
use super::script::{KEY_TYPES, VERSION, VERSION_PREFIX, identifier};
use crate::config::MysqlConfig;
use crate::fence::primary::{self, Settings};
use crate::wire::connection;

/// Counts the threads that apply another server's changes, and the members of a replication group.
const REPLICATION: &str = "select \
    /*M! (select count(*) from information_schema.processlist pr \
      where pr.user = 'system user' and pr.command like 'Slave%'), 0 */ \
    /*!80000 (select count(*) from performance_schema.replication_connection_status c \
      where c.service_state = 'ON'), (select count(*) \
      from performance_schema.replication_group_members m where m.member_state <> 'OFFLINE') */";

/// Lists the tables on which the fence's triggers were ever installed.
const EVER_GUARDED: &str = "select cast(t.db as char), cast(t.table_name as char) \
    from mysql.tables_priv t where t.user = 'fence_owner' and find_in_set('Trigger', t.table_priv)";

pub(super) const GUARDED: &str = "select distinct event_object_schema, event_object_table \
    from information_schema.triggers \
    where definer = 'fence_owner@localhost' and event_object_schema <> 'fence'";

/// The work that `gateway install` has to do once all checks have passed.
pub(crate) struct Plan {
    /// One guard rule for each table, with schema patterns expanded.
    pub(crate) tables: Vec<TableRule>,
    pub(crate) sets_password: bool,
    pub(crate) notes: Vec<Finding>,
}

/// Fails on a server where the fence cannot hold, or where changes would break replication.
pub(crate) async fn require_primary(admin: &mut Administrator) -> Result<(), InstallError> {
    let mut settings = Settings::read(&mut admin.conn).await?;
    let counts: Vec<(i64, i64)> = admin.rows(REPLICATION, ()).await?;
    let (sources, members) = counts.first().copied().unwrap_or_default();
    settings.is_replica = sources > 0;
    settings.is_cluster |= members > 0;
    let Some(problem) = primary::problems(&settings).into_iter().next() else {
        return Ok(());
    };
    let remedy = problem.remedy.unwrap_or_default();
    let reason = format!("{}. Nothing was changed; {remedy}", problem.what);
    Err(CallError::Unsupported(reason).into())
}

pub(crate) async fn plan(
    admin: &mut Administrator,
    config: &MysqlConfig,
) -> Result<Plan, InstallError> {
    require_no_newer_fence(admin).await?;
    let mut plan = Plan {
        tables: Vec::new(),
        sets_password: has_other_password(admin, config).await?,
        notes: Vec::new(),
    };
    for rule in &config.guards {
        if !rule.has_schema_pattern() {
            plan.add(admin, rule.clone()).await?;
            continue;
        }
        let sql = "select table_schema from information_schema.tables where table_name = ?";
        let mut schemas: Vec<String> = admin.rows(sql, (&rule.table,)).await?;
        schemas.retain(|schema| !is_own_schema(schema) && rule.matches(schema, &rule.table));
        if schemas.is_empty() {
            plan.notes.push(guard::unmatched_pattern(rule));
        }
        for schema in schemas {
            if rule_for(&config.guards, &schema, &rule.table) == Some(rule) {
                plan.add(admin, rule.in_schema(&schema)).await?;
            }
        }
    }
    if plan.sets_password {
        require_own_account(admin, config).await?;
    }
    Ok(plan)
}

impl Plan {
    async fn add(
        &mut self,
        admin: &mut Administrator,
        rule: TableRule,
    ) -> Result<(), InstallError> {
        let sql = "select table_type from information_schema.tables \
                   where table_schema = ? and table_name = ?";
        let types: Vec<String> = admin.rows(sql, (&rule.schema, &rule.table)).await?;
        match types.first().map(String::as_str) {
            Some("BASE TABLE" | "SYSTEM VERSIONED") => {}
            Some(other) => {
                let kind = other.to_lowercase();
                return Err(missing(format!(
                    "{rule} is a {kind}, and only a table can be guarded"
                )));
            }
            None => {
                // A missing table is accepted if it was once guarded. If the administrator cannot
                // list the formerly guarded tables, it is reported as missing.
                let ever = admin.rows::<(String, String)>(EVER_GUARDED, ()).await;
                let was_guarded = |(schema, table): &(String, String)| rule.matches(schema, table);
                if ever.unwrap_or_default().iter().any(was_guarded) {
                    return Ok(());
                }
                return Err(missing(format!(
                    "there is no table {rule} that this account may see; create it first, or name \
                     an administrator in --admin, as mysql://user@host"
                )));
            }
        }
        let sql = format!(
            "select column_type, column_type regexp '{KEY_TYPES}', data_type, collation_name \
             from information_schema.columns \
             where table_schema = ? and table_name = ? and column_name = ?"
        );
        for column in guard::columns(&rule.lock) {
            let found = admin
                .rows(&sql, (&rule.schema, &rule.table, column))
                .await?;
            let found: Option<(String, bool, String, Option<String>)> = found.into_iter().next();
            let Some((_, true, data_type, collation)) = &found else {
                let found = found.map_or("no column".to_owned(), |(whole, ..)| whole);
                return Err(missing(format!(
                    "the lock of a row cannot be named by {}.{column} ({found}): integers, \
                     decimal, uuid, char and text can name it; put such a column in the guard \
                     rule's `lock`",
                    rule.table
                )));
            };
            let note = guard::loose_collation(&rule, column, data_type, collation.as_deref());
            self.notes.extend(note);
        }
        self.tables.push(rule);
        Ok(())
    }
}

fn missing(reason: String) -> InstallError {
    InstallError::Missing(format!("{reason}. Nothing was changed"))
}

/// Returns the fence's version, unless the fence is missing or its first installation incomplete.
pub(super) async fn installed_version(
    admin: &mut Administrator,
) -> Result<Option<u32>, InstallError> {
    let sql = "select table_comment from information_schema.tables \
               where table_schema = 'fence' and table_name = 'floor'";
    let comments: Vec<String> = admin.rows(sql, ()).await?;
    let version = comments
        .first()
        .and_then(|it| it.strip_prefix(VERSION_PREFIX));
    Ok(version.and_then(|number| number.parse().ok()))
}

async fn require_no_newer_fence(admin: &mut Administrator) -> Result<(), InstallError> {
    match installed_version(admin).await? {
        Some(version) if version > VERSION => Err(missing(format!(
            "the fence has version {version}, and this gateway would install the older version \
             {VERSION}; use the newer gateway"
        ))),
        _ => Ok(()),
    }
}

/// Whether the gateway's account exists and does not accept the configured password.
async fn has_other_password(
    admin: &mut Administrator,
    config: &MysqlConfig,
) -> Result<bool, InstallError> {
    let sql = "select 1 from mysql.user where user = ? and host = '%'";
    if config.password.is_none() || admin.rows::<i64>(sql, (&config.user,)).await?.is_empty() {
        return Ok(false);
    }
    match connection::connect(connection::driver_config(config)).await {
        Ok(conn) => {
            connection::disconnect(conn).await;
            Ok(false)
        }
        Err(error) => Ok(error.has_code(connection::ACCESS_DENIED)),
    }
}

/// Fails if the gateway's account also serves tables of another configuration, whose gateway still
/// needs the current password.
async fn require_own_account(
    admin: &mut Administrator,
    config: &MysqlConfig,
) -> Result<(), InstallError> {
    let guarded: Vec<(String, String)> = admin.rows(GUARDED, ()).await?;
    // Earlier versions of the fence did not record each table's gateway account, so a failure of
    // this query is ignored.
    let sql = "select in_schema, in_table, account from fence.guarded";
    let recorded = admin
        .rows::<(String, String, String)>(sql, ())
        .await
        .unwrap_or_default();
    let is_ours =
        |(schema, table): &(String, String)| rule_for(&config.guards, schema, table).is_some();
    let is_first_install = !guarded.iter().any(is_ours);
    let needs_account = |(schema, table): &(String, String)| {
        let of_table = recorded
            .iter()
            .filter(|it| it.0 == *schema && it.1 == *table);
        let accounts: Vec<_> = of_table.map(|it| &it.2).collect();
        accounts.contains(&&config.user) || accounts.is_empty() && is_first_install
    };
    let other = guarded
        .iter()
        .find(|table| !is_ours(table) && needs_account(table));
    let Some((schema, table)) = other else {
        return Ok(());
    };
    Err(missing(format!(
        "the account {user} has another password, which the gateway of {schema}.{table} may be \
         using; give this gateway its own mysql.user, or that password, or change it for both with \
         ALTER USER {user}@'%'",
        user = identifier(&config.user)
    )))
}
