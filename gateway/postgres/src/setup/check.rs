//! `gateway check`: finds problems that keep a database's guard rules from holding, with remedies.
//!
//! Reads catalogs as the gateway's own role, and takes no lock on a guarded table. A running
//! gateway repeats it, so the number of queries does not grow with the number of rules.

mod access;
mod dumps;
mod tables;

use gateway_core::config::Policy;
use gateway_core::limits::CHECK_QUERY_TIMEOUT;
use gateway_core::net::query_timeout::in_time;
use gateway_core::net::topology::Call;
use gateway_core::net::upstream::{CallError, Target};
use gateway_core::telemetry::findings::{Finding, Severity};
use tokio_postgres::Client;
use tokio_postgres::types::ToSql;

pub use self::dumps::before_install;
use super::sql::{NAME, REVISION, VERSION, identifier};
use crate::config::PostgresConfig;
use crate::fence::admin::{self, get, server_error};
use crate::wire::upstream;

/// The oldest version and revision of the fence that this gateway serves: those of release 0.11.0.
const OLDEST: (u32, u32) = (5, 10);

const INSTALL: &str = "run `gateway install`";

const SERVER: &str = "
    select current_setting('server_version_num')::int, current_setting('server_version'),
           pg_is_in_recovery(), obj_description(n.oid, 'pg_namespace'),
           (select max(substring(p.prosrc from '-- revision ([0-9]{1,6})')) from pg_proc p
             where p.pronamespace = n.oid and p.proname = 'is_guarded')
      from (select) one left join pg_namespace n on n.nspname = 'fence'";

const FUNCTIONS: &str = "
    select p.oid::regprocedure::text,
           has_function_privilege(p.oid, 'execute') or p.proname = any ($1),
           has_function_privilege('public', p.oid, 'execute'), r.rolname = 'fence_owner'
      from pg_proc p join pg_roles r on r.oid = p.proowner
     where p.pronamespace = (select oid from pg_namespace where nspname = 'fence')
       and not starts_with(p.proname, 'rows_') order by 1";

/// The fence's internal SQL functions, which the gateway does not call.
const INTERNAL: [&str; 19] = [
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

/// Returns all findings, problems first. Changes nothing.
///
/// # Errors
/// [`CallError`] if the server cannot be asked.
pub async fn check(config: &PostgresConfig) -> Result<Vec<Finding>, CallError> {
    let mut checked = Checked::connect(config).await?;
    checked.all(config).await?;
    checked.probe_authentication(config).await?;
    checked.fenced_users(config).await?;
    checked.dumps(&config.user).await?;
    if let Some(differs) = checked.later_revision.take() {
        checked.note(differs, Some("upgrade this gateway".to_owned()));
    }
    Ok(checked.sorted())
}

/// Runs the check for a starting or running gateway. Guards new partitions and tenants that no
/// event trigger has guarded, and tries no logins that the server would log as failures.
///
/// # Errors
/// [`CallError`] if the server cannot be asked.
pub async fn recheck(config: &PostgresConfig) -> Result<Vec<Finding>, CallError> {
    let mut checked = Checked::connect(config).await?;
    checked.all(config).await?;
    // Repeat the check of the fence before acting on it: a migration or restore that commits
    // between two of the check's queries must not make the gateway end all sessions.
    for repetition in 0..2 {
        let opens = checked.findings.iter().any(|finding| finding.opens);
        let is_settled = match repetition {
            0 => !opens && !checked.has_new_tables,
            _ => !opens || !checked.has_new_tables,
        };
        if is_settled {
            break;
        }
        if std::mem::take(&mut checked.has_new_tables)
            && let Err(error) = checked.guard_new_tables().await
        {
            tracing::warn!(%error, "cannot guard newly created tables; run `gateway check`");
        }
        checked.findings.clear();
        checked.all(config).await?;
    }
    Ok(checked.sorted())
}

/// Returns the notes for the administrator who has just installed the fence.
pub(crate) async fn after_install(
    client: Client,
    config: &PostgresConfig,
) -> Result<Vec<Finding>, CallError> {
    let mut checked = Checked::new(client, config);
    let named = checked.named(&config.guards).await?;
    checked.spellings(&named).await?;
    checked.new_tables(&config.guards, &named).await?;
    checked.rights_over_guards().await?;
    checked.dumps(&config.user).await?;
    Ok(checked.findings)
}

/// Describes the version of the fence that this gateway installs.
pub fn fence_version() -> String {
    format!("version {VERSION}, revision {REVISION}")
}

pub(crate) struct Checked {
    client: Client,
    /// The server's address, for errors.
    address: String,
    findings: Vec<Finding>,
    /// The server's `server_version_num`.
    release: i32,
    /// Whether there is a new table on which `fence.guard_new_tables` would install triggers.
    has_new_tables: bool,
    /// The fence can read `pg_hba.conf`.
    sees_access: bool,
    /// A description of the installed fence, if its revision is later than this gateway's.
    later_revision: Option<String>,
}

pub(crate) type Outcome<T> = Result<T, CallError>;

impl Checked {
    fn new(client: Client, config: &PostgresConfig) -> Checked {
        Checked {
            client,
            address: format!("{}:{}", config.host, config.port),
            findings: Vec::new(),
            release: 0,
            has_new_tables: false,
            sees_access: false,
            later_revision: None,
        }
    }

    async fn connect(config: &PostgresConfig) -> Outcome<Checked> {
        // The server enforces the limit too. Otherwise each abandoned check would leave a backend
        // behind for as long as its query is blocked.
        let mut driver_config = admin::driver_config(config);
        let options = format!(
            "{} -c statement_timeout={}",
            driver_config.get_options().unwrap_or_default(),
            CHECK_QUERY_TIMEOUT.as_millis()
        );
        driver_config.options(options);
        let client = log_in(&upstream::server(config)?, &driver_config).await?;
        Ok(Checked::new(client, config))
    }

    async fn all(&mut self, config: &PostgresConfig) -> Outcome<()> {
        if self.server().await? && self.functions(config).await? {
            let before_policy = self.findings.len();
            self.policy(config.policy).await?;
            self.attribute_to_rules(before_policy);
            self.owner().await?;
            self.pin().await?;
            let before_tables = self.findings.len();
            self.tables(&config.guards).await?;
            self.attribute_to_rules(before_tables);
            self.rights_over_guards().await?;
            self.ways_around(config).await?;
            self.access(config).await?;
        }
        if config.pooler.is_some() {
            self.pooler(&upstream::for_clients(config)?).await;
        }
        Ok(())
    }

    /// Marks the findings from position `first` on as faults of guard rules, unless they are about
    /// tickets.
    fn attribute_to_rules(&mut self, first: usize) {
        for finding in self.findings.iter_mut().skip(first) {
            finding.is_only_for_rules = !finding.is_only_for_tickets;
        }
    }

    fn sorted(mut self) -> Vec<Finding> {
        let rank = |finding: &Finding| (finding.severity == Severity::Note, !finding.opens);
        self.findings.sort_by_key(rank);
        self.findings
    }

    /// Adds a problem that stops the gateway from serving clients.
    fn problem(&mut self, what: impl Into<String>, remedy: impl Into<String>) {
        self.findings.push(Finding::problem(what, remedy));
    }

    /// Adds a problem that does not stop the gateway from serving clients.
    fn harmless(&mut self, what: impl Into<String>, remedy: impl Into<String>) {
        self.findings
            .push(Finding::problem(what, remedy).harmless());
    }

    pub(crate) fn note(&mut self, what: impl Into<String>, remedy: Option<String>) {
        self.findings.push(Finding::note(what, remedy));
    }

    pub(crate) async fn rows(
        &self,
        sql: &str,
        parameters: &[&(dyn ToSql + Sync)],
    ) -> Outcome<Vec<tokio_postgres::Row>> {
        let query = Box::pin(async {
            let rows = self.client.query(sql, parameters).await;
            rows.map_err(|error| server_error(&error))
        });
        in_time(&self.address, query).await
    }

    /// Guards new tenants and partitions. The server continues after a timeout, because a rollback
    /// would leave the same work to every later check.
    async fn guard_new_tables(&self) -> Outcome<()> {
        let sql = "set local statement_timeout = 0; select fence.guard_new_tables()";
        let query = Box::pin(async {
            let done = self.client.batch_execute(sql).await;
            done.map_err(|error| server_error(&error))
        });
        in_time(&self.address, query).await
    }

    /// Checks the server and the version of its fence. Returns whether the rest can be checked.
    async fn server(&mut self) -> Outcome<bool> {
        let rows = self.rows(SERVER, &[]).await?;
        let Some(row) = rows.first() else {
            return Err(CallError::Failed(
                "the query for the server's version returned no row; check that [postgres] names a \
                 PostgreSQL server"
                    .into(),
            ));
        };
        self.release = get(row, 0)?;
        if self.release < 140_000 {
            let release: &str = get(row, 1)?;
            self.problem(
                format!("the server is PostgreSQL {release}; the fence needs 14 or newer"),
                "upgrade the server",
            );
            return Ok(false);
        }
        if get(row, 2)? {
            self.problem(
                "the server is a standby, which takes no writes and admits no ticket",
                "name the primary in [postgres], or promote this server",
            );
            return Ok(false);
        }
        let Some(comment) = get::<Option<&str>>(row, 3)? else {
            self.problem("the fence is not installed in this database", INSTALL);
            return Ok(false);
        };
        let number = |text: Option<&str>| text.and_then(|text| text.parse::<u32>().ok());
        let version = number(comment.strip_prefix(NAME)).unwrap_or(0);
        let revision = number(get(row, 4)?).unwrap_or(1);
        let differs = format!(
            "this gateway is for version {VERSION}, revision {REVISION} of the fence, and this \
             database has {comment:?}, revision {revision}"
        );
        let upgrade = "run `gateway install` with this gateway's program: the marks stay (each \
                       lock's highest token), so old holders remain shut out";
        if (version, revision) < OLDEST {
            self.problem(format!("{differs}; {}", Finding::UPGRADE), upgrade);
        } else if (version, revision) < (VERSION, REVISION) {
            self.harmless(differs, upgrade);
        } else if version > VERSION {
            self.harmless(differs, "upgrade this gateway");
        } else if revision > REVISION {
            self.later_revision = Some(differs);
        }
        Ok((version, revision) >= OLDEST)
    }

    /// Checks the fence's functions. Returns whether the gateway may call them.
    async fn functions(&mut self, config: &PostgresConfig) -> Outcome<bool> {
        let rows = self.rows(FUNCTIONS, &[&&INTERNAL[..]]).await?;
        if rows.is_empty() {
            self.problem("the functions of the fence are missing", INSTALL);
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
                    format!("everybody may call {function}, which is meant for the gateway only"),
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

    /// Checks that the installed fence enforces or only observes, as the configuration demands.
    async fn policy(&mut self, wanted: Policy) -> Outcome<()> {
        let rows = self.rows("select fence.observes()", &[]).await?;
        let observes = match rows.first() {
            Some(row) => get(row, 0)?,
            None => false,
        };
        match (wanted, observes) {
            (Policy::Require, true) => self.problem(
                "the guard rules in this database only observe, but the configuration has policy \
                 = \"require\"",
                "run `gateway install`, or set policy = \"observe\"",
            ),
            (Policy::Observe, false) => self.problem(
                "the guard rules in this database refuse writes, but the configuration has policy \
                 = \"observe\"",
                "run `gateway install`, or set policy = \"require\"",
            ),
            _ => {}
        }
        Ok(())
    }

    /// Checks that whole transactions are fenced.
    async fn pin(&mut self) -> Outcome<()> {
        if self.rows(admin::FIND_PIN, &[]).await?.is_empty() {
            let what = "transactions cannot be fenced: the function fence_api.pin, the right of \
                        everybody to call it, or the trigger keep_pinned is missing";
            self.findings
                .push(Finding::problem(what, INSTALL).only_for_tickets());
        }
        Ok(())
    }

    async fn owner(&mut self) -> Outcome<()> {
        let sql = "select rolsuper, rolcanlogin, pg_has_role(oid, 'pg_signal_backend', 'usage'),
            pg_has_role(oid, 'pg_read_all_stats', 'usage')
            from pg_roles where rolname = 'fence_owner'";
        let rows = self.rows(sql, &[]).await?;
        let Some(row) = rows.first() else {
            self.problem("the role fence_owner is missing", INSTALL);
            return Ok(());
        };
        if get(row, 0)? {
            let remedy = "alter role fence_owner nosuperuser;";
            self.harmless("the role fence_owner is a superuser", remedy);
        }
        if get(row, 1)? {
            let remedy = "alter role fence_owner nologin;";
            self.problem("the role fence_owner can log in", remedy);
        }
        if !get::<bool>(row, 2)? {
            // Without the right to terminate backends, a newer holder waits for older writers to
            // finish by themselves.
            let remedy = "grant pg_signal_backend to fence_owner;";
            self.harmless(
                "the role fence_owner cannot end backends, so a new holder must wait for an old \
                 holder's transaction",
                remedy,
            );
        }
        if !get::<bool>(row, 3)? {
            self.problem(
                "the role fence_owner cannot see backends of other roles in pg_stat_activity",
                INSTALL,
            );
        }
        Ok(())
    }

    /// Checks only that the pooler is reachable. Its permitted users and its server become known
    /// only when a client connects. If the pooler leads to another server, all writes are refused.
    async fn pooler(&mut self, pooler: &Target) {
        if let Err(error) = upstream::dial(pooler).await {
            self.harmless(
                format!("the pooler cannot be reached: {error}"),
                "start it, or correct [postgres.pooler]",
            );
        }
        self.note(
            "through a pooler, the gateway cannot check whether a client's role may become a \
             superuser",
            Some(
                "configure the pooler to refuse roles that are members of a superuser role"
                    .to_owned(),
            ),
        );
    }
}

/// Opens a connection within the time limit of a query.
fn log_in<'a>(server: &'a Target, driver_config: &'a tokio_postgres::Config) -> Call<'a, Client> {
    Box::pin(async move {
        let login = Box::pin(admin::connect(server, driver_config));
        in_time(&server.address(), login).await
    })
}
