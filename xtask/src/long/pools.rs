//! `cargo xtask long pools`: builds each client with its worker, and runs the benchmark of wrapped
//! pools in `xtask/examples/pools.rs`.

use crate::check::{self, Build};
use crate::parts::Part;
use crate::step::{self, Variables};
use crate::suites::SHARED_FEATURES;
use crate::workshop::Workshop;
use crate::{Failure, java, node, python, times, workspace_root};

/// The shell command of each language's worker. It runs in the workspace's root.
const WORKERS: [&str; 4] = [
    r#"python="$CARGO_TARGET_DIR/python/environment/bin/python" \
        lockd/client/python/tests/pools_worker.py"#,
    r#"node=node "$CARGO_TARGET_DIR/node/built-tests/pools-worker.js""#,
    r#"go="$CARGO_TARGET_DIR/go/pools-worker""#,
    r#"java=java -cp "lockd/client/java/tests/target/test-classes:$(
        cat lockd/client/java/tests/target/classpath)" lockd.pools.Worker"#,
];

/// Compiles Java's tests, and lists their libraries in the file `target/classpath`.
const BUILD_JAVA: [&str; 4] = [
    "--activate-profiles=check",
    "test-compile",
    "org.apache.maven.plugins:maven-dependency-plugin:3.11.0:build-classpath",
    "-Dmdep.outputFile=target/classpath",
];

pub(super) fn measure(variables: &Variables) -> Result<(), Failure> {
    let packages = [Part::Python, Part::Node, Part::Go, Part::Java].map(Part::packages);
    check::prepare(&packages.concat(), &[], Build::Programs, variables)?;
    times::step("build the workers", || build_workers(variables))?;
    let (root, workshop) = (&workspace_root(), Workshop::new("pools", variables)?);
    let build = ["build", "--package=xtask", "--example=pools"];
    step::run_cargo(root, &[&build[..], &SHARED_FEATURES].concat(), variables)?;
    let runner = workshop.directory.with_file_name("debug/examples/pools");
    times::step("pools", || workshop.run(&runner, &WORKERS, root))
}

fn build_workers(variables: &Variables) -> Result<(), Failure> {
    // Users get optimised native modules, and each statement calls them.
    python::build(&python::workshop(variables)?, true)?;

    let mut workshop = Workshop::new("node", variables)?;
    node::build(&mut workshop, true)?;
    workshop.run("npm", &["run", "pretest"], &workshop.directory)?;
    workshop.run("npx", &["tsc", "--project", "tests"], &workshop.directory)?;

    let go = Workshop::new("go", variables)?;
    let program = go.directory.join("pools-worker").display().to_string();
    let build = ["build", "-C", "tests", "-o", &program, "./pools-worker"];
    go.run("go", &build, &go.package)?;

    java::maven(Workshop::new("java", variables)?, &BUILD_JAVA)
}
