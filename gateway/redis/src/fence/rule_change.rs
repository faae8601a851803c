//! Applies newly installed rules (`free`, `[[guard]]`) to the Redis users of current holders, so
//! that valid holders keep writing.

use std::collections::{BTreeMap, BTreeSet};

use gateway_core::net::upstream::CallError;
use lockd_protocol::types::{LockName, Token};

use super::acl::{self, app_of};
use super::hash::Connected;
use super::mark::{Eras, Mark};
use super::module_writes;
use super::profile::Profile;
use crate::config::RedisConfig;
use crate::rules::FENCE_KEY;
use crate::wire::link::{Batch, refused};
use crate::wire::resp::Value;

/// Rewrites the rights of all holders' users if they were derived from other rules than the
/// installed ones. Deletes a user where this cannot be done safely.
///
/// Each admission and release changes the fence's hash, which aborts this transaction. So it never
/// restores rights that were revoked after they were read.
pub(crate) async fn apply(
    server: &mut Connected,
    config: &RedisConfig,
    profile: &Profile,
) -> Result<(), CallError> {
    loop {
        let state = server.look(&[]).await?;
        if !state.rules.differ() {
            return Ok(());
        }
        let installed = state.rules.user.unwrap_or_default();
        let names = server.registrations().await?;
        let era = state
            .era
            .and(state.eras)
            .filter(|_| installed == config.rules);
        let (held, stale) = match era {
            Some(eras) if !names.is_empty() => held_locks(server, &names, eras).await?,
            _ => Default::default(),
        };
        let (mut batch, mut kept) = (Batch::default(), Vec::new());
        for name in &names {
            let app = app_of(name).and_then(|app| config.app(app));
            let Some(app) = app.filter(|_| era.is_some() && acl::survives_rule_change(name)) else {
                batch.add(&["ACL", "DELUSER", name]);
                continue;
            };
            let locks = held.get(name).into_iter().flatten();
            let rights = profile.rights(config, app, locks);
            match stale.contains(name) {
                true => batch.set_user(name, &acl::stale(&rights)),
                false => batch.set_user(name, &rights),
            }
            kept.push(name.as_str());
        }
        // Unblock waiting commands, because the server checked them against the previous rights.
        for connection in kept.iter().filter_map(|name| acl::connection_of(name)) {
            batch.add(&["CLIENT", "UNBLOCK", &connection.to_string(), "ERROR"]);
        }
        batch.add(&["HSET", FENCE_KEY, "rules", &installed]);
        if module_writes::revoke_and_end(server, batch, &kept).await? {
            return Ok(());
        }
    }
}

/// Returns, for each holder's user, the locks under which it may still write, and the users of
/// stale holders.
async fn held_locks(
    server: &mut Connected,
    names: &[String],
    eras: Eras,
) -> Result<(BTreeMap<String, Vec<LockName>>, BTreeSet<String>), CallError> {
    let mut batch = Batch::default();
    for name in names {
        batch.add(&["ACL", "GETUSER", name]);
    }
    let (mut held, mut stale) = (BTreeMap::new(), BTreeSet::new());
    for (name, user) in names.iter().zip(server.link.send(&batch).await?) {
        refused(&user)?;
        // A holder's user with one stale ticket has lost its password and all of its locks,
        // although the marks of its other locks still list it.
        let passwords = user.member("passwords").map_or(&[][..], Value::items);
        if !passwords.is_empty() {
            held.insert(name.clone(), Vec::new());
        } else if acl::is_stale(&user) {
            stale.insert(name.clone());
        }
    }
    let note = |lock: &str, mark: Mark| {
        let is_current = |token: Token| eras.contains(mark.era) && token == mark.token;
        for one in mark.registered.iter().filter(|one| is_current(one.token)) {
            if let Some(locks) = held.get_mut(&one.name) {
                locks.extend(LockName::new(lock).ok());
            }
        }
    };
    server.scan(usize::MAX, note).await?;
    Ok((held, stale))
}
