//! The directories and tools with which a client package in another language is built and tested.

use std::ffi::OsStr;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::step::{Variable, Variables};
use crate::suites::PROGRAMS;
use crate::{Failure, step, workspace_root};

/// Builds `lockd` and `gateway`, which the clients' tests start.
pub(crate) fn build_programs(variables: &Variables) -> Result<(), Failure> {
    step::run_cargo(&workspace_root(), PROGRAMS, variables)
}

/// Builds the programs, and returns the path of `gateway`.
pub(crate) fn build_gateway() -> Result<PathBuf, Failure> {
    build_programs(&[])?;
    Ok(programs()?.join("gateway"))
}

/// Returns the directory in which cargo puts the programs of the workspace, xtask among them.
fn programs() -> Result<PathBuf, Failure> {
    let own = std::env::current_exe().map_err(|error| {
        Failure(format!(
            "cannot find the path of the xtask executable: {error}"
        ))
    })?;
    Ok(own.parent().unwrap_or(&own).to_owned())
}

/// The directories and the environment for building and testing a client package.
pub(crate) struct Workshop {
    /// The directory for all build output.
    pub(crate) directory: PathBuf,
    pub(crate) package: PathBuf,
    pub(crate) variables: Vec<Variable>,
}

impl Workshop {
    pub(crate) fn new(language: &str, variables: &Variables) -> Result<Workshop, Failure> {
        let programs = programs()?;
        let target = programs.parent().unwrap_or(&programs);
        let program = |variable, name| {
            let given = std::env::var_os(variable).and_then(|it| std::path::absolute(it).ok());
            (variable, given.unwrap_or(programs.join(name)).into())
        };
        let here = [
            ("CARGO_TARGET_DIR", target.into()),
            program("GATEWAY", "gateway"),
            program("LOCKD", "lockd"),
        ];
        Ok(Workshop {
            directory: target.join(language),
            package: workspace_root().join("lockd/client").join(language),
            variables: [variables, &here].concat(),
        })
    }

    /// Runs `install`, unless it has already run for the current contents of the file `required`.
    pub(crate) fn provide(
        &self,
        required: &str,
        install: impl FnOnce() -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let required = self.package.join(required);
        let required = fs::read(&required)
            .map_err(|error| Failure(format!("cannot read {}: {error}", required.display())))?;
        let done = self.directory.join("complete");
        if fs::read(&done).is_ok_and(|written| written == required) {
            return Ok(());
        }
        install()?;
        fs::write(&done, required)
            .map_err(|error| Failure(format!("cannot write {}: {error}", done.display())))
    }

    /// Checks the format of a client package's Rust code, and runs clippy.
    pub(crate) fn lint(&self) -> Result<(), Failure> {
        self.cargo(&["fmt", "--check"])?;
        self.cargo(&["clippy", "--locked", "--", "--deny=warnings"])
    }

    /// Runs cargo in a client package's directory.
    pub(crate) fn cargo(&self, step: &[&str]) -> Result<(), Failure> {
        step::run_cargo(&self.package, step, &self.variables)
    }

    pub(crate) fn run(
        &self,
        program: impl AsRef<OsStr>,
        arguments: &[&str],
        directory: &Path,
    ) -> Result<(), Failure> {
        let mut command = Command::new(program);
        let command = command.args(arguments).current_dir(directory);
        step::run(command.envs(self.variables.iter().map(|(name, value)| (name, value))))
    }
}
