//! `cargo xtask lint`: rustfmt, clippy, and the API documentation with its examples.

use serde_json::Value;

use crate::step::{self, Variables, run_cargo};
use crate::suites::{SHIPPED, SIMULATED};
use crate::{Failure, targets, times, workspace_root};

/// This feature selects one import, and compiles a large C library. `cargo xtask rust` builds and
/// tests it.
const LEFT_OUT: &str = "lockd-client/aws-lc-rs";

const DOC: &[&str] = &[
    "--lib",
    "--no-deps",
    "--keep-going",
    "--config=build.rustdocflags=['--deny=warnings']",
];

pub(crate) fn check(variables: &Variables) -> Result<(), Failure> {
    let cargo =
        |row, step: &[&str]| times::step(row, || run_cargo(&workspace_root(), step, variables));
    // With the same packages and features, rustdoc reuses the dependencies that clippy has checked.
    let features = format!("--features={}", features()?.join(","));
    let clippy = targets::ALL.map(|targets| [targets, "--", "--deny=warnings"]);
    let on_all = |command, options| [&[command, "--workspace", &features][..], options].concat();
    step::all([
        cargo("rustfmt and clippy", &["fmt", "--all", "--check"]),
        cargo("rustfmt and clippy", &on_all("clippy", &clippy[0][..])),
        cargo("rustfmt and clippy", &on_all("clippy", &clippy[1][..])),
        cargo("API documentation", &on_all("doc", DOC)),
        cargo("API documentation", &[SHIPPED, &["--doc"]].concat()),
        cargo("API documentation", &[SIMULATED, &["--doc"]].concat()),
    ])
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
