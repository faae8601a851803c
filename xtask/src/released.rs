//! The released `lockd` and `gateway`, built from the repository's history, for the tests of
//! upgrades.

pub(crate) mod clients;
mod results;

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::{Failure, step};

/// The commits of the releases, oldest first.
pub(crate) const COMMITS: [&str; 10] = [
    "8254c1e", "a261fdc", "95df9fbf", "39728f5d", "3994a3c8", "447f93e3", "a9efdd46", "c24a1649",
    "db466d07", "fe5bc6b4",
];

/// Returns whether `commit` is among the releases that the user has named. Naming none selects all.
pub(crate) fn is_chosen(commit: &str, named: &[String]) -> bool {
    named.is_empty() || named.iter().any(|it| it == commit)
}

/// Builds the programs of one release below the target directory, and returns their directory.
pub(crate) fn provide(root: &Path, commit: &str) -> Result<PathBuf, Failure> {
    let sources = root.join("target").join(format!("released-{commit}"));
    if !sources.exists() {
        let mut git = Command::new("git");
        // `git worktree add` needs `--force`, because git still has the worktree registered after
        // `cargo clean` has deleted it.
        git.args(["worktree", "add", "--force", "--detach"])
            .arg(&sources);
        step::run(git.arg(commit).current_dir(root))?;
    }
    let mut build = step::cargo();
    build.args(["build", "--package=lockd", "--package=gateway", "--bins"]);
    step::run(build.current_dir(&sources))?;
    Ok(sources.join("target/debug"))
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_manual_names_the_commit_of_each_release() {
        let page = include_str!("../../docs/operate/versions.md");
        for commit in super::COMMITS {
            assert!(page.contains(&format!("| `{commit}` |")), "{commit}");
        }
    }
}
