//! Saves the rights that users had before the fence, for `gateway uninstall`. Each saved user is a
//! disabled copy in the server's access list.

use gateway_core::net::upstream::CallError;

use crate::config::RedisConfig;
use crate::fence::acl::restricted;
use crate::wire::link::{Batch, Link};
use crate::wire::resp::Value;

/// The prefix of the name under which a user's original rights are saved. A [`Before`], `:` and the
/// original name follow.
pub(crate) const KEPT: &str = "lockd:before:";

/// A user's state before the fence was installed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Before {
    On,
    Off,
    Absent,
}

impl Before {
    const ALL: [Before; 3] = [Before::On, Before::Off, Before::Absent];

    pub(crate) fn word(self) -> &'static str {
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

/// Adds commands that save the users about to be restricted. The first release saved none, so
/// their original rights are unknown after an upgrade from it.
pub(crate) async fn keep(
    link: &mut Link,
    config: &RedisConfig,
    batch: &mut Batch,
) -> Result<(), CallError> {
    let lines = match link.ask(&["ACL", "LIST"]).await {
        // If `ACL LIST` is denied, the gateway's own user is repeating the installation, so the
        // users' original rights were saved earlier.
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

/// The saved rights of one user.
pub(crate) struct Kept {
    pub(crate) before: Before,
    /// The name of the disabled copy.
    pub(crate) name: String,
    /// The reply to `ACL GETUSER` for the copy.
    pub(crate) rights: Value,
}

/// Looks up a user's saved rights without `ACL LIST`, which the gateway's own user may not run.
pub(crate) async fn find(link: &mut Link, user: &str) -> Result<Option<Kept>, CallError> {
    for before in Before::ALL {
        let name = before.keeper(user);
        let rights = link.ask(&["ACL", "GETUSER", &name]).await?;
        if rights != Value::Nil {
            return Ok(Some(Kept {
                before,
                name,
                rights,
            }));
        }
    }
    Ok(None)
}

/// The access list, parsed from the reply to ACL LIST.
pub(crate) struct Users<'a>(Vec<(&'a str, Vec<&'a str>)>);

impl<'a> Users<'a> {
    pub(crate) fn read(lines: &'a Value) -> Users<'a> {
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

    pub(crate) fn names(&self) -> impl Iterator<Item = &'a str> {
        self.0.iter().map(|(name, _)| *name)
    }

    fn rules(&self, name: &str) -> Option<Vec<&'a str>> {
        let mut users = self.0.iter();
        users
            .find(|(of, _)| *of == name)
            .map(|(_, rules)| rules.clone())
    }

    /// Returns a user's saved state and rules.
    pub(crate) fn kept(&self, name: &str) -> Option<(Before, Vec<&'a str>)> {
        let mut all = Before::ALL.into_iter();
        all.find_map(|before| Some((before, self.rules(&before.keeper(name))?)))
    }
}
