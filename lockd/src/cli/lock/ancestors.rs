//! Refuses to wait for a lock of the `lockd lock` or `lockd once` around this command, which would
//! in turn wait for this command.
//!
//! Each command adds its grants to an inherited variable. A daemon keeps that variable after the
//! grants have ended, so only a grant that the cell still lists counts. A command whose ancestors
//! have none of its locks asks the cell nothing.

use std::env;
use std::time::Duration;

use lockd_client::protocol::{LockName, SessionId, Token};
use lockd_client::{AcquireError, Client, LockGuard, Mode, QueryError, Wait};
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use super::supervise::Terms;
use super::waiting::{HOLDER_QUERY_TIMEOUT, TELL_AFTER};
use crate::cli::exit::{self, Failure};
use crate::limits::{ANCESTORS_BYTES_MAX, LOCK_RETRY_PAUSE, ONCE_BACKGROUND_WAIT};

const VARIABLE: &str = "LOCKD_ANCESTORS";

/// The grants of the commands around this one, the outermost first.
pub(super) struct Ancestors(Vec<Grant>);

#[derive(Clone, Serialize, Deserialize)]
struct Grant {
    lock: LockName,
    mode: Mode,
    token: Token,
    session: SessionId,
    /// Whether the holder is a `lockd once`.
    is_run: bool,
    /// Whether the holder waits for background processes after its job has ended.
    lingers: bool,
}

impl Ancestors {
    pub(super) fn inherited() -> Ancestors {
        let text = env::var(VARIABLE).unwrap_or_default();
        Ancestors(serde_json::from_str(&text).unwrap_or_default())
    }

    /// Returns the variable for a job that runs under `guard`.
    pub(super) fn variable_with(
        &self,
        guard: &LockGuard,
        terms: Terms,
    ) -> (&'static str, Option<String>) {
        let own = guard.locks().iter().map(|held| Grant {
            lock: held.name.clone(),
            mode: held.mode,
            token: held.token,
            session: guard.session(),
            is_run: terms.is_scheduled,
            lingers: terms.background.is_some(),
        });
        let grants = Vec::from_iter(self.0.iter().cloned().chain(own));
        (VARIABLE, Some(encode_innermost(&grants)))
    }

    /// Relates the ancestors to an acquisition of all `names`, or with `any` of one.
    pub(super) fn around<'a>(
        &'a self,
        names: &'a [LockName],
        mode: Mode,
        any: bool,
    ) -> Nesting<'a> {
        let grants = self.0.iter().filter(|grant| names.contains(&grant.lock));
        Nesting {
            grants: grants.collect(),
            names,
            mode,
            any,
        }
    }
}

/// An acquisition, with the ancestors' grants of the same locks.
pub(super) struct Nesting<'a> {
    grants: Vec<&'a Grant>,
    names: &'a [LockName],
    mode: Mode,
    any: bool,
}

impl Nesting<'_> {
    /// Returns how long the command waits before it looks at the holder. In that time, a job that
    /// has queued this command as its successor ends, and its lock is released.
    pub(super) fn delay(&self) -> Duration {
        match self.grants.iter().any(|grant| grant.lingers) {
            true => TELL_AFTER + ONCE_BACKGROUND_WAIT + TELL_AFTER,
            false => TELL_AFTER,
        }
    }

    /// Returns the error if ancestors keep the command from its locks. Waits through an outage.
    pub(super) async fn refusal(&self, client: &Client) -> Option<Failure> {
        let mut found = None;
        for name in self.names {
            match obstacle(self.mode, &self.live_grants(name, client).await) {
                Some(grant) => found = found.or(Some(grant)),
                None if self.any => return None,
                None => {}
            }
        }
        found.map(Grant::refusal)
    }

    /// Like [`Nesting::refusal`], but fails if the cell does not answer soon.
    pub(super) async fn check(&self, client: &Client) -> Result<(), Failure> {
        match timeout(HOLDER_QUERY_TIMEOUT, self.refusal(client)).await {
            Ok(refusal) => refusal.map_or(Ok(()), Err),
            Err(_) => Err(Failure::new(
                exit::UNREACHABLE,
                "the cell did not say in time whether a command around this one holds the lock",
            )),
        }
    }

    /// Returns whether an ancestor holds one of the locks, and leaves room for this command.
    pub(super) async fn shares_a_lock(&self, client: &Client) -> bool {
        let searching = async {
            for name in self.names {
                let live = self.live_grants(name, client).await;
                if !live.is_empty() && obstacle(self.mode, &live).is_none() {
                    return true;
                }
            }
            false
        };
        self.mode != Mode::Exclusive
            && timeout(HOLDER_QUERY_TIMEOUT, Box::pin(searching)).await == Ok(true)
    }

    async fn live_grants(&self, name: &LockName, client: &Client) -> Vec<&Grant> {
        let mut grants = self.grants.clone();
        grants.retain(|grant| grant.lock == *name);
        if !grants.is_empty() {
            let sessions = holders(name, client).await;
            grants.retain(|grant| sessions.contains(&grant.session));
        }
        grants
    }
}

impl Grant {
    fn refusal(&self) -> Failure {
        let Grant { lock, token, .. } = self;
        let (place, command) = match self.is_run {
            true => (format!("the run of {lock}"), "lockd once"),
            false => (format!("a job that holds {lock}"), "lockd lock"),
        };
        Failure::usage(format!(
            "this command is inside {place} (token {token}), so it would wait for itself: remove \
             it or the `{command}` around it, or give this step another name"
        ))
    }
}

/// Returns one of the ancestors' `live` grants of a lock, if they leave no room for `mode`.
fn obstacle<'a>(mode: Mode, live: &[&'a Grant]) -> Option<&'a Grant> {
    let has_room = match mode {
        Mode::Shared => true,
        Mode::Permit { of } => live.len() < of as usize,
        _ => false,
    };
    let mut live = live.iter().copied();
    live.rfind(|grant| grant.mode != mode || !has_room)
}

/// Returns the sessions that hold a lock. Retries until the cell answers.
async fn holders(name: &LockName, client: &Client) -> Vec<SessionId> {
    loop {
        match client.who(name).await {
            Ok(detail) => {
                let holders = detail.into_iter().flat_map(|detail| detail.holders);
                return holders.map(|holder| holder.session).collect();
            }
            // An identity may take a lock that it may not read. A try then names the oldest holder.
            Err(QueryError::Refused(refusal)) if !refusal.is_momentary() => {
                match Box::pin(client.lock(name).wait(Wait::Try).acquire()).await {
                    Err(AcquireError::NotAvailable { holder, .. }) => {
                        return Vec::from_iter(holder);
                    }
                    Err(AcquireError::Unavailable { .. } | AcquireError::SessionLost(_)) => {}
                    _ => return Vec::new(),
                }
            }
            Err(_) => {}
        }
        sleep(LOCK_RETRY_PAUSE).await;
    }
}

/// Encodes as many of the last grants as fit into [`ANCESTORS_BYTES_MAX`].
fn encode_innermost(grants: &[Grant]) -> String {
    let mut bytes = "[".len();
    let texts = grants.iter().rev();
    let texts = texts.filter_map(|grant| serde_json::to_string(grant).ok());
    let mut texts = Vec::from_iter(texts.take_while(|text| {
        bytes += text.len() + ",".len();
        bytes <= ANCESTORS_BYTES_MAX
    }));
    texts.reverse();
    format!("[{}]", texts.join(","))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn grant(mode: Mode, token: u64) -> Grant {
        Grant {
            lock: LockName::new("a").unwrap(),
            mode,
            token: Token(token),
            session: SessionId(token),
            is_run: false,
            lingers: false,
        }
    }

    #[test]
    fn ancestors_are_an_obstacle_unless_they_leave_room() {
        let (one, shared, permit) = (Mode::Exclusive, Mode::Shared, Mode::Permit { of: 2 });
        for (wanted, held, is_obstacle) in [
            (one, &[][..], false),
            (one, &[one], true),
            (one, &[shared], true),
            (shared, &[one], true),
            (shared, &[shared, shared], false),
            (shared, &[permit], true),
            (permit, &[permit], false),
            (permit, &[permit, permit], true),
        ] {
            let grants = Vec::from_iter(held.iter().map(|mode| grant(*mode, 1)));
            let found = obstacle(wanted, &Vec::from_iter(&grants));
            assert_eq!(found.is_some(), is_obstacle, "{wanted:?} in {held:?}");
        }
    }

    #[test]
    fn a_long_chain_of_successors_drops_its_outermost_grants() {
        let grants = Vec::from_iter((1..=1_000).map(|token| grant(Mode::Exclusive, token)));
        let text = encode_innermost(&grants);
        assert!(text.len() <= ANCESTORS_BYTES_MAX);
        let kept: Vec<Grant> = serde_json::from_str(&text).unwrap();
        assert!(kept.len() > 100);
        assert_eq!(kept.last().unwrap().token, Token(1_000));
    }
}
