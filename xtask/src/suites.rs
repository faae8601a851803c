//! The three builds of the workspace's tests, and the test programs that they produce.
//!
//! Cargo unifies the features of all packages of one command, so `cargo test -p gateway` would
//! compile many dependencies again. Each suite is therefore built once, and its test programs are
//! started directly, each with filters of its own.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::step::{self, Variables};
use crate::{Failure, times, workspace_root};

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
    "--package=demo",
    "--package=lockd-harness",
    "--package=lockd-servers",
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

/// Some end-to-end tests of one package.
pub(crate) struct Tests {
    /// The package's directory, relative to the workspace.
    pub(crate) package: &'static str,
    /// Filters for the test harness, each of which selects the tests whose names contain it.
    pub(crate) filters: &'static [&'static str],
}

/// The test programs of [`SHIPPED`] or [`SIMULATED`].
#[derive(Default)]
pub(crate) struct Suite(Vec<Program>);

/// A test program.
#[derive(Clone)]
pub(crate) struct Program {
    /// The package's directory, relative to the workspace.
    pub(crate) package: String,
    /// The option with which cargo selects the program's target, such as `--test=end_to_end`.
    pub(crate) selector: String,
    executable: PathBuf,
}

impl Suite {
    /// Builds the tests of `packages`, and the programs that these tests start.
    pub(crate) fn build(packages: &[&str], variables: &Variables) -> Result<Suite, Failure> {
        let root = workspace_root();
        let only_build = ["--no-run", "--message-format=json-render-diagnostics"];
        let messages = step::cargo_output(&root, &[packages, &only_build].concat(), variables)?;
        let programs = messages
            .lines()
            .filter_map(|line| Program::read(line, &root));
        let mut programs = Vec::from_iter(programs);
        programs.sort_by(|a, b| (&a.package, &a.executable).cmp(&(&b.package, &b.executable)));
        match programs.is_empty() {
            true => Err(Failure("cargo reported no test program".into())),
            false => Ok(Suite(programs)),
        }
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
            let filters = own.flat_map(|tests| tests.filters);
            let skips = Vec::from_iter(filters.flat_map(|filter| ["--skip", filter]));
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
        step::run_tests(&mut self.end_to_end(tests)?.command(&arguments, variables))
    }

    /// Returns the full names of `tests`, including ignored ones.
    pub(crate) fn names(&self, tests: &Tests) -> Result<Vec<String>, Failure> {
        let arguments = [tests.filters, &["--list"]].concat();
        let listed = step::output(&mut self.end_to_end(tests)?.command(&arguments, &[]))?;
        let names = listed.lines().filter_map(|it| it.strip_suffix(": test"));
        Ok(names.map(str::to_owned).collect())
    }

    fn end_to_end(&self, tests: &Tests) -> Result<&Program, Failure> {
        let program = self.0.iter().find(|program| program.has(tests.package));
        program.ok_or_else(|| Failure(format!("{} has no end-to-end tests", tests.package)))
    }
}

impl Program {
    /// Parses one of cargo's JSON messages. Returns `None` unless it reports a test program.
    fn read(message: &str, root: &Path) -> Option<Program> {
        let message: serde_json::Value = serde_json::from_str(message).ok()?;
        let directory = Path::new(message["manifest_path"].as_str()?).parent()?;
        let target = &message["target"];
        let program = Program {
            package: directory.strip_prefix(root).ok()?.to_str()?.to_owned(),
            selector: match target["kind"][0].as_str()? {
                "lib" => "--lib".to_owned(),
                kind => format!("--{kind}={}", target["name"].as_str()?),
            },
            executable: message["executable"].as_str()?.into(),
        };
        (message["profile"]["test"] == true).then_some(program)
    }

    /// Whether this program has the end-to-end tests of `package`. Those of `paxos` run whole
    /// cells of replicas.
    fn has(&self, package: &str) -> bool {
        matches!(&*self.selector, "--test=end_to_end" | "--test=replicas")
            && self.package == package
    }

    /// Builds a command that starts the program in its package's directory, as cargo does.
    fn command(&self, arguments: &[&str], variables: &Variables) -> Command {
        let mut command = Command::new(&self.executable);
        command.args(arguments).envs(variables.iter().cloned());
        command.current_dir(workspace_root().join(&self.package));
        command
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn packages(step: &[&'static str]) -> Vec<&'static str> {
        let named = step.iter().filter(|word| word.starts_with("--package="));
        named.copied().collect()
    }

    /// Returns a line for each package that cargo builds, with its features.
    fn tree(arguments: &[&str]) -> String {
        let tree = ["tree", "--prefix=none", "--format={p} [{f}]"];
        step::cargo_output(&workspace_root(), &[&tree, arguments].concat(), &[]).unwrap()
    }

    #[test]
    fn a_filter_that_selects_no_test_is_an_error() {
        let own = Suite(vec![Program {
            package: "xtask".into(),
            selector: "--test=end_to_end".into(),
            executable: std::env::current_exe().unwrap(),
        }]);
        let run = |filters| {
            let package = "xtask";
            own.run(&Tests { package, filters }, &["--list"], &[])
        };
        run(&["suites::"]).unwrap();
        let Failure(error) = run(&["suites::", "renamed::"]).unwrap_err();
        assert!(error.contains("matches `renamed::`"), "{error}");
    }

    #[test]
    fn every_package_is_tested_once() {
        let members = tree(&["--workspace", "--depth=0"]);
        let names = members.lines().filter_map(|line| line.split_once(' '));
        let mut members: Vec<_> = names.map(|(name, _)| format!("--package={name}")).collect();
        let mut tested = [SHIPPED, CLIENT_FEATURES, SIMULATED].map(packages).concat();
        members.sort();
        tested.sort_unstable();
        assert_eq!(tested, members);
    }

    #[test]
    fn smaller_selections_share_their_dependencies_with_all_tests() {
        assert_eq!(SHIPPED.last(), Some(&"--package=loadtest"));
        let all = tree(&packages(SHIPPED));
        for selection in [
            packages(WITHOUT_LOADTEST),
            vec!["--package=demo", "--edges=no-dev"],
            vec!["--package=xtask", "--edges=no-dev"],
        ] {
            let own = tree(&selection);
            // Our own packages are shown with their directory, and repetitions with a star.
            let crates = own
                .lines()
                .filter(|it| !it.contains("(/") && !it.ends_with("(*)"));
            let differing = Vec::from_iter(crates.filter(|line| !all.contains(line)));
            assert!(
                differing.is_empty(),
                "{selection:?} lacks features of {differing:?}: add them in testing/features"
            );
        }
    }

    #[test]
    fn the_native_modules_share_their_dependencies() {
        let [python, node] = ["python", "node"].map(|language| {
            let manifest = format!("--manifest-path=lockd/client/{language}/Cargo.toml");
            tree(&[&manifest, "--locked"]).replace(" (*)", "")
        });
        for line in python.lines() {
            let package = line.split_inclusive('[').next().unwrap();
            let is_common = node.lines().any(|it| it.starts_with(package));
            let is_equal = node.lines().any(|it| it == line);
            assert!(is_equal || !is_common, "Node.js has other features: {line}");
        }
    }

    /// Returns whether the tree's rustls has the features `ring` and `aws_lc_rs`.
    fn providers(tree: &str) -> [bool; 2] {
        let rustls = tree.lines().find(|line| line.starts_with("rustls v"));
        let features = Vec::from_iter(rustls.unwrap().split(['[', ',', ']']));
        ["ring", "aws_lc_rs"].map(|provider| features.contains(&provider))
    }

    #[test]
    fn programs_and_native_modules_use_only_ring() {
        assert_eq!(providers(&tree(&packages(SHIPPED))), [true, false]);
        for selection in [
            "--package=lockd",
            "--package=gateway",
            "--package=lockd-client",
            "--manifest-path=lockd/client/python/Cargo.toml",
            "--manifest-path=lockd/client/node/Cargo.toml",
        ] {
            let tree = tree(&[selection, "--edges=normal", "--locked"]);
            assert_eq!(providers(&tree), [true, false], "{selection}");
            assert!(!tree.contains("sqlx"), "{selection}");
        }
    }

    #[test]
    fn the_test_kit_leaves_the_choice_of_cryptography_to_the_program() {
        let tree = tree(&["--package=lockd-testkit", "--edges=normal"]);
        assert_eq!(providers(&tree), [false, false]);
    }

    #[test]
    fn shipped_programs_have_no_planted_bugs() {
        let has_bugs = |tree: String| tree.lines().any(|line| line.starts_with("planted v"));
        assert!(!has_bugs(tree(&packages(SHIPPED))));
        assert!(has_bugs(tree(&["--package=paxos"])));
        let all = ["--workspace", "--exclude=planted", "--edges=normal"];
        assert!(!has_bugs(tree(&all)));
    }
}
