//! Catch-up: a replica asks its peers for decided entries that no leader sends it.
//!
//! This serves followers that are far behind, members that missed the end of an epoch, learners,
//! and nodes whose disk damaged an entry. One request is open at a time. Entries that have been cut
//! off every log arrive as a snapshot, part by part.
//!
//! A peer that failed to help is avoided, but never for good: each mark against a peer expires, and
//! a marked peer is still asked if there is no other.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use crate::core::Core;
use crate::limits::{OPEN_SLOTS_MAX, REPAIRS_MAX};
use crate::message::{Body, Chunk, Learn, Learned, Offer};
use crate::serve;
use crate::stored::SnapshotMeta;
use crate::transfer::Transfer;
use crate::types::{Entry, NodeId, Slot, Time};

/// A replica's catch-up state.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(not(feature = "model"), derive(Hash))]
pub(crate) struct Learning {
    asked: Option<Asked>,
    /// The peers whose last request has timed out, each with the time of that request.
    overdue: BTreeMap<NodeId, Time>,
    /// The peer to ask for missing entries next, if one has announced that it has them.
    helper: Option<NodeId>,
    /// The last slot of this log that a peer has reported as decided, if undecided entries precede
    /// it. A request may skip those entries: see `acceptor/held.rs`.
    held: Option<Slot>,
    /// When this non-voting node last switched to another peer for fetching the log.
    turned_at: Time,
    /// The peer that last failed to supply missing entries. Other peers are asked in its place.
    unhelpful: Option<Mark<NodeId>>,
    /// A peer and the snapshot that it failed to send, because the snapshot was replaced by a newer
    /// one or cannot be read. An offer of the same snapshot is declined.
    broken_off: Option<Mark<(NodeId, SnapshotMeta)>>,
    /// Round-robin counter over the peers that can be asked for missing entries.
    turn: usize,
    /// When a non-voting node next polls a peer for new entries.
    next_question: Time,
    transfer: Option<Transfer>,
    /// The decided slots whose entries are damaged on this node's disk.
    damaged: BTreeSet<Slot>,
    /// The damaged slot that was asked for last, and the peers that do not know that it was
    /// decided.
    unknown: (Slot, BTreeSet<NodeId>),
    /// The end of the readable log when the store was last asked for the entries after it.
    reread_at: Slot,
}

/// The request for decided entries that is in flight to a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Asked {
    node: NodeId,
    first: Slot,
    at: Time,
}

/// A record of a peer's failure to supply data, for which the peer is avoided as long as a
/// quorum is awaited.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Mark<T> {
    against: T,
    expires: Time,
}

impl<T> Mark<T> {
    fn new(core: &Core, against: T) -> Mark<T> {
        let expires = core.now.plus_micros(core.patience());
        Mark { against, expires }
    }

    fn applies_to(&self, core: &Core, other: &T) -> bool
    where
        T: PartialEq,
    {
        self.against == *other && core.now < self.expires
    }
}

#[cfg_attr(feature = "sim", planted::bugs)]
impl Learning {
    pub(crate) fn new(now: Time, end: Slot) -> Learning {
        Learning {
            asked: None,
            overdue: BTreeMap::new(),
            helper: None,
            held: None,
            turned_at: now,
            unhelpful: None,
            broken_off: None,
            turn: 0,
            next_question: now,
            transfer: None,
            damaged: BTreeSet::new(),
            unknown: (Slot::NONE, BTreeSet::new()),
            reread_at: end,
        }
    }

    /// Handles a report that `from` has decided up to `decided`.
    pub(crate) fn on_behind(&mut self, core: &mut Core, from: NodeId, decided: Slot) {
        if decided > core.acceptor.log().decided() {
            self.note_held(core, decided);
            self.offered(core, from);
        }
    }

    /// Handles a hint that `from` has decided more than this replica.
    pub(crate) fn offered(&mut self, core: &mut Core, from: NodeId) {
        self.helper = Some(from).filter(|from| !self.avoids(core, *from));
        if self.asked.is_none() && self.transfer.is_none() {
            self.ask_for_more(core);
        }
    }

    /// Simulates a timeout for the model checker: treats the pending request for entries as
    /// unanswered, and asks `node` next.
    #[cfg(feature = "model")]
    pub(crate) fn ask_now(&mut self, core: &mut Core, node: NodeId) {
        self.asked = None;
        self.helper = Some(node);
        self.ask_for_more(core);
    }

    /// Handles a report that a decided slot's entry is damaged on disk.
    pub(crate) fn note_damaged(&mut self, core: &mut Core, slot: Slot) {
        if let Some(own) = core.acceptor.snapshot().filter(|own| slot <= own.slot) {
            // The damaged entry is covered by the snapshot, so only peers could need it, and they
            // may have no copy to repair it from. Compact it out of the log.
            let own = own.clone();
            if core.acceptor.keep_from() <= slot {
                core.acceptor.snapshot_taken(own, slot.next());
            }
            return;
        }
        if core.acceptor.durable().is_unwritten(slot) {
            // The disk still has a superseded entry in this slot, and a pending write will replace
            // it, so do not repair it now.
            return;
        }
        let kept = core.acceptor.keep_from() <= slot && slot <= core.acceptor.log().decided();
        if kept && self.damaged.len() < REPAIRS_MAX {
            self.damaged.insert(slot);
        }
        if let Some(entry) = core.acceptor.log().get(slot).cloned() {
            core.acceptor.repair(entry);
        }
    }

    /// Records that a damaged entry has been repaired.
    pub(crate) fn repaired(&mut self, slot: Slot) {
        self.damaged.remove(&slot);
    }

    pub(crate) fn on_learned(&mut self, core: &mut Core, from: NodeId, learned: Learned) {
        self.measure_if_overdue(core, from);
        let Some(asked) = self.asked.filter(|asked| asked.node == from) else {
            return;
        };
        let first = learned.entries.first().map(|entry| entry.slot);
        if first.is_some_and(|first| first != asked.first) {
            return;
        }
        self.asked = None;
        self.note_unknown(from, asked.first, learned.decided);
        let repaired = self.repair_with(core, &learned.entries);
        let before = core.acceptor.log().decided();
        core.acceptor.learn(learned.entries);
        core.apply_decided();
        let decided = core.acceptor.log().decided();
        let more = learned.decided > decided;
        self.note_held(core, learned.decided);
        // The peer is not at fault if the request skipped too many entries.
        let skipped_too_many = self.first_to_learn(core) < asked.first;
        // Avoid a peer that cannot send the entries it knows of; stop asking one that is not ahead.
        let useful = decided > before || repaired || skipped_too_many;
        let more = more || self.next_damaged(core).is_some();
        self.unhelpful = (more && !useful).then(|| Mark::new(core, from));
        self.helper = (more && useful).then_some(from);
        let patience = 4 * core.timing.leader_timeout_micros;
        let long = core.now.micros_since(self.turned_at) >= patience;
        if !core.is_member() && long {
            // A joining node asks each member for entries in turn, so that the leader learns its
            // progress too.
            self.turned_at = core.now;
            self.next_question = core.now;
            self.helper = None;
        }
        self.go_on(core);
    }

    pub(crate) fn on_offer(&mut self, core: &mut Core, from: NodeId, offer: Offer) {
        self.measure_if_overdue(core, from);
        let asked = self.asked.take_if(|asked| asked.node == from);
        let decided = core.acceptor.log().decided();
        let newer = offer.meta.slot > decided;
        if asked.is_none() || (!newer && !self.mends(core, &offer.meta)) {
            return;
        }
        let offered = (from, offer.meta);
        let broken_off = self.broken_off.as_ref();
        if broken_off.is_some_and(|mark| mark.applies_to(core, &offered)) {
            // The peer has no newer snapshot and cannot send this one, so try another peer. If
            // there is no other, ask again only at the next heartbeat, to avoid a busy loop.
            self.unhelpful = Some(Mark::new(core, from));
            self.helper = None;
            if candidates(core).any(|node| node != from) {
                self.ask_for_more(core);
            }
            return;
        }
        let transfer = Transfer::begin(core, from, offered.1);
        self.transfer = Some(transfer);
    }

    pub(crate) fn on_chunk(&mut self, core: &mut Core, from: NodeId, chunk: Chunk) {
        if let Some(transfer) = &mut self.transfer
            && !transfer.on_chunk(core, from, chunk)
        {
            let meta = self.transfer.take().map(|transfer| transfer.meta().clone());
            self.broken_off = meta.map(|meta| Mark::new(core, (from, meta)));
            self.ask_for_more(core);
        }
    }

    pub(crate) fn on_chunk_stored(&mut self, core: &mut Core, meta: &SnapshotMeta, stored: u64) {
        if let Some(transfer) = &mut self.transfer {
            transfer.on_stored(core, meta, stored);
        }
    }

    /// Ends the transfer of a complete, verified snapshot. Returns whether it was being fetched.
    pub(crate) fn on_ready(&mut self, meta: &SnapshotMeta) -> bool {
        let fetched = self.transfer.take_if(|transfer| transfer.meta() == meta);
        self.helper = fetched.as_ref().map(Transfer::from).or(self.helper);
        fetched.is_some()
    }

    /// Returns the last damaged slot that a snapshot up to `slot` covers, and so makes unnecessary
    /// to repair.
    pub(crate) fn damaged_up_to(&self, slot: Slot) -> Option<Slot> {
        self.damaged.range(..=slot).next_back().copied()
    }

    /// Removes and returns the damaged slots up to `last`, which are no longer needed.
    pub(crate) fn dispense_with(&mut self, last: Slot) -> BTreeSet<Slot> {
        let needed = self.damaged.split_off(&last.next());
        std::mem::replace(&mut self.damaged, needed)
    }

    /// Whether a snapshot covers damaged entries, which makes it useful even if it is not newer
    /// than the log.
    fn mends(&self, core: &Core, meta: &SnapshotMeta) -> bool {
        let own = core.acceptor.snapshot().map_or(Slot::NONE, |own| own.slot);
        meta.slot > own && self.damaged_up_to(meta.slot).is_some()
    }

    /// Resumes catch-up after a full disk queue or the end of an epoch interrupted it.
    pub(crate) fn go_on(&mut self, core: &mut Core) {
        if self.helper.is_some() && self.asked.is_none() && self.transfer.is_none() {
            self.ask_for_more(core);
        }
    }

    /// Retries a read of the local log whose result was discarded because of a concurrent write.
    pub(crate) fn read_again(&mut self) {
        self.reread_at = Slot::NONE;
    }

    /// Reads the stored entries that follow a repaired one.
    pub(crate) fn reread(&mut self, core: &mut Core) {
        let end = core.acceptor.log().end();
        if let Some(claimed) = core.acceptor.damaged()
            && end != self.reread_at
            && core.acceptor.durable().is_clean()
        {
            self.reread_at = end;
            serve::load_own(core, claimed);
        }
    }

    pub(crate) fn next_timer(&self, core: &Core) -> Option<Time> {
        if let Some(asked) = self.asked {
            return Some(asked.at.plus_micros(core.patience_with(asked.node)));
        }
        if let Some(transfer) = &self.transfer {
            return Some(transfer.next_timer(core));
        }
        self.needs_help(core).then_some(self.next_question)
    }

    /// Asks another peer for missing entries if a request has timed out. A non-voting node also
    /// polls for new entries periodically.
    pub(crate) fn tick(&mut self, core: &mut Core) {
        if let Some(asked) = self.asked
            && core.now.micros_since(asked.at) >= core.patience_with(asked.node)
        {
            core.wants_ping = true;
            self.overdue.insert(asked.node, asked.at);
            self.asked = None;
            // Forget the peer that timed out, but keep another one that has offered entries
            // meanwhile.
            self.helper = self.helper.filter(|helper| *helper != asked.node);
            self.give_all_another_chance(core);
        }
        if let Some(transfer) = &mut self.transfer
            && !transfer.tick(core)
        {
            self.transfer = None;
            self.helper = None;
            self.give_all_another_chance(core);
        }
        let idle = self.asked.is_none() && self.transfer.is_none();
        if idle && self.needs_help(core) && core.now >= self.next_question {
            self.ask_for_more(core);
        }
    }

    fn measure_if_overdue(&mut self, core: &mut Core, from: NodeId) {
        if let Some(sent) = self.overdue.remove(&from) {
            core.trips.answered_too_late(sent, core.now);
        }
    }

    /// Stops avoiding peers that failed earlier. Called when a peer did not answer, since an
    /// avoided one may be the only one alive.
    fn give_all_another_chance(&mut self, core: &Core) {
        self.unhelpful = None;
        self.broken_off = None;
        self.next_question = core.now;
    }

    /// Whether this replica should ask peers for entries unprompted, because it is not a member or
    /// has damaged entries.
    fn needs_help(&self, core: &Core) -> bool {
        !core.is_member() || !self.damaged.is_empty() || core.acceptor.damaged().is_some()
    }

    /// Whether this node has to let others lead: it cannot read an entry that it knows to be
    /// decided, and the peers unaware of that decision form both quorums by themselves.
    ///
    /// Those peers cannot serve the entry while they consider it undecided. A new leader elected
    /// among them adopts it and decides it again.
    pub(crate) fn leaves_the_lead(&self, core: &Core) -> bool {
        let (slot, nodes) = &self.unknown;
        let others = nodes.iter().filter(|node| core.peers.contains(node));
        let others = others.count();
        self.damaged.contains(slot)
            && core.quorum.is_prepared_by(others)
            && core.quorum.is_accepted_by(others)
    }

    /// Tracks the peers that cannot repair a damaged entry: `node` was asked for entries from
    /// `first` on, and has decided up to `decided`.
    fn note_unknown(&mut self, node: NodeId, first: Slot, decided: Slot) {
        if !self.damaged.contains(&first) {
            return;
        }
        if self.unknown.0 != first {
            self.unknown = (first, BTreeSet::new());
        }
        if decided < first {
            self.unknown.1.insert(node);
        } else {
            self.unknown.1.remove(&node);
        }
    }

    /// Repairs damaged slots from `entries` and returns whether any matched. A decided slot has one
    /// value, so any copy is right.
    fn repair_with(&mut self, core: &mut Core, entries: &[Entry]) -> bool {
        let damaged = entries
            .iter()
            .filter(|entry| self.damaged.contains(&entry.slot));
        let copies: Vec<Entry> = damaged.cloned().collect();
        let any = !copies.is_empty();
        copies
            .into_iter()
            .for_each(|entry| core.acceptor.repair(entry));
        any
    }

    /// Returns the next range of damaged slots to request from a peer, no longer than one answer
    /// may be.
    fn next_damaged(&self, core: &Core) -> Option<(Slot, Slot)> {
        let durable = core.acceptor.durable();
        let mut missing = self
            .damaged
            .iter()
            .filter(|slot| !durable.is_repairing(**slot));
        let first = *missing.next()?;
        let near = |slot: &&Slot| slot.0 - first.0 <= REPAIRS_MAX as u64;
        let last = missing.take_while(near).last().copied();
        Some((first, last.unwrap_or(first)))
    }

    fn note_held(&mut self, core: &Core, decided: Slot) {
        let log = core.acceptor.log();
        self.held = Some(decided.min(log.end())).filter(|held| *held > log.decided().next());
    }

    fn first_to_learn(&self, core: &Core) -> Slot {
        let held = self.held.unwrap_or(Slot::NONE);
        core.acceptor.first_to_learn(held)
    }

    fn ask_for_more(&mut self, core: &mut Core) {
        self.next_question = core.now.plus_micros(core.timing.heartbeat_micros);
        if core.acceptor.is_stopping() || !core.acceptor.has_room_to_learn() {
            return;
        }
        let Some(node) = self.helper.or_else(|| self.choose_helper(core)) else {
            return;
        };
        let decided = core.acceptor.log().decided();
        // Request damaged entries before new ones, because there are few of them.
        let next = self.first_to_learn(core);
        let (first, last) = match self.next_damaged(core) {
            Some(range) => range,
            None => (next, Slot(next.0.saturating_add(OPEN_SLOTS_MAX))),
        };
        self.overdue.remove(&node);
        self.asked = Some(Asked {
            node,
            first,
            at: core.now,
        });
        let durable = core.acceptor.durable().clean_end().min(decided);
        core.send(
            node,
            Body::Learn(Learn {
                first,
                last,
                durable,
            }),
        );
    }

    /// Picks the next peer or seed to ask, round-robin. Returns `None` only if there is none.
    fn choose_helper(&mut self, core: &Core) -> Option<NodeId> {
        // Skip an avoided peer without removing it from the list: if the list changed with each
        // failure, the round-robin could miss a good peer for ever.
        let candidates: Vec<NodeId> = candidates(core).collect();
        for _ in 0..candidates.len() {
            self.turn = self.turn.wrapping_add(1);
            let node = candidates[self.turn % candidates.len()];
            if !self.avoids(core, node) {
                return Some(node);
            }
        }
        candidates.first().copied()
    }

    fn avoids(&self, core: &Core, node: NodeId) -> bool {
        let mark = self.unhelpful.as_ref();
        mark.is_some_and(|mark| mark.applies_to(core, &node))
    }
}

/// Returns the nodes that can be asked for entries. A node that is both a peer and a configured
/// seed appears twice.
fn candidates(core: &Core) -> impl Iterator<Item = NodeId> {
    core.peers.iter().chain(&core.seeds).copied()
}

/// The hash leaves out the round-robin counter and all times, because the model checker decides
/// which peer to ask and when.
#[cfg(feature = "model")]
impl std::hash::Hash for Learning {
    fn hash<H: std::hash::Hasher>(&self, state: &mut H) {
        let asked = self.asked.map(|asked| (asked.node, asked.first));
        let unhelpful = self.unhelpful.as_ref().map(|mark| mark.against);
        let broken_off = self.broken_off.as_ref().map(|mark| &mark.against);
        (asked, self.helper, self.held, unhelpful, broken_off).hash(state);
        (&self.transfer, &self.damaged, &self.unknown, self.reread_at).hash(state);
    }
}
