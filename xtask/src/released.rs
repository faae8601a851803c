//! The released `lockd` and `gateway`, built from the repository's history, for the tests of
//! upgrades.
//!
//! The programs of a release are kept in `target/released/COMMIT`. All releases are built in one
//! worktree with one target directory, so that they share the builds of their dependencies.

use std::ffi::OsString;
use std::fs;
use std::path::Path;
use std::process::Command;

use crate::{Failure, step};

/// The commits of the releases, oldest first.
pub(crate) const COMMITS: [&str; 12] = [
    "8254c1e", "a261fdc", "95df9fbf", "39728f5d", "3994a3c8", "447f93e3", "a9efdd46", "c24a1649",
    "db466d07", "fe5bc6b4", "dfb7e097", "8648b32b",
];

/// The only release from which a rolling upgrade works.
pub(crate) const PREVIOUS: &str = COMMITS[COMMITS.len() - 1];

/// A profile that optimises nothing, for the releases that never run under load. It inherits from
/// `release`, because their own profiles `dev` optimise many packages, each release different ones.
const UNOPTIMISED: [&str; 7] = [
    "--profile=released",
    "--config=profile.released.inherits='release'",
    "--config=profile.released.opt-level=0",
    "--config=profile.released.debug=false",
    "--config=profile.released.lto=false",
    "--config=profile.released.codegen-units=1",
    "--config=profile.released.overflow-checks=true",
];

/// Builds the `lockd` of a release, and the `gateway` of the previous one, unless they are there.
/// Returns the variable that tells the tests their directory.
pub(crate) fn provide(root: &Path, commit: &str) -> Result<(&'static str, OsString), Failure> {
    let all = root.join("target/released");
    let directory = all.join(commit);
    let (programs, profile, output): (&[&str], &[&str], _) = match commit {
        PREVIOUS => (&["lockd", "gateway"], &[], "build/debug"),
        _ => (&["lockd"], &UNOPTIMISED, "build/released"),
    };
    if !programs.iter().all(|it| directory.join(it).exists()) {
        let sources = all.join("sources");
        check_out(root, commit, &sources)?;
        let mut build = step::cargo();
        build.args(["build", "--locked", "--bins", "--target-dir=../build"]);
        build.args(programs.iter().map(|it| format!("--package={it}")));
        step::run(build.args(profile).current_dir(&sources))?;
        for program in programs {
            let built = all.join(output).join(program);
            keep(&built, &directory.join(program))
                .map_err(|error| Failure(format!("cannot keep {}: {error}", built.display())))?;
        }
    }
    Ok(("LOCKD_RELEASED", directory.into()))
}

fn check_out(root: &Path, commit: &str, sources: &Path) -> Result<(), Failure> {
    let mut git = Command::new("git");
    if sources.join(".git").exists() {
        git.args(["checkout", "--force", "--detach"]);
        git.current_dir(sources);
    } else {
        // `git worktree add` needs `--force`, because git still has the worktree registered after
        // `cargo clean` has deleted it.
        git.args(["worktree", "add", "--force", "--detach"]);
        git.arg(sources).current_dir(root);
    }
    step::run(git.arg(commit))
}

/// Copies a program in such a way that an interruption leaves no partial one under its name.
fn keep(built: &Path, kept: &Path) -> std::io::Result<()> {
    let partial = kept.with_extension("partial");
    kept.parent().map_or(Ok(()), fs::create_dir_all)?;
    fs::copy(built, &partial)?;
    fs::rename(partial, kept)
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
