//! `gateway uninstall`: removes the fence, and restores the saved users.

use std::collections::BTreeSet;

use gateway_core::net::upstream::InstallError;
use gateway_core::telemetry::findings::Finding;

use super::administrator::SetupError;
use super::data;
use super::nodes::Nodes;
use super::persistence::{self, HOW_TO_SAVE};
use super::replay::{Replay, Rights};
use super::saved_users::{Before, KEPT, Users};
use crate::config::RedisConfig;
use crate::fence::acl::{REGISTRATION, restricted};
use crate::fence::seal_user::SEAL_USER;
use crate::rules::FENCE_KEY;
use crate::wire::link::{Batch, CONNECTION_NAME, Link, fact, refused};

/// ACL rules that allow everything, as the user `default` has them in a new server.
const EVERYTHING: &[&str] = &["~*", "&*", "+@all"];

/// Undoes [`super::install`] on every node. Returns notes on users that could not be restored.
///
/// # Errors
/// [`InstallError`].
pub async fn uninstall(
    config: &RedisConfig,
    admin: Option<&str>,
) -> Result<Vec<Finding>, InstallError> {
    Ok(run(config, admin).await?)
}

async fn run(config: &RedisConfig, admin: Option<&str>) -> Result<Vec<Finding>, SetupError> {
    if config.is_in_data() {
        return Ok(data::uninstall(config, admin).await?);
    }
    let admin = admin.ok_or(InstallError::NoAdministrator { scheme: "redis" })?;
    let mut left = Vec::new();
    for mut node in Nodes::reach(config, Some(admin)).await?.all(config)? {
        for note in remove(&mut node.link, config, node.is_primary).await? {
            if !left.contains(&note) {
                left.push(note);
            }
        }
    }
    Ok(left)
}

/// Describes the gateways that are connected to any node.
pub async fn gateways(
    config: &RedisConfig,
    admin: Option<&str>,
) -> Result<Vec<String>, InstallError> {
    let mut gateways = BTreeSet::new();
    for mut node in Nodes::reach(config, admin).await?.all(config)? {
        let own = node.link.ask(&["CLIENT", "INFO"]).await?;
        let own = own.text().and_then(|client| fact(client, "id"));
        let clients = node.link.ask(&["CLIENT", "LIST", "TYPE", "normal"]).await?;
        for client in clients.text().unwrap_or_default().lines() {
            if fact(client, "name") == Some(CONNECTION_NAME) && fact(client, "id") != own {
                let user = fact(client, "user").unwrap_or_default();
                let address = fact(client, "addr").unwrap_or_default();
                let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
                gateways.insert(format!("{user} at {host}"));
            }
        }
    }
    Ok(gateways.into_iter().collect())
}

async fn remove(
    link: &mut Link,
    config: &RedisConfig,
    is_primary: bool,
) -> Result<Vec<Finding>, InstallError> {
    let lines = link.ask(&["ACL", "LIST"]).await?;
    let users = Users::read(&lines);
    let (mut batch, mut left) = (Batch::default(), Vec::new());
    for name in restricted(config) {
        match users.kept(name) {
            Some((Before::Absent, _)) => batch.add(&["ACL", "DELUSER", name]),
            Some((before, rules)) => {
                let mut words = vec!["ACL", "SETUSER", name, "reset"];
                words.extend(rules.into_iter().filter(|rule| *rule != "off"));
                words.push(before.word());
                batch.add(&words);
            }
            None => left.push(Finding::note(
                format!(
                    "the user {name:?} keeps the rights that the fence gave it, because its \
                     earlier rights are not known"
                ),
                Some(give_everything(name)),
            )),
        }
    }
    let made = |name: &&str| {
        *name == config.user
            || *name == SEAL_USER
            || name.starts_with(REGISTRATION)
            || name.starts_with(KEPT)
    };
    for name in users.names().filter(made) {
        batch.add(&["ACL", "DELUSER", name]);
    }
    if is_primary {
        batch.add(&["DEL", FENCE_KEY]);
    }
    for reply in link.send(&batch).await? {
        refused(&reply)?;
    }
    left.extend(keep_replayable(link).await?);
    if users.names().any(|name| made(&name)) {
        // A restart would bring back the fence that `install` has saved.
        left.extend(persistence::save(link).await?.map(|reason| {
            let what = format!(
                "the users are not saved ({reason}), so a restart brings back the fence's users if \
                 they were saved earlier"
            );
            Finding::note(what, Some(HOW_TO_SAVE.into()))
        }));
    }
    Ok(left)
}

/// Keeps the restored rights of `default` from losing data at a restart, or reports that they do.
async fn keep_replayable(link: &mut Link) -> Result<Option<Finding>, InstallError> {
    let replay = Replay::read(link).await?;
    if !replay.loses_transactions() || replay.is_enabled() {
        return Ok(replay.note_on_own_rights());
    }
    replay.grant(link, Rights::All).await?;
    let what = "the user \"default\" stays disabled and keeps all rights, because the server needs \
                them to replay its append-only file";
    Ok(Some(Finding::note(what, None)))
}

/// Returns commands for `redis-cli`. They cannot read the saved users, so they give applications
/// all rights.
#[must_use]
pub fn text(config: &RedisConfig) -> String {
    if config.is_in_data() {
        // Delete only the fence's own Redis key: its watch keys expire by themselves.
        return format!("DEL {FENCE_KEY}\n");
    }
    let mut text = String::new();
    for name in restricted(config) {
        text += &format!("{}\n", give_everything(name));
    }
    text + &format!("ACL DELUSER {} {SEAL_USER}\nDEL {FENCE_KEY}\n", config.user)
}

fn give_everything(name: &str) -> String {
    format!(
        "ACL SETUSER {name} on clearselectors {}",
        EVERYTHING.join(" ")
    )
}
