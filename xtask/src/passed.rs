//! Remembers which parts of the check have passed, for `cargo xtask rest --failed`.
//!
//! The record does not notice changed sources, so nothing else may skip a part because of it.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use crate::Failure;
use crate::parts::Part;

/// A directory with an empty file for each part whose latest run has passed.
pub(crate) struct Passed(PathBuf);

impl Passed {
    pub(crate) fn of_workspace(root: &Path) -> Passed {
        Passed(root.join("target/passed"))
    }

    pub(crate) fn contains(&self, part: Part) -> bool {
        self.0.join(part.name()).exists()
    }

    /// Forgets `parts` before their run, so that a failed build or an interruption leaves them due.
    pub(crate) fn forget(&self, parts: &[Part]) -> Result<(), Failure> {
        for file in parts.iter().map(|part| self.0.join(part.name())) {
            if let Err(error) = fs::remove_file(&file)
                && error.kind() != ErrorKind::NotFound
            {
                let file = file.display();
                return Err(Failure(format!("cannot remove {file}: {error}")));
            }
        }
        Ok(())
    }

    pub(crate) fn insert(&self, part: Part) -> Result<(), Failure> {
        let file = self.0.join(part.name());
        let written = fs::create_dir_all(&self.0).and_then(|()| fs::write(&file, ""));
        written.map_err(|error| Failure(format!("cannot write {}: {error}", file.display())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_part_counts_as_passed_only_until_its_next_run_begins() {
        let root = tempfile::tempdir().unwrap();
        let passed = Passed::of_workspace(root.path());
        let listed = || Vec::from_iter(Part::ALL.into_iter().filter(|it| passed.contains(*it)));
        passed.forget(&Part::ALL).unwrap();
        passed.insert(Part::Lint).unwrap();
        passed.insert(Part::Go).unwrap();
        assert_eq!(listed(), [Part::Lint, Part::Go]);
        passed.forget(&[Part::Go, Part::Java]).unwrap();
        assert_eq!(listed(), [Part::Lint]);
    }
}
