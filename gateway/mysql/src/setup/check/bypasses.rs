//! Finds the ways to change a guarded table without firing its triggers: cascading foreign keys and
//! privileges. The server reads all of its keys or grants for any such query, so they are fetched
//! for many tables at once.

use std::collections::HashMap;

use gateway_core::rules::{TableLock, TableRule, rule_for};
use gateway_core::telemetry::findings::Finding;
use mysql_async::Row;

use super::{Checked, Outcome, revocation};
use crate::wire::connection::field;

/// Privileges that can change a table's content or drop its triggers without firing a trigger.
const AROUND_TABLE: &str = "DROP,ALTER,TRIGGER,DELETE HISTORY";

impl Checked {
    /// Checks that the parent of each cascading foreign key has the same guard, because cascaded
    /// changes fire no trigger.
    pub(super) async fn cascades(
        &mut self,
        tables: &[TableRule],
        rules: &[TableRule],
    ) -> Outcome<()> {
        let listed = self.rows("call fence.look_at_cascading()", ()).await?;
        let lower = |row: &Row, at| field::<String>(row, at).map(|name| name.to_lowercase());
        let mut cascading: HashMap<_, Vec<_>> = HashMap::new();
        for row in &listed {
            cascading
                .entry((lower(row, 0)?, lower(row, 1)?))
                .or_default()
                .push(lower(row, 2)?);
        }
        let (mut children, mut requests) = (Vec::new(), Vec::new());
        for rule in tables {
            let name = (rule.schema.to_lowercase(), rule.table.to_lowercase());
            if let Some(names) = cascading.get(&name) {
                children.push((rule, names));
                requests.push(vec![rule.schema.as_str(), &rule.table]);
            }
        }
        let described = self.rows_of_each("look_at_keys", &requests).await?;
        for ((rule, names), mut keys) in children.into_iter().zip(described) {
            // The list has each name from its last slash on.
            let is_listed = |key: String| names.iter().any(|it| key.rsplit('/').next() == Some(it));
            keys.retain(|key| lower(key, 0).map_or(true, is_listed));
            self.parents(rule, &keys, rules)?;
        }
        Ok(())
    }

    fn parents(&mut self, rule: &TableRule, keys: &[Row], rules: &[TableRule]) -> Outcome<()> {
        for row in keys {
            let (key, schema): (String, String) = (field(row, 0)?, field(row, 1)?);
            // The parent table's name is hidden if the fence's owner has no privilege on it, which
            // means that it is unguarded.
            let parent: Option<String> = field(row, 2)?;
            let parent = parent.unwrap_or_else(|| "(another table)".to_owned());
            let columns: Option<String> = field(row, 3)?;
            let lock = across(&rule.lock, &columns.unwrap_or_default());
            let of_parent = rule_for(rules, &schema, &parent).map(|parent| &parent.lock);
            if !of_parent
                .zip(lock.as_ref())
                .is_some_and(|(parent, lock)| is_as_strict(parent, lock))
            {
                self.problem(
                    format!(
                        "a write to {schema}.{parent} changes {rule} through the foreign key \
                         {key}, which fires no trigger"
                    ),
                    format!(
                        "add a guard rule with the same lock for {schema}.{parent}, or let the \
                         key RESTRICT"
                    ),
                );
            }
        }
        Ok(())
    }

    pub(super) async fn table_rights(&mut self, tables: &[TableRule]) -> Outcome<()> {
        let names: Vec<_> = tables.iter().map(|it| [&it.schema, &it.table]).collect();
        let parameters = (serde_json::json!(names).to_string(), AROUND_TABLE);
        let sql = "call fence.look_at_table_rights(?, ?)";
        for row in &self.rows(sql, parameters).await? {
            if let Some(rule) = tables.get(field::<usize>(row, 3)?.wrapping_sub(1)) {
                self.findings.push(excess_right(rule, row)?);
            }
        }
        Ok(())
    }
}

fn excess_right(rule: &TableRule, row: &Row) -> Outcome<Finding> {
    let (grantee, scope): (String, String) = (field(row, 0)?, field(row, 1)?);
    let rights: String = field(row, 2)?;
    let what = format!(
        "{grantee} can go around the guard of {rule} (TRUNCATE, ALTER, DROP): {rights} on {scope}"
    );
    let remedy = revocation(&rights, &scope, &grantee);
    Ok(Finding::note(what, Some(remedy)))
}

/// Whether every lock holder that may write to the `parent` table may also write to the `child`
/// table.
fn is_as_strict(parent: &TableLock, child: &TableLock) -> bool {
    let migration = parent.migration_lock();
    parent.to_string() == child.to_string()
        && (migration.is_none() || migration == child.migration_lock())
}

/// Returns the lock that a parent table needs so that cascades change child rows only under their
/// own lock. `columns` pairs each column of the foreign key with the column that it references.
fn across(lock: &TableLock, columns: &str) -> Option<TableLock> {
    let TableLock::OfRow(lock) = lock else {
        return Some(lock.clone());
    };
    let columns: Vec<_> = columns.split('\n').collect();
    let referred = |name: &str| {
        let mut pairs = columns.as_chunks().0.iter();
        pairs.find_map(|&[column, referred]| (column == name).then_some(referred))
    };
    lock.named_by(referred).map(TableLock::OfRow)
}
