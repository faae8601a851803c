//! `gateway setup`: gives the jobs of this machine a gateway on loopback.
//!
//! The command examines the fence and the cell, writes the missing files, runs `install` and
//! `check`, starts or reloads the gateway, and asks that process whether it works. The role's name
//! and password are on disk before the role exists, so a repetition after an interruption continues
//! with the same role.

mod database;
mod destination;
mod document;
mod files;
mod identity;
mod instance;
mod service;
mod verdict;

use std::cmp::Ordering;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use gateway_core::config::{Config, machine_role, variable};
use gateway_core::installed::Installed;
use gateway_core::process::server_certificates::require_verified;
use gateway_core::telemetry::findings::Finding;
use gateway_mysql::config::MysqlConfig;
use lockd_runtime::listen::Address;
use lockd_runtime::machine::{GATEWAY_CLIENT_CONFIG, Machine};

use self::database::Database;
use self::files::Files;
use self::identity::Identity;
use self::instance::Instance;
use self::service::Service;
use super::install::Prepared;
use super::{CHECK_FAILED, CONFIG, Failure, check, foreign_marks, output, report, runtime};
use crate::kinds::KINDS;

const LISTEN_PORT_DEFAULT: u16 = 6543;
const METRICS_PORT_DEFAULT: u16 = 9543;

/// How often the cell is asked for its newest token. Its nodes may have only just started.
const CELL_ATTEMPTS_MAX: u32 = 4;

const SECOND_WAY: &str = "Use `gateway install` with a gateway.toml of your own, as for the \
    separate gateways in docs/operate/grow.md";

const FURTHER_DATABASE: &str = "To add a gateway for a further database, repeat this command with \
    a new --name NAME, --listen PORT and --metrics PORT. If the database has moved, see \
    docs/operate/grow.md";

const SHARED_FENCE: &str = "a MariaDB or MySQL server has one fence for all its databases, so \
    `gateway uninstall` removes it for every gateway of that server";

const AFTER_TRIAL: &str =
    "to remove the fence of a trial, repeat its `gateway dev` command with --uninstall";

#[derive(clap::Args)]
pub(super) struct SetupArgs {
    /// The database and its administrator: postgres://user@host/database or
    /// mysql://user@host/database. Name replicas too, as in @one,two:5433. The password is found as
    /// for `install`, and is not stored.
    #[arg(long, value_name = "URL")]
    pub(super) admin: String,
    /// The authorities of the database's certificate, a PEM file; the system's by default.
    #[arg(long, value_name = "FILE")]
    ca: Option<PathBuf>,
    /// The job's database user, which the gateway then refuses without a lock. Repeat the flag for
    /// several users.
    #[arg(long = "fenced-user", value_name = "USER", value_parser = job_user)]
    fenced_users: Vec<String>,
    /// Set up a further gateway, with the file gateway-NAME.toml and the unit lockd-gateway@NAME.
    /// Needs --listen and --metrics; use the same ports on every machine.
    #[arg(long, value_parser = Instance::named, requires = "listen", requires = "metrics")]
    name: Option<Instance>,
    /// The port or loopback address to which jobs connect; 6543 by default.
    #[arg(long, value_name = "ADDR", value_parser = loopback)]
    listen: Option<Address>,
    /// The port on loopback, or the address, of the metrics; 9543 by default. They have no login.
    #[arg(long, value_name = "ADDR", value_parser = tcp)]
    metrics: Option<Address>,
    #[command(flatten)]
    prepared: Prepared,
    /// Examine the database and print the steps, but change nothing.
    #[arg(long)]
    dry_run: bool,
    /// Only test the flags, the database and the administrator's rights, and change nothing. This
    /// needs no cell, so it also works before `lockd setup`. If LOCKD_JOB_PASSWORD is set, it also
    /// logs in as each --fenced-user.
    #[arg(long, conflicts_with = "dry_run")]
    check: bool,
}

impl SetupArgs {
    pub(super) fn run(self) -> Result<(), Failure> {
        let machine = Machine::from_env(self.dry_run).map_err(unusable)?;
        if self.check {
            return self.check(&machine);
        }
        let _turn = machine.take_turn().map_err(unusable)?;
        let account = machine.service_account().map_err(unusable)?;
        let files = Files::plan(&machine, &self)?;
        let planned = Database::new(&files.config, &self.admin)?;
        let installed = self.examine(&files, &planned)?;
        require_own_marks(&files.config, &installed)?;
        let identity = identity::test(&files.config.locks)?;
        let announced = self.announce_side_effects(&files.config, &planned)?;

        files.write(&machine, account).map_err(unusable)?;
        let service = Service {
            machine: &machine,
            account,
            unit: &files.instance.unit,
            file: &files.path,
        };
        let role = planned.role();
        if !machine.step(format_args!(
            "install the fence and the role {role}, if missing"
        )) {
            machine.step("check the fence");
            report::print_other_cells(&files.config, Some(&self.admin))?;
            warn(service.apply(&files.config, &identity)?, &identity);
            return Ok(());
        }
        let config = Config::load(&files.path, KINDS)?;
        let database = Database::new(&config, &self.admin)?;
        let database = database.with_ca_command(files.ca_command.as_deref());
        database.install(self.prepared.for_postgres())?;
        let only_new = |found: &mut Vec<Finding>| found.retain(|it| !announced.contains(it));
        if let Err(failure) = check::run_loaded(config.clone(), &files.path, only_new) {
            // If the gateway's login is the cause, its error comes with a remedy.
            return database.log_in().and(Err(failure));
        }
        report::print_findings(&database.unusable_replicas()?);
        let job_settings = database.job_settings(&self.fenced_users)?;
        warn(service.apply(&config, &identity)?, &identity);

        if let Some(metrics) = &config.metrics {
            output::say(format_args!(
                "\nPrometheus finds the gateway's metrics at http://{metrics}/metrics"
            ));
        }
        output::say(format_args!(
            "\n{job_settings}\n\nThen export that variable in the job's account, and run:\n\
             gateway verify --login DATABASE_URL"
        ));
        Ok(())
    }

    /// Runs `--check`, which asks only the database and reads only the existing files.
    fn check(&self, machine: &Machine) -> Result<(), Failure> {
        let files = Files::plan(machine, self)?;
        let planned = Database::new(&files.config, &self.admin)?;
        let highest = self.examine(&files, &planned)?.highest;
        if highest.is_valid() && !machine.path(GATEWAY_CLIENT_CONFIG).exists() {
            let what = format!("a cell has already used this fence, with tokens up to {highest}");
            let remedy = format!(
                "add this machine to that cell. A new cell needs `lockd init --tokens-above \
                 {highest}`;\n{AFTER_TRIAL}"
            );
            report::print_findings(&[Finding::note(what, Some(remedy))]);
        }
        self.announce_side_effects(&files.config, &planned)?;
        planned.rehearse(self.prepared.for_postgres())?;
        if let Some(password) = variable("LOCKD_JOB_PASSWORD") {
            for user in &self.fenced_users {
                planned.log_in_as_job(user, &password)?;
            }
        }
        output::say("the database is ready for `gateway setup`; nothing was changed");
        Ok(())
    }

    /// Returns the state of the fence, unless the server, its fence or a job's user is unsuitable.
    fn examine(&self, files: &Files, planned: &Database<'_>) -> Result<Installed, Failure> {
        runtime()?.block_on(require_verified(&files.config))?;
        let installed = planned.installed()?;
        // The notes advise copying `--ca`, which has only now verified the server.
        report::print_findings(&files.notes());
        require_joinable(&installed)?;
        for user in &self.fenced_users {
            planned.require_job_user(user)?;
        }
        Ok(installed)
    }

    /// Prints and returns the notes on the installation's effects on other programs. Fails as a
    /// first installation would for those, but before any file is written.
    fn announce_side_effects(
        &self,
        config: &Config,
        planned: &Database<'_>,
    ) -> Result<Vec<Finding>, Failure> {
        let mut notes = planned.side_effects(self.prepared)?;
        notes.extend(planned.low_connection_limit()?);
        if self.name.is_some() && config.upstream.get::<MysqlConfig>().is_some() {
            notes.push(Finding::note(SHARED_FENCE, None));
        }
        report::print_findings(&notes);
        Ok(notes)
    }

    fn listen(&self) -> Address {
        self.listen.clone().unwrap_or(local(LISTEN_PORT_DEFAULT))
    }

    fn metrics(&self) -> Address {
        self.metrics.clone().unwrap_or(local(METRICS_PORT_DEFAULT))
    }
}

/// Prints the warnings about the gateway and its identity.
fn warn(of_gateway: Option<String>, identity: &Identity) {
    for warning in of_gateway.into_iter().chain(identity.warnings()) {
        output::say(format_args!("warning: {warning}"));
    }
}

/// Fails if the installation would change what the fence does for others.
fn require_joinable(fence: &Installed) -> Result<(), Failure> {
    if fence.observes {
        let what = "the fence only observes, and this command would make it refuse writes";
        return refuse(what, SECOND_WAY);
    }
    if fence.has_rules {
        let what = "the fence has guard rules, which each gateway's configuration must name";
        return refuse(what, &format!("{SECOND_WAY};\n{AFTER_TRIAL}"));
    }
    match fence.version {
        Some(Ordering::Less) => {
            let upgrade = "Run this release's `gateway install` with an existing gateway.toml";
            let remedy = format!("{upgrade};\n{AFTER_TRIAL}");
            refuse("the fence is from an earlier release", &remedy)
        }
        Some(Ordering::Greater) => {
            refuse("the fence is from a later release", "Upgrade this program")
        }
        Some(Ordering::Equal) | None => Ok(()),
    }
}

/// Fails if the fence would refuse this cell's tokens.
fn require_own_marks(config: &Config, fence: &Installed) -> Result<(), Failure> {
    let compare = || foreign_marks::compare(config, fence.highest);
    match (1..CELL_ATTEMPTS_MAX).fold(compare(), |last, _| last.or_else(|_| compare())) {
        Ok(None) => Ok(()),
        Ok(Some(marks)) => {
            let remedy = marks.remedy.unwrap_or_default();
            refuse(&marks.what, &format!("{AFTER_TRIAL}\n{remedy}"))
        }
        Err(reason) => Err(report::unreachable(format!(
            "{reason}. Nothing was changed. Repeat this command once the cell has a leader, and \
             accepts the gateway's identity"
        ))),
    }
}

fn refuse(what: &str, remedy: &str) -> Result<(), Failure> {
    Err(Failure {
        code: CHECK_FAILED,
        message: format!("{what}. Nothing was changed.\n{remedy}"),
    })
}

/// Refuses the names that no job's user can have. The server is asked about the others.
fn job_user(name: &str) -> Result<String, String> {
    let split = lockd_protocol::login::split(name.as_bytes());
    if name.is_empty() || !split.is_ok_and(|(claims, _)| claims.is_empty()) {
        Err("write the database's own name of the job's user".into())
    } else if machine_role::matches(name) || ["fence_gateway", "fence_owner"].contains(&name) {
        Err("this user belongs to the gateway. Give the job an ordinary user of its own".into())
    } else {
        Ok(name.to_owned())
    }
}

fn local(port: u16) -> Address {
    Address::Tcp(SocketAddr::from((Ipv4Addr::LOCALHOST, port)).into())
}

fn tcp(text: &str) -> Result<Address, String> {
    match Address::parse(Path::new(""), text) {
        Ok(address @ Address::Tcp(_)) => Ok(address),
        _ => Err("write a port, or a host and a port".into()),
    }
}

fn loopback(text: &str) -> Result<Address, String> {
    let reason = || format!("a gateway for other machines needs a certificate. {SECOND_WAY}");
    Some(tcp(text)?).filter(is_loopback).ok_or_else(reason)
}

fn is_loopback(address: &Address) -> bool {
    matches!(address, Address::Tcp(address) if address.is_local())
}

/// Builds the failure for a flag, a file or a machine that cannot be used.
fn unusable(error: impl std::fmt::Display) -> Failure {
    Failure {
        code: CONFIG,
        message: error.to_string(),
    }
}
