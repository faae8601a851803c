//! `gateway uninstall`: removes the fence from a database.

use gateway_core::config::machine_role;
use gateway_core::net::upstream::InstallError;
use gateway_core::telemetry::findings::Finding;

use super::install;
use super::sql::{self, identifier, literal};
use crate::config::PostgresConfig;
use crate::fence::admin::{get, server_error};

const UNINSTALL: &str = include_str!("../sql/uninstall.sql");

/// Lists the fence's remaining roles, the databases that use them, and whether `install` made them.
const LEFT: &str = "
    select r.rolname::text,
           string_agg(distinct coalesce(d.datname, s.datname)::text, ', '),
           r.rolname = 'fence_owner'
             or shobj_description(r.oid, 'pg_authid') is not distinct from 'made by gateway install'
      from pg_roles r
      left join pg_shdepend u on u.refclassid = 'pg_authid'::regclass and u.refobjid = r.oid
      left join pg_database d on d.oid = u.dbid
      left join pg_database s on u.classid = 'pg_database'::regclass and s.oid = u.objid
     where r.rolname in ('fence_owner', $1) and not r.rolsuper and r.rolname <> current_user
     group by r.oid, r.rolname order by r.rolname";

/// Lists the role and address of each gateway that has a connection of its own to this database.
const GATEWAYS: &str = "
    select distinct concat(a.usename, ' at ' || host(a.client_addr)) from pg_stat_activity a
     where a.datname = current_database() and a.application_name = 'lockd gateway'
       and a.pid <> pg_backend_pid() order by 1";

/// Returns the script that removes the fence, as one transaction.
#[must_use]
pub fn sql(config: &PostgresConfig) -> String {
    let gateway = literal(&config.user);
    format!(
        "{};\nset local fence.gateway = {gateway};\n{}commit;\n",
        sql::BEGIN,
        body()
    )
}

fn body() -> String {
    let uninstall = UNINSTALL.replace("{machine_role}", machine_role::PATTERN);
    sql::for_administrator(&[sql::JOIN_OWNER, &uninstall])
}

/// Removes the fence and ends the fenced connections, connecting as [`install::install`] does.
/// Reports the number of those connections, and which roles remain and why.
///
/// # Errors
/// [`InstallError`]; nothing was changed then.
pub async fn uninstall(
    config: &PostgresConfig,
    admin_url: Option<&str>,
) -> Result<Vec<Finding>, InstallError> {
    let client = install::administrator(config, admin_url).await?;
    let mut findings = install::run(&client, config, admin_url, &body()).await?;
    let left = client.query(LEFT, &[&config.user]).await;
    let left = left.map_err(|error| server_error(&error))?;
    for row in &left {
        let (role, databases): (&str, Option<&str>) = (get(row, 0)?, get(row, 1)?);
        findings.push(match databases {
            Some(databases) => Finding::note(
                format!("the role {role} stays: it is used in {databases}; no action is needed"),
                None,
            ),
            None => {
                let reason = match get(row, 2)? {
                    true => "this administrator may not drop it",
                    false => "`gateway install` did not create it",
                };
                Finding::note(
                    format!("the role {role} was not dropped, because {reason}"),
                    Some(format!("drop role {};", identifier(role))),
                )
            }
        });
    }
    Ok(findings)
}

/// Describes the gateways that are connected to the database.
pub async fn gateways(
    config: &PostgresConfig,
    admin_url: Option<&str>,
) -> Result<Vec<String>, InstallError> {
    let client = install::administrator(config, admin_url).await?;
    let rows = client.query(GATEWAYS, &[]).await;
    let rows = rows.map_err(|error| server_error(&error))?;
    rows.iter().map(|row| Ok(get(row, 0)?)).collect()
}
