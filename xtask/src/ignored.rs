//! Runs the tests that are marked `#[ignore]`, for `cargo xtask test --long`.
//!
//! A test's `#[ignore]` reason names the prerequisites that xtask cannot install. Such a test runs
//! if they are there, and is reported by name otherwise.

use std::ffi::OsString;
use std::path::Path;

use crate::step::{cargo_output, run_cargo};
use crate::{Failure, packages};

/// Environment variables that some ignored tests need, and that only the user can set.
const VARIABLES: [&str; 4] = ["POSTGRES_SOURCE", "PROBE", "REDIS_SOURCE", "SUITE"];

/// Programs that some ignored tests need, and that xtask does not install.
const PROGRAMS: [&str; 3] = ["helm", "kubectl", "kube-apiserver"];

/// Runs the ignored tests of `selection`, a cargo command. Returns a line for each test that could
/// not run.
pub(crate) fn run(
    root: &Path,
    selection: &[&str],
    skipped_modules: &[&str],
    variables: &[(&str, OsString)],
) -> Result<Vec<String>, Failure> {
    let with = |arguments: &[&'static str]| [selection, &["--"], arguments].concat();
    let listed = cargo_output(root, &with(&["--ignored", "--list"]), variables)?;
    let names: Vec<&str> = listed
        .lines()
        .filter_map(|line| line.strip_suffix(": test"))
        .collect();
    // Without `--ignored`, the test harness prints the reason of each test and runs none.
    let reasons = cargo_output(root, &[&with(&["--exact"])[..], &names].concat(), variables)?;
    let mut step = with(&["--ignored"]);
    let mut report = Vec::new();
    for (name, reason) in reasons.lines().filter_map(name_and_reason) {
        if let Some(missing) = missing_prerequisite(reason) {
            report.push(format!("{name}: needs {missing} ({reason})"));
            step.extend(["--skip", name]);
        }
    }
    step.extend(skipped_modules.iter().flat_map(|module| ["--skip", module]));
    run_cargo(root, &step, variables)?;
    Ok(report)
}

fn name_and_reason(line: &str) -> Option<(&str, &str)> {
    line.strip_prefix("test ")?.split_once(" ... ignored, ")
}

fn missing_prerequisite(reason: &str) -> Option<&'static str> {
    let is_word_end = |c: char| !c.is_alphanumeric() && c != '_' && c != '-';
    let names = |word: &&str| reason.split(is_word_end).any(|found| found == *word);
    let variables = VARIABLES.into_iter();
    let unset = variables.filter(|name| std::env::var_os(name).is_none());
    let absent = PROGRAMS.into_iter().filter(|name| !packages::has(name));
    let root = (!rustix::process::geteuid().is_root()).then_some("root");
    unset.chain(absent).chain(root).find(names)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reason_names_the_missing_prerequisite() {
        let line = "test model::probe ... ignored, a tool: PROBE='1/2'";
        let (name, reason) = name_and_reason(line).unwrap();
        assert_eq!(name, "model::probe");
        assert_eq!(missing_prerequisite(reason), Some("PROBE"));
        assert_eq!(
            missing_prerequisite("takes a minute, like a TESTSUITE"),
            None
        );
        assert_eq!(name_and_reason("test a ... ok"), None);
    }
}
