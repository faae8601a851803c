//! A gateway's configuration as a table, so that a change cannot silently miss its place.

use std::fmt;
use std::path::{Path, PathBuf};

use toml::{Table, Value};

use super::Database;

/// The contents of `gateway.toml`. Each change takes TOML, and panics if that is invalid.
#[derive(Clone, Debug, Default)]
pub struct GatewayConfig(Table);

impl GatewayConfig {
    /// Describes a gateway on a free port, in front of the database at this URL, for the cell of
    /// `client.toml`.
    ///
    /// # Panics
    /// If the URL is not a database's.
    #[must_use]
    pub fn new(url: &str) -> GatewayConfig {
        let section = Database::of(url).expect("a database's URL").scheme();
        let config = GatewayConfig::parse("listen = '127.0.0.1:0'");
        let config = config.set(&format!("{section}.url"), url);
        config.with_cell(Path::new("client.toml"))
    }

    /// Reads a whole configuration.
    ///
    /// # Panics
    /// If the text is not TOML.
    #[must_use]
    pub fn parse(text: &str) -> GatewayConfig {
        GatewayConfig(text.parse().expect(text))
    }

    /// Adds settings. A key replaces its earlier value, but `[[guard]]` adds a rule.
    #[must_use]
    pub fn with(mut self, settings: &str) -> GatewayConfig {
        merge(&mut self.0, GatewayConfig::parse(settings).0);
        self
    }

    /// Adds settings to the database's section.
    ///
    /// # Panics
    /// If there is no such section.
    #[must_use]
    pub fn with_server(self, settings: &str) -> GatewayConfig {
        let section = self.0.keys().find_map(|key| Database::of(key));
        let section = section.expect("a database's section").scheme();
        self.with(&format!("[{section}]\n{settings}"))
    }

    /// Replaces the database's URL.
    #[must_use]
    pub fn with_url(self, url: &str) -> GatewayConfig {
        self.with_server(&format!("url = {}", Value::from(url)))
    }

    /// Names the client configuration of the cell.
    #[must_use]
    pub fn with_cell(self, file: &Path) -> GatewayConfig {
        self.set("cell.client_config", file.display().to_string())
    }

    /// Adds a guard rule for a table.
    #[must_use]
    pub fn with_guard(self, table: &str, lock: &str) -> GatewayConfig {
        let (table, lock) = (Value::from(table), Value::from(lock));
        self.with(&format!("[[guard]]\ntable = {table}\nlock = {lock}"))
    }

    /// Sets a dotted key, such as `postgres.user`, to a value that needs no quoting by the caller.
    #[must_use]
    pub fn set(self, key: &str, value: impl Into<Value>) -> GatewayConfig {
        self.with(&format!("{key} = {}", value.into()))
    }

    /// Removes a dotted key, a section, or with `guard` all rules.
    ///
    /// # Panics
    /// If the key is missing.
    #[must_use]
    pub fn without(mut self, key: &str) -> GatewayConfig {
        let removed = match key.split_once('.') {
            Some((section, key)) => self.0[section].as_table_mut().and_then(|it| it.remove(key)),
            None => self.0.remove(key),
        };
        assert!(removed.is_some(), "the configuration has no `{key}`");
        self
    }

    /// Writes `gateway.toml` in a directory, and returns its path.
    ///
    /// # Panics
    /// If the file cannot be written.
    pub fn write(&self, directory: impl AsRef<Path>) -> PathBuf {
        let file = directory.as_ref().join("gateway.toml");
        std::fs::write(&file, self.to_string()).expect("a writable directory");
        file
    }
}

impl fmt::Display for GatewayConfig {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(out)
    }
}

fn merge(table: &mut Table, changes: Table) {
    for (key, change) in changes {
        match (table.get_mut(&key), change) {
            (Some(Value::Table(old)), Value::Table(new)) => merge(old, new),
            (Some(Value::Array(old)), Value::Array(new)) if new.iter().any(Value::is_table) => {
                old.extend(new);
            }
            (_, new) => drop(table.insert(key, new)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_replaced_and_rules_are_added() {
        let config = GatewayConfig::new("mysql://a/shop").with_guard("orders", "it's");
        let config = config.with_server("fenced_users = ['a']").without("listen");
        let config = config.with_server("fenced_users = ['b']").without("cell");
        let config = config.with_url("mysql://b/shop").with_guard("stock", "s");
        let expected = r#"
            guard = [{ table = "orders", lock = "it's" }, { table = "stock", lock = "s" }]
            mysql = { url = "mysql://b/shop", fenced_users = ["b"] }"#;
        let written = GatewayConfig::parse(&config.to_string());
        assert_eq!(written.0, GatewayConfig::parse(expected).0);
    }

    #[test]
    #[should_panic(expected = "has no `mysql.mode`")]
    fn a_missing_key_cannot_be_removed() {
        let _ = GatewayConfig::new("mysql://a/shop").without("mysql.mode");
    }
}
