//! Ends the bound connections that this gateway has left on a server, once that server is the
//! primary again.
//!
//! A closed connection's procedure can run on, and normally its registration lets a successor end
//! it. But the interim primary's new era deletes all registrations, and that replicates back. So
//! the gateway remembers each connection that it has closed without a release. An admission on the
//! returned server kills them all, and waits for those that share one of its locks.
//! `fence.end_abandoned` proves that a number still names the same connection.
//!
//! Most listed connections ended long ago, so one reading of the process list drops those first.
//! Age proves nothing, because a procedure can run for days.

use std::collections::{HashSet, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use gateway_core::admission::lingering;
use gateway_core::net::upstream::CallError;
use lockd_fence::set::TicketSet;
use lockd_protocol::types::LockName;
use tokio::time::{Instant, sleep};

use super::{Admin, Thread};
use crate::limits::{
    MYSQL_ABANDONED_MAX, MYSQL_BOUND_LOCKS_MAX, MYSQL_POLL_PAUSE, MYSQL_RELEASE_GRACE,
};
use crate::wire::connection::{field, first};

/// The server on which a connection was identified, and the time of that.
#[derive(Clone, Debug, Default)]
pub(crate) struct Origin {
    /// The server's name, in the format of `fence.here()`.
    pub(crate) server: Vec<u8>,
    /// The number of changes of the primary that the gateway had seen.
    pub(crate) changes: u64,
}

/// The closed connections that may still be running, oldest first. All instances of a gateway share
/// one list.
#[derive(Clone, Default)]
pub(crate) struct Abandoned(Arc<Mutex<VecDeque<Arc<Connection>>>>);

struct Connection {
    thread: Thread,
    origin: Origin,
    locks: Vec<LockName>,
    is_killed: AtomicBool,
}

impl Abandoned {
    /// Lists a connection. A full list drops its oldest one.
    pub(crate) fn add(&self, thread: Thread, origin: Origin, locks: Vec<LockName>) {
        let (mut list, is_killed) = (self.list(), AtomicBool::new(false));
        if list.len() >= MYSQL_ABANDONED_MAX {
            list.pop_front();
        }
        list.push_back(Arc::new(Connection {
            thread,
            origin,
            locks,
            is_killed,
        }));
    }

    /// Whether a connection keeps these tickets from being admitted for a session of this origin.
    pub(crate) fn blocks(&self, origin: &Origin, set: &TicketSet) -> bool {
        origin.changes > 0 && self.next(origin, set).is_some()
    }

    /// Returns a connection to kill, or else one to wait for.
    fn next(&self, origin: &Origin, set: &TicketSet) -> Option<Arc<Connection>> {
        let list = self.list();
        let mut earlier = list.iter().filter(|it| it.origin.precedes(origin));
        let running = earlier
            .clone()
            .find(|it| !it.is_killed.load(Ordering::SeqCst));
        running
            .or_else(|| earlier.find(|it| it.shares_lock(set)))
            .cloned()
    }

    /// Returns the connections that were left on this origin's server before a change of the
    /// primary.
    fn preceding(&self, origin: &Origin) -> HashSet<Thread> {
        let list = self.list();
        let earlier = list.iter().filter(|it| it.origin.precedes(origin));
        earlier.map(|it| it.thread).collect()
    }

    /// Removes the connections that were `listed` before a reading of the process list on this
    /// origin's server, and are not `present` in it.
    fn remove_absent(&self, origin: &Origin, listed: &HashSet<Thread>, present: &HashSet<u64>) {
        self.remove(|it| {
            it.origin.precedes(origin)
                && listed.contains(&it.thread)
                && !present.contains(&it.thread.connection)
        });
    }

    /// Removes connections, and returns their numbers.
    fn remove(&self, is_meant: impl Fn(&Connection) -> bool) -> Vec<u64> {
        let mut list = self.list();
        let removed = list
            .iter()
            .filter(|it| is_meant(it))
            .map(|it| it.thread.connection)
            .collect();
        list.retain(|it| !is_meant(it));
        removed
    }

    fn list(&self) -> MutexGuard<'_, VecDeque<Arc<Connection>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Origin {
    /// Whether this is the same server as `later`, before a change of the primary.
    fn precedes(&self, later: &Origin) -> bool {
        self.changes < later.changes && self.server == later.server
    }
}

impl Connection {
    fn shares_lock(&self, set: &TicketSet) -> bool {
        self.locks.len() >= MYSQL_BOUND_LOCKS_MAX
            || set.tickets().iter().any(|it| self.locks.contains(&it.lock))
    }
}

impl Admin {
    /// Ends connections until [`Abandoned::blocks`] is false. The caller bounds the wait.
    pub(crate) async fn end_abandoned(
        &self,
        applicant: Thread,
        origin: &Origin,
        set: &TicketSet,
    ) -> Result<(), CallError> {
        let (list, begun) = (&self.abandoned, Instant::now());
        let mut turn = Some(self.abandoned_turn.lock().await);
        if list.blocks(origin, set) {
            self.forget_absent(applicant, origin).await?;
        }
        while let Some(old) = list.next(origin, set) {
            if old.is_killed.load(Ordering::SeqCst) {
                // Other locks must not wait for this connection's rollback.
                drop(turn.take());
            }
            let Thread { connection, boot } = old.thread;
            let (sql, parameters) = (
                "call fence.end_abandoned(?, ?, ?)",
                (connection, boot, &origin.server),
            );
            let rows = self.call(connection, sql, parameters).await?;
            let forget = || list.remove(|it| it.thread == old.thread);
            match first::<String>(&rows)?.as_str() {
                "gone" => drop(forget()),
                "unknown" => report_spared(
                    &forget(),
                    "the fence was replaced, and cannot rule out a restart",
                ),
                "killed" if !old.is_killed.swap(true, Ordering::SeqCst) => {
                    self.telemetry.count_ended_connections(1);
                    tracing::warn!(
                        connection,
                        locks = ?old.locks,
                        "terminated a holder's connection that had outlasted a switchover"
                    );
                }
                "killed" => {
                    sleep(MYSQL_POLL_PAUSE).await;
                    if begun.elapsed() >= MYSQL_RELEASE_GRACE {
                        lingering::pause(set).await;
                    }
                }
                _ => {
                    let reason = "this session is not on the server that the gateway's own \
                                  connections reach; connect again";
                    return Err(CallError::Unsupported(reason.into()));
                }
            }
        }
        Ok(())
    }

    /// Reads the process list, and forgets the connections that have ended.
    async fn forget_absent(&self, applicant: Thread, origin: &Origin) -> Result<(), CallError> {
        let listed = self.abandoned.preceding(origin);
        let sql = "call fence.list_connections(?)";
        let rows = self.call(applicant.connection, sql, (&origin.server,));
        let rows = rows.await?;
        let numbers = rows.iter().map(|row| field(row, 0));
        let present: HashSet<u64> = numbers.collect::<Result<_, _>>()?;
        // A definer without PROCESS silently gets only its own connections. The applicant belongs
        // to another user, so its presence proves that the list is complete.
        if !present.contains(&applicant.connection) {
            let reason = "the fence does not see this session on the server that the gateway's own \
                          connections reach; connect again, and if this persists, run `gateway \
                          install`";
            return Err(CallError::Unsupported(reason.into()));
        }
        self.abandoned.remove_absent(origin, &listed, &present);
        Ok(())
    }
}

fn report_spared(connections: &[u64], reason: &str) {
    tracing::warn!(
        ?connections,
        reason,
        "cannot prove that these numbers still name the holders' connections from before the \
         change of the primary, so they are not ended; if the process list shows an old job under \
         one of them, KILL it, because it is no longer fenced"
    );
}

#[cfg(test)]
mod tests {
    use lockd_fence::set::VerifiedTicket;
    use lockd_protocol::types::Token;

    use super::*;

    fn origin(server: &str, changes: u64) -> Origin {
        let server = server.into();
        Origin { server, changes }
    }

    fn set(lock: &str) -> TicketSet {
        let (lock, token) = (LockName::new(lock).unwrap(), Token(1));
        TicketSet::new(vec![VerifiedTicket { lock, token }]).unwrap()
    }

    fn list_of(count: usize) -> Abandoned {
        let (list, boot) = (Abandoned::default(), 1);
        for connection in (0..).take(count) {
            list.add(
                Thread { connection, boot },
                origin("a", 1),
                vec![LockName::new("job").unwrap()],
            );
        }
        list
    }

    #[test]
    fn a_connection_blocks_only_on_its_returned_server() {
        let blocks = |server, changes| list_of(1).blocks(&origin(server, changes), &set("other"));
        assert!(!blocks("a", 1) && !blocks("b", 2) && blocks("a", 3));
    }

    #[test]
    fn a_killed_connection_blocks_only_its_own_locks() {
        let (list, returned) = (list_of(1), origin("a", 3));
        list.list()[0].is_killed.store(true, Ordering::SeqCst);
        assert!(list.blocks(&returned, &set("job")) && !list.blocks(&returned, &set("other")));
    }

    #[test]
    fn a_reading_drops_only_absent_connections_of_its_server_that_were_listed_before_it() {
        let (list, returned, boot) = (list_of(2), origin("a", 3), 1);
        let add = |connection, origin| list.add(Thread { connection, boot }, origin, Vec::new());
        add(2, origin("b", 2));
        let listed = list.preceding(&returned);
        add(3, origin("a", 1));
        list.remove_absent(&returned, &listed, &HashSet::from([1]));
        assert_eq!(list.remove(|_| true), [1, 2, 3]);
    }

    #[test]
    fn a_full_list_drops_its_oldest_connection() {
        let numbers = list_of(MYSQL_ABANDONED_MAX + 1).remove(|_| true);
        assert_eq!((numbers.len(), numbers[0]), (MYSQL_ABANDONED_MAX, 1));
    }
}
