//! Expresses the fence as rules of a server's access list: the rights of an application's user, and
//! the additional rights of a registered connection. Pure.
//!
//! An application's user may run its commands, read every key, and write the free keys. A
//! *registration* is a user with the same rights that may also write the keys covered by its
//! tickets. Revoking a registration resets it to the application's rights. The server checks rights
//! before each command, each queued command of a transaction and each call of a script, so no write
//! sent before a revocation takes effect after it. A stale holder's registration also loses the
//! commands that run several others, because their writes to free keys would still take effect.

use std::borrow::Cow;

use crate::config::{RedisConfig, RedisUser};
use crate::rules::without_words;
use crate::wire::commands::Unusual;
use crate::wire::resp::Value;

/// The name prefix of the Redis users that the gateway creates for lock holders, so that they can
/// be found without the fence's hash.
pub(crate) const REGISTRATION: &str = "fence:";

/// A tag in the name of a lock holder's Redis user, which says that its gateway resets that user by
/// the installed guard rules. Earlier gateway releases use their own rules, which may be outdated
/// by then.
const FOLLOWS_RULES: &str = "v2-";

/// Commands forbidden to every application: they change keys without naming them, change rights,
/// or replace the data. PFMERGE with one argument creates a key that the server does not check.
const CLOSED: &[&str] = &[
    "-flushall",
    "-flushdb",
    "-swapdb",
    "-acl",
    "-config|set",
    "-config|rewrite",
    "-debug",
    "-module",
    "-replicaof",
    "-slaveof",
    "-failover",
    "-cluster",
    "-migrate",
    "-shutdown",
    "-psync",
    "-sync",
    "-replconf",
    "-restore-asking",
    "-client|kill",
    "-client|pause",
    "-pfdebug",
    "-pfmerge",
];

/// Commands that the gateway itself sends on a client's connection.
const NEEDED: &[&str] = &["+echo", "+client|id", "+acl|whoami"];

/// The name and categories of a command that needs its own access rule.
type Special = (&'static str, &'static [&'static str]);

/// Commands that read some of their keys and write others, or write only with some options.
const READ_AND_WRITE: &[Special] = &[
    ("bitfield", &["write", "bitmap", "slow"]),
    ("bitop", &["write", "bitmap", "slow"]),
    ("copy", &["keyspace", "write", "slow"]),
    ("geosearchstore", &["write", "geo", "slow"]),
    ("sdiffstore", &["write", "set", "slow"]),
    ("sinterstore", &["write", "set", "slow"]),
    (
        "sort",
        &["write", "set", "sortedset", "list", "slow", "dangerous"],
    ),
    ("sunionstore", &["write", "set", "slow"]),
    ("zdiffstore", &["write", "sortedset", "slow"]),
    ("zinterstore", &["write", "sortedset", "slow"]),
    ("zrangestore", &["write", "sortedset", "slow"]),
    ("zunionstore", &["write", "sortedset", "slow"]),
];

/// Option names that the server mistakes for keys of SORT and XREADGROUP: in `SORT l STORE get
/// STORE k` it checks `get` and writes `k`. Whenever it misses a key, it checks one of these names
/// instead.
const OPTIONS: &[&str] = &[
    "block", "by", "claim", "count", "get", "group", "limit", "noack", "streams",
];

const XREADGROUP: Special = ("xreadgroup", &["write", "stream", "slow", "blocking"]);

/// Commands that may only read, because the server checks the first key after STORE but writes the
/// last. GEOSEARCHSTORE has no such ambiguity.
const READ_ONLY: &[Special] = &[
    ("georadius", &["write", "geo", "slow"]),
    ("georadiusbymember", &["write", "geo", "slow"]),
];

/// Commands that declare keys as written and change no data themselves: the server checks each call
/// of a script, and PFCOUNT only caches its result.
const READS_DECLARED_AS_WRITES: &[Special] = &[
    ("eval", &["scripting", "slow"]),
    ("evalsha", &["scripting", "slow"]),
    ("fcall", &["scripting", "slow"]),
    ("pfcount", &["read", "hyperloglog", "slow"]),
];

/// ACL rules that revoke the write access of a lock holder's Redis user. They name no command, so
/// they cannot fail on any server.
pub(crate) const STRIPPED: &[&str] = &["resetpass", "resetkeys", "clearselectors", "%R~*"];

/// Commands that run a script that may write.
pub(crate) const SCRIPTS: [&str; 3] = ["eval", "evalsha", "fcall"];

/// ACL rules that deny a transaction or script as a whole. The server checks `EXEC` itself before
/// it runs the first queued command, and discards the transaction.
const WITHOUT_UNITS: [&str; 4] = ["-exec", "-eval", "-evalsha", "-fcall"];

/// Marks the Redis user of a stale holder, until its connection presents or clears tickets.
const STALE_MARKER: &str = "~lockd:stale";

/// Restricts an application's rights to those of a stale holder, who may run only plain commands.
pub(crate) fn stale(rights: &[String]) -> Vec<String> {
    let denied = WITHOUT_UNITS.join(" ");
    let restrict = |rule: &String| match rule.strip_suffix(')') {
        Some(selector) if rule.starts_with('(') => format!("{selector} {denied})"),
        _ => rule.clone(),
    };
    let mut rules: Vec<String> = rights.iter().map(restrict).collect();
    rules.extend(WITHOUT_UNITS.map(str::to_owned));
    rules.push(format!("({STALE_MARKER})"));
    rules
}

/// Whether this reply to `ACL GETUSER` shows the rights of a stale holder.
pub(crate) fn is_stale(user: &Value) -> bool {
    has_marker(user, STALE_MARKER)
}

/// Whether this command is allowed for an application, but denied while its ticket is stale.
pub(crate) fn is_lost_when_stale(user: &RedisUser, command: &str) -> bool {
    match command {
        "exec" => allows(&user.commands, command, &["transaction", "slow"]),
        _ => SCRIPTS.contains(&command) && allows(&user.commands, command, &["scripting", "slow"]),
    }
}

/// Whether a reply to `ACL GETUSER` has a marker: a selector with one key pattern and no commands.
pub(crate) fn has_marker(user: &Value, marker: &str) -> bool {
    let mut selectors = user.member("selectors").into_iter().flat_map(Value::items);
    selectors.any(|one| one.member("keys").and_then(Value::text) == Some(marker))
}

/// Whether the user in a reply to `ACL GETUSER` may log in.
pub(crate) fn is_enabled(user: &Value) -> bool {
    has_flag(user, "on")
}

/// Whether the reply to `ACL GETUSER` describes a user that logs in with any password.
pub(crate) fn needs_no_password(user: &Value) -> bool {
    is_enabled(user) && has_flag(user, "nopass")
}

fn has_flag(user: &Value, name: &str) -> bool {
    let mut flags = user.member("flags").into_iter().flat_map(Value::items);
    flags.any(|flag| flag.text() == Some(name))
}

/// Returns the Redis users whose rights `install` restricts.
pub(crate) fn restricted(config: &RedisConfig) -> Vec<&str> {
    let mut names: Vec<&str> = config.users.iter().map(|user| user.name.as_str()).collect();
    if !serves_everybody(&config.users) {
        names.push("default");
    }
    names
}

/// Whether the configuration treats clients that do not log in as an application.
pub(crate) fn serves_everybody(users: &[RedisUser]) -> bool {
    users.iter().any(|user| user.name == "default")
}

/// Builds a unique name for a lock holder's Redis user:
/// `fence:<application>:<connection>:<random>`.
pub(crate) fn registration_name(app: &str, connection: u64) -> String {
    let random = rand::random::<u128>();
    format!("{REGISTRATION}{app}:{connection}:{FOLLOWS_RULES}{random:032x}")
}

fn name_part(registration: &str, index: usize) -> Option<&str> {
    let mut parts = registration.strip_prefix(REGISTRATION)?.split(':');
    parts.nth(index)
}

/// Extracts the application from the name of a lock holder's Redis user.
pub(crate) fn app_of(registration: &str) -> Option<&str> {
    name_part(registration, 0)
}

/// Extracts the server's connection ID from the name of a lock holder's Redis user.
pub(crate) fn connection_of(registration: &str) -> Option<u64> {
    name_part(registration, 1)?.parse().ok()
}

/// Whether a lock holder's Redis user may be kept when other guard rules are installed.
pub(crate) fn survives_rule_change(registration: &str) -> bool {
    name_part(registration, 2).is_some_and(|random| random.starts_with(FOLLOWS_RULES))
}

/// The user's root permissions only read. Selectors allow writes, and match only if all keys of a
/// command are writable. A command whose key specification demands no access passes any pattern
/// that matches its key, so only selectors of built-in commands may have `%R~*`.
pub(crate) fn rights(user: &RedisUser, unusual: &Unusual, writable: &[String]) -> Vec<String> {
    let mut rules: Vec<String> = ["resetkeys", "resetchannels", "clearselectors", "-@all"]
        .map(str::to_owned)
        .into();
    let closed = CLOSED.iter().map(|&word| word.to_owned());
    let commands: Vec<String> = user.commands.iter().cloned().chain(closed).collect();
    let reading: Vec<String> = commands.iter().flat_map(|word| own(word)).collect();
    rules.extend(reading.iter().cloned());
    rules.push("-@write".to_owned());
    let written = unusual.writes.iter();
    let named = written.filter(|of| allows(&reading, &of.name, &of.categories));
    rules.extend(named.map(|command| format!("-{}", command.name)));
    rules.extend(NEEDED.iter().map(|&word| word.to_owned()));
    let allowed = |commands: &[Special]| -> Vec<String> {
        let allowed = commands
            .iter()
            .filter(|(name, categories)| allows(&user.commands, name, categories));
        allowed.map(|(name, _)| (*name).to_owned()).collect()
    };
    rules.extend(allowed(READ_ONLY).iter().map(|name| format!("+{name}")));
    rules.push("%R~*".to_owned());
    rules.extend(user.channels.iter().map(|channel| format!("&{channel}")));

    let with = |sign: &str, words: &[String]| -> String {
        let rule = |word: &String| format!(" {sign}{}", within_selector(word));
        words.iter().map(rule).collect()
    };
    let (keys, channels) = (with("~", writable), with("&", &user.channels));
    let unmistakable = writable
        .iter()
        .flat_map(|glob| without_words(glob, OPTIONS));
    let unmistakable = with("~", &unmistakable.collect::<Vec<_>>());
    // Exclude these commands from the general write selector: each may only read, or has an ACL
    // selector of its own.
    let mut commands = commands.join(" ") + " -georadius -georadiusbymember -sort";
    let is_apart = unmistakable != keys;
    if is_apart {
        commands += " -xreadgroup";
    }
    rules.push(format!("({commands}{channels}{keys})"));
    let selector = |names: Vec<String>, keys: &str| {
        (!names.is_empty()).then(|| format!("(-@all{}{keys})", with("+", &names)))
    };
    let both = allowed(READ_AND_WRITE);
    rules.extend(selector(both, &format!(" %R~*{unmistakable}")));
    let mut reads = allowed(READS_DECLARED_AS_WRITES);
    let of_modules = unusual.reads.iter();
    let of_modules = of_modules.filter(|of| allows(&user.commands, &of.name, &of.categories));
    reads.extend(of_modules.map(|command| command.name.clone()));
    reads.dedup();
    rules.extend(selector(reads, " ~*"));
    if is_apart {
        rules.extend(selector(allowed(&[XREADGROUP]), &unmistakable));
    }
    rules
}

/// Rewrites a glob so that it does not end with `)`. When the server loads its saved users, such a
/// word would close the selector, and the server would not start.
fn within_selector(glob: &str) -> Cow<'_, str> {
    let Some(start) = glob.strip_suffix(')') else {
        return glob.into();
    };
    let backslashes = start.len() - start.trim_end_matches('\\').len();
    let unescaped = start.get(..start.len() - backslashes % 2);
    format!("{}[)]", unescaped.unwrap_or(start)).into()
}

/// Converts the reply to `ACL GETUSER` into rules. Empty if there is no such user.
pub(crate) fn rights_of(user: &Value) -> Vec<String> {
    let words = |of: &Value| {
        let parts = ["commands", "channels", "keys"].into_iter();
        let parts = parts.filter_map(|part| of.member(part)?.text());
        let mut parts: Vec<&str> = parts.collect();
        if let Some(databases) = of.member("databases").and_then(Value::text) {
            parts.extend(["resetdbs", databases]);
        }
        parts.join(" ").trim().to_owned()
    };
    let selectors = user.member("selectors").map_or(&[][..], Value::items);
    let selectors = selectors.iter().map(|one| format!("({})", words(one)));
    let own = words(user);
    let own = own.split_ascii_whitespace().map(str::to_owned);
    let all: Vec<String> = own.chain(selectors).collect();
    if all.is_empty() {
        return all;
    }
    let before = ["resetkeys", "resetchannels", "clearselectors"].map(str::to_owned);
    before.into_iter().chain(all).collect()
}

/// Narrows the ACL rule `+@all` to built-in commands. Each of those is in `@fast` or `@slow`;
/// commands of modules are in neither by default.
fn own(word: &str) -> Vec<String> {
    match word.to_ascii_lowercase().as_str() {
        "+@all" => vec!["+@fast".to_owned(), "+@slow".to_owned()],
        _ => vec![word.to_owned()],
    }
}

/// Whether these rules allow a command. The last matching rule decides.
pub(crate) fn allows(words: &[String], name: &str, categories: &[impl AsRef<str>]) -> bool {
    let about = |word: &str| match word.strip_prefix('@') {
        Some("all") => true,
        Some(category) => categories.iter().any(|of| of.as_ref() == category),
        None => word == name || name.split('|').next() == Some(word),
    };
    let says = |rule: &String| {
        let rule = rule.to_ascii_lowercase();
        match rule.split_at_checked(1) {
            Some(("+", word)) if about(word) => Some(true),
            Some(("-", word)) if about(word) => Some(false),
            _ => None,
        }
    };
    words.iter().rev().find_map(says).unwrap_or(false)
}

/// Whether every application gets this command, because the gateway sends it on their connections.
pub(crate) fn is_needed(command: &str) -> bool {
    NEEDED
        .iter()
        .any(|rule| rule.strip_prefix('+') == Some(command))
}

/// Whether the gateway refuses this command to every user, whatever the configuration says.
pub(crate) fn is_closed(command: &str) -> bool {
    let container = command.split('|').next().unwrap_or(command);
    let mut words = CLOSED.iter().filter_map(|word| word.strip_prefix('-'));
    words.any(|word| word == command || word == container)
}

/// Whether the server's error denies access to a key, which makes it a refusal of the fence.
#[must_use]
pub(crate) fn refuses_key(line: &[u8]) -> bool {
    let has = |part: &str| line.windows(part.len()).any(|w| w == part.as_bytes());
    let refusal = line.starts_with(b"-NOPERM")
        || has("ACL failure in script")
        || has("The user executing the script can't access");
    refusal && (has(" key") || has(" keys"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::commands::Known;

    /// Returns the root ACL rules and the selectors of a user that may run these commands.
    fn selectors(commands: &[&str], unusual: &Unusual) -> (String, Vec<String>) {
        let user = RedisUser {
            name: "app".into(),
            password: None,
            commands: commands.iter().map(|&word| word.to_owned()).collect(),
            channels: Vec::new(),
        };
        let rules = rights(&user, unusual, &["a".to_owned()]);
        let (selectors, alone) = rules.into_iter().partition(|rule| rule.starts_with('('));
        let alone: Vec<String> = alone;
        (alone.join(" "), selectors)
    }

    #[test]
    fn no_selector_restores_a_forbidden_command() {
        let (_, all) = selectors(&["+@all"], &Unusual::default());
        assert_eq!(all.len(), 3);
        assert!(
            all[1].starts_with("(-@all +bitfield +bitop +copy ") && all[1].ends_with(" %R~* ~a)")
        );
        assert_eq!(all[2], "(-@all +eval +evalsha +fcall +pfcount ~*)");
        let words = ["+@all", "-@scripting", "+fcall", "-@write", "+copy"];
        let (_, some) = selectors(&words, &Unusual::default());
        assert_eq!(some[1], "(-@all +copy %R~* ~a)");
        assert_eq!(some[2], "(-@all +fcall +pfcount ~*)");
    }

    #[test]
    fn module_commands_get_rights_by_their_effect() {
        let known = |name: &str, category: &str| Known {
            name: name.to_owned(),
            categories: vec![category.to_owned()],
        };
        let unusual = Unusual {
            reads: vec![known("vsim", "x"), known("json.get", "json")],
            writes: vec![known("json.set", "json"), known("vadd", "x")],
            writes_late: true,
        };
        // Even under `+@all`, no module command may get both read and write access to every key.
        let (alone, all) = selectors(&["+@all", "-@json"], &unusual);
        assert!(alone.contains("+@fast +@slow -@json") && !alone.contains("json.set"));
        assert!(!all[0].contains("%R~*"), "{all:?}");
        assert_eq!(all[2], "(-@all +eval +evalsha +fcall +pfcount +vsim ~*)");
        // A module's write command that is allowed by name must not write every key either.
        let (alone, some) = selectors(&["+@json", "+vadd"], &unusual);
        assert!(alone.contains("-@write -json.set -vadd +echo"), "{alone}");
        assert_eq!(some[1], "(-@all +json.get ~*)");
    }

    #[test]
    fn no_glob_in_a_selector_ends_with_a_bracket() {
        for (glob, written) in [
            ("a(b)", "a(b[)]"),
            ("a)b", "a)b"),
            (r"a\)", "a[)]"),
            (r"a\\)", r"a\\[)]"),
        ] {
            assert_eq!(within_selector(glob), written);
        }
    }

    #[test]
    fn key_refusals_differ_from_command_refusals() {
        for line in [
            "-NOPERM this user has no permissions to access one of the keys used as arguments",
            "-NOPERM No permissions to access a key",
            "-NOPERM ACLs rules changed between the moment the transaction was accumulated and \
             the EXEC call. This command is no longer allowed for the following reason: no \
             permission to touch the specified keys",
            "-ERR The user executing the script can't access at least one of the keys mentioned \
             in the command arguments script: affb, on @user_script:1.",
            "-ERR ACL failure in script: No permissions to access a key script: f_1, on @user:1.",
        ] {
            assert!(refuses_key(line.as_bytes()), "{line}");
        }
        for line in [
            "-NOPERM this user has no permissions to run the 'flushall' command",
            "-NOPERM this user has no permissions to access one of the channels used as arguments",
            "-ERR no such key",
            "-WRONGTYPE Operation against a key holding the wrong kind of value",
        ] {
            assert!(!refuses_key(line.as_bytes()), "{line}");
        }
    }
}
