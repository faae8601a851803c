//! `gateway install`: runs the fence's SQL in one transaction, and retries while tables are busy.

use std::time::{Duration, Instant};

use gateway_core::config::UpstreamTls;
use gateway_core::net::tasks::Boxed;
use gateway_core::net::upstream::{CallError, DialError, InstallError};
use gateway_core::telemetry::findings::Finding;
use tokio_postgres::Client;
use tokio_postgres::config::SslNegotiation;
use tokio_postgres::error::SqlState;

use super::{check, sql};
use crate::config::{Parameters, PostgresConfig, PostgresUrl};
use crate::fence::admin::{self, server_error};
use crate::fence::primary;

/// How long a transaction is retried while other sessions hold the locks that it needs.
const RETRY_TIME_MAX: Duration = Duration::from_secs(60);

/// Shortest pause before a retry, in which the writers that queued behind the attempt catch up.
const RETRY_PAUSE_MILLIS: u64 = 300;

/// Installs the fence, as the administrator of `admin_url` or else as the gateway's own role.
/// Returns notes for the administrator, such as the rights that could remove the guards. Unlike
/// `gateway install`, it does not stop for backups.
///
/// # Errors
/// [`InstallError`]; nothing was changed then.
pub fn install<'a>(
    config: &'a PostgresConfig,
    admin_url: Option<&'a str>,
) -> Boxed<'a, Result<Vec<Finding>, InstallError>> {
    Box::pin(install_with(config, admin_url, sql::Options::OWN_DATABASE))
}

/// Like [`install`], with options.
pub async fn install_with(
    config: &PostgresConfig,
    admin_url: Option<&str>,
    options: sql::Options,
) -> Result<Vec<Finding>, InstallError> {
    let client = administrator(config, admin_url).await?;
    let statements = statements(&client, config, options).await?;
    let mut findings = run(&client, config, admin_url, &statements).await?;
    findings.extend(check::after_install(client, config).await?);
    Ok(findings)
}

/// Runs the installation and rolls it back, which tests exactly the rights that it needs.
pub async fn rehearse(
    config: &PostgresConfig,
    admin_url: Option<&str>,
    options: sql::Options,
) -> Result<(), InstallError> {
    let client = administrator(config, admin_url).await?;
    let statements = statements(&client, config, options).await?;
    run_until(&client, config, admin_url, &statements, "rollback").await?;
    Ok(())
}

async fn statements(
    client: &Client,
    config: &PostgresConfig,
    options: sql::Options,
) -> Result<String, InstallError> {
    let fails = password_fails(client, config).await?;
    let body = sql::body(config, options);
    Ok(format!("set local fence.password_fails = {fails};\n{body}"))
}

/// Whether the gateway's role exists and the server rejects the configured password.
async fn password_fails(client: &Client, config: &PostgresConfig) -> Result<bool, InstallError> {
    let exists = "select from pg_roles where rolname = $1";
    let roles = client.query(exists, &[&config.user]).await;
    if roles.map_err(|error| server_error(&error))?.is_empty() {
        return Ok(false);
    }
    let connected = primary::connect(config, &admin::driver_config(config)).await;
    let is_wrong = |cause: &CallError| cause.has_code(SqlState::INVALID_PASSWORD.code());
    Ok(connected.is_err_and(|error| error.causes().iter().any(is_wrong)))
}

/// Logs in as a role that may change the fence.
pub async fn administrator(
    config: &PostgresConfig,
    url: Option<&str>,
) -> Result<Client, InstallError> {
    let client = match url {
        Some(url) => connect_by_url(config, url).await?,
        None => primary::connect(config, &admin::driver_config(config)).await?,
    };
    let named = url.and_then(|url| Parameters::parse(url).ok());
    let named = named.as_ref().and_then(|url| url.get("dbname"));
    if named.is_some_and(|database| database != config.database) {
        return Err(InstallError::OtherDatabase {
            reason: format!(
                "the URL names another database than the configuration, which has {:?}. Nothing \
                 was changed. Use the configuration of the database that you mean",
                config.database
            ),
            alternative: ", or leave the database out of the URL",
        });
    }
    // Restrict the search path, so that statements printed for use elsewhere name each table with
    // its schema.
    let path = "set search_path = pg_catalog, pg_temp";
    match client.batch_execute(path).await {
        Ok(()) => Ok(client),
        Err(error) => Err(server_error(&error).into()),
    }
}

async fn connect_by_url(config: &PostgresConfig, url: &str) -> Result<Client, InstallError> {
    let (url, sources) = PostgresUrl::of_administrator(url, config).map_err(InstallError::Url)?;
    let unusable = |reason: &str| InstallError::Url(format!("{reason}{sources}"));
    let PostgresUrl {
        mut driver_config,
        tls,
        ca,
        identity,
        ..
    } = url;
    let mut encrypted = config.clone();
    // Use at least the TLS mode that the URL asks for, because a password may be sent.
    encrypted.tls = config.tls.max(tls.unwrap_or(UpstreamTls::Prefer));
    encrypted.ca = ca.or(encrypted.ca);
    encrypted.identity = identity.or(encrypted.identity);
    if encrypted.tls >= UpstreamTls::VerifyCa && encrypted.ca.is_none() {
        return Err(unusable(PostgresUrl::NEEDS_AUTHORITIES));
    }
    encrypted.direct_tls |= driver_config.get_ssl_negotiation() == SslNegotiation::Direct;
    if encrypted.direct_tls && encrypted.tls < UpstreamTls::Require {
        return Err(unusable(PostgresUrl::DIRECT_NEEDS_TLS));
    }
    driver_config.dbname(&config.database);
    let error = match primary::connect(&encrypted, &driver_config).await {
        Ok(client) => return Ok(client),
        // The usual advice, to change the configuration, would not help.
        Err(CallError::Dial(DialError::NoTls {
            server, address, ..
        })) if config.tls < UpstreamTls::Require => {
            let advice = ", which the administrator's sslmode requires";
            DialError::NoTls {
                server,
                address,
                advice,
            }
            .into()
        }
        Err(error) => error.of_login_at(&config.endpoints()),
    };
    Err(InstallError::authentication(error, &sources))
}

/// Runs statements in one transaction, and returns the notes that they leave. Retries while other
/// sessions block the transaction, and logs the obstacle. `admin_url` is the URL that `client` has
/// logged in with, or `None` for the gateway's own role.
pub(crate) async fn run(
    client: &Client,
    config: &PostgresConfig,
    admin_url: Option<&str>,
    statements: &str,
) -> Result<Vec<Finding>, InstallError> {
    let report = run_until(client, config, admin_url, statements, "commit").await?;
    Ok(report.lines().map(|it| Finding::note(it, None)).collect())
}

/// Like [`run`], but ends the transaction with the statement `end`, and returns the notes as text.
pub(super) async fn run_until(
    client: &Client,
    config: &PostgresConfig,
    admin_url: Option<&str>,
    statements: &str,
    end: &str,
) -> Result<String, InstallError> {
    let started = Instant::now();
    let mut logged = String::new();
    loop {
        let error = match attempt(client, config, statements, end).await {
            Ok(report) => return Ok(report),
            Err(error) => error,
        };
        let Some(obstacle) = obstacle(&error) else {
            return Err(refused(&error, admin_url));
        };
        let rolled_back = client.batch_execute("rollback").await;
        rolled_back.map_err(|error| server_error(&error))?;
        if started.elapsed() > RETRY_TIME_MAX {
            return Err(InstallError::Missing(format!(
                "gave up after {} s, and changed nothing: {obstacle}. Try again later",
                RETRY_TIME_MAX.as_secs()
            )));
        }
        if logged != obstacle {
            tracing::warn!("waiting: {obstacle}");
            obstacle.clone_into(&mut logged);
        }
        let pause = rand::random_range(RETRY_PAUSE_MILLIS..2 * RETRY_PAUSE_MILLIS);
        tokio::time::sleep(Duration::from_millis(pause)).await;
    }
}

/// Makes one attempt at the transaction. The gateway's password is passed as a parameter, because
/// the server logs the text of a failed statement.
async fn attempt(
    client: &Client,
    config: &PostgresConfig,
    statements: &str,
    end: &str,
) -> Result<String, tokio_postgres::Error> {
    let settings =
        "select set_config('fence.gateway', $1, true), set_config('fence.password', $2, true)";
    let report = "select coalesce(current_setting('fence.report', true), '')";
    let password = config.password.as_deref().unwrap_or_default();
    client.batch_execute(sql::BEGIN).await?;
    client.query(settings, &[&config.user, &password]).await?;
    client.batch_execute(statements).await?;
    let report = client.query_one(report, &[]).await?.try_get(0)?;
    client.batch_execute(end).await?;
    Ok(report)
}

/// Returns the server's message if another session caused the error. Roles belong to the whole
/// server, so an installation in another database can create or change them at the same moment.
fn obstacle(error: &tokio_postgres::Error) -> Option<&str> {
    let reason = error.as_db_error()?;
    let conflicts = [
        SqlState::LOCK_NOT_AVAILABLE,
        SqlState::T_R_DEADLOCK_DETECTED,
        SqlState::UNIQUE_VIOLATION,
        SqlState::DUPLICATE_OBJECT,
    ];
    let message = reason.message();
    (conflicts.contains(reason.code()) || message.contains("tuple concurrently")).then_some(message)
}

/// Reports a missing object or privilege, or a conflict with another gateway, with its hint.
fn refused(error: &tokio_postgres::Error, admin_url: Option<&str>) -> InstallError {
    let missing = [
        SqlState::INSUFFICIENT_PRIVILEGE,
        SqlState::INVALID_SCHEMA_NAME,
        SqlState::OBJECT_IN_USE,
        SqlState::UNDEFINED_FUNCTION,
        SqlState::UNDEFINED_TABLE,
    ];
    match error.as_db_error() {
        // The server's hint would give the gateway's own role the rights of an administrator.
        Some(reason)
            if admin_url.is_none() && reason.code() == &SqlState::INSUFFICIENT_PRIVILEGE =>
        {
            InstallError::Missing(format!(
                "the gateway's role lacks the rights to change the fence ({}); name an \
                 administrator in --admin, as postgres://user@host",
                reason.message()
            ))
        }
        Some(reason) if missing.contains(reason.code()) => {
            let hint = reason.hint().map(|hint| format!(". {hint}"));
            let page = match reason.code() == &SqlState::INSUFFICIENT_PRIVILEGE {
                true => {
                    " (docs/gateway/postgresql.md lists all rights that an administrator needs). \
                     Check that --admin names an administrator, because an application's role \
                     must not get these rights"
                }
                false => "",
            };
            let hint = hint.unwrap_or_default();
            InstallError::Missing(format!("{}{page}{hint}", reason.message()))
        }
        _ => server_error(error).into(),
    }
}
