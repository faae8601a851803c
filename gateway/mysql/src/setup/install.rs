//! `gateway install`: installs the fence's schema, and the triggers for one configuration's tables,
//! in a server.
//!
//! The server may be in use. All checks come first, unchanged objects are left alone, and a guarded
//! table is never without its triggers.

use std::collections::{BTreeSet, HashSet};

use gateway_core::net::tasks::Boxed;
use gateway_core::net::upstream::InstallError;
use gateway_core::rules::TableRule;
use gateway_core::telemetry::findings::{Finding, Severity};
use mysql_async::Row;

use super::administrator::Administrator;
use super::guard::{self, EVENTS, Trigger};
use super::script::{self, DELIMITER, LEAVE_MEMORY, SEE_ALL_TABLES, literal};
use super::{account, check, preflight};
use crate::config::MysqlConfig;
use crate::wire::connection;

/// Queries the digests of the installed stored routines. Unchanged routines are left alone: MySQL
/// has to drop a routine to replace it, and calls fail in between. The fence's own trigger is
/// listed by its name, because replacing it would lock the table of marks.
const INSTALLED: &str = "select routine_comment from information_schema.routines \
    where routine_schema = 'fence' and routine_comment <> '' \
    union all select 'fence.hw_stamp' from information_schema.triggers \
    where event_object_schema = 'fence' and event_object_table = 'hw' \
      and trigger_name = 'hw_stamp'";

const TRIGGER_NAMES: &str =
    "select trigger_name from information_schema.triggers where event_object_schema = ?";

/// The note for a table that gets its first guard.
const SIDE_EFFECTS: &str = "a guard is a trigger, so on a guarded table drivers do not get the id \
    of LAST_INSERT_ID(expression) (use SELECT LAST_INSERT_ID()), and REPLACE counts an unchanged \
    row twice. Tables without a rule are not affected";

const FENCE: &str = "the schema fence";

/// Returns the installation script for the server's command-line client. It is idempotent, and must
/// be run again when guard rules are added.
#[must_use]
pub fn sql(config: &MysqlConfig) -> String {
    let mut sql = script::fence(config, &account::create_in_either(config));
    for rule in config
        .guards
        .iter()
        .filter(|rule| !rule.has_schema_pattern())
    {
        sql += &guard_sql(rule);
    }
    sql += LEAVE_MEMORY;
    if config.guards.iter().any(TableRule::has_schema_pattern) {
        sql += &(script::refuse_pattern("install") + DELIMITER);
    }
    sql
}

/// Returns the script that installs the fence's triggers on one table.
fn guard_sql(rule: &TableRule) -> String {
    let triggers = EVENTS.iter().flat_map(|event| guard::replace(rule, event));
    let statements = guard::grants(rule).into_iter().chain(triggers);
    statements.map(|statement| statement + DELIMITER).collect()
}

/// Installs the fence as the administrator of `admin_url`, or as the gateway's own account if that
/// has the rights. Returns the findings that are left to the administrator.
///
/// # Errors
/// [`InstallError`]. Tables that had no triggers before have none afterwards, and the call may be
/// repeated.
pub fn install<'a>(
    config: &'a MysqlConfig,
    admin_url: Option<&'a str>,
) -> Boxed<'a, Result<Vec<Finding>, InstallError>> {
    Box::pin(run(config, admin_url))
}

async fn run(config: &MysqlConfig, admin_url: Option<&str>) -> Result<Vec<Finding>, InstallError> {
    let config = &Administrator::locate(config, admin_url).await?;
    let mut admin = Administrator::connect(config, admin_url).await?;
    preflight::require_primary(&mut admin).await?;
    admin.take_turn().await?;
    admin.require_own_schema().await?;
    let plan = preflight::plan(&mut admin, config).await?;
    install_fence(&mut admin, config, plan.sets_password).await?;
    let mut notes = guard_all(&mut admin, config, &plan.tables).await?;
    for statement in script::statements(LEAVE_MEMORY) {
        notes.extend(admin.change(FENCE, statement).await?);
    }
    notes.dedup();
    let mut findings = Box::pin(check::check(config)).await?;
    admin.disconnect().await;
    findings.retain(|finding| finding.severity == Severity::Problem);
    findings.extend(plan.notes);
    findings.extend(notes.into_iter().map(|note| Finding::note(note, None)));
    Ok(findings)
}

/// Installs the fence's schema and the gateway's account. This step blocks no application's writes
/// yet.
async fn install_fence(
    admin: &mut Administrator,
    config: &MysqlConfig,
    sets_password: bool,
) -> Result<(), InstallError> {
    let installed: Vec<String> = admin.rows(INSTALLED, ()).await?;
    let fence = script::fence(config, &account::create(config, admin.is_mariadb));
    for statement in script::statements(&fence) {
        if !installed.iter().any(|digest| statement.contains(digest)) {
            admin.change(FENCE, statement).await?;
        }
    }
    if config.guards.iter().any(TableRule::has_schema_pattern) {
        admin.change(FENCE, SEE_ALL_TABLES).await?;
    }
    for rule in config.guards.iter().filter(|it| it.has_schema_pattern()) {
        // An administrator with rights on single schemas cannot grant this, and need not.
        if let Err(error) = admin.change(FENCE, &guard::grant_on_pattern(rule)).await {
            tracing::warn!(
                %error,
                "cannot grant rights on future schemas, so a new tenant of {rule} will need \
                 `gateway install`"
            );
        }
    }
    if sets_password && let Some(change) = account::change_password(config, admin.is_mariadb) {
        admin.change("the gateway's account", &change).await?;
    }
    // Test the gateway's login first: once the triggers are installed, applications cannot write
    // without a working gateway.
    let connected = connection::connect(connection::driver_config(config)).await;
    let conn = connected.map_err(|error| {
        let user = &config.user;
        InstallError::Missing(format!(
            "the gateway cannot log in as {user}, so no guard was changed: {error}"
        ))
    })?;
    connection::disconnect(conn).await;
    Ok(())
}

/// Installs triggers on all tables. After a failure, removes the new ones: no gateway would start
/// while a table of its configuration has none, so nothing could write to the others.
async fn guard_all(
    admin: &mut Administrator,
    config: &MysqlConfig,
    tables: &[TableRule],
) -> Result<Vec<String>, InstallError> {
    for rule in tables {
        for statement in guard::grants(rule) {
            admin.change(&rule.to_string(), &statement).await?;
        }
    }
    // MariaDB reads all triggers of a schema to find one by its name, so they are listed once.
    let mut taken = HashSet::new();
    for schema in tables.iter().map(|it| &it.schema).collect::<BTreeSet<_>>() {
        let names: Vec<String> = admin.rows(TRIGGER_NAMES, (schema,)).await?;
        taken.extend(names.iter().map(|name| (schema, name.to_lowercase())));
    }
    let (mut notes, mut new) = (Vec::new(), Vec::new());
    for rule in tables {
        let is_taken = |name: &str| taken.contains(&(&rule.schema, name.to_lowercase()));
        if let Err(error) = guard_one(admin, rule, is_taken, &mut notes, &mut new).await {
            for (table, undo) in new {
                if let Err(error) = admin.change(&table, &undo).await {
                    tracing::warn!(
                        %error,
                        "cannot undo the new guard of {table} after the failed install; to remove \
                         it, run: {undo}"
                    );
                }
            }
            return Err(error);
        }
    }
    for rule in tables {
        let values = [&rule.schema, &rule.table, &config.user].map(|value| literal(value));
        let record = format!(
            "insert ignore into fence.guarded values ({})",
            values.join(", ")
        );
        admin.change(FENCE, &record).await?;
    }
    notes.extend((!new.is_empty()).then(|| SIDE_EFFECTS.to_owned()));
    Ok(notes)
}

/// Updates the triggers of one table. If it had none, adds the statements that drop them to `new`.
async fn guard_one(
    admin: &mut Administrator,
    rule: &TableRule,
    is_taken: impl Fn(&str) -> bool,
    notes: &mut Vec<String>,
    new: &mut Vec<(String, String)>,
) -> Result<(), InstallError> {
    let (table, look) = (rule.to_string(), "call fence.look_at_table(?, ?)");
    let rows: Vec<Row> = admin.rows(look, (&rule.schema, &rule.table)).await?;
    let present = Trigger::all(&rows)?;
    for event in EVENTS {
        for statement in guard::renewal(rule, event, &present, &is_taken, admin.is_mariadb) {
            notes.extend(admin.change(&table, &statement).await?);
        }
        if present.is_empty() {
            new.push((
                table.clone(),
                guard::drop_guard(&rule.schema, &rule.table, event),
            ));
        }
    }
    Ok(())
}
