//! `gateway check`: finds the reasons why the guard rules do not hold in a MariaDB or MySQL server,
//! and their remedies. Reads through procedures of the fence, because the gateway's own account
//! sees little; changes nothing.

mod bypasses;
mod host_cache;
mod queries;
mod tables;

use gateway_core::config::UpstreamTls;
use gateway_core::net::query_timeout::in_time;
use gateway_core::net::topology::Call;
use gateway_core::net::upstream::CallError;
use gateway_core::telemetry::findings::{Finding, Severity};
use mysql_async::Conn;

use super::script::{REVISION, VERSION, VERSION_PREFIX};
use crate::config::MysqlConfig;
use crate::fence::primary::{self, Settings};
use crate::wire::connection::{self, field, first};

/// The oldest revision of [`VERSION`] that this gateway can serve on, which is that of 0.11.0.
const REVISION_MIN: u32 = 5;

const FENCE_TABLES: [&str; 9] = [
    "added", "boot", "era", "floor", "guarded", "held", "hw", "listed", "session",
];

const PLAIN_CLIENTS: &str = "but clients may connect to the gateway without it";
const REQUIRE_TLS: &str = "set `required = true` in the section [tls]";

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
    boxed_check(config).await
}

/// Erases the check's large future, so that it is compiled once for all callers.
fn boxed_check(config: &MysqlConfig) -> Call<'_, Vec<Finding>> {
    Box::pin(async move {
        let config = &primary::locate(config).await?;
        let mut checked = Checked {
            conn: connection::connect(connection::driver_config(config)).await?,
            address: format!("{}:{}", config.host, config.port),
            sees_cascades: true,
            ever_guarded: Vec::new(),
            findings: Vec::new(),
        };
        if let Err(error) = checked.all(config).await {
            connection::cut(checked.conn).await;
            return Err(error);
        }
        connection::disconnect(checked.conn).await;
        let mut findings = checked.findings;
        findings.sort_by_key(|finding| finding.severity == Severity::Note);
        Ok(findings)
    })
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
pub fn fence_version() -> String {
    format!("version {VERSION}, revision {REVISION}")
}

struct Checked {
    conn: Conn,
    /// The server's address, for errors.
    address: String,
    /// Whether the fence may read the actions of foreign keys.
    sees_cascades: bool,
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

    async fn all(&mut self, config: &MysqlConfig) -> Outcome<()> {
        let kind = Box::pin(connection::known_server(&mut self.conn));
        let is_mariadb = in_time(&self.address, kind).await?;
        if !is_mariadb && config.forbids_tls && !config.host.starts_with('/') {
            self.note(
                "with mysql.tls = \"disable\", a first login with caching_sha2_password works \
                 only for clients that use no TLS and fetch the server's public key",
                "remove mysql.tls, or set the driver's option: allowPublicKeyRetrieval=true for \
                 Connector/J, --get-server-public-key for mysql",
            );
        }
        if self.server(config, is_mariadb).await? {
            self.fence_rights(config).await?;
            self.probe_authentication(config).await?;
            self.fenced_users(config).await?;
            self.host_cache().await?;
            self.tables(&config.guards).await?;
        }
        Ok(())
    }

    /// Checks the server and the fence's schema. Returns whether the rest can be checked.
    async fn server(&mut self, config: &MysqlConfig, is_mariadb: bool) -> Outcome<bool> {
        let mut settings = in_time(&self.address, Box::pin(Settings::read(&mut self.conn))).await?;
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
        let found = comment.as_deref().unwrap_or_default();
        match version.and_then(|number| number.parse().ok()).unwrap_or(0) {
            ..VERSION => self.too_old(&format!("the schema fence has {found:?}")),
            VERSION if !self.revision(config, is_mariadb).await? => {}
            VERSION => {
                self.own_grants(config).await?;
                let tables: Option<String> = field(row, 3)?;
                return Ok(self.fence_tables(&tables.unwrap_or_default()));
            }
            // During a rolling upgrade, this gateway cannot check the triggers that a newer version
            // has installed.
            _ => self.harmless(
                format!(
                    "this gateway is for version {VERSION} of the fence, and the schema fence has \
                     {found:?}"
                ),
                "upgrade this gateway",
            ),
        }
        Ok(false)
    }

    fn too_old(&mut self, found: &str) {
        let what = format!(
            "this gateway needs the fence of 0.11.0 (version {VERSION}, revision {REVISION_MIN}) \
             or a later one, and {found}; {}",
            Finding::UPGRADE
        );
        self.problem(what, INSTALL);
    }

    /// Returns whether this gateway can serve on the fence's revision. Also reports routines that
    /// ignore `read_only` or lack `PROCESS`, which does not stop the gateway.
    async fn revision(&mut self, config: &MysqlConfig, is_mariadb: bool) -> Outcome<bool> {
        let sql = "call fence.look_at_revision()";
        let rows = self.rows_if_installed(sql, ()).await?.unwrap_or_default();
        let Some(row) = rows.first() else {
            // In MySQL, every upgrade drops that procedure, and grants it again only at its end.
            // This one stays, and is missing from all revisions that are too old.
            let sql = "call fence.vouch_for(0, '', '', '')";
            let is_recent = self.rows_if_installed(sql, ()).await?.is_some();
            match is_recent {
                true => self.note("the fence does not report its revision", INSTALL),
                false => self.too_old(&format!("the account {} can use none", config.user)),
            }
            return Ok(is_recent);
        };
        let revision: u32 = field(row, 0)?;
        if revision < REVISION_MIN {
            self.too_old(&format!("the schema fence has revision {revision}"));
            return Ok(false);
        }
        if !field::<bool>(row, 2)? {
            self.missing_process(is_mariadb);
        }
        if revision < REVISION {
            let what = format!(
                "this gateway is for revision {REVISION} of the fence, and the schema fence has \
                 revision {revision}"
            );
            self.note(what, INSTALL);
        }
        let ignores_read_only: bool = field(row, 1)?;
        if ignores_read_only {
            self.note(
                "fence_owner@localhost has CONNECTION_ADMIN, which overrides read_only: a gateway \
                 can write on a demoted server, and so break its replication",
                "run `gateway install` of this version; until then, demote with super_read_only",
            );
        }
        Ok(true)
    }

    /// Reports a definer without `PROCESS`. The gateway need not stop, because the fence then
    /// identifies no new session, and keeps the registrations of the others.
    fn missing_process(&mut self, is_mariadb: bool) {
        let mut what =
            "fence_owner@localhost lacks the privilege PROCESS, so the fence cannot see \
                        connections, and refuses tickets on new ones"
                .to_owned();
        if is_mariadb {
            self.sees_cascades = false;
            what += "; cascading foreign keys cannot be checked either";
        }
        self.harmless(what, "grant process on *.* to fence_owner@localhost;");
    }

    /// Notices a fence that only another configuration has upgraded, for its own account.
    async fn own_grants(&mut self, config: &MysqlConfig) -> Outcome<()> {
        let sql = "call fence.end_older('', '', 0, 0, false)";
        if self.rows_if_installed(sql, ()).await?.is_none() {
            let what = format!(
                "the account {} lacks this version's rights in the fence, so the gateway may \
                 refuse tickets",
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
        for name in FENCE_TABLES {
            match (name, tables.clone().find(|it| it.0 == name).map(|it| it.1)) {
                ("boot" | "era", Some("MEMORY")) | (_, Some("InnoDB")) => {}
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
                         socket, so every client on the gateway's machine can use it, even one \
                         that a local proxy relays; the gateway refuses it to other machines"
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

    /// Finds misspelt names in `fenced_users`, which would leave the real account open.
    async fn fenced_users(&mut self, config: &MysqlConfig) -> Outcome<()> {
        for user in &config.fenced_users {
            let rows = self.rows_if_installed("call fence.look_at_user(?)", (user,));
            if let Some(rows) = rows.await?
                && !first::<bool>(&rows)?
            {
                self.note(
                    format!(
                        "mysql.fenced_users lists {user:?}, and the server has no such account"
                    ),
                    "correct the name, or create the account",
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
}
