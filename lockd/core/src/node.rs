//! The node's centre: the replica, the lock state and the sessions' leases, without any I/O.
//!
//! The driver passes in each input ([`Core::client_frame`], [`Core::peer_message`],
//! [`Core::persisted`] ...), then calls [`Core::turn`] once per batch, and carries out the work
//! that it returns. So commands that arrive together go into the log together, and all that arrive
//! while the disk is busy become the next entry.
//!
//! * [`clients`]: connections, routes and outboxes.
//! * `frames`: handles client frames.
//! * `leading`: the leader's duties.
//! * [`quota`]: per-client quotas. `admission`: enforces them. `reservations`: bytes in flight.
//! * `identities`: each identity's connections, requests and refusals.
//! * `ages`: for how long locks have been held and waited for.
//! * `answers`: renewals and queries that wait for a confirmation.
//! * `pause`: the pause of a restored cell. `audit`: the log of operators' requests.
//! * `succession`: the successor of a leader that stops. `leaderless`: why no node leads.
//! * `leases`: session timers and renewals. `expiries`: the log of expired holders.
//! * `timers`: ends of waits and breaks. `abandoned`: the early expiry of a dead client's session.
//! * `proposals`: commands on their way into the log. `gathering` and `wave`: how long they wait.
//! * `watching`: sends changes to watches. [`history`]: recent changes kept for them.
//! * [`members`]: the membership and its changes. [`address_book`]: node addresses.
//! * `receipts`: whether logins were used.
//! * [`compaction`]: when a new snapshot is due.
//! * [`scrubbing`]: when the store is read again, and how fast.
//! * [`replay`]: a state that follows the log.
//! * [`metrics`]: metrics. `spans`: trace events.
//! * `work`: the I/O that a turn requests. `storage`: the results of disk I/O.

mod abandoned;
pub mod address_book;
mod admission;
mod ages;
mod answers;
mod audit;
pub mod clients;
pub mod compaction;
mod connections;
mod expiries;
mod frames;
mod gathering;
pub mod history;
mod identities;
mod leaderless;
mod leading;
mod leases;
pub mod members;
pub mod metrics;
#[cfg(feature = "model")]
mod model;
mod pause;
mod proposals;
pub mod quota;
mod receipts;
pub mod replay;
mod reservations;
pub mod scrubbing;
mod searches;
mod spans;
mod storage;
mod succession;
#[cfg(test)]
mod tests;
mod timers;
mod watching;
mod wave;
mod work;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use lockd_protocol::ticket::Signer;
use lockd_protocol::{CellId, NodeId};
use paxos::{
    Ballot, Entry, Epoch, Input, Membership, Message, Output, Replica, Slot, SnapshotMeta, Time,
};

use crate::limits::{LEADER_DOUBT, QUERIES_PER_TURN_MAX};
use crate::state::{Effect, State};
use address_book::AddressBook;
use answers::OwnQuestion;
use clients::{Clients, ConnectionId, Outgoing};
use compaction::{Compaction, CompactionBounds};
use expiries::LogRate;
use gathering::Gathering;
use history::HistoryBounds;
use leaderless::Leaderless;
use leading::Leading;
use members::Members;
use metrics::Counts;
use proposals::Proposals;
use quota::Quotas;
use replay::{Replay, apply_entry};
use storage::Damage;
use watching::Watching;
pub use work::{Chunk, ChunkLoad, Load, Work};

pub use lockd_protocol::spans::AUDIT;

const DOUBT_MICROS: u64 = LEADER_DOUBT.as_micros() as u64;

/// A node's configuration.
#[derive(Debug)]
pub struct Settings {
    pub cell: CellId,
    pub node: NodeId,
    pub signer: Signer,
    /// The thresholds at which the node makes a new snapshot.
    pub compaction: CompactionBounds,
    pub quotas: Quotas,
    /// Limits on the history of lock events that the node keeps for watches.
    pub history: HistoryBounds,
}

/// An error that stops the node.
#[derive(Debug, thiserror::Error)]
#[cfg_attr(feature = "model", derive(Clone))]
pub enum Fatal {
    /// This node was removed from the cell.
    #[error(
        "this node has been removed from the cell, which is in epoch {epoch} (the version of its \
         member list): the node's directory can be deleted; to add a node again, make a new \
         directory with `lockd member prepare`"
    )]
    Removed {
        /// The first known membership epoch that does not include this node.
        epoch: u32,
    },
    /// The node's lock state in memory differs from the state that its disk yields.
    #[error(
        "the state in memory differs from the log on disk at slot {slot}: this machine's memory or \
         disk is faulty, so this node must not continue; replace it"
    )]
    Diverged { slot: u64 },
    /// The replica wants to install a snapshot that the driver did not supply. This is a bug.
    #[error(
        "internal error: the snapshot of slot {slot} must be installed, but was not loaded; start \
         the node again"
    )]
    NotAtHand { slot: u64 },
    /// A decided log entry cannot be decoded by this version of the program.
    #[error(
        "the decided entry at slot {slot} of the replicated log cannot be read ({reason}): it was \
         written by a newer version of lockd; start that version instead"
    )]
    UnreadableEntry {
        slot: u64,
        /// The decoder's error message.
        reason: String,
    },
}

/// The logic of a node without its I/O: the Paxos replica, the lock state, leases and client
/// connections.
#[derive(Debug)]
#[cfg_attr(feature = "model", derive(Clone))]
pub struct Core {
    settings: Arc<Settings>,
    started: Time,
    /// The time at which the node's loop must run next; missing it by much means that the process
    /// stalled.
    due: Time,
    /// The time at which this node last probed whether the silent leader's process still runs.
    doubted: Time,
    replica: Replica,
    membership: Membership,
    members: Members,
    address_book: AddressBook,
    /// The disk identifier (incarnation) that each non-voting node reported.
    seen: BTreeMap<NodeId, u64>,
    state: State,
    applied: Slot,
    /// The ballot under which the last applied entry was first proposed.
    origin: Ballot,
    compaction: Compaction,
    /// A snapshot received from a peer, with its decoded state, ready to be installed.
    ready: Option<(SnapshotMeta, Box<State>)>,
    damage: Damage,
    counts: Counts,
    expired_locks: metrics::ExpiredLocks,
    log_rate: LogRate,
    /// The first slot that the log keeps; `None` until this node's first write to its store.
    log_first: Option<Slot>,
    clients: Clients,
    proposals: Proposals,
    /// The wait of the pending commands for more to share their entry, if they are waiting.
    gathering: Option<Gathering>,
    /// Queries that this node answers without a quorum, a few per iteration of its loop.
    own_questions: VecDeque<OwnQuestion>,
    /// Facts that only the node's I/O layer knows, for the report that operators can query.
    facts: BTreeMap<String, String>,
    leading: Option<Leading>,
    leaderless: Option<Leaderless>,
    watching: Watching,
    effects: Vec<Effect>,
    removed: Option<Epoch>,
    fatal: Option<Fatal>,
}

#[cfg_attr(feature = "sim", planted::bugs)]
impl Core {
    /// Creates a node from its replica and from `replay`, the state after all log entries that are
    /// known to be decided.
    #[must_use]
    pub fn new(settings: Settings, replica: Replica, replay: Replay, now: Time) -> Core {
        let status = replica.status();
        let watching = Watching::new(settings.history, replay.state.last_event());
        let compaction = Compaction::new(settings.compaction, status.snapshot, &replay);
        Core {
            settings: Arc::new(settings),
            started: now,
            due: now,
            doubted: now,
            replica,
            members: members::decode_members(&status.membership),
            membership: status.membership,
            address_book: AddressBook::default(),
            seen: BTreeMap::new(),
            state: replay.state,
            applied: replay.slot,
            origin: replay.origin,
            compaction,
            ready: None,
            damage: Damage::default(),
            counts: Counts::default(),
            expired_locks: metrics::ExpiredLocks::default(),
            log_rate: LogRate::default(),
            log_first: None,
            clients: Clients::default(),
            proposals: Proposals::default(),
            gathering: None,
            own_questions: VecDeque::new(),
            facts: BTreeMap::new(),
            leading: None,
            leaderless: None,
            watching,
            effects: Vec::new(),
            removed: None,
            fatal: None,
        }
    }

    /// Reports that a client's connection has closed.
    pub fn client_left(&mut self, connection: ConnectionId) {
        if let Some(leading) = &mut self.leading {
            let remembered = &mut leading.remembered;
            remembered.leaving(connection, &self.clients, &self.state);
        }
        self.clients.leave(connection);
        self.watching.leave(connection);
    }

    /// The replica, for the invariants of simulators and models.
    #[cfg(feature = "sim")]
    #[must_use]
    pub fn replica(&self) -> &Replica {
        &self.replica
    }

    /// The replicated state, as far as this node has applied it.
    #[must_use]
    pub fn state(&self) -> &State {
        &self.state
    }

    /// Returns whether this node is the leader and the first log entry of its leadership is
    /// decided.
    #[must_use]
    pub fn is_established(&self) -> bool {
        let leading = self.leading.as_ref();
        leading.is_some_and(|leading| leading.established)
    }

    /// Signs tickets with this key from now on.
    pub fn sign_with(&mut self, signer: Signer) {
        // The settings are shared only between a model checker's copies of a node, and a model
        // checker never changes the key.
        if let Some(settings) = Arc::get_mut(&mut self.settings) {
            settings.signer = signer;
        }
    }

    /// Handles a message from a peer, which its certificate identified as `from`.
    pub fn peer_message(&mut self, now: Time, from: NodeId, message: Message) {
        self.counts.hear(&message);
        let from = paxos::NodeId(from.0);
        self.replica.handle(now, Input::Message { from, message });
    }

    /// Takes the bytes that wait to be written to a client; `spare` becomes the connection's next
    /// output buffer.
    pub fn take_outgoing(&mut self, id: ConnectionId, spare: Vec<u8>) -> Option<Outgoing> {
        let outgoing = self.clients.take_outgoing(id, spare)?;
        let more = self.watching.has_room_again(id);
        Some(Outgoing { more, ..outgoing })
    }

    /// Processes all inputs since the last call, and returns the I/O that the driver must perform.
    ///
    /// # Errors
    /// [`Fatal`]: the node has to stop.
    pub fn turn(&mut self, now: Time) -> Result<Work, Fatal> {
        if self.replica.next_timer() <= now {
            self.replica.handle(now, Input::Tick);
        }
        self.judge_by_the_clock(now);
        self.log_rate.tick(now);
        self.clients.identities.tick(now);
        let mut work = Work {
            peers_changed: self.expects_another(),
            ..Work::default()
        };
        if let Some((leader, due)) = self.doubt()
            && due <= now
        {
            self.doubted = now;
            work.doubtful_leader = Some(leader);
        }
        let mut left = QUERIES_PER_TURN_MAX;
        self.answer_questions(now, &mut left);
        loop {
            self.propose(now);
            if !self.drain_replica(now, &mut work) {
                break;
            }
            self.answer_questions(now, &mut left);
        }
        self.watch_for_leader(now);
        self.answer_own_questions(now);
        self.note_ages(now);
        self.watching.catch_up(&self.state, &mut self.clients);
        let at = (self.applied, self.origin);
        work.compact = self
            .compaction
            .order(now, &self.state, at, &self.membership);
        // Discard a peer's snapshot that the replica did not install after all.
        let unused = self.ready.take().map(|(_, state)| state);
        work.discarded = work.discarded.or(unused);
        work.clients = self.clients.take_dirty();
        self.due = self.next_turn().max(now);
        self.fatal.take().map_or(Ok(work), Err)
    }

    /// Returns the time at which [`Core::turn`] must be called even if no input arrives.
    #[must_use]
    pub fn next_turn(&self) -> Time {
        if self.watching.is_busy() {
            return Time(0);
        }
        let mut next = self.replica.next_timer();
        next = self.gathering.map_or(next, |wait| next.min(wait.due));
        if let Some(leading) = self.leading.as_ref().filter(|leading| leading.established) {
            let own = [leading.leases.next_deadline(), leading.timers.next()];
            next = own.into_iter().flatten().fold(next, Time::min);
            if leading.has_questions() {
                next = next.min(self.due);
            }
        }
        if !self.own_questions.is_empty() {
            next = next.min(self.due);
        }
        next
    }

    /// Returns an additional deadline for [`Core::turn`], for a driver that can probe the leader's
    /// machine: see [`Work::doubtful_leader`].
    #[must_use]
    pub fn next_doubt(&self) -> Option<Time> {
        self.doubt().map(|(_, due)| due)
    }

    /// Returns the leader, and when to probe its machine if it stays silent.
    fn doubt(&self) -> Option<(NodeId, Time)> {
        let (leader, heard) = self.replica.leader_heard()?;
        let due = heard.max(self.doubted).plus_micros(DOUBT_MICROS);
        Some((NodeId(leader.0), due))
    }

    fn propose(&mut self, now: Time) {
        self.proposals.decided(self.applied);
        if self.gathers(now) {
            return;
        }
        while self.replica.idle_for_proposals() {
            let Some(payload) = self.proposals.take() else {
                return;
            };
            match self.replica.propose(now, payload.clone()) {
                Ok(slot) => {
                    self.proposals.proposed(slot, payload.len());
                    self.note_proposed(now, slot);
                    if let Some(leading) = &mut self.leading {
                        leading.wave.proposed(now);
                    }
                }
                // The replica cannot take a proposal now, so keep the commands. During a membership
                // change they wait for the change of role that ends it.
                Err(paxos::ProposeError::Busy | paxos::ProposeError::Stopping) => {
                    return self.proposals.put_back(payload);
                }
                // This node is no longer the leader, so drop the commands. Handling the change of
                // role redirects the clients.
                Err(_) => return,
            }
        }
    }

    /// Handles the replica's outputs. Returns whether there were any.
    fn drain_replica(&mut self, now: Time, work: &mut Work) -> bool {
        let mut any = false;
        while let Some(output) = self.replica.poll_output() {
            any = true;
            match output {
                Output::Apply(entries) => {
                    entries.iter().for_each(|entry| self.apply(now, entry));
                    work.applied.extend(entries);
                }
                Output::Confirmed { leadership, number } => {
                    self.confirmed(leadership, number);
                }
                Output::RoleChanged(role) => self.role_changed(now, role),
                Output::AskedToTakeOver(cause) => succession::log_request(cause),
                Output::SlowDuringProbation(cause) => succession::log_probation(cause),
                Output::TakingOver(request) => succession::log_take_over(request),
                Output::Install(meta) => work.discarded = self.install(meta),
                Output::Membership(membership) => {
                    self.membership_changed(membership);
                    work.peers_changed = true;
                }
                Output::Repaired(slot) => {
                    self.damage.repaired += 1;
                    tracing::info!(
                        slot = slot.0,
                        "a damaged entry of this node's log was repaired with a copy from another \
                         node"
                    );
                }
                Output::Removed(epoch) => {
                    self.removed = Some(epoch);
                    tracing::warn!(
                        epoch = epoch.0,
                        "this node has been removed from the cell; it exits when enough other \
                         nodes know that, so leave it running until then"
                    );
                }
                Output::Retired => {
                    let epoch = self.removed.unwrap_or(self.membership.epoch).0;
                    self.fatal = Some(Fatal::Removed { epoch });
                }
                Output::Persist(batch) => {
                    self.log_first = Some(batch.keep_from);
                    work.writes.push(batch);
                }
                order => work.take_order(order),
            }
        }
        any
    }

    fn apply(&mut self, now: Time, entry: &Entry) {
        debug_assert_eq!(
            entry.slot,
            self.applied.next(),
            "entries are applied in order"
        );
        self.applied = entry.slot;
        self.origin = entry.origin;
        self.compaction.applied(entry);
        let place = self.state.last_place();
        let mut effects = std::mem::take(&mut self.effects);
        if let Err(fatal) = apply_entry(&mut self.state, entry, &mut effects) {
            self.fatal = Some(fatal);
        }
        if let Some(leading) = &mut self.leading {
            leading.receipts.drop_ended(&effects);
            leading.reservations.applied(&effects);
            let waits = self.state.last_place() - place;
            self.counts.applied(waits, &effects);
            self.tell_spans(now, entry.slot, &effects);
            self.log_expiries(now, &effects);
            self.note_ended_grants(now, &effects);
        }
        for effect in effects.drain(..) {
            match effect {
                Effect::Changed(event) => self.watching.happened(event, &mut self.clients),
                effect if self.leading.is_some() => self.lead(now, effect),
                _ => {}
            }
        }
        self.effects = effects;
    }
}
