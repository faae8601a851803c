//! The rights that users had before the fence. For each user that it restricts, `gateway install`
//! saves them in the server's access list, as a second user that cannot log in.

use super::acl::restricted;
use super::link::{Batch, Link};
use super::resp::Value;
use crate::config::RedisConfig;
use crate::upstream::CallError;

/// Names of users that keep the rights of others begin with this; then comes a [`Before`], `:` and
/// the other's name.
pub(super) const KEPT: &str = "lockd:before:";

/// What a user was before the fence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Before {
    On,
    Off,
    Absent,
}

impl Before {
    const ALL: [Before; 3] = [Before::On, Before::Off, Before::Absent];

    pub(super) fn word(self) -> &'static str {
        match self {
            Before::On => "on",
            Before::Off => "off",
            Before::Absent => "absent",
        }
    }

    fn keeper(self, name: &str) -> String {
        format!("{KEPT}{}:{name}", self.word())
    }
}

/// Adds the commands that keep the rights of users which are about to lose them. Rights that an
/// earlier installation has taken already are not known any more.
pub(super) async fn keep(
    link: &mut Link,
    config: &RedisConfig,
    batch: &mut Batch,
) -> Result<(), CallError> {
    let lines = match link.ask(&["ACL", "LIST"]).await {
        // The gateway's own user installs anew, and has nothing to keep.
        Err(CallError::NotInstalled { .. }) => return Ok(()),
        lines => lines?,
    };
    let users = Users::read(&lines);
    let is_first = users.rules(&config.user).is_none();
    if !is_first && !users.names().any(|name| name.starts_with(KEPT)) {
        return Ok(());
    }
    for name in restricted(config) {
        if users.kept(name).is_some() {
            continue;
        }
        let (before, rules) = match users.rules(name) {
            None => (Before::Absent, Vec::new()),
            Some(rules) if rules.contains(&"on") => (Before::On, rules),
            Some(rules) => (Before::Off, rules),
        };
        let keeper = before.keeper(name);
        let mut words = vec!["ACL", "SETUSER", &keeper, "reset"];
        words.extend(rules.into_iter().filter(|rule| *rule != "on"));
        words.push("off");
        batch.add(&words);
    }
    Ok(())
}

/// The access list, as ACL LIST has it.
pub(super) struct Users<'a>(Vec<(&'a str, Vec<&'a str>)>);

impl<'a> Users<'a> {
    pub(super) fn read(lines: &'a Value) -> Users<'a> {
        let lines = lines.items().iter().filter_map(Value::text);
        let user = |line: &'a str| {
            let mut words = line.split(' ').filter(|word| !word.is_empty());
            let name = words
                .next()
                .filter(|word| *word == "user")
                .and(words.next())?;
            Some((name, words.collect()))
        };
        Users(lines.filter_map(user).collect())
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &'a str> {
        self.0.iter().map(|(name, _)| *name)
    }

    fn rules(&self, name: &str) -> Option<Vec<&'a str>> {
        let mut users = self.0.iter();
        users
            .find(|(of, _)| *of == name)
            .map(|(_, rules)| rules.clone())
    }

    /// What a user was before, and its rules then.
    pub(super) fn kept(&self, name: &str) -> Option<(Before, Vec<&'a str>)> {
        let mut all = Before::ALL.into_iter();
        all.find_map(|before| Some((before, self.rules(&before.keeper(name))?)))
    }
}
