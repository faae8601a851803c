//! Fenced logins: a database user name that names the locks of its connection.
//!
//! ```text
//! lk~17~nightly~app                   the user `app`, under token 17 of the lock `nightly`
//! lk~18~orders.2F42~lk~17~nightly~app the same, and under token 18 of `orders/42`
//! ```
//!
//! A byte of the lock's name outside `[A-Za-z0-9_-]` is written as `.` and two capital hexadecimal
//! digits, so that no URL or shell needs quoting. A permit is named by [`LockName::of_permit`]. The
//! user comes last, so a driver that truncates the name fails to log in, and never drops a lock.
//!
//! A prefix is not signed and is no secret. It proves nothing until the cell confirms the grant.

use std::fmt::Write as _;

use crate::limits::TOKEN_END;
use crate::types::{LockName, Token};

/// The start of each lock's part of a user name.
pub const PREFIX: &str = "lk~";

/// The longest user name, with its prefixes, that every supported driver sends whole. MySQL's own
/// client truncates longer ones.
pub const USER_BYTES_MAX: usize = 96;

/// A grant that a user name claims.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Claim {
    /// The name of the lock, or of a semaphore's permit.
    pub lock: LockName,
    /// The grant's token.
    pub token: Token,
}

/// A user name begins like a fenced login, but is none.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the user name is not of the form {PREFIX}TOKEN~LOCK~USER: pass it on unaltered, and check \
     that the driver does not truncate it"
)]
pub struct InvalidLogin;

/// Returns the text that goes in front of a user name for this grant.
#[must_use]
pub fn prefix(lock: &LockName, token: Token) -> String {
    let mut text = format!("{PREFIX}{}~", token.0);
    for byte in lock.as_str().bytes() {
        if is_plain(byte) {
            text.push(char::from(byte));
        } else {
            let _ = write!(text, ".{byte:02X}");
        }
    }
    text.push('~');
    text
}

/// Splits a user name into the grants that it claims and the database's own user. An ordinary name
/// has no claims.
///
/// # Errors
/// [`InvalidLogin`] if `lk~` and a digit are not followed by the rest of a prefix and a user.
pub fn split(name: &[u8]) -> Result<(Vec<Claim>, &[u8]), InvalidLogin> {
    let mut claims = Vec::new();
    let mut user = name;
    while let Some(rest @ [b'0'..=b'9', ..]) = user.strip_prefix(PREFIX.as_bytes()) {
        let mut parts = rest.splitn(3, |&byte| byte == b'~');
        let (Some(token), Some(lock), Some(after @ [_, ..])) =
            (parts.next(), parts.next(), parts.next())
        else {
            return Err(InvalidLogin);
        };
        claims.push(claim(token, lock).ok_or(InvalidLogin)?);
        user = after;
    }
    Ok((claims, user))
}

fn claim(token: &[u8], lock: &[u8]) -> Option<Claim> {
    let token: u64 = str::from_utf8(token).ok()?.parse().ok()?;
    let token = (1..TOKEN_END).contains(&token).then_some(Token(token))?;
    let mut name = Vec::with_capacity(lock.len());
    let mut bytes = lock.iter().copied();
    while let Some(byte) = bytes.next() {
        name.push(match byte {
            b'.' => digit(bytes.next()?)? << 4 | digit(bytes.next()?)?,
            _ if is_plain(byte) => byte,
            _ => return None,
        });
    }
    let lock = LockName::new(str::from_utf8(&name).ok()?).ok()?;
    Some(Claim { lock, token })
}

fn is_plain(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'-')
}

fn digit(byte: u8) -> Option<u8> {
    match byte {
        b'0'..=b'9' => Some(byte - b'0'),
        b'A'..=b'F' => Some(byte - b'A' + 10),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn claim(lock: &str, token: u64) -> Claim {
        let (lock, token) = (LockName::new(lock).unwrap(), Token(token));
        Claim { lock, token }
    }

    fn login(claims: &[Claim], user: &str) -> String {
        let prefixes = claims.iter().map(|claim| prefix(&claim.lock, claim.token));
        prefixes.collect::<String>() + user
    }

    #[test]
    fn the_form_of_a_login_is_stable() {
        let claims = [claim("orders/4.2~ü#3", 18), claim("nightly", 17)];
        let name = login(&claims, "a~b");
        assert_eq!(name, "lk~18~orders.2F4.2E2.7E.C3.BC.233~lk~17~nightly~a~b");
        assert_eq!(split(name.as_bytes()), Ok((claims.into(), &b"a~b"[..])));
    }

    #[test]
    fn an_ordinary_name_has_no_claims() {
        for name in ["", "app", "lk", "lk~", "lk~admin", "LK~1~a~app"] {
            assert_eq!(split(name.as_bytes()), Ok((vec![], name.as_bytes())));
        }
    }

    #[test]
    fn a_truncated_name_never_yields_its_user() {
        let name = login(&[claim("a/b", 18), claim("nightly", 17)], "app");
        for end in 0..name.len() {
            let split = split(&name.as_bytes()[..end]);
            assert!(!matches!(split, Ok((_, b"app"))), "{end}");
        }
    }

    #[test]
    fn a_malformed_prefix_is_an_error() {
        for name in [
            "lk~1",
            "lk~1~a",
            "lk~1~a~",
            "lk~1~~app",
            "lk~0~a~app",
            "lk~1x~a~app",
            "lk~18446744073709551615~a~app",
            "lk~1~a/b~app",
            "lk~1~a.2~app",
            "lk~1~a.2f~app",
            "lk~1~.FF~app",
            "lk~1~a~lk~2",
        ] {
            assert_eq!(split(name.as_bytes()), Err(InvalidLogin), "{name}");
        }
    }
}
