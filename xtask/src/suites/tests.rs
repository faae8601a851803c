//! Tests of the package selections, and of the crates that each makes cargo compile.

use std::collections::BTreeSet;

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
        package_name: "xtask".into(),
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
    own.run_matching(&["suites::", "--list"], &[]).unwrap();
    let Failure(error) = own.run_matching(&["renamed::"], &[]).unwrap_err();
    assert!(error.contains("matches `renamed::`"), "{error}");
}

#[test]
fn both_forms_of_a_package_id_give_its_name() {
    for (end, name) in [("1.0.0", "core"), ("lockd-core@1.0.0", "lockd-core")] {
        let message = serde_json::json!({
            "package_id": format!("path+file:///a/core#{end}"),
            "manifest_path": "/a/core/Cargo.toml",
            "target": {"kind": ["lib"]},
            "profile": {"test": true},
            "executable": "/a/tests",
        });
        let program = Program::read(&message.to_string(), Path::new("/a")).unwrap();
        assert_eq!(program.package_name, name);
    }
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

/// Returns the crates that a cargo command compiles, each with its features.
fn units(command: &[&str]) -> BTreeSet<String> {
    let selects = |word: &&str| word.starts_with("--package=") || word.starts_with("--features=");
    let mut selection = Vec::from_iter(command.iter().copied().filter(selects));
    if command[0] != "test" && !command.contains(&"--example") {
        selection.push("--edges=no-dev");
    }
    // Macros and build scripts get their own copy of a crate, which could hide a difference in
    // the copy that is linked.
    let linked = tree(&[&selection[..], &["--edges=no-build,no-proc-macro"]].concat());
    let linked = linked.lines().map(|line| format!("{line}, linked"));
    let all = tree(&selection);
    let lines = all.lines().map(str::to_owned).chain(linked);
    let crates = lines.filter(|it| it.contains('[') && !it.starts_with("lockd-features "));
    crates.map(|line| line.replace(" (*)", "")).collect()
}

fn assert_is_part_of(shipped: &BTreeSet<String>, command: &[&str]) {
    let own = units(command);
    let differing = Vec::from_iter(own.difference(shipped));
    assert!(
        differing.is_empty(),
        "`cargo {}` compiles these crates again; add the features that the tests give them in \
         testing/features: {differing:#?}",
        command.join(" ")
    );
}

#[test]
fn the_commands_of_xtask_share_one_build() {
    assert_eq!(SHIPPED.last(), Some(&"--package=loadtest"));
    let shipped = units(SHIPPED);
    for command in [WITHOUT_LOADTEST, PROGRAMS, &["run", "--package=xtask"]] {
        assert_is_part_of(&shipped, command);
    }
    for package in [
        "lockd",
        "lockd-client",
        "gateway",
        "gateway-redis",
        "loadtest",
    ] {
        assert_is_part_of(&shipped, &selection_for(package).unwrap());
    }
}

#[test]
fn the_commands_of_the_first_pages_share_the_build_of_the_tests() {
    let (mut shipped, demo) = (units(SHIPPED), units(&["run", "--package=demo"]));
    // The demo's copy of this small crate has no drivers.
    shipped.extend(
        demo.iter()
            .filter(|it| it.starts_with("lockd-testbed "))
            .cloned(),
    );
    for page in ["README.md", "docs/guide.md"] {
        let text = std::fs::read_to_string(workspace_root().join(page)).unwrap();
        let text = text.replace(" -p ", " --package=");
        let spans = text
            .split(['\n', '`', '#'])
            .filter_map(|it| it.split_once("cargo "));
        let commands = spans.map(|(_, words)| Vec::from_iter(words.split(' ')));
        let builds = Vec::from_iter(commands.filter(|it| matches!(it[0], "build" | "run")));
        assert!(!builds.is_empty(), "{page} builds nothing");
        for command in builds {
            assert!(!command.contains(&"--release"), "{page}: {command:?}");
            if command.contains(&"--package=gateway") {
                // Only a crate that ships could give the drivers the features of the tests here.
                assert!(demo.is_subset(&units(&command)), "{page}: {command:?}");
            } else {
                assert_is_part_of(&shipped, &command);
            }
        }
    }
}

#[test]
fn the_demo_compiles_no_driver_and_no_exporter() {
    let demo = tree(&["--package=demo", "--edges=no-dev"]);
    assert!(demo.contains("gateway-core v"));
    for word in [
        "postgres",
        "mysql",
        "sqlx",
        "redis",
        "otlp",
        "opentelemetry",
    ] {
        let mut names = demo.lines().filter_map(|line| line.split_once(' '));
        assert_eq!(names.find(|(name, _)| name.contains(word)), None);
    }
}

#[test]
fn a_plain_cargo_test_compiles_no_third_party_crate_of_the_demo_again() {
    let demo = units(&["run", "--package=demo"]);
    let package = |unit: &str| unit.split('[').next().unwrap().to_owned();
    let known = BTreeSet::from_iter(demo.iter().map(|unit| package(unit)));
    let mut again = &units(&["test"]) - &demo;
    // Cargo prints the path of each of our own packages.
    again.retain(|unit| known.contains(&package(unit)) && !unit.contains("(/"));
    assert!(again.is_empty(), "add to testing/features: {again:#?}");
}

#[test]
fn installed_programs_get_no_features_of_the_tests() {
    // Without a package, cargo selects the default members.
    let installed = tree(&["--edges=no-dev"]);
    assert!(installed.contains("lockd v") && installed.contains("gateway v"));
    for word in [
        "lockd-features",
        "lockd-otlp",
        "planted",
        "test-kit",
        "test-util",
    ] {
        assert!(!installed.contains(word), "{word}");
    }
}

#[test]
fn one_suite_compiles_the_server_without_the_export_of_traces() {
    let tree = tree(&packages(CLIENT_FEATURES));
    assert!(tree.contains("lockd-server v") && !tree.contains("lockd-otlp v"));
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

#[test]
fn the_native_modules_give_dependencies_the_features_of_the_tests() {
    // Packages must not get tokio's `test-util`, and need much less of the TOML parser.
    let apart = ["lockd-", "paxos ", "tokio", "toml", "winnow "];
    let linked = |selection: &[&str]| {
        tree(&[selection, &["--locked", "--edges=no-build,no-proc-macro"]].concat())
            .replace(" (*)", "")
    };
    let shipped = linked(&packages(SHIPPED));
    let python = linked(&["--manifest-path=lockd/client/python/Cargo.toml"]);
    for line in python.lines().filter(|line| !line.starts_with("pyo3")) {
        let is_apart = apart.iter().any(|name| line.starts_with(name));
        let is_equal = shipped.lines().any(|it| it == line);
        assert!(is_equal || is_apart, "Python compiles again: {line}");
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
