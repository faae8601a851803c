//! The replica: takes inputs, hands each to the part that it concerns, and moves between roles.
//!
//! This file only dispatches; the logic of each part is in that part's file.

use std::cmp::Ordering;

use bytes::Bytes;

use crate::candidate::Candidate;
use crate::core::Core;
use crate::election::Election;
use crate::interface::{
    Config, ConfigError, Input, NotLeader, Output, ProposeError, Role, Status, Timing,
};
use crate::leader::Leader;
use crate::learn::Learning;
use crate::message::{Body, Entries, Fetch, Message, Prepare, Reject};
use crate::removal::Removal;
use crate::serve;
use crate::slow_leader::Monitor;
use crate::stored::{Recovered, SnapshotMeta};
use crate::types::{Ballot, ConfirmNumber, Entry, NodeId, PersistId, Slot, Time};
use crate::validate::{epoch_of, is_sound};
use succession::Succession;

#[cfg(feature = "model")]
mod model;
mod pings;
mod succession;
#[cfg(test)]
mod tests;

/// One replica of the log. It does nothing by itself: hand it inputs, then drain its outputs.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(not(feature = "model"), derive(Hash))]
pub struct Replica {
    pub(crate) core: Core,
    pub(crate) election: Election,
    pub(crate) learning: Learning,
    pub(crate) removal: Option<Removal>,
    pub(crate) state: State,
    /// The last slot that was damaged on disk; kept until all damage is repaired.
    damaged: Option<Slot>,
    succession: Succession,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum State {
    Follower,
    Candidate(Candidate),
    Leader(Leader),
}

#[cfg_attr(feature = "sim", planted::bugs)]
impl Replica {
    /// Builds a replica that resumes from `recovered`.
    ///
    /// # Errors
    ///
    /// If the configuration contradicts itself or the recovered state.
    pub fn new(config: Config, recovered: Recovered, now: Time) -> Result<Replica, ConfigError> {
        config.validate(&recovered)?;
        let mut core = Core::new(&config, recovered, now);
        let removed = core.membership.has_removed(core.node);
        let epoch = core.epoch();
        let removal = removed.then(|| Removal::begin(&mut core, epoch));
        Ok(Replica {
            damaged: core.acceptor.damaged(),
            learning: Learning::new(now, core.acceptor.log().end()),
            core,
            election: Election::new(now, config.seed),
            removal,
            state: State::Follower,
            succession: Succession::default(),
        })
    }

    /// Lowers the replica's limits, so that a test reaches them with little work.
    #[cfg(feature = "sim")]
    pub fn tighten(&mut self, bounds: crate::limits::Bounds) {
        self.core.acceptor.tighten(bounds);
    }

    /// Handles one input. Any number of inputs may be handled before the outputs are drained; their
    /// effects are then batched.
    pub fn handle(&mut self, now: Time, input: Input) {
        self.pass_time(now);
        match input {
            Input::Tick => {}
            Input::Message { from, message } => {
                let sound = is_sound(self.core.node, from, &message);
                self.measure(from, &message);
                if sound && self.is_for_this_epoch(from, &message) {
                    self.on_message(from, message);
                }
            }
            Input::Persisted(id) => self.on_persisted(id),
            Input::Loaded { id, entries } => {
                if !serve::on_loaded(&mut self.core, id, &entries) {
                    self.learning.read_again();
                }
            }
            Input::Damaged(slot) => self.learning.note_damaged(&mut self.core, slot),
            Input::SnapshotTaken(meta) => self.on_snapshot_taken(meta),
            Input::ChunkLoaded { id, bytes } => serve::on_chunk_loaded(&mut self.core, id, bytes),
            Input::ChunkStored { meta, stored } => {
                self.learning.on_chunk_stored(&mut self.core, &meta, stored);
            }
            Input::SnapshotReady(meta) => {
                if self.learning.on_ready(&meta) {
                    self.on_snapshot_ready(meta);
                }
            }
            Input::TakeOver { from } => self.take_over(from),
            Input::PeerEnded(peer) => self.election.peer_ended(self.core.now, peer),
        }
        self.change_epoch();
        self.core.leaves_the_lead = self.learning.leaves_the_lead(&self.core);
        self.learning.reread(&mut self.core);
        self.tell_repaired();
        self.tick();
        self.core.announce(self.role());
    }

    /// Proposes a payload and returns its slot. The proposal is decided if the entry that
    /// [`Output::Apply`] hands out for this slot has this leadership's ballot as its origin.
    ///
    /// # Errors
    ///
    /// If this replica does not lead, or the payload is too large, or too much is undecided.
    pub fn propose(&mut self, now: Time, payload: Bytes) -> Result<Slot, ProposeError> {
        self.pass_time(now);
        let leader = self.election.leader();
        match &mut self.state {
            State::Leader(state) => {
                let slot = state.propose(&mut self.core, payload)?;
                self.succession
                    .monitor
                    .disk
                    .on_proposed(self.core.now, slot);
                Ok(slot)
            }
            _ => Err(ProposeError::NotLeader { leader }),
        }
    }

    /// Asks for a confirmation that this replica still leads. The number returned is answered by
    /// [`Output::Confirmed`] with this or a higher number, unless the leadership ends before.
    ///
    /// # Errors
    ///
    /// If this replica does not lead, or the epoch that it leads is about to end.
    pub fn confirm(&mut self, now: Time) -> Result<ConfirmNumber, NotLeader> {
        self.pass_time(now);
        let leader = self.election.leader();
        match &mut self.state {
            State::Leader(state) => state.confirm(&self.core).ok_or(NotLeader { leader: None }),
            _ => Err(NotLeader { leader }),
        }
    }

    /// Returns the next action for the driver, in order; `None` when there is nothing more for now.
    pub fn poll_output(&mut self) -> Option<Output> {
        if let Some(output) = self.core.pop_output() {
            return Some(output);
        }
        // All inputs have been handled, so batch their effects into one disk write and one message
        // to each peer.
        if let Some(batch) = self.core.acceptor.begin_write(self.core.now) {
            self.core.output(Output::Persist(batch));
        }
        if let State::Leader(leader) = &mut self.state {
            leader.replicate(&mut self.core);
        }
        self.core.pop_output()
    }

    /// Returns the latest time at which the driver must pass in [`Input::Tick`].
    #[must_use]
    pub fn next_timer(&self) -> Time {
        let role = match &self.state {
            State::Follower if !self.core.is_member() => Time(u64::MAX),
            State::Follower => self.election.next_timer(&self.core),
            State::Candidate(candidate) => candidate.next_timer(),
            State::Leader(leader) => leader.next_timer(),
        };
        let learning = self.learning.next_timer(&self.core);
        learning
            .into_iter()
            .chain(self.next_ping())
            .chain(self.succession.comparison.as_ref().map(|it| it.ends))
            .fold(role, Time::min)
    }

    /// Returns this replica's current role.
    #[must_use]
    pub fn role(&self) -> Role {
        match &self.state {
            State::Follower if !self.core.is_member() => Role::Learner,
            State::Follower => Role::Follower {
                leader: self.election.leader(),
            },
            State::Candidate(_) => Role::Candidate,
            State::Leader(leader) => leader.role(),
        }
    }

    /// On a follower, returns its leader and the time at which that leader was last heard.
    #[must_use]
    pub fn leader_heard(&self) -> Option<(NodeId, Time)> {
        match &self.state {
            State::Follower => self.election.leader_heard(),
            State::Candidate(_) | State::Leader(_) => None,
        }
    }

    /// Returns the replica's status, for operators and metrics.
    #[must_use]
    pub fn status(&self) -> Status {
        let acceptor = &self.core.acceptor;
        Status {
            role: self.role(),
            promised: acceptor.promised(),
            ballot: acceptor.accepted(),
            membership: self.core.membership.clone(),
            snapshot: acceptor.snapshot().cloned(),
            damaged: acceptor.damaged(),
            learners: self.core.learners.all(),
            first: acceptor.log().first(),
            end: acceptor.log().end(),
            decided: acceptor.log().decided(),
            peers: match &self.state {
                State::Leader(leader) => leader.peers(self.core.now),
                _ => Vec::new(),
            },
            write_in_flight: acceptor.durable().is_writing(),
        }
    }

    /// Whether this replica has no log write in flight. A driver that gathers commands proposes its
    /// next batch only then, so batches grow with the load.
    #[must_use]
    pub fn idle_for_proposals(&self) -> bool {
        !self.core.acceptor.durable().is_writing()
    }

    /// Whether the log has entries that are not known to be decided.
    #[must_use]
    pub fn has_undecided(&self) -> bool {
        self.core.acceptor.log().open_slots() > 0
    }

    /// Returns the timeouts and intervals that this replica was configured with.
    #[must_use]
    pub fn timing(&self) -> Timing {
        self.core.timing
    }

    pub(crate) fn pass_time(&mut self, now: Time) {
        let passed = now.micros_since(self.core.now);
        let stalled = passed > self.core.timing.leader_timeout_micros / 2;
        self.core.now = self.core.now.max(now);
        self.core.trips.pass_time(&self.core.timing, now);
        if stalled {
            self.core.acceptor.durable_mut().forgive_stall(now);
            if let State::Leader(leader) = &mut self.state {
                leader.forgive_stall(now);
                self.core
                    .learners
                    .forgive_stall(passed.min(self.core.timing.longest_patience()));
            }
        }
    }

    fn tick(&mut self) {
        self.finish_comparison();
        let core = &mut self.core;
        let goes_on = match &mut self.state {
            State::Follower if !core.is_member() => true,
            State::Follower => {
                if self.election.tick(core) {
                    self.campaign();
                }
                true
            }
            State::Candidate(candidate) => candidate.tick(core),
            State::Leader(leader) => !core.leaves_the_lead && leader.tick(core),
        };
        if !goes_on {
            self.step_down();
        }
        self.learning.tick(&mut self.core);
        if self.next_ping().is_some_and(|due| due <= self.core.now) {
            self.core.ping();
        }
    }

    /// Reports the repair once all damaged entries are replaced and durable.
    fn tell_repaired(&mut self) {
        let acceptor = &self.core.acceptor;
        let whole = acceptor.damaged().is_none() && acceptor.durable().is_clean();
        if let Some(slot) = self.damaged.take_if(|_| whole) {
            self.core.output(Output::Repaired(slot));
        }
    }

    pub(crate) fn campaign(&mut self) {
        let Some(ballot) = self.election.next_ballot(&self.core) else {
            return;
        };
        self.election.start_over();
        self.state = State::Candidate(Candidate::begin(&mut self.core, ballot));
    }

    pub(crate) fn step_down(&mut self) {
        if !matches!(self.state, State::Follower) {
            self.state = State::Follower;
            self.election.start_over();
        }
        self.core.announce(self.role());
    }

    /// Whether a message may be acted on under the present membership. Tells a sender in an older
    /// epoch that it is behind, and fetches entries from a sender in a newer one.
    fn is_for_this_epoch(&mut self, from: NodeId, message: &Message) -> bool {
        let Some(epoch) = epoch_of(message) else {
            return true;
        };
        match epoch.cmp(&self.core.epoch()) {
            Ordering::Less => self.answer_outdated(from),
            Ordering::Equal => return self.core.is_member() && self.core.peers.contains(&from),
            Ordering::Greater => self.learning.offered(&mut self.core, from),
        }
        false
    }

    fn on_message(&mut self, from: NodeId, message: Message) {
        let core = &mut self.core;
        match message.body {
            Body::Prepare(prepare) => self.on_prepare(from, prepare),
            Body::Behind(behind) => self.learning.on_behind(core, from, behind.decided),
            Body::Learn(learn) => serve::on_learn(core, from, message.epoch, learn),
            Body::Learned(learned) => {
                self.step_down_if_contradicted(&learned.entries);
                let core = &mut self.core;
                if let State::Candidate(candidate) = &mut self.state {
                    let leader = candidate.on_learned(core, from, learned);
                    self.lead(leader);
                } else {
                    self.learning.on_learned(core, from, learned);
                }
                self.give_way();
            }
            Body::Offer(offer) => {
                if let State::Candidate(candidate) = &mut self.state
                    && candidate.adopts_from(from)
                {
                    // The entries that the candidate lacks exist only in a snapshot, so it must
                    // step down and catch up before it can lead.
                    self.step_down();
                    self.learning.offered(&mut self.core, from);
                } else {
                    self.learning.on_offer(core, from, offer);
                }
            }
            Body::FetchChunk(fetch) => serve::on_fetch_chunk(core, from, fetch),
            Body::Chunk(chunk) => self.learning.on_chunk(core, from, chunk),
            Body::Removed => self.on_removed(from, message.epoch),
            Body::Sync(sync) => {
                if self.admit_leader(from, sync.ballot) {
                    let answer = self.core.acceptor.on_sync(sync);
                    self.core.apply_decided();
                    self.core.answer(from, answer);
                }
            }
            Body::Accept(accept) => {
                if self.admit_leader(from, accept.ballot) {
                    let answer = self.core.acceptor.on_accept(accept);
                    self.core.apply_decided();
                    self.core.answer(from, answer);
                }
            }
            Body::Promise(promise) => match &mut self.state {
                State::Candidate(candidate) => {
                    let leader = candidate.on_promise(&mut self.core, from, promise);
                    self.lead(leader);
                }
                State::Leader(leader) => leader.on_late_promise(&mut self.core, from, promise),
                _ => {}
            },
            Body::Entries(entries) => {
                if let State::Candidate(candidate) = &mut self.state {
                    let leader = candidate.on_entries(&mut self.core, from, entries);
                    self.lead(leader);
                }
            }
            Body::Accepted(accepted) => {
                if let State::Leader(leader) = &mut self.state {
                    leader.on_accepted(&mut self.core, from, accepted);
                    self.succession.monitor.disk.on_accepted(&self.core, leader);
                }
            }
            Body::Fetch(fetch) => self.on_fetch(from, fetch),
            Body::Reject(reject) => self.on_reject(reject),
            Body::TakeOver(request) => self.on_take_over(request),
            // `measure` has answered the ping.
            Body::Ping(_) => {}
            Body::Pong(pong) => self.on_pong(from, pong),
        }
    }

    /// A leader steps down if decided entries of earlier ballots contradict its log, because a
    /// later leader must have adopted them. If it continued, its followers would take their own
    /// entries in those slots for the decided ones.
    fn step_down_if_contradicted(&mut self, decided: &[Entry]) {
        let State::Leader(leader) = &self.state else {
            return;
        };
        let log = self.core.acceptor.log();
        let contradicts = |entry: &Entry| {
            entry.slot > log.decided()
                && entry.origin < leader.ballot()
                && log.origin(entry.slot) != Some(entry.origin)
        };
        if decided.iter().any(contradicts) {
            self.step_down();
        }
    }

    /// A leader or candidate steps down when it learns an entry of a later leader.
    fn give_way(&mut self) {
        let own = match &self.state {
            State::Follower => return,
            State::Candidate(candidate) => candidate.ballot(),
            State::Leader(leader) => leader.ballot(),
        };
        if own < self.core.acceptor.promised() {
            self.step_down();
        }
    }

    fn on_prepare(&mut self, from: NodeId, prepare: Prepare) {
        if !self.core.is_whole() {
            // A node with a damaged log must not promise: it could not report its accepted entries,
            // or supply them to the candidate. A leader elected without it repairs its log.
            return;
        }
        if self.admit(from, prepare.ballot) && self.core.acceptor.accepted() != prepare.ballot {
            self.election.heard(&self.core, None);
            let promise = self.core.acceptor.describe();
            self.core.send_when_durable(from, Body::Promise(promise));
        }
    }

    /// Returns whether a message under `ballot` may be handled, and if so promises the ballot.
    fn admit(&mut self, from: NodeId, ballot: Ballot) -> bool {
        self.election.saw_ballot(ballot);
        let promised = self.core.acceptor.promised();
        if ballot < promised {
            self.core
                .send(from, Body::Reject(Reject { ballot, promised }));
            return false;
        }
        if ballot != promised {
            self.step_down();
            self.election.start_over();
            self.core.acceptor.promise(ballot);
        }
        true
    }

    fn admit_leader(&mut self, from: NodeId, ballot: Ballot) -> bool {
        let admitted = self.admit(from, ballot);
        if admitted {
            self.election.heard(&self.core, Some(from));
            self.core.announce(self.role());
        }
        admitted
    }

    fn lead(&mut self, leader: Option<Leader>) {
        if let Some(leader) = leader {
            let is_requested = self.succession.requested == Some(leader.ballot());
            self.succession.monitor = Monitor::new(self.core.now, is_requested);
            self.state = State::Leader(leader);
            self.core.announce(self.role());
        }
    }

    fn on_fetch(&mut self, from: NodeId, fetch: Fetch) {
        if !self.core.acceptor.still_serves(&fetch) {
            return;
        }
        let log = self.core.acceptor.log();
        let last = fetch.last.min(log.end());
        if fetch.first > last {
            return;
        }
        let entries = log.message_part(fetch.first, last);
        if !entries.is_empty() {
            let ballot = fetch.ballot;
            self.core
                .send(from, Body::Entries(Entries { ballot, entries }));
        }
    }

    fn on_reject(&mut self, reject: Reject) {
        self.election.saw_ballot(reject.promised);
        let rejected = match &self.state {
            State::Follower => false,
            State::Candidate(_) | State::Leader(_) => {
                self.core.acceptor.promised() == reject.ballot
            }
        };
        if rejected {
            self.step_down();
        }
    }

    fn on_persisted(&mut self, id: PersistId) {
        let micros = self.core.acceptor.durable().write_micros(self.core.now);
        self.succession.last_write_micros = micros;
        let finished = self.core.acceptor.end_write(id);
        for (to, body) in finished.released {
            self.core.send(to, body);
        }
        for slot in finished.repaired {
            self.learning.repaired(slot);
            self.core.output(Output::Repaired(slot));
        }
        match &mut self.state {
            State::Follower => {}
            State::Candidate(candidate) => {
                let leader = candidate.on_persisted(&mut self.core);
                self.lead(leader);
            }
            State::Leader(leader) => {
                leader.advance(&mut self.core);
                let monitor = &mut self.succession.monitor;
                monitor.on_persisted(&mut self.core, leader, micros);
            }
        }
        self.learning.go_on(&mut self.core);
    }

    fn on_snapshot_ready(&mut self, meta: SnapshotMeta) {
        let newer = meta.slot > self.core.acceptor.log().decided();
        if newer {
            self.install(meta);
        } else {
            self.on_snapshot_taken(meta);
        }
    }

    /// Compacts the log up to a new snapshot, except for a tail kept for peers that lag a little. A
    /// leader also keeps the entries that its slowest follower still lacks.
    fn on_snapshot_taken(&mut self, meta: SnapshotMeta) {
        let acceptor = &self.core.acceptor;
        let newer = acceptor.snapshot().is_none_or(|old| old.slot < meta.slot);
        let log = acceptor.log();
        if !newer || meta.slot > log.decided().min(acceptor.durable().clean_end()) {
            return;
        }
        let bounds = log.bounds();
        let tail = Slot(log.decided().0.saturating_sub(bounds.tail_slots));
        let cap = Slot(log.decided().0.saturating_sub(bounds.log_slots));
        let mut keep_after = meta.slot.min(tail);
        if let State::Leader(leader) = &self.state
            && let Some(slowest) = leader.slowest_live(&self.core)
        {
            keep_after = keep_after.min(slowest.max(cap));
        }
        // Damaged entries that the snapshot covers are no longer needed.
        if let Some(damaged) = self.learning.damaged_up_to(meta.slot) {
            keep_after = keep_after.max(damaged);
        }
        self.core.acceptor.snapshot_taken(meta, keep_after.next());
        self.dispense_with_damaged(keep_after);
    }

    /// Reports damaged entries up to `last` as repaired, because they are no longer needed.
    pub(crate) fn dispense_with_damaged(&mut self, last: Slot) {
        for slot in self.learning.dispense_with(last) {
            self.core.output(Output::Repaired(slot));
        }
    }
}
