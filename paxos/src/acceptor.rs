//! The acceptor, which keeps a replica's promise and log in every role.
//!
//! Only the acceptor writes durable state. It decides nothing about roles and knows no clock.

mod held;
mod restore;
#[cfg(test)]
mod tests;

use crate::durable::{Durable, Finished, Held, Part};
use crate::limits::{OPEN_SLOTS_MAX, TAIL_CACHE_BYTES_MAX, WINDOW_BYTES_MAX};
use crate::log::Log;
use crate::membership::Membership;
use crate::message::{Accept, Accepted, Fetch, Promise, Sync, SyncState};
use crate::stage::Stage;
use crate::stored::{Recovered, SnapshotMeta, WriteBatch};
use crate::types::{Ballot, ConfirmNumber, Entry, EntryKind, PersistId, Slot, Time};

/// The state of a replica's Paxos acceptor and learner: its promise and its log.
#[cfg_attr(feature = "sim", planted::bugs)]
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Acceptor {
    promised: Ballot,
    /// The ballot under which the log was accepted. It applies to the whole log, not to single
    /// slots.
    accepted: Ballot,
    log: Log,
    /// The last slot ever accepted under `accepted`. Lies beyond the end of the log if the disk
    /// damaged entries; this acceptor then cannot report its accepted log.
    claimed: Slot,
    /// Whether the log has only grown since this process promised `promised`. The parts of a fetch
    /// then all come from one log.
    is_as_promised: bool,
    /// A slot whose decided entry differed from the log's. No entry up to there is skipped in a
    /// catch-up, because the first difference may be anywhere before it.
    contradicted: Slot,
    /// The newest durable snapshot.
    snapshot: Option<SnapshotMeta>,
    /// The first slot still in the log; earlier entries are only in the snapshot.
    keep_from: Slot,
    /// A snapshot or membership that the next write must pass to the store.
    news: News,
    /// The last decided slot, as recorded by the most recent disk write.
    told_decided: Slot,
    /// The slot of a decided stop entry, which ends the current membership, and the next membership
    /// that it names. Set until this replica switches to that membership.
    stopped: Option<(Slot, Membership)>,
    /// Entries from one peer's log, buffered until they can replace the local ones.
    stage: Stage,
    durable: Durable,
    /// The number of the newest leadership check seen from the leader of the promised ballot.
    confirm: ConfirmNumber,
    /// Decided entries not yet handed to the driver.
    decided: Vec<Entry>,
}

/// Changes not yet passed to the store, other than ballots and entries.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct News {
    snapshot: Option<SnapshotMeta>,
    membership: Option<Membership>,
}

/// An acceptor's replies to a leader's message.
pub(crate) struct Answer {
    /// A reply that may be sent without waiting for the disk.
    pub(crate) now: Option<Accepted>,
    /// A reply that may be sent only once the current in-memory state is durable.
    pub(crate) durable: Option<Accepted>,
}

#[cfg_attr(feature = "sim", planted::bugs)]
impl Acceptor {
    pub(crate) fn new(recovered: Recovered) -> Acceptor {
        let (promised, accepted) = (recovered.promised, recovered.accepted);
        let log = Log::new(recovered.decided, recovered.entries);
        let mut acceptor = Acceptor {
            promised,
            accepted,
            durable: Durable::new(promised, accepted, log.end(), recovered.claimed),
            log,
            claimed: recovered.claimed,
            is_as_promised: false,
            contradicted: Slot::NONE,
            snapshot: recovered.snapshot,
            keep_from: recovered.first,
            news: News::default(),
            told_decided: recovered.decided,
            stopped: None,
            stage: Stage::default(),
            confirm: ConfirmNumber(0),
            decided: Vec::new(),
        };
        acceptor.forget_old_stop();
        acceptor
    }

    #[cfg(feature = "sim")]
    pub(crate) fn tighten(&mut self, bounds: crate::limits::Bounds) {
        self.log.tighten(bounds);
    }

    pub(crate) fn promised(&self) -> Ballot {
        self.promised
    }

    pub(crate) fn accepted(&self) -> Ballot {
        self.accepted
    }

    pub(crate) fn log(&self) -> &Log {
        &self.log
    }

    /// Returns the entries that wait to replace the undecided ones.
    #[cfg(feature = "sim")]
    pub(crate) fn staged(&self) -> impl Iterator<Item = &Entry> {
        self.stage.entries()
    }

    pub(crate) fn durable(&self) -> &Durable {
        &self.durable
    }

    pub(crate) fn durable_mut(&mut self) -> &mut Durable {
        &mut self.durable
    }

    pub(crate) fn snapshot(&self) -> Option<&SnapshotMeta> {
        self.snapshot.as_ref()
    }

    /// Returns the first log slot that can still be read from memory or the store.
    pub(crate) fn keep_from(&self) -> Slot {
        self.keep_from
    }

    /// Returns the decided entry that ends the current membership, once the log up to it is durable
    /// and the next epoch may begin.
    pub(crate) fn stopped(&self) -> Option<&(Slot, Membership)> {
        let durable = self.durable.clean_end();
        let stopped = self.stopped.as_ref();
        stopped.filter(|(stop, _)| *stop <= durable)
    }

    /// Whether the entry that ends the current membership is decided, but this replica has not
    /// entered the next epoch yet.
    pub(crate) fn is_stopping(&self) -> bool {
        self.stopped.is_some()
    }

    /// Returns the last known slot of the promised ballot's log, including staged entries.
    pub(crate) fn staged_end(&self) -> Slot {
        self.stage.end(self.log.decided())
    }

    /// Promises to accept nothing below a ballot.
    pub(crate) fn promise(&mut self, ballot: Ballot) {
        assert!(ballot > self.promised, "a promise only rises");
        self.promised = ballot;
        self.is_as_promised = true;
        self.confirm = ConfirmNumber(0);
        self.stage.clear();
        self.durable.numbers_changed();
    }

    /// Builds the `Promise` reply, which must be held until the promise is durable.
    pub(crate) fn describe(&self) -> Promise {
        Promise {
            ballot: self.promised,
            accepted: self.accepted,
            end: self.log.end(),
            decided: self.log.decided(),
        }
    }

    /// Whether the log still has every entry that a promise to `fetch`'s candidate described.
    pub(crate) fn still_serves(&self, fetch: &Fetch) -> bool {
        self.is_as_promised && self.promised == fetch.ballot && self.accepted == fetch.accepted
    }

    /// Appends an entry that this replica proposes as the leader.
    pub(crate) fn append_own(&mut self, entry: Entry) {
        assert_eq!(
            self.accepted, self.promised,
            "a leader's log is its ballot's"
        );
        self.append(entry);
    }

    /// Buffers entries of the log that will replace the local one, as far as they continue the
    /// buffer without a gap. Entries up to `decided` are decided.
    pub(crate) fn stage(&mut self, entries: Vec<Entry>, decided: Slot) {
        for entry in entries {
            self.stage.offer(entry, self.log.decided());
            // Move decided entries into the log at once, so that they take no room in the staging
            // buffer.
            self.learn_staged(decided);
        }
        self.learn_staged(decided);
    }

    /// Replaces all undecided entries with the staged ones and accepts the log under the promised
    /// ballot, in one write.
    pub(crate) fn adopt_stage(&mut self, ballot: Ballot) {
        let end = self.install_staged();
        self.replace_from(end.next());
        self.adopt_own(ballot);
    }

    /// Accepts the local log, unchanged, under the promised ballot.
    pub(crate) fn adopt_own(&mut self, ballot: Ballot) {
        assert!(
            ballot == self.promised && ballot > self.accepted,
            "a log is accepted under the ballot promised, and its ballot only rises"
        );
        self.accepted = ballot;
        self.durable.numbers_changed();
    }

    /// Enters the next epoch, whose membership comes from a decided stop entry or a snapshot. No
    /// ballot of an earlier epoch is promised or accepted any more; all replicas that enter have
    /// the same log.
    pub(crate) fn enter_epoch(&mut self, membership: &Membership) {
        let floor = Ballot::floor(membership.epoch);
        assert!(floor > self.promised, "epochs only rise");
        self.stopped = None;
        self.replace_from(self.log.decided().next());
        self.log.forget_stop();
        self.promised = floor;
        self.accepted = floor;
        self.confirm = ConfirmNumber(0);
        self.stage.clear();
        self.news.membership = Some(membership.clone());
        self.durable.numbers_changed();
    }

    /// Adds decided entries, as far as they continue the decided log or a run that it holds.
    pub(crate) fn learn(&mut self, entries: Vec<Entry>) {
        if let Some(first) = entries.first() {
            self.decide_held(first);
        }
        for entry in entries {
            let next = entry.slot == self.log.decided().next();
            if next && self.stopped.is_none() && self.has_room_to_learn() {
                let slot = entry.slot;
                self.promise_origin(entry.origin);
                self.install(entry);
                self.decide(slot);
            }
        }
    }

    /// Promises the ballot of a decided entry, as if its `Prepare` had come. Otherwise a deposed
    /// leader could still put its own entries behind that one.
    pub(crate) fn promise_origin(&mut self, origin: Ballot) {
        if origin.epoch == self.promised.epoch && origin > self.promised {
            self.promise(origin);
        }
    }

    /// Whether the disk keeps up well enough for this replica to take in more decided entries.
    pub(crate) fn has_room_to_learn(&self) -> bool {
        let durable = self.durable.clean_end();
        // Decided entries beyond the cache stay in memory only until they are written, in one
        // batch.
        self.log.end().0.saturating_sub(durable.0) < OPEN_SLOTS_MAX
            && self.log.decided_bytes() < TAIL_CACHE_BYTES_MAX + WINDOW_BYTES_MAX
    }

    /// Marks the entries up to `to` as decided, but not beyond the end of the log.
    pub(crate) fn decide(&mut self, to: Slot) {
        if to > self.log.decided() {
            let newly = self.log.decide(to.min(self.log.end()));
            if let Some(last) = newly.last()
                && last.kind == EntryKind::Stop
                && let Some(next) = Membership::decode(&last.payload)
                // Ignore the stop entry of an epoch that ended long ago. It reappears when a
                // damaged log is learnt again from before the present epoch.
                && next.epoch > self.promised.epoch
            {
                self.stopped = Some((last.slot, next));
            }
            self.decided.extend(newly);
            while self.stage.pop_up_to(self.log.decided()).is_some() {}
            self.log.evict(self.durable.clean_end());
        }
    }

    /// Returns the entries decided since the last call.
    pub(crate) fn take_decided(&mut self) -> Vec<Entry> {
        std::mem::take(&mut self.decided)
    }

    /// Handles a `Sync`: a part of the leader's log that replaces the local one. The leader's
    /// ballot must already be promised.
    pub(crate) fn on_sync(&mut self, sync: Sync) -> Answer {
        self.saw_confirm(sync.confirm, false);
        if self.accepted == sync.ballot {
            return Answer {
                now: Some(self.standing(sync.ballot, false)),
                durable: None,
            };
        }
        let gap = sync.first > self.staged_end().next();
        self.stage(sync.entries, sync.decided);
        if self.staged_end() < sync.end {
            return Answer {
                now: Some(self.standing(sync.ballot, gap)),
                durable: None,
            };
        }
        self.adopt_stage(sync.ballot);
        self.acknowledge(sync.ballot)
    }

    /// Handles an `Accept`, which continues the leader's log. The leader's ballot must already be
    /// promised.
    pub(crate) fn on_accept(&mut self, accept: Accept) -> Answer {
        let stops = accept
            .entries
            .iter()
            .any(|entry| entry.kind == EntryKind::Stop);
        let news = self.saw_confirm(accept.confirm, stops);
        if self.accepted != accept.ballot {
            let gap = accept.first > self.staged_end().next();
            return Answer {
                now: Some(self.standing(accept.ballot, gap)),
                durable: None,
            };
        }
        if self.damaged().is_some() {
            return self.refill(accept);
        }
        let gap = accept.first > self.log.end().next();
        let heartbeat = accept.entries.is_empty();
        if !gap {
            self.append_missing(accept.entries);
        }
        self.decide(accept.decided);
        if gap || heartbeat {
            return Answer {
                now: Some(self.standing(accept.ballot, gap)),
                durable: None,
            };
        }
        let mut answer = self.acknowledge(accept.ballot);
        if news {
            // Acknowledge the leadership check at once: that reply need not wait for the disk.
            answer.now = Some(self.standing(accept.ballot, false));
        }
        answer
    }

    /// Begins the next disk write, if there are unwritten changes and no write is in flight.
    pub(crate) fn begin_write(&mut self, now: Time) -> Option<WriteBatch> {
        let end = self.log.end();
        let was = (self.durable.promised(), self.durable.accepted());
        let dirty = self.durable.begin(now, self.promised, self.accepted, end)?;
        // A stop entry, which ends a membership, is recorded as decided only in the write that
        // begins the next epoch, because a restart does not look for it among the decided entries.
        let decided = match &self.stopped {
            Some((stop, _)) => self.log.decided().min(stop.previous()),
            None => self.log.decided(),
        };
        let mut batch = WriteBatch {
            id: dirty.id,
            promised: None,
            accepted: None,
            membership: None,
            snapshot: None,
            restart: false,
            keep_from: self.keep_from,
            truncate_from: None,
            entries: Vec::new(),
            decided,
        };
        match dirty.what {
            Part::Repair(entries) => {
                // A write that repairs damaged entries records no other change and does not compact
                // the log: the snapshot that allows compaction may not be recorded yet either.
                batch.decided = self.told_decided;
                batch.keep_from = Slot::NONE;
                batch.entries = entries;
            }
            Part::Changes {
                restart,
                truncate_from,
                entries_from,
            } => {
                self.told_decided = decided;
                batch.promised = (self.promised != was.0).then_some(self.promised);
                batch.accepted = (self.accepted != was.1).then_some(self.accepted);
                batch.membership = self.news.membership.take();
                batch.snapshot = self.news.snapshot.take();
                batch.restart = restart;
                batch.truncate_from = truncate_from;
                batch.entries = entries_from.map_or_else(Vec::new, |from| self.log.suffix(from));
            }
        }
        Some(batch)
    }

    /// Completes a write. Returns the messages that waited for it and the slots that it repaired.
    pub(crate) fn end_write(&mut self, id: PersistId) -> Finished {
        let finished = self.durable.finish(id);
        self.log.evict(self.durable.clean_end());
        finished
    }

    /// Holds a message until the in-memory state is durable; returns it if no wait is needed.
    pub(crate) fn hold(&mut self, held: Held) -> Option<Held> {
        self.durable.hold(held)
    }

    /// Handles an `Accept` for a damaged log. Undecided entries replace the damaged part only as a
    /// whole: the stored entries after them might be learnt ones, which follow other entries.
    fn refill(&mut self, accept: Accept) -> Answer {
        self.decide(accept.decided);
        self.stage(accept.entries, accept.decided);
        if self.staged_end() < self.claimed {
            // Report a gap, so that the leader continues without waiting for an acknowledgement.
            return Answer {
                now: Some(self.standing(accept.ballot, true)),
                durable: None,
            };
        }
        self.install_staged();
        self.acknowledge(accept.ballot)
    }

    /// Moves all staged entries into the log. Returns the slot of the last one.
    fn install_staged(&mut self) -> Slot {
        let end = self.staged_end();
        while let Some(entry) = self.stage.pop_up_to(end) {
            self.install(entry);
        }
        end
    }

    fn learn_staged(&mut self, decided: Slot) {
        while let Some(entry) = self.stage.pop_up_to(decided) {
            let slot = entry.slot;
            self.install(entry);
            self.decide(slot);
        }
    }

    /// Builds an `Accepted` reply that may be sent without waiting for the disk.
    fn standing(&self, ballot: Ballot, gap: bool) -> Accepted {
        let standing = if self.accepted == ballot {
            let received = match self.damaged() {
                Some(_) => self.staged_end(),
                None => self.log.end(),
            };
            match self.durable.end_under(ballot) {
                Some(persisted) => SyncState::Synced {
                    persisted: persisted.min(received),
                    received,
                },
                None => SyncState::Unsynced { received },
            }
        } else {
            SyncState::Unsynced {
                received: self.staged_end(),
            }
        };
        Accepted {
            ballot,
            standing,
            gap,
            confirm: self.confirm,
        }
    }

    /// Builds the acknowledgement of the whole in-memory log, to be sent once that log is durable.
    fn acknowledge(&self, ballot: Ballot) -> Answer {
        let end = self.log.end();
        let standing = SyncState::Synced {
            persisted: end,
            received: end,
        };
        let accepted = Accepted {
            ballot,
            standing,
            gap: false,
            confirm: self.confirm,
        };
        Answer {
            now: None,
            durable: Some(accepted),
        }
    }

    /// Records a leadership check from the promised ballot's leader. Returns whether the check is
    /// new.
    ///
    /// Checks are ignored once the entry that ends the epoch is in the log: the next epoch's leader
    /// may have restarted the leases that an acknowledgement would renew.
    fn saw_confirm(&mut self, confirm: ConfirmNumber, stops: bool) -> bool {
        if stops || self.log.stop().is_some() {
            return false;
        }
        let news = confirm > self.confirm;
        self.confirm = self.confirm.max(confirm);
        news
    }

    /// Appends the entries that are not in the log yet; none at all if one contradicts the log.
    fn append_missing(&mut self, entries: Vec<Entry>) {
        let contradicts = entries.iter().any(|entry| {
            self.log
                .origin(entry.slot)
                .is_some_and(|origin| origin != entry.origin)
        });
        if contradicts {
            return;
        }
        for entry in entries {
            if entry.slot == self.log.end().next() && self.log.open_slots() < OPEN_SLOTS_MAX {
                self.append(entry);
            }
        }
    }

    /// Puts an entry into its slot. A different entry there is truncated together with all later
    /// ones, which belong to a superseded log.
    fn install(&mut self, entry: Entry) {
        if self.log.origin(entry.slot) == Some(entry.origin) {
            return;
        }
        if entry.slot <= self.log.end() {
            self.replace_from(entry.slot);
        }
        self.append(entry);
    }

    fn append(&mut self, entry: Entry) {
        self.durable.appended(entry.slot);
        self.log.append(entry);
        self.forget_old_stop();
    }

    /// Forgets a stop entry that ended an earlier epoch. Such an entry reappears if the disk lost
    /// it, or had not recorded it as decided.
    fn forget_old_stop(&mut self) {
        let stop = self.log.stop().and_then(|slot| self.log.origin(slot));
        if stop.is_some_and(|origin| origin.epoch < self.promised.epoch) {
            self.log.forget_stop();
        }
    }

    /// Truncates the log from `from` on, including acknowledged entries that disk damage made
    /// unreadable.
    fn replace_from(&mut self, from: Slot) {
        if from <= self.log.end() {
            self.is_as_promised = false;
            self.log.truncate_from(from);
            self.durable.truncated_from(from);
        }
        if from <= self.claimed {
            self.claimed = from.previous();
            self.durable.truncated_from(from);
        }
    }
}
