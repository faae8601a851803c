//! `cargo xtask presubmit`: the check that a contributor runs before submitting a change.
//!
//! It does not look at the changed files, because nearly every part starts the programs and many
//! read the manual. The contributor names further parts, and CI runs them all.

use crate::check::{self, Job};
use crate::parts::Part;
use crate::{Failure, surroundings};

/// The parts that always run. `Lint` is last: clippy locks the target directory for minutes, so it
/// must not start before the simulators are being built.
const ALWAYS: [Part; 2] = [Part::Backends, Part::Lint];

/// Options of `cargo xtask presubmit`.
#[derive(clap::Args)]
pub(crate) struct PresubmitArgs {
    /// Further parts to run. CONTRIBUTING.md says which ones to name for each directory.
    #[arg(value_enum, value_name = "PART")]
    parts: Vec<Part>,
}

impl PresubmitArgs {
    pub(crate) fn run(&self) -> Result<(), Failure> {
        let result = surroundings::within(|variables| check::run(&self.jobs(), variables));
        let last_line = match Part::names(self.left_out()) {
            names if names.is_empty() => "no part was left to CI".to_owned(),
            names => format!("not run, and left to CI: {names}"),
        };
        match result {
            Ok(()) => println!("xtask: {last_line}"),
            Err(Failure(reason)) => return Err(Failure(format!("{reason}\nxtask: {last_line}"))),
        }
        Ok(())
    }

    fn jobs(&self) -> Vec<Job> {
        let is_added = |part: &Part| self.parts.contains(part) && !ALWAYS.contains(part);
        let parts = ALWAYS
            .into_iter()
            .chain(Part::ALL.into_iter().filter(is_added));
        check::TEST
            .into_iter()
            .chain(parts.map(Job::Part))
            .collect()
    }

    fn left_out(&self) -> Vec<Part> {
        let jobs = self.jobs();
        let is_left_out = |part: &Part| !jobs.contains(&Job::Part(*part));
        Part::ALL.into_iter().filter(is_left_out).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workspace_root;

    #[test]
    fn each_part_either_runs_once_or_is_named_as_left_to_ci() {
        let named = vec![Part::Go, Part::Lint, Part::Go];
        for (parts, further) in [(Vec::new(), 0), (named, 1)] {
            let arguments = PresubmitArgs { parts };
            let jobs = arguments.jobs();
            assert!(jobs.starts_with(&check::TEST));
            let mut all = Vec::from_iter(jobs.into_iter().filter_map(Job::part));
            assert_eq!(all.len(), ALWAYS.len() + further);
            all.extend(arguments.left_out());
            assert_eq!(all.len(), Part::ALL.len());
            assert!(Part::ALL.iter().all(|part| all.contains(part)));
        }
    }

    #[test]
    fn the_table_for_contributors_names_each_part_that_is_left_to_ci() {
        let page = std::fs::read_to_string(workspace_root().join("CONTRIBUTING.md")).unwrap();
        let table = String::from_iter(page.lines().filter(|line| line.starts_with('|')));
        for part in (PresubmitArgs { parts: Vec::new() }).left_out() {
            assert!(table.contains(&format!("`{}`", part.name())), "{part:?}");
        }
    }
}
