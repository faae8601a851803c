//! `cargo xtask node`: builds the Node.js package of the client, then lints, type-checks and tests
//! it.
//!
//! npm puts everything beside the package's sources, so these are copied to `target/node`.

use std::fs;
use std::process::Command;

use crate::step::Variables;
use crate::workshop::Workshop;
use crate::{Failure, workspace_root};

/// The lowest supported major version of Node.js, as in `engines` of `package.json`.
const VERSION_MIN: u32 = 26;

/// The source files of the Node.js package, apart from its Rust code.
const SOURCES: &[&str] = &[
    "README.md",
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
pub(crate) fn check(variables: &Variables) -> Result<(), Failure> {
    check_version()?;
    let mut workshop = Workshop::new("node", variables)?;
    workshop.lint()?;
    build(&mut workshop, false)?;
    let contract = workspace_root().join("lockd/client/contract");
    workshop.variables.extend([
        (
            "GUIDE",
            workspace_root().join("docs/clients/node.md").into(),
        ),
        ("CONTRACT", contract.into()),
    ]);
    workshop.run("npm", &["run", "lint"], &workshop.directory)?;
    workshop.run("npm", &["test"], &workshop.directory)
}

/// Builds the addon and the JavaScript modules, in a copy of the package in the workshop's
/// directory.
pub(crate) fn build(workshop: &mut Workshop, is_optimised: bool) -> Result<(), Failure> {
    let (profile, output) = match is_optimised {
        true => ("--profile=release", "release"),
        false => ("--profile=dev", "debug"),
    };
    workshop.cargo(&["build", "--locked", profile])?;
    // `npm run build` takes the addon from this directory below cargo's target directory.
    workshop.variables.push(("LOCKD_PROFILE", output.into()));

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
    let install = ["ci", "--ignore-scripts", "--no-audit", "--prefer-offline"];
    workshop.provide("package-lock.json", || npm(&install))?;
    npm(&["run", "build"])
}

pub(crate) fn check_version() -> Result<(), Failure> {
    let output = Command::new("node").arg("--version").output();
    let output = output.map_err(|error| Failure(format!("`node` did not start: {error}")))?;
    let version = String::from_utf8_lossy(&output.stdout);
    let version = version.trim().trim_start_matches('v');
    let major = version.split('.').next().and_then(|it| it.parse().ok());
    if major.is_none_or(|major: u32| major < VERSION_MIN) {
        return Err(Failure(format!(
            "the Node.js package needs version {VERSION_MIN} or later, and `node` is {version}: \
             put a later one on the PATH"
        )));
    }
    Ok(())
}
