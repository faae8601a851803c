//! Properties of a server that the fence's access rules depend on: the commands of its modules,
//! and the databases to which Valkey limits each application. The data fence needs its commands.

use std::collections::BTreeMap;
use std::sync::OnceLock;

use gateway_core::net::upstream::CallError;
use lockd_protocol::types::LockName;

use super::acl;
use super::data::table::Table;
use crate::config::{RedisConfig, RedisUser};
use crate::wire::commands::{self, Command, Unusual};
use crate::wire::link::Link;
use crate::wire::resp::Value;

#[derive(Clone, Debug, Default)]
pub(crate) struct Profile {
    pub(crate) unusual: Unusual,
    /// The commands that the server knows and the gateway does not. Only a fence that uses watch
    /// keys needs them.
    pub(crate) commands: Table,
    /// Whether a restart may lose the writes of a transaction. The data fence then gives each write
    /// a transaction of its own, which the server stores as a plain command.
    pub(crate) loses_transactions: bool,
    /// For each limited application, its databases as `ACL GETUSER` prints them: `db=1,3`, or an
    /// empty string for none.
    databases: BTreeMap<String, String>,
    /// The ACL rules that each application has while it presents no ticket, computed on first use.
    readers: OnceLock<BTreeMap<String, Vec<String>>>,
}

/// The value of `databases` in a reply to `ACL GETUSER` that allows all databases. Each new user
/// and selector starts with this value.
const ALL_DATABASES: &str = "alldbs";

impl Profile {
    pub(crate) fn of_data_fence(commands: Table, loses_transactions: bool) -> Profile {
        Profile {
            commands,
            loses_transactions,
            ..Profile::default()
        }
    }

    /// Reads the server properties that the fence's access rules depend on. Also returns the
    /// server's list of commands, from which they were derived.
    pub(crate) async fn read(
        link: &mut Link,
        config: &RedisConfig,
    ) -> Result<(Profile, Vec<Command>), CallError> {
        let commands = commands::parse(&link.ask(&["COMMAND"]).await?);
        if commands.is_empty() {
            let text = "the server does not answer COMMAND with a list of commands, which the \
                        fence needs; allow COMMAND, or on hosted Redis set fence = \"data\" in \
                        [redis]";
            return Err(CallError::Failed(text.into()));
        }
        let mut databases = BTreeMap::new();
        for app in &config.users {
            let user = link.ask(&["ACL", "GETUSER", &app.name]).await?;
            databases.extend(database_limit(&user).map(|limit| (app.name.clone(), limit)));
        }
        let profile = Profile {
            unusual: Unusual::of(&commands),
            databases,
            ..Profile::default()
        };
        Ok((profile, commands))
    }

    /// Whether both profiles lead to the same ACL rules.
    pub(crate) fn has_same_rights(&self, other: &Profile) -> bool {
        self.unusual == other.unusual && self.databases == other.databases
    }

    /// Returns the ACL rules that a configured application has without a ticket. The rules are
    /// cached, so `config` must be the same in every call.
    pub(crate) fn reader(&self, config: &RedisConfig, app: &str) -> Option<&[String]> {
        let of = |user: &RedisUser| (user.name.clone(), self.rights(config, user, []));
        let all = || config.users.iter().map(of).collect();
        self.readers.get_or_init(all).get(app).map(Vec::as_slice)
    }

    /// Returns the ACL rules of an application's connection that holds these locks.
    #[must_use]
    pub(crate) fn rights<'a>(
        &self,
        config: &RedisConfig,
        user: &RedisUser,
        locks: impl IntoIterator<Item = &'a LockName>,
    ) -> Vec<String> {
        let mut keys = config.free_globs.clone();
        for lock in locks {
            keys.extend(config.guards.iter().flat_map(|guard| guard.covered(lock)));
        }
        self.with_database_limit(&user.name, acl::rights(user, &self.unusual, &keys))
    }

    /// Adds an application's database limit to its rules, and to each selector among them.
    fn with_database_limit(&self, app: &str, mut rules: Vec<String>) -> Vec<String> {
        let Some(databases) = self.databases.get(app) else {
            return rules;
        };
        let limit = format!("resetdbs {databases}");
        for selector in rules.iter_mut().filter(|rule| rule.starts_with('(')) {
            selector.insert_str(1, &format!("{} ", limit.trim_end()));
        }
        rules.extend(limit.split_ascii_whitespace().map(str::to_owned));
        rules
    }
}

/// Whether an ACL selector opens all databases to a user who is limited to some. The selectors that
/// earlier releases created do that.
pub(crate) fn has_unlimited_selector(user: &Value) -> bool {
    limit_of(user).is_some() && selectors(user).iter().any(|one| limit_of(one).is_none())
}

/// Returns the databases of a user. If only its selectors grant commands, their limits count.
fn database_limit(user: &Value) -> Option<String> {
    let commands = user.member("commands").and_then(Value::text);
    if commands != Some("-@all") || selectors(user).is_empty() {
        return limit_of(user).map(str::to_owned);
    }
    let limits: Option<Vec<&str>> = selectors(user).iter().map(limit_of).collect();
    let numbers = limits?
        .into_iter()
        .filter_map(|one| one.strip_prefix("db="));
    let numbers = numbers.collect::<Vec<_>>().join(",");
    Some(match numbers.is_empty() {
        true => numbers,
        false => format!("db={numbers}"),
    })
}

fn limit_of(selector: &Value) -> Option<&str> {
    let databases = selector.member("databases")?.text()?;
    (databases != ALL_DATABASES).then_some(databases)
}

fn selectors(user: &Value) -> &[Value] {
    user.member("selectors").map_or(&[][..], Value::items)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a reply to `ACL GETUSER` as Valkey 9.1 sends it.
    fn user(commands: &str, databases: &str, of_selectors: &[&str]) -> Value {
        let text = |text: &str| Value::Text(text.into());
        let selector = |databases: &&str| Value::Array(vec![text("databases"), text(databases)]);
        let mut fields = ["commands", commands, "databases", databases, "selectors"]
            .map(text)
            .to_vec();
        fields.push(Value::Array(of_selectors.iter().map(selector).collect()));
        Value::Array(fields)
    }

    #[test]
    fn the_database_limit_comes_from_user_or_selectors() {
        for (user, limit) in [
            (Value::Nil, None),
            (user("+@all", "alldbs", &["db=1"]), None),
            (user("+@all", "db=1,3", &["alldbs"]), Some("db=1,3")),
            (user("+@all", "", &[]), Some("")),
            (user("-@all", "db=4", &[]), Some("db=4")),
            (user("-@all", "alldbs", &["db=1", "db=2"]), Some("db=1,2")),
            (user("-@all", "alldbs", &["db=1", "alldbs"]), None),
        ] {
            assert_eq!(database_limit(&user).as_deref(), limit, "{user:?}");
        }
        assert!(has_unlimited_selector(&user("+@all", "db=1", &["alldbs"])));
        assert!(!has_unlimited_selector(&user("+@all", "db=1", &["db=1"])));
    }

    #[test]
    fn each_selector_gets_the_database_limit() {
        let profile = Profile {
            databases: [("app".to_owned(), "db=1".to_owned())].into(),
            ..Profile::default()
        };
        let rules = vec!["+get".to_owned(), "(+set ~a)".to_owned()];
        assert_eq!(profile.with_database_limit("other", rules.clone()), rules);
        let limited = ["+get", "(resetdbs db=1 +set ~a)", "resetdbs", "db=1"];
        assert_eq!(profile.with_database_limit("app", rules), limited);
    }
}
