//! `[store]`: the embedded store, and the guard rules for its keys.

use std::path::{Path, PathBuf};

use serde::Deserialize;

use super::kind::{Context, RawSection};
use super::{RawGuard, Upstream, Wrong, wrong};
use crate::rules::KeyRules;

#[derive(Clone, Debug, PartialEq)]
pub struct StoreConfig {
    /// The directory that contains the embedded store's data.
    pub data: PathBuf,
    /// Whether older tokens are shut out as soon as their lock is granted again.
    pub eager: bool,
    /// The guard rules, which say which locks cover which keys.
    pub rules: KeyRules,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Raw {
    data: PathBuf,
    #[serde(default)]
    eager: bool,
}

impl RawSection for Raw {
    fn validate(self: Box<Raw>, context: &Context<'_>) -> Result<Upstream, Wrong> {
        self.check(context.dir, context.guards).map(Upstream::new)
    }
}

impl Raw {
    fn check(self, dir: &Path, guards: &[RawGuard]) -> Result<StoreConfig, Wrong> {
        Ok(StoreConfig {
            data: dir.join(self.data),
            eager: self.eager,
            rules: key_rules(guards)?,
        })
    }
}

fn key_rules(guards: &[RawGuard]) -> Result<KeyRules, Wrong> {
    if guards.is_empty() {
        return Ok(KeyRules::Path);
    }
    let rules = guards
        .iter()
        .map(|guard| match (&guard.key, &guard.table) {
            (Some(key), None) => Ok((key.clone(), guard.lock_pattern()?)),
            _ => wrong(
                "guard",
                "with [store], each rule must have `key` (a prefix) and `lock`",
            ),
        })
        .collect::<Result<_, Wrong>>()?;
    Ok(KeyRules::Prefixes(rules))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Config, ConfigError, Kinds};
    use crate::store::KIND;

    fn parse(text: &str) -> Result<Config, ConfigError> {
        static KINDS: Kinds = &[&KIND];
        Config::parse(Path::new("/etc/gateway/gateway.toml"), text, KINDS)
    }

    #[test]
    fn a_store_without_rules_goes_by_path() {
        let text = "listen = \"127.0.0.1:0\"\n[store]\ndata = \"d\"\n\
                    [cell]\nclient_config = \"c\"\n";
        let store = parse(text)
            .unwrap()
            .upstream
            .get::<StoreConfig>()
            .unwrap()
            .clone();
        assert_eq!(store.rules, KeyRules::Path);
        let with_rule = format!("{text}[[guard]]\nkey = \"o/\"\nlock = \"o/%\"\n");
        let store = parse(&with_rule)
            .unwrap()
            .upstream
            .get::<StoreConfig>()
            .unwrap()
            .clone();
        assert!(matches!(store.rules, KeyRules::Prefixes(_)));
    }
}
