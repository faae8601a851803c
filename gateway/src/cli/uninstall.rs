//! `gateway uninstall`: undoes `gateway install` on a server.

use std::path::Path;

use super::report::print_findings;
use super::{Failure, admin_url, nothing_to_install, runtime};
use crate::backend::mysql;
use crate::backend::postgres;
use crate::backend::redis;
use crate::config::{Config, Upstream};
use crate::telemetry::findings::Finding;

/// Removes the fence from the configured server, or prints the commands that would.
pub(super) fn run(file: &Path, print: bool, admin: Option<&str>) -> Result<(), Failure> {
    from(Config::load(file)?.upstream, file, print, admin)
}

/// Like [`run`], for the server of a configuration that is already loaded from `file`.
pub(super) fn from(
    upstream: Upstream,
    file: &Path,
    print: bool,
    admin: Option<&str>,
) -> Result<(), Failure> {
    admin_url::require_configured(admin, &upstream)?;
    let left = match upstream {
        Upstream::Postgres(config) if print => {
            print!("{}", postgres::uninstall::sql(&config));
            return Ok(());
        }
        Upstream::Postgres(config) => {
            runtime()?.block_on(postgres::uninstall::uninstall(&config, admin))?
        }
        Upstream::Mysql(config) if print => {
            print!("{}", mysql::uninstall::sql(&config));
            return Ok(());
        }
        Upstream::Mysql(config) => {
            runtime()?.block_on(mysql::uninstall::uninstall(&config, admin))?
        }
        Upstream::Redis(config) if print => {
            print!("{}", redis::uninstall::text(&config));
            return Ok(());
        }
        Upstream::Redis(config) => {
            runtime()?.block_on(redis::uninstall::uninstall(&config, admin))?
        }
        Upstream::Store(_) | Upstream::Http(_) => return Err(nothing_to_install(file)),
    };
    report(&left);
    Ok(())
}

/// Prints the objects that could not be removed, with remedies, and the final status.
fn report(left: &[Finding]) {
    print_findings(left);
    println!("uninstalled; the database no longer has a fence");
}
