//! The three builds of the workspace's tests, and the test programs that they produce.
//!
//! Cargo unifies the features of all packages of one command, so `cargo test -p lockd` would
//! compile many dependencies again. Each suite is therefore built once, and its test programs are
//! started directly, each with filters of its own.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::step::{self, Variables};
use crate::{Failure, targets, times, workspace_root};

/// The packages that are tested in the variant that ships. None of these may enable the feature
/// `sim`.
pub(crate) const SHIPPED: &[&str] = &[
    "test",
    "--no-fail-fast",
    "--package=lockd",
    "--package=lockd-client",
    "--package=lockd-commit",
    "--package=lockd-otlp",
    "--package=lockd-runtime",
    "--package=lockd-server",
    "--package=lockd-testkit",
    "--package=lockd-origin",
    "--package=gateway",
    "--package=gateway-core",
    "--package=gateway-redis",
    "--package=gateway-http",
    "--package=gateway-mysql",
    "--package=gateway-postgres",
    "--package=gateway-fixtures",
    "--package=demo",
    "--package=lockd-harness",
    "--package=lockd-testbed",
    "--package=xtask",
    "--package=loadtest",
];

/// [`SHIPPED`] without its last package, which brings the clients of other lock services.
pub(crate) const WITHOUT_LOADTEST: &[&str] = SHIPPED.split_at(SHIPPED.len() - 1).0;

/// The tests of the Rust client's optional features, which compile two versions of sqlx. In one
/// command with [`SHIPPED`], these features would make cargo build the programs and their tests
/// again.
pub(crate) const CLIENT_FEATURES: &[&str] =
    &["test", "--no-fail-fast", "--package=lockd-client-tests"];

/// The packages with simulators and models, which are built with planted bugs. Optimising them
/// takes less time than it saves.
pub(crate) const SIMULATED: &[&str] = &[
    "test",
    "--no-fail-fast",
    "--config=profile.dev.package.lockd-core.opt-level=2",
    "--config=profile.dev.package.lockd-protocol.opt-level=1",
    "--config=profile.dev.package.lockd-session.opt-level=1",
    "--config=profile.dev.package.lockd-sim.opt-level=2",
    "--package=paxos",
    "--package=planted",
    "--package=lockd-protocol",
    "--package=lockd-session",
    "--package=lockd-core",
    "--package=lockd-features",
    "--package=lockd-fence",
    "--package=lockd-models",
    "--package=lockd-sim",
];

/// Gives a selection of a few packages the features that their dependencies have in [`SHIPPED`].
pub(crate) const SHARED_FEATURES: [&str; 2] = [
    "--package=lockd-features",
    "--features=lockd-features/programs",
];

/// Builds `lockd` and `gateway` as [`SHIPPED`] does.
pub(crate) const PROGRAMS: &[&str] = &[
    "build",
    "--package=lockd",
    "--package=gateway",
    SHARED_FEATURES[0],
    SHARED_FEATURES[1],
];

/// Returns a cargo command that builds the tests of `package` as the whole check does.
pub(crate) fn selection_for(package: &str) -> Result<Vec<&'static str>, Failure> {
    let name = |word: &&'static str| word.strip_prefix("--package=");
    let is_wanted = |word: &&'static str| name(word) == Some(package);
    if let Some(own) = SHIPPED.iter().copied().find(is_wanted) {
        return Ok([["test", own], SHARED_FEATURES].concat());
    }
    for suite in [CLIENT_FEATURES, SIMULATED] {
        if suite.iter().any(is_wanted) {
            return Ok(suite.to_vec());
        }
    }
    let all = [SHIPPED, CLIENT_FEATURES, SIMULATED].concat();
    let names = Vec::from_iter(all.iter().filter_map(name)).join(", ");
    Err(Failure(format!(
        "there is no package `{package}`: choose one of {names}"
    )))
}

/// Some end-to-end tests of one package.
#[derive(PartialEq)]
pub(crate) struct Tests {
    /// The package's directory, relative to the workspace.
    pub(crate) package: &'static str,
    /// Filters for the test harness, each of which selects the tests whose names contain it.
    pub(crate) filters: &'static [&'static str],
}

impl Tests {
    /// Returns the harness options that skip these tests.
    pub(crate) fn skips(&self) -> impl Iterator<Item = &'static str> {
        self.filters.iter().flat_map(|filter| ["--skip", filter])
    }
}

/// The test programs of [`SHIPPED`] or [`SIMULATED`].
#[derive(Default)]
pub(crate) struct Suite(Vec<Program>);

/// A test program.
#[derive(Clone)]
pub(crate) struct Program {
    /// The package's directory, relative to the workspace.
    pub(crate) package: String,
    pub(crate) package_name: String,
    /// The option with which cargo selects the program's target, such as `--test=end_to_end`.
    pub(crate) selector: String,
    executable: PathBuf,
}

impl Suite {
    /// Builds the tests of `packages`, and the programs that these tests start.
    pub(crate) fn build(packages: &[&str], variables: &Variables) -> Result<Suite, Failure> {
        Suite::build_in(&workspace_root(), packages, variables)
    }

    /// Like [`Suite::build`], in the workspace at `root`.
    pub(crate) fn build_in(
        root: &Path,
        packages: &[&str],
        variables: &Variables,
    ) -> Result<Suite, Failure> {
        let build = |targets: &[&str]| -> Result<Vec<Program>, Failure> {
            let only_build = ["--no-run", "--message-format=json-render-diagnostics"];
            let command = [packages, targets, &only_build].concat();
            let messages = step::cargo_output(root, &command, variables)?;
            Ok(messages
                .lines()
                .filter_map(|line| Program::read(line, root))
                .collect())
        };
        let omitted = targets::omitted_from(packages);
        let mut programs = Vec::new();
        if !omitted.is_empty() {
            // With `--lib`, all large test programs are compiled side by side.
            programs = build(&[&omitted[..], &["--lib"]].concat())?;
            programs.retain(|program| omitted.contains(&&*program.selector));
        }
        programs.extend(build(&[])?);
        programs.sort_by(|a, b| (&a.package, &a.executable).cmp(&(&b.package, &b.executable)));
        programs.dedup_by(|a, b| (&a.package, &a.selector) == (&b.package, &b.selector));
        match programs.is_empty() {
            true => Err(Failure("cargo reported no test program".into())),
            false => Ok(Suite(programs)),
        }
    }

    #[cfg(test)]
    pub(crate) fn selectors(&self) -> Vec<String> {
        self.0.iter().map(|it| it.selector.clone()).collect()
    }

    pub(crate) fn programs(&self) -> impl Iterator<Item = &Program> {
        self.0.iter()
    }

    /// Returns the suite's programs that `is_wanted` selects.
    pub(crate) fn only(&self, is_wanted: impl Fn(&Program) -> bool) -> Suite {
        Suite(self.0.iter().filter(|it| is_wanted(it)).cloned().collect())
    }

    /// Runs all tests except `others`. The table of times gets a row for each top-level directory.
    pub(crate) fn run_all_but(
        &self,
        others: &[&Tests],
        row: &str,
        variables: &Variables,
    ) -> Result<(), Failure> {
        step::all(self.0.iter().map(|program| {
            let own = others.iter().filter(|tests| program.has(tests.package));
            let skips = Vec::from_iter(own.flat_map(|tests| tests.skips()));
            let directory = program.package.split('/').next().unwrap_or_default();
            times::step(&format!("{row} in {directory}/"), || {
                step::run_tests(&mut program.command(&skips, variables))
            })
        }))
    }

    /// Runs `tests`, with further `options` for the test harness.
    pub(crate) fn run(
        &self,
        tests: &Tests,
        options: &[&str],
        variables: &Variables,
    ) -> Result<(), Failure> {
        // The harness passes if a filter selects nothing, so a renamed module would go untested.
        let names = self.names(tests)?;
        let is_unused = |filter: &&&str| !names.iter().any(|name| name.contains(**filter));
        if let Some(filter) = tests.filters.iter().find(is_unused) {
            let package = tests.package;
            return Err(Failure(format!(
                "no end-to-end test of {package} matches `{filter}`: correct the filter in xtask"
            )));
        }
        let arguments = [tests.filters, options].concat();
        step::all(self.end_to_end(tests).map(
            |program| match program.names(&arguments)?.is_empty() {
                true => Ok(()),
                false => step::run_tests(&mut program.command(&arguments, variables)),
            },
        ))
    }

    /// Runs the tests that these harness `arguments` select, and fails if there is none.
    pub(crate) fn run_matching(
        &self,
        arguments: &[&str],
        variables: &Variables,
    ) -> Result<(), Failure> {
        let mut results = Vec::new();
        for program in &self.0 {
            if program.would_run_a_test(arguments)? {
                results.push(step::run_tests(&mut program.command(arguments, variables)));
            }
        }
        match results.is_empty() {
            true => Err(Failure(format!(
                "no test matches `{}`: correct the filter, or add `-- --ignored` for ignored tests",
                arguments.join(" ")
            ))),
            false => step::all(results),
        }
    }

    /// Returns the full names of `tests`, including ignored ones.
    pub(crate) fn names(&self, tests: &Tests) -> Result<Vec<String>, Failure> {
        let names = self.end_to_end(tests).map(|it| it.names(tests.filters));
        Ok(names.collect::<Result<Vec<_>, _>>()?.concat())
    }

    fn end_to_end(&self, tests: &Tests) -> impl Iterator<Item = &Program> {
        self.0.iter().filter(|program| program.has(tests.package))
    }
}

impl Program {
    /// Parses one of cargo's JSON messages. Returns `None` unless it reports a test program.
    fn read(message: &str, root: &Path) -> Option<Program> {
        let message: serde_json::Value = serde_json::from_str(message).ok()?;
        let directory = Path::new(message["manifest_path"].as_str()?).parent()?;
        let target = &message["target"];
        // The id ends with `#name@version`, or with `#version` if the directory has that name.
        let (_, id) = message["package_id"].as_str()?.rsplit_once('#')?;
        let program = Program {
            package_name: match id.split_once('@') {
                Some((name, _)) => name.to_owned(),
                None => directory.file_name()?.to_str()?.to_owned(),
            },
            package: directory.strip_prefix(root).ok()?.to_str()?.to_owned(),
            selector: match target["kind"][0].as_str()? {
                "lib" => "--lib".to_owned(),
                kind => format!("--{kind}={}", target["name"].as_str()?),
            },
            executable: message["executable"].as_str()?.into(),
        };
        (message["profile"]["test"] == true).then_some(program)
    }

    /// Whether this program has end-to-end tests of `package`.
    fn has(&self, package: &str) -> bool {
        targets::END_TO_END.contains(&&*self.selector) && self.package == package
    }

    fn would_run_a_test(&self, arguments: &[&str]) -> Result<bool, Failure> {
        let ignored = match arguments.iter().any(|it| it.ends_with("-ignored")) {
            true => Vec::new(),
            false => self.names(&["--ignored"])?,
        };
        Ok(self
            .names(arguments)?
            .iter()
            .any(|it| !ignored.contains(it)))
    }

    /// Returns the full names of the tests that `arguments` select, including ignored ones.
    pub(crate) fn names(&self, arguments: &[&str]) -> Result<Vec<String>, Failure> {
        let mut command = self.command(arguments, &[]);
        // The harness refuses a repeated option.
        if !arguments.contains(&"--list") {
            command.arg("--list");
        }
        let listed = step::output(&mut command)?;
        let names = listed.lines().filter_map(|it| it.strip_suffix(": test"));
        Ok(names.map(str::to_owned).collect())
    }

    /// Builds a command that starts the program in its package's directory, as cargo does.
    pub(crate) fn command(&self, arguments: &[&str], variables: &Variables) -> Command {
        let mut command = Command::new(&self.executable);
        command.args(arguments).envs(variables.iter().cloned());
        command.current_dir(workspace_root().join(&self.package));
        command
    }
}

#[cfg(test)]
mod tests;
