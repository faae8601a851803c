//! `gateway check`: what is missing in a database for its guard rules to hold, and what mends it.
//! Reads catalogs as the gateway's own role; changes nothing. A running gateway repeats the check
//! periodically, which is why the number of queries does not grow with the number of guard rules.

use tokio_postgres::Client;
use tokio_postgres::types::ToSql;

use super::admin::{self, get, server_error};
use super::sql::{VERSION, guard_arguments, identifier};
use super::upstream;
use crate::config::{Policy, PostgresConfig};
use crate::findings::{Finding, Severity};
use crate::rules::TableRule;
use crate::upstream::{CallError, Target};

const FUNCTIONS: &str = "
    select p.oid::regprocedure::text,
           has_function_privilege(p.oid, 'execute') or p.proname = any ($1),
           has_function_privilege('public', p.oid, 'execute'), r.rolname = 'fence_owner'
      from pg_proc p join pg_roles r on r.oid = p.proowner
     where p.pronamespace = (select oid from pg_namespace where nspname = 'fence')
       and not starts_with(p.proname, 'rows_') order by 1";

/// Functions that the gateway does not call.
const INTERNAL: [&str; 20] = [
    "carried",
    "covers",
    "guard",
    "guard_table",
    "in_the_way",
    "is_own",
    "like",
    "lock_expression",
    "note",
    "put_trigger",
    "raise_floor",
    "refuse",
    "require",
    "row_triggers",
    "rows_body",
    "rows_name",
    "shown",
    "started",
    "told",
    "whole",
];

/// Everything that a write to the tables of the guard rules may go through, with its triggers'
/// state. The number is that of the rule.
const TABLES: &str = "
    with recursive rule as (
      select * from unnest($1::text[], $2::text[], $3::text[], $4::text[])
        with ordinality r (schema_name, table_name, kind, pattern, number)
    ), tree (number, oid) as (
      select r.number, c.oid
        from rule r join pg_namespace n on n.nspname = r.schema_name
        join pg_class c on c.relnamespace = n.oid and c.relname = r.table_name
         and c.relkind in ('r', 'p')
      union select t.number, i.inhrelid from pg_inherits i join tree t on i.inhparent = t.oid)
    select r.number, n.nspname || '.' || c.relname, fence.is_guarded(c.oid, r.kind, r.pattern),
           (select pn.nspname || '.' || pc.relname from pg_inherits i
              join pg_class pc on pc.oid = i.inhparent
              join pg_namespace pn on pn.oid = pc.relnamespace
             where i.inhrelid = c.oid and not exists (
               select from tree o where o.number = t.number and o.oid = i.inhparent) limit 1),
           fence.unusable_column(c.oid, r.pattern)
      from tree t join rule r on r.number = t.number join pg_class c on c.oid = t.oid
      join pg_namespace n on n.oid = c.relnamespace
     order by 1, 2";

/// Tables under guard that are not among these, and what takes their guards away.
const FORGOTTEN: &str = "
    select t.tgrelid::regclass::text,
           string_agg(format('drop trigger %I on %s;', t.tgname, t.tgrelid::regclass), E'\\n')
      from pg_trigger t join pg_proc p on p.oid = t.tgfoid join pg_class c on c.oid = t.tgrelid
      join pg_namespace n on n.oid = c.relnamespace
     where p.pronamespace = 'fence'::regnamespace and t.tgparentid = 0
       and n.nspname || '.' || c.relname <> all ($1::text[])
     group by t.tgrelid order by 1";

/// Looks for everything that is missing, problems first.
///
/// # Errors
/// [`CallError`] if the server cannot be asked.
pub async fn check(config: &PostgresConfig) -> Result<Vec<Finding>, CallError> {
    let client = admin::log_in(&upstream::server(config)?, &admin::login(config)).await?;
    let mut checked = Checked::new(client);
    if checked.server().await? && checked.functions(config).await? {
        checked.policy(config.policy).await?;
        checked.owner().await?;
        checked.tables(&config.guards).await?;
        checked.rights_over_guards().await?;
        checked.ways_around(config).await?;
    }
    if config.pooler.is_some() {
        checked.pooler(&upstream::for_clients(config)?).await;
    }
    checked
        .findings
        .sort_by_key(|finding| finding.severity == Severity::Note);
    Ok(checked.findings)
}

/// Rights with which applications could remove the guards, reported to the administrator after an
/// installation.
pub(super) async fn rights_over_guards(client: Client) -> Result<Vec<Finding>, CallError> {
    let mut checked = Checked::new(client);
    checked.rights_over_guards().await?;
    Ok(checked.findings)
}

pub(super) struct Checked {
    client: Client,
    findings: Vec<Finding>,
}

pub(super) type Outcome<T> = Result<T, CallError>;

impl Checked {
    fn new(client: Client) -> Checked {
        Checked {
            client,
            findings: Vec::new(),
        }
    }

    fn problem(&mut self, what: impl Into<String>, remedy: impl Into<String>) {
        self.findings.push(Finding::problem(what, remedy));
    }

    /// Guarded tables can be written without a ticket.
    fn opening(&mut self, what: impl Into<String>, remedy: impl Into<String>) {
        self.findings.push(Finding::problem(what, remedy).opening());
    }

    pub(super) fn note(&mut self, what: impl Into<String>, remedy: Option<String>) {
        self.findings.push(Finding::note(what, remedy));
    }

    pub(super) async fn rows(
        &self,
        sql: &str,
        parameters: &[&(dyn ToSql + Sync)],
    ) -> Outcome<Vec<tokio_postgres::Row>> {
        self.client
            .query(sql, parameters)
            .await
            .map_err(|error| server_error(&error))
    }

    /// Whether the rest can be looked at.
    async fn server(&mut self) -> Outcome<bool> {
        let sql =
            "select current_setting('server_version_num')::int, current_setting('server_version'),
            (select obj_description(n.oid, 'pg_namespace') from pg_namespace n
              where n.nspname = 'fence')";
        let rows = self.rows(sql, &[]).await?;
        let Some(row) = rows.first() else {
            return Ok(false);
        };
        let (number, version): (i32, &str) = (get(row, 0)?, get(row, 1)?);
        if number < 140_000 {
            self.problem(
                format!("the server is PostgreSQL {version}; the fence needs 14 or newer"),
                "upgrade the server",
            );
            return Ok(false);
        }
        match get::<Option<&str>>(row, 2)? {
            Some(VERSION) => Ok(true),
            Some(other) => {
                let what =
                    format!("this gateway needs {VERSION:?}, and this database has {other:?}");
                let number = |text: &str| text.rsplit(' ').next()?.parse::<u32>().ok();
                let remedy = if number(other) > number(VERSION) {
                    "upgrade this gateway"
                } else {
                    "run `gateway install` of this release: the marks stay"
                };
                self.problem(what, remedy);
                Ok(false)
            }
            None => {
                self.opening(
                    "the fence is not installed in this database",
                    "run `gateway install`",
                );
                Ok(false)
            }
        }
    }

    /// Whether they can be called: the rest is looked at through them.
    async fn functions(&mut self, config: &PostgresConfig) -> Outcome<bool> {
        let rows = self.rows(FUNCTIONS, &[&&INTERNAL[..]]).await?;
        if rows.is_empty() {
            self.opening(
                "the functions of the fence are missing",
                "run `gateway install`",
            );
        }
        let mut callable = !rows.is_empty();
        for row in &rows {
            let function: &str = get(row, 0)?;
            if !get::<bool>(row, 1)? {
                callable = false;
                self.problem(
                    format!("the gateway's role may not call {function}"),
                    format!(
                        "grant usage on schema fence to {role}; \
                         grant execute on function {function} to {role};",
                        role = identifier(&config.user)
                    ),
                );
            }
            if get(row, 2)? {
                self.problem(
                    format!("everybody may call {function}"),
                    format!("revoke all on function {function} from public;"),
                );
            }
            if !get::<bool>(row, 3)? {
                self.problem(
                    format!("{function} does not belong to fence_owner"),
                    format!("alter function {function} owner to fence_owner;"),
                );
            }
        }
        Ok(callable)
    }

    /// Whether the database does what the configuration says, which is looked at as a whole: a
    /// fence that is believed to refuse, and only observes, would be worse than none.
    async fn policy(&mut self, wanted: Policy) -> Outcome<()> {
        let rows = self.rows("select fence.observes()", &[]).await?;
        let observes = match rows.first() {
            Some(row) => get(row, 0)?,
            None => false,
        };
        match (wanted, observes) {
            (Policy::Require, true) => self.problem(
                "the fence in this database only observes, and the configuration says that it \
                 refuses",
                "run `gateway install`, or set policy = \"observe\"",
            ),
            (Policy::Observe, false) => self.problem(
                "the fence in this database refuses, and the configuration says that it only \
                 observes",
                "run `gateway install`, or set policy = \"require\"",
            ),
            _ => {}
        }
        Ok(())
    }

    async fn owner(&mut self) -> Outcome<()> {
        let sql = "select rolsuper, rolcanlogin, pg_has_role(oid, 'pg_signal_backend', 'usage'),
            pg_has_role(oid, 'pg_read_all_stats', 'usage')
            from pg_roles where rolname = 'fence_owner'";
        let rows = self.rows(sql, &[]).await?;
        let Some(row) = rows.first() else {
            self.problem("the role fence_owner is missing", "run `gateway install`");
            return Ok(());
        };
        for (at, wanted, what, remedy) in [
            (
                0,
                false,
                "is a superuser",
                "alter role fence_owner nosuperuser;",
            ),
            (1, false, "can log in", "alter role fence_owner nologin;"),
            (
                2,
                true,
                "cannot end backends",
                "grant pg_signal_backend to fence_owner;",
            ),
            (
                3,
                true,
                "cannot see backends",
                "grant pg_read_all_stats to fence_owner;",
            ),
        ] {
            if get::<bool>(row, at)? != wanted {
                self.problem(format!("the role fence_owner {what}"), remedy);
            }
        }
        Ok(())
    }

    async fn tables(&mut self, rules: &[TableRule]) -> Outcome<()> {
        let column = |of: fn(&TableRule) -> &str| rules.iter().map(of).collect::<Vec<_>>();
        let rows = self
            .rows(
                TABLES,
                &[
                    &column(|rule| &rule.schema),
                    &column(|rule| &rule.table),
                    &column(|rule| guard_arguments(&rule.lock).0),
                    &column(|rule| guard_arguments(&rule.lock).1),
                ],
            )
            .await?;
        let mut there = vec![false; rules.len()];
        let mut names = Vec::with_capacity(rows.len());
        for row in &rows {
            names.push(get::<&str>(row, 1)?);
            let number = usize::try_from(get::<i64>(row, 0)?).unwrap_or(0);
            let Some((at, rule)) = rules.iter().enumerate().nth(number.wrapping_sub(1)) else {
                continue;
            };
            if let Some(there) = there.get_mut(at) {
                *there = true;
            }
            self.table(rule, row)?;
        }
        for (rule, _) in rules.iter().zip(there).filter(|(_, there)| !there) {
            self.problem(
                format!("there is no table {rule}"),
                "correct the guard rule, or create it",
            );
        }
        for row in &self.rows(FORGOTTEN, &[&names]).await? {
            let what =
                "is under guard by no rule of this configuration; if no other gateway has one";
            self.note(format!("{} {what}:", get::<&str>(row, 0)?), get(row, 1)?);
        }
        Ok(())
    }

    /// One table of a rule's tree.
    fn table(&mut self, rule: &TableRule, row: &tokio_postgres::Row) -> Outcome<()> {
        let name: &str = get(row, 1)?;
        if let Some(unusable) = get::<Option<&str>>(row, 4)? {
            let (_, pattern) = guard_arguments(&rule.lock);
            self.problem(
                format!("the rows of {name} cannot have the locks {pattern:?}: {unusable}"),
                "name them by other columns in the guard rule",
            );
        }
        if !get::<bool>(row, 2)? {
            let what = format!("{name} is not under guard, or not as the rule of {rule} says");
            let finding = Finding::problem(what, "run `gateway install`");
            // A partition without its own trigger still has its parent's, for all that comes
            // through that.
            let is_named = *name == rule.to_string();
            self.findings
                .push(if is_named { finding.opening() } else { finding });
        }
        if let Some(parent) = get::<Option<&str>>(row, 3)? {
            self.problem(
                format!("writes to {parent} reach {name} without firing its trigger"),
                format!("write the guard rule for {parent} instead"),
            );
        }
        Ok(())
    }

    /// Checks only that the pooler is reachable. Which users may log in, and which server it leads
    /// to, shows when a client connects. If it leads to another server, all writes are refused.
    async fn pooler(&mut self, pooler: &Target) {
        if let Err(error) = upstream::dial(pooler).await {
            self.problem(
                format!("the pooler cannot be reached: {error}"),
                "start it, or correct [postgres.pooler]",
            );
        }
        self.note(
            "through a pooler it is not seen whether a role may become a superuser",
            Some("let the pooler admit no role that is a member of one".to_owned()),
        );
    }
}
