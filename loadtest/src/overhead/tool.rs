//! A load from a third-party tool: its way to the server, and the figures read from its output.

use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use lockd_demo::keeper::Keeper;
use lockd_servers::Server;
use lockd_servers::process::Process;
use serde::Serialize;
use tokio::process::Command;

use super::Database;

/// A server with ways to it.
pub struct Bed {
    pub database: Database,
    /// What can be put on it.
    pub loads: &'static [Load],
    /// The first way is the direct one.
    pub ways: Vec<Way>,
    /// Under which guarded data is written.
    pub ticket: String,
    /// For the tool's files.
    pub directory: PathBuf,
    // In this order they end.
    pub gateway: Process,
    pub pooler: Option<Server>,
    pub keeper: Keeper,
}

/// One kind of operation, over and over.
#[derive(Clone, Copy, Debug)]
pub struct Load {
    /// Its name in the table.
    pub name: &'static str,
    /// Its name, or its script, in the tool's own terms.
    pub script: &'static str,
    /// In which protocol, or how many at a time, in the tool's own terms.
    pub manner: &'static str,
}

/// From the tool to the server.
#[derive(Clone, Copy, Debug)]
pub struct Way {
    /// Its name in the table.
    pub name: &'static str,
    /// Where the tool connects, on loopback.
    pub port: u16,
    /// The process in between.
    pub relay: Option<u32>,
    /// Whether what is written is under guard, so that a ticket has to be shown.
    pub guarded: bool,
}

/// What a tool says.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Measured {
    /// Operations that it has done.
    pub operations: u64,
    /// How many a second.
    pub per_s: f64,
    /// Median latency, microseconds.
    pub p50_us: f64,
    /// 99th percentile of the latency, microseconds.
    pub p99_us: f64,
}

/// One round: what the tool said, and what the processes spent.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Sample {
    pub per_s: f64,
    /// Median latency, microseconds.
    pub p50_us: f64,
    /// 99th percentile of the latency, microseconds.
    pub p99_us: f64,
    /// CPU time of the server for one operation, microseconds.
    pub server_cpu_us: f64,
    /// The same of what is in between.
    pub relay_cpu_us: f64,
}

impl Sample {
    /// The spending is that of the round's whole time.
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

/// Runs a program to its end; what it prints.
///
/// # Errors
/// What it said instead, or which package has it.
pub async fn output(command: &mut Command, package: &str) -> Result<String, String> {
    let program = command
        .as_std()
        .get_program()
        .to_string_lossy()
        .into_owned();
    command.stdin(Stdio::null()).kill_on_drop(true);
    let output = command.output().await.map_err(|error| {
        format!("cannot run {program} ({error}): `apt-get install {package}` has it")
    })?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let words = [output.stdout, output.stderr].concat();
    let words = String::from_utf8_lossy(&words).trim().replace('\n', " | ");
    Err(format!("{program} failed: {words}"))
}

/// The number in front of which this stands.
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
    fn a_number_is_read_where_it_stands() {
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
