//! The gateway's list of its fenced connections, and of the doubts about their registrations.
//! Performs no I/O; `replacement` asks the server and ends connections.
//!
//! A successor finds a fenced connection only through its row in `fence.session`. A restore, a new
//! installation and `TRUNCATE` lose those rows. Each of them gives the table a new file, whose
//! number no dump restores, and every admission returns that number in a [`Stamp`]. `VACUUM FULL`
//! changes the number too, so a new stamp only puts all connections in doubt until the fence has
//! been asked about each.
//!
//! Answers arrive in any order, and stamps have none. So each change of the stamp begins a
//! [`Generation`], and an answer proves a registration only if its whole call fell into the current
//! generation. For example, a login is registered in the old fence, but its answer arrives after a
//! successor's from the new fence. That login is then listed as doubted, and never gets to write.

use std::collections::HashMap;
use std::sync::Arc;

use tokio::sync::watch;

use super::incarnation::{Backend, Incarnation};

/// Identifies the storage of a fence's registrations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Stamp {
    pub(super) server: Incarnation,
    /// The file of `fence.session`, or `None` if that table is missing.
    pub(super) file: Option<u32>,
}

/// A period in which all answers had the same stamp.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Generation(u64);

/// The means to end a client's session from another task.
pub(crate) struct Handle {
    pub(super) cancel_key: Vec<u8>,
    is_lost: watch::Sender<bool>,
}

impl Handle {
    pub(super) fn new(cancel_key: Vec<u8>) -> Arc<Handle> {
        let is_lost = watch::Sender::new(false);
        Arc::new(Handle {
            cancel_key,
            is_lost,
        })
    }

    /// Waits until the fence is known to have lost the session's registration. The session must
    /// then close its connection to the server.
    pub(crate) async fn lost(&self) {
        // This cannot fail, because `self` has the sender.
        let _ = self.is_lost.subscribe().wait_for(|it| *it).await;
    }

    pub(super) fn is_lost(&self) -> bool {
        *self.is_lost.borrow()
    }
}

/// The fenced connections. Each stays listed until it releases its tickets or its backend has
/// ended, because a backend can commit after its client has gone.
#[derive(Default)]
pub(super) struct Roster {
    stamp: Option<Stamp>,
    generation: Generation,
    confirmed: HashMap<Backend, Arc<Handle>>,
    /// The connections whose registration is unconfirmed in this generation, or lost.
    doubted: HashMap<Backend, Arc<Handle>>,
}

impl Roster {
    pub(super) fn generation(&self) -> Generation {
        self.generation
    }

    /// Returns the server of the latest answer.
    pub(super) fn server(&self) -> Option<Incarnation> {
        self.stamp.map(|stamp| stamp.server)
    }

    /// Records the stamp of an answer.
    pub(super) fn observe(&mut self, stamp: Stamp) {
        if self.stamp.replace(stamp).is_some_and(|last| last != stamp) {
            self.generation.0 += 1;
            self.doubted.extend(self.confirmed.drain());
        }
    }

    /// Lists a connection that was registered by an admission that began in `asked_in`.
    pub(super) fn enter(&mut self, backend: Backend, handle: Arc<Handle>, asked_in: Generation) {
        self.remove(backend);
        match asked_in == self.generation && !handle.is_lost() {
            true => self.confirmed.insert(backend, handle),
            false => self.doubted.insert(backend, handle),
        };
    }

    /// Removes a connection that can no longer write under its tickets.
    pub(super) fn remove(&mut self, backend: Backend) {
        self.confirmed.remove(&backend);
        self.doubted.remove(&backend);
    }

    /// Removes the ended sessions of all other servers, which the gateway can no longer ask.
    pub(super) fn abandon_all_but(&mut self, server: Incarnation) {
        self.doubted
            .retain(|backend, handle| backend.server == server || Arc::strong_count(handle) > 1);
    }

    pub(super) fn all(&self) -> Vec<Backend> {
        let all = self.confirmed.keys().chain(self.doubted.keys());
        all.copied().collect()
    }

    /// Returns the connections for which an admission on this server has to wait.
    pub(super) fn doubted(&self, server: Incarnation) -> impl Iterator<Item = Backend> {
        let all = self.doubted.keys().copied();
        all.filter(move |backend| backend.server == server)
    }

    /// Records the fence's answer about a doubted connection, to a call that began in `asked_in`.
    /// Returns the connection's handle if its registration is lost.
    ///
    /// A denial from another generation is ignored too: a table that is rewritten during a query
    /// can look empty to that query.
    pub(super) fn resolve(
        &mut self,
        backend: Backend,
        is_registered: bool,
        asked_in: Generation,
    ) -> Option<Arc<Handle>> {
        let handle = Arc::clone(self.doubted.get(&backend)?);
        if asked_in == self.generation && !handle.is_lost() {
            match is_registered {
                true => self.enter(backend, Arc::clone(&handle), asked_in),
                false => handle.is_lost.send_modify(|it| *it = true),
            }
        }
        handle.is_lost().then_some(handle)
    }
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use super::*;

    fn server() -> Incarnation {
        Incarnation::parse("1").unwrap()
    }

    fn stamp(file: u32) -> Stamp {
        let (server, file) = (server(), Some(file));
        Stamp { server, file }
    }

    /// Lists a connection whose admission has returned this file.
    fn admit(roster: &mut Roster, pid: i32, file: u32, asked_in: Generation) -> Backend {
        let backend = Backend {
            server: server(),
            pid,
            started: SystemTime::UNIX_EPOCH,
            port: 0,
        };
        roster.observe(stamp(file));
        roster.enter(backend, Handle::new(Vec::new()), asked_in);
        backend
    }

    #[test]
    fn late_answers_from_a_replaced_fence_prove_no_registration() {
        let (mut roster, before) = (Roster::default(), Generation::default());
        let successor = admit(&mut roster, 1, 20, before);
        assert_eq!(roster.doubted(server()).count(), 0);
        let late = [2, 3].map(|pid| admit(&mut roster, pid, 10, before));
        roster.observe(stamp(20));
        let now = roster.generation();
        assert!(roster.resolve(successor, true, now).is_none());
        for backend in late {
            assert!(roster.resolve(backend, false, now).is_some());
            assert!(roster.resolve(backend, true, now).is_some());
        }
        assert_eq!(roster.doubted(server()).count(), 2);
    }

    #[test]
    fn a_check_that_overlaps_a_rewrite_decides_nothing() {
        let mut roster = Roster::default();
        let backend = admit(&mut roster, 1, 10, Generation::default());
        roster.observe(stamp(20));
        let asked_in = roster.generation();
        roster.observe(stamp(30));
        for is_registered in [false, true] {
            assert!(roster.resolve(backend, is_registered, asked_in).is_none());
            assert_eq!(roster.doubted(server()).count(), 1);
        }
    }

    #[test]
    fn connections_to_another_server_delay_no_admission() {
        let mut roster = Roster::default();
        admit(&mut roster, 1, 10, Generation::default());
        let server = Incarnation::parse("2").unwrap();
        roster.observe(Stamp {
            server,
            ..stamp(10)
        });
        assert_eq!(roster.doubted(server).count(), 0);
        roster.abandon_all_but(server);
        assert_eq!(roster.all(), []);
    }
}
