//! `gateway check`: finds the reasons why the guard rules do not hold in a MariaDB or MySQL server,
//! and their remedies. Reads through procedures of the fence, because the gateway's own account
//! sees little; changes nothing.

mod bypasses;
mod host_cache;

use std::collections::HashSet;

use mysql_async::{Conn, Params, Row};

use super::guard::{self, EVENTS, Trigger, is_own_schema};
use super::script::{REVISION, VERSION, VERSION_PREFIX};
use crate::backend::mysql::fence::primary::{self, Settings};
use crate::backend::mysql::wire::connection::{self, field, server_error};
use crate::config::{MysqlConfig, UpstreamTls};
use crate::net::upstream::CallError;
use crate::rules::{TableRule, rule_for};
use crate::telemetry::findings::{Finding, Severity};

/// The oldest version of the fence that this gateway can serve with.
const VERSION_MIN: u32 = 3;

/// The first version of the fence whose procedures can describe logins, schemas, columns and views.
const VERSION_DESCRIBING: u32 = 4;

/// The first version of the fence that works without guard rules.
const VERSION_BINDING: u32 = 6;

/// The tables of the fence, each with the schema version that introduced it.
const FENCE_TABLES: [(&str, u32); 9] = [
    ("added", 4),
    ("boot", 3),
    ("era", 3),
    ("floor", 3),
    ("guarded", 4),
    ("held", 3),
    ("hw", 3),
    ("listed", 7),
    ("session", 3),
];

const PLAIN_CLIENTS: &str = "but clients may connect to the gateway without it";
const REQUIRE_TLS: &str = "set `required = true` in the section [tls]";
/// The suffix of an error message that a stored procedure has raised with SIGNAL.
const SIGNALLED: &str = "[1644]";

const INSTALL: &str = "run `gateway install`";

/// Privileges on the fence's schema that only the fence's own accounts should have.
const OVER_FENCE: &str = "INSERT,UPDATE,DELETE,CREATE,DROP,ALTER,TRIGGER,EXECUTE,CREATE ROUTINE,\
    ALTER ROUTINE,CREATE TEMPORARY TABLES,SUPER,SET USER,BINLOG REPLAY,SESSION_VARIABLES_ADMIN,\
    SYSTEM_VARIABLES_ADMIN";

/// Returns all findings, problems first.
///
/// # Errors
/// [`CallError`] if the server cannot be asked.
pub async fn check(config: &MysqlConfig) -> Result<Vec<Finding>, CallError> {
    let config = &primary::locate(config).await?;
    let mut conn = connection::connect(connection::driver_config(config)).await?;
    let is_mariadb = connection::known_server(&mut conn).await?;
    let mut checked = Checked {
        conn,
        version: 0,
        ever_guarded: Vec::new(),
        findings: Vec::new(),
    };
    if !is_mariadb && config.forbids_tls && !config.host.starts_with('/') {
        checked.note(
            "with mysql.tls = \"disable\", a first login with caching_sha2_password works only \
             for clients that use no TLS and fetch the server's public key",
            "remove mysql.tls, or set the driver's option: allowPublicKeyRetrieval=true for \
             Connector/J, --get-server-public-key for mysql",
        );
    }
    if checked.server(config).await? {
        checked.revision(is_mariadb).await?;
        checked.fence_rights(config).await?;
        checked.probe_authentication(config).await?;
        checked.host_cache().await?;
        for row in &checked.rows("call fence.look_at_guarded()", ()).await? {
            checked.ever_guarded.push((field(row, 0)?, field(row, 1)?));
        }
        let mut tables = Vec::new();
        for rule in &config.guards {
            let has_tenants = rule.has_schema_pattern();
            for (rule, is_new) in checked.tables_of(rule, &config.guards).await? {
                let known = checked.findings.len();
                let is_table = checked.table(&rule, is_new).await?;
                for finding in checked.findings.iter_mut().skip(known) {
                    finding.tenant = (has_tenants && finding.opens).then(|| rule.schema.clone());
                }
                if is_table {
                    checked.key_columns(&rule).await?;
                    tables.push(rule);
                }
            }
        }
        if !tables.is_empty() {
            checked.cascades(&tables, &config.guards).await?;
            checked.table_rights(&tables).await?;
        }
        checked.forgotten(&config.guards).await?;
    }
    connection::disconnect(checked.conn).await;
    let mut findings = checked.findings;
    findings.sort_by_key(|finding| finding.severity == Severity::Note);
    Ok(findings)
}

/// Builds the statement that revokes an excess right. For global rights it is a comment, because an
/// operator who runs all remedies would otherwise lock the administrators out.
fn revocation(rights: &str, scope: &str, grantee: &str) -> String {
    let statement = format!("revoke {rights} on {scope} from {grantee};");
    match scope {
        "*.*" => format!("-- unless this account is an administrator: {statement}"),
        _ => statement,
    }
}

/// Describes the version of the fence that this gateway installs.
pub(crate) fn fence_version() -> String {
    format!("version {VERSION}, revision {REVISION}")
}

struct Checked {
    conn: Conn,
    /// The version of the installed fence.
    version: u32,
    /// Schemas and names of all tables on which the fence's triggers were ever installed, including
    /// dropped tables.
    ever_guarded: Vec<(String, String)>,
    findings: Vec<Finding>,
}

type Outcome<T> = Result<T, CallError>;

impl Checked {
    /// Reports a problem that stops the gateway from serving clients.
    fn problem(&mut self, what: impl Into<String>, remedy: impl Into<String>) {
        self.findings.push(Finding::problem(what, remedy));
    }

    /// Reports a problem that does not stop the gateway from serving clients.
    fn harmless(&mut self, what: impl Into<String>, remedy: impl Into<String>) {
        self.findings
            .push(Finding::problem(what, remedy).harmless());
    }

    fn note(&mut self, what: impl Into<String>, remedy: impl Into<String>) {
        self.findings.push(Finding::note(what, Some(remedy.into())));
    }

    async fn rows(&mut self, sql: &str, parameters: impl Into<Params> + Send) -> Outcome<Vec<Row>> {
        let rows = connection::ask(&mut self.conn, sql, parameters.into()).await;
        rows.map_err(|error| server_error(&error))
    }

    /// Checks the server and the fence's schema. Returns whether the rest can be checked.
    async fn server(&mut self, config: &MysqlConfig) -> Outcome<bool> {
        let mut settings = Settings::read(&mut self.conn).await?;
        let rows = match self.rows("call fence.look_at_server()", ()).await {
            Err(CallError::NotInstalled { reason, .. }) => {
                self.findings.extend(primary::problems(&settings));
                let what = format!("the fence is not installed in this server ({reason})");
                self.problem(what, INSTALL);
                return Ok(false);
            }
            rows => rows?,
        };
        let row = rows.first().ok_or_else(connection::no_row)?;
        settings.is_replica = field::<i64>(row, 4)? > 0;
        settings.is_cluster |= field::<i64>(row, 5)? > 0;
        self.findings.extend(primary::problems(&settings));
        if settings.requires_tls && !config.clients_need_tls {
            self.note(
                format!("the server demands TLS, {PLAIN_CLIENTS}"),
                REQUIRE_TLS,
            );
        }
        let comment: Option<String> = field(row, 2)?;
        let version = comment
            .as_deref()
            .and_then(|it| it.strip_prefix(VERSION_PREFIX));
        self.version = version.and_then(|number| number.parse().ok()).unwrap_or(0);
        let found = comment.as_deref().unwrap_or_default();
        let other = format!(
            "this gateway is for version {VERSION} of the fence, and the schema fence has {found:?}"
        );
        match self.version {
            VERSION => self.own_grants(config).await?,
            ..VERSION_BINDING if config.guards.is_empty() => {
                self.problem(other, "run `gateway install` of this version");
                return Ok(false);
            }
            ..VERSION_MIN => {
                self.problem(other, "run `gateway install` of this version");
                return Ok(false);
            }
            VERSION_MIN..VERSION => self.harmless(other, "run `gateway install` of this version"),
            // During a rolling upgrade, this gateway cannot check the triggers that a newer version
            // has installed.
            _ => {
                self.harmless(other, "upgrade this gateway");
                return Ok(false);
            }
        }
        Ok(self.fence_tables(&field::<Option<String>>(row, 3)?.unwrap_or_default()))
    }

    /// Notes an earlier revision, and routines that ignore `read_only`. Neither lets a stale write
    /// through.
    async fn revision(&mut self, is_mariadb: bool) -> Outcome<()> {
        let sql = "call fence.look_at_revision()";
        let rows = self.rows_if_installed(sql, ()).await?.unwrap_or_default();
        let (revision, ignores_read_only) = match rows.first() {
            Some(row) => (field(row, 0)?, field(row, 1)?),
            None => (1, !is_mariadb),
        };
        if self.version == VERSION && revision < REVISION {
            let what = format!(
                "this gateway is for revision {REVISION} of the fence, and its account can use \
                 only revision {revision}"
            );
            self.note(what, INSTALL);
        }
        if ignores_read_only {
            self.note(
                "fence_owner@localhost has CONNECTION_ADMIN, which overrides read_only: a gateway \
                 can write on a demoted server, and so break its replication",
                "run `gateway install` of this version; until then, demote with super_read_only",
            );
        }
        Ok(())
    }

    /// Notices a fence that only another configuration has upgraded, for its own account.
    async fn own_grants(&mut self, config: &MysqlConfig) -> Outcome<()> {
        let sql = "call fence.end_older('', '', 0, 0, false)";
        if self.rows_if_installed(sql, ()).await?.is_none() {
            let what = format!(
                "the account {} lacks this version's rights in the fence, so tickets protect only \
                 guarded tables",
                config.user
            );
            self.harmless(what, INSTALL);
        }
        Ok(())
    }

    /// Checks the fence's tables, given as `name engine,name engine`. Returns whether none is
    /// missing.
    fn fence_tables(&mut self, list: &str) -> bool {
        let tables = list.split(',').filter_map(|table| table.split_once(' '));
        for (name, since) in FENCE_TABLES {
            match (name, tables.clone().find(|it| it.0 == name).map(|it| it.1)) {
                _ if since > self.version => {}
                ("boot" | "era", Some("MEMORY")) => {}
                // Version 3 of the fence needs the tables `boot` and `era` in memory, because it
                // relies on a restart emptying them.
                (_, Some("InnoDB")) if self.version > 3 || !matches!(name, "boot" | "era") => {}
                (_, None) => {
                    self.problem(format!("the table fence.{name} is missing"), INSTALL);
                    return false;
                }
                (_, Some(engine)) => self.problem(
                    format!("the table fence.{name} has been changed to the engine {engine}"),
                    "drop the schema fence while nobody writes, and install it again",
                ),
            }
        }
        true
    }

    /// Finds accounts whose login restrictions (address or TLS) the server checks against the
    /// gateway's connection rather than the client's.
    async fn probe_authentication(&mut self, config: &MysqlConfig) -> Outcome<()> {
        if self.version < VERSION_DESCRIBING {
            return Ok(());
        }
        for row in &self.rows("call fence.look_at_logins()", ()).await? {
            let (user, host): (String, String) = (field(row, 0)?, field(row, 1)?);
            let is = |at: usize| field::<Option<bool>>(row, at).map(|flag| flag == Some(true));
            if is(5)? && !config.allow_superusers {
                continue;
            }
            let account = format!("'{user}'@'{host}'");
            if is(2)? || is(3)? && config.host.starts_with('/') {
                self.note(
                    format!(
                        "{account} logs in without a password from the gateway's address or \
                         socket, so every client of the gateway can use it"
                    ),
                    format!("alter user {account} identified by '...';"),
                );
            }
            if is(4)? && config.tls != UpstreamTls::Disable && !config.clients_need_tls {
                self.note(
                    format!("{account} demands TLS, {PLAIN_CLIENTS}"),
                    REQUIRE_TLS,
                );
            }
        }
        Ok(())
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
            // The server's plugins need this account's rights, and it is locked for logins.
            if grantee == "'mysql.session'@'localhost'" && scope == "*.*" {
                continue;
            }
            let remedy = revocation(&rights, &scope, &grantee);
            let what = format!("{grantee} can switch the fence off: {rights} on {scope}");
            if scope == "*.*" {
                self.findings.push(Finding::note(what, Some(remedy)));
            } else {
                self.problem(what, remedy);
            }
        }
        Ok(())
    }

    /// Expands the guard rules into one rule for each matching table. The flag marks a table that
    /// matches a pattern and has never had the fence's triggers.
    async fn tables_of(
        &mut self,
        rule: &TableRule,
        rules: &[TableRule],
    ) -> Outcome<Vec<(TableRule, bool)>> {
        if !rule.has_schema_pattern() {
            return Ok(vec![(rule.clone(), false)]);
        }
        let mut tables = Vec::new();
        if self.version < VERSION_DESCRIBING {
            self.problem(
                format!("this fence cannot guard the pattern {rule}"),
                INSTALL,
            );
            return Ok(tables);
        }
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
                tables.push((rule.in_schema(&schema), !field::<bool>(row, 1)?));
            }
        }
        if !has_match {
            self.findings.push(guard::unmatched_pattern(rule));
        }
        Ok(tables)
    }

    /// Checks a table's kind, engine and triggers. Returns whether the rest can be checked.
    async fn table(&mut self, rule: &TableRule, is_new: bool) -> Outcome<bool> {
        let sql = "call fence.look_at_table(?, ?)";
        let rows = self.rows(sql, (&rule.schema, &rule.table)).await?;
        let Some(first) = rows.first() else {
            // Version 3 of the fence cannot tell a dropped table from a view.
            let was_guarded = self.ever_guarded.iter().any(|table| names(rule, table));
            if was_guarded && self.version >= VERSION_DESCRIBING {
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
        let triggers = Trigger::all(&rows)?;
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

    async fn key_columns(&mut self, rule: &TableRule) -> Outcome<()> {
        for column in guard::columns(&rule.lock) {
            let parameters = (&rule.schema, &rule.table, column);
            let mut described = None;
            if self.version >= VERSION_DESCRIBING {
                described = self
                    .rows("call fence.look_at_column(?, ?, ?)", parameters)
                    .await?
                    .pop();
            }
            if let Some(row) = &described {
                let (data_type, collation): (String, Option<String>) =
                    (field(row, 0)?, field(row, 1)?);
                let note = guard::loose_collation(rule, column, &data_type, collation.as_deref());
                self.findings.extend(note);
                // Earlier versions of the fence do not say whether the type can name a lock.
                if field(row, 2).unwrap_or(false) {
                    continue;
                }
            }
            match self
                .rows("call fence.check_column(?, ?, ?)", parameters)
                .await
            {
                Err(CallError::Server(reason)) if reason.ends_with(SIGNALLED) => {
                    self.problem(
                        reason,
                        "use other columns for the lock's name in the guard rule",
                    );
                }
                checked => drop(checked?),
            }
        }
        Ok(())
    }

    /// Reports tables whose guard rule was removed from the configuration, because their triggers
    /// still refuse writes.
    async fn forgotten(&mut self, rules: &[TableRule]) -> Outcome<()> {
        let named: HashSet<_> = rules.iter().map(|it| (&it.schema, &it.table)).collect();
        for guarded in std::mem::take(&mut self.ever_guarded) {
            if named.contains(&(&guarded.0, &guarded.1))
                || rules.iter().any(|rule| names(rule, &guarded))
            {
                continue;
            }
            let (schema, table) = guarded;
            let rows = self
                .rows("call fence.look_at_table(?, ?)", (&schema, &table))
                .await?;
            let drop = |trigger: &Trigger| match trigger.name.as_str() {
                "" => guard::drop_guard(&schema, &table, &trigger.event) + ";",
                name => guard::drop_trigger(&schema, name) + ";",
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
