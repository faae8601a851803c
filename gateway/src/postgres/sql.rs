//! The fence's SQL for one configuration, as text. Runs nothing.

use crate::config::{Policy, PostgresConfig};
use crate::rules::{LockPattern, TableLock, TableRule};

const FENCE: &str = include_str!("sql/fence.sql");
const GATEWAY_ROLE: &str = include_str!("sql/gateway_role.sql");
const GUARDS: &str = include_str!("sql/guards.sql");
pub(super) const JOIN_OWNER: &str = include_str!("sql/join_owner.sql");
const LEAVE_OWNER: &str = include_str!("sql/leave_owner.sql");

/// Which fence this is. It rises when a gateway needs more than an earlier one has; gateways that
/// serve go on with a later one.
pub(super) const VERSION: &str = "lockd fence, version 5";

/// Everything that has to be run in the database, in one transaction. May be run again, and has
/// to be when guard rules or partitions are added.
#[must_use]
pub fn install(config: &PostgresConfig) -> String {
    let gateway = literal(&config.user);
    let password = literal(config.password.as_deref().unwrap_or_default());
    format!(
        "begin;\nset local fence.gateway = {gateway};\nset local fence.password = {password};\n\
         {}commit;\n",
        body(config)
    )
}

/// The same without the password, and without beginning and end.
pub(super) fn body(config: &PostgresConfig) -> String {
    let observes = config.policy == Policy::Observe;
    let guards: String = config.guards.iter().map(guard_sql).collect();
    for_administrator(&[
        &FENCE
            .replace("{join_owner}", JOIN_OWNER)
            .replace("{version}", VERSION),
        &GUARDS.replace("{observes}", &observes.to_string()),
        GATEWAY_ROLE,
        &guards,
    ])
}

/// Wraps SQL for an administrator that may have joined `fence_owner` to run it. Unqualified names
/// must not resolve to objects that other roles have created.
pub(super) fn for_administrator(parts: &[&str]) -> String {
    format!(
        "set local client_min_messages = warning;\n\
         set local search_path = pg_catalog, pg_temp;\n{}\n{LEAVE_OWNER}",
        parts.join("\n")
    )
}

/// What puts one table and everything below it under guard.
#[must_use]
pub fn guard_sql(rule: &TableRule) -> String {
    let table = format!("{}.{}", identifier(&rule.schema), identifier(&rule.table));
    let (kind, pattern) = guard_arguments(&rule.lock);
    let (table, pattern) = (literal(&table), literal(pattern));
    format!("select fence.guard_table({table}, '{kind}', {pattern});\n")
}

/// How the locks of a table are told to the fence.
pub(super) fn guard_arguments(lock: &TableLock) -> (&'static str, &str) {
    match lock {
        TableLock::Any(LockPattern::Exact(name)) => ("exact", name.as_str()),
        TableLock::Any(LockPattern::Prefix(prefix)) => ("prefix", prefix),
        TableLock::OfRow(lock) => ("rows", lock.as_str()),
    }
}

pub(super) fn identifier(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// A string constant; with backslashes in the form that means the same under any setting.
pub(super) fn literal(text: &str) -> String {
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
