//! Finds the rights that a user has under the fence, but lacks without it. Pure.
//!
//! The fence replaces a user's rules by those of the configuration, and lets it read all keys. On a
//! shared server, that could open another team's data.

use std::collections::BTreeSet;
use std::fmt;

use crate::config::RedisConfig;
use crate::fence::acl;
use crate::rules::{FENCE_KEY, KeyPattern, glob};
use crate::wire::commands::Command;
use crate::wire::resp::Value;

/// Commands that the server allows to every user.
const UNCHECKED: [&str; 4] = ["auth", "hello", "quit", "reset"];

/// Commands for which the server checks a user's channels.
const ON_CHANNELS: [&str; 5] = [
    "publish",
    "spublish",
    "subscribe",
    "psubscribe",
    "ssubscribe",
];

/// Stands for any `{id}` in a key. Only a glob's `*` matches it.
const ANY_ID: &str = "\u{1}";

/// Most commands that a message names.
const COMMANDS_NAMED_MAX: usize = 8;

/// A user's additional rights under the fence.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Gains {
    logs_in: bool,
    reads_all_keys: bool,
    written: Vec<KeyPattern>,
    channels: BTreeSet<String>,
    commands: BTreeSet<String>,
}

/// A user's rights, from the reply to `ACL GETUSER`.
pub(crate) struct Rights<'a> {
    pub(crate) is_enabled: bool,
    root: Selector<'a>,
    others: Vec<Selector<'a>>,
}

/// Rights that apply together. The server allows a command if one selector allows all of it.
struct Selector<'a> {
    commands: Vec<String>,
    readable: Vec<&'a str>,
    writable: Vec<&'a str>,
    channels: Vec<&'a str>,
}

impl Gains {
    /// Compares a user's own rights with its `fenced` ones, for each of the server's commands. The
    /// writable keys come from the configuration, because most of them need a ticket.
    pub(crate) fn find(
        own: &Rights<'_>,
        fenced: &Rights<'_>,
        config: &RedisConfig,
        commands: &[Command],
    ) -> Gains {
        let guarded = config.guards.iter().flat_map(|guard| guard.keys());
        let writable: Vec<&KeyPattern> = config.free.iter().chain(guarded).collect();
        let mut gains = Gains {
            logs_in: fenced.is_enabled && !own.is_enabled,
            reads_all_keys: !own.selectors().any(Selector::reads_all_keys),
            ..Gains::default()
        };
        let is_compared = |command: &&Command| {
            let name = command.name.as_str();
            let is_exempt = UNCHECKED.contains(&name) || acl::is_needed(name);
            !is_exempt && !command.is_container(commands) && !fenced.allowing(command).is_empty()
        };
        for command in commands.iter().filter(is_compared) {
            let mut allowing = own.allowing(command);
            if allowing.is_empty() {
                gains.commands.insert(command.name.clone());
                allowing.push(&own.root);
            }
            gains.compare_keys(command, &allowing, &writable);
            if ON_CHANNELS.contains(&command.name.as_str()) {
                let is_new = |new: &&&str| !allowing.iter().any(|it| covers(&it.channels, new));
                let new = fenced.root.channels.iter().filter(is_new);
                gains.channels.extend(new.map(|&glob| glob.to_owned()));
            }
        }
        gains
    }

    pub(crate) fn is_empty(&self) -> bool {
        *self == Gains::default()
    }

    /// Returns the settings that avoid the gains, and the grants that accept the others. `name` is
    /// the user that has the rights `own`.
    pub(crate) fn remedy(&self, name: &str, own: &Rights<'_>) -> String {
        let (mut settings, mut steps) = (Vec::new(), Vec::new());
        if !self.channels.is_empty() {
            let all = own.selectors().flat_map(|it| &it.channels);
            let channels = Vec::from_iter(all.collect::<BTreeSet<_>>());
            settings.push(format!("`channels = {channels:?}`"));
        }
        if !self.commands.is_empty() {
            settings.push(match own.others.is_empty() {
                true => format!("`commands = {:?}`", own.root.commands.join(" ")),
                false => "`commands`".to_owned(),
            });
        }
        if !settings.is_empty() {
            let settings = settings.join(" and ");
            steps.push(format!("set {settings} in the user's [[redis.app]]"));
        }
        let mut grants = Vec::new();
        grants.extend(self.logs_in.then(|| "on".to_owned()));
        grants.extend(self.reads_all_keys.then(|| "%R~*".to_owned()));
        let with_any_id = |key: &KeyPattern| format!("~{}", key.glob(ANY_ID).replace(ANY_ID, "*"));
        grants.extend(self.written.iter().map(with_any_id));
        if !grants.is_empty() {
            let place = match own.others.is_empty() {
                true => "",
                false => ", or in the selectors that have its commands",
            };
            steps.push(format!(
                "if the user may have this access, grant it with `ACL SETUSER {name} {}`{place}",
                grants.join(" ")
            ));
        }
        if self.reads_all_keys {
            steps.push("only fence = \"data\" in [redis] keeps keys private".into());
        }
        steps.join("; ")
    }

    fn compare_keys(&mut self, command: &Command, own: &[&Selector<'_>], new: &[&KeyPattern]) {
        if !command.names_keys() {
            return;
        }
        if !command.may_write() {
            self.reads_all_keys |= !own.iter().any(|it| it.reads_all_keys());
            return;
        }
        for &pattern in new {
            let glob = pattern.glob(ANY_ID);
            let was_writable = own.iter().any(|it| covers(&it.writable, &glob));
            if !was_writable && !self.written.contains(pattern) {
                self.written.push(pattern.clone());
            }
        }
    }
}

/// Completes the phrase "the right".
impl fmt::Display for Gains {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let written = self.written.iter().map(ToString::to_string);
        let mut commands = Vec::from_iter(self.commands.iter().take(COMMANDS_NAMED_MAX).cloned());
        let more = self.commands.len() - commands.len();
        commands.extend((more > 0).then(|| format!("and {more} more commands")));
        let mut rights = Vec::new();
        rights.extend(self.logs_in.then(|| "log in".to_owned()));
        rights.extend(self.reads_all_keys.then(|| "read all keys".to_owned()));
        for (verb, objects) in [
            ("write", Vec::from_iter(written)),
            ("use the channels", self.channels.iter().cloned().collect()),
            ("run", commands),
        ] {
            if !objects.is_empty() {
                rights.push(format!("{verb} {}", objects.join(" ")));
            }
        }
        write!(f, "to {}", rights.join(", to "))
    }
}

impl<'a> Rights<'a> {
    pub(crate) fn of(user: &'a Value) -> Rights<'a> {
        let others = user.member("selectors").into_iter().flat_map(Value::items);
        Rights {
            is_enabled: acl::is_enabled(user),
            root: Selector::of(user),
            others: others.map(Selector::of).collect(),
        }
    }

    /// Whether the rules have the form that the fence gives them: the root reads all keys, and only
    /// selectors write.
    pub(crate) fn look_fenced(&self) -> bool {
        self.root.readable == ["*"] && self.root.writable.is_empty() && !self.others.is_empty()
    }

    /// Whether the user can do nothing yet, and has only been allowed to read all keys. That is how
    /// an operator consents to a new user.
    pub(crate) fn only_allow_reading(&self) -> bool {
        let is_unused = !self.is_enabled && self.others.is_empty();
        is_unused && self.root.commands == ["-@all"] && self.root.reads_all_keys()
    }

    /// Whether the user may use some keys besides a fence's own, but may not read all.
    pub(crate) fn has_limited_keys(&self) -> bool {
        let mut globs = self.selectors().flat_map(|it| [&it.readable, &it.writable]);
        globs.any(|globs| globs.iter().any(|glob| !glob.contains(FENCE_KEY)))
            && !self.selectors().any(Selector::reads_all_keys)
    }

    fn selectors(&self) -> impl Iterator<Item = &Selector<'a>> {
        [&self.root].into_iter().chain(&self.others)
    }

    fn allowing(&self, command: &Command) -> Vec<&Selector<'a>> {
        let allows =
            |it: &&Selector<'a>| acl::allows(&it.commands, &command.name, &command.categories);
        self.selectors().filter(allows).collect()
    }
}

impl<'a> Selector<'a> {
    fn of(rules: &'a Value) -> Selector<'a> {
        let words = |part: &str| {
            let text = rules.member(part).and_then(Value::text);
            text.unwrap_or_default().split_ascii_whitespace()
        };
        // A key rule is `~glob` for full access, or else `%R~glob` or `%W~glob`.
        let keys = |access: char| {
            let rules = words("keys").filter_map(|rule| rule.split_once('~'));
            let allowed = rules.filter(|(flags, _)| flags.is_empty() || flags.contains(access));
            allowed.map(|(_, glob)| glob).collect()
        };
        let channels = words("channels").filter_map(|rule| rule.strip_prefix('&'));
        Selector {
            commands: words("commands").map(str::to_owned).collect(),
            readable: keys('R'),
            writable: keys('W'),
            channels: channels.collect(),
        }
    }

    fn reads_all_keys(&self) -> bool {
        covers(&self.readable, "*")
    }
}

/// Whether one of the globs certainly matches all names that `narrow` matches. A glob whose only
/// wildcard is `*` does so if it matches the text of `narrow`.
fn covers(globs: &[&str], narrow: &str) -> bool {
    const OTHER_WILDCARDS: [char; 3] = ['?', '[', '\\'];
    let widened = match narrow.split_once(OTHER_WILDCARDS) {
        Some((start, _)) => format!("{start}*"),
        None => narrow.to_owned(),
    };
    let matches = |wide: &str| glob::matches(wide, widened.as_bytes());
    let is_wider =
        |wide: &&str| *wide == narrow || !wide.contains(OTHER_WILDCARDS) && matches(wide);
    globs.iter().any(is_wider)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_glob_covers_another_only_if_that_is_certain() {
        for (wide, narrow, is_covered) in [
            ("*", "a[bc]?", true),
            ("a:*", "a:b:*", true),
            ("a:*:z", "a:\u{1}:z", true),
            ("a[bc]", "a[bc]", true),
            ("a:b*", "a:*", false),
            ("a:?", "a:*", false),
            ("[^a]*", "*", false),
            ("*b*", "[ab]", false),
            ("a:*z", "a:*", false),
        ] {
            assert_eq!(covers(&[wide], narrow), is_covered, "{wide} {narrow}");
        }
    }
}
