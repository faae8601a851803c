//! Runs third-party programs against a server: drivers that present a ticket, and test suites whose
//! failures are compared.
//!
//! Neither is run by default. The drivers of `docs/clients/drivers.md`:
//!
//! ```sh
//! cargo test -p gateway --test end_to_end -- --ignored --nocapture drivers_report
//! ```
//!
//! Each printed line has a driver, its version, and how it reports the refusal. With `python_`,
//! `node_`, `java_`, `go_`, `rust_` or `redis_` in front of `drivers_report`, only that group runs.
//! Packages of Python and node are installed below `target/tmp`; `--ignored` names the required
//! Debian packages. The suites are in `postgres::transparency`, `mysql::transparency` and
//! `redis::transparency`.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

/// A directory of `tests/drivers`, with the commands that prepare it and run its programs.
pub struct Drivers {
    pub directory: &'static str,
    pub prepare: &'static str,
    pub run: &'static str,
    pub programs: &'static [&'static str],
}

impl Drivers {
    /// Runs each program with a holder's ticket and its successor's. The program prints the refusal
    /// of the first after the second is admitted. The locks are named `prefix/program`; `server`
    /// has the environment variables that locate the gateway.
    pub fn try_all(&self, prefix: &str, server: &[(&str, &str)]) {
        let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/drivers");
        let dir = outputs("drivers").join(self.directory);
        fs::create_dir_all(&dir).unwrap();
        let copy = format!("cp -r {}/. .", source.join(self.directory).display());
        for command in [copy.as_str(), self.prepare] {
            succeeded(Command::new("sh").args(["-c", command]).current_dir(&dir));
        }
        for program in self.programs {
            let separator = if self.run.ends_with('/') { "" } else { " " };
            let run = format!("{}{separator}{program}", self.run);
            let lock = format!("{prefix}/{program}");
            let output = succeeded(
                Command::new("sh")
                    .args(["-c", &run])
                    .current_dir(&dir)
                    .env("TICKET", super::ticket(&lock, 5))
                    .env("NEWER_TICKET", super::ticket(&lock, 6))
                    .envs(server.iter().copied()),
            );
            let text = String::from_utf8_lossy(&output.stdout);
            assert!(
                text.contains("FN001") || text.contains("stale ticket"),
                "{program}: {text}"
            );
            print!("{text}");
        }
    }
}

fn succeeded(command: &mut Command) -> Output {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {output:#?}");
    output
}

/// Runs a suite's shell command with the variables in `server`, and returns the failed tests.
pub fn failures_of(command: &str, side: &str, server: &[(&str, &str)]) -> BTreeSet<String> {
    let output = Command::new("sh")
        .args(["-c", &format!("({command}) 2>&1")])
        .envs(server.iter().copied())
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    let file = outputs("driver").join(side);
    fs::write(&file, text.as_bytes()).unwrap();
    let last = text.trim_end().lines().last().unwrap_or_default();
    println!("{side}: {last} ({})", file.display());
    // A suite that does not start has the same failures both ways.
    let has_passes = last.contains(" passed") || text.contains("--- PASS: ");
    assert!(has_passes, "no test passed; use pytest or `go test -v`");
    failed_tests(&text)
}

pub fn same_failures(direct: &BTreeSet<String>, gateway: &BTreeSet<String>) {
    println!("failed either way: {:#?}", direct.intersection(gateway));
    let differences: Vec<_> = direct.symmetric_difference(gateway).collect();
    assert!(
        differences.is_empty(),
        "failed one way only: {differences:#?}"
    );
}

/// Extracts the names of failed tests from the output of a Python or Go runner.
fn failed_tests(output: &str) -> BTreeSet<String> {
    let words = ["FAILED ", "ERROR ", "FAIL: ", "ERROR: ", "--- FAIL: "];
    let failed = output
        .lines()
        .filter(|line| words.iter().any(|word| line.starts_with(word)));
    // Go appends the duration: `TestX (1.03s)`.
    let name = |line: &str| {
        let name = line.split(" - ").next()?;
        let timed = name
            .strip_suffix("s)")
            .and_then(|name| name.rsplit_once(" ("))
            .filter(|(_, seconds)| seconds.parse::<f64>().is_ok());
        Some(timed.map_or(name, |(name, _)| name).to_owned())
    };
    failed.filter_map(name).collect()
}

/// Returns a persistent directory for a suite's output.
pub fn outputs(suite: &str) -> PathBuf {
    let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join(suite);
    fs::create_dir_all(&dir).unwrap();
    dir
}
