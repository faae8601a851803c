//! `gateway check`: what is missing in a MariaDB server for its guard rules to hold, and the SQL
//! that mends it. Looks through procedures of the fence, because the gateway's own account may
//! not see much; changes nothing.

use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Params, Row};

use super::connection::{self, field, server_error};
use super::install::{EVENTS, columns, guard_body, guard_sql, identifier, timing, trigger_name};
use super::uninstall::drop_trigger;
use crate::config::MysqlConfig;
use crate::findings::{Finding, Severity};
use crate::rules::{TableLock, TableRule};
use crate::upstream::CallError;

/// The tables of the fence and their engines: which of them survives a restart matters.
const FENCE_TABLES: &str =
    "boot MEMORY,era MEMORY,floor InnoDB,held InnoDB,hw InnoDB,session InnoDB";

/// The account that the fence's triggers run as.
const OWNER: &str = "fence_owner@localhost";

/// Rights with which a table's content changes, or its triggers go, without any trigger firing.
const AROUND_TABLE: &str = "DROP,ALTER,TRIGGER,DELETE HISTORY";

/// Rights over the fence that only its own accounts should have.
const OVER_FENCE: &str = "INSERT,UPDATE,DELETE,CREATE,DROP,ALTER,TRIGGER,EXECUTE,CREATE ROUTINE,\
    ALTER ROUTINE,CREATE TEMPORARY TABLES,SUPER,SET USER,BINLOG REPLAY,SESSION_VARIABLES_ADMIN,\
    SYSTEM_VARIABLES_ADMIN";

/// Looks for everything that is missing, problems first.
///
/// # Errors
/// [`CallError`] if the server cannot be asked.
pub async fn check(config: &MysqlConfig) -> Result<Vec<Finding>, CallError> {
    let mut conn = connection::connect(connection::login(config)).await?;
    connection::known_server(&mut conn).await?;
    let mut checked = Checked {
        conn,
        findings: Vec::new(),
    };
    if checked.server().await? {
        checked.fence_rights(config).await?;
        for rule in &config.guards {
            checked.table(rule).await?;
            checked.cascades(rule, &config.guards).await?;
            checked.table_rights(rule).await?;
        }
        checked.forgotten(&config.guards).await?;
    }
    connection::disconnect(checked.conn).await;
    let mut findings = checked.findings;
    findings.sort_by_key(|finding| finding.severity == Severity::Note);
    Ok(findings)
}

struct Checked {
    conn: Conn,
    findings: Vec<Finding>,
}

type Outcome<T> = Result<T, CallError>;

impl Checked {
    fn problem(&mut self, what: impl Into<String>, remedy: impl Into<String>) {
        self.findings.push(Finding::problem(what, remedy));
    }

    async fn rows(&mut self, sql: &str, parameters: impl Into<Params> + Send) -> Outcome<Vec<Row>> {
        let parameters = parameters.into();
        let rows = self.conn.exec(sql, parameters).await;
        rows.map_err(|error| server_error(&error))
    }

    /// Whether the rest can be looked at.
    async fn server(&mut self) -> Outcome<bool> {
        let install = "run `gateway install`";
        let rows = match self.rows("call fence.look_at_server()", ()).await {
            Err(CallError::NotInstalled { reason, .. }) => {
                let what = format!("the fence is not installed in this server ({reason})");
                self.problem(what, install);
                return Ok(false);
            }
            rows => rows?,
        };
        let Some(row) = rows.first() else {
            return Ok(false);
        };
        let comment: Option<String> = field(row, 2)?;
        if comment.as_deref() != Some("lockd fence, version 3") {
            let what = format!("the schema fence is not this version's: {comment:?}");
            self.problem(what, "run `gateway install` of this version");
            return Ok(false);
        }
        let tables: Option<String> = field(row, 3)?;
        if tables.as_deref() != Some(FENCE_TABLES) {
            let what = format!("the fence's tables are {tables:?}, not {FENCE_TABLES:?}");
            self.problem(
                what,
                "drop the schema fence while nobody writes, and install it again",
            );
        }
        if field::<i64>(row, 4)? > 0 {
            self.problem(
                "this server is a replica: what it gets from its primary fires no trigger",
                "guard the primary",
            );
        }
        if field::<i64>(row, 5)? > 0 {
            self.problem(
                "this server is a node of a Galera cluster, whose nodes do not see each other's \
                 row locks",
                "use a server that is no cluster",
            );
        }
        if field::<i64>(row, 6)? > 0 {
            self.problem(
                "the binary log takes statements, with which READ COMMITTED does not work",
                "set global binlog_format = MIXED; -- and in the server's configuration",
            );
        }
        Ok(true)
    }

    async fn fence_rights(&mut self, config: &MysqlConfig) -> Outcome<()> {
        let sql = "call fence.look_at_rights('fence', '', ?)";
        let rows = self.rows(sql, (OVER_FENCE,)).await?;
        for row in &rows {
            let (grantee, scope): (String, String) = (field(row, 0)?, field(row, 1)?);
            let rights: String = field(row, 2)?;
            if grantee.starts_with(&format!("'{}'@", config.user)) && rights == "EXECUTE" {
                continue;
            }
            let remedy = format!("revoke {rights} on {scope} from {grantee};");
            let what = format!("{grantee} can switch the fence off: {rights} on {scope}");
            if scope == "*.*" {
                self.findings.push(Finding::note(what, Some(remedy)));
            } else {
                self.problem(what, remedy);
            }
        }
        Ok(())
    }

    async fn table(&mut self, rule: &TableRule) -> Outcome<()> {
        let sql = "call fence.look_at_table(?, ?)";
        let rows = self.rows(sql, (&rule.schema, &rule.table)).await?;
        let Some(first) = rows.first() else {
            let what = format!("there is no table {rule}, or it is not under guard");
            self.problem(what, guard_sql(rule));
            return Ok(());
        };
        let engine: Option<String> = field(first, 0)?;
        if engine.as_deref() != Some("InnoDB") {
            let what = format!(
                "{rule} is a table of {}, which knows no transactions",
                engine.as_deref().unwrap_or("no engine")
            );
            let table = format!("{}.{}", identifier(&rule.schema), identifier(&rule.table));
            self.problem(what, format!("alter table {table} engine = InnoDB;"));
        }
        let (mut guarded, mut fired_by) = (Vec::new(), Vec::new());
        for row in &rows {
            let event: Option<String> = field(row, 1)?;
            let body: Option<String> = field(row, 2)?;
            let definer: Option<String> = field(row, 3)?;
            let fired: Option<String> = field(row, 4)?;
            let event = event.unwrap_or_default().to_lowercase();
            if definer.as_deref() != Some(OWNER) {
                continue;
            }
            if body.as_deref() == Some(&guard_body(rule, &event))
                && fired.is_some_and(|fired| fired.eq_ignore_ascii_case(timing(&rule.lock)))
            {
                guarded.push(event.clone());
            }
            fired_by.push(event);
        }
        let all = |events: &[String]| EVENTS.iter().all(|event| events.iter().any(|e| e == event));
        if !all(&guarded) {
            let what = format!("{rule} is not under guard, or not as its rule says");
            let problem = Finding::problem(what, guard_sql(rule));
            // Triggers of another version keep stale writers out as well: while gateways are
            // renewed one after the other, those that run go on.
            self.findings.push(match all(&fired_by) {
                true => problem,
                false => problem.opening(),
            });
        }
        for column in columns(&rule.lock) {
            let parameters = (&rule.schema, &rule.table, column);
            let checked = self.rows("call fence.check_column(?, ?, ?)", parameters);
            if let Err(CallError::Server(reason)) = checked.await {
                self.problem(reason, "name it by other columns in the guard rule");
            }
        }
        Ok(())
    }

    /// Rows that a foreign key changes fire no trigger: the table that it points to has to be
    /// under the same guard.
    async fn cascades(&mut self, rule: &TableRule, rules: &[TableRule]) -> Outcome<()> {
        let sql = "call fence.look_at_cascades(?, ?)";
        let rows = self.rows(sql, (&rule.schema, &rule.table)).await?;
        for row in &rows {
            let (key, schema): (String, String) = (field(row, 0)?, field(row, 1)?);
            // Not told of a table on which the fence's owner has no right: one without guard.
            let parent: Option<String> = field(row, 2)?;
            let parent = parent.unwrap_or_else(|| "(another table)".to_owned());
            let columns: Option<String> = field(row, 3)?;
            let lock = across(&rule.lock, &columns.unwrap_or_default());
            let same_guard = |other: &TableRule| {
                other.schema == schema
                    && other.table == parent
                    && Some(&other.lock) == lock.as_ref()
            };
            if !rules.iter().any(same_guard) {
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

    async fn table_rights(&mut self, rule: &TableRule) -> Outcome<()> {
        let sql = "call fence.look_at_rights(?, ?, ?)";
        let parameters = (&rule.schema, &rule.table, AROUND_TABLE);
        let rows = self.rows(sql, parameters).await?;
        for row in &rows {
            let (grantee, scope): (String, String) = (field(row, 0)?, field(row, 1)?);
            let rights: String = field(row, 2)?;
            let what = format!(
                "{grantee} can go around the guard of {rule} (TRUNCATE, ALTER, DROP): {rights} \
                 on {scope}"
            );
            let remedy = format!("revoke {rights} on {scope} from {grantee};");
            self.findings.push(Finding::note(what, Some(remedy)));
        }
        Ok(())
    }

    /// Tables whose rule was taken out: their triggers still refuse writes.
    async fn forgotten(&mut self, rules: &[TableRule]) -> Outcome<()> {
        let rows = self.rows("call fence.look_at_guarded()", ()).await?;
        for row in &rows {
            let (schema, table): (String, String) = (field(row, 0)?, field(row, 1)?);
            // Some servers keep names in small letters.
            let names = |rule: &TableRule| {
                rule.schema.to_lowercase() == schema.to_lowercase()
                    && rule.table.to_lowercase() == table.to_lowercase()
            };
            if rules.iter().any(names) {
                continue;
            }
            let triggers = self.rows("call fence.look_at_table(?, ?)", (&schema, &table));
            let mut remedy = Vec::new();
            for trigger in &triggers.await? {
                let event: Option<String> = field(trigger, 1)?;
                let definer: Option<String> = field(trigger, 3)?;
                if definer.as_deref() == Some(OWNER) {
                    let event = event.unwrap_or_default().to_lowercase();
                    let name = trigger_name(&table, "fence", &event);
                    remedy.push(drop_trigger(&schema, &name) + ";");
                }
            }
            if !remedy.is_empty() {
                let what = format!(
                    "{schema}.{table} is under guard by no rule of this configuration; if no other \
                     gateway has one:"
                );
                let remedy = Some(remedy.join("\n"));
                self.findings.push(Finding::note(what, remedy));
            }
        }
        Ok(())
    }
}

/// The lock that a table needs so that the rows which refer to it change under their own.
/// `columns`: those of the foreign key, each with the one that it refers to.
fn across(lock: &TableLock, columns: &str) -> Option<TableLock> {
    let TableLock::OfRow(lock) = lock else {
        return Some(lock.clone());
    };
    let columns: Vec<_> = columns.split('\n').collect();
    let referred = |name: &str| {
        let mut pairs = columns.chunks_exact(2);
        pairs.find_map(|pair| (pair.first() == Some(&name)).then(|| pair.last().copied())?)
    };
    lock.named_by(referred).map(TableLock::OfRow)
}
