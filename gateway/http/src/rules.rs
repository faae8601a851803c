//! Guard rules for paths: which lock has to cover a write to which path. Matching only.
//!
//! A rule's path covers itself and everything below it. One of its segments may have `{id}` in it,
//! which stands for the same text in path and lock: with `path = "/orders/{id}"` and
//! `lock = "orders/{id}"`, a write to `/orders/7` or `/orders/7/lines` needs the lock `orders/7`.

use std::fmt;

use gateway_core::rules::LockPattern;
use lockd_protocol::types::LockName;

use crate::path::{self, Unclear};

const ID: &str = "{id}";

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PathGuard {
    /// The guard rule's URL path, as written in the configuration.
    text: String,
    segments: Vec<Segment>,
    lock: Lock,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Segment {
    Is(String),
    /// A path segment that contains the `{id}` placeholder between a prefix and a suffix.
    Id {
        before: String,
        after: String,
    },
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Lock {
    Any(LockPattern),
    /// A lock name that contains the `{id}` placeholder between a prefix and a suffix.
    Of {
        before: String,
        after: String,
    },
}

/// A method and a path that may be written without a ticket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Free {
    method: String,
    segments: Vec<String>,
}

/// All path rules of an HTTP server: the guarded paths, and those that need no ticket.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PathRules {
    guards: Vec<PathGuard>,
    free: Vec<Free>,
}

/// The result of matching a write's path against the rules.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum PathMatch<'a> {
    /// A guarded path, with the value of `{id}`.
    Guarded(&'a PathGuard, String),
    /// An ancestor of a guarded path; a write here can affect that path.
    Above(&'a PathGuard),
    /// A path that may be written without a ticket.
    Free,
}

impl PathGuard {
    /// Returns a pattern that matches all of this rule's locks, and possibly others.
    fn locks(&self) -> LockPattern {
        match &self.lock {
            Lock::Any(pattern) => pattern.clone(),
            Lock::Of { before, .. } => LockPattern::Prefix(before.clone()),
        }
    }

    /// Parses a guard rule from its path and its lock.
    ///
    /// # Errors
    /// A message for the operator that says why the rule is invalid.
    pub fn parse(path: &str, lock: &str) -> Result<PathGuard, String> {
        let wrong = |what: &str| Err(format!("{path:?}: {what}"));
        if path.contains('%') {
            return wrong("write the path without percent-encoding");
        }
        let plain = path.replace(ID, "x");
        if plain.contains(['{', '}', '*']) {
            return wrong(
                "a rule covers what is below its path, so it needs no '*'; {id} is the only \
                 placeholder",
            );
        }
        // Refuse a path that no request could contain, because it would never match.
        let encoded: String = plain
            .chars()
            .map(|c| if c.is_ascii() { c } else { 'x' })
            .map(|c| if c == ' ' { 'x' } else { c })
            .collect();
        if let Err(ambiguous) = path::segments(&encoded) {
            return wrong(&ambiguous.to_string());
        }
        let inner = path.trim_matches('/');
        let names = inner.split('/').filter(|name| !name.is_empty());
        let segments = names.map(segment).collect::<Result<Vec<_>, _>>()?;
        let ids = segments
            .iter()
            .filter(|segment| matches!(segment, Segment::Id { .. }))
            .count();
        if segments.is_empty() {
            return wrong("name at least one segment, as in \"/orders\"");
        }
        let lock = match lock.split_once(ID) {
            None => Lock::Any(LockPattern::parse(lock).map_err(|error| error.to_string())?),
            Some((_, after)) if after.contains(ID) || lock.contains('%') => {
                return Err(format!(
                    "{lock:?}: {{id}} may appear only once, and not together with '%'"
                ));
            }
            Some((before, after)) => Lock::Of {
                before: before.to_owned(),
                after: after.to_owned(),
            },
        };
        if ids > 1 || (ids == 1) != matches!(lock, Lock::Of { .. }) {
            return wrong("{id} must appear once in both the path and the lock, or in neither");
        }
        Ok(PathGuard {
            text: path.to_owned(),
            segments,
            lock,
        })
    }

    /// Whether some path may be covered by both rules.
    #[must_use]
    pub fn meets(&self, other: &PathGuard) -> bool {
        let mut both = self.segments.iter().zip(&other.segments);
        both.all(|(a, b)| a.meets(b))
    }

    /// Whether the lock covers this value of `{id}`.
    pub(crate) fn is_covered_by(&self, lock: &LockName, id: &str) -> bool {
        match &self.lock {
            Lock::Any(pattern) => pattern.covers(lock),
            Lock::Of { before, after } => {
                let rest = lock.as_str().strip_prefix(before.as_str());
                rest.and_then(|rest| rest.strip_suffix(after.as_str())) == Some(id)
            }
        }
    }

    /// Describes the required lock, for error messages.
    pub(crate) fn wanted(&self, id: &str) -> String {
        match &self.lock {
            Lock::Any(pattern) => format!("a lock that matches {:?}", pattern.to_string()),
            Lock::Of { before, after } => format!("the lock {:?}", format!("{before}{id}{after}")),
        }
    }

    /// Returns the value of `{id}` in a path (empty if the rule has no `{id}`), or `None` if the
    /// rule does not cover the path.
    fn id(&self, names: &[String]) -> Option<String> {
        if names.len() < self.segments.len() {
            return None;
        }
        let mut id = String::new();
        for (segment, name) in self.segments.iter().zip(names) {
            if let Some(found) = segment.matches(name)? {
                id = found.to_owned();
            }
        }
        Some(id)
    }

    /// Whether a server could interpret this ambiguous path as the rule's path, or as one above or
    /// below it.
    fn may_be_meant(&self, path: &Unclear) -> bool {
        let mut both = self.segments.iter().zip(&path.names);
        both.all(|(segment, name)| segment.matches(name).is_some())
            && self
                .segments
                .get(path.names.len())
                .is_none_or(|next| next.may_begin_with(&path.beginning))
    }

    fn is_below(&self, names: &[String]) -> bool {
        let mut both = self.segments.iter().zip(names);
        names.len() < self.segments.len() && both.all(|(a, name)| a.matches(name).is_some())
    }
}

impl fmt::Display for PathGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} by ", self.text)?;
        match &self.lock {
            Lock::Any(pattern) => write!(f, "{pattern}"),
            Lock::Of { before, after } => write!(f, "{before}{ID}{after}"),
        }
    }
}

fn segment(text: &str) -> Result<Segment, String> {
    match text.split_once(ID) {
        None => Ok(Segment::Is(text.to_owned())),
        Some((_, after)) if after.contains(ID) => {
            Err(format!("{text:?}: {{id}} appears twice; use it only once"))
        }
        Some((before, after)) => Ok(Segment::Id {
            before: before.to_owned(),
            after: after.to_owned(),
        }),
    }
}

impl Segment {
    /// Matches one segment of a request's path. The inner option is the value of `{id}`, if the
    /// rule's segment has one.
    fn matches<'a>(&self, name: &'a str) -> Option<Option<&'a str>> {
        match self {
            Segment::Is(text) => (text == name).then_some(None),
            Segment::Id { before, after } => {
                let id = name
                    .strip_prefix(before.as_str())?
                    .strip_suffix(after.as_str())?;
                (!id.is_empty()).then_some(Some(id))
            }
        }
    }

    /// Whether this segment of a rule may match a path segment that begins with this prefix.
    fn may_begin_with(&self, beginning: &str) -> bool {
        match self {
            Segment::Is(text) => text.starts_with(beginning),
            Segment::Id { before, .. } => {
                before.starts_with(beginning) || beginning.starts_with(before.as_str())
            }
        }
    }

    /// Whether one name may match both segments. Two segments with an id overlap if their prefixes
    /// and their suffixes are compatible.
    fn meets(&self, other: &Segment) -> bool {
        match (self, other) {
            (Segment::Is(a), Segment::Is(b)) => a == b,
            (Segment::Is(name), id @ Segment::Id { .. })
            | (id @ Segment::Id { .. }, Segment::Is(name)) => id.matches(name).is_some(),
            (
                Segment::Id { before, after },
                Segment::Id {
                    before: other_before,
                    after: other_after,
                },
            ) => {
                (before.starts_with(other_before.as_str())
                    || other_before.starts_with(before.as_str()))
                    && (after.ends_with(other_after.as_str())
                        || other_after.ends_with(after.as_str()))
            }
        }
    }
}

impl Free {
    /// Parses `METHOD /path`, a write that needs no ticket.
    ///
    /// # Errors
    /// A message for the operator that says why the configured value is invalid.
    pub fn parse(text: &str) -> Result<Free, String> {
        let example = "write a method and a path, as in \"POST /orders\"";
        let (method, path) = text
            .split_once(' ')
            .ok_or_else(|| format!("{text:?}: {example}"))?;
        if method.is_empty() || !method.bytes().all(|byte| byte.is_ascii_uppercase()) {
            return Err(format!("{text:?}: {example}"));
        }
        Ok(Free {
            method: method.to_owned(),
            segments: path::segments(path).map_err(|error| format!("{text:?}: {error}"))?,
        })
    }
}

impl PathRules {
    /// Builds a set of rules that do not overlap.
    ///
    /// # Errors
    /// A message for the operator if two rules name the same path.
    pub fn new(guards: Vec<PathGuard>, free: Vec<Free>) -> Result<PathRules, String> {
        for (at, one) in guards.iter().enumerate() {
            if let Some(other) = guards.iter().skip(at + 1).find(|other| one.meets(other)) {
                return Err(format!(
                    "the guard rules {:?} and {:?} may name one path, which would then have two \
                     locks; make them disjoint",
                    one.text, other.text
                ));
            }
        }
        let rules = PathRules { guards, free };
        for free in &rules.free {
            if let PathMatch::Guarded(guard, _) = rules.classify("", &free.segments) {
                return Err(format!(
                    "the guard rule {:?} covers a path that is listed under `free`; remove one of \
                     the two",
                    guard.text
                ));
            }
        }
        Ok(rules)
    }

    /// Returns patterns that match every lock that covers a path, and possibly other locks.
    pub(crate) fn locks(&self) -> Vec<LockPattern> {
        self.guards.iter().map(PathGuard::locks).collect()
    }

    /// Returns each rule's path and lock pattern, as written in the configuration.
    pub(crate) fn in_words(&self) -> impl Iterator<Item = (String, String)> {
        let in_words = |guard: &PathGuard| {
            let rule = guard.to_string();
            let lock = rule.get(guard.text.len() + " by ".len()..);
            (guard.text.clone(), lock.unwrap_or_default().to_owned())
        };
        self.guards.iter().map(in_words)
    }

    /// How many guard rules there are.
    #[must_use]
    pub fn count(&self) -> usize {
        self.guards.len()
    }

    /// Returns a rule that applies under some server's reading of this ambiguous path.
    pub(crate) fn possibly_meant(&self, path: &Unclear) -> Option<&PathGuard> {
        self.guards.iter().find(|guard| guard.may_be_meant(path))
    }

    /// Matches a write's method and path against the rules.
    pub(crate) fn classify(&self, method: &str, names: &[String]) -> PathMatch<'_> {
        for guard in &self.guards {
            if let Some(id) = guard.id(names) {
                return PathMatch::Guarded(guard, id);
            }
        }
        let is_free = |free: &Free| free.method == method && free.segments == names;
        if self.free.iter().any(is_free) {
            return PathMatch::Free;
        }
        match self.guards.iter().find(|guard| guard.is_below(names)) {
            Some(guard) => PathMatch::Above(guard),
            None => PathMatch::Free,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rules(guards: &[(&str, &str)], free: &[&str]) -> Result<PathRules, String> {
        let guards = guards
            .iter()
            .map(|(path, lock)| PathGuard::parse(path, lock))
            .collect::<Result<_, _>>()?;
        let free = free
            .iter()
            .map(|text| Free::parse(text))
            .collect::<Result<_, _>>()?;
        PathRules::new(guards, free)
    }

    /// Returns the value of `{id}` in the guard rule that matches this path.
    fn id(rules: &PathRules, path: &str) -> Option<String> {
        match rules.classify("PUT", &path::segments(path).unwrap()) {
            PathMatch::Guarded(_, id) => Some(id),
            _ => None,
        }
    }

    #[test]
    fn a_rule_covers_its_path_and_everything_below() {
        let rules = rules(&[("/files/orders", "orders/%")], &[]).unwrap();
        for path in ["/files/orders", "/files/orders/", "/files/orders/1/2"] {
            assert_eq!(id(&rules, path).as_deref(), Some(""), "{path}");
        }
        assert_eq!(id(&rules, "/files/orders2"), None);
        let PathMatch::Guarded(guard, id) =
            rules.classify("PUT", &["files".into(), "orders".into()])
        else {
            panic!()
        };
        assert!(guard.is_covered_by(&LockName::new("orders/9").unwrap(), &id));
        assert!(!guard.is_covered_by(&LockName::new("stock/9").unwrap(), &id));
    }

    #[test]
    fn an_id_is_the_same_in_path_and_lock() {
        let rules = rules(&[("/o/order-{id}.json", "orders/{id}")], &[]).unwrap();
        assert_eq!(id(&rules, "/o/order-7.json").as_deref(), Some("7"));
        assert_eq!(id(&rules, "/o/order-a%20b.json/x").as_deref(), Some("a b"));
        assert_eq!(id(&rules, "/o/order-.json"), None);
        let guard = PathGuard::parse("/orders/{id}", "orders/{id}/state").unwrap();
        assert!(guard.is_covered_by(&LockName::new("orders/7/state").unwrap(), "7"));
        assert!(!guard.is_covered_by(&LockName::new("orders/7").unwrap(), "7"));
        assert_eq!(guard.wanted("7"), "the lock \"orders/7/state\"");
        assert_eq!(guard.to_string(), "/orders/{id} by orders/{id}/state");
    }

    #[test]
    fn ancestors_of_a_rule_are_not_free_by_default() {
        let rules = rules(
            &[("/files/orders/{id}", "orders/{id}")],
            &["POST /files/orders"],
        )
        .unwrap();
        let is_free = |method: &str, path: &str| {
            let names = path::segments(path).unwrap();
            matches!(rules.classify(method, &names), PathMatch::Free)
        };
        for path in ["/", "/files", "/files/orders"] {
            assert!(!is_free("DELETE", path), "{path}");
        }
        assert!(is_free("POST", "/files/orders") && is_free("DELETE", "/files/stock"));
        assert!(!is_free("POST", "/files/orders/1"));
    }

    #[test]
    fn encoded_slash_is_free_only_if_no_reading_matches() {
        let rules = rules(
            &[("/orders/o{id}", "o/{id}"), ("/shop/stock", "stock")],
            &[],
        );
        let rules = rules.unwrap();
        let meant = |path: &str| match path::read(path).unwrap() {
            path::Reading::Unclear(unclear) => rules.possibly_meant(&unclear).is_some(),
            path::Reading::Clear(names) => panic!("{names:?}"),
        };
        for path in [
            "/orders%2fo1",
            "/order%2573/o1",
            "/%256frders/o1",
            "/orders/o1%2f2",
            "/orders/%256f1",
            "/shop%2fstock",
            "/shop/stock/50%25",
            "/shop%2fother",
        ] {
            assert!(meant(path), "{path}");
        }
        for path in [
            "/@acme%2fwidget",
            "/ordersx%2f1",
            "/orders/x%2fo1",
            "/shop/50%25",
        ] {
            assert!(!meant(path), "{path}");
        }
    }

    #[test]
    fn invalid_or_overlapping_rules_are_refused() {
        for (path, lock) in [
            ("orders", "a"),
            ("/", "a"),
            ("/a//b", "a"),
            ("/a/../b", "a"),
            ("/a/*", "a"),
            ("/a/{name}", "a"),
            ("/a%20b", "a"),
            ("/a/{id}", "a/%"),
            ("/a/{id}", "a/{id}/%"),
            ("/a/{id}/{id}", "a/{id}"),
            ("/a", "a/{id}"),
            ("/a", "a%b"),
        ] {
            assert!(PathGuard::parse(path, lock).is_err(), "{path} {lock}");
        }
        for (a, b) in [
            ("/a", "/a/b"),
            ("/a", "/a"),
            ("/a/{id}", "/a/b/c"),
            ("/{id}/b", "/a/{id}"),
            ("/a/x{id}", "/a/{id}y"),
        ] {
            let lock = |path: &str| if path.contains(ID) { "l/{id}" } else { "l" };
            assert!(
                rules(&[(a, lock(a)), (b, lock(b))], &[]).is_err(),
                "{a} {b}"
            );
        }
        assert!(rules(&[("/a/x{id}", "l/{id}"), ("/a/y{id}", "m/{id}")], &[]).is_ok());
        for free in ["/a", "post /a", "POST a", "POST /a/b"] {
            assert!(rules(&[("/a/b", "l")], &[free]).is_err(), "{free}");
        }
    }
}
