//! The disk operations of a simulated node's driver: writes, reads, snapshots, scrubbing.

use bytes::Bytes;

use crate::interface::Input;
use crate::membership::Membership;
use crate::planted::Planted;
use crate::sim::cluster::Cluster;
use crate::sim::coverage::{Branch, Check};
use crate::sim::event::Event;
use crate::sim::invariants::Violation;
use crate::sim::machine::Machine;
use crate::sim::observe;
use crate::sim::storage::Store;
use crate::store::{LogStore, StoreError};
use crate::stored::{SnapshotMeta, WriteBatch};
use crate::types::{LoadId, PersistId, Slot};

/// How many bytes of a store one step of the scrub for damage reads.
const SCRUB_BYTES: usize = 16 * 1024;

/// Bytes that a scrub reads at once when damage must be found within a time bound.
const SCRUB_BYTES_HURRIED: usize = 256 * 1024;

impl Cluster {
    pub(super) fn begin_write(&mut self, node: usize, batch: WriteBatch) -> Result<(), Violation> {
        let (id, boot) = (self.nodes[node].id, self.nodes[node].boot);
        assert!(self.nodes[node].writing.is_none(), "one write at a time");
        self.story
            .step(self.now, || format!("node {id} writes {batch:?}"));
        observe::batch(&mut self.report.coverage, &batch);
        self.invariants
            .on_batch(id, &self.nodes[node].shadow, &batch)?;
        let (storage, mean) = (&mut self.nodes[node].storage, self.plan.disk_micros);
        let delay = storage.write_delay(&mut self.dice, self.now, mean)
            + self.slowness.of(node).sync
            + self.degradation.map_or(0, |it| it.of_disk(self.now, node));
        let written = Event::Written {
            node,
            boot,
            id: batch.id,
        };
        self.schedule(self.now + delay, written);
        self.nodes[node].writing = Some(batch);
        Ok(())
    }

    /// Draws the time at which a disk read, or an operation on a snapshot chunk, completes.
    fn read_delay(&mut self, node: usize) -> u64 {
        let (storage, mean) = (&self.nodes[node].storage, self.plan.disk_micros);
        self.now + storage.read_delay(&mut self.dice, self.now, mean)
    }

    pub(super) fn written(&mut self, node: usize, id: PersistId) -> Result<(), Violation> {
        // A write's completion may be in the event queue twice, because a healed disk finishes it
        // early.
        if !self.nodes[node].is_writing(id) {
            return Ok(());
        }
        let Some(batch) = self.nodes[node].writing.take() else {
            return Ok(());
        };
        if self.make_durable(node, batch)? {
            return self.input(node, Input::Persisted(id));
        }
        Ok(())
    }

    /// Writes a batch to the node's store. Returns whether it is durable; if not, the process has
    /// ended.
    pub(super) fn make_durable(
        &mut self,
        node: usize,
        batch: WriteBatch,
    ) -> Result<bool, Violation> {
        self.report.writes += 1;
        let id = self.nodes[node].id;
        self.invariants
            .on_write(id, &self.nodes[node].shadow, &batch)?;
        let frames = self.nodes[node].storage.frames();
        let store = self.nodes[node].storage.store.as_ref();
        let written = store.map_or(Ok(()), |store| store.write(&batch));
        let ignored = self.options.planted == Some(Planted::WriteErrorIgnored);
        if let Err(error) = written
            && !ignored
        {
            self.nodes[node].torn = Some((batch, frames));
            self.disk_failed(node, &error)?;
            return Ok(false);
        }
        let storage = &mut self.nodes[node].storage;
        storage.unnoticed = storage.unnoticed.map(|left| left.saturating_sub(1));
        let newest = batch.snapshot.as_ref().map_or(Slot::NONE, |meta| meta.slot);
        // The store has removed the received parts of an older snapshot.
        storage
            .incoming
            .take_if(|incoming| incoming.meta().slot <= newest);
        self.note_durable(node, &batch)?;
        Ok(true)
    }

    /// Records that a write batch is durable on the node's disk, and checks the invariants.
    pub(super) fn note_durable(
        &mut self,
        node: usize,
        batch: &WriteBatch,
    ) -> Result<(), Violation> {
        let id = self.nodes[node].id;
        self.nodes[node].shadow.write(batch);
        self.invariants.on_written(id, &self.nodes[node].shadow)
    }

    pub(super) fn load(
        &mut self,
        node: usize,
        id: LoadId,
        (first, last): (Slot, Slot),
        bytes_max: usize,
    ) -> Result<(), Violation> {
        self.report.loads += 1;
        self.report.coverage.branch(Branch::Loaded);
        let store = self.nodes[node].storage.store.as_ref();
        let read = store.map_or(Ok(Default::default()), |store| {
            store.read(first, last, bytes_max)
        });
        let mut read = match read {
            Ok(read) => read,
            Err(error) => return self.disk_failed(node, &error),
        };
        // Fail only reads of entries that the snapshot covers: that loses no data, and does not
        // count against the limit on damaged disks.
        if first <= self.nodes[node].shadow.covered() && self.read_fails() {
            (read.entries, read.damaged) = (Vec::new(), Some(first));
        }
        for entry in &read.entries {
            self.check_read(node, entry)?;
        }
        let (at, boot) = (self.read_delay(node), self.nodes[node].boot);
        if let Some(slot) = read.damaged {
            self.schedule(at, Event::FoundDamaged { node, boot, slot });
        }
        let entries = read.entries;
        self.schedule(
            at,
            Event::Loaded {
                node,
                boot,
                id,
                entries,
            },
        );
        Ok(())
    }

    /// Decides at random whether a disk read on behalf of a peer fails.
    fn read_fails(&mut self) -> bool {
        let odds = self.plan.failed_reads;
        odds > 0.0 && !self.healed && self.dice.chance(odds)
    }

    /// Checks that an entry read from a store equals the one written.
    fn check_read(&mut self, node: usize, entry: &crate::types::Entry) -> Result<(), Violation> {
        self.invariants.coverage.check(Check::Store);
        let known = self.nodes[node].shadow.entry(entry.slot);
        if known.is_some_and(|known| known != entry) {
            let id = self.nodes[node].id;
            let detail = format!("node {id} reads {entry:?} where {known:?} was written");
            return Err(Violation::of(Check::Store, detail));
        }
        Ok(())
    }

    /// Begins a snapshot if enough was applied since the last one.
    pub(super) fn consider_snapshot(&mut self, node: usize) {
        let every = self.plan.snapshot_every;
        let this = &mut self.nodes[node];
        let last = this.shadow.covered();
        let unknown = this.machine.membership == Membership::none();
        let due = this.machine.applied.0 >= last.0 + every;
        if every == 0 || unknown || !due || this.snapshotting.is_some() {
            return;
        }
        this.snapshotting = Some(this.machine.clone());
        let boot = this.boot;
        let at = self.read_delay(node);
        self.schedule(at, Event::SnapshotDone { node, boot });
    }

    pub(super) fn snapshot_done(&mut self, node: usize) -> Result<(), Violation> {
        let Some(machine) = self.nodes[node].snapshotting.take() else {
            return Ok(());
        };
        match self.write_snapshot(node, &machine) {
            Ok(Some(meta)) => {
                self.report.coverage.branch(Branch::SnapshotTaken);
                self.input(node, Input::SnapshotTaken(meta))
            }
            Ok(None) => Ok(()),
            // The new snapshot failed verification on a faulty disk. Only this snapshot is lost, so
            // the node continues.
            Err(StoreError::Snapshot { .. }) if self.nodes[node].storage.doubtful => Ok(()),
            Err(error) => self.disk_failed(node, &error),
        }
    }

    pub(super) fn write_snapshot(
        &mut self,
        node: usize,
        machine: &Machine,
    ) -> Result<Option<SnapshotMeta>, StoreError> {
        let Some(store) = &self.nodes[node].storage.store else {
            return Ok(None);
        };
        let bytes = self.plan.snapshot_bytes;
        let membership = machine.membership.clone();
        if self.options.planted == Some(Planted::CutBeforeSnapshot) {
            let (mut length, mut crc) = (0, 0);
            machine.encode(bytes, |part| {
                length += part.len() as u64;
                crc = crc32c::crc32c_append(crc, part);
                Ok::<(), StoreError>(())
            })?;
            return Ok(Some(SnapshotMeta {
                slot: machine.applied,
                origin: machine.origin,
                membership,
                bytes: length,
                crc,
            }));
        }
        let mut writer = store
            .snapshots()
            .create(machine.applied, machine.origin, membership)?;
        machine.encode(bytes, |part| writer.append(part))?;
        writer.finish().map(Some)
    }

    pub(super) fn load_chunk(
        &mut self,
        node: usize,
        id: LoadId,
        slot: Slot,
        (offset, bytes): (u64, usize),
    ) -> Result<(), Violation> {
        self.report.coverage.branch(Branch::ChunkSent);
        let bytes = match self.read_fails() {
            true => Bytes::new(),
            false => self.nodes[node].storage.chunk(slot, offset, bytes),
        };
        let (at, boot) = (self.read_delay(node), self.nodes[node].boot);
        let loaded = Event::ChunkLoaded {
            node,
            boot,
            id,
            bytes,
        };
        self.schedule(at, loaded);
        Ok(())
    }

    pub(super) fn store_chunk(
        &mut self,
        node: usize,
        meta: SnapshotMeta,
        offset: u64,
        bytes: &Bytes,
    ) -> Result<(), Violation> {
        let storage = &mut self.nodes[node].storage;
        let mut ready = false;
        let stored = storage.incoming(&meta).and_then(|incoming| {
            let before = incoming.stored();
            let stored = incoming.append(offset, bytes)?;
            ready = incoming.is_complete();
            Ok((before, stored))
        });
        let stored = match stored {
            Ok((before, stored)) => {
                if before > 0 && bytes.is_empty() {
                    self.report.coverage.branch(Branch::TransferResumed);
                }
                stored
            }
            Err(error) => return self.disk_failed(node, &error),
        };
        let (at, boot) = (self.read_delay(node), self.nodes[node].boot);
        let chunk = Event::ChunkStored {
            node,
            boot,
            meta,
            stored,
            ready,
        };
        self.schedule(at, chunk);
        Ok(())
    }

    pub(super) fn chunk_stored(
        &mut self,
        node: usize,
        meta: SnapshotMeta,
        stored: u64,
        ready: bool,
    ) -> Result<(), Violation> {
        let Some(incoming) = self.nodes[node].storage.incoming.take_if(|_| ready) else {
            // The completed snapshot is obsolete, because a newer one exists.
            let stored = if ready { 0 } else { stored };
            return self.input(node, Input::ChunkStored { meta, stored });
        };
        if *incoming.meta() != meta {
            self.nodes[node].storage.incoming = Some(incoming);
            return Ok(());
        }
        let found = meta.clone();
        self.input(
            node,
            Input::ChunkStored {
                meta: found,
                stored,
            },
        )?;
        if self.nodes[node].replica.is_none() {
            return Ok(());
        }
        match incoming.finish() {
            Ok(meta) => self.input(node, Input::SnapshotReady(meta)),
            Err(StoreError::Snapshot { .. }) => {
                self.input(node, Input::ChunkStored { meta, stored: 0 })
            }
            Err(error) => self.disk_failed(node, &error),
        }
    }

    /// Replaces the node's state with a peer's snapshot.
    pub(super) fn install(&mut self, node: usize, meta: &SnapshotMeta) -> Result<(), Violation> {
        let id = self.nodes[node].id;
        self.story
            .landmark(self.now, || format!("node {id} installs {meta:?}"));
        self.report.coverage.branch(Branch::SnapshotInstalled);
        let applied = self.nodes[node].machine.applied;
        let machine = match self.read_snapshot(node, meta) {
            Ok(machine) => machine,
            Err(error) => return self.disk_failed(node, &error),
        };
        self.nodes[node].machine = machine;
        let hash = self.nodes[node].machine.hash;
        self.invariants.on_install(id, applied, meta, hash)
    }

    pub(super) fn read_snapshot(
        &self,
        node: usize,
        meta: &SnapshotMeta,
    ) -> Result<Machine, StoreError> {
        let lost = StoreError::Damaged { what: "snapshot" };
        let bytes = self.nodes[node].storage.snapshot(meta)?;
        Ok(Machine {
            applied: meta.slot,
            origin: meta.origin,
            membership: meta.membership.clone(),
            hash: Machine::decode(&bytes).ok_or(lost)?,
        })
    }

    /// Rewrites the store's marker file, which detects a rollback, and reports the disk's state to
    /// the peers.
    pub(super) fn mark(&mut self, node: usize) -> Result<(), Violation> {
        let store = self.nodes[node].storage.store.as_ref();
        let mut marked = store.map_or(Ok(()), Store::mark);
        if marked.is_ok() && self.plan.remembers {
            marked = self.tell_peers(node);
        }
        if let Err(error) = marked
            && error.is_of_device()
        {
            return self.disk_failed(node, &error);
        }
        let boot = self.nodes[node].boot;
        let every = self.plan.scrub_every_micros;
        self.schedule(self.now + every, Event::Mark { node, boot });
        Ok(())
    }

    /// Reads a part of the store again, to find damage.
    pub(super) fn scrub(&mut self, node: usize) -> Result<(), Violation> {
        let whole = self.is_whole(node);
        let storage = &mut self.nodes[node].storage;
        let hurries = self.healed && storage.doubtful;
        let bytes = if hurries {
            SCRUB_BYTES_HURRIED
        } else {
            SCRUB_BYTES
        };
        let found = match storage.scrub(bytes, whole) {
            Ok(found) => found,
            Err(error) => return self.disk_failed(node, &error),
        };
        for slot in found.damaged {
            self.report.coverage.branch(Branch::ScrubFound);
            self.input(node, Input::Damaged(slot))?;
        }
        if found.snapshot_damaged {
            self.report.coverage.branch(Branch::SnapshotDamaged);
            // Replace the damaged snapshot with a new one.
            let machine = self.nodes[node].machine.clone();
            let newer = machine.applied > self.nodes[node].shadow.covered();
            if newer && machine.membership != Membership::none() {
                self.nodes[node].snapshotting = Some(machine);
                self.snapshot_done(node)?;
            }
        }
        let boot = self.nodes[node].boot;
        let every = match hurries {
            // Scrub often, because each step finds only one damaged entry.
            true => self.plan.timing.heartbeat_micros / 16,
            false => self.plan.scrub_every_micros,
        };
        self.schedule(self.now + every, Event::Scrub { node, boot });
        Ok(())
    }

    fn is_whole(&self, node: usize) -> bool {
        let replica = self.nodes[node].replica.as_ref();
        replica.is_some_and(|replica| replica.status().damaged.is_none())
    }

    /// Ends a simulated node's process because its disk has failed.
    pub(super) fn disk_failed(&mut self, node: usize, error: &StoreError) -> Result<(), Violation> {
        let id = self.nodes[node].id;
        self.story
            .landmark(self.now, || format!("node {id}'s disk fails: {error}"));
        if !self.nodes[node].storage.explains(error) {
            let detail = format!("node {id}'s intact disk fails: {error}");
            return Err(Violation::of(Check::Store, detail));
        }
        self.report.coverage.branch(Branch::DiskFailed);
        self.report.crashes += 1;
        let unnoticed = self.nodes[node].storage.unnoticed.take();
        let this = &mut self.nodes[node];
        this.questions.clear();
        this.crash();
        // Simulate a power loss too: only a restart of the whole machine shows which data really
        // reached the disk.
        this.storage.close(true);
        this.storage.files.set_capacity(u64::MAX);
        if unnoticed.is_some_and(|left| left > 0) {
            self.retire(node);
        }
        let until = self.now + self.dice.around(self.plan.timing.leader_timeout_micros);
        self.schedule(until, Event::Restart { node });
        Ok(())
    }
}
