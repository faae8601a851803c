//! `gateway check` and `gateway settle`: their queries and their output.

use std::path::Path;

use super::running::Running;
use super::{
    CHECK_FAILED, CONFIG, Failure, UNREACHABLE, foreign_marks, nothing_to_install, output, runtime,
    version,
};
use crate::backend::http;
use crate::backend::http::control::{Question, Reply};
use crate::backend::postgres;
use crate::config::{Config, HttpConfig, Policy, Upstream};
use crate::net::listen::Address;
use crate::net::topology;
use crate::process::{self, ServeError};
use crate::telemetry::findings::{Finding, Severity};
use crate::telemetry::{advice, certificates};

/// Checks the server, and prints each finding with its remedy.
pub(super) fn check(file: &Path) -> Result<(), Failure> {
    let config = Config::load(file)?;
    let of_process = runtime()?.block_on(Running::find(&config)).notes(&config);
    check_loaded(config, file, |findings| findings.extend(of_process))
}

/// Like [`check`], for a configuration that is already loaded from `file`. `amend` edits the
/// findings before they are printed.
pub(super) fn check_loaded(
    mut config: Config,
    file: &Path,
    amend: impl FnOnce(&mut Vec<Finding>),
) -> Result<(), Failure> {
    exempt_local_clients(&mut config);
    let mut of_config = [certificates::findings(&config), advice::findings(&config)].concat();
    of_config.extend(runtime()?.block_on(postgres::encryption::channel_binding(&config)));
    let (upstream, policy) = (&config.upstream, config.policy);
    let rules = match upstream {
        Upstream::Postgres(config) => config.guards.len(),
        Upstream::Mysql(config) => config.guards.len(),
        Upstream::Redis(config) => config.guards.len(),
        Upstream::Http(config) => config.rules.count(),
        Upstream::Store(store) => {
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
                    "the fence only OBSERVES {fenced}, and refuses nothing \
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
    match &mut config.upstream {
        Upstream::Postgres(server) => server.clients_need_tls |= is_local,
        Upstream::Mysql(server) => server.clients_need_tls |= is_local,
        _ => {}
    }
}

/// Describes the extent of a fence with this number of guard rules.
pub(super) fn fenced_by(rules: usize) -> String {
    match rules {
        0 => "transactions with a ticket".to_owned(),
        1 => "1 guard rule".to_owned(),
        _ => format!("{rules} guard rules"),
    }
}

/// Runs a read-only check. A serving gateway's check of PostgreSQL would also guard new tables.
async fn findings(upstream: &Upstream) -> Result<Vec<Finding>, ServeError> {
    if matches!(upstream, Upstream::Postgres(_))
        && let Upstream::Postgres(primary) = topology::locate(upstream).await?
    {
        return Ok(postgres::check::check(&primary).await?);
    }
    process::check(upstream).await
}

/// Prints a note if the fence lists another cell, which it reads as this administrator.
pub(super) fn print_other_cells(config: &Config, admin: Option<&str>) -> Result<(), Failure> {
    let note = runtime()?.block_on(process::cells::finding(config, admin));
    print_findings(note.as_slice());
    Ok(())
}

/// Prints one line for each finding, with its remedy below.
pub(super) fn print_findings(findings: &[Finding]) {
    lines(findings).into_iter().for_each(output::say);
}

/// Returns the lines of [`print_findings`].
pub(super) fn lines(findings: &[Finding]) -> Vec<String> {
    let mut lines = Vec::new();
    for finding in findings {
        let word = match finding.severity {
            Severity::Problem => "problem",
            Severity::Note => "note",
        };
        lines.push(format!("{word}: {}", finding.what));
        for line in finding.remedy.iter().flat_map(|remedy| remedy.lines()) {
            lines.push(format!("    {line}"));
        }
    }
    lines
}

/// Tells a gateway that no write with an unknown outcome can still take effect.
pub(super) fn settle(file: &Path, lock: Option<String>) -> Result<(), Failure> {
    let Upstream::Http(server) = Config::load(file)?.upstream else {
        return Err(Failure {
            code: CONFIG,
            message: format!(
                "{}: `gateway settle` applies only to a gateway with [http]",
                file.display()
            ),
        });
    };
    match ask_http(file, &server, &Question::Settle(lock))? {
        Reply::Settled(ended) => {
            let writes = if ended == 1 { "write" } else { "writes" };
            output::say(format_args!(
                "settled {ended} {writes} with an unknown outcome"
            ));
            Ok(())
        }
        other => Err(unexpected(other)),
    }
}

pub(super) fn ask_http(
    file: &Path,
    server: &HttpConfig,
    question: &Question,
) -> Result<Reply, Failure> {
    let Some(control) = &server.control else {
        return Err(Failure {
            code: CONFIG,
            message: format!(
                "{}: this command asks the running gateway through its control socket: set \
                 http.control to a path, and restart the gateway",
                file.display()
            ),
        });
    };
    let asked = runtime()?.block_on(http::control::ask(control, question));
    asked.map_err(unreachable)
}

pub(super) fn unexpected(reply: Reply) -> Failure {
    unreachable(match reply {
        Reply::Standby => {
            "that gateway is not the active one: run the command with the active gateway's \
             configuration"
                .to_owned()
        }
        Reply::Wrong(what) => what,
        Reply::Fences(_) | Reply::Settled(_) => {
            "the running gateway sent an unexpected reply; use the `gateway` program of its version"
                .to_owned()
        }
    })
}

pub(super) fn unreachable(error: impl std::fmt::Display) -> Failure {
    Failure {
        code: UNREACHABLE,
        message: error.to_string(),
    }
}
