//! The administrator's connection for `install` and `uninstall`: logs in, excludes concurrent runs
//! of those commands, and changes objects that applications are using without aborting their
//! transactions.

use std::path::Path;
use std::time::{Duration, Instant};

use gateway_core::net::upstream::{CallError, InstallError};
use mysql_async::prelude::{FromRow, Queryable};
use mysql_async::{Conn, Error, Params, Row, ServerError};

use super::guard::is_own_schema;
use crate::config::{MysqlConfig, MysqlUrl};
use crate::fence::primary;
use crate::wire::connection::{self, server_error};

/// The error codes that mean that another session uses the object: lock wait timeout and deadlock.
const IN_USE: [u16; 2] = [1205, 1213];

/// The error codes for a missing privilege: on a database, a table, a column or a routine, or a
/// global one like SUPER. A refused global `GRANT` gets 1045, the code of a wrong password.
pub const DENIED: [u16; 7] = [1044, 1045, 1142, 1143, 1227, 1370, BINLOG_NEEDS_SUPER];

/// The error codes for a routine that needs `log_bin_trust_function_creators`.
pub const UNTRUSTED_CREATOR: [u16; 2] = [1418, BINLOG_NEEDS_SUPER];

/// The error code for creating a function or a trigger without SUPER while the binary log is on.
const BINLOG_NEEDS_SUPER: u16 = 1419;

/// The error codes of a login with wrong credentials.
const WRONG_CREDENTIALS: [u16; 2] = [1045, 1698];

/// For this long, a schema change is retried without waiting for its lock. A waiting change blocks
/// all later statements, and deadlocks with a transaction that has read the table and then writes
/// it. MySQL has no such mode, and always waits for a second.
const WITHOUT_WAITING: Duration = Duration::from_secs(10);

/// Timeout for one schema change, including its retries.
const PATIENCE: Duration = Duration::from_secs(70);

/// A schema change that takes longer than this is reported to the operator.
const REPORT_AFTER: Duration = Duration::from_secs(2);

/// Shortest pause between two attempts at a schema change.
const PAUSE_MIN: Duration = Duration::from_millis(3);

/// Longest wait for another `install` or `uninstall`, seconds.
const TURN_SECONDS: u32 = 300;

const OLDEST_TRANSACTIONS: &str = "select concat(t.trx_mysql_thread_id, ' of ', p.user, ' (', \
    timestampdiff(second, t.trx_started, now()), ' s)') from information_schema.innodb_trx t \
    join information_schema.processlist p on p.id = t.trx_mysql_thread_id \
    order by t.trx_started limit 3";

pub(crate) struct Administrator {
    pub(crate) conn: Conn,
    pub(crate) is_mariadb: bool,
}

impl Administrator {
    /// Returns the configuration with its current primary as the only server. The probes log in as
    /// the administrator, because the gateway's own account may not exist.
    pub(crate) async fn locate(
        config: &MysqlConfig,
        admin_url: Option<&str>,
    ) -> Result<MysqlConfig, InstallError> {
        let found = match parse(admin_url)? {
            Some(url) if !config.other_hosts.is_empty() => account(config, &url).await?,
            _ => primary::locate(config).await?,
        };
        Ok(primary::pinned(config, &found.endpoints()[0]))
    }

    /// Logs in at the configured server: with the account of `admin_url`, or the gateway's own.
    pub(crate) async fn connect(
        config: &MysqlConfig,
        admin_url: Option<&str>,
    ) -> Result<Administrator, InstallError> {
        let url = parse(admin_url)?;
        let mut conn = match &url {
            Some(url) => connect_by_url(config, url).await?.1,
            None => {
                let advice = "; name an administrator in --admin, as mysql://user@host";
                let connected = connection::connect(connection::driver_config(config)).await;
                connected.map_err(|error| error.with_suffix(advice))?
            }
        };
        let is_mariadb = connection::known_server(&mut conn).await?;
        let mut admin = Administrator { conn, is_mariadb };
        if let Some(socket) = url.as_ref().and_then(|url| url.driver_config.socket()) {
            admin.require_socket(socket, config).await?;
        }
        Ok(admin)
    }

    /// Fails if the server has a user's own database named `fence`, which `uninstall` would drop. A
    /// damaged fence counts as ours as long as it has one of its main tables.
    pub(crate) async fn require_own_schema(&mut self) -> Result<(), InstallError> {
        let tables = "select table_name from information_schema.tables where table_schema = 'fence'
            order by table_name in ('hw', 'held', 'boot', 'floor') desc limit 1";
        match self.rows::<String>(tables, ()).await?.first() {
            Some(table) if !["hw", "held", "boot", "floor"].contains(&table.as_str()) => {
                Err(InstallError::Missing(format!(
                    "the database `fence` is not lockd's: it has the table `{table}`, and none of \
                     a fence. Nothing was changed. The fence needs that name, so move your tables \
                     to another database"
                )))
            }
            _ => Ok(()),
        }
    }

    /// Waits until no other `install` or `uninstall` runs, and excludes them until this connection
    /// ends.
    pub(crate) async fn take_turn(&mut self) -> Result<(), InstallError> {
        for seconds in [0, TURN_SECONDS] {
            let take = format!("select get_lock('fence.install', {seconds})");
            let taken = self.conn.query_first::<Option<i64>, _>(take).await;
            match taken {
                Ok(Some(Some(1))) => return Ok(()),
                // Continue without the installation's named lock: Galera has no named locks, and
                // its nodes must still be able to remove a fence.
                Err(Error::Server(ServerError { code: 1235, .. })) => return Ok(()),
                Err(error) => return Err(server_error(&error).into()),
                Ok(_) if seconds == 0 => tracing::info!("waiting for another install or uninstall"),
                Ok(_) => {}
            }
        }
        Err(InstallError::Missing(format!(
            "another install or uninstall has not ended within {TURN_SECONDS} s; \
             SELECT IS_USED_LOCK('fence.install') names its connection"
        )))
    }

    /// Returns the rows of a query.
    pub(crate) async fn rows<T: FromRow>(
        &mut self,
        sql: &str,
        parameters: impl Into<Params>,
    ) -> Result<Vec<T>, InstallError> {
        let rows = connection::ask(&mut self.conn, sql, parameters.into()).await;
        let rows = rows.map_err(|error| refused(&error))?;
        let read = |row: Row| {
            T::from_row_opt(row).map_err(|_| {
                InstallError::Missing(format!(
                    "cannot read the server's answer to this query: {sql}"
                ))
            })
        };
        rows.into_iter().map(read).collect()
    }

    /// Runs a statement, and retries while `object` is in use. Returns the statement's note for the
    /// administrator, if any.
    pub(crate) async fn change(
        &mut self,
        object: &str,
        statement: &str,
    ) -> Result<Option<String>, InstallError> {
        let (begun, mut reported) = (Instant::now(), false);
        self.wait_at_most(0).await?;
        loop {
            let attempt = Instant::now();
            match self.conn.query_first(statement).await {
                Err(Error::Server(error)) if IN_USE.contains(&error.code) => {}
                done => {
                    self.wait_at_most(1).await?;
                    return done.map_err(|error| refused(&error));
                }
            }
            // Roll back, because a failed procedure may have left its transaction open.
            self.simple("rollback").await?;
            let waited = begun.elapsed();
            if waited > PATIENCE {
                return Err(InstallError::Missing(format!(
                    "{} for {} s; run the command again when they have ended",
                    self.in_use(object).await,
                    PATIENCE.as_secs()
                )));
            }
            if waited > REPORT_AFTER && !std::mem::replace(&mut reported, true) {
                let reason = self.in_use(object).await;
                tracing::warn!("waiting: {reason}");
            }
            if waited > WITHOUT_WAITING {
                self.wait_at_most(1).await?;
            }
            // Pause, so that the statements that queued behind this attempt can run.
            tokio::time::sleep(PAUSE_MIN.max(attempt.elapsed() / 2)).await;
        }
    }

    pub(crate) async fn disconnect(self) {
        connection::disconnect(self.conn).await;
    }

    async fn wait_at_most(&mut self, seconds: u32) -> Result<(), InstallError> {
        let seconds = seconds.max(u32::from(!self.is_mariadb));
        let set =
            format!("set session lock_wait_timeout = {seconds}, innodb_lock_wait_timeout = 1");
        self.simple(&set).await
    }

    async fn simple(&mut self, sql: &str) -> Result<(), InstallError> {
        let done = self.conn.query_drop(sql).await;
        Ok(done.map_err(|error| server_error(&error))?)
    }

    async fn in_use(&mut self, object: &str) -> String {
        let oldest = self.conn.query::<String, _>(OLDEST_TRANSACTIONS).await;
        match oldest.unwrap_or_default().join(", ") {
            oldest if oldest.is_empty() => format!("other sessions are using {object}"),
            oldest => format!(
                "other sessions are using {object} (the oldest transactions: connection {oldest})"
            ),
        }
    }

    async fn require_socket(
        &mut self,
        named: &str,
        config: &MysqlConfig,
    ) -> Result<(), InstallError> {
        let own: Vec<Option<String>> = self.rows("select @@socket", ()).await?;
        let real = |path: &str| {
            Path::new(path)
                .canonicalize()
                .unwrap_or_else(|_| path.into())
        };
        let mut known = own.iter().flatten().chain([&config.host]);
        if known.any(|socket| real(socket) == real(named)) {
            return Ok(());
        }
        Err(InstallError::Url(
            "the URL's socket does not belong to the server of the configuration. Nothing was \
             changed. Use the configuration of the server that you mean"
                .into(),
        ))
    }
}

/// Converts a server error, and reports denied access as a missing privilege. On the gateway's own
/// connections the same error means that the fence is missing.
fn refused(error: &Error) -> InstallError {
    match error {
        Error::Server(reason) if DENIED.contains(&reason.code) => InstallError::Denied {
            code: reason.code,
            message: reason.message.clone(),
            scheme: "mysql",
        },
        other => server_error(other).into(),
    }
}

fn parse(admin_url: Option<&str>) -> Result<Option<MysqlUrl>, InstallError> {
    let url = admin_url.map(MysqlUrl::parse).transpose();
    url.map_err(InstallError::Url)
}

/// Returns the settings with which the URL's account logs in at the primary.
pub async fn account(config: &MysqlConfig, url: &MysqlUrl) -> Result<MysqlConfig, InstallError> {
    let (account, conn) = connect_by_url(config, url).await?;
    connection::disconnect(conn).await;
    Ok(account)
}

/// Logs in at the primary with the URL's account in place of the gateway's own.
async fn connect_by_url(
    config: &MysqlConfig,
    url: &MysqlUrl,
) -> Result<(MysqlConfig, Conn), InstallError> {
    require_configured_database(url, config)?;
    let as_written = MysqlConfig {
        user: url.driver_config.user().unwrap_or_default().to_owned(),
        password: url.driver_config.pass().map(str::to_owned),
        password_file: None,
        // Use at least the TLS mode that the URL asks for, because a password may be sent.
        tls: config.tls.max(url.tls),
        ca: config.ca.clone().or(url.ca.clone()),
        ..config.clone()
    };
    let Some((password, sources)) = url.inherited_password() else {
        return Ok(Box::pin(reach(&as_written)).await?);
    };
    let completed = MysqlConfig {
        password: Some(password),
        ..as_written.clone()
    };
    let error = match Box::pin(reach(&completed)).await {
        Ok(reached) => return Ok(reached),
        Err(error) => error,
    };
    // The password may be another account's, and an account without one refuses every password.
    let is_wrong = |cause: &CallError| WRONG_CREDENTIALS.iter().any(|code| cause.has_code(code));
    if error.causes().iter().any(is_wrong)
        && let Ok(reached) = Box::pin(reach(&as_written)).await
    {
        return Ok(reached);
    }
    Err(InstallError::authentication(error, &sources))
}

async fn reach(account: &MysqlConfig) -> Result<(MysqlConfig, Conn), CallError> {
    let located = primary::locate(account).await?;
    let conn = connection::connect(connection::driver_config(&located)).await;
    let conn = conn.map_err(|error| error.of_login_at(&located.endpoints()))?;
    Ok((located, conn))
}

/// Refuses a URL that names another database than the configuration. The fence serves the whole
/// server, but such a URL suggests that the operator expects the command to affect only that
/// database.
fn require_configured_database(url: &MysqlUrl, config: &MysqlConfig) -> Result<(), InstallError> {
    let Some(named) = url.driver_config.db_name().filter(|name| !name.is_empty()) else {
        return Ok(());
    };
    let is_guarded = config
        .guards
        .iter()
        .any(|rule| rule.matches(named, &rule.table));
    if is_guarded || is_own_schema(named) || config.database.as_deref() == Some(named) {
        return Ok(());
    }
    let reason = "the URL names another database than the configuration. Nothing was changed. One \
                  fence serves the whole server: leave the database out, or use the configuration \
                  that you mean";
    Err(InstallError::OtherDatabase {
        reason: reason.into(),
        alternative: "",
    })
}
