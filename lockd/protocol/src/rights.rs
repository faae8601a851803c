//! The locks that a client may take or read. Its certificate lists them in URIs next to the
//! client's name ([`roles`](crate::roles)), so the rights are signed by the authority and need no
//! configuration on nodes: `lockd:locks/orders/%25` allows taking the locks `orders/%`, and
//! `lockd:reads/orders/%25` allows reading them.

use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};

use crate::client::Scope;
use crate::pattern::{InvalidPattern, LockPattern};
use crate::types::LockName;

const TAKES: &str = "lockd:locks/";
const READS: &str = "lockd:reads/";

/// The characters that are percent-encoded in a certificate's URIs: those not allowed in a URI,
/// plus `%`.
const ESCAPED: &AsciiSet = &CONTROLS
    .add(b' ')
    .add(b'"')
    .add(b'#')
    .add(b'%')
    .add(b'<')
    .add(b'>')
    .add(b'?')
    .add(b'[')
    .add(b'\\')
    .add(b']')
    .add(b'^')
    .add(b'`')
    .add(b'{')
    .add(b'|')
    .add(b'}');

/// The permissions that a certificate gives a client.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rights {
    /// Locks that the client may take.
    pub take: LockRights,
    /// Locks that the client may list, query and watch.
    pub read: LockRights,
}

impl Rights {
    /// Returns client permissions that cover no lock.
    #[must_use]
    pub fn none() -> Rights {
        Rights {
            take: LockRights::Only(Vec::new()),
            read: LockRights::Only(Vec::new()),
        }
    }

    /// Returns the URIs that a certificate must carry to give these permissions.
    #[must_use]
    pub fn uris(&self) -> Vec<String> {
        [self.take.uris(), self.read.uris_of(READS)].concat()
    }

    /// The rights that a certificate with these URIs gives.
    #[must_use]
    pub fn from_uris<'a>(uris: impl IntoIterator<Item = &'a str> + Clone) -> Rights {
        Rights {
            take: LockRights::from_uris(uris.clone()),
            read: LockRights::of_scheme(READS, uris),
        }
    }
}

/// A set of locks that a client may take or read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum LockRights {
    /// The permission covers every lock, whatever its name.
    #[default]
    All,
    /// The permission covers only locks that match one of these patterns.
    Only(Vec<LockPattern>),
}

impl LockRights {
    /// Parses lock patterns. An empty list allows every lock.
    ///
    /// # Errors
    /// [`InvalidPattern`] for the first invalid pattern.
    pub fn parse(patterns: &[String]) -> Result<LockRights, InvalidPattern> {
        if patterns.is_empty() {
            return Ok(LockRights::All);
        }
        let patterns = patterns.iter().map(|text| LockPattern::parse(text));
        patterns.collect::<Result<_, _>>().map(LockRights::Only)
    }

    /// Returns the certificate URIs that allow taking these locks.
    #[must_use]
    pub fn uris(&self) -> Vec<String> {
        self.uris_of(TAKES)
    }

    fn uris_of(&self, scheme: &str) -> Vec<String> {
        let LockRights::Only(patterns) = self else {
            return Vec::new();
        };
        let uri = |pattern: &LockPattern| {
            let text = pattern.to_string();
            format!("{scheme}{}", utf8_percent_encode(&text, ESCAPED))
        };
        patterns.iter().map(uri).collect()
    }

    /// Returns the locks that a certificate with these URIs may take. A malformed lockd URI grants
    /// nothing, but still removes the default right to all locks.
    #[must_use]
    pub fn from_uris<'a>(uris: impl IntoIterator<Item = &'a str>) -> LockRights {
        LockRights::of_scheme(TAKES, uris)
    }

    fn of_scheme<'a>(scheme: &str, uris: impl IntoIterator<Item = &'a str>) -> LockRights {
        let ours = uris.into_iter().filter_map(|uri| uri.strip_prefix(scheme));
        let mut patterns = Vec::new();
        let mut limited = false;
        for text in ours {
            limited = true;
            let text = percent_decode_str(text).decode_utf8().ok();
            patterns.extend(text.and_then(|text| LockPattern::parse(&text).ok()));
        }
        match limited {
            true => LockRights::Only(patterns),
            false => LockRights::All,
        }
    }

    /// Whether these rights cover `lock`.
    #[must_use]
    pub fn cover(&self, lock: &LockName) -> bool {
        match self {
            LockRights::All => true,
            LockRights::Only(patterns) => patterns.iter().any(|pattern| pattern.covers(lock)),
        }
    }

    /// Whether these rights cover every lock in `scope`.
    #[must_use]
    pub fn cover_all(&self, scope: &Scope) -> bool {
        match (self, scope) {
            (LockRights::All, _) => true,
            (_, Scope::Lock(lock)) => self.cover(lock),
            (LockRights::Only(patterns), Scope::Prefix(wanted)) => {
                let covers = |pattern: &LockPattern| match pattern {
                    LockPattern::Exact(_) => false,
                    LockPattern::Prefix(prefix) => wanted.starts_with(prefix.as_str()),
                };
                patterns.iter().any(covers)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rights_round_trip_through_uris_for_any_name() {
        let texts = ["orders/%", "a b/c?d#e", "ключ/é/%", "100 {x}", "%"].map(str::to_owned);
        let rights = LockRights::parse(&texts).expect("patterns");
        let uris = rights.uris();
        assert_eq!(uris[0], "lockd:locks/orders/%25");
        assert!(uris.iter().all(|uri| uri.is_ascii() && !uri.contains(' ')));
        assert_eq!(
            LockRights::from_uris(uris.iter().map(String::as_str)),
            rights
        );
        assert_eq!(
            LockRights::from_uris(LockRights::All.uris().iter().map(String::as_str)),
            LockRights::All
        );
    }

    #[test]
    fn take_and_read_rights_are_independent() {
        let only = |text: &str| LockRights::parse(&[text.to_owned()]).expect("a pattern");
        for rights in [
            Rights {
                take: only("a/%"),
                read: only("b/%"),
            },
            Rights {
                take: LockRights::All,
                read: only("b"),
            },
            Rights::default(),
        ] {
            let uris = rights.uris();
            let read_again = Rights::from_uris(uris.iter().map(String::as_str));
            assert_eq!(read_again, rights);
        }
    }

    #[test]
    fn a_scope_is_covered_if_all_its_locks_are() {
        let rights = ["orders/%".to_owned(), "stock".to_owned()];
        let rights = LockRights::parse(&rights).expect("patterns");
        let prefix = |text: &str| rights.cover_all(&Scope::Prefix(text.to_owned()));
        assert!(prefix("orders/") && prefix("orders/eu/"));
        assert!(!prefix("") && !prefix("orders") && !prefix("stock"));
        let lock = |name: &str| Scope::Lock(LockName::new(name).expect("a name"));
        assert!(rights.cover_all(&lock("stock")) && !rights.cover_all(&lock("stocks")));
        assert!(LockRights::All.cover_all(&Scope::Prefix(String::new())));
    }

    #[test]
    fn malformed_uri_gives_no_right() {
        let lock = LockName::new("orders/1").expect("a name");
        for uri in ["lockd:locks/", "lockd:locks/a%25b", "lockd:locks/%ff%25"] {
            assert!(!LockRights::from_uris([uri]).cover(&lock), "{uri}");
        }
        assert!(LockRights::from_uris(["https://example.org"]).cover(&lock));
        assert!(LockRights::from_uris(["lockd:locks/", "lockd:locks/orders/%25"]).cover(&lock));
    }
}
