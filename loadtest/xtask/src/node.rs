//! `cargo xtask node`: builds the Node.js package of the client, then lints, type-checks and tests
//! it.
//!
//! npm puts everything beside the package's sources, so these are copied to `target/node`.

use std::ffi::OsString;
use std::fs;
use std::process::Command;

use crate::python::Workshop;
use crate::{Failure, workspace_root};

/// The first Node.js release whose CommonJS modules can load the package; Debian 12 has an older
/// one.
const VERSION_MIN: [u32; 2] = [20, 19];

/// The source files of the Node.js package, apart from its Rust code.
const SOURCES: &[&str] = &[
    "biome.json",
    "lib",
    "package-lock.json",
    "package.json",
    "tests",
    "tsconfig.json",
];

/// The build output directories of the Node.js package.
const MADE: &[&str] = &["built-tests", "dist"];

/// Builds and checks the Node.js package, with `variables` set for every child process.
pub(crate) fn check(variables: &[(&'static str, OsString)]) -> Result<(), Failure> {
    check_version()?;
    let mut workshop = Workshop::new("node", variables)?;
    workshop.lint()?;
    workshop.cargo(&["build", "--locked"])?;
    let contract = workspace_root().join("lockd/client/contract");
    workshop.variables.extend([
        // `LOCKD_PROFILE` names the cargo profile with which the native library was just built.
        ("LOCKD_PROFILE", "debug".into()),
        (
            "GUIDE",
            workspace_root().join("docs/clients/node.md").into(),
        ),
        ("CONTRACT", contract.into()),
    ]);

    let copy = &workshop.directory;
    fs::create_dir_all(copy)
        .map_err(|error| Failure(format!("cannot make {}: {error}", copy.display())))?;
    for name in [SOURCES, MADE].concat() {
        // Remove the previous copy of the package's sources and build output, or a renamed file
        // would still be checked.
        let _ = fs::remove_dir_all(copy.join(name));
    }
    let to = format!("--target-directory={}", copy.display());
    let arguments = [&["--recursive", &to], SOURCES].concat();
    workshop.run("cp", &arguments, &workshop.package)?;

    let npm = |arguments: &[&str]| workshop.run("npm", arguments, copy);
    // Skip install scripts: Prisma's would download an engine that the tests do not use.
    workshop.provide("package-lock.json", || npm(&["ci", "--ignore-scripts"]))?;
    npm(&["run", "build"])?;
    npm(&["run", "lint"])?;
    npm(&["test"])
}

pub(crate) fn check_version() -> Result<(), Failure> {
    let output = Command::new("node").arg("--version").output();
    let output = output.map_err(|error| Failure(format!("`node` did not start: {error}")))?;
    let version = String::from_utf8_lossy(&output.stdout);
    let version = version.trim().trim_start_matches('v');
    let numbers: Vec<u32> = version.split('.').flat_map(str::parse).collect();
    if numbers[..] < VERSION_MIN[..] {
        let [major, minor] = VERSION_MIN;
        return Err(Failure(format!(
            "the Node.js package needs version {major}.{minor} or later, and `node` is {version}: \
             put a later one on the PATH, such as Debian 13's"
        )));
    }
    Ok(())
}
