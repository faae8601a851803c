//! The checks of `gateway install` before its first change. Each keeps an installation from locking
//! out an application, an administrator, a replica or Sentinel, or from widening a user's rights.

use gateway_core::net::upstream::{CallError, InstallError};
use gateway_core::telemetry::findings::Finding;

use super::gains::{Gains, Rights};
use super::saved_users;
use crate::config::{RedisConfig, RedisUser};
use crate::fence::acl::{self, restricted};
use crate::fence::profile::Profile;
use crate::wire::commands::Command;
use crate::wire::link::{Batch, Link, fact, refused};
use crate::wire::resp::Value;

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

/// Fails if a replica or a Sentinel is logged in as a user that is about to be restricted. Sentinel
/// would consider the primary dead, and promote a replica beside it. A node that can fail over must
/// itself be able to log in as a replica.
pub(crate) async fn replication_continues(
    link: &mut Link,
    config: &RedisConfig,
    can_fail_over: bool,
) -> Result<(), InstallError> {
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
        return Ok(());
    }
    let what = format!(
        "{}, and would be locked out, because the fence takes that user's rights away",
        peers.join(" and ")
    );
    let remedy = "create another user on every node, name it in `masteruser` and `masterauth` of \
                  every node and in Sentinel's `auth-user` and `auth-pass`, and reconnect the \
                  replicas with `CLIENT KILL TYPE replica`";
    Err(refusal(&what, remedy))
}

/// Fails if the server refuses an application's rights, or if they exceed those of an existing user
/// that the fence has not restricted yet.
pub(crate) async fn rights_only_shrink(
    link: &mut Link,
    config: &RedisConfig,
    profile: &Profile,
    commands: &[Command],
) -> Result<(), InstallError> {
    let has_gateway = link.ask(&["ACL", "GETUSER", &config.user]).await? != Value::Nil;
    for app in &config.users {
        let (name, fenced) = (&app.name, try_rights(link, config, profile, app).await?);
        let user = link.ask(&["ACL", "GETUSER", name]).await?;
        let (own, mut fenced) = (Rights::of(&user), Rights::of(&fenced));
        fenced.is_enabled = true;
        // The commands of `install --print` save no copy of a user.
        let is_fenced =
            has_gateway && own.look_fenced() || saved_users::find(link, name).await?.is_some();
        if user == Value::Nil || is_fenced {
            continue;
        }
        let gains = Gains::find(&own, &fenced, config, commands);
        if !gains.is_empty() {
            let what = format!("the user {name:?} would gain the right {gains}");
            return Err(refusal(&what, &gains.remedy(name, &own)));
        }
    }
    Ok(())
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

/// Fails if the last user that may administer the server is about to be restricted.
pub(crate) async fn administrator_remains(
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
        // The server had no administrator before the installation, so none can be locked out.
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
