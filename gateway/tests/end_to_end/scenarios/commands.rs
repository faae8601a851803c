//! Runs an operator's commands against a fixture: those of `gateway`, and the servers' own tools.

use std::path::Path;
use std::process::Command;

use gateway::backend::{mysql, postgres};
use gateway::kinds::AnySection;
use gateway::telemetry::findings::{Finding, Severity};

use crate::common::{Fixture, run_gateway};

impl Fixture {
    /// Installs the fence again, on an SQL server that is the test's own.
    pub(crate) async fn install_fence(&self) {
        let admin = self.admin_url();
        let installed = match AnySection::of(&self.config().upstream) {
            AnySection::Postgres(it) => {
                Box::pin(postgres::install::install(it, Some(&admin))).await
            }
            AnySection::Mysql(it) => Box::pin(mysql::install::install(it, Some(&admin))).await,
            _ => panic!("not an SQL server"),
        };
        installed.unwrap();
    }

    /// Uninstalls the fence from an SQL server, and returns the notes about its remains.
    pub(crate) async fn uninstall_fence(&self) -> Vec<Finding> {
        let url = self.admin_url();
        let admin = Some(url.as_str());
        let remains = match AnySection::of(&self.config().upstream) {
            AnySection::Postgres(it) => Box::pin(postgres::uninstall::uninstall(it, admin)).await,
            AnySection::Mysql(it) => Box::pin(mysql::uninstall::uninstall(it, admin)).await,
            _ => panic!("not an SQL server"),
        };
        remains.unwrap()
    }

    /// Builds a command that runs one of MariaDB's client programs as the administrator.
    pub(crate) fn mariadb_tool(&self, program: &str) -> Command {
        let mut command = Command::new(program);
        command.args(["--no-defaults", "-h", "127.0.0.1", "-u", "root", "-P"]);
        command.arg(self.server.port().to_string());
        command
    }

    /// Returns whether `pg_dump` succeeds for this role.
    pub(crate) fn can_dump(&self, role: &str, flags: &[&str]) -> bool {
        let (mut dump, url) = (
            postgres_tool("pg_dump"),
            self.server.url(role, &self.database),
        );
        dump.args(flags).arg(url).output().unwrap().status.success()
    }
}

/// Runs `gateway`, which must exit with this code and print these words. Returns its output.
#[track_caller]
pub(crate) fn expect_gateway(arguments: &[&str], config: &Path, code: i32, words: &str) -> String {
    let (actual, said) = run_gateway(arguments, config);
    let is_expected = actual == Some(code) && said.contains(words);
    assert!(is_expected, "{arguments:?}: {actual:?}\n{said}");
    said
}

/// Builds a command that runs one of PostgreSQL's programs.
pub(crate) fn postgres_tool(program: &str) -> Command {
    Command::new(lockd_testbed::postgres::programs().unwrap().join(program))
}

/// Runs a command that must succeed.
#[track_caller]
pub(crate) fn succeed(command: &mut Command) {
    let output = command.output();
    let output = output.unwrap_or_else(|error| panic!("{command:?}: {error}"));
    assert!(output.status.success(), "{command:?}: {output:?}");
}

#[track_caller]
pub(crate) fn assert_only_notes(findings: &[Finding]) {
    let is_note = |finding: &Finding| finding.severity == Severity::Note;
    assert!(findings.iter().all(is_note), "{findings:#?}");
}

/// The effect of a finding on a gateway's service.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Class {
    Stops,
    Harmless,
    Note,
}

/// Asserts the class of the first finding that contains `part`, and that this finding alone decides
/// whether the service stops.
#[track_caller]
pub(crate) fn assert_found(found: &[Finding], expected: Class, part: &str) {
    let class = |finding: &Finding| match (finding.severity, finding.opens) {
        (_, true) => Class::Stops,
        (Severity::Problem, false) => Class::Harmless,
        (Severity::Note, false) => Class::Note,
    };
    let first = found.iter().find(|finding| finding.what.contains(part));
    assert_eq!(first.map(class), Some(expected), "{part}: {found:#?}");
    let stops = found.iter().any(|finding| finding.opens);
    assert_eq!(stops, expected == Class::Stops, "{part}: {found:#?}");
}
