//! Checks the tables of the guard rules: their kinds, engines, triggers and key columns.

use std::collections::HashSet;

use gateway_core::net::upstream::CallError;
use gateway_core::rules::{TableRule, rule_for};
use gateway_core::telemetry::findings::Finding;
use mysql_async::Row;

use super::{Checked, INSTALL, Outcome};
use crate::limits::{MYSQL_CHECK_BATCH_MAX, MYSQL_RIGHTS_BATCH_MAX};
use crate::setup::guard::{self, EVENTS, Trigger, is_own_schema};
use crate::wire::connection::field;

/// The code of an error that a stored procedure has raised with SIGNAL.
const SIGNALLED: u16 = 1644;

/// One table that a guard rule names.
struct Named {
    rule: TableRule,
    /// Whether the table matches a pattern of schemas.
    is_tenant: bool,
    /// Whether the table is a tenant's, and has never had the fence's triggers.
    is_new: bool,
}

impl Checked {
    pub(super) async fn tables(&mut self, rules: &[TableRule]) -> Outcome<()> {
        for row in &self.rows("call fence.look_at_guarded()", ()).await? {
            self.ever_guarded.push((field(row, 0)?, field(row, 1)?));
        }
        let (mut named, mut tables) = (Vec::new(), Vec::new());
        for rule in rules {
            named.extend(self.tables_of(rule, rules).await?);
        }
        // Triggers are long, so only those of one batch are kept in memory.
        for batch in named.chunks(MYSQL_CHECK_BATCH_MAX) {
            tables.extend(self.guards(batch).await?);
        }
        self.key_columns(&tables).await?;
        if self.sees_cascades && !tables.is_empty() {
            self.cascades(&tables, rules).await?;
        }
        for batch in tables.chunks(MYSQL_RIGHTS_BATCH_MAX) {
            self.table_rights(batch).await?;
        }
        self.forgotten(rules).await
    }

    /// Expands a guard rule into one rule for each matching table.
    async fn tables_of(&mut self, rule: &TableRule, rules: &[TableRule]) -> Outcome<Vec<Named>> {
        if !rule.has_schema_pattern() {
            return Ok(vec![Named {
                rule: rule.clone(),
                is_tenant: false,
                is_new: false,
            }]);
        }
        let mut tables = Vec::new();
        let mut has_match = false;
        for row in &self
            .rows("call fence.look_at_schemas(?)", (&rule.table,))
            .await?
        {
            let schema: String = field(row, 0)?;
            if is_own_schema(&schema) {
                continue;
            }
            has_match |= rule.matches(&schema, &rule.table);
            if rule_for(rules, &schema, &rule.table) == Some(rule) {
                tables.push(Named {
                    rule: rule.in_schema(&schema),
                    is_tenant: true,
                    is_new: !field::<bool>(row, 1)?,
                });
            }
        }
        if !has_match {
            self.findings.push(guard::unmatched_pattern(rule));
        }
        Ok(tables)
    }

    /// Checks the guards of several tables, and returns the tables that can be checked further.
    async fn guards(&mut self, batch: &[Named]) -> Outcome<Vec<TableRule>> {
        let requests = batch
            .iter()
            .map(|it| vec![it.rule.schema.as_str(), &it.rule.table]);
        let requests = Vec::from_iter(requests);
        let described = self.rows_of_each("look_at_table", &requests).await?;
        let mut tables = Vec::new();
        for (named, rows) in batch.iter().zip(described) {
            let (rule, known) = (&named.rule, self.findings.len());
            if self.table(rule, named.is_new, &rows)? {
                tables.push(rule.clone());
            }
            for finding in self.findings.iter_mut().skip(known) {
                finding.tenant = (named.is_tenant && finding.opens).then(|| rule.schema.clone());
            }
        }
        Ok(tables)
    }

    /// Checks a table's kind, engine and triggers. Returns whether the rest can be checked.
    fn table(&mut self, rule: &TableRule, is_new: bool, rows: &[Row]) -> Outcome<bool> {
        let Some(first) = rows.first() else {
            if self.ever_guarded.iter().any(|table| names(rule, table)) {
                let what = format!("{rule} was under guard and has been dropped or renamed");
                self.harmless(
                    what,
                    "remove its guard rule, or change it and run `gateway install`",
                );
            } else {
                let what = format!("there is no table {rule}, or it is not under guard");
                self.problem(
                    what,
                    format!("check the name in its guard rule, and {INSTALL}"),
                );
            }
            return Ok(false);
        };
        let triggers = Trigger::all(rows)?;
        let all = |is_good: fn(&Trigger, &TableRule) -> bool| {
            let has = |event: &&str| {
                triggers
                    .iter()
                    .any(|it| it.event == *event && is_good(it, rule))
            };
            EVENTS.iter().all(has)
        };
        if field::<String>(first, 5).is_ok_and(|kind| kind == "VIEW") {
            let what = format!(
                "{rule} is a view, which cannot have triggers, so this guard rule does not protect \
                 writes through it"
            );
            self.problem(
                what,
                "name the table behind it in the rule, and run `gateway install`",
            );
            return Ok(false);
        }
        if is_new && !all(Trigger::enforces) {
            // The grants that the fence can list do not prove that nobody can write the table:
            // they omit column privileges, and views and routines with a definer's rights.
            let what = format!(
                "{rule} matches a pattern and is not under guard yet: it lacks the triggers that \
                 its guard rule needs"
            );
            self.problem(what, INSTALL);
            return Ok(false);
        }
        let engine: Option<String> = field(first, 0)?;
        if engine.as_deref() != Some("InnoDB") {
            let engine = engine.as_deref().unwrap_or("no engine");
            self.problem(
                format!(
                    "{rule} uses the storage engine {engine}, but the fence needs InnoDB's \
                     transactions"
                ),
                format!("alter table {} engine = InnoDB;", guard::quoted(rule)),
            );
        }
        if !all(Trigger::enforces) {
            let what = format!(
                "{rule} is not under guard (by the fence's triggers), or not as its rule says"
            );
            self.problem(what, INSTALL);
        } else if !all(Trigger::is_current) {
            let what = format!(
                "the guard of {rule} has another version, table name or migration lock than the \
                 configuration needs: its triggers are out of date"
            );
            self.harmless(what, INSTALL);
        }
        Ok(true)
    }

    async fn key_columns(&mut self, tables: &[TableRule]) -> Outcome<()> {
        let (mut columns, mut requests) = (Vec::new(), Vec::new());
        for rule in tables {
            for column in guard::columns(&rule.lock) {
                columns.push((rule, column));
                requests.push(vec![rule.schema.as_str(), &rule.table, column]);
            }
        }
        let described = self.rows_of_each("look_at_column", &requests).await?;
        for ((rule, column), rows) in columns.into_iter().zip(described) {
            if let Some(row) = rows.last() {
                let (data_type, collation): (String, Option<String>) =
                    (field(row, 0)?, field(row, 1)?);
                let note = guard::loose_collation(rule, column, &data_type, collation.as_deref());
                self.findings.extend(note);
                let can_name_lock: bool = field(row, 2)?;
                if can_name_lock {
                    continue;
                }
            }
            self.key_type(rule, column).await?;
        }
        Ok(())
    }

    /// Reports a column that is missing, or whose type cannot name a lock.
    async fn key_type(&mut self, rule: &TableRule, column: &str) -> Outcome<()> {
        let sql = "call fence.check_column(?, ?, ?)";
        let reason = match self.rows(sql, (&rule.schema, &rule.table, column)).await {
            Err(CallError::Server(reply)) if reply.has_code(SIGNALLED) => reply.to_string(),
            checked => return checked.map(drop),
        };
        // A tenant that was dropped during the check must not stop the service for all others.
        let sql = "call fence.look_at_table(?, ?)";
        let table = self.rows(sql, (&rule.schema, &rule.table)).await?;
        if !table.is_empty() {
            let remedy = "use other columns for the lock's name in the guard rule";
            self.problem(reason, remedy);
        }
        Ok(())
    }

    /// Reports tables whose guard rule was removed from the configuration, because their triggers
    /// still refuse writes.
    async fn forgotten(&mut self, rules: &[TableRule]) -> Outcome<()> {
        let named: HashSet<_> = rules.iter().map(|it| (&it.schema, &it.table)).collect();
        let mut tables = std::mem::take(&mut self.ever_guarded);
        tables.retain(|it| {
            !named.contains(&(&it.0, &it.1)) && !rules.iter().any(|rule| names(rule, it))
        });
        for batch in tables.chunks(MYSQL_CHECK_BATCH_MAX) {
            self.leftover_guards(batch).await?;
        }
        Ok(())
    }

    async fn leftover_guards(&mut self, tables: &[(String, String)]) -> Outcome<()> {
        let requests = Vec::from_iter(tables.iter().map(|it| vec![it.0.as_str(), &it.1]));
        let described = self.rows_of_each("look_at_table", &requests).await?;
        for ((schema, table), rows) in tables.iter().zip(described) {
            let drop = |trigger: &Trigger| match trigger.name.as_str() {
                "" => guard::drop_guard(schema, table, &trigger.event) + ";",
                name => guard::drop_trigger(schema, name) + ";",
            };
            let remedy: Vec<_> = Trigger::all(&rows)?.iter().map(drop).collect();
            if !remedy.is_empty() {
                let what = format!(
                    "{schema}.{table} is under guard by no rule of this configuration: writes to \
                     it still need a ticket; if no other gateway has a rule for it, remove the \
                     guard:"
                );
                let remedy = Some(remedy.join("\n"));
                self.findings.push(Finding::note(what, remedy));
            }
        }
        Ok(())
    }
}

/// Whether a rule names a table. Some servers keep names in lower case.
fn names(rule: &TableRule, (schema, table): &(String, String)) -> bool {
    let mut lower = rule.in_schema(&rule.schema.to_lowercase());
    lower.table = lower.table.to_lowercase();
    lower.matches(&schema.to_lowercase(), &table.to_lowercase())
}
