//! `cargo xtask lint` and `cargo xtask rustdoc`: the checks of the sources, and the API
//! documentation with its examples.

use std::path::Path;
use std::process::Command;

use serde_json::Value;

use crate::step::{self, Variables, run_cargo};
use crate::suites::{SHIPPED, SIMULATED};
use crate::{Failure, targets, tidy, times, workspace_root};

/// This feature selects one import, and compiles a large C library. `cargo xtask long aws-lc`
/// builds and tests it.
const LEFT_OUT: &str = "lockd-client/aws-lc-rs";

const DOC: &[&str] = &[
    "--lib",
    "--no-deps",
    "--keep-going",
    "--config=build.rustdocflags=['--deny=warnings']",
];

pub(crate) fn check(variables: &Variables) -> Result<(), Failure> {
    let root = &workspace_root();
    let clippy = |targets| on_all("clippy", &[targets, "--", "--deny=warnings"], variables);
    step::all([
        times::step("tidy", || tidy::run(root)),
        times::step("rustfmt", || {
            run_cargo(root, &["fmt", "--all", "--check"], variables)
        }),
        times::step("shellcheck", || check_scripts(root)),
        times::step("clippy", || step::all(targets::ALL.map(clippy))),
    ])
}

pub(crate) fn check_documentation(variables: &Variables) -> Result<(), Failure> {
    let examples = |packages: &[&str]| {
        run_cargo(
            &workspace_root(),
            &[packages, &["--doc"]].concat(),
            variables,
        )
    };
    times::step("API documentation", || {
        let built = on_all("doc", DOC, variables);
        step::all([built, examples(SHIPPED), examples(SIMULATED)])
    })
}

/// Runs shellcheck, leniently on the tests' scripts: many of those are fragments for bash.
fn check_scripts(root: &Path) -> Result<(), Failure> {
    let is_of_test = |it: &Path| {
        it.strip_prefix(root)
            .is_ok_and(|it| it.iter().any(|it| it == "tests" || it == "fixtures"))
    };
    let all = tidy::files_of(root, ".sh")?
        .into_iter()
        .chain([root.join(".ci/run")]);
    let (of_tests, others): (Vec<_>, Vec<_>) = all.partition(|it| is_of_test(it));
    let lenient = ["--shell=bash", "--severity=warning"];
    step::all([
        step::run(Command::new("shellcheck").args(others)),
        step::run(Command::new("shellcheck").args(lenient).args(of_tests)),
    ])
}

/// Runs a cargo command on all packages. With the same packages and features, rustdoc reuses the
/// dependencies that clippy has checked.
fn on_all(command: &str, options: &[&str], variables: &Variables) -> Result<(), Failure> {
    let features = format!("--features={}", features()?.join(","));
    let step = [&[command, "--workspace", &features], options].concat();
    run_cargo(&workspace_root(), &step, variables)
}

/// Returns each feature of the workspace's packages as `package/feature`, except [`LEFT_OUT`].
fn features() -> Result<Vec<String>, Failure> {
    let command = ["metadata", "--no-deps", "--format-version=1"];
    let metadata = step::cargo_output(&workspace_root(), &command, &[])?;
    let metadata: Value = serde_json::from_str(&metadata)
        .map_err(|error| Failure(format!("`cargo metadata` printed no JSON: {error}")))?;
    let packages = metadata["packages"].as_array().into_iter().flatten();
    let all = packages.flat_map(|package| {
        let name = package["name"].as_str().unwrap_or_default();
        let features = package["features"].as_object().into_iter().flatten();
        features.map(move |(feature, _)| format!("{name}/{feature}"))
    });
    Ok(all.filter(|feature| feature != LEFT_OUT).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn optional_code_is_linted_without_building_aws_lc() {
        let features = format!("--features={}", features().unwrap().join(","));
        let tree = ["tree", "--workspace", "--format={lib} [{f}]", &features];
        let tree = step::cargo_output(&workspace_root(), &tree, &[]).unwrap();
        assert!(tree.contains("loadtest [sim]"), "{tree}");
        assert!(!tree.contains("aws_lc_sys"), "{tree}");
    }
}
