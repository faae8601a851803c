//! Eager fencing: the gateway watches the lock service, and shuts out a lock's previous holder as
//! soon as the lock is granted again, without waiting for the new holder to present its ticket.
//!
//! The guarantee does not depend on eager fencing. The new holder's admission shuts out the
//! previous one anyway; this module only does so earlier, over the gateway's own connections. If
//! the lock service cannot be watched or the gateway is down, the previous holder can write until
//! that admission. Each kind of server implements [`EagerFence`].

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Instant;

use lockd_client::{Change, Holder, Mode, Update, Watch};
use lockd_fence::refusal::Refusal;
use lockd_fence::set::{TicketSet, VerifiedTicket};
use lockd_protocol::types::LockName;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use crate::limits::{EAGER_CLOSES_MAX, EAGER_RETRY};
use crate::lock_service::{CellError, LockdCell};
use crate::net::tasks::{self, SpawnBoxed as _};
use crate::rules::LockPattern;
use crate::telemetry::watched::Watched;

/// An upstream server in which older tokens can be shut out before the new holder presents its
/// ticket.
pub trait EagerFence: Watched + 'static {
    /// Returns the patterns of the locks that guard this upstream. They may match other locks too.
    fn locks(&self) -> Vec<LockPattern>;

    /// Whether a lower token of this lock has been admitted and can still write. False for a lock
    /// whose tickets were never presented here.
    fn is_behind(
        &self,
        presented: &VerifiedTicket,
    ) -> impl Future<Output = Result<bool, Refusal>> + Send;

    /// Shuts out lower tokens and waits for their writes in flight, as an admission would, but
    /// admits no session.
    fn close(&self, set: &TicketSet) -> impl Future<Output = Result<(), Refusal>> + Send;
}

/// The lock or prefix that one watch covers.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Scope {
    Lock(LockName),
    Prefix(String),
}

/// Watches the grants of all locks that guard anything in this upstream, until the future is
/// dropped.
pub async fn follow<E: EagerFence>(upstream: Arc<E>, cell: Arc<LockdCell>) {
    let places = Arc::new(Semaphore::new(EAGER_CLOSES_MAX));
    let locks = Arc::new(upstream.locks());
    let mut watches = JoinSet::new();
    for scope in scopes(&locks) {
        let follower = Arc::new(Follower {
            upstream: Arc::clone(&upstream),
            locks: Arc::clone(&locks),
            places: Arc::clone(&places),
        });
        watches.spawn_boxed(follower.keep_following(Arc::clone(&cell), scope));
    }
    while watches.join_next().await.is_some() {}
}

/// Returns the lock or prefix to watch for each lock pattern. The permits of a semaphore are
/// watched under the semaphore's name.
fn scopes(guards: &[LockPattern]) -> Vec<Scope> {
    let mut scopes: Vec<Scope> = Vec::new();
    for guard in guards {
        let (text, exact) = match guard {
            LockPattern::Exact(name) => (name.as_str(), Some(name)),
            LockPattern::Prefix(prefix) => (prefix.as_str(), None),
        };
        let scope = match (text.split_once('#'), exact) {
            (Some((semaphore, _)), _) => Scope::Prefix(semaphore.to_owned()),
            (None, Some(name)) => Scope::Lock(name.clone()),
            (None, None) => Scope::Prefix(text.to_owned()),
        };
        if !scopes.contains(&scope) {
            scopes.push(scope);
        }
    }
    scopes
}

struct Follower<E> {
    upstream: Arc<E>,
    locks: Arc<Vec<LockPattern>>,
    places: Arc<Semaphore>,
}

impl<E: EagerFence> Follower<E> {
    async fn keep_following(self: Arc<Self>, cell: Arc<LockdCell>, scope: Scope) {
        loop {
            let Err(error) = self.follow(&cell, &scope).await;
            tracing::warn!(
                %error,
                "cannot watch the lock service, so eager fencing (`eager = true`) is paused; \
                 writes stay safe, but until it resumes, an old holder is shut out only when a \
                 newer ticket is presented"
            );
            tokio::time::sleep(EAGER_RETRY).await;
        }
    }

    /// Watches this lock or prefix in each cell that owns matching locks.
    async fn follow(
        self: &Arc<Self>,
        cell: &LockdCell,
        scope: &Scope,
    ) -> Result<Infallible, CellError> {
        let client = cell.client().await?;
        let map = Arc::new(client.cell_map());
        let cells = match scope {
            Scope::Lock(name) => vec![map.cell_of(name.as_str())],
            Scope::Prefix(prefix) => map.cells_under(prefix),
        };
        let mut watches = JoinSet::new();
        for cell in cells {
            let Some(client) = client.in_cell(cell) else {
                continue;
            };
            let watch = match scope {
                Scope::Lock(name) => client.watch(name),
                Scope::Prefix(prefix) => client.watch_prefix(prefix.as_str()),
            };
            let (follower, map) = (Arc::clone(self), Arc::clone(&map));
            let is_own = move |lock: &LockName| map.cell_of(lock.as_str()) == cell;
            watches.spawn_boxed(async move { follower.take(watch, is_own).await });
        }
        match watches.join_next().await {
            Some(Ok(ended)) => ended,
            _ => Err(CellError(
                "the watch on the cell's locks has ended".to_owned(),
            )),
        }
    }

    /// Handles a watch's updates for the locks that belong to the watched cell.
    async fn take(
        &self,
        mut watch: Watch,
        is_own: impl Fn(&LockName) -> bool,
    ) -> Result<Infallible, CellError> {
        loop {
            let update = watch.next().await;
            match update.map_err(|error| CellError(error.to_string()))? {
                Update::Event(event)
                    if event.change == Change::Granted && is_own(&event.holder.lock) =>
                {
                    self.granted(event.holder).await;
                }
                // After missed updates it is enough to handle the current holders, because they
                // have the newest tokens.
                Update::Snapshot(all) | Update::Resync(all) => {
                    let own = all.holders.into_iter().filter(|it| is_own(&it.lock));
                    for holder in own {
                        self.granted(holder).await;
                    }
                }
                _ => {}
            }
        }
    }

    /// Spawns a task that shuts out the tokens below this grant. Waits while too many such tasks
    /// are in flight; if the watch on the locks misses grants meanwhile, it reports the current
    /// holders instead.
    async fn granted(&self, holder: Holder) {
        let granted = Instant::now();
        let fence = match holder.mode {
            Mode::Permit { .. } => holder.lock.of_permit(holder.slot),
            _ => Ok(holder.lock),
        };
        // If no valid lock name can be formed for a semaphore's permit, no ticket exists for that
        // permit either.
        let Ok(lock) = fence else { return };
        if !self.locks.iter().any(|pattern| pattern.covers(&lock)) {
            return;
        }
        let Ok(place) = Arc::clone(&self.places).acquire_owned().await else {
            return;
        };
        let upstream = Arc::clone(&self.upstream);
        let presented = VerifiedTicket {
            lock,
            token: holder.token,
        };
        tasks::spawn(async move {
            let _place = place;
            match close(upstream.as_ref(), presented.clone()).await {
                Ok(true) => upstream.telemetry().metrics.closed_early(granted.elapsed()),
                // There was no lower token to shut out, or a newer holder has already done so.
                Ok(false) | Err(Refusal::Stale { .. }) => {}
                Err(error) => tracing::warn!(
                    %error,
                    ?presented,
                    "eager fencing could not shut out a lock's old holder in advance; no action is \
                     needed, because that will happen when the new holder presents its ticket"
                ),
            }
        });
    }
}

/// Shuts out the tokens below this one, and returns whether there were any.
async fn close<E: EagerFence>(upstream: &E, presented: VerifiedTicket) -> Result<bool, Refusal> {
    if !upstream.is_behind(&presented).await? {
        return Ok(false);
    }
    upstream.close(&TicketSet::new(vec![presented])?).await?;
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_map_to_distinct_watch_scopes() {
        let guards = ["orders/%", "orders/%", "one", "workers#3", "workers#%", "%"]
            .map(|text| LockPattern::parse(text).unwrap());
        let prefix = |text: &str| Scope::Prefix(text.to_owned());
        let one = Scope::Lock(LockName::new("one").unwrap());
        assert_eq!(
            scopes(&guards),
            [prefix("orders/"), one, prefix("workers"), prefix("")]
        );
    }
}
