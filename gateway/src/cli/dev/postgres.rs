//! The part of `gateway dev` that changes the user's PostgreSQL database, and says so.

use lockd_protocol::types::Token;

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
