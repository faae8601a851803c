//! Runs the tests that are marked `#[ignore]`, for the long parts.
//!
//! A test's `#[ignore]` reason names the prerequisites that xtask cannot install. Such a test runs
//! if they are there, and is reported by name otherwise.

use crate::step::{self, Variables};
use crate::suites::{Program, Suite};
use crate::{Failure, packages};

/// Environment variables that some ignored tests need, and that only the user can set.
const VARIABLES: [&str; 4] = ["POSTGRES_SOURCE", "PROBE", "REDIS_SOURCE", "SUITE"];

/// Programs that some ignored tests need, and that xtask does not install.
const PROGRAMS: [&str; 3] = ["helm", "kubectl", "kube-apiserver"];

/// Runs the ignored tests of `suite` whose names contain none of `skipped`, and names each test
/// that lacks a prerequisite.
pub(crate) fn run(suite: &Suite, skipped: &[&str], variables: &Variables) -> Result<(), Failure> {
    let run = |program| run_program(program, skipped, variables);
    step::all(suite.programs().map(run))
}

fn run_program(program: &Program, skipped: &[&str], variables: &Variables) -> Result<(), Failure> {
    let mut options = vec!["--ignored"];
    options.extend(skipped.iter().flat_map(|word| ["--skip", word]));
    let names = program.names(&options)?;
    if names.is_empty() {
        return Ok(());
    }
    // Without `--ignored`, the test harness prints the reason of each test and runs none.
    let reasons = step::output(program.command(&["--exact"], variables).args(&names))?;
    let mut report = Vec::new();
    for (name, reason) in reasons.lines().filter_map(name_and_reason) {
        if let Some(missing) = missing_prerequisite(reason) {
            report.push(format!("{name}: needs {missing} ({reason})"));
            options.extend(["--skip", name]);
        }
    }
    let result = step::run_tests(&mut program.command(&options, variables));
    for line in report {
        println!("xtask: not run: {line}");
    }
    result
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
