//! Lock patterns: a lock name, or a prefix of lock names followed by one `%`.
//!
//! `orders/%` covers `orders/1` and `orders/eu/7`, but not `orders`. `%` alone covers every lock.
//! No other character is special; a `%` anywhere but at the end is refused.

use std::fmt;

use crate::limits::LOCK_NAME_BYTES_MAX;
use crate::types::{InvalidName, LockName};

/// A pattern that matches one lock, or all locks with a prefix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LockPattern {
    /// The pattern matches exactly this lock.
    Exact(LockName),
    /// The pattern matches every lock whose name starts with this prefix.
    Prefix(String),
}

/// The error for an invalid lock pattern.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidPattern {
    /// The lock pattern has a `%` wildcard that is not its last character.
    #[error("{0:?}: '%' may appear only at the end, as in \"orders/%\"")]
    Percent(String),
    /// The pattern, without any final `%`, is not a valid beginning of a lock name.
    #[error("{pattern:?}: {reason}")]
    Name {
        /// The text that was rejected as a lock pattern.
        pattern: String,
        /// The reason why the lock name or prefix in the pattern is invalid.
        reason: InvalidName,
    },
}

impl LockPattern {
    /// Parses a lock pattern: a lock name, or a prefix followed by `%`.
    ///
    /// # Errors
    /// [`InvalidPattern`] if `text` is not a valid pattern.
    pub fn parse(text: &str) -> Result<LockPattern, InvalidPattern> {
        let name_error = |reason| InvalidPattern::Name {
            pattern: shortened(text),
            reason,
        };
        let prefix = match text.strip_suffix('%') {
            Some(prefix) if !prefix.contains('%') => prefix,
            None if !text.contains('%') => {
                return LockName::new(text)
                    .map(LockPattern::Exact)
                    .map_err(name_error);
            }
            _ => return Err(InvalidPattern::Percent(shortened(text))),
        };
        if !prefix.is_empty() {
            LockName::new(prefix).map_err(name_error)?;
        }
        Ok(LockPattern::Prefix(prefix.to_owned()))
    }

    /// Whether the pattern matches `lock`.
    #[must_use]
    pub fn covers(&self, lock: &LockName) -> bool {
        match self {
            LockPattern::Exact(name) => name == lock,
            LockPattern::Prefix(prefix) => lock.as_str().starts_with(prefix.as_str()),
        }
    }
}

impl fmt::Display for LockPattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            LockPattern::Exact(name) => fmt::Display::fmt(name, f),
            LockPattern::Prefix(prefix) => write!(f, "{prefix}%"),
        }
    }
}

/// Truncates `text` to the length of a lock name, for error messages.
#[must_use]
pub fn shortened(text: &str) -> String {
    text.chars().take(LOCK_NAME_BYTES_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lock(name: &str) -> LockName {
        LockName::new(name).expect("a name")
    }

    #[test]
    fn only_a_trailing_percent_is_special() {
        let orders = LockPattern::parse("orders/%").expect("a pattern");
        assert!(orders.covers(&lock("orders/1")) && orders.covers(&lock("orders/eu/7")));
        assert!(!orders.covers(&lock("orders")) && !orders.covers(&lock("order_/1")));
        let exact = LockPattern::parse("a_b").expect("a pattern");
        assert!(exact.covers(&lock("a_b")) && !exact.covers(&lock("axb")));
        assert!(
            LockPattern::parse("%")
                .expect("a pattern")
                .covers(&lock("anything"))
        );
        assert_eq!(orders.to_string(), "orders/%");
    }

    #[test]
    fn invalid_patterns_are_refused() {
        for text in ["", "a%b", "%%", "a%%", "a\nb", "%a"] {
            assert!(LockPattern::parse(text).is_err(), "{text:?}");
        }
    }
}
