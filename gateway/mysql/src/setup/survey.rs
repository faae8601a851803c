//! Examines a server before an installation: its fence, the administrator's rights, and the user
//! and TLS that jobs need. Changes nothing.

use gateway_core::config::UpstreamTls;
use gateway_core::installed::{Installed, Unfit};
use gateway_core::net::upstream::InstallError;
use lockd_protocol::types::Token;
use mysql_async::Row;

use super::administrator::Administrator;
use super::preflight::{self, GUARDED};
use super::script::{VERSION, literal};
use crate::config::MysqlConfig;
use crate::wire::connection;

/// The global privileges with which an administrator can install the fence on either server.
const RIGHTS: &str = "select, insert, update, delete, create, alter, drop, index, references, \
    trigger, execute, create routine, alter routine, create user, process";
const MARIADB_RIGHTS: &str = "connection admin, set user";

/// MySQL 8.2 has replaced `set_user_id` by the two privileges behind it.
const MYSQL_RIGHTS: &str =
    "connection_admin, xa_recover_admin, set_user_id, set_any_definer, allow_nonexistent_definer";

/// Returns a row if a rule with a schema pattern was installed, which may have no table yet.
const PATTERNS: &str = "select 1 from mysql.db d \
    where d.user = 'fence_owner' and d.db <> 'fence' and d.trigger_priv = 'Y' limit 1";

const TABLES: &str =
    "select table_name from information_schema.tables where table_schema = 'fence'";

/// The first revision of the fence that records a replica.
const RECORDS_REPLICAS_FROM: u32 = 6;

/// Describes each account of a user. The comparison is binary, as the gateway's is.
const ACCOUNTS: &str = "select concat(u.user, '@', u.host) = current_user(), u.super_priv = 'Y' \
    from mysql.user u where cast(u.user as binary) = cast(? as binary) \
    /*M! and u.is_role = 'N' */";

/// Asks whether the binary log keeps the administrator from creating functions and triggers.
const IS_UNTRUSTED: &str = "select @@log_bin and not @@log_bin_trust_function_creators";

/// Returns whether the server has a fence whose gateways ignore the record of a replica. The
/// revision decides, because a downgrade leaves that record in place.
pub async fn ignores_replicas(
    config: &MysqlConfig,
    admin_url: Option<&str>,
) -> Result<bool, InstallError> {
    let primary = Box::pin(Administrator::locate(config, admin_url)).await?;
    let mut admin = Box::pin(Administrator::connect(&primary, admin_url)).await?;
    let tables: Vec<String> = admin.rows(TABLES, ()).await?;
    // The oldest fences lack this procedure.
    let answer = admin.rows::<Row>("call fence.look_at_revision()", ()).await;
    admin.disconnect().await;
    let revision = answer
        .ok()
        .and_then(|rows| connection::first::<u32>(&rows).ok());
    Ok(tables.iter().any(|table| table == "floor") && revision < Some(RECORDS_REPLICAS_FROM))
}

/// Reads the state of the fence, after any installation in progress.
pub async fn installed(config: &MysqlConfig, admin_url: &str) -> Result<Installed, InstallError> {
    let mut admin = connect(config, admin_url).await?;
    preflight::require_primary(&mut admin).await?;
    admin.take_turn().await?;
    admin.require_own_schema().await?;
    let guarded: Vec<(String, String)> = admin.rows(GUARDED, ()).await?;
    let patterns: Vec<i64> = admin.rows(PATTERNS, ()).await?;
    let version = preflight::installed_version(&mut admin).await?;
    let mut tokens: Vec<i64> = Vec::new();
    // An interrupted installation has only some of the tables.
    for table in admin.rows::<String>(TABLES, ()).await? {
        let sql = match table.as_str() {
            "hw" => "select coalesce(max(h.token), 0) from fence.hw h where h.lck <> ''",
            "floor" => "select f.floor from fence.floor f",
            _ => continue,
        };
        tokens.extend(admin.rows::<i64>(sql, ()).await?);
    }
    admin.disconnect().await;
    Ok(Installed {
        has_rules: !guarded.is_empty() || !patterns.is_empty(),
        observes: false,
        version: version.map(|version| version.cmp(&VERSION)),
        highest: Token(tokens.into_iter().fold(0, i64::max).cast_unsigned()),
    })
}

/// Returns the number of connections that the server allows.
pub async fn connection_limit(
    config: &MysqlConfig,
    admin_url: &str,
) -> Result<usize, InstallError> {
    let mut admin = connect(config, admin_url).await?;
    let mut limit: Vec<usize> = admin.rows("select @@max_connections", ()).await?;
    admin.disconnect().await;
    Ok(limit.pop().unwrap_or(0))
}

/// Returns the reason why jobs cannot use this user, if there is one.
pub async fn job_user(
    config: &MysqlConfig,
    admin_url: &str,
    user: &str,
) -> Result<Option<Unfit>, InstallError> {
    let mut admin = connect(config, admin_url).await?;
    let accounts: Vec<(bool, bool)> = admin.rows(ACCOUNTS, (user,)).await?;
    admin.disconnect().await;
    Ok(if accounts.is_empty() {
        Some(Unfit::Missing)
    } else if accounts.iter().any(|(is_own, _)| *is_own) {
        Some(Unfit::Administrator)
    } else if accounts.iter().all(|(_, is_super)| *is_super) && !config.allow_superusers {
        Some(Unfit::Superuser)
    } else {
        None
    })
}

/// Returns whether the installation needs `log_bin_trust_function_creators` to be turned on.
pub async fn needs_trust(config: &MysqlConfig, admin_url: &str) -> Result<bool, InstallError> {
    let mut admin = connect(config, admin_url).await?;
    let grants: Vec<String> = admin.rows("show grants", ()).await?;
    let is_untrusted: Vec<bool> = admin.rows(IS_UNTRUSTED, ()).await?;
    admin.disconnect().await;
    Ok(is_untrusted == [true] && !has(&grants, "super"))
}

/// Returns the statement that grants the administrator's missing rights, which the server's errors
/// rarely name. An installation does not insist on them, because other sets can be sufficient too.
pub async fn missing_rights(
    config: &MysqlConfig,
    admin_url: &str,
) -> Result<Option<String>, InstallError> {
    let mut admin = connect(config, admin_url).await?;
    let grants: Vec<String> = admin.rows("show grants", ()).await?;
    let sql = "select current_user(), 0 /*!80200 + 1 */";
    let (account, has_definer_rights): (String, bool) =
        admin.rows(sql, ()).await?.pop().unwrap_or_default();
    let further = match admin.is_mariadb {
        true => MARIADB_RIGHTS,
        false => MYSQL_RIGHTS,
    };
    admin.disconnect().await;
    let exists = |right: &&str| match has_definer_rights {
        true => *right != "set_user_id",
        false => !right.ends_with("_definer"),
    };
    let needed = RIGHTS.split(", ").chain(further.split(", ")).filter(exists);
    let mut missing: Vec<_> = needed.filter(|right| !has(&grants, right)).collect();
    let may_grant = |line: &String| line.contains(" ON *.* ") && line.contains(" GRANT OPTION");
    if missing.is_empty() && !grants.iter().any(may_grant) {
        missing.push("usage");
    }
    let (user, host) = account.rsplit_once('@').unwrap_or((&account, "%"));
    Ok((!missing.is_empty()).then(|| {
        let (rights, user, host) = (missing.join(", "), literal(user), literal(host));
        format!("grant {rights} on *.* to {user}@{host} with grant option;")
    }))
}

/// Returns whether the lines of SHOW GRANTS contain this global privilege.
fn has(grants: &[String], right: &str) -> bool {
    let global = grants
        .iter()
        .filter_map(|line| line.strip_prefix("GRANT ")?.split_once(" ON *.* "));
    let mut held = global.flat_map(|(list, _)| list.split(',')).map(str::trim);
    held.any(|held| held == "ALL PRIVILEGES" || held.eq_ignore_ascii_case(right))
}

/// The encryption that a job needs on its connection to the gateway. MySQL's default login takes a
/// password that is not in its cache only if both sides of the gateway are encrypted, or neither.
pub enum JobTls {
    Optional,
    Required,
    Unavailable,
}

pub async fn job_tls(config: &MysqlConfig, admin_url: &str) -> Result<JobTls, InstallError> {
    let mut primary = Administrator::locate(config, Some(admin_url)).await?;
    let admin = Administrator::connect(&primary, Some(admin_url)).await?;
    let is_mariadb = admin.is_mariadb;
    admin.disconnect().await;
    if is_mariadb {
        return Ok(JobTls::Optional);
    } else if config.forbids_tls {
        return Ok(JobTls::Unavailable);
    }
    primary.tls = primary.tls.max(UpstreamTls::Require);
    match connection::connect(connection::driver_config(&primary)).await {
        Ok(conn) => connection::disconnect(conn).await,
        Err(error) if error.is_tls_failure() => return Ok(JobTls::Unavailable),
        Err(error) => return Err(error.into()),
    }
    Ok(JobTls::Required)
}

async fn connect(config: &MysqlConfig, admin_url: &str) -> Result<Administrator, InstallError> {
    let primary = Box::pin(Administrator::locate(config, Some(admin_url))).await?;
    Box::pin(Administrator::connect(&primary, Some(admin_url))).await
}
