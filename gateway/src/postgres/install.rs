//! `gateway install`: running the fence's SQL.

use tokio_postgres::Client;
use tokio_postgres::error::SqlState;

use super::admin::{self, server_error};
use super::check;
use super::primary;
use super::sql;
use crate::config::{PostgresConfig, PostgresUrl, UpstreamTls};
use crate::findings::Finding;
use crate::upstream::InstallError;

/// Runs it: as the administrator of `admin_url`, or as the gateway's own role if that may. Tells by
/// which rights the guards could be taken away.
///
/// # Errors
/// [`InstallError`]; nothing was changed then.
pub async fn install(
    config: &PostgresConfig,
    admin_url: Option<&str>,
) -> Result<Vec<Finding>, InstallError> {
    let client = administrator(config, admin_url).await?;
    run(&client, config, &sql::body(config)).await?;
    Ok(check::rights_over_guards(client).await?)
}

/// Logs in as a role that may change the fence.
pub(super) async fn administrator(
    config: &PostgresConfig,
    url: Option<&str>,
) -> Result<Client, InstallError> {
    let client = match url {
        Some(url) => log_in_by_url(config, url).await?,
        None => primary::log_in(config, &admin::login(config)).await?,
    };
    // So that statements to be run elsewhere name tables with their schema.
    let path = "set search_path = pg_catalog, pg_temp";
    match client.batch_execute(path).await {
        Ok(()) => Ok(client),
        Err(error) => Err(server_error(&error).into()),
    }
}

async fn log_in_by_url(config: &PostgresConfig, url: &str) -> Result<Client, InstallError> {
    let PostgresUrl {
        mut login,
        tls,
        ca,
        identity,
    } = PostgresUrl::parse(url).map_err(InstallError::Url)?;
    let mut encrypted = config.clone();
    // What the URL asks for is done at least: a password may be sent.
    encrypted.tls = config.tls.max(tls.unwrap_or_default());
    encrypted.ca = ca.or(encrypted.ca);
    encrypted.identity = identity.or(encrypted.identity);
    if encrypted.tls >= UpstreamTls::VerifyCa && encrypted.ca.is_none() {
        let reason = "this sslmode needs the server's authorities: add sslrootcert=FILE";
        return Err(InstallError::Url(reason.into()));
    }
    login.dbname(&config.database);
    Ok(primary::log_in(&encrypted, &login).await?)
}

/// Runs statements in one transaction. The gateway's password is a parameter of its own: a server
/// logs the text of what fails.
pub(super) async fn run(
    client: &Client,
    config: &PostgresConfig,
    statements: &str,
) -> Result<(), InstallError> {
    let settings =
        "select set_config('fence.gateway', $1, true), set_config('fence.password', $2, true)";
    let password = config.password.as_deref().unwrap_or_default();
    let done = async {
        client.batch_execute("begin").await?;
        client.query(settings, &[&config.user, &password]).await?;
        client.batch_execute(statements).await?;
        client.batch_execute("commit").await
    };
    done.await.map_err(|error| refused(&error))
}

/// What the server objected to. What it says that is missing is named by it, with what helps.
fn refused(error: &tokio_postgres::Error) -> InstallError {
    let missing = [
        SqlState::INSUFFICIENT_PRIVILEGE,
        SqlState::INVALID_SCHEMA_NAME,
        SqlState::UNDEFINED_FUNCTION,
        SqlState::UNDEFINED_TABLE,
    ];
    match error.as_db_error() {
        Some(reason) if missing.contains(reason.code()) => {
            let hint = reason.hint().map(|hint| format!(". {hint}"));
            InstallError::Missing(format!("{}{}", reason.message(), hint.unwrap_or_default()))
        }
        _ => server_error(error).into(),
    }
}
