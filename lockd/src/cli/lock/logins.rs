//! `--login`: adds the locks to the user names in the command's environment variables.
//!
//! No message shows a variable's value, which may contain a password.

use std::collections::BTreeMap;
use std::env::{self, VarError};
use std::ffi::OsString;

use lockd_client::protocol::LockName;
use lockd_client::{LockGuard, LoginError, Mode, login};

use crate::cli::exit::Failure;

/// The flags with which database programs take a user name.
const USER_FLAGS: [&str; 5] = ["-u", "-U", "-user", "--user", "--username"];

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

    /// Refuses a command whose arguments have a variable's inherited value. The caller's shell has
    /// then expanded the variable too early, and the command would log in without the locks.
    pub(super) fn check_unexpanded(&self, command: &[OsString]) -> Result<(), Failure> {
        let arguments = Vec::from_iter(command.iter().map(|it| it.to_string_lossy()));
        let line = arguments.join(" ");
        match self.0.iter().find(|(_, value)| passes_on(&line, value)) {
            None => Ok(()),
            Some((variable, _)) => Err(Failure::usage(format!(
                "--login {variable}: the command's arguments have this variable's value without \
                 the locks, so it would not be fenced: let the command read the variable, as in \
                 sh -c 'PROGRAM \"${variable}\"'"
            ))),
        }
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
    let is_password = |word| matches!(word, "PASSWORD" | "PGPASSWORD" | "PASS" | "PWD");
    if variable.rsplit('_').next().is_some_and(is_password) {
        return Err(Failure::usage(format!(
            "--login: {variable} is a password: name the variable that has the user or the URL"
        )));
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

/// Returns whether a command line contains `value`: a connection string anywhere, or a bare user
/// name where a user is expected. Words are split inside arguments too, for the script of `sh -c`.
fn passes_on(line: &str, value: &str) -> bool {
    if value.contains(['/', '=']) {
        return line.contains(value);
    }
    let unquoted = line.replace(['\'', '"'], "");
    let words = unquoted.split(|c: char| c.is_whitespace() || ";?&".contains(c));
    let words = Vec::from_iter(words.filter(|word| !word.is_empty()));
    let is_behind_flag = |pair: &[&str]| USER_FLAGS.contains(&pair[0]) && pair[1] == value;
    words.windows(2).any(is_behind_flag) || words.iter().any(|word| names_user(word, value))
}

/// Recognises `-uUSER`, `--user=USER`, `user=USER`, and the credentials of a URL or DSN.
fn names_user(word: &str, user: &str) -> bool {
    let is_setting = word.strip_suffix(user).is_some_and(|front| {
        let key = front.strip_suffix('=').unwrap_or_default();
        let is_flag = USER_FLAGS.contains(&front) || USER_FLAGS.contains(&key);
        is_flag || key.ends_with("user") || key.ends_with("username")
    });
    let credentials = match word.split_once("://") {
        Some((_, rest)) => Some(rest),
        None => word.contains("@tcp(").then_some(word),
    };
    let after = credentials.and_then(|text| text.strip_prefix(user));
    is_setting || after.is_some_and(|text| text.starts_with(['@', ':']) && text.contains('@'))
}

fn refused(variable: &str, error: &LoginError) -> Failure {
    Failure::usage(format!("--login {variable}: {error}"))
}
