//! Selects the test targets that have `test = false`, which a plain `cargo test` leaves out.
//!
//! Cargo builds such a target only if `--test` names it. `--tests` and `--all-targets` omit it, and
//! even make cargo ignore a `--test` in the same command.

/// Each such target, after its package.
const OPT_IN: [[&str; 2]; 9] = [
    ["--package=gateway", "--test=end_to_end"],
    ["--package=gateway", "--test=http"],
    ["--package=gateway", "--test=mysql"],
    ["--package=gateway", "--test=postgres"],
    ["--package=gateway", "--test=redis"],
    ["--package=lockd", "--test=end_to_end"],
    ["--package=lockd-core", "--test=lease_model"],
    ["--package=lockd-fence", "--test=fence_model"],
    ["--package=paxos", "--test=model"],
];

/// The targets with end-to-end tests. The gateway has one for each backend too, and the tests of
/// `paxos` run whole cells of replicas.
pub(crate) const END_TO_END: [&str; 6] = [
    "--test=end_to_end",
    "--test=http",
    "--test=mysql",
    "--test=postgres",
    "--test=redis",
    "--test=replicas",
];

/// The options of two commands that together select every target.
pub(crate) const ALL: [&str; 2] = ["--all-targets", "--test=*"];

/// Returns the options for the targets that cargo would omit from `command`. There are none if
/// the command selects its targets itself.
pub(crate) fn omitted_from(command: &[&str]) -> Vec<&'static str> {
    let is_selector = |word: &&str| *word == "--lib" || word.starts_with("--test");
    if command.iter().any(is_selector) {
        return Vec::new();
    }
    let own = OPT_IN
        .iter()
        .filter(|[package, _]| command.contains(package));
    let mut options = Vec::from_iter(own.map(|[_, target]| *target));
    options.sort_unstable();
    options.dedup();
    options
}

#[cfg(test)]
mod tests {
    use std::fs;

    use serde_json::Value;

    use super::*;
    use crate::suites::{self, SHIPPED, SIMULATED, Suite};
    use crate::{step, workspace_root};

    #[test]
    fn the_check_names_every_test_target_that_cargo_omits() {
        let command = ["metadata", "--no-deps", "--format-version=1"];
        let metadata = step::cargo_output(&workspace_root(), &command, &[]).unwrap();
        let metadata: Value = serde_json::from_str(&metadata).unwrap();
        let mut omitted = Vec::new();
        for package in metadata["packages"].as_array().unwrap() {
            let name = package["name"].as_str().unwrap();
            let targets = package["targets"].as_array().unwrap().iter();
            for target in targets.filter(|it| it["kind"][0] == "test" && it["test"] == false) {
                let option = format!("--test={}", target["name"].as_str().unwrap());
                let only = suites::selection_for(name).unwrap();
                for command in [[SHIPPED, SIMULATED].concat(), only] {
                    assert!(
                        omitted_from(&command).contains(&&*option),
                        "{name} {option}"
                    );
                }
                omitted.push([format!("--package={name}"), option]);
            }
        }
        omitted.sort();
        assert_eq!(omitted, OPT_IN);
    }

    #[test]
    fn cargo_builds_an_omitted_target_for_suites_and_lints() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().canonicalize().unwrap();
        let manifest = "package = { name = 'paxos', edition = '2024' }
            lib = { path = 'lib.rs' }
            test = [
                { name = 'model', path = 'model.rs', test = false },
                { name = 'replicas', path = 'replicas.rs' },
            ]
            [workspace]";
        fs::write(root.join("Cargo.toml"), manifest).unwrap();
        for file in ["lib.rs", "model.rs", "replicas.rs"] {
            fs::write(root.join(file), "").unwrap();
        }
        let built = |options: &[&str]| {
            let command = [&["test", "--package=paxos", "--target-dir=target"], options].concat();
            let mut selectors = Suite::build_in(&root, &command, &[]).unwrap().selectors();
            selectors.sort();
            selectors
        };
        let all = ["--lib", "--test=model", "--test=replicas"];
        assert_eq!(built(&[]), all);
        assert_eq!(built(&["--test", "replicas"]), ["--test=replicas"]);
        let check = |option| {
            let command = [
                "check",
                option,
                "--message-format=json",
                "--target-dir=target",
            ];
            step::cargo_output(&root, &command, &[]).unwrap()
        };
        assert!(ALL.map(check).concat().contains("model.rs"));
    }
}
