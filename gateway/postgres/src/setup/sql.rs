//! The fence's SQL for one configuration, as text. Runs nothing.

use gateway_core::config::{Policy, machine_role};
use gateway_core::net::upstream::UNPREPARED;
use gateway_core::rules::{LockPattern, TableLock, TableRule};
use serde_json::{Value, json};

use crate::config::PostgresConfig;
use crate::fence::primary::HAS_REPLICA;

const ADMIN_OPTION: &str = include_str!("../sql/admin_option.sql");
const APPLY_RULES: &str = include_str!("../sql/apply_rules.sql");
const BATCHES: &str = include_str!("../sql/batches.sql");
const BLOCKERS: &str = include_str!("../sql/blockers.sql");
const CELLS: &str = include_str!("../sql/cells.sql");
const ERAS: &str = include_str!("../sql/eras.sql");
const FENCE: &str = include_str!("../sql/fence.sql");
const GATEWAY_ROLE: &str = include_str!("../sql/gateway_role.sql");
const GUARDS: &str = include_str!("../sql/guards.sql");
pub(crate) const JOIN_OWNER: &str = include_str!("../sql/join_owner.sql");
const LEAVE_OWNER: &str = include_str!("../sql/leave_owner.sql");
const LOST_HOLDERS: &str = include_str!("../sql/lost_holders.sql");
const MACHINE_ROLES: &str = include_str!("../sql/machine_roles.sql");
const NEIGHBOURS: &str = include_str!("../sql/neighbours.sql");
const NEW_TABLES: &str = include_str!("../sql/new_tables.sql");
const PIN: &str = include_str!("../sql/pin.sql");
const REPLICAS: &str = include_str!("../sql/replicas.sql");
const RESTORES: &str = include_str!("../sql/restores.sql");
const ROWS: &str = include_str!("../sql/rows.sql");
const SCHEMA_USAGE: &str = include_str!("../sql/schema_usage.sql");
const SWEEP: &str = include_str!("../sql/sweep.sql");
const TAKE_TURN: &str = include_str!("../sql/take_turn.sql");
const TRIGGERS: &str = include_str!("../sql/triggers.sql");
const VIEWS: &str = include_str!("../sql/views.sql");

/// The text of the comment on the fence's schema, up to the version number.
pub(crate) const NAME: &str = "lockd fence, version ";

/// Version of the fence. Released gateways start only on the version that they install.
pub(crate) const VERSION: u32 = 5;

/// The revision within the fence's version. It rises with changes that earlier gateways can still
/// work with.
pub(crate) const REVISION: u32 = 11;

/// Begins the transaction of an installation or removal. Under READ COMMITTED, its checks see the
/// result of a concurrent installation that it has waited for.
pub(crate) const BEGIN: &str = "begin isolation level read committed";

/// The text that follows the revision in a fence that `gateway dev` has made.
pub const OF_TRIAL: &str = ", made by gateway dev";

/// SQL that creates the fence's tables on a subscriber, which needs them if the publication is for
/// all tables. They stay empty unless the subscription is refreshed.
pub(super) const TABLES_FOR_SUBSCRIBERS: &str = "create schema fence
  create table hw (lock text primary key, token bigint, drained bigint, seen_era bigint)
  create table floor (one boolean primary key, floor bigint)
  create table observed (code text, resource text, lock text, role text, application text,
    client text, writes bigint, last timestamptz);
-- in the database of each subscription that is not under guard itself";

/// The choices of an installation that come from the command line.
#[derive(Clone, Copy)]
pub struct Options {
    /// Install a new fence although a publication for all tables would include it.
    pub ignores_publications: bool,
    /// Install a new fence although the database has ordinary logins, whose dumps it can break.
    pub ignores_backups: bool,
    /// Label the fence as one that `gateway dev --uninstall` may remove.
    pub is_trial: bool,
}

impl Options {
    /// The choices for a database that the caller has created itself, and so has no backups.
    pub(crate) const OWN_DATABASE: Options = Options {
        ignores_publications: false,
        ignores_backups: true,
        is_trial: false,
    };
}

/// Returns the script that installs or upgrades the fence, as one transaction. It may be run again,
/// and does not stop for backups.
#[must_use]
pub fn install(config: &PostgresConfig) -> String {
    install_with(config, Options::OWN_DATABASE)
}

/// Like [`install`], with options.
pub fn install_with(config: &PostgresConfig, options: Options) -> String {
    let gateway = literal(&config.user);
    let password = literal(config.password.as_deref().unwrap_or_default());
    format!(
        "{BEGIN};\nset local fence.gateway = {gateway};\nset local fence.password = {password};\n\
         {}commit;\n",
        body(config, options)
    )
}

/// Returns the statements of [`install`], without the password and the transaction.
pub(crate) fn body(config: &PostgresConfig, options: Options) -> String {
    let trial = if options.is_trial { OF_TRIAL } else { "" };
    let observes = config.policy == Policy::Observe;
    let rules = literal(&rules(config).to_string());
    for_administrator(&[
        &spare_neighbours(options),
        &format!("set local fence.rules = {rules};"),
        // Do not validate function bodies: during an upgrade they refer to a column that is added
        // last.
        "set local check_function_bodies = off;",
        &FENCE
            .replace("{join_owner}", JOIN_OWNER)
            .replace("{version}", &format!("{NAME}{VERSION}")),
        ERAS,
        BLOCKERS,
        BATCHES,
        SWEEP,
        CELLS,
        &REPLICAS.replace("{has_replica}", HAS_REPLICA),
        &GUARDS.replace("{observes}", &observes.to_string()),
        PIN,
        LOST_HOLDERS,
        ROWS,
        &TRIGGERS.replace("{revision}", &format!("{REVISION}{trial}")),
        RESTORES,
        &NEW_TABLES
            .replace("{join_owner}", JOIN_OWNER)
            .replace("{leave_owner}", LEAVE_OWNER),
        &APPLY_RULES
            .replace("{gateway_role}", GATEWAY_ROLE)
            .replace("{machine_roles}", MACHINE_ROLES)
            .replace("{machine_role}", machine_role::PATTERN)
            .replace("{admin_option}", ADMIN_OPTION),
        VIEWS,
        SCHEMA_USAGE,
    ])
}

/// Returns a statement that fails if this is a first installation, and could harm other programs.
pub(super) fn spare_neighbours(options: Options) -> String {
    NEIGHBOURS
        .replace("{ignores_backups}", &options.ignores_backups.to_string())
        .replace(
            "{ignores_publications}",
            &options.ignores_publications.to_string(),
        )
        .replace("{of_trial}", &literal(OF_TRIAL))
        .replace("{unprepared}", &literal(UNPREPARED))
        .replace("{tables_for_subscribers}", &literal(TABLES_FOR_SUBSCRIBERS))
}

/// Wraps SQL for an administrator that may have joined `fence_owner` to run it. Fixes the search
/// path, so that unqualified names cannot resolve to other roles' objects. Keeps lock waits short,
/// because writers queue behind a waiting statement.
pub(crate) fn for_administrator(parts: &[&str]) -> String {
    format!(
        "set local client_min_messages = warning;\n\
         set local search_path = pg_catalog, pg_temp;\n\
         set local lock_timeout = '200ms';\n\
         set local jit = off;\n{TAKE_TURN}{}\n{LEAVE_OWNER}",
        parts.join("\n")
    )
}

/// Returns the guard rules in the form that the fence stores.
fn rules(config: &PostgresConfig) -> Value {
    let rule = |rule: &TableRule| {
        let (kind, pattern) = guard_arguments(&rule.lock);
        json!({
            "schema": rule.schema,
            "table": rule.table,
            "kind": kind,
            "pattern": pattern,
            "migration": rule.lock.migration_lock().map(|lock| lock.as_str().to_owned()),
            "gateway": config.user,
        })
    };
    config.guards.iter().map(rule).collect()
}

/// Returns the statement that installs the fence's triggers on one table and its partitions.
#[must_use]
pub fn guard_sql(rule: &TableRule) -> String {
    let table = format!("{}.{}", identifier(&rule.schema), identifier(&rule.table));
    let (kind, pattern) = guard_arguments(&rule.lock);
    let (table, pattern) = (literal(&table), literal(pattern));
    let migration = rule.lock.migration_lock();
    let migration = migration.map_or(String::new(), |lock| {
        format!(", {}", literal(lock.as_str()))
    });
    format!("select fence.guard_table({table}, '{kind}', {pattern}{migration});\n")
}

/// Returns a guard rule's kind and lock pattern, as the fence's SQL functions expect them.
pub(crate) fn guard_arguments(lock: &TableLock) -> (&'static str, &str) {
    match lock {
        TableLock::Any(LockPattern::Exact(name)) => ("exact", name.as_str()),
        TableLock::Any(LockPattern::Prefix(prefix)) => ("prefix", prefix),
        TableLock::OfRow(lock) => ("rows", lock.as_str()),
    }
}

pub(crate) fn identifier(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// Quotes a string constant. Backslashes use the `E'..'` form, which no setting affects.
pub(crate) fn literal(text: &str) -> String {
    let quoted = text.replace('\'', "''");
    if quoted.contains('\\') {
        format!("E'{}'", quoted.replace('\\', "\\\\"))
    } else {
        format!("'{quoted}'")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_patterns_are_quoted() {
        let sql = |lock: &str| {
            let lock = TableLock::parse(lock).unwrap();
            guard_sql(&TableRule::parse("public.Or ders", lock).unwrap())
        };
        assert_eq!(
            sql("it's\\%"),
            "select fence.guard_table('\"public\".\"Or ders\"', 'prefix', E'it''s\\\\');\n"
        );
        assert_eq!(
            sql("it's/{id}"),
            "select fence.guard_table('\"public\".\"Or ders\"', 'rows', 'it''s/{id}');\n"
        );
    }
}
