//! The checks of `gateway install` before its first change. Each keeps an installation from locking
//! out an application, an administrator, a replica or Sentinel, or from widening a user's rights.
//! They return their obstacles, so that `install` can list all of them at once.

use gateway_core::net::upstream::{CallError, InstallError};
use gateway_core::telemetry::findings::Finding;

use super::gains::{Gains, Rights};
use super::replay::Replay;
use super::saved_users;
use crate::config::{RedisConfig, RedisUser};
use crate::fence::acl::{self, restricted, serves_everybody};
use crate::fence::profile::Profile;
use crate::fence::seal_user::SEAL_USER;
use crate::rules::FENCE_KEY;
use crate::wire::commands::Command;
use crate::wire::link::{Batch, Link, fact, refused};
use crate::wire::resp::Value;

/// An effect on other programs for which `install` stops, and its remedy.
pub(crate) type Obstacle = (String, String);

/// The administrator that the remedies create, if `default` is the only one.
pub(crate) const NEW_ADMINISTRATOR: &str = "admin";

/// Turns a problem that a preflight check has found into the error of `install`.
pub(crate) fn require(obstacle: Option<Finding>) -> Result<(), InstallError> {
    match obstacle {
        Some(Finding { what, remedy, .. }) => Err(refusal(&what, &remedy.unwrap_or_default())),
        None => Ok(()),
    }
}

fn refusal(what: &str, remedy: &str) -> InstallError {
    InstallError::Missing(format!("{what}: {remedy}; nothing was changed"))
}

/// Whether the server lacks the fence. An operator may have created the gateway's user beforehand,
/// and the oldest fences have no seal.
pub(crate) async fn is_first(link: &mut Link, config: &RedisConfig) -> Result<bool, CallError> {
    let own = link.ask(&["ACL", "GETUSER", &config.user]).await?;
    let is_installed = own.member("keys").and_then(Value::text) == Some(&format!("~{FENCE_KEY}"));
    Ok(!is_installed && link.ask(&["ACL", "GETUSER", SEAL_USER]).await? == Value::Nil)
}

/// Objects if the installation would disable `default`. The list of clients cannot show that nobody
/// needs that user, because scripts connect only briefly.
pub(crate) fn default_remains(replay: &Replay, config: &RedisConfig) -> Option<Obstacle> {
    let what = "the user \"default\" is enabled, and the fence would lock out its clients";
    let disable = "give those clients users of their own, and run `ACL SETUSER default off`";
    let remedy = match replay.needs_default() {
        true => disable.to_owned(),
        false => format!("either add a [[redis.app]] with name = \"default\"\nor {disable}"),
    };
    (replay.is_enabled() && !serves_everybody(&config.users)).then(|| (what.to_owned(), remedy))
}

/// Objects if a replica or a Sentinel is logged in as a user that is about to be restricted.
/// Sentinel would consider the primary dead, and promote a replica beside it. A node that can fail
/// over must itself be able to log in as a replica.
pub(crate) async fn replication_continues(
    link: &mut Link,
    config: &RedisConfig,
    can_fail_over: bool,
) -> Result<Option<Obstacle>, CallError> {
    let clients = link.ask(&["CLIENT", "LIST"]).await?;
    let restricted = restricted(config);
    let mut peers = Vec::new();
    for line in clients.text().unwrap_or_default().lines() {
        let fact = |name: &str| fact(line, name).unwrap_or_default();
        let kind = match (
            fact("flags").contains('S'),
            fact("name").starts_with("sentinel-"),
        ) {
            (true, _) => "a replica",
            (_, true) => "Sentinel",
            _ => continue,
        };
        let peer = format!("{kind} logs in as {:?}", fact("user"));
        if restricted.contains(&fact("user")) && !peers.contains(&peer) {
            peers.push(peer);
        }
    }
    if can_fail_over && let Some(user) = link.setting("masteruser").await? {
        let user = if user.is_empty() { "default" } else { &user };
        if restricted.contains(&user) {
            peers.push(format!("this node replicates as {user:?}"));
        }
    }
    if peers.is_empty() {
        return Ok(None);
    }
    let what = format!(
        "{}, and would be locked out, because the fence takes that user's rights away",
        peers.join(" and ")
    );
    let remedy = "create another user on every node, name it in `masteruser` and `masterauth` of \
                  every node and in Sentinel's `auth-user` and `auth-pass`, and reconnect the \
                  replicas with `CLIENT KILL TYPE replica`";
    Ok(Some((what, remedy.to_owned())))
}

/// Objects if an application's rights exceed those of an existing user that the fence has not
/// restricted yet, or if a new user would read keys that are private. Fails if the server refuses
/// the rights.
pub(crate) async fn rights_only_shrink(
    link: &mut Link,
    config: &RedisConfig,
    profile: &Profile,
    commands: &[Command],
) -> Result<Vec<Obstacle>, InstallError> {
    let has_gateway = link.ask(&["ACL", "GETUSER", &config.user]).await? != Value::Nil;
    let mut obstacles = Vec::new();
    for app in &config.users {
        let (name, fenced) = (&app.name, try_rights(link, config, profile, app).await?);
        let user = link.ask(&["ACL", "GETUSER", name]).await?;
        let (own, mut fenced) = (Rights::of(&user), Rights::of(&fenced));
        fenced.is_enabled = true;
        if user == Value::Nil {
            let limited = user_with_limited_keys(link).await?;
            obstacles.extend(limited.map(|limited| new_reader(name, &limited)));
            continue;
        }
        // The commands of `install --print` save no copy of a user.
        let is_fenced =
            has_gateway && own.look_fenced() || saved_users::find(link, name).await?.is_some();
        let gains = Gains::find(&own, &fenced, config, commands);
        if !(is_fenced || own.only_allow_reading() || gains.is_empty()) {
            let what = format!("the user {name:?} would gain the right {gains}");
            obstacles.push((what, gains.remedy(name, &own)));
        }
    }
    Ok(obstacles)
}

fn new_reader(name: &str, limited: &str) -> Obstacle {
    let what = format!(
        "the new user {name:?} would read all keys, although the server keeps some from the user \
         {limited:?}"
    );
    let remedy = format!(
        "if the new user may read all keys, run `ACL SETUSER {name} %R~*`; only fence = \"data\" \
         in [redis] keeps keys private"
    );
    (what, remedy)
}

/// Returns a user that may use only some keys, and does not belong to a fence. A user without any
/// keys, such as a replica's, shows no private ones.
async fn user_with_limited_keys(link: &mut Link) -> Result<Option<String>, CallError> {
    let users = link.ask(&["ACL", "USERS"]).await?;
    let names = users.items().iter().filter_map(Value::text);
    let is_own = |name: &&str| {
        *name == SEAL_USER
            || name.starts_with(acl::REGISTRATION)
            || name.starts_with(saved_users::KEPT)
    };
    let names = Vec::from_iter(names.filter(|name| !is_own(name)));
    let mut batch = Batch::default();
    for name in &names {
        batch.add(&["ACL", "GETUSER", name]);
    }
    let replies = link.send(&batch).await?;
    replies.iter().try_for_each(refused)?;
    let mut users = names.into_iter().zip(&replies);
    let limited = users.find(|(_, user)| Rights::of(user).has_limited_keys());
    Ok(limited.map(|(name, _)| name.to_owned()))
}

/// Gives an application's rights to a temporary user that cannot log in, and returns the reply to
/// `ACL GETUSER`. Only the server knows whether the configured commands and categories exist.
async fn try_rights(
    link: &mut Link,
    config: &RedisConfig,
    profile: &Profile,
    app: &RedisUser,
) -> Result<Value, InstallError> {
    let trial = format!("lockd:trial:{:032x}", rand::random::<u128>());
    let mut batch = Batch::default();
    batch.set_user(&trial, &profile.rights(config, app, []));
    batch.add(&["ACL", "GETUSER", &trial]);
    batch.add(&["ACL", "DELUSER", &trial]);
    let replies = link.send(&batch).await?;
    if let Err(error) = replies.iter().try_for_each(refused) {
        let name = &app.name;
        let what = format!("the rights of the user {name:?} are refused ({error})");
        return Err(refusal(
            &what,
            "correct `commands` and `channels` in [[redis.app]]",
        ));
    }
    Ok(replies.into_iter().nth(1).unwrap_or(Value::Nil))
}

/// Objects if the last user that may administer the server is about to be restricted.
pub(crate) async fn administrator_remains(
    link: &mut Link,
    config: &RedisConfig,
) -> Result<Option<Obstacle>, CallError> {
    let users = link.ask(&["ACL", "USERS"]).await?;
    let names = users.items().iter().filter_map(Value::text);
    let lose = restricted(config);
    let mut last = None;
    for name in names.filter(|name| *name != config.user && !name.starts_with(acl::REGISTRATION)) {
        if !administers(link, name).await? {
            continue;
        }
        if !lose.contains(&name) {
            return Ok(None);
        }
        last = Some(name.to_owned());
    }
    // If the server had no administrator before the installation, none can be locked out.
    Ok(last.map(|name| {
        let what = format!(
            "{name:?} is the only user that administers this server, and would lose its rights"
        );
        let remedy = format!(
            "make another one first, with `ACL SETUSER {NEW_ADMINISTRATOR} on >password ~* &* \
             +@all`, and name it in --admin"
        );
        (what, remedy)
    }))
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
