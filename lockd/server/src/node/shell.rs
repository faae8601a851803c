//! The node's event loop: passes each input to the core, and carries out the work that it returns.
//!
//! Everything except disk I/O runs on one thread. Readers pass their input to the core and wake the
//! loop, which processes all of it in one iteration.

use std::cell::{RefCell, RefMut};
use std::collections::HashMap;
use std::convert::Infallible;
use std::future::Future;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use lockd_core::limits::LEADER_DOUBT;
use lockd_core::node::clients::ConnectionId;
use lockd_core::node::{Core, Work};
use lockd_protocol::peer::Introduction;
use lockd_protocol::rights::Rights;
use lockd_protocol::roles::Role;
use lockd_protocol::{HostPort, NodeId};
use lockd_runtime::reach;
use paxos::{PeerMemory, Time, WriteBatch};
use quinn::{Connection, ConnectionError};
use tokio::sync::{Notify, watch};
use tokio::task::spawn_local;
use tokio::time::{Instant, sleep, timeout};

use super::addresses::AddressBook;
use super::clients::address_text;
use super::compactor::Compactor;
use super::dial::Ended;
use super::files::FileJob;
use super::incarnations::{PeerIncarnations, Refusal, is_rollback};
use super::monitoring::Monitoring;
use super::peers::Links;
use super::report::{Done, Reports};
use super::revoked::Revoked;
use super::worker::Worker;
use super::{ServeError, clock, store_error, transport};
use crate::limits::{CATCH_UP_MAX, HAND_OVER_MAX, HAND_OVER_RETRY, LAST_REDIRECTS};

/// The threads that do the node's file work.
pub(super) struct Threads {
    pub(super) disk: Worker<WriteBatch>,
    pub(super) files: Worker<FileJob>,
    pub(super) compactor: Compactor,
    pub(super) memory: Worker<PeerMemory>,
    pub(super) addresses: RefCell<AddressBook>,
    pub(super) _scrubber: Worker<Infallible>,
    /// The thread that records the log's progress in the marker file. It is dropped after the disk
    /// thread, so that the last marker covers the last write.
    pub(super) _marker: Worker<Infallible>,
    pub(super) reports: Reports,
}

/// State shared by a node's tasks.
pub(super) struct Shell {
    core: RefCell<Core>,
    wake: Arc<Notify>,
    threads: Threads,
    links: Links,
    incarnations: RefCell<PeerIncarnations>,
    writers: RefCell<HashMap<ConnectionId, Rc<Notify>>>,
    refused: RefCell<Option<ServeError>>,
    revoked: watch::Sender<Revoked>,
    /// Publishes the leader that this node knew at the last iteration of its loop.
    leader: watch::Sender<Option<NodeId>>,
    monitoring: Monitoring,
}

impl Shell {
    pub(super) fn new(
        core: Core,
        wake: Arc<Notify>,
        threads: Threads,
        links: Links,
        incarnations: PeerIncarnations,
        revoked: Revoked,
        monitoring: Monitoring,
    ) -> Shell {
        Shell {
            core: RefCell::new(core),
            wake,
            threads,
            links,
            incarnations: RefCell::new(incarnations),
            writers: RefCell::default(),
            refused: RefCell::default(),
            revoked: watch::Sender::new(revoked),
            leader: watch::Sender::new(None),
            monitoring,
        }
    }

    /// Borrows the node's core state machine. The borrow must not be held across an await.
    pub(super) fn core(&self) -> RefMut<'_, Core> {
        self.core.borrow_mut()
    }

    pub(super) fn links(&self) -> &Links {
        &self.links
    }

    /// Returns whether this node knows that another node is the leader.
    pub(super) fn follows(&self) -> bool {
        let leader = self.core().known_leader();
        leader.is_some_and(|leader| leader != self.links.hello().node)
    }

    /// Subscribes to changes of the known leader.
    pub(super) fn leader(&self) -> watch::Receiver<Option<NodeId>> {
        self.leader.subscribe()
    }

    /// Subscribes to the set of revoked certificates.
    pub(super) fn revoked(&self) -> watch::Receiver<Revoked> {
        self.revoked.subscribe()
    }

    pub(super) fn revoke(&self, revoked: Revoked) {
        self.revoked.send_replace(revoked);
    }

    pub(super) fn monitoring(&self) -> &Monitoring {
        &self.monitoring
    }

    /// Schedules an iteration of the node's loop. Call this after passing input to the core.
    pub(super) fn wake(&self) {
        self.wake.notify_one();
    }

    /// Registers a client connection. Returns its id and the notifier that wakes its writer.
    pub(super) fn join(
        &self,
        role: &Role,
        rights: Rights,
        address: SocketAddr,
    ) -> (ConnectionId, Rc<Notify>) {
        let id = self.core().joined(role, address_text(address));
        self.core().limit(id, rights);
        let notify = Rc::new(Notify::new());
        self.writers.borrow_mut().insert(id, notify.clone());
        (id, notify)
    }

    pub(super) fn leave(&self, id: ConnectionId) {
        self.core().client_left(id);
        self.writers.borrow_mut().remove(&id);
    }

    /// Admits or refuses the node that sent `introduction` and whose certificate names `peer`.
    pub(super) fn admit(
        self: &Rc<Shell>,
        peer: NodeId,
        introduction: Introduction,
    ) -> Result<(), Refusal> {
        let Introduction {
            hello,
            own,
            yours,
            log,
            take_over,
        } = introduction;
        let mut core = self.core();
        let mut incarnations = self.incarnations.borrow_mut();
        let this = self.links.hello();
        let started_again = incarnations.admit(this, core.members(), peer, &hello, log)?;
        self.threads
            .memory
            .order(incarnations.memory_of(core.members()));
        core.peer_seen(peer, hello.incarnation);
        if started_again {
            core.out_of_reach(peer);
        }
        if let Some(address) = own.filter(HostPort::is_reachable) {
            let mut addresses = self.threads.addresses.borrow_mut();
            addresses.note(peer, &address, core.members());
            core.announced(peer, address);
        }
        if let Some(address) = yours.filter(HostPort::is_reachable) {
            core.reached(this.node, address);
        }
        drop(core);
        if started_again {
            // The peer has restarted, so close the connection to its old process, which QUIC would
            // be slow to detect as dead.
            self.links.hang_up(peer);
            self.dial_members();
        }
        if take_over {
            self.core().take_over(clock::now(), peer);
        }
        Ok(())
    }

    /// Handles a closed peer connection. This node stops if the peer has recorded another disk for
    /// it. That peer may be the only one to notice, because this node may know none of the current
    /// members.
    pub(super) fn parted(&self, peer: NodeId, connection: &Connection) {
        let Some(ConnectionError::ApplicationClosed(close)) = connection.close_reason() else {
            return;
        };
        if close.error_code == transport::CLOSE_OTHER_DISK {
            let reason = String::from_utf8_lossy(&close.reason).into_owned();
            self.refused_as_other_disk(peer, reason);
        }
    }

    /// Ends this node because a peer refuses its disk, unless the peer must be wrong.
    ///
    /// A member's disk never changes. So if this node's own log names this disk, a peer that knows
    /// another one belongs to a lost cell of the same id, or to the cell that replaced this one.
    pub(super) fn refused_as_other_disk(&self, peer: NodeId, reason: String) {
        let own = self.links.hello();
        let logged = self
            .core()
            .members()
            .get(&own.node)
            .map(|it| it.incarnation);
        if is_rollback(&reason) || logged != Some(own.incarnation) {
            self.refuse(ServeError::OtherDisk { peer, reason });
        }
    }

    /// Stops this node because every peer belongs to another cell or refuses its certificate.
    pub(super) fn refused_as_foreign(&self, peer: NodeId, ended: Ended) {
        let reason = ended.reason;
        self.refuse(match ended.is_revoked {
            true => ServeError::Revoked { peer },
            false => ServeError::OtherCell { peer, reason },
        });
    }

    /// Stops this node because its socket has failed.
    pub(super) fn socket_failed(&self) {
        self.refuse(ServeError::Socket);
    }

    fn refuse(&self, error: ServeError) {
        self.refused.borrow_mut().get_or_insert(error);
        self.wake();
    }

    /// Runs the loop until `shutdown` completes or the node fails. A leader hands over before it
    /// stops.
    pub(super) async fn run(
        self: &Rc<Shell>,
        shutdown: impl Future<Output = ()>,
    ) -> Result<(), ServeError> {
        self.dial_members();
        self.take_turns(shutdown, || false).await?;
        let is_dispensable = || !self.core().is_indispensable();
        self.take_turns(sleep(CATCH_UP_MAX), is_dispensable).await?;
        self.hand_over().await
    }

    /// Hands the leadership over to another node, if this node leads.
    async fn hand_over(self: &Rc<Shell>) -> Result<(), ServeError> {
        let is_reachable = |node| self.links.remote(node).is_some();
        let end = Instant::now() + HAND_OVER_MAX.max(2 * self.core().patience());
        let mut asked = None;
        while Instant::now() < end && !self.follows() {
            // Ask only one successor at a time to take over the leadership: two would split the
            // vote.
            let next = asked.filter(|asked| is_reachable(*asked));
            let Some(successor) = next.or_else(|| self.core().successor(is_reachable)) else {
                // There is no successor to hand over to: this node does not lead, or the whole cell
                // is stopping.
                return Ok(());
            };
            if asked.replace(successor) != Some(successor) {
                tracing::info!(
                    %successor,
                    "this node is stopping, and asks another node to take over as leader"
                );
            }
            self.ask_to_take_over(successor);
            // Keep running until the successor leads, because it may need this node's vote and log
            // entries, and the handover request may get lost.
            let is_done = || self.follows() || !is_reachable(successor);
            self.take_turns(sleep(HAND_OVER_RETRY), is_done).await?;
        }
        if asked.is_some() {
            // After the handover, keep running long enough to redirect the clients to the new
            // leader.
            self.take_turns(sleep(LAST_REDIRECTS), || false).await?;
        }
        Ok(())
    }

    /// Runs the node's loop until `end` completes, or `is_enough` returns true after an iteration.
    async fn take_turns(
        self: &Rc<Shell>,
        end: impl Future<Output = ()>,
        is_enough: impl Fn() -> bool,
    ) -> Result<(), ServeError> {
        tokio::pin!(end);
        let (mut timer, mut armed) = (Box::pin(tokio::time::sleep_until(Instant::now())), None);
        loop {
            let due = self.turn()?;
            if is_enough() {
                return Ok(());
            }
            if armed.replace(due) != Some(due) {
                timer.as_mut().reset(instant_of(due));
            }
            tokio::select! {
                () = self.wake.notified() => {}
                () = &mut timer => {
                    armed = None;
                    // Yield, so that back-to-back iterations of the loop do not starve the tasks
                    // that read from sockets.
                    tokio::task::yield_now().await;
                }
                () = &mut end => return Ok(()),
            }
        }
    }

    fn turn(self: &Rc<Shell>) -> Result<Time, ServeError> {
        if let Some(error) = self.refused.borrow_mut().take() {
            return Err(error);
        }
        let now = clock::now();
        let mut core = self.core();
        for done in self.threads.reports.take() {
            hand_in(&mut core, now, done)?;
        }
        let work = core.turn(now)?;
        core.turn_ended(clock::now());
        let due = core.next_turn();
        let due = core.next_doubt().map_or(due, |doubt| due.min(doubt));
        self.monitoring.turned(&core, now);
        let leader = core.known_leader();
        self.leader
            .send_if_modified(|known| std::mem::replace(known, leader) != leader);
        drop(core);
        self.carry_out(work);
        Ok(due)
    }

    fn carry_out(self: &Rc<Shell>, work: Work) {
        let Threads {
            disk,
            files,
            compactor,
            ..
        } = &self.threads;
        work.writes.into_iter().for_each(|batch| disk.order(batch));
        if work.peers_changed {
            self.dial_members();
        }
        for (to, message) in &work.messages {
            self.links.send(*to, message);
        }
        let loads = work.loads.into_iter().map(FileJob::Load);
        let chunk_loads = work.chunk_loads.into_iter().map(FileJob::LoadChunk);
        let chunks = work.chunks.into_iter().map(FileJob::StoreChunk);
        let free = work.discarded.into_iter().map(FileJob::Free);
        let orders = loads.chain(chunk_loads).chain(chunks).chain(free);
        orders.for_each(|order| files.order(order));
        if let Some(order) = work.compact {
            compactor.compact(order);
        }
        if let Some(leader) = work.doubtful_leader {
            spawn_local(ask_after(self.clone(), leader));
        }
        let writers = self.writers.borrow();
        for id in work.clients {
            if let Some(notify) = writers.get(&id) {
                notify.notify_one();
            }
        }
    }

    fn ask_to_take_over(self: &Rc<Shell>, successor: NodeId) {
        let shell = self.clone();
        spawn_local(async move { shell.links.hand_over(successor).await });
    }

    /// Updates the outgoing connections to match the core's list of peers.
    fn dial_members(&self) {
        self.links.redial();
    }
}

/// Asks a peer's machine whether its process still runs.
async fn ask_after(shell: Rc<Shell>, peer: NodeId) {
    let Some(remote) = shell.links.remote(peer) else {
        return;
    };
    if timeout(LEADER_DOUBT, reach::closed(remote)).await.is_ok() {
        tracing::info!(
            %peer,
            "the leader's process has ended; the remaining nodes will try to elect a new leader"
        );
        shell.core().peer_ended(clock::now(), peer);
        shell.wake();
    }
}

fn hand_in(core: &mut Core, now: Time, done: Done) -> Result<(), ServeError> {
    match done {
        Done::Persisted(id) => core.persisted(now, id),
        Done::Loaded(id, entries) => core.loaded(now, id, entries),
        Done::Damaged(slot) => core.damaged(now, slot),
        Done::SnapshotDamaged => core.snapshot_damaged(),
        Done::ChunkLoaded(id, bytes) => core.chunk_loaded(now, id, bytes),
        Done::ChunkStored(meta, stored) => core.chunk_stored(now, meta, stored),
        Done::SnapshotReady(meta, state) => core.snapshot_ready(now, meta, state),
        Done::SnapshotTaken(meta) => core.snapshot_taken(now, meta),
        Done::NotTaken(failure) => core.compact_failed(now, &failure),
        Done::Diverged(slot) => core.diverged(slot),
        Done::Unreadable(reason) => return Err(ServeError::Unreadable(reason)),
        Done::Failed(error) => return Err(store_error::failed(error)),
    }
    Ok(())
}

fn instant_of(due: Time) -> Instant {
    Instant::now() + Duration::from_micros(due.micros_since(clock::now()))
}
