//! The `gateway install` command, which installs the fence in the configured server.

use std::path::Path;

use gateway_core::config::{Config, Policy};
use gateway_core::process::server_certificates::require_verified;
use gateway_core::rules::TableRule;
use gateway_core::telemetry::findings::Finding;
use gateway_core::telemetry::{advice, failover};
use gateway_mysql as mysql;
use gateway_postgres as postgres;
use gateway_postgres::config::PostgresConfig;
use gateway_postgres::sql::Options;
use gateway_redis as redis;

use super::report::{fenced_by, print_findings, print_other_cells};
use super::{Failure, admin_url, nothing_to_install, output, runtime};
use crate::kinds::{AnySection, KINDS};

/// The confirmations without which a first installation in an SQL server may stop.
#[derive(Clone, Copy, clap::Args)]
pub(super) struct Prepared {
    /// Install in PostgreSQL despite a publication FOR ALL TABLES. Its subscriptions stop until
    /// their databases have the fence's tables.
    #[arg(long)]
    ignore_publications: bool,
    /// Confirm that every `pg_dump` of the database excludes the schemas `fence` and `fence_api`.
    /// Otherwise a first installation stops if the database has an ordinary login.
    #[arg(long)]
    backups_prepared: bool,
    /// Confirm that the replicas of a MariaDB or MySQL server, and other readers of its binary log,
    /// can take the fence. Otherwise a first installation stops if the server has any.
    #[arg(long)]
    pub(super) replicas_prepared: bool,
}

impl Prepared {
    pub(super) fn for_postgres(self) -> Options {
        Options {
            ignores_publications: self.ignore_publications,
            ignores_backups: self.backups_prepared,
            is_trial: false,
        }
    }
}

/// Installs the fence in the configured server, or prints the commands that would.
pub(super) fn run(
    file: &Path,
    print: bool,
    admin: Option<&str>,
    prepared: Prepared,
    leaves_users_unsaved: bool,
) -> Result<(), Failure> {
    let (config, options) = (Config::load(file, KINDS)?, prepared.for_postgres());
    if !print {
        print_findings(&advice::findings(&config));
        runtime()?.block_on(require_verified(&config))?;
    }
    let note_other_cells = || print_other_cells(&config, admin);
    let note_failover = |is_upgrade: bool| -> Result<(), Failure> {
        if is_upgrade {
            let note = runtime()?.block_on(failover::upgrade_note(&config));
            print_findings(note.as_slice());
        }
        Ok(())
    };
    admin_url::require_configured(admin, &config.upstream)?;
    match AnySection::of(&config.upstream) {
        AnySection::Postgres(config) if print => {
            output::print(&postgres::sql::install_with(config, options))?
        }
        AnySection::Postgres(config) => {
            let announced = runtime()?.block_on(postgres::check::before_install(config, admin))?;
            print_findings(&announced);
            let is_old = runtime()?.block_on(postgres::survey::ignores_replicas(config, admin))?;
            let mut notes = into_postgres(config, admin, options)?;
            notes.retain(|note| !announced.contains(note));
            print_findings(&notes);
            note_other_cells()?;
            note_failover(is_old)?;
            match config.policy {
                Policy::Require => print_installed(&config.guards),
                Policy::Observe => output::say(format_args!(
                    "installed; tickets and logins are fenced, but the fence only OBSERVES {}",
                    fenced_by(config.guards.len())
                )),
            }
        }
        AnySection::Mysql(config) if print => {
            let refusal = (!prepared.replicas_prepared).then(mysql::replicas::refusal);
            output::print(&(refusal.unwrap_or_default() + &mysql::install::sql(config)))?
        }
        AnySection::Mysql(config) => {
            let notes = mysql::replicas::before_install(config, admin, prepared.replicas_prepared);
            print_findings(&runtime()?.block_on(notes)?);
            let is_old = runtime()?.block_on(mysql::survey::ignores_replicas(config, admin))?;
            let notes = runtime()?.block_on(mysql::install::install(config, admin))?;
            print_findings(&notes);
            note_other_cells()?;
            note_failover(is_old)?;
            print_installed(&config.guards);
        }
        AnySection::Redis(config) if print => output::print(&redis::install::text(config))?,
        AnySection::Redis(config) => {
            let options = redis::install::Options {
                leaves_users_unsaved,
                disables_default: false,
            };
            let installing = redis::install::install_with(config, admin, options);
            print_findings(&runtime()?.block_on(installing)?);
            print_rules_hold(config.guards.len());
        }
        AnySection::Store(_) | AnySection::Http(_) => return Err(nothing_to_install(file)),
    }
    Ok(())
}

/// Prints the final status of an installation. A guard rule with a pattern may cover any number of
/// tables.
fn print_installed(rules: &[TableRule]) {
    match rules.len() {
        0 => output::say(format_args!("installed; {} are fenced", fenced_by(0))),
        count if rules.iter().any(TableRule::has_schema_pattern) => print_rules_hold(count),
        1 => output::say("installed; 1 table is under guard"),
        count => output::say(format_args!("installed; {count} tables are under guard")),
    }
}

fn print_rules_hold(count: usize) {
    let hold = if count == 1 { "holds" } else { "hold" };
    output::say(format_args!("installed; {} {hold}", fenced_by(count)));
}

pub(super) fn into_postgres(
    config: &PostgresConfig,
    admin: Option<&str>,
    options: Options,
) -> Result<Vec<Finding>, Failure> {
    Ok(runtime()?.block_on(postgres::install::install_with(config, admin, options))?)
}
