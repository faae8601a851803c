//! A workload of a third-party benchmark tool: its route to the server, and the metrics parsed from
//! its output.

use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use lockd_harness::keeper::Keeper;
use lockd_testbed::Server;
use lockd_testbed::process::Process;
use serde::Serialize;
use tokio::process::Command;

use super::Database;

/// A running server and the routes to it.
pub struct Bed {
    pub database: Database,
    /// The benchmark workloads that this database supports.
    pub loads: &'static [Load],
    /// The routes to the server. The first one is the direct connection.
    pub ways: Vec<Way>,
    /// The ticket for writing guarded data, or in MariaDB the user name of a fenced login.
    pub ticket: String,
    /// Directory for the tool's files.
    pub directory: PathBuf,
    // Field order matters: the gateway is dropped before the fields that follow it.
    pub gateway: Process,
    pub pooler: Option<Server>,
    pub keeper: Keeper,
}

/// A benchmark workload, which repeats one kind of operation.
#[derive(Clone, Copy, Debug)]
pub struct Load {
    /// The workload's name in the result table.
    pub name: &'static str,
    /// The benchmark tool's name for the operation, or the script that it runs.
    pub script: &'static str,
    /// The protocol mode or pipeline depth that the benchmark tool uses.
    pub manner: &'static str,
}

/// A route from the benchmark tool to the server: direct, or through a gateway or a pooler.
#[derive(Clone, Copy, Debug)]
pub struct Way {
    /// The route's name in the table.
    pub name: &'static str,
    /// The loopback port to which the benchmark tool connects.
    pub port: u16,
    /// Process ID of the gateway or pooler on this route.
    pub relay: Option<u32>,
    /// Whether the written table is guarded, so that a ticket must be presented.
    pub guarded: bool,
}

/// The metrics that a tool reports.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Measured {
    pub operations: u64,
    /// Operations per second.
    pub per_s: f64,
    /// Median latency, microseconds.
    pub p50_us: f64,
    /// 99th percentile of the latency, microseconds.
    pub p99_us: f64,
}

/// The result of one benchmark round: the tool's metrics and the CPU time of the processes.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Sample {
    pub per_s: f64,
    /// Median latency, microseconds.
    pub p50_us: f64,
    /// 99th percentile of the latency, microseconds.
    pub p99_us: f64,
    /// CPU time of the server for one operation, microseconds.
    pub server_cpu_us: f64,
    /// CPU time of the gateway or pooler for one operation, microseconds.
    pub relay_cpu_us: f64,
}

impl Sample {
    /// Builds a sample. `server` and `relay` are CPU times of the whole round.
    #[must_use]
    pub fn new(measured: Measured, server: Duration, relay: Duration) -> Sample {
        let each = |spent: Duration| spent.as_secs_f64() * 1e6 / measured.operations.max(1) as f64;
        Sample {
            per_s: measured.per_s,
            p50_us: measured.p50_us,
            p99_us: measured.p99_us,
            server_cpu_us: each(server),
            relay_cpu_us: each(relay),
        }
    }
}

/// Runs a program to completion and returns its standard output.
///
/// # Errors
/// The program's output if it fails, or the package to install if it is missing.
pub async fn output(command: &mut Command, package: &str) -> Result<String, String> {
    let program = command
        .as_std()
        .get_program()
        .to_string_lossy()
        .into_owned();
    command.stdin(Stdio::null()).kill_on_drop(true);
    let output = command.output().await.map_err(|error| {
        format!("cannot start {program} ({error}): run `apt-get install {package}`")
    })?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let words = [output.stdout, output.stderr].concat();
    let words = String::from_utf8_lossy(&words).trim().replace('\n', " | ");
    Err(format!("{program} failed: {words}"))
}

/// Parses the number that follows `words` in `text`.
#[must_use]
pub fn number_after(text: &str, words: &str) -> Option<f64> {
    let (_, rest) = text.split_once(words)?;
    let rest = rest.trim_start();
    let end = rest.find(|c: char| !(c.is_ascii_digit() || c == '.'));
    rest.get(..end.unwrap_or(rest.len()))?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn number_is_parsed_after_its_label() {
        let text = "scaling: 5\ntps = 1234.5 (without initial connection time)";
        assert_eq!(number_after(text, "tps ="), Some(1234.5));
        assert_eq!(number_after("tps =", "tps ="), None);
        assert_eq!(number_after(text, "latency"), None);
    }

    #[tokio::test]
    async fn a_program_that_is_missing_is_named_with_its_package() {
        let mut command = Command::new("no-such-program");
        let error = output(&mut command, "some-package").await.unwrap_err();
        assert!(error.contains("no-such-program"), "{error}");
        assert!(error.contains("apt-get install some-package"), "{error}");
    }
}
