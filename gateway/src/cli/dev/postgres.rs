//! The part of `gateway dev` that works on the user's PostgreSQL database.

use std::net::SocketAddr;

use lockd_protocol::types::Token;
use tokio_postgres::NoTls;

use super::failed;
use crate::backend::postgres::install::administrator;
use crate::cli::install::into_postgres;
use crate::cli::{CONFIG, Failure, runtime};
use crate::config::PostgresConfig;

/// Finds out whether a fence serves the role of another gateway, and whether it guards a table.
const EXISTING_FENCE: &str = "
    select exists (select from pg_proc p, aclexplode(p.proacl) a
                    where p.pronamespace = to_regnamespace('fence') and p.proname = 'admit'
                      and a.grantee <> p.proowner and pg_get_userbyid(a.grantee) <> current_user),
           exists (select from pg_trigger g join pg_proc p on p.oid = g.tgfoid
                    where p.pronamespace = to_regnamespace('fence') and g.tgname = 'fence_guard')";

/// Installs the fence. Returns the highest token of earlier runs, which a new cell must exceed.
pub(super) fn install(config: &PostgresConfig) -> Result<Option<Token>, Failure> {
    let runtime = runtime()?;
    let client = runtime.block_on(administrator(config, None))?;
    let ask = |query| {
        runtime
            .block_on(client.query_one(query, &[]))
            .map_err(failed)
    };
    let existing = ask(EXISTING_FENCE)?;
    let has_other_gateways: bool = existing.try_get(0).map_err(failed)?;
    let has_guards: bool = existing.try_get(1).map_err(failed)?;
    if config.guards.is_empty() && (has_other_gateways || has_guards) {
        return Err(Failure {
            code: CONFIG,
            message: format!(
                "the database {} already has a fence with guard rules or for another gateway, \
                 which this command would replace. Nothing was changed. Use `gateway serve` with \
                 that fence's configuration, or remove the fence with --uninstall",
                config.database
            ),
        });
    }
    into_postgres(config, None)?;
    let tables = match config.guards.is_empty() {
        true => "none of your tables was changed",
        false => "the tables of --guard have triggers",
    };
    // Scripts read the cell and the address from the first two lines of standard output.
    eprintln!(
        "added to the database {}: the schemas fence and fence_api, and the role fence_owner; \
         {tables}\nto remove them, run this command again with --uninstall",
        config.database
    );
    let highest: i64 = ask("select fence.highest()")?.try_get(0).map_err(failed)?;
    // Higher tokens would shut out the cell of the other gateways for ever.
    Ok(Some(Token(highest.cast_unsigned())).filter(|it| it.is_valid() && !has_other_gateways))
}

/// Presents a ticket as any holder would, in a transaction that writes nothing.
pub(super) async fn present(
    server: &PostgresConfig,
    gateway: SocketAddr,
    ticket: &str,
) -> Result<(), String> {
    let mut login = tokio_postgres::Config::new();
    login.hostaddr(gateway.ip()).port(gateway.port());
    login.user(&server.user).dbname(&server.database);
    login.password(server.password.clone().unwrap_or_default());
    let present = async {
        let (mut client, connection) = login.connect(NoTls).await?;
        tokio::spawn(connection);
        let transaction = client.transaction().await?;
        let statement = "select set_config('fence.ticket', $1, true)";
        transaction.execute(statement, &[&ticket]).await?;
        transaction.commit().await
    };
    present.await.map_err(|error| describe(&error))
}

/// Returns the number of sessions that the database has had.
pub(super) async fn logins(server: &PostgresConfig) -> Result<i64, String> {
    let client = administrator(server, None).await;
    let client = client.map_err(|error| error.to_string())?;
    let query = "select sessions from pg_stat_database where datname = current_database()";
    let row = client.query_one(query, &[]).await;
    let sessions = row.and_then(|row| row.try_get(0));
    sessions.map_err(|error| describe(&error))
}

fn describe(error: &tokio_postgres::Error) -> String {
    let by_server = error.as_db_error();
    by_server.map_or_else(|| error.to_string(), ToString::to_string)
}
