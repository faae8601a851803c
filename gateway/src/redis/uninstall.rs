//! `gateway uninstall`: takes the fence out of a server again, and gives users the rights that
//! they had `before`.

use super::acl::{REGISTRATION, restricted};
use super::hash::SEAL_USER;
use super::install::log_in;
use super::keys::FENCE_KEY;
use super::link::{Batch, refused};
use super::saved_users::{Before, KEPT, Users};
use crate::config::RedisConfig;
use crate::findings::Finding;
use crate::upstream::InstallError;

/// Rights to everything, which `default` has in a new server.
const EVERYTHING: &[&str] = &["~*", "&*", "+@all"];

/// Removes everything that [`super::install`] has made. Says what could not be made undone.
///
/// # Errors
/// [`InstallError`].
pub async fn uninstall(
    config: &RedisConfig,
    admin: Option<&str>,
) -> Result<Vec<Finding>, InstallError> {
    let admin = admin.ok_or(InstallError::NoAdministrator)?;
    let mut link = log_in(config, Some(admin)).await?;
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
                format!("the user {name:?} keeps its rights: what it had before is not known"),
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
    batch.add(&["DEL", FENCE_KEY]);
    for reply in link.send(&batch).await? {
        refused(&reply)?;
    }
    Ok(left)
}

/// Commands for `redis-cli` that do the same in a server of which nothing is known: applications
/// may do everything afterwards.
#[must_use]
pub fn text(config: &RedisConfig) -> String {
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
