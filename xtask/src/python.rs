//! `cargo xtask python`: builds the Python package of the client, then lints, type-checks and tests
//! it as it is installed.
//!
//! All output goes under `target/`. The tests start `lockd` and `gateway`, so these are built
//! first.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::step::Variables;
use crate::workshop::Workshop;
use crate::{Failure, step};

/// The file that lists the Python tools and libraries that the checks need.
pub(crate) const REQUIREMENTS: &str = "tests/requirements.txt";

/// The file that lists the lowest supported version of each library.
const LOWEST: &str = "tests/requirements-lowest.txt";

/// The pytest marker of the tests that run again with the lowest versions.
const LOWEST_TESTS: &str = "lowest_versions";

/// Django uses PyMySQL only in place of mysqlclient, so these tests need a process of their own.
const DJANGO_WITH_PYMYSQL: &[&str] = &["--pymysql-as-mysqldb", "-k", "DjangoMariaDb"];

/// The virtual environment, in the directory of a workshop.
const ENVIRONMENT: &str = "environment";

/// The example application.
const EXAMPLE: &str = "../../../examples/python";

/// The generator of the random programs with which all clients are tested.
const PROGRAMS: &str = "../contract/programs.py";

/// Builds and checks the Python package, with `variables` set for every child process.
pub(crate) fn check(variables: &Variables) -> Result<(), Failure> {
    let workshop = workshop(variables)?;
    workshop.lint()?;
    build(&workshop, false)?;
    let run = |tool: &str, arguments: &[&str]| run_tool(&workshop, tool, arguments);
    // Without `--config`, ruff would use its defaults for a file outside of the package.
    let files = ["--config", "pyproject.toml", ".", PROGRAMS, EXAMPLE];
    run("ruff", &[&["check"][..], &files].concat())?;
    run("ruff", &[&["format", "--check"][..], &files].concat())?;
    run("mypy", &[])?;
    run("mypy", &[PROGRAMS, EXAMPLE])?;
    // Checks that the type stub matches the Rust code.
    run("stubtest", &["lockd._lockd", "--ignore-disjoint-bases"])?;
    test(&workshop, &tools(&workshop), &[])
}

/// Returns the Python package's workshop, with all caches below its directory.
pub(crate) fn workshop(variables: &Variables) -> Result<Workshop, Failure> {
    let mut workshop = Workshop::new("python", variables)?;
    let caches = [
        ("MYPY_CACHE_DIR", "mypy"),
        ("PYTHONPYCACHEPREFIX", "bytecode"),
        ("RUFF_CACHE_DIR", "ruff"),
    ];
    for (variable, cache) in caches {
        let cache = workshop.directory.join(cache);
        workshop.variables.push((variable, cache.into()));
    }
    // Many container images set this variable. With the cache above, every Python process would
    // then compile the standard library again.
    workshop
        .variables
        .push(("PYTHONDONTWRITEBYTECODE", "".into()));
    Ok(workshop)
}

/// Builds the package, and installs it in an environment with the tests' tools and libraries.
pub(crate) fn build(workshop: &Workshop, is_optimised: bool) -> Result<(), Failure> {
    let run = |tool: &str, arguments: &[&str]| run_tool(workshop, tool, arguments);
    workshop.provide(REQUIREMENTS, || {
        make_environment(&workshop.directory.join(ENVIRONMENT))?;
        run(
            "pip",
            &["install", "--quiet", "--no-compile", "-r", REQUIREMENTS],
        )
    })?;
    // Test the installed wheel, so that the tests notice files missing from it.
    let wheels = workshop.directory.join("wheels");
    // Remove old wheels, or one of an earlier version could be installed in place of the new one.
    let _ = fs::remove_dir_all(&wheels);
    let wheels = wheels.to_string_lossy();
    let profile = if is_optimised {
        "--profile=release"
    } else {
        "--profile=dev"
    };
    run("maturin", &["build", "--locked", profile, "--out", &wheels])?;
    let install = ["install", "--quiet", "--force-reinstall", "--no-index"];
    let package = ["--find-links", &wheels, "lockd"];
    run("pip", &[&install[..], &package].concat())
}

/// Repeats some tests with the lowest supported libraries in front of the environment's own.
pub(crate) fn check_lowest_versions(variables: &Variables) -> Result<(), Failure> {
    let newest = workshop(variables)?;
    build(&newest, false)?;
    let tools = &tools(&newest);
    let mut workshop = Workshop {
        directory: newest.directory.join("lowest"),
        package: newest.package.clone(),
        variables: newest.variables.clone(),
    };
    workshop.provide(LOWEST, || {
        let _ = fs::remove_dir_all(&workshop.directory);
        let target = format!("--target={}", workshop.directory.display());
        let install = ["install", "--quiet", "--no-deps", &target, "-r", LOWEST];
        workshop.run(tools.join("pip"), &install, &workshop.package)
    })?;
    let path = workshop.directory.clone().into();
    workshop.variables.push(("PYTHONPATH", path));
    test(&workshop, tools, &["-m", LOWEST_TESTS])
}

/// Runs the selected tests, and repeats those of Django on MariaDB with its other driver.
fn test(workshop: &Workshop, tools: &Path, selection: &[&str]) -> Result<(), Failure> {
    for driver in [&[][..], DJANGO_WITH_PYMYSQL] {
        let arguments = [&["--quiet"][..], selection, driver].concat();
        workshop.run(tools.join("pytest"), &arguments, &workshop.package)?;
    }
    Ok(())
}

/// Returns the directory with the environment's programs.
fn tools(workshop: &Workshop) -> PathBuf {
    workshop.directory.join(ENVIRONMENT).join("bin")
}

fn run_tool(workshop: &Workshop, tool: &str, arguments: &[&str]) -> Result<(), Failure> {
    workshop.run(tools(workshop).join(tool), arguments, &workshop.package)
}

pub(crate) fn make_environment(environment: &Path) -> Result<(), Failure> {
    let mut python = Command::new("python3");
    step::run(python.args(["-m", "venv", "--clear"]).arg(environment))
}
