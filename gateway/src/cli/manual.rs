//! `gateway man` and `gateway completions`, from the definition of the flags.

use std::io;
use std::path::Path;

use clap::CommandFactory as _;
use clap_complete::Shell;
use lockd_runtime::manual;

use super::output::print;
use super::{Cli, Failure, UNREACHABLE};

/// Prints the command's manual page, or writes all manual pages into a directory.
pub(super) fn man(dir: Option<&Path>) -> Result<(), Failure> {
    match dir {
        Some(dir) => manual::write_pages(Cli::command(), dir)
            .map_err(|error| failed(&format!("cannot write to {}", dir.display()), &error)),
        None => match manual::page(Cli::command()) {
            Ok(page) => print(&page),
            Err(error) => Err(failed("cannot generate the manual page", &error)),
        },
    }
}

/// Prints the completion script for a shell.
pub(super) fn completions(shell: Shell) -> Result<(), Failure> {
    print(&manual::completions(Cli::command(), shell))
}

fn failed(what: &str, error: &io::Error) -> Failure {
    Failure {
        code: UNREACHABLE,
        message: format!("{what}: {error}"),
    }
}
