//! The part of `gateway dev` that works on the user's PostgreSQL database.

use std::net::SocketAddr;

use gateway_core::config::UpstreamTls;
use gateway_core::net::tasks;
use gateway_postgres::check::before_install;
use gateway_postgres::config::PostgresConfig;
use gateway_postgres::install::administrator;
use gateway_postgres::sql::{OF_TRIAL, Options};
use lockd_protocol::types::Token;
use tokio_postgres::NoTls;

use super::failed;
use super::origin::{Existing, Origin};
use crate::cli::install::into_postgres;
use crate::cli::{Failure, output, runtime};

/// Finds out whether the fence is a trial's or missing, whether it serves the role of another
/// gateway, and whether it guards a table. Before revision 7 a trial left no label, and can only be
/// recognised by its use of the administrator's role for the gateway.
const EXISTING_FENCE: &str = "
    with fence as (
      select p.* from pg_proc p where p.pronamespace = to_regnamespace('fence')
    ), gateway as (
      select pg_get_userbyid(a.grantee) = current_user as is_own
        from fence p, aclexplode(p.proacl) a where p.proname = 'admit' and a.grantee <> p.proowner
    ), label as (
      select strpos(p.prosrc, $1) > 0 as is_trial from fence p where p.proname = 'is_guarded'
         and substring(p.prosrc from '-- revision ([0-9]{1,6})')::int >= 7)
    select coalesce((select bool_and(l.is_trial) from label l),
             (select bool_and(g.is_own) from gateway g),
             not exists (select from pg_class c where c.relnamespace = to_regnamespace('fence'))),
           exists (select from gateway g where not g.is_own),
           exists (select from pg_trigger g join fence p on p.oid = g.tgfoid
                    where g.tgname = 'fence_guard')";

/// Returns the highest token that the fence has admitted, and whether it has a second role.
const INSTALLED: &str = "select fence.highest(), to_regrole('fence_admin_option') is not null";

/// Logs in with the URL as the user wrote it, so that a failure names the variables and files that
/// completed it.
pub(super) fn try_connection(config: &PostgresConfig, url: &str) -> Result<(), Failure> {
    // The TLS mode comes from the URL again, and no error advises to change a configuration file.
    let config = PostgresConfig {
        tls: UpstreamTls::Disable,
        ..config.clone()
    };
    runtime()?.block_on(administrator(&config, Some(url)))?;
    Ok(())
}

pub(super) fn existing(config: &PostgresConfig) -> Result<Existing, Failure> {
    let runtime = runtime()?;
    let client = runtime.block_on(administrator(config, None))?;
    let row = runtime.block_on(client.query_one(EXISTING_FENCE, &[&OF_TRIAL]));
    let row = row.map_err(failed)?;
    let flag = |column: usize| row.try_get::<_, bool>(column).map_err(failed);
    Ok(Existing {
        origin: Origin::new(flag(0)?),
        has_other_gateways: flag(1)? || !flag(0)?,
        has_guards: flag(2)?,
    })
}

/// Installs the fence. Returns the highest token of earlier runs, which a new cell must exceed.
pub(super) fn install(
    config: &PostgresConfig,
    ignores_publications: bool,
) -> Result<Option<Token>, Failure> {
    let Existing {
        origin,
        has_other_gateways,
        has_guards,
    } = existing(config)?;
    if config.guards.is_empty() && (has_other_gateways || has_guards) {
        let place = format!("the database {}", config.database);
        return Err(origin.refuse_to_replace(&place, has_guards));
    }
    let options = Options {
        ignores_publications,
        ignores_backups: true,
        is_trial: origin == Origin::Trial,
    };
    let runtime = runtime()?;
    // A trial needs the risks, but not yet their remedies, which `gateway install` prints.
    let notes = runtime.block_on(before_install(config, None))?;
    let risks = Vec::from_iter(notes.iter().map(|it| format!("note: {}", it.what)));
    output::warn(format_args!(
        "{}; for backups and schema dumps (pg_dump, Rails, dbmate, Doctrine), see \
         docs/operate/database.md",
        risks.join("\n")
    ));
    into_postgres(config, None, options)?;
    let client = runtime.block_on(administrator(config, None))?;
    let installed = runtime.block_on(client.query_one(INSTALLED, &[]));
    let installed = installed.map_err(failed)?;
    let roles = match installed.try_get(1).map_err(failed)? {
        true => "roles fence_owner and fence_admin_option",
        false => "role fence_owner",
    };
    let tables = match config.guards.is_empty() {
        true => "none of your tables was changed",
        false => "the tables of --guard have triggers",
    };
    // Scripts read the cell and the address from the first two lines of standard output.
    output::warn(format_args!(
        "added to the database {}: the schemas fence and fence_api, and the {roles}; {tables}\n{}",
        config.database,
        origin.how_to_remove()
    ));
    let highest: i64 = installed.try_get(0).map_err(failed)?;
    // Higher tokens would shut out the cell of the other gateways for ever.
    Ok(Some(Token(highest.cast_unsigned())).filter(|it| it.is_valid() && !has_other_gateways))
}

/// Presents a ticket as any holder would, in a transaction that writes nothing.
pub(super) async fn present(
    server: &PostgresConfig,
    gateway: SocketAddr,
    ticket: &str,
) -> Result<(), String> {
    let mut driver_config = tokio_postgres::Config::new();
    driver_config.hostaddr(gateway.ip()).port(gateway.port());
    driver_config.user(&server.user).dbname(&server.database);
    driver_config.password(server.password.clone().unwrap_or_default());
    let present = async {
        let (mut client, connection) = driver_config.connect(NoTls).await?;
        tasks::spawn(connection);
        let transaction = client.transaction().await?;
        let statement = "select set_config('fence.ticket', $1, true)";
        transaction.execute(statement, &[&ticket]).await?;
        transaction.commit().await
    };
    present.await.map_err(|error| describe(&error))
}

pub(super) fn describe(error: &tokio_postgres::Error) -> String {
    let by_server = error.as_db_error();
    by_server.map_or_else(|| error.to_string(), ToString::to_string)
}
