//! The version and the commit of the running program.

use std::sync::OnceLock;

const VERSION: &str = env!("CARGO_PKG_VERSION");

/// The name under which a node reports its commit to `lockd status`.
pub const REPORT_COMMIT: &str = "commit";

static COMMIT: OnceLock<Option<&str>> = OnceLock::new();

/// Records the program's commit. Only `main` knows it, so that a commit recompiles no library.
pub fn set_commit(commit: Option<&'static str>) {
    COMMIT.get_or_init(|| commit);
}

/// Returns the program's commit, if it was built from a Git checkout.
#[must_use]
pub fn commit() -> Option<&'static str> {
    *COMMIT.get()?
}

/// Returns the text of `--version` after the program's name: the version alone on the first line,
/// then the commit, then the lines of `details`.
#[must_use]
pub fn long(details: &str) -> String {
    let commit = commit().unwrap_or("unknown");
    format!("{VERSION}\ncommit: {commit}\n{details}")
}

/// Names a build in one line, as in `0.11.0 (commit 0123456789ab)`.
#[must_use]
pub fn describe(version: &str, commit: Option<&str>) -> String {
    match commit {
        Some(commit) => format!("{version} (commit {commit})"),
        None => version.to_owned(),
    }
}
