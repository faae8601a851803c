//! Guard rules for Redis keys: which lock covers which keys, and the ACL patterns that express
//! this. No I/O.
//!
//! A key pattern is literal text, with at most one `{id}` in it and at most one `*` at its end.
//! Nothing else is special, so that whether two rules can meet is decided by their beginnings
//! alone. `{id}` stands for the same text in the rule's keys and in its lock: with
//! `keys = "order:{id}"` and `lock = "orders/{id}"` the lock `orders/7` covers `order:7` only.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use gateway_core::rules::{Guard, LockPattern};
use lockd_protocol::types::LockName;

pub(crate) mod glob;

/// The Redis key that contains the marks and the admitted holders. It is a single key, so that no
/// part can be lost without the rest.
pub(crate) const FENCE_KEY: &str = "lockd:fence";

/// The placeholder for the part that a rule's keys and lock have in common.
const ID: &str = "{id}";

/// A pattern of key names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyPattern {
    prefix: String,
    /// The text after the `{id}` placeholder, if the key pattern has one.
    after_id: Option<String>,
    /// Whether the Redis key pattern ends with `*`.
    open: bool,
}

/// The locks that a rule accepts.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Locks {
    /// Any matching lock covers all keys of the rule.
    Any(LockPattern),
    /// Each lock covers its own keys. The value of `{id}` is the part of the lock's name between
    /// prefix and suffix.
    Each { prefix: String, suffix: String },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyGuard {
    keys: Vec<KeyPattern>,
    locks: Locks,
}

impl KeyPattern {
    /// Parses a pattern of Redis keys.
    ///
    /// # Errors
    /// A message for the operator that says why the pattern is invalid.
    pub fn parse(text: &str) -> Result<KeyPattern, String> {
        let wrong = |what: &str| Err(format!("{text:?}: {what}"));
        let (body, open) = match text.strip_suffix('*') {
            Some(body) => (body, true),
            None => (text, false),
        };
        if body.contains('*') {
            return wrong("'*' may appear only at the end, as in \"orders:*\"");
        }
        let (prefix, after_id) = match body.split_once(ID) {
            Some((prefix, rest)) => (prefix, Some(rest)),
            None => (body, None),
        };
        if after_id.is_some_and(|rest| rest.contains(ID)) {
            return wrong("{id} may appear only once");
        }
        if after_id == Some("") && open {
            return wrong("put a separator between {id} and '*', as in \"order:{id}:*\"");
        }
        if text.is_empty() || !body.chars().all(is_usable) {
            return wrong("spaces, control characters, quotes and backslashes cannot be used");
        }
        Ok(KeyPattern {
            prefix: prefix.to_owned(),
            after_id: after_id.map(str::to_owned),
            open,
        })
    }

    /// Whether some key may match both patterns.
    #[must_use]
    pub fn meets(&self, other: &KeyPattern) -> bool {
        match (self.is_one_key(), other.is_one_key()) {
            (true, true) => self.prefix == other.prefix,
            (true, false) => self.prefix.starts_with(&other.prefix),
            (false, true) => other.prefix.starts_with(&self.prefix),
            (false, false) => {
                self.prefix.starts_with(&other.prefix) || other.prefix.starts_with(&self.prefix)
            }
        }
    }

    /// Whether this pattern's keys are a strict subset of `wider`'s.
    #[must_use]
    pub fn is_part_of(&self, wider: &KeyPattern) -> bool {
        let is_longer = self.prefix.len() > wider.prefix.len() || self.is_one_key();
        wider.open
            && wider.after_id.is_none()
            && self.prefix.starts_with(&wider.prefix)
            && is_longer
    }

    /// Returns ACL globs for the keys that match this pattern but none of the patterns in `parts`.
    /// Globs cannot express exceptions, so there is one for each position where a key can diverge
    /// from an excluded prefix.
    ///
    /// # Errors
    /// A message, if an excluded prefix has a character that a glob cannot exclude.
    pub(crate) fn globs_without(&self, parts: &[&KeyPattern]) -> Result<Vec<String>, String> {
        if parts.is_empty() {
            return Ok(vec![self.glob("")]);
        }
        // For each prefix of an excluded key pattern, the characters that can follow that prefix.
        let mut ways: BTreeMap<&str, BTreeSet<char>> = BTreeMap::new();
        for part in parts {
            let own = part.prefix.char_indices();
            for (at, next) in own.skip_while(|(at, _)| *at < self.prefix.len()) {
                if !next.is_ascii() {
                    return Err(format!(
                        "{part} contains the non-ASCII character {next:?}, so it cannot be \
                         excluded from {self}"
                    ));
                }
                let beginning = part.prefix.get(..at).unwrap_or_default();
                ways.entry(beginning).or_default().insert(next);
            }
        }
        let single = parts.iter().filter(|part| part.is_one_key());
        let single: BTreeSet<&str> = single.map(|part| part.prefix.as_str()).collect();
        let mut globs = Vec::new();
        for (beginning, next) in &ways {
            let class: String = next.iter().map(|&c| in_class(c)).collect();
            globs.push(format!("{}[^{class}]*", escaped(beginning)));
            if !beginning.is_empty() && !single.contains(beginning) {
                globs.push(escaped(beginning));
            }
        }
        let ends = single.iter().filter(|key| !ways.contains_key(*key));
        globs.extend(ends.map(|key| format!("{}?*", escaped(key))));
        let prefixes: BTreeSet<&str> = parts.iter().map(|part| part.prefix.as_str()).collect();
        for prefix in prefixes {
            let near = |part: &&&KeyPattern| {
                part.prefix.starts_with(prefix) || prefix.starts_with(&part.prefix)
            };
            let ends = parts.iter().filter(near).map(|part| part.end_of(prefix));
            let ends: Option<BTreeSet<&str>> = ends.collect();
            if let Some(ends) = ends {
                globs.extend(globs_with_other_ends(prefix, &ends));
            }
        }
        Ok(globs)
    }

    /// Returns the fixed suffix after the id, if it alone tells this pattern's keys from other keys
    /// with the same prefix.
    fn end_of(&self, prefix: &str) -> Option<&str> {
        let end = self.after_id.as_deref().filter(|end| !end.is_empty())?;
        // A prefix of letters only could yield a glob that matches one of the words that
        // `without_words` must exclude.
        let is_word = prefix.chars().all(|c| c.is_ascii_alphabetic());
        (self.prefix == prefix && !self.open && end.is_ascii() && !is_word).then_some(end)
    }

    /// Whether the key pattern contains the `{id}` placeholder.
    #[must_use]
    pub fn has_id(&self) -> bool {
        self.after_id.is_some()
    }

    /// Returns the key pattern as an ACL glob, with `{id}` replaced by this value.
    #[must_use]
    pub(crate) fn glob(&self, id: &str) -> String {
        let mut glob = escaped(&self.prefix);
        if let Some(after) = &self.after_id {
            glob += &escaped(id);
            glob += &escaped(after);
        }
        if self.open {
            glob.push('*');
        }
        glob
    }

    /// Returns a key that matches the pattern.
    #[must_use]
    pub(crate) fn example(&self) -> String {
        let mut key = self.prefix.clone();
        if let Some(after) = &self.after_id {
            key += "1";
            key += after;
        }
        if self.open {
            key += "1";
        }
        key
    }

    fn is_one_key(&self) -> bool {
        self.after_id.is_none() && !self.open
    }

    /// Returns the character that follows `{id}` in the key pattern, and that an id therefore
    /// cannot contain.
    fn ends_id(&self) -> Option<char> {
        self.after_id
            .as_ref()
            .and_then(|after| after.chars().next())
    }
}

impl fmt::Display for KeyPattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.prefix)?;
        if let Some(after) = &self.after_id {
            write!(f, "{ID}{after}")?;
        }
        f.write_str(if self.open { "*" } else { "" })
    }
}

impl KeyGuard {
    /// Parses a guard rule from its key patterns and its lock.
    ///
    /// # Errors
    /// A message for the operator that says why the rule is invalid.
    pub fn parse(keys: &[String], lock: &str) -> Result<KeyGuard, String> {
        let keys = keys
            .iter()
            .map(|text| KeyPattern::parse(text))
            .collect::<Result<Vec<_>, _>>()?;
        let each = lock.split_once(ID);
        if keys.is_empty() || keys.iter().any(|key| key.has_id() != each.is_some()) {
            return Err(
                "{id} must appear in the lock and in each of the keys, or in none of them".into(),
            );
        }
        let Some((prefix, suffix)) = each else {
            let locks = LockPattern::parse(lock).map_err(|error| error.to_string())?;
            return Ok(KeyGuard {
                keys,
                locks: Locks::Any(locks),
            });
        };
        if suffix.contains(ID) || lock.contains('%') {
            return Err(format!(
                "{lock:?}: {{id}} may appear only once, and not together with '%'"
            ));
        }
        // If one pattern's prefix extends another's, a key could match both with different values
        // of `{id}`.
        for (at, one) in keys.iter().enumerate() {
            for other in keys.iter().skip(at + 1) {
                if one.prefix != other.prefix && one.meets(other) {
                    return Err(format!(
                        "{one} and {other} may name one key with different values of {{id}}, and \
                         so with two locks; make them disjoint"
                    ));
                }
            }
        }
        Ok(KeyGuard {
            keys,
            locks: Locks::Each {
                prefix: prefix.to_owned(),
                suffix: suffix.to_owned(),
            },
        })
    }

    /// Returns the patterns of the keys that this rule guards.
    #[must_use]
    pub fn keys(&self) -> &[KeyPattern] {
        &self.keys
    }

    /// Returns the ACL globs of the keys that a lock covers under this rule, which may be none.
    #[must_use]
    pub(crate) fn covered(&self, lock: &LockName) -> Vec<String> {
        let id = match &self.locks {
            Locks::Any(pattern) if pattern.covers(lock) => "",
            Locks::Any(_) => return Vec::new(),
            Locks::Each { prefix, suffix } => match self.id(lock, prefix, suffix) {
                Some(id) => id,
                None => return Vec::new(),
            },
        };
        self.keys.iter().map(|key| key.glob(id)).collect()
    }

    /// Returns the character that keeps a lock of this rule from covering any key, if it has one.
    #[must_use]
    pub(crate) fn unusable_in(&self, lock: &LockName) -> Option<char> {
        let Locks::Each { prefix, suffix } = &self.locks else {
            return None;
        };
        let id = lock.as_str().strip_prefix(prefix)?.strip_suffix(suffix)?;
        let ends = |c: char| self.keys.iter().any(|key| key.ends_id() == Some(c));
        id.chars().find(|c| !is_usable(*c) || ends(*c))
    }

    fn id<'a>(&self, lock: &'a LockName, prefix: &str, suffix: &str) -> Option<&'a str> {
        let id = lock.as_str().strip_prefix(prefix)?.strip_suffix(suffix)?;
        (!id.is_empty() && self.unusable_in(lock).is_none()).then_some(id)
    }
}

impl fmt::Display for KeyGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, key) in self.keys.iter().enumerate() {
            write!(f, "{}{key}", if at == 0 { "" } else { ", " })?;
        }
        match &self.locks {
            Locks::Any(lock) => write!(f, " by {lock}"),
            Locks::Each { prefix, suffix } => write!(f, " by {prefix}{ID}{suffix}"),
        }
    }
}

impl From<&KeyGuard> for Guard {
    fn from(rule: &KeyGuard) -> Guard {
        let in_words = rule.to_string();
        // Splitting at " by " is unambiguous, because no key pattern contains a space.
        let (keys, locks) = in_words.split_once(" by ").unwrap_or((&in_words, ""));
        Guard {
            resource: keys.to_owned(),
            locks: locks.to_owned(),
            pattern: match &rule.locks {
                Locks::Any(pattern) => pattern.clone(),
                Locks::Each { prefix, .. } => LockPattern::Prefix(prefix.clone()),
            },
        }
    }
}

/// Whether an access rule can contain this character. The server interprets spaces and quotes.
fn is_usable(c: char) -> bool {
    !c.is_whitespace() && !c.is_control() && !matches!(c, '"' | '\'' | '\\')
}

/// Escapes a character for a glob's character class.
fn in_class(c: char) -> String {
    if c.is_ascii_alphanumeric() {
        c.to_string()
    } else {
        format!("\\{c}")
    }
}

/// Escapes the characters that are special in Redis globs.
fn escaped(literal: &str) -> String {
    let mut text = String::with_capacity(literal.len());
    for c in literal.chars() {
        if matches!(c, '*' | '?' | '[' | ']' | '^') {
            text.push('\\');
        }
        text.push(c);
    }
    text
}

/// Returns globs for the keys with this prefix and none of these suffixes: one for each position
/// where a key, read backwards, can diverge from a suffix.
fn globs_with_other_ends(prefix: &str, ends: &BTreeSet<&str>) -> Vec<String> {
    let mut ways: BTreeMap<&str, BTreeSet<char>> = BTreeMap::new();
    for end in ends {
        for (at, before) in end.char_indices() {
            let behind = end.get(at + 1..).unwrap_or_default();
            ways.entry(behind).or_default().insert(before);
        }
    }
    // A key that ends with a guarded suffix must never be writable without a ticket.
    ways.retain(|behind, _| !ends.iter().any(|end| behind.ends_with(end)));
    let mut globs = Vec::new();
    for (behind, before) in ways {
        let class: String = before.into_iter().map(in_class).collect();
        let (prefix, behind) = (escaped(prefix), escaped(behind));
        globs.push(format!("{prefix}*[^{class}]{behind}"));
        globs.push(prefix + &behind);
    }
    globs
}

/// Returns globs that match the same keys as `glob`, except `words` in any letter case. `words`
/// must be lowercase.
pub(crate) fn without_words(glob: &str, words: &[&str]) -> Vec<String> {
    let end = glob.find(|c: char| !c.is_ascii_alphabetic());
    let (head, tail) = glob.split_at(end.unwrap_or(glob.len()));
    let begun = words.iter().filter_map(|word| {
        let (start, rest) = word.split_at_checked(head.len())?;
        start.eq_ignore_ascii_case(head).then_some(rest)
    });
    without_ends(head, tail, &begun.collect::<Vec<_>>())
}

/// Returns globs for `head` followed by `tail`, except for the keys in which one of the strings in
/// `ends` follows `head`.
fn without_ends(head: &str, tail: &str, ends: &[&str]) -> Vec<String> {
    let whole = format!("{head}{tail}");
    let is_open = tail.starts_with(['*', '?', '[']);
    if ends.is_empty() || !tail.is_empty() && !is_open {
        return vec![whole];
    }
    let is_word = ends.contains(&"");
    let mut globs = Vec::new();
    if matches!(tail, "" | "*") && !is_word {
        globs.push(head.to_owned());
    }
    if tail.is_empty() {
        return globs;
    }
    // The characters that `globs_without` has already excluded at this position.
    let closed = tail.strip_prefix("[^").and_then(|c| c.strip_suffix("]*"));
    let closed = closed.unwrap_or_default();
    let next: BTreeSet<char> = ends.iter().filter_map(|end| end.chars().next()).collect();
    let both = |c: char| [c, c.to_ascii_uppercase()];
    let class: String = next.iter().copied().flat_map(both).collect();
    globs.push(match format!("{closed}{class}").as_str() {
        "" => format!("{head}?*"),
        class => format!("{head}[^{class}]*"),
    });
    for c in next {
        let open: String = both(c).iter().filter(|&&c| !closed.contains(c)).collect();
        if !open.is_empty() {
            let ends: Vec<_> = ends.iter().filter_map(|end| end.strip_prefix(c)).collect();
            globs.extend(without_ends(&format!("{head}[{open}]"), "*", &ends));
        }
    }
    globs
}

#[cfg(test)]
mod tests;
