//! Examines a database before an installation, and explains refused logins. Changes nothing.

use std::net::IpAddr;

use gateway_core::config::{UpstreamTls, machine_role};
use gateway_core::installed::{Installed, Unfit};
use gateway_core::net::upstream::{CallError, InstallError};
use lockd_protocol::types::Token;

use super::install::{administrator, run_until};
use super::sql::{self, REVISION, VERSION};
use crate::config::PostgresConfig;
use crate::fence::admin::{get, server_error};

const SURVEY: &str = include_str!("../sql/survey.sql");

const CONNECTION_LIMIT: &str = "
    select least(nullif(d.datconnlimit, -1), current_setting('max_connections')::int
             - current_setting('superuser_reserved_connections')::int
             - coalesce(current_setting('reserved_connections', true)::int, 0))
      from pg_database d where d.datname = current_database()";

const JOB_USER: &str = "
    select r.rolname in (session_user, current_user), r.rolsuper,
           not (r.rolcanlogin and has_database_privilege(r.oid, current_database(), 'connect'))
      from pg_roles r where r.rolname = $1::text::name";

/// Finds a fence below revision 11, the first that records a replica.
const IGNORES_REPLICAS: &str = "
    select from pg_namespace n where n.nspname = 'fence' and not exists (
      select from pg_proc p where p.pronamespace = n.oid and p.proname = 'is_guarded'
        and substring(p.prosrc from '-- revision ([0-9]{1,6})')::int >= 11)";

/// Returns whether the database has a fence whose gateways ignore the record of a replica. The
/// revision decides, because a downgrade leaves that record in place.
pub async fn ignores_replicas(
    config: &PostgresConfig,
    admin_url: Option<&str>,
) -> Result<bool, InstallError> {
    let client = administrator(config, admin_url).await?;
    let row = client.query_opt(IGNORES_REPLICAS, &[]).await;
    Ok(row.map_err(|error| server_error(&error))?.is_some())
}

/// Reads the state of the fence, after any installation in progress.
pub async fn installed(
    config: &PostgresConfig,
    admin_url: &str,
) -> Result<Installed, InstallError> {
    let client = administrator(config, Some(admin_url)).await?;
    let statements = sql::for_administrator(&[sql::JOIN_OWNER, SURVEY]);
    let report = run_until(&client, config, Some(admin_url), &statements, "rollback").await?;
    let (has_rules, observes, version, revision, highest): (_, _, Option<u32>, u32, _) =
        serde_json::from_str(&report).map_err(|error| CallError::Malformed(error.to_string()))?;
    Ok(Installed {
        has_rules,
        observes,
        version: version.map(|version| (version, revision).cmp(&(VERSION, REVISION))),
        highest: Token(highest),
    })
}

/// Returns the number of connections that the server allows ordinary roles in this database.
pub async fn connection_limit(
    config: &PostgresConfig,
    admin_url: &str,
) -> Result<usize, InstallError> {
    let client = administrator(config, Some(admin_url)).await?;
    let row = client.query_one(CONNECTION_LIMIT, &[]).await;
    let limit: i32 = get(&row.map_err(|error| server_error(&error))?, 0)?;
    Ok(usize::try_from(limit).unwrap_or(0))
}

/// Returns the reason why jobs cannot use this role, if there is one.
pub async fn job_user(
    config: &PostgresConfig,
    admin_url: &str,
    user: &str,
) -> Result<Option<Unfit>, InstallError> {
    let client = administrator(config, Some(admin_url)).await?;
    let row = client.query_opt(JOB_USER, &[&user]).await;
    Ok(match row.map_err(|error| server_error(&error))? {
        None => Some(Unfit::Missing),
        Some(row) if get(&row, 0)? => Some(Unfit::Administrator),
        Some(row) if get(&row, 1)? => Some(Unfit::Superuser),
        Some(row) if get(&row, 2)? => Some(Unfit::CannotLogIn),
        Some(_) => None,
    })
}

/// Fails if this would be a first installation that could harm other programs.
pub async fn spare_neighbours(
    config: &PostgresConfig,
    admin_url: &str,
    options: sql::Options,
) -> Result<(), InstallError> {
    let client = administrator(config, Some(admin_url)).await?;
    let statements = sql::for_administrator(&[&sql::spare_neighbours(options)]);
    run_until(&client, config, Some(admin_url), &statements, "rollback").await?;
    Ok(())
}

/// Returns the remedy if `error` is a refusal by `pg_hba.conf`. In each of the server's languages,
/// that message names the client's address, as the server sees it, and then the user.
pub fn missing_access(config: &PostgresConfig, error: &CallError) -> Option<String> {
    let refusal = &error.reply()?.message;
    if !error.has_code("28000") || !refusal.contains("pg_hba.conf") {
        return None;
    }
    let mut parts = refusal.split(['"', '«', '»']).map(str::trim);
    let address: IpAddr = parts.find_map(|part| part.parse().ok())?;
    let user = match parts.nth(1)? {
        user if user == config.user => format!("+{}", word(&machine_role::group(&config.database))),
        user => word(user),
    };
    let kind = match config.tls >= UpstreamTls::Require {
        true => "hostssl",
        false => "host",
    };
    let bits = if address.is_ipv4() { 32 } else { 128 };
    Some(format!(
        "Add this line to pg_hba.conf on each server, above any line that rejects the login, and \
         run `select pg_reload_conf()`:\n{kind} {} {user} {address}/{bits} scram-sha-256",
        word(&config.database)
    ))
}

/// Quotes a name for `pg_hba.conf`, if it needs that.
fn word(name: &str) -> String {
    let keywords = ["all", "replication", "samegroup", "samerole", "sameuser"];
    let is_plain = name.chars().all(|c| c.is_alphanumeric() || c == '_');
    match is_plain && !keywords.contains(&name) {
        true => name.to_owned(),
        false => sql::identifier(name),
    }
}
