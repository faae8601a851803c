//! `cargo xtask bench`: counts the instructions on the hot paths of nodes and gateways, and
//! compares them with the counts in the repository. Unlike timings, counts do not vary on a busy
//! machine.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Command;

use crate::{Failure, packages, step, workspace_root};

/// The file with the expected instruction count of each workload.
const FILE: &str = "loadtest/instructions/counts.json";

/// Iterations in the two runs of each workload. Subtracting the runs cancels the fixed overhead.
const TIMES: [u64; 2] = [500, 1500];

/// The relative difference in instruction counts that is treated as noise, such as from another
/// compiler or hash seed.
const TOLERANCE: f64 = 0.05;

/// Options of `cargo xtask bench`.
#[derive(clap::Args)]
pub(crate) struct BenchArgs {
    /// Write the counts into the repository instead of comparing them.
    #[arg(long)]
    update: bool,
}

pub(crate) fn run(arguments: &BenchArgs) -> Result<(), Failure> {
    packages::provide(&["valgrind"])?;
    let root = workspace_root();
    let build = ["build", "--release", "--package=instructions"];
    step::run(step::cargo().args(build).current_dir(&root))?;
    let program = root.join("target/release/instructions");
    let mut counts = BTreeMap::new();
    for work in said(&mut Command::new(&program))?.0.lines() {
        let [few, many] = TIMES.map(|times| count(&program, work, times));
        let each = (many? - few?) / (TIMES[1] - TIMES[0]);
        counts.insert(work.to_owned(), each);
    }
    let file = root.join(FILE);
    if arguments.update {
        let text = serde_json::to_string_pretty(&counts).expect("numbers by name");
        let written = fs::write(&file, text + "\n");
        return written.map_err(|error| Failure(format!("cannot write {FILE}: {error}")));
    }
    let text = fs::read_to_string(&file).map_err(|error| error.to_string());
    let expected = text.and_then(|text| serde_json::from_str(&text).map_err(|e| e.to_string()));
    let expected = expected.map_err(|error| Failure(format!("cannot read {FILE}: {error}")))?;
    compare(&expected, &counts)
}

/// Prints the expected and the current instruction counts, and fails if any differ beyond the
/// tolerance.
fn compare(
    expected: &BTreeMap<String, u64>,
    counts: &BTreeMap<String, u64>,
) -> Result<(), Failure> {
    let mut changed = Vec::new();
    println!("{:<12}{:>12}{:>12}", "", "expected", "now");
    for (work, now) in counts {
        let before = expected.get(work).copied().unwrap_or(0);
        let ratio = *now as f64 / before.max(1) as f64 - 1.0;
        println!("{work:<12}{before:>12}{now:>12}  {:+.1} %", ratio * 100.0);
        if ratio.abs() > TOLERANCE {
            changed.push(work.as_str());
        }
    }
    if changed.is_empty() {
        return Ok(());
    }
    Err(Failure(format!(
        "{} changed by more than {} %: find out why, or accept it with \
         `cargo xtask bench --update`",
        changed.join(", "),
        TOLERANCE * 100.0
    )))
}

/// Runs `times` iterations of a workload under callgrind, and returns the total instruction count.
fn count(program: &Path, work: &str, times: u64) -> Result<u64, Failure> {
    let mut valgrind = Command::new("valgrind");
    valgrind.args(["--tool=callgrind", "--callgrind-out-file=/dev/null"]);
    let (_, report) = said(valgrind.arg(program).args([work, &times.to_string()]))?;
    let collected = report
        .lines()
        .find_map(|line| line.split_once("Collected : "));
    let count = collected.and_then(|(_, count)| count.trim().parse().ok());
    count.ok_or_else(|| {
        Failure(format!(
            "valgrind reported no instruction count for the benchmark {work}: {report}"
        ))
    })
}

/// Runs a program, and returns its standard output and standard error.
fn said(command: &mut Command) -> Result<(String, String), Failure> {
    let shown = format!("{command:?}");
    let output = command.output();
    let output = output.map_err(|error| Failure(format!("{shown} did not start: {error}")))?;
    let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
    let (out, errors) = (text(&output.stdout), text(&output.stderr));
    match output.status.success() {
        true => Ok((out, errors)),
        false => Err(Failure(format!("{shown} failed: {errors}"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_count_may_differ_a_little_from_the_expected_one() {
        let counts = |apply| BTreeMap::from([("apply".to_owned(), apply)]);
        assert!(compare(&counts(1000), &counts(1049)).is_ok());
        for now in [949, 1051] {
            let changed = compare(&counts(1000), &counts(now)).unwrap_err();
            assert!(changed.to_string().starts_with("apply changed"));
        }
        assert!(compare(&BTreeMap::new(), &counts(1000)).is_err());
    }
}
