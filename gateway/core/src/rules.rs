//! Guard rules: which lock must cover a write to which resource. Parsing and matching only; the
//! fence decides the fate of an uncovered write.
//!
//! A rule names one lock, or all locks with a common prefix ([`lockd_protocol::pattern`]).
//!
//! For a table, `{column}` in a lock's name makes each row need a lock of its own, named by that
//! column's value: see [`RowLock`].

use std::fmt;

use lockd_protocol::pattern::shortened;
use lockd_protocol::types::LockName;

pub use lockd_protocol::pattern::{InvalidPattern, LockPattern};

/// The locks of a table's rows: `orders/{id}` is `orders/7` for the row whose `id` is 7.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RowLock {
    text: String,
    migration_lock: Option<LockName>,
}

/// A piece of the template for a row's lock name: literal text or a column.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Piece<'a> {
    Text(&'a str),
    /// A placeholder in a lock's name that stands for the row's value in this column.
    Column(&'a str),
}

impl RowLock {
    fn parse(text: &str) -> Result<RowLock, String> {
        let wrong = |what: &str| Err(format!("{:?}: {what}", shortened(text)));
        let lock = RowLock {
            text: text.to_owned(),
            migration_lock: None,
        };
        let mut plain = String::new();
        for piece in lock.pieces() {
            match piece {
                Piece::Text(text) if text.contains(['{', '}']) => {
                    return wrong("a brace is unmatched: write a column as in \"orders/{id}\"");
                }
                Piece::Text(text) => plain.push_str(text),
                Piece::Column(name) if name.is_empty() || name.contains(['{', '\0']) => {
                    return wrong("write the column's name between { and }, without quotes");
                }
                Piece::Column(_) => plain.push('x'),
            }
        }
        if plain.contains('%') {
            return wrong("a lock's name cannot have both '%' and a {column}: use one of them");
        }
        match LockName::new(&plain) {
            Ok(_) => Ok(lock),
            Err(error) => wrong(&error.to_string()),
        }
    }

    /// Returns the lock's template as written in the configuration.
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// Returns the migration lock, whose holder may write every row. It and the rows' own locks do
    /// not fence each other.
    #[must_use]
    pub fn migration_lock(&self) -> Option<&LockName> {
        self.migration_lock.as_ref()
    }

    /// Returns this lock name template with its columns renamed, or `None` if a column has no
    /// counterpart.
    pub fn named_by<'a>(&self, counterpart: impl Fn(&str) -> Option<&'a str>) -> Option<RowLock> {
        let mut text = String::new();
        for piece in self.pieces() {
            match piece {
                Piece::Text(part) => text.push_str(part),
                Piece::Column(name) => text.extend(["{", counterpart(name)?, "}"]),
            }
        }
        Some(RowLock {
            text,
            migration_lock: self.migration_lock.clone(),
        })
    }

    /// Splits the lock name template into literal text and column placeholders, in order.
    pub fn pieces(&self) -> impl Iterator<Item = Piece<'_>> {
        self.text.split_inclusive('}').flat_map(|part| {
            let column = part.strip_suffix('}').and_then(|part| part.split_once('{'));
            let (text, column) = match column {
                Some((text, column)) => (text, Some(Piece::Column(column))),
                None => (part, None),
            };
            let text = (!text.is_empty()).then_some(Piece::Text(text));
            text.into_iter().chain(column)
        })
    }
}

impl fmt::Display for RowLock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// Which locks cover writes to a table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TableLock {
    /// Any matching lock covers the whole table.
    Any(LockPattern),
    /// Each row has its own lock.
    OfRow(RowLock),
}

impl TableLock {
    /// Parses a lock pattern, or a lock name with `{column}` in it.
    ///
    /// # Errors
    /// A message for the operator that says why the configured value is invalid.
    pub fn parse(text: &str) -> Result<TableLock, String> {
        if text.contains(['{', '}']) {
            return RowLock::parse(text).map(TableLock::OfRow);
        }
        let pattern = LockPattern::parse(text).map_err(|error| error.to_string())?;
        Ok(TableLock::Any(pattern))
    }

    /// Adds a lock that covers all rows to a rule that gives each row its own lock.
    ///
    /// # Errors
    /// A message for the operator that says why the configured value is invalid.
    pub fn with_migration_lock(self, name: &str) -> Result<TableLock, String> {
        let TableLock::OfRow(mut lock) = self else {
            return Err(format!(
                "applies only to rules with a lock for each row; a lock that matches {:?} covers \
                 the whole table already, so remove this key",
                self.to_string()
            ));
        };
        if name.contains(['{', '}', '%']) {
            return Err(format!(
                "{:?}: name one lock, without % or columns",
                shortened(name)
            ));
        }
        lock.migration_lock = Some(LockName::new(name).map_err(|error| error.to_string())?);
        Ok(TableLock::OfRow(lock))
    }

    /// Returns the lock that covers all rows, if the rule has a lock for each row and names one.
    #[must_use]
    pub fn migration_lock(&self) -> Option<&LockName> {
        match self {
            TableLock::Any(_) => None,
            TableLock::OfRow(lock) => lock.migration_lock(),
        }
    }

    /// Returns a pattern that matches all locks of the guard rule, except the optional lock that
    /// covers all rows for migrations.
    #[must_use]
    pub fn pattern(&self) -> LockPattern {
        match self {
            TableLock::Any(pattern) => pattern.clone(),
            TableLock::OfRow(lock) => LockPattern::Prefix(match lock.pieces().next() {
                Some(Piece::Text(text)) => text.to_owned(),
                _ => String::new(),
            }),
        }
    }
}

impl fmt::Display for TableLock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            TableLock::Any(pattern) => pattern.fmt(f),
            TableLock::OfRow(lock) => lock.fmt(f),
        }
    }
}

/// A guard rule that says which locks cover writes to a table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TableRule {
    /// Schema of the table, as the catalog spells it. Each `*` stands for any characters.
    pub schema: String,
    /// Name of the table, as the catalog spells it.
    pub table: String,
    /// The locks that cover writes to the table.
    pub lock: TableLock,
}

impl TableRule {
    /// Parses `schema.table`. The default schema is `public`; names are case-sensitive and
    /// unquoted.
    ///
    /// # Errors
    /// A message for the operator that says why the configured value is invalid.
    pub fn parse(table: &str, lock: TableLock) -> Result<TableRule, String> {
        let (schema, name) = table.split_once('.').unwrap_or(("public", table));
        let usable = |part: &str| {
            (1..=63).contains(&part.len()) && !part.contains(['.', '"', '\0', '\'', '\\'])
        };
        if !usable(schema) || !usable(name) {
            return Err(format!(
                "table {:?}: write it as schema.table, as the catalog spells it and without quotes",
                shortened(table)
            ));
        }
        Ok(TableRule {
            schema: schema.to_owned(),
            table: name.to_owned(),
            lock,
        })
    }

    /// Whether the guard rule's schema contains `*`, and so may match several schemas.
    #[must_use]
    pub fn has_schema_pattern(&self) -> bool {
        self.schema.contains('*')
    }

    /// Whether the rule names this table. The caller excludes the server's own schemas.
    #[must_use]
    pub fn matches(&self, schema: &str, table: &str) -> bool {
        self.table == table && matches_pattern(&self.schema, schema)
    }

    /// Returns a copy of this guard rule with its schema pattern replaced by `schema`.
    #[must_use]
    pub fn in_schema(&self, schema: &str) -> TableRule {
        TableRule {
            schema: schema.to_owned(),
            ..self.clone()
        }
    }
}

/// Returns the rule of a table: the one that names its schema, or else the first pattern that
/// matches.
#[must_use]
pub fn rule_for<'a>(rules: &'a [TableRule], schema: &str, table: &str) -> Option<&'a TableRule> {
    let matching = rules.iter().filter(|rule| rule.matches(schema, table));
    matching.min_by_key(|rule| rule.has_schema_pattern())
}

/// Whether a name matches a pattern in which `*` stands for any text.
pub fn matches_pattern(pattern: &str, name: &str) -> bool {
    let Some((first, others)) = pattern.split_once('*') else {
        return pattern == name;
    };
    let (middle, last) = others.rsplit_once('*').unwrap_or(("", others));
    let rest = name.strip_prefix(first);
    let rest = rest.and_then(|rest| rest.strip_suffix(last));
    rest.and_then(|rest| {
        let mut parts = middle.split('*');
        parts.try_fold(rest, |rest, part| Some(rest.split_once(part)?.1))
    })
    .is_some()
}

impl fmt::Display for TableRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.schema, self.table)
    }
}

/// A guard rule of any kind of server.
pub struct Guard {
    /// A description of the guarded resource, for messages.
    pub resource: String,
    /// The locks that cover the resource, as written in the configuration.
    pub locks: String,
    /// A pattern that matches all of the rule's locks.
    pub pattern: LockPattern,
}

impl Guard {
    /// Converts a table's rule into generic guard rules: one for its ordinary locks, then one for
    /// the lock that covers all rows, if it has one.
    pub fn of_table(rule: &TableRule) -> impl Iterator<Item = Guard> + use<> {
        let migration = rule.lock.migration_lock().map(|lock| Guard {
            resource: rule.to_string(),
            locks: lock.as_str().to_owned(),
            pattern: LockPattern::Exact(lock.clone()),
        });
        std::iter::once(Guard::from(rule)).chain(migration)
    }
}

impl From<&TableRule> for Guard {
    fn from(rule: &TableRule) -> Guard {
        Guard {
            resource: rule.to_string(),
            locks: rule.lock.to_string(),
            pattern: rule.lock.pattern(),
        }
    }
}

/// Which locks cover which keys of the embedded store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyRules {
    /// A key is covered by the lock of its own name, and by every lock whose name is the
    /// beginning of it up to a `/`: `orders/42/state` by `orders/42/state`, `orders/42`, `orders`.
    Path,
    /// A key is covered by the locks of the first rule whose prefix it begins with. A key that
    /// matches no rule cannot be written.
    Prefixes(Vec<(String, LockPattern)>),
}

impl KeyRules {
    /// Whether a lock covers writes to a key.
    #[must_use]
    pub fn covers(&self, key: &str, lock: &LockName) -> bool {
        match self {
            KeyRules::Path => {
                let rest = key.strip_prefix(lock.as_str());
                rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
            }
            KeyRules::Prefixes(_) => self.pattern(key).is_some_and(|rule| rule.covers(lock)),
        }
    }

    /// Returns patterns that match every lock that covers a key, and possibly other locks.
    #[must_use]
    pub fn locks(&self) -> Vec<LockPattern> {
        match self {
            KeyRules::Path => vec![LockPattern::Prefix(String::new())],
            KeyRules::Prefixes(rules) => rules.iter().map(|(_, lock)| lock.clone()).collect(),
        }
    }

    /// Returns each rule's key prefix and lock pattern, as text.
    pub(crate) fn in_words(&self) -> Vec<(String, String)> {
        match self {
            KeyRules::Path => Vec::new(),
            KeyRules::Prefixes(rules) => {
                let rules = rules.iter();
                rules
                    .map(|(prefix, lock)| (prefix.clone(), lock.to_string()))
                    .collect()
            }
        }
    }

    /// Describes the lock that a write to this key needs, for error messages.
    #[must_use]
    pub fn wanted(&self, key: &str) -> String {
        match (self, self.pattern(key)) {
            (_, Some(pattern)) => format!("a lock that matches {:?}", pattern.to_string()),
            (KeyRules::Path, None) => format!("the lock {key:?} or one above it"),
            (KeyRules::Prefixes(_), None) => {
                "a lock that covers it (no guard rule names this key, so no lock does)".to_owned()
            }
        }
    }

    fn pattern(&self, key: &str) -> Option<&LockPattern> {
        match self {
            KeyRules::Path => None,
            KeyRules::Prefixes(rules) => rules
                .iter()
                .find(|(prefix, _)| key.starts_with(prefix))
                .map(|(_, lock)| lock),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lock(name: &str) -> LockName {
        LockName::new(name).unwrap()
    }

    #[test]
    fn a_table_without_a_schema_is_in_public() {
        let any = || TableLock::parse("%").unwrap();
        assert_eq!(
            TableRule::parse("orders", any()).unwrap().to_string(),
            "public.orders"
        );
        assert_eq!(TableRule::parse("s.T", any()).unwrap().to_string(), "s.T");
        for text in ["", ".", "a.b.c", "a.", "\"a\"", "a'b"] {
            assert!(TableRule::parse(text, any()).is_err(), "{text:?}");
        }
    }

    #[test]
    fn a_lock_with_columns_in_its_name_is_one_for_each_row() {
        let pieces = |text: &str| match TableLock::parse(text).unwrap() {
            TableLock::OfRow(lock) => format!("{:?}", lock.pieces().collect::<Vec<_>>()),
            TableLock::Any(pattern) => panic!("{pattern}"),
        };
        assert_eq!(pieces("orders/{id}"), r#"[Text("orders/"), Column("id")]"#);
        assert_eq!(
            pieces("{Or der}/it's/{b}."),
            r#"[Column("Or der"), Text("/it's/"), Column("b"), Text(".")]"#
        );
        let covering = |text: &str| TableLock::parse(text).unwrap().pattern().to_string();
        assert_eq!(covering("orders/{id}/x"), "orders/%");
        assert_eq!(covering("{id}"), "%");
        assert_eq!(covering("orders/%"), "orders/%");
        for text in [
            "a/{}", "a/{id", "a/id}", "{{a}}", "a/{id}/%", "a\n{id}", "a/{b}}",
        ] {
            assert!(TableLock::parse(text).is_err(), "{text:?}");
        }
    }

    #[test]
    fn a_migration_lock_is_one_name_beside_a_row_rule() {
        let with = |rule: &str, name: &str| TableLock::parse(rule)?.with_migration_lock(name);
        let rule = TableRule::parse("orders", with("orders/{id}", "migrate").unwrap()).unwrap();
        assert_eq!(rule.lock.migration_lock(), Some(&lock("migrate")));
        let watched: Vec<_> = Guard::of_table(&rule).map(|guard| guard.locks).collect();
        assert_eq!(watched, ["orders/{id}", "migrate"]);
        assert!(with("orders/%", "migrate").is_err());
        for name in ["", "migrate/%", "migrate/{id}"] {
            assert!(with("orders/{id}", name).is_err(), "{name:?}");
        }
    }

    #[test]
    fn a_star_in_a_schema_stands_for_any_characters() {
        for (pattern, name, expected) in [
            ("tenant_*", "tenant_7", true),
            ("tenant_*", "tenant_", true),
            ("tenant_*", "tenants7", false),
            ("*", "public", true),
            ("a*a", "a", false),
            ("a*b*c", "a-c-b-c", true),
            ("a*b*c", "a-c-c", false),
            ("public", "public2", false),
        ] {
            assert_eq!(matches_pattern(pattern, name), expected, "{pattern} {name}");
        }
    }

    #[test]
    fn a_named_schema_wins_over_the_first_pattern() {
        let rule = |table| TableRule::parse(table, TableLock::parse("%").unwrap()).unwrap();
        let rules = ["t*.orders", "*.orders", "t1.orders"].map(rule);
        let found = |schema, table| rule_for(&rules, schema, table).map(ToString::to_string);
        assert_eq!(found("t1", "orders").unwrap(), "t1.orders");
        assert_eq!(found("t2", "orders").unwrap(), "t*.orders");
        assert_eq!(found("u", "orders").unwrap(), "*.orders");
        assert_eq!(found("t1", "stock"), None);
    }

    #[test]
    fn path_rules_cover_a_key_by_itself_or_an_ancestor() {
        let rules = KeyRules::Path;
        assert!(rules.covers("orders/42", &lock("orders/42")));
        assert!(rules.covers("orders/42", &lock("orders")));
        assert!(!rules.covers("orders/42", &lock("orders/4")));
        assert!(!rules.covers("orders", &lock("orders/42")));
    }

    #[test]
    fn by_prefix_the_first_rule_decides_and_the_rest_is_closed() {
        let rules = KeyRules::Prefixes(vec![
            ("orders/eu/".into(), LockPattern::parse("eu").unwrap()),
            ("orders/".into(), LockPattern::parse("orders/%").unwrap()),
        ]);
        assert!(rules.covers("orders/eu/1", &lock("eu")));
        assert!(!rules.covers("orders/eu/1", &lock("orders/1")));
        assert!(rules.covers("orders/1", &lock("orders/1")));
        assert!(!rules.covers("stock/1", &lock("stock/1")));
    }
}
