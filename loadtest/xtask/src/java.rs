//! `cargo xtask java`: checks the format of the Java client, compiles it with all warnings as
//! errors, and tests it.

use std::ffi::OsString;
use std::fs;

use crate::Failure;
use crate::python::Workshop;

/// JVM options for a fast start: Maven exits before the optimising compiler would pay off.
const MAVEN_OPTIONS: &str = "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC";

/// Builds and checks the Java client, with `variables` set for every child process.
pub(crate) fn check(variables: &[(&'static str, OsString)]) -> Result<(), Failure> {
    verify("--activate-profiles=check", variables)
}

/// Tests the Java client with the lowest supported version of each library.
pub(crate) fn check_oldest(variables: &[(&'static str, OsString)]) -> Result<(), Failure> {
    verify("--activate-profiles=check,oldest", variables)
}

fn verify(profiles: &str, variables: &[(&'static str, OsString)]) -> Result<(), Failure> {
    let mut workshop = Workshop::new("java", variables)?;
    workshop
        .variables
        .push(("MAVEN_OPTS", MAVEN_OPTIONS.into()));

    // A test installs our artifacts, so Maven gets a local repository other than the user's.
    let repository = workshop.directory.join("repository");
    // Remove our artifacts from the local Maven repository, where a killed run may have left them.
    let _ = fs::remove_dir_all(repository.join("lockd"));
    let repository = format!("-Dmaven.repo.local={}", repository.display());
    let arguments = [
        "--batch-mode",
        "--no-transfer-progress",
        profiles,
        &repository,
        "verify",
    ];
    workshop.run("mvn", &arguments, &workshop.package)
}
