//! Removes old marks from the fence's Redis hash, with or without an access list.
//! [`gateway_core::admission::sweep`] chooses the marks, and explains why removing them is safe.

use gateway_core::net::upstream::CallError;
use lockd_fence::set::VerifiedTicket;
use lockd_protocol::types::{LockName, Token};

use super::hash::{Connected, seal};
use super::mark::Eras;
use super::state::mark_field;
use crate::config::RedisConfig;
use crate::rules::FENCE_KEY;
use crate::wire::link::Batch;

/// Maximum number of old marks removed in one Redis transaction. Admissions wait while it runs.
pub(crate) const STEP_MARKS: usize = 100;

/// Maximum attempts of a sweep's transaction that other gateways' writes keep aborting. The next
/// sweep tries again.
const ATTEMPTS_MAX: u32 = 16;

/// One step of the sweep of old marks, run on the Redis connection that admissions also use.
#[derive(Clone, Copy)]
pub(crate) enum Step<'a> {
    RaiseHorizon(Token),
    Remove(&'a [VerifiedTicket]),
    RemoveUsers,
}

/// Performs one step of the sweep of old marks, and returns the number of removed marks.
pub(crate) async fn perform(
    c: &mut Connected,
    config: &RedisConfig,
    step: Step<'_>,
) -> Result<u64, CallError> {
    match step {
        Step::RaiseHorizon(to) => raise_horizon(c, config, to).await.map(|()| 0),
        Step::Remove(ended) => remove(c, ended).await,
        Step::RemoveUsers if config.is_in_data() => Ok(0),
        Step::RemoveUsers => c.remove_leftover_users().await.map(|()| 0),
    }
}

async fn raise_horizon(
    c: &mut Connected,
    config: &RedisConfig,
    to: Token,
) -> Result<(), CallError> {
    for _ in 0..ATTEMPTS_MAX {
        let state = c.look(&[]).await?;
        // Begin no era if the guard rules have changed: writing a new seal would hide that existing
        // Redis users still follow the old rules.
        let eras = state.eras.filter(|_| !state.rules.differ());
        let (Some((_, horizon)), Some(next)) = (state.era, eras.and_then(Eras::next)) else {
            break;
        };
        let (era, horizon) = (next.to_string(), horizon.max(to).0.to_string());
        let mut batch = Batch::default();
        batch.add(&["HSET", FENCE_KEY, "era", &era, "horizon", &horizon]);
        if !config.is_in_data() {
            seal(&mut batch, &state.rules);
        }
        if c.transact(&batch).await? {
            break;
        }
    }
    Ok(())
}

async fn remove(c: &mut Connected, ended: &[VerifiedTicket]) -> Result<u64, CallError> {
    let locks: Vec<&LockName> = ended.iter().map(|ended| &ended.lock).collect();
    for _ in 0..ATTEMPTS_MAX {
        let state = c.look(&locks).await?;
        let Some((era, horizon)) = state.era else {
            break;
        };
        let found = ended.iter().zip(&state.marks);
        let mut old: Vec<_> = found
            .filter_map(|(it, mark)| Some((it, mark.as_ref()?)))
            .collect();
        old.retain(|(it, mark)| mark.token == it.token && mark.era != era && it.token <= horizon);
        if old.iter().any(|(_, mark)| !mark.registered.is_empty()) {
            // Keep a mark while a Redis user that it lists still exists: only the mark tells the
            // next admission which users to revoke.
            let mut users = c.registrations().await?;
            users.sort_unstable();
            let is_gone = |name: &String| users.binary_search(name).is_err();
            old.retain(|(_, mark)| mark.registered.iter().all(|one| is_gone(&one.name)));
        }
        if old.is_empty() {
            break;
        }
        let mut command = vec!["HDEL".to_owned(), FENCE_KEY.to_owned()];
        command.extend(old.iter().map(|(it, _)| mark_field(&it.lock)));
        let mut batch = Batch::default();
        batch.add(&command);
        if c.transact(&batch).await? {
            return Ok(old.len() as u64);
        }
    }
    Ok(0)
}
