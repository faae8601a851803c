//! The leader's log of sessions that expired while they held locks, and of jobs' bad runs. Only
//! observes: no lease and no replicated state depends on this module.

use std::collections::BTreeMap;
use std::sync::Arc;

use lockd_protocol::client::runs::Run;
use lockd_protocol::client::{Change, EndReason, Holder};
use lockd_protocol::{LockName, SessionId};
use paxos::Time;

use super::Core;
use super::clients::{Clients, ConnectionId};
use crate::limits::{
    BAD_RUNS_LOGGED_MAX, EXPIRED_LOCKS_NAMED_MAX, EXPIRIES_LOG_WINDOW, EXPIRIES_LOGGED_MAX,
};
use crate::state::{Effect, State};

/// Details of sessions that a leader keeps for its log, because the connection and the replicated
/// session are gone when an expiry is applied. Each entry is removed when its session ends.
#[derive(Debug, Default)]
#[cfg_attr(feature = "model", derive(Clone))]
pub(super) struct Remembered(BTreeMap<SessionId, Details>);

#[derive(Debug, Default)]
#[cfg_attr(feature = "model", derive(Clone))]
struct Details {
    identity: Option<String>,
    description: Option<String>,
    /// The address of the session's last closed connection.
    address: Option<Arc<str>>,
}

impl Remembered {
    /// Keeps the identity and description of a session whose expiry is being proposed.
    pub(super) fn expiring(&mut self, session: SessionId, state: &State) {
        if state.session_ttl(session).is_some() {
            let details = self.0.entry(session).or_default();
            details.identity = state.identity_of(session).map(str::to_owned);
            details.description = state.description_of(session).map(str::to_owned);
        }
    }

    /// Keeps the address of a connection that is about to be removed, for each of its sessions.
    pub(super) fn leaving(&mut self, connection: ConnectionId, clients: &Clients, state: &State) {
        let address = clients.address(connection).map(Arc::from);
        for session in clients.routed_to(connection) {
            if state.session_ttl(session).is_some() {
                self.0.entry(session).or_default().address = address.clone();
            }
        }
    }
}

/// The rate limit of the log lines about expired holders and bad runs. Each identity has its own
/// limit, so that one team's incident does not hide another's.
#[derive(Debug, Default)]
#[cfg_attr(feature = "model", derive(Clone))]
pub(super) struct LogRate {
    /// The end of the current window; `None` until the next line begins one.
    until: Option<Time>,
    identities: BTreeMap<String, Lines>,
}

/// The lines that one identity has caused in a window, including the suppressed ones.
#[derive(Clone, Copy, Debug, Default)]
struct Lines {
    expiries: u32,
    bad_runs: u32,
}

impl LogRate {
    /// Counts an expiry, and returns whether it may be logged.
    fn allows_expiry(&mut self, now: Time, identity: &str) -> bool {
        let lines = self.lines_of(now, identity);
        lines.expiries = lines.expiries.saturating_add(1);
        lines.expiries <= EXPIRIES_LOGGED_MAX
    }

    /// Counts a bad run, and returns whether it may be logged.
    fn allows_bad_run(&mut self, now: Time, identity: &str) -> bool {
        let lines = self.lines_of(now, identity);
        lines.bad_runs = lines.bad_runs.saturating_add(1);
        lines.bad_runs <= BAD_RUNS_LOGGED_MAX
    }

    fn lines_of(&mut self, now: Time, identity: &str) -> &mut Lines {
        let window = EXPIRIES_LOG_WINDOW.as_micros() as u64;
        self.until.get_or_insert(now.plus_micros(window));
        self.identities.entry(identity.to_owned()).or_default()
    }

    /// Ends the window if it is over, and logs the number of lines that it suppressed.
    pub(super) fn tick(&mut self, now: Time) {
        if self.until.is_none_or(|until| now < until) {
            return;
        }
        for (identity, lines) in std::mem::take(self).identities {
            lines.log_suppressed(&identity);
        }
    }
}

impl Lines {
    fn log_suppressed(self, identity: &str) {
        let runs = self.bad_runs.saturating_sub(BAD_RUNS_LOGGED_MAX);
        if runs > 0 {
            tracing::warn!(
                runs,
                identity,
                "further runs ended badly, too many to log each; see `lockd runs`"
            );
        }
        let sessions = self.expiries.saturating_sub(EXPIRIES_LOGGED_MAX);
        if sessions > 0 {
            tracing::warn!(
                sessions,
                identity,
                "further sessions expired while they held locks, too many to log each; check the \
                 network between the clients and the cell"
            );
        }
    }
}

impl Core {
    /// Logs a run that failed, timed out or was lost, because the job's record soon forgets it.
    pub(super) fn log_bad_run(&mut self, now: Time, job: &LockName, run: &Run) {
        if self.log_rate.allows_bad_run(now, &run.identity) {
            tracing::warn!(
                lock = job.as_str(),
                result = run.result.to_string(),
                host = run.host,
                identity = run.identity,
                token = run.token.0,
                "a job's run ended badly; its output is on its host"
            );
        }
    }

    /// Logs each session that an applied entry expired while it held locks.
    pub(super) fn log_expiries(&mut self, now: Time, effects: &[Effect]) {
        let Some(leading) = &mut self.leading else {
            return;
        };
        // The state reports the end of a session's grants just before the end of the session.
        let mut lost = Vec::new();
        for effect in effects {
            let (session, reason) = match effect {
                Effect::Ended { session, reason } => (*session, *reason),
                Effect::Changed(event) if event.change == Change::Expired => {
                    lost.push(&event.holder);
                    continue;
                }
                _ => continue,
            };
            let details = leading.remembered.0.remove(&session).unwrap_or_default();
            let identity = details.identity.as_deref().unwrap_or_default();
            if reason == EndReason::Expired
                && !lost.is_empty()
                && self.log_rate.allows_expiry(now, identity)
            {
                let route = self.clients.route(session);
                let address = route.and_then(|connection| self.clients.address(connection));
                tracing::warn!(
                    locks = name_locks(&lost),
                    program = details.description,
                    address = address.or(details.address.as_deref()),
                    identity = details.identity,
                    session = session.0,
                    "a session expired while it held locks: its client crashed, was paused or \
                     could not reach the cell"
                );
            }
            lost.clear();
        }
    }
}

/// Lists the first grants with their tokens, and counts the others.
fn name_locks(grants: &[&Holder]) -> String {
    let (named, others) = grants.split_at(grants.len().min(EXPIRED_LOCKS_NAMED_MAX));
    let name = |grant: &&Holder| format!("{} (token {})", grant.lock, grant.token);
    let names = named.iter().map(name).collect::<Vec<_>>().join(", ");
    match others.len() {
        0 => names,
        others => format!("{names} and {others} more"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bad_runs_have_their_own_limit_in_each_window() {
        let mut rate = LogRate::default();
        assert!((0..BAD_RUNS_LOGGED_MAX).all(|_| rate.allows_bad_run(Time(0), "a")));
        assert!(!rate.allows_bad_run(Time(0), "a"));
        assert!(rate.allows_bad_run(Time(0), "b"));
        assert!(rate.allows_expiry(Time(0), "a"));
        let later = Time(EXPIRIES_LOG_WINDOW.as_micros() as u64);
        rate.tick(later);
        assert!(rate.allows_bad_run(later, "a"));
    }
}
