//! Prints findings, and asks an HTTP gateway through its control socket, as `gateway settle` does.

use std::path::Path;

use gateway_core::config::Config;
use gateway_core::process;
use gateway_core::telemetry::findings::{Finding, Severity};
use gateway_http as http;
use gateway_http::config::HttpConfig;
use gateway_http::control::{Question, Reply};

use super::{CONFIG, Failure, UNREACHABLE, output, runtime};
use crate::kinds::KINDS;

/// Describes the extent of a fence with this number of guard rules.
pub(super) fn fenced_by(rules: usize) -> String {
    match rules {
        0 => "transactions with a ticket".to_owned(),
        1 => "1 guard rule".to_owned(),
        _ => format!("{rules} guard rules"),
    }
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
    let config = Config::load(file, KINDS)?;
    let Some(server) = config.upstream.get::<HttpConfig>() else {
        return Err(Failure {
            code: CONFIG,
            message: format!(
                "{}: `gateway settle` applies only to a gateway with [http]",
                file.display()
            ),
        });
    };
    match ask_http(file, server, &Question::Settle(lock))? {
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
