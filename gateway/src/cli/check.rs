//! `gateway check`: collects the findings on a fence, and gives the verdict.

use std::path::Path;

use gateway_core::config::{Config, Policy, Upstream};
use gateway_core::net::listen::Address;
use gateway_core::net::topology;
use gateway_core::process::{self, ServeError};
use gateway_core::telemetry::findings::{Finding, Severity};
use gateway_core::telemetry::{advice, certificates, failover};
use gateway_mysql::config::MysqlConfig;
use gateway_postgres as postgres;
use gateway_postgres::config::PostgresConfig;

use super::report::{fenced_by, print_findings};
use super::running::Running;
use super::{CHECK_FAILED, Failure, foreign_marks, nothing_to_install, output, runtime, version};
use crate::kinds::{AnySection, KINDS};

/// Checks the server, and prints each finding with its remedy.
pub(super) fn run(file: &Path) -> Result<(), Failure> {
    let config = Config::load(file, KINDS)?;
    runtime()?.block_on(process::server_certificates::require_verified(&config))?;
    let of_process = runtime()?.block_on(Running::find(&config)).notes(&config);
    run_loaded(config, file, |findings| findings.extend(of_process))
}

/// Like [`run`], for a configuration that is already loaded from `file`. `amend` edits the
/// findings before they are printed.
pub(super) fn run_loaded(
    mut config: Config,
    file: &Path,
    amend: impl FnOnce(&mut Vec<Finding>),
) -> Result<(), Failure> {
    exempt_local_clients(&mut config);
    let mut of_config = [certificates::findings(&config), advice::findings(&config)].concat();
    of_config.extend(runtime()?.block_on(config.upstream.check_client_tls(&config)));
    let (upstream, policy) = (&config.upstream, config.policy);
    let rules = match AnySection::of(upstream) {
        AnySection::Postgres(config) => config.guards.len(),
        AnySection::Mysql(config) => config.guards.len(),
        AnySection::Redis(config) => config.guards.len(),
        AnySection::Http(config) => config.rules.count(),
        AnySection::Store(store) => {
            // Reading the marks would create a store that does not exist yet.
            if store.data.exists() {
                print_findings(foreign_marks::finding(&config).as_slice());
            }
            return Err(nothing_to_install(file));
        }
    };
    output::say(version::for_server(upstream));
    let mut findings = runtime()?.block_on(findings(upstream))?;
    findings.extend(foreign_marks::finding(&config));
    findings.extend(runtime()?.block_on(process::cells::finding(&config, None)));
    findings.extend(runtime()?.block_on(process::server_certificates::findings(&config)));
    findings.extend(runtime()?.block_on(failover::failover_note(&config)));
    findings.extend(of_config);
    amend(&mut findings);
    print_findings(&findings);
    let problems = findings
        .iter()
        .filter(|finding| finding.severity == Severity::Problem);
    match problems.count() {
        0 => {
            let fenced = fenced_by(rules);
            match policy {
                Policy::Require => output::say(format_args!("the fence holds for {fenced}")),
                Policy::Observe => output::say(format_args!(
                    "the fence holds for tickets and logins, but only OBSERVES {fenced} \
                     (policy = \"observe\")"
                )),
            }
            Ok(())
        }
        count => {
            let problems = if count == 1 { "problem" } else { "problems" };
            let message = if findings.iter().any(|finding| finding.opens) {
                format!("the fence does not hold: {count} {problems}")
            } else {
                format!("{count} {problems} to correct; gateways keep serving meanwhile")
            };
            Err(Failure {
                code: CHECK_FAILED,
                message,
            })
        }
    }
}

/// Omits the advice to require TLS of connections that never leave the machine. It would lock out
/// the jobs that use the URL from `gateway setup`.
fn exempt_local_clients(config: &mut Config) {
    let is_local = match &config.listen {
        Address::Tcp(address) => address.is_local() && config.proxy_protocol_from.is_empty(),
        Address::Unix(_) => true,
    };
    if let Some(server) = config.upstream.get_mut::<PostgresConfig>() {
        server.clients_need_tls |= is_local;
    } else if let Some(server) = config.upstream.get_mut::<MysqlConfig>() {
        server.clients_need_tls |= is_local;
    }
}

/// Runs a read-only check. A serving gateway's check of PostgreSQL would also guard new tables.
async fn findings(upstream: &Upstream) -> Result<Vec<Finding>, ServeError> {
    if upstream.get::<PostgresConfig>().is_some()
        && let Some(primary) = topology::locate(upstream).await?.get()
    {
        return Ok(postgres::check::check(primary).await?);
    }
    process::check(upstream).await
}
