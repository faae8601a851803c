//! `--login`: adds the locks to the user names in the command's environment variables.
//!
//! No message shows a variable's value, which may contain a password.

use std::collections::BTreeMap;
use std::env::{self, VarError};

use lockd_client::protocol::LockName;
use lockd_client::{LockGuard, LoginError, Mode, login};

use crate::cli::exit::Failure;

/// The inherited value of each variable that `--login` names.
pub(super) struct Logins(BTreeMap<String, String>);

impl Logins {
    /// Reads the variables, and checks them as far as possible without the tokens. With `any`, only
    /// one of the `locks` will be acquired.
    pub(super) fn read(
        variables: &[String],
        locks: &[LockName],
        mode: Mode,
        any: bool,
    ) -> Result<Logins, Failure> {
        let together = if any { 1 } else { locks.len().max(1) };
        let mut values = BTreeMap::new();
        for variable in variables {
            let value = value_of(variable)?;
            for locks in locks.chunks(together) {
                login::check(&value, locks, mode).map_err(|error| refused(variable, &error))?;
            }
            values.insert(variable.clone(), value);
        }
        Ok(Logins(values))
    }

    /// Returns each variable with its value for the command.
    pub(super) fn fenced(&self, guard: &LockGuard) -> Result<Vec<(&str, Option<String>)>, Failure> {
        let logins = self.0.iter().map(|(name, value)| match guard.login(value) {
            Ok(login) => Ok((name.as_str(), Some(login))),
            Err(error) => Err(refused(name, &error)),
        });
        logins.collect()
    }
}

fn value_of(variable: &str) -> Result<String, Failure> {
    let is_name = |c: char| c.is_ascii_alphanumeric() || "_.-".contains(c);
    if variable.is_empty() || !variable.chars().all(is_name) {
        return Err(Failure::usage(
            "--login takes the name of an environment variable, not its value: write `--login \
             DATABASE_URL`, without `$`",
        ));
    }
    env::var(variable).map_err(|error| {
        let problem = match error {
            VarError::NotPresent => "is not set",
            VarError::NotUnicode(_) => "is not UTF-8",
        };
        Failure::usage(format!(
            "--login: {variable} {problem}: export it with a connection string or a user name"
        ))
    })
}

fn refused(variable: &str, error: &LoginError) -> Failure {
    Failure::usage(format!("--login {variable}: {error}"))
}
