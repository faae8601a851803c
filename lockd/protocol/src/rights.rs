//! Which locks a client may take, and which it may look at. Its certificate says so, in URIs beside
//! the client's name ([`roles`](crate::roles)), so the rights are signed by the authority and need
//! no configuration on nodes: `lockd:locks/orders/%25` lets it take the locks `orders/%`,
//! `lockd:reads/orders/%25` lets it look at them.

use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};

use crate::client::Scope;
use crate::pattern::{InvalidPattern, LockPattern};
use crate::types::LockName;

const TAKES: &str = "lockd:locks/";
const READS: &str = "lockd:reads/";

/// What cannot stand in a URI, and `%`.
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

/// What a certificate lets a client do.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rights {
    /// Which locks it may take.
    pub take: LockRights,
    /// Which locks it may look at: list them, ask for their holders, watch them.
    pub read: LockRights,
}

impl Rights {
    /// Rights that cover no lock.
    #[must_use]
    pub fn none() -> Rights {
        Rights {
            take: LockRights::Only(Vec::new()),
            read: LockRights::Only(Vec::new()),
        }
    }

    /// URIs for a certificate that gives these rights.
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

/// Locks that a client may take, or look at.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum LockRights {
    /// Every lock, whatever its name.
    #[default]
    All,
    /// Those that one of these covers.
    Only(Vec<LockPattern>),
}

impl LockRights {
    /// Only what these patterns cover; every lock if there are none.
    ///
    /// # Errors
    /// [`InvalidPattern`] of the first that is none.
    pub fn parse(patterns: &[String]) -> Result<LockRights, InvalidPattern> {
        if patterns.is_empty() {
            return Ok(LockRights::All);
        }
        let patterns = patterns.iter().map(|text| LockPattern::parse(text));
        patterns.collect::<Result<_, _>>().map(LockRights::Only)
    }

    /// URIs for a certificate that lets its client take these.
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

    /// What a certificate with these URIs lets its client take. One of ours that makes no sense
    /// gives no right, but takes away the right to all others.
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

    /// Whether this lock is one of them.
    #[must_use]
    pub fn cover(&self, lock: &LockName) -> bool {
        match self {
            LockRights::All => true,
            LockRights::Only(patterns) => patterns.iter().any(|pattern| pattern.covers(lock)),
        }
    }

    /// Whether all locks that are in the scope are among them.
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
    fn rights_survive_their_uris_whatever_the_names_of_locks_are() {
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
    fn to_take_and_to_look_are_different_rights() {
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
    fn a_uri_that_makes_no_sense_gives_no_right() {
        let lock = LockName::new("orders/1").expect("a name");
        for uri in ["lockd:locks/", "lockd:locks/a%25b", "lockd:locks/%ff%25"] {
            assert!(!LockRights::from_uris([uri]).cover(&lock), "{uri}");
        }
        assert!(LockRights::from_uris(["https://example.org"]).cover(&lock));
        assert!(LockRights::from_uris(["lockd:locks/", "lockd:locks/orders/%25"]).cover(&lock));
    }
}
