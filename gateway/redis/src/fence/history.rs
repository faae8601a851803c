//! Revokes registrations when a server changes its role or its replication history.
//!
//! Redis replicates the marks but not the access list. A primary that becomes a replica keeps its
//! registrations and their connections while newer holders are admitted elsewhere. After its next
//! promotion the old holders could write again. Three measures prevent that:
//!
//! - After a promotion, a gateway revokes the registrations on all replicas before it admits a
//!   ticket in the new era. That includes configured replicas that have not connected to the new
//!   primary yet. If the former primary is one of these replicas, it then refuses even a write that
//!   is already in flight.
//! - Each gateway calls [`confirm`] on its own server every [`WATCH_PAUSE`].
//! - A relay forwards a holder's bytes only shortly after a successful [`confirm`]. This covers a
//!   gateway that was paused or cut off during both changes of role.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use gateway_core::config::Endpoint;
use gateway_core::limits::UNCONFIRMED_MAX;
use gateway_core::net::tasks::SpawnBoxed as _;
use gateway_core::net::upstream::CallError;
use lockd_client::{Time, now};
use tokio::task::JoinSet;

use super::hash::Connected;
use super::seal_user::revocation;
use crate::config::RedisConfig;
use crate::wire::link::Link;

/// Pause between two checks that the server's role and replication history are unchanged, while no
/// holder is active.
pub(crate) const WATCH_PAUSE: Duration = Duration::from_secs(1);

/// How long holders' bytes are forwarded after the server has confirmed that its role and
/// replication history are unchanged.
const CONFIRMATION_LIFETIME: Duration = Duration::from_millis(100);

/// The longest time for which a check of the server's replication history stays valid. It counts
/// from the request, since the reply may be delayed.
const CONFIRMATION_AGE_MAX: Duration = Duration::from_secs(1);

/// How long the first admission after a promotion waits for an unreachable replica.
const REPLICA_TIMEOUT: Duration = Duration::from_secs(2);

/// How long the first admission after a promotion waits for a configured node that is not connected
/// to the primary. Such a node is often the one that has failed.
const DETACHED_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum number of a primary's replicas that the gateway connects to.
const REPLICAS_MAX: usize = 64;

/// The time since which every [`confirm`] has expired before its reply arrived, so that holders
/// wait.
#[derive(Default)]
pub(crate) struct Lateness(Mutex<Option<Instant>>);

impl Lateness {
    /// Records the reply to a check that was requested at `asked`.
    pub(crate) fn record(&self, asked: Instant) {
        let mut since = self.since();
        *since = (asked.elapsed() >= CONFIRMATION_AGE_MAX).then(|| since.unwrap_or(asked));
    }

    /// Returns the reason why holders wait, if that has lasted.
    pub(crate) fn why_not_ready(&self) -> Option<String> {
        let has_lasted = self
            .since()
            .is_some_and(|it| it.elapsed() > UNCONFIRMED_MAX);
        has_lasted.then(|| {
            format!(
                "the server takes more than {} s to answer, so holders wait: another server may \
                 have replaced it meanwhile by a failover; reduce the server's load or latency",
                CONFIRMATION_AGE_MAX.as_secs()
            )
        })
    }

    fn since(&self) -> MutexGuard<'_, Option<Instant>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the time until which a check of the server's replication history is valid, if it was
/// requested at `asked` and its reply has just arrived.
pub(crate) fn expiry(asked: Time) -> Time {
    let latest = asked.after(CONFIRMATION_AGE_MAX);
    now().after(CONFIRMATION_LIFETIME).min(latest)
}

/// Ensures that the server has no holders' users left from another replication history. Returns
/// whether any had to be revoked. Fails on a replica, after [`Connected::look`] has revoked all
/// holders' users there.
pub(crate) async fn confirm(server: &mut Connected) -> Result<bool, CallError> {
    loop {
        let state = server.look(&[]).await?;
        if !state.is_superseded {
            return Ok(false);
        }
        let names = server.registrations().await?;
        if names.is_empty() && state.is_revoked() {
            return Ok(false);
        }
        if server.transact(&revocation(&names)).await? {
            return Ok(!names.is_empty());
        }
    }
}

/// Deletes the temporary users of holders on each reachable replica, whether it is connected to
/// the primary or only configured.
pub(crate) async fn revoke_on_replicas(
    primary: &mut Link,
    config: &RedisConfig,
) -> Result<(), CallError> {
    let info = primary.ask(&["INFO", "replication"]).await?;
    let mut visits = JoinSet::new();
    let connected = replicas(info.text().unwrap_or_default());
    let configured = config.nodes.iter().filter(|it| !connected.contains(it));
    let configured = configured.map(|it| (it.clone(), DETACHED_TIMEOUT));
    let connected = connected.iter().map(|it| (it.clone(), REPLICA_TIMEOUT));
    for (replica, patience) in connected.chain(configured) {
        let node = config.of_node(&replica);
        visits.spawn_boxed(async move {
            let visit = tokio::time::timeout(patience, revoke_if_replica(&node)).await;
            if let Err(error) = visit.unwrap_or(Err(CallError::Timeout)) {
                tracing::warn!(
                    %replica, %error,
                    "cannot revoke lock holders' write rights on a Redis replica; check that the \
                     gateway can reach it"
                );
            }
        });
    }
    visits.join_all().await;
    Ok(())
}

async fn revoke_if_replica(node: &RedisConfig) -> Result<(), CallError> {
    let mut link = Link::own(node).await?;
    if link.is_primary().await? {
        return Ok(());
    }
    Connected::new(link, node).revoke_all().await
}

/// Returns the replicas in the reply to `INFO replication`. Skips backup tools, which replicate too
/// but announce no port.
pub(crate) fn replicas(info: &str) -> Vec<Endpoint> {
    let replica = |line: &str| {
        let (_, facts) = line.strip_prefix("slave")?.split_once(':')?;
        let fact = |name: &str| facts.split(',').find_map(|fact| fact.strip_prefix(name));
        let port: u16 = fact("port=")?.parse().ok()?;
        let host = fact("ip=").filter(|host| !host.starts_with('/'))?;
        (port != 0).then(|| Endpoint::new(host, port))
    };
    let all = info.lines().filter_map(replica);
    all.take(REPLICAS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replicas_without_a_port_are_left_out() {
        let info = "role:master\r\nconnected_slaves:3\r\nslave_read_only:1\r\n\
                    slave0:ip=10.0.0.2,port=6380,state=online\r\n\
                    slave1:ip=10.0.0.3,port=0,state=online\r\n\
                    slave2:ip=::1,port=7,state=wait_bgsave\r\n";
        let expected = [Endpoint::new("10.0.0.2", 6380), Endpoint::new("::1", 7)];
        assert_eq!(replicas(info), expected);
    }

    #[test]
    fn a_delayed_confirmation_has_expired_on_arrival() {
        assert!(expiry(now().before(CONFIRMATION_AGE_MAX)) <= now());
    }
}
