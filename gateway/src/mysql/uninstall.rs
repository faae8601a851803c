//! `gateway uninstall`: removes the fence from a server. Writes can pass without a ticket as soon
//! as the first trigger is dropped.

use mysql_async::Conn;
use mysql_async::prelude::Queryable;

use super::connection::{disconnect, server_error};
use super::install::{self, EVENTS, identifier, literal, run, trigger_name};
use crate::config::MysqlConfig;
use crate::findings::Finding;
use crate::upstream::InstallError;

/// All triggers of the fence, also of tables that no rule names any more.
const TRIGGERS: &str = "select trigger_schema, trigger_name from information_schema.triggers
    where definer = 'fence_owner@localhost'";

/// Rights that `install` has not given to the gateway's account.
const OTHER_RIGHTS: &str = "select count(*) from (
      select grantee, privilege_type, '' as table_schema from information_schema.user_privileges
       where privilege_type not in ('USAGE', 'XA_RECOVER_ADMIN')
      union all
      select grantee, privilege_type, table_schema from information_schema.schema_privileges
      union all
      select grantee, privilege_type, table_schema from information_schema.table_privileges
    ) given where table_schema <> 'fence' and grantee = ";

/// What has to be run in the server, for its command-line client.
#[must_use]
pub fn sql(config: &MysqlConfig) -> String {
    let mut sql = String::new();
    for rule in &config.guards {
        for event in EVENTS {
            sql += &drop_trigger(&rule.schema, &trigger_name(&rule.table, "fence", event));
            sql += ";\n";
        }
    }
    for statement in [DROP_SCHEMA, DROP_OWNER, &drop_gateway(config)] {
        sql += statement;
        sql += ";\n";
    }
    sql
}

const DROP_SCHEMA: &str = "drop database if exists fence";
const DROP_OWNER: &str = "drop user if exists fence_owner@localhost";

pub(super) fn drop_trigger(schema: &str, name: &str) -> String {
    let (schema, name) = (identifier(schema), identifier(name));
    format!("drop trigger if exists {schema}.{name}")
}

fn drop_gateway(config: &MysqlConfig) -> String {
    format!("drop user if exists {}@'%'", identifier(&config.user))
}

/// Runs it, as [`install::install`] does. Tells what is left, and why.
///
/// # Errors
/// [`InstallError`]; it may be repeated.
pub async fn uninstall(
    config: &MysqlConfig,
    admin_url: Option<&str>,
) -> Result<Vec<Finding>, InstallError> {
    let mut server = install::administrator(config, admin_url).await?;
    let triggers: Vec<(String, String)> = all(&mut server, TRIGGERS).await?;
    for (schema, name) in triggers {
        run(&mut server, &drop_trigger(&schema, &name)).await?;
    }
    run(&mut server, DROP_SCHEMA).await?;
    run(&mut server, DROP_OWNER).await?;
    let account = format!("'{}'@'%'", config.user);
    let others: Vec<i64> =
        all(&mut server, &format!("{OTHER_RIGHTS}{}", literal(&account))).await?;
    let mut left = Vec::new();
    if others.first().is_some_and(|rights| *rights > 0) {
        let what =
            format!("the account {account} stays: it has rights that the fence did not give");
        left.push(Finding::note(
            what,
            Some(format!("{};", drop_gateway(config))),
        ));
    } else {
        run(&mut server, &drop_gateway(config)).await?;
    }
    disconnect(server).await;
    Ok(left)
}

async fn all<T>(server: &mut Conn, sql: &str) -> Result<Vec<T>, InstallError>
where
    T: mysql_async::prelude::FromRow + Send + 'static,
{
    let rows = server.query(sql).await;
    Ok(rows.map_err(|error| server_error(&error))?)
}
