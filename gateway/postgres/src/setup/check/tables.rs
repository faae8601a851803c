//! Checks the tables that the guard rules name: their triggers, parents and key columns.

use gateway_core::rules::{LockPattern, Piece, TableLock, TableRule, rule_for};
use tokio_postgres::Row;

use super::{Checked, INSTALL, Outcome};
use crate::fence::admin::get;
use crate::setup::sql::{guard_arguments, literal};

/// Finds all relations with one of these names that a client could write to.
const NAMED: &str = "
    select c.oid, n.nspname::text, c.relname::text, c.relkind in ('r', 'p'),
           c.relkind = 'p' or c.relhassubclass
      from pg_class c join pg_namespace n on n.oid = c.relnamespace
     where c.relname = any ($1::text[]::name[]) and c.relkind in ('r', 'p', 'v', 'f')
       and n.nspname not in ('fence', 'information_schema') and not starts_with(n.nspname, 'pg_')
     order by 2, 3";

/// Lists these tables with their partitions and child tables: the position of the root, the name,
/// the state of the triggers, a parent without the same guard, and an unusable key column.
const TREES: &str = "
    with recursive root as (
      select * from unnest($1::oid[], $2::text[], $3::text[], $4::text[])
        with ordinality r (oid, kind, pattern, migration, number)
    ), tree (number, oid, kind, pattern, migration) as (
      select r.number, r.oid, r.kind, r.pattern, r.migration from root r
      union select t.number, i.inhrelid, t.kind, t.pattern, t.migration
        from pg_inherits i join tree t on i.inhparent = t.oid
    ), stray as (
      select i.inhrelid, min(i.inhparent::regclass::text) as parent
        from tree t join pg_inherits i on i.inhrelid = t.oid
        left join tree p on p.oid = i.inhparent and p.kind = t.kind and p.pattern = t.pattern
       where p.oid is null group by 1)
    select t.number, c.oid, n.nspname || '.' || c.relname,
           fence.guard_state(c.oid, t.kind, t.pattern, t.migration), s.parent,
           case t.kind when 'rows' then fence.unusable_column(c.oid, t.pattern) end
      from tree t join pg_class c on c.oid = t.oid join pg_namespace n on n.oid = c.relnamespace
      left join stray s on s.inhrelid = t.oid
     order by 1, 3";

/// The start of the result of `fence.unusable_column` for a missing column. Installed fences return
/// only a text, so these words must not change.
const NO_COLUMN: &str = "it has no column";

/// Lists the rules that `gateway install` has applied, for any configuration.
const INSTALLED: &str =
    "select r ->> 'schema', r ->> 'table' from jsonb_array_elements(fence.rules()) r";

/// Lists guarded tables other than those in `$1`.
const FORGOTTEN: &str = "
    select n.nspname::text, c.relname::text
      from pg_trigger t join pg_proc p on p.oid = t.tgfoid join pg_class c on c.oid = t.tgrelid
      join pg_namespace n on n.oid = c.relnamespace
     where p.pronamespace = 'fence'::regnamespace and t.tgparentid = 0 and c.oid <> all ($1::oid[])
     group by 1, 2 order by 1, 2";

/// Finds text columns in which the database takes two spellings for one key: by the column's
/// collation, by a unique index with such a collation, or by one on an expression like `lower(c)`.
const SPELLINGS: &str = "
    select a.attrelid::regclass::text, quote_ident(a.attname)
      from unnest($1::oid[], $2::text[]) k (oid, name)
      join pg_attribute a on a.attrelid = k.oid and a.attname = k.name
      join pg_collation c on c.oid = a.attcollation
     where not c.collisdeterministic or exists (
       select from pg_index i, unnest(i.indkey::int2[], i.indcollation::oid[]) p (number, rules)
         left join pg_collation o on o.oid = p.rules
        where i.indrelid = k.oid and i.indisunique
          and (p.number = a.attnum and not o.collisdeterministic
               or p.number = 0 and i.indexprs::text like '%:varattno ' || a.attnum || ' %'))
     order by 1, 2";

/// Whether any role but a superuser gets `session_replication_role = replica` by a setting.
const REPLICA_BY_SETTING: &str = "
    select current_setting('session_replication_role') = 'replica' or exists (
      select from pg_db_role_setting s left join pg_roles r on r.oid = s.setrole
        left join pg_database d on d.oid = s.setdatabase, unnest(s.setconfig) setting
       where lower(setting) = 'session_replication_role=replica' and r.rolsuper is not true
         and coalesce(d.datname = current_database(), true))";

/// Whether any role but a superuser may set `session_replication_role` (since PostgreSQL 15).
const REPLICA_BY_GRANT: &str = "
    select exists (select from pg_roles r
      where not r.rolsuper and has_parameter_privilege(r.oid, 'session_replication_role', 'set'))";

/// Lists the tables with a lock that keeps a trigger from being created, such as that of a `COPY`.
const IN_USE: &str = "
    select l.relation from pg_locks l join pg_database d on d.oid = l.database
     where d.datname = current_database() and l.locktype = 'relation' and l.granted
       and l.mode not in ('AccessShareLock', 'RowShareLock', 'SIReadLock')";

const HAS_EVENT_TRIGGER: &str = "
    select exists (select from pg_event_trigger e
      where e.evtname = 'fence_guard_new_tables' and e.evtenabled in ('O', 'A'))";

/// A table, view or other relation that a guard rule names.
pub(super) struct Named<'a> {
    oid: u32,
    name: String,
    rule: &'a TableRule,
    is_table: bool,
    is_parent: bool,
}

impl Checked {
    pub(super) async fn tables(&mut self, rules: &[TableRule]) -> Outcome<()> {
        let named = self.named(rules).await?;
        let installed = self.installed().await?;
        self.absent(rules, &named, &installed);
        let tables: Vec<_> = named.iter().filter(|named| named.is_table).collect();
        let rows = self.trees(&tables).await?;
        let may_be_replica = self.may_be_replica().await?;
        let in_use = self.in_use(&rows).await?;
        let mut covered = Vec::with_capacity(rows.len());
        for row in &rows {
            covered.push(get::<u32>(row, 1)?);
            let number = usize::try_from(get::<i64>(row, 0)?).unwrap_or(0);
            if let Some(root) = tables.get(number.wrapping_sub(1)) {
                let is_its_rule =
                    |it: &TableRule| it.schema == root.rule.schema && it.table == root.rule.table;
                let is_loading = in_use.contains(&root.oid)
                    && root.rule.has_schema_pattern()
                    && installed.iter().any(is_its_rule);
                self.table(root, row, may_be_replica, is_loading)?;
            }
        }
        self.forgotten(&covered, &installed).await?;
        self.spellings(&named).await?;
        self.new_tables(rules, &named).await
    }

    /// Finds the relations that the guard rules name.
    pub(super) async fn named<'a>(&self, rules: &'a [TableRule]) -> Outcome<Vec<Named<'a>>> {
        let names: Vec<_> = rules.iter().map(|rule| rule.table.as_str()).collect();
        let mut named = Vec::new();
        for row in &self.rows(NAMED, &[&names]).await? {
            let (schema, table): (&str, &str) = (get(row, 1)?, get(row, 2)?);
            if let Some(rule) = rule_for(rules, schema, table) {
                named.push(Named {
                    oid: get(row, 0)?,
                    name: format!("{schema}.{table}"),
                    rule,
                    is_table: get(row, 3)?,
                    is_parent: get(row, 4)?,
                });
            }
        }
        Ok(named)
    }

    /// Warns of key columns in which two spellings of one key would have two different locks.
    pub(super) async fn spellings(&mut self, named: &[Named<'_>]) -> Outcome<()> {
        let (mut tables, mut columns) = (Vec::new(), Vec::new());
        for table in named {
            let TableLock::OfRow(lock) = &table.rule.lock else {
                continue;
            };
            for piece in lock.pieces() {
                if let Piece::Column(column) = piece {
                    tables.push(table.oid);
                    columns.push(column);
                }
            }
        }
        for row in &self.rows(SPELLINGS, &[&tables, &columns]).await? {
            let (table, column): (&str, &str) = (get(row, 0)?, get(row, 1)?);
            self.note(
                format!(
                    "two spellings of {column} can be one key of {table}, by a collation or an \
                     index that ignores case; their locks differ, and do not exclude each other"
                ),
                Some(format!(
                    "name the lock by another column, or give {column} and its unique indexes a \
                     deterministic collation (\"C\") and store one spelling"
                )),
            );
        }
        Ok(())
    }

    /// If new tables are expected and no event trigger will guard them, tells the operator which
    /// function to call for them.
    pub(super) async fn new_tables(
        &mut self,
        rules: &[TableRule],
        named: &[Named<'_>],
    ) -> Outcome<()> {
        let grows = rules.iter().any(TableRule::has_schema_pattern)
            || named.iter().any(|named| named.is_parent);
        if grows && !self.is_true(HAS_EVENT_TRIGGER).await? {
            self.note(
                "no event trigger guards new partitions and tenants, so they lack the fence's \
                 triggers at first: run `gateway install` as a superuser, or run this in each \
                 transaction that creates them",
                Some("select fence.guard_new_tables();".to_owned()),
            );
        }
        Ok(())
    }

    async fn installed(&self) -> Outcome<Vec<TableRule>> {
        let mut rules = Vec::new();
        for row in &self.rows(INSTALLED, &[]).await? {
            rules.push(TableRule {
                schema: get(row, 0)?,
                table: get(row, 1)?,
                // Use a placeholder for the rule's lock, because only the schema and table names of
                // installed guard rules are compared.
                lock: TableLock::Any(LockPattern::Prefix(String::new())),
            });
        }
        Ok(rules)
    }

    /// Reports rules whose table is gone, or has been replaced by a relation without triggers.
    fn absent(&mut self, rules: &[TableRule], named: &[Named<'_>], installed: &[TableRule]) {
        for view in named.iter().filter(|named| !named.is_table) {
            self.problem(
                format!(
                    "{} is a view or a foreign table, and is not under guard",
                    view.name
                ),
                "write the guard rule for the table that has its rows, and run `gateway install`",
            );
        }
        for rule in rules {
            let is_same =
                |other: &TableRule| other.schema == rule.schema && other.table == rule.table;
            let is_installed = installed.iter().any(is_same);
            let what = format!("there is no table {rule}");
            let exists = named.iter().any(|named| is_same(named.rule));
            match (rule.has_schema_pattern(), is_installed) {
                (true, true) => {}
                (true, false) => self.harmless(
                    format!(
                        "the rule for {rule} is not installed for new schemas, so their tables \
                         would not be guarded"
                    ),
                    INSTALL,
                ),
                (false, _) if exists => {}
                (false, true) => {
                    self.harmless(
                        what,
                        "the table was dropped or renamed: remove or change its guard rule",
                    );
                }
                // The guard rule may be misspelt, which would leave the intended table unguarded.
                (false, false) => self.problem(what, "correct the guard rule, or create it"),
            }
        }
    }

    async fn trees(&self, roots: &[&Named<'_>]) -> Outcome<Vec<Row>> {
        let oids: Vec<_> = roots.iter().map(|root| root.oid).collect();
        let locks = roots.iter().map(|root| &root.rule.lock);
        let (kinds, patterns): (Vec<_>, Vec<_>) = locks.clone().map(guard_arguments).unzip();
        let migrations: Vec<_> = locks
            .map(|lock| Some(lock.migration_lock()?.as_str()))
            .collect();
        self.rows(TREES, &[&oids, &kinds, &patterns, &migrations])
            .await
    }

    /// Returns the tables that cannot get a trigger now, if any table in `trees` has none.
    async fn in_use(&self, trees: &[Row]) -> Outcome<Vec<u32>> {
        if !trees.iter().any(|row| matches!(get(row, 3), Ok("new"))) {
            return Ok(Vec::new());
        }
        let rows = self.rows(IN_USE, &[]).await?;
        rows.iter().map(|row| get(row, 0)).collect()
    }

    /// Checks the triggers of one table: `root` itself, or one of its partitions or child tables.
    /// `is_loading` is true for a tenant that the gateway will guard once its writer has finished.
    fn table(
        &mut self,
        root: &Named<'_>,
        row: &Row,
        may_be_replica: bool,
        is_loading: bool,
    ) -> Outcome<()> {
        let (rule, name) = (root.rule, get::<&str>(row, 2)?);
        let is_root = get::<u32>(row, 1)? == root.oid;
        if let Some(unusable) = get::<Option<&str>>(row, 5)? {
            let lock = rule.lock.to_string();
            let what = format!("the rows of {name} cannot have the locks {lock:?}: {unusable}");
            let remedy = "use other columns for the lock's name in the guard rule";
            if unusable.starts_with(NO_COLUMN) {
                // A missing key column lets no stale write through, because the trigger then fails
                // on every write.
                self.harmless(what, remedy);
            } else {
                self.problem(what, remedy);
            }
        }
        let state: &str = get(row, 3)?;
        self.has_new_tables |= state == "new" && (!is_root || rule.has_schema_pattern());
        let unguarded = || {
            format!(
                "{name} is not under guard, or not as the rule of {rule} says: its triggers are \
                 missing, disabled or differ from the configuration"
            )
        };
        let origin =
            || format!("the guard of {name} is off under session_replication_role = replica");
        match state {
            "right" => {}
            // A new partition without triggers is harmless: writes through its parent are guarded,
            // and the gateway adds the triggers next.
            "new" if !is_root => self.harmless(unguarded(), INSTALL),
            "new" if is_loading => self.harmless(
                format!("{name} is not under guard yet: a restore or another writer has locked it"),
                "wait: a gateway guards it as soon as that transaction has ended",
            ),
            // After a plain `ENABLE TRIGGER`, the trigger does not fire under
            // `session_replication_role = replica`.
            "origin" if may_be_replica => {
                self.problem(
                    format!(
                        "{}, and not only superusers can have that setting, so applications could \
                         write without a ticket",
                        origin()
                    ),
                    INSTALL,
                );
            }
            "origin" => self.harmless(origin(), INSTALL),
            "migration" => self.harmless(
                format!("{name} has another migration_lock than the rule of {rule} says"),
                INSTALL,
            ),
            "merge" => self.problem(
                format!(
                    "on this release of PostgreSQL, a MERGE in a WITH query can pass the guard of \
                     {name} unchecked"
                ),
                "run `gateway install`, or upgrade to 15.16, 16.12, 17.8, 18.2 or later",
            ),
            _ => self.problem(unguarded(), INSTALL),
        }
        if let Some(parent) = get::<Option<&str>>(row, 4)? {
            self.problem(
                format!("writes to {parent} reach {name} without firing its trigger"),
                format!("write the guard rule for {parent} instead"),
            );
        }
        Ok(())
    }

    async fn forgotten(&mut self, covered: &[u32], installed: &[TableRule]) -> Outcome<()> {
        for row in &self.rows(FORGOTTEN, &[&covered]).await? {
            let (schema, table): (&str, &str) = (get(row, 0)?, get(row, 1)?);
            let name = format!("{schema}.{table}");
            let rule = rule_for(installed, schema, table).map(ToString::to_string);
            let rule = literal(rule.as_deref().unwrap_or(&name));
            let remedy = format!("select fence.unguard({rule});");
            let what = "is under guard by no rule of this configuration: it still has the fence's \
                        triggers; if no other gateway has a rule for it, remove the guard";
            self.note(format!("{name} {what}:"), Some(remedy));
        }
        Ok(())
    }

    /// Whether a role that is not a superuser can run with `session_replication_role = replica`.
    async fn may_be_replica(&self) -> Outcome<bool> {
        Ok(self.is_true(REPLICA_BY_SETTING).await?
            || self.release >= 150_000 && self.is_true(REPLICA_BY_GRANT).await?)
    }

    async fn is_true(&self, sql: &str) -> Outcome<bool> {
        let rows = self.rows(sql, &[]).await?;
        rows.first().map_or(Ok(false), |row| get(row, 0))
    }
}
