//! Fenced logins: puts locks in front of the user name in a connection string.
//!
//! The gateway removes the prefix, and fences all work of that connection. Most programs call
//! [`LockGuard::login`](crate::LockGuard::login) and need nothing from this module.

mod users;

use lockd_protocol::login::{USER_BYTES_MAX, prefix};
use lockd_protocol::{LockName, Mode, Token};

use crate::error::ErrorKind;
use crate::lease::HeldLock;

/// Returns `value` with `locks` in front of each user name in it, as
/// [`LockGuard::login`](crate::LockGuard::login) does for the locks of a guard.
///
/// # Errors
/// [`LoginError`].
pub fn with_locks(value: &str, locks: &[HeldLock]) -> Result<String, LoginError> {
    if let Some(shared) = locks.iter().find(|lock| lock.mode == Mode::Shared) {
        return Err(LoginError::Shared(shared.name.clone()));
    }
    let users = users::find(value).ok_or(LoginError::Unreadable)?;
    if users.is_empty() || users.iter().any(|user| user.value.is_empty()) {
        return Err(LoginError::NoUser);
    }
    let prefixes: String = locks.iter().map(prefix_of).collect::<Result<_, _>>()?;
    let mut login = String::new();
    let mut copied = 0;
    for user in users {
        if prefixes.len() + user.value.len() > USER_BYTES_MAX {
            return Err(LoginError::TooLong);
        }
        login.push_str(&value[copied..user.range.start]);
        login.push_str(&prefixes);
        copied = user.range.start;
    }
    Ok(login + &value[copied..])
}

/// Checks `value` before these locks are acquired. A login can still turn out too long, because
/// the check has to assume the shortest token and permit number.
///
/// # Errors
/// [`LoginError`].
pub fn check(value: &str, names: &[LockName], mode: Mode) -> Result<(), LoginError> {
    let shortest = |name: &LockName| HeldLock {
        name: name.clone(),
        mode,
        token: Token(1),
        slot: 0,
        ticket: None,
    };
    with_locks(value, &Vec::from_iter(names.iter().map(shortest))).map(drop)
}

fn prefix_of(lock: &HeldLock) -> Result<String, LoginError> {
    let name = match lock.mode {
        Mode::Permit { .. } => lock.name.of_permit(lock.slot),
        _ => Ok(lock.name.clone()),
    };
    Ok(prefix(&name.map_err(|_| LoginError::TooLong)?, lock.token))
}

/// Why locks cannot be added to a connection string. The error contains no part of that string,
/// which may have a password.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LoginError {
    /// One of the locks is shared.
    #[error("the shared lock {0:?} cannot fence a login: acquire it exclusively, or as a permit")]
    Shared(LockName),
    /// The string has none of the supported forms, or drivers might disagree about its user.
    #[error(
        "cannot find the user in this value with certainty: give a URL such as \
         postgres://USER:PASSWORD@HOST/DB with special characters percent-encoded, a string such \
         as `host=HOST user=USER` or `Host=HOST;Username=USER`, a DSN of Go's MySQL driver, or \
         only the user name"
    )]
    Unreadable,
    /// The string names no user, or an empty one.
    #[error(
        "the connection string names no user, or an empty one: add the database user, as in \
         postgres://USER@HOST/DB, or use the setting from which the driver takes it"
    )]
    NoUser,
    /// The user name with its locks is so long that some drivers would truncate it.
    #[error(
        "the user name with its locks has more than {USER_BYTES_MAX} bytes, which some drivers \
         truncate: use fewer locks or shorter names"
    )]
    TooLong,
}

impl LoginError {
    /// Returns [`ErrorKind::Definite`]: the same string and locks always fail.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        ErrorKind::Definite
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VECTORS: &str = include_str!("../contract/logins.txt");

    fn held(text: &str) -> HeldLock {
        let parts = Vec::from_iter(text.split(':'));
        let (mode, slot) = match parts.get(2) {
            None => (Mode::Exclusive, 0),
            Some(&"shared") => (Mode::Shared, 0),
            Some(slot) => (Mode::Permit { of: 9 }, slot.parse().unwrap()),
        };
        HeldLock {
            name: LockName::new(parts[1]).unwrap(),
            mode,
            token: Token(parts[0].parse().unwrap()),
            slot,
            ticket: None,
        }
    }

    fn result_line(value: &str, locks: &[HeldLock]) -> String {
        match with_locks(value, locks) {
            Ok(login) => format!("login {login}"),
            Err(LoginError::Shared(_)) => "error shared".into(),
            Err(LoginError::Unreadable) => "error unreadable".into(),
            Err(LoginError::NoUser) => "error no-user".into(),
            Err(LoginError::TooLong) => "error too-long".into(),
        }
    }

    #[test]
    fn the_shared_vectors_hold() {
        let is_content = |line: &&str| !line.is_empty() && !line.starts_with('#');
        let mut lines = VECTORS.lines().filter(is_content);
        let (mut locks, mut checked) = (Vec::new(), 0);
        while let Some(line) = lines.next() {
            match line.split_once(' ').unwrap_or((line, "")) {
                ("locks", text) => locks = text.split(' ').map(held).collect(),
                ("value", value) => {
                    assert_eq!(Some(&*result_line(value, &locks)), lines.next(), "{value}");
                    checked += 1;
                }
                _ => panic!("unexpected line: {line}"),
            }
        }
        assert!(checked > 70, "{checked}");
    }

    /// Inserts each special character at each position of each vector, and cuts the vector there.
    #[test]
    fn a_damaged_value_is_refused_or_changed_only_by_prefixes() {
        let locks = [held("99:x")];
        for value in VECTORS.lines().filter_map(|l| l.strip_prefix("value ")) {
            for (at, _) in value.char_indices() {
                let (front, back) = value.split_at(at);
                for c in "ü@:/?&=%'\";\\ ".chars() {
                    for damaged in [format!("{front}{c}{back}"), format!("{front}{c}")] {
                        if let Ok(login) = with_locks(&damaged, &locks) {
                            assert_ne!(login, damaged);
                            assert_eq!(login.replace("lk~99~x~", ""), damaged);
                        }
                    }
                }
            }
        }
    }
}
