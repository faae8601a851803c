//! `cargo xtask java`: checks the format of the Java client, compiles it with all warnings as
//! errors, and tests it.

use std::fs;

use crate::Failure;
use crate::step::Variables;
use crate::workshop::Workshop;

/// JVM options for a fast start: Maven exits before the optimising compiler would pay off.
const MAVEN_OPTIONS: &str = "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC";

/// The local Maven repository, in the directory of a workshop.
pub(crate) const REPOSITORY: &str = "repository";

/// Builds and checks the Java client, with `variables` set for every child process.
pub(crate) fn check(variables: &Variables) -> Result<(), Failure> {
    verify("--activate-profiles=check", variables)
}

/// Tests the Java client with the lowest supported version of each library.
pub(crate) fn check_oldest(variables: &Variables) -> Result<(), Failure> {
    verify("--activate-profiles=check,oldest", variables)
}

fn verify(profiles: &str, variables: &Variables) -> Result<(), Failure> {
    let workshop = Workshop::new("java", variables)?;
    maven(workshop, &[profiles, "verify"])
}

/// Runs Maven in the workshop's package. Tests and packaging install our artifacts, so Maven gets a
/// local repository other than the user's.
pub(crate) fn maven(mut workshop: Workshop, arguments: &[&str]) -> Result<(), Failure> {
    workshop
        .variables
        .push(("MAVEN_OPTS", MAVEN_OPTIONS.into()));
    let repository = workshop.directory.join(REPOSITORY);
    // Remove our artifacts from the local Maven repository, where a killed run may have left them.
    let _ = fs::remove_dir_all(repository.join("lockd"));
    let repository = format!("-Dmaven.repo.local={}", repository.display());
    let options = ["--batch-mode", "--no-transfer-progress", &repository];
    workshop.run("mvn", &[&options, arguments].concat(), &workshop.package)
}
