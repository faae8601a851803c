//! `--login`: adds the locks to the user names in the command's environment variables.
//!
//! No message shows a variable's value, which may contain a password.

use std::collections::BTreeMap;
use std::env::{self, VarError};
use std::ffi::OsString;

use lockd_client::protocol::LockName;
use lockd_client::protocol::login::{PREFIX, USER_BYTES_MAX};
use lockd_client::{LockGuard, LoginError, Mode, login};
use lockd_runtime::logging::say;

use super::password_file;
use crate::cli::exit::{self, Failure};
use crate::limits::LOGIN_TOKEN_DIGITS;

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
                login::check(&value, locks, mode)
                    .map_err(|error| refused(variable, &value, &error))?;
            }
            // Keyword strings may be padded with spaces, but a URL's last part would contain them.
            if let Some(found) = stray_characters(&value)
                && (value.ends_with('\r') || value.contains("://"))
            {
                say(format_args!("warning: {}", advice(variable, &found)));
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

    /// Warns if `--login VARIABLE` stands only among the command's arguments. In front of a further
    /// `--`, the flag belongs to a nested `lockd`.
    pub(super) fn warn_of_misplaced_flag(&self, command: &[OsString]) {
        let innermost = command.rsplit(|word| word == "--").next();
        let words = innermost.unwrap_or_default().iter();
        let mut words = words.filter_map(|word| word.to_str());
        while let Some(word) = words.next() {
            let variable = match word {
                "--login" => words.next(),
                _ => word.strip_prefix("--login="),
            };
            if let Some(variable) = variable
                && !self.0.contains_key(variable)
                && value_of(variable).is_ok()
            {
                say(format_args!(
                    "warning: `--login {variable}` is an argument of the command, so lockd ignores \
                     it: to fence the command, put the flag before `--`"
                ));
            }
        }
    }

    /// Returns each variable with its value for the command.
    pub(super) fn fenced(&self, guard: &LockGuard) -> Result<Vec<(&str, Option<String>)>, Failure> {
        let logins = self.0.iter().map(|(name, value)| match guard.login(value) {
            Ok(login) => {
                warn_without_room(name, &login);
                Ok((name.as_str(), Some(login)))
            }
            Err(error) => Err(refused(name, value, &error)),
        });
        logins.collect()
    }

    /// Reports that the command under the locks `held` has succeeded without logging in.
    pub(super) fn unused(&self, held: &str) -> Failure {
        let variables = Vec::from_iter(self.0.keys().map(String::as_str)).join(" or ");
        let message = format!(
            "{held}: the command has done its work, but unfenced: it did not use its login from \
             {variables}. It may load a .env file or cached settings, read another variable, have \
             got the value from a shell that expanded it too early, or have failed to log in. If \
             it does not always connect, add --login-optional"
        );
        Failure::new(exit::UNFENCED, message)
    }

    /// Names the remedy, if the prefix hides the user's line in libpq's password file.
    pub(super) fn explain_password_file(&self, guard: &LockGuard) {
        let mut logins = self.0.values().filter_map(|it| guard.login(it).ok());
        if let Some((path, line)) = logins.find_map(|it| password_file::missed_line(&it)) {
            say(format_args!(
                "if the command could not log in: line {line} of the password file {} does not \
                 match, because --login puts the lock in front of the user name. Add a line with \
                 the gateway's host and port, and with * as the user",
                path.display()
            ));
        }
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

/// Warns if a login fits only while its tokens are short, including those of outer commands.
fn warn_without_room(variable: &str, login: &str) {
    let mut parts = login.split(PREFIX);
    let mut padded = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let missing = match part.bytes().take_while(u8::is_ascii_digit).count() {
            0 => 0,
            digits => LOGIN_TOKEN_DIGITS.saturating_sub(digits),
        };
        padded.extend([PREFIX, &"0".repeat(missing), part]);
    }
    if login::with_locks(&padded, &[]) == Err(LoginError::TooLong) {
        say(format_args!(
            "warning: --login {variable}: after the loss of a cell, tokens have \
             {LOGIN_TOKEN_DIGITS} digits, and this user name would exceed {USER_BYTES_MAX} bytes: \
             use fewer locks or shorter names"
        ));
    }
}

fn refused(variable: &str, value: &str, error: &LoginError) -> Failure {
    Failure::usage(match stray_characters(value) {
        Some(found) if *error == LoginError::Unreadable => advice(variable, &found),
        _ => format!("--login {variable}: {error}"),
    })
}

fn advice(variable: &str, found: &str) -> String {
    format!(
        "--login {variable}: the value {found}: remove that where the variable is set, as in an \
         environment file"
    )
}

/// Describes the characters that an environment file may have left around a value.
fn stray_characters(value: &str) -> Option<String> {
    let name = |c: char| match c {
        '"' | '\'' => Some("a quote"),
        ' ' => Some("a space"),
        '\t' => Some("a tab"),
        '\r' => Some("a carriage return"),
        '\n' => Some("a line feed"),
        '\u{feff}' => Some("a byte order mark"),
        _ => None,
    };
    // A last quote may belong to the value, as in `password='secret'`.
    let is_closing = |c: &char| "\"'".contains(*c) && value.matches(*c).count().is_multiple_of(2);
    let last = value.chars().next_back().filter(|c| !is_closing(c));
    match (value.chars().next().and_then(name), last.and_then(name)) {
        (Some(first), Some(last)) => Some(format!("begins with {first} and ends with {last}")),
        (Some(first), None) => Some(format!("begins with {first}")),
        (None, Some(last)) => Some(format!("ends with {last}")),
        (None, None) => None,
    }
}
