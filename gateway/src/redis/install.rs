//! `gateway install`: the fence's users for one configuration, and making them.

use super::acl::{self, restricted, serves_everybody};
use super::commands::{self, Unusual};
use super::hash::{Connected, note_rules};
use super::keys::FENCE_KEY;
use super::link::{self, Batch, Link, fact, field, refused};
use super::resp::Value;
use super::saved_users;
use crate::config::{RedisConfig, UpstreamTls};
use crate::findings::Finding;
use crate::upstream::{CallError, InstallError};

/// What the gateway's own user may run: on the fence's key, on users and on other connections.
const GATEWAY_RIGHTS: &[&str] = &[
    "reset",
    "on",
    "-@all",
    "+multi",
    "+exec",
    "+discard",
    "+watch",
    "+unwatch",
    "+hmget",
    "+hset",
    "+hscan",
    "+acl|setuser",
    "+acl|deluser",
    "+acl|users",
    "+acl|getuser",
    "+acl|dryrun",
    "+acl|whoami",
    "+client|list",
    "+client|unblock",
    "+client|setname",
    "+client|id",
    "+info",
    "+ping",
    "+config|get",
    "+command",
    "+module|list",
];

/// The commands, each as its arguments, for a server with these commands of modules. They may be
/// run again.
fn commands_for(config: &RedisConfig, unusual: &Unusual) -> Vec<Vec<String>> {
    let mut gateway = set_user(&config.user);
    gateway.extend(GATEWAY_RIGHTS.iter().map(|&word| word.to_owned()));
    gateway.push(format!("~{}", FENCE_KEY));
    gateway.push(format!(">{}", config.password));
    let mut commands = vec![gateway, note_rules(&config.rules)];
    commands.extend(config.users.iter().map(|user| {
        let mut command = set_user(&user.name);
        command.push("on".to_owned());
        if let Some(password) = &user.password {
            command.extend(["resetpass".to_owned(), format!(">{password}")]);
        }
        command.extend(acl::reader(config, user, unusual));
        command
    }));
    if !serves_everybody(&config.users) {
        // Connections of this user that are there already go on without its rights.
        let mut off = set_user("default");
        off.extend(["off", "clearselectors", "-@all"].map(str::to_owned));
        commands.push(off);
    }
    commands
}

fn set_user(name: &str) -> Vec<String> {
    ["ACL", "SETUSER", name].map(str::to_owned).to_vec()
}

/// The commands as lines for `redis-cli`. Nothing is known of a server's modules there.
#[must_use]
pub fn text(config: &RedisConfig) -> String {
    let mut text = String::new();
    for command in commands_for(config, &Unusual::default()) {
        let words: Vec<_> = command.iter().map(|word| quoted(word)).collect();
        text += &words.join(" ");
        text.push('\n');
    }
    text
}

/// Runs them as the administrator of `admin`, or as the gateway's own user if that may. Says what
/// is left to do.
///
/// # Errors
/// [`InstallError`].
pub async fn install(
    config: &RedisConfig,
    admin: Option<&str>,
) -> Result<Vec<Finding>, InstallError> {
    let target = link::target(config)?;
    let mut link = log_in(config, admin).await?;
    insist_on_administrator(&mut link, config).await?;
    let names = restricted(config);
    let before = users(&mut link, &names).await?;
    let known = commands::parse(&link.ask(&["COMMAND"]).await?);
    let mut batch = Batch::default();
    saved_users::keep(&mut link, config, &mut batch).await?;
    for command in commands_for(config, &Unusual::of(&known)) {
        batch.add(&command);
    }
    for reply in link.send(&batch).await? {
        refused(&reply)?;
    }
    // The administrator may be `default`, which has lost its rights by now.
    let mut link = Link::connect(&target, &config.user, Some(&config.own_password())).await?;
    let after = users(&mut link, &names).await?;
    let changed = names.iter().zip(before.iter().zip(&after));
    let changed = changed.filter(|(_, (before, after))| before != after);
    let changed: Vec<&str> = changed.map(|(name, _)| *name).collect();
    unblock(&mut link, &changed).await?;
    let unsaved = unsaved(&mut link).await?;
    // What cannot be done now, in a replica, is done before the next holder is admitted.
    let _ = Connected::new(link).end_other_rules().await;
    Ok(vec![unsaved])
}

/// Connects as an administrator, whose password may be percent-encoded, as in any URL.
pub(super) async fn log_in(
    config: &RedisConfig,
    admin: Option<&str>,
) -> Result<Link, InstallError> {
    let Some(url) = admin else {
        let target = link::target(config)?;
        return Ok(Link::connect(&target, &config.user, Some(&config.own_password())).await?);
    };
    let mut encrypted = config.clone();
    if url.starts_with("rediss://") {
        // What the URL asks for is done at least: a password may be sent.
        encrypted.tls = config.tls.max(UpstreamTls::Require);
    }
    let target = &link::target(&encrypted)?;
    let (user, password) = login(url).ok_or_else(|| {
        let form = "write redis://user:password@host (user and password may be left out)";
        InstallError::Url(form.into())
    })?;
    let Some(password) = password else {
        return Ok(Link::connect(target, &user, None).await?);
    };
    let decoded = decoded(&password);
    match Link::connect(target, &user, Some(&decoded)).await {
        // It was written as it is, with something in it that looks like an escape.
        Err(CallError::NotInstalled { .. }) if decoded != password => {
            Ok(Link::connect(target, &user, Some(&password)).await?)
        }
        linked => Ok(linked?),
    }
}

/// Refuses to take its rights from the last user that may administer the server.
async fn insist_on_administrator(
    link: &mut Link,
    config: &RedisConfig,
) -> Result<(), InstallError> {
    let users = link.ask(&["ACL", "USERS"]).await?;
    let names = users.items().iter().filter_map(Value::text);
    let lose = restricted(config);
    let mut last = None;
    for name in names.filter(|name| *name != config.user && !name.starts_with(acl::REGISTRATION)) {
        if !administers(link, name).await? {
            continue;
        }
        if !lose.contains(&name) {
            return Ok(());
        }
        last = Some(name.to_owned());
    }
    match last {
        Some(name) => Err(InstallError::Missing(format!(
            "{name:?} is the only user that administers this server, and would lose its rights: \
             make another one first, with `ACL SETUSER admin on >password ~* &* +@all`, and name \
             it in --admin; nothing was changed"
        ))),
        // There has been none before.
        None => Ok(()),
    }
}

/// Whether this user can log in and change users.
async fn administers(link: &mut Link, name: &str) -> Result<bool, CallError> {
    let user = link.ask(&["ACL", "GETUSER", name]).await?;
    let flags = user.member("flags").map_or(&[][..], Value::items);
    let has = |flag: &str| flags.iter().any(|of| of.text() == Some(flag));
    let passwords = user.member("passwords").map_or(&[][..], Value::items);
    if !has("on") || passwords.is_empty() && !has("nopass") {
        return Ok(false);
    }
    let may = ["ACL", "DRYRUN", name, "ACL", "SETUSER", "x"];
    Ok(link.ask(&may).await?.text() == Some("OK"))
}

async fn users(link: &mut Link, names: &[&str]) -> Result<Vec<Value>, CallError> {
    let mut batch = Batch::default();
    for name in names {
        batch.add(&["ACL", "GETUSER", name]);
    }
    let users = link.send(&batch).await?;
    users.iter().try_for_each(refused)?;
    Ok(users)
}

/// A client that waits in a blocking command was let in with the rights of that moment, and would
/// still be served.
async fn unblock(link: &mut Link, users: &[&str]) -> Result<(), CallError> {
    if users.is_empty() {
        return Ok(());
    }
    let clients = link.ask(&["CLIENT", "LIST"]).await?;
    let mut batch = Batch::default();
    for line in clients.text().unwrap_or_default().lines() {
        let waits = fact(line, "flags").is_some_and(|flags| flags.contains('b'));
        if let (true, Some(user), Some(id)) = (waits, fact(line, "user"), fact(line, "id"))
            && users.contains(&user)
        {
            batch.add(&["CLIENT", "UNBLOCK", id, "ERROR"]);
        }
    }
    link.send(&batch).await?.iter().try_for_each(refused)
}

/// That users do not last by themselves, and what makes them.
pub(super) async fn unsaved(link: &mut Link) -> Result<Finding, CallError> {
    let how = how_to_save_users(link).await?;
    let what = "the server forgets its users when it restarts, unless they were saved";
    Ok(Finding::note(what, Some(how)))
}

async fn how_to_save_users(link: &mut Link) -> Result<String, CallError> {
    let files = link.ask(&["CONFIG", "GET", "aclfile"]).await?;
    let has_list = files.member("aclfile").and_then(Value::text);
    if has_list.is_some_and(|file| !file.is_empty()) {
        return Ok("run `ACL SAVE` as an administrator".into());
    }
    let info = link.ask(&["INFO", "server"]).await?;
    let file = field(info.text().unwrap_or_default(), "config_file");
    Ok(match file {
        Some("") | None => "start the server with a configuration file, then run `CONFIG REWRITE` \
                            as an administrator; or run `gateway install` after each start"
            .into(),
        Some(_) => "run `CONFIG REWRITE` as an administrator".into(),
    })
}

/// User and password of a URL, as they are written there. What stands behind them is not looked at.
fn login(url: &str) -> Option<(String, Option<String>)> {
    let rest = url
        .strip_prefix("redis://")
        .or_else(|| url.strip_prefix("rediss://"))?;
    let Some((login, _)) = rest.rsplit_once('@') else {
        return Some(("default".to_owned(), None));
    };
    let (user, password) = login.split_once(':')?;
    let user = if user.is_empty() { "default" } else { user };
    Some((decoded(user), Some(password.to_owned())))
}

/// Text without its percent-encoding, if that gives text.
fn decoded(text: &str) -> String {
    let decoded = percent_encoding::percent_decode_str(text).decode_utf8();
    decoded.map_or_else(|_| text.to_owned(), |decoded| decoded.into_owned())
}

/// A word as `redis-cli` takes it.
fn quoted(word: &str) -> String {
    let plain = |c: char| c.is_ascii_alphanumeric() || "-+@|_.:%~&*/=,".contains(c);
    if !word.is_empty() && word.chars().all(plain) {
        return word.to_owned();
    }
    let mut text = String::from("\"");
    for c in word.chars() {
        match c {
            '"' | '\\' => text.extend(['\\', c]),
            '\n' => text += "\\n",
            '\r' => text += "\\r",
            c => text.push(c),
        }
    }
    text + "\""
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_administrator_is_a_user_and_a_password_or_nobody_in_particular() {
        let some = |user: &str, password: &str| Some((user.into(), Some(password.into())));
        assert_eq!(
            login("redis://root:a@b@127.0.0.1:6379"),
            some("root", "a@b")
        );
        assert_eq!(login("rediss://:secret@h"), some("default", "secret"));
        assert_eq!(login("redis://127.0.0.1"), Some(("default".into(), None)));
        assert_eq!(login("http://x"), None);
        assert_eq!(login("redis://root@h"), None);
        assert_eq!(login("redis://a%40b:x%y@h"), some("a@b", "x%y"));
        assert_eq!(decoded("a%20b%25c"), "a b%c");
        for plain in ["50%off", "a%", "%ff"] {
            assert_eq!(decoded(plain), plain);
        }
    }

    #[test]
    fn words_are_quoted_as_redis_cli_wants_them() {
        assert_eq!(quoted("+client|id"), "+client|id");
        assert_eq!(quoted("(+@all ~a)"), "\"(+@all ~a)\"");
        assert_eq!(quoted(">a\"b\\c\n"), "\">a\\\"b\\\\c\\n\"");
        assert_eq!(quoted(""), "\"\"");
    }
}
