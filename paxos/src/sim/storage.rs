//! The disk of a simulated node: simulated files, the real store on them while the node is up,
//! their faults, and the simulator's record of their health.

use bytes::Bytes;

use crate::membership::Membership;
use crate::peer_memory::{DiskMark, PeerMemory};
use crate::sim::dice::Dice;
use crate::sim::disk::DiskFault;
use crate::sim::fault::Fault;
use crate::sim::files::SimFiles;
use crate::store::{
    FileStore, Files, IncomingSnapshot, LogStore, Scrub, Scrubbed, StoreError, peers,
};
use crate::stored::{Recovered, SnapshotMeta, WriteBatch};
use crate::types::{Identity, Slot};

/// The factor by which a slow disk's writes take longer.
const SLOWER: u64 = 20;

/// The real store, on simulated files.
pub type Store = FileStore<SimFiles>;

/// The length of a log segment in the simulation: small, so that even a short run has several.
const SEGMENT_BYTES: u64 = 16 * 1024;

#[derive(Debug)]
pub struct Storage {
    pub(super) identity: Identity,
    pub(super) files: SimFiles,
    /// The node's log store, which is open while the node is up.
    pub(super) store: Option<Store>,
    /// A backup of the disk's earlier state, and a random seed for copies of it.
    pub(super) backup: Option<(SimFiles, u64)>,
    /// The number of frames (one per write) in the backup's log.
    pub(super) backup_frames: u64,
    /// The number of frames (one per write) in the log when the process started.
    pub(super) frames_at_start: u64,
    pub(super) incoming: Option<IncomingSnapshot<SimFiles>>,
    pub(super) scrub: Scrub<SimFiles>,
    /// Whether the disk suffered a fault that it may not have recovered from.
    pub(super) doubtful: bool,
    /// Whether a full scrub since the last fault found nothing.
    pub(super) scrubbed_since: bool,
    /// After the disk has lost a write, how many more writes must complete before a crash for the
    /// store to detect the loss; `None` if no write was lost.
    pub(super) unnoticed: Option<u32>,
    /// Whether the disk has damage that shows only after a power loss.
    pub(super) hidden: bool,
    /// Whether faults were injected that make operations fail.
    pub(super) may_fail: bool,
    /// The time until which this disk's writes are slow.
    pub slow_until: u64,
    /// The time until which the disk hangs: no operation completes before it.
    pub stuck_until: u64,
    /// An extra delay for the next disk write, in microseconds.
    pub(super) spike_micros: u64,
}

impl Storage {
    /// Creates the simulated disk of a new node.
    pub fn create(
        identity: Identity,
        seed: u64,
        membership: &Membership,
    ) -> Result<Storage, StoreError> {
        let files = SimFiles::new(seed);
        drop(FileStore::create_in(files.clone(), identity, membership)?);
        Ok(Storage {
            identity,
            files,
            store: None,
            backup: None,
            backup_frames: 0,
            frames_at_start: 0,
            incoming: None,
            scrub: Scrub::default(),
            doubtful: false,
            scrubbed_since: false,
            unnoticed: None,
            hidden: false,
            may_fail: false,
            slow_until: 0,
            stuck_until: 0,
            spike_micros: 0,
        })
    }

    /// Opens the store as a starting process does; with `marks`, it keeps the marker file that
    /// detects a rollback. [`Storage::explains`] decides whether a refusal to open is justified.
    pub fn open(&mut self, marks: bool) -> Result<Recovered, StoreError> {
        let Identity { cell, node, .. } = self.identity;
        let files = self.files.clone();
        files.keep_marker(marks);
        let store = FileStore::open_in(files, cell, node)?.with_segment_bytes(SEGMENT_BYTES);
        let recovered = store.load()?;
        self.scrub = Scrub::default();
        self.frames_at_start = store.frames();
        self.store = Some(store);
        Ok(recovered)
    }

    /// Returns the log store of a running node.
    pub fn store(&self) -> Result<&Store, StoreError> {
        let down = StoreError::Damaged { what: "store" };
        self.store.as_ref().ok_or(down)
    }

    /// Reads the node's stored record of its peers' disk states, even while the node is down.
    #[must_use]
    pub fn peers(&self) -> PeerMemory {
        peers::read(&self.files).unwrap_or_default()
    }

    /// Returns whether the disk has a backup. If not, saves the disk's present state as one.
    pub fn has_backup(&mut self, dice: &mut Dice) -> bool {
        if self.backup.is_some() {
            return true;
        }
        let seed = dice.any();
        self.backup = Some((self.files.snapshot_of_disk(seed), seed));
        self.backup_frames = self.store.as_ref().map_or(0, Store::frames);
        false
    }

    /// Whether a peer remembers a state of this disk later than its backup.
    #[must_use]
    pub fn was_further(&self, memory: &PeerMemory) -> bool {
        memory.frames(self.identity.node) > self.backup_frames
    }

    /// Rolls the disk of a stopped node back to its backup.
    pub fn roll_back(&mut self) {
        self.doubt();
        if let Some((backup, _)) = self.backup.take() {
            self.files = backup;
        }
    }

    /// Returns the last log slot that the newest snapshot file covers.
    #[must_use]
    pub fn covered(&self) -> Slot {
        let snapshots = self.store().and_then(|store| store.snapshots().list());
        let newest = snapshots.ok().and_then(|slots| slots.last().copied());
        newest.unwrap_or(Slot::NONE)
    }

    /// Returns the disk state that the node reports to its peers in run number `boot`.
    #[must_use]
    pub fn mark(&self, boot: u64) -> Option<DiskMark> {
        let store = self.store.as_ref()?;
        Some(DiskMark {
            incarnation: store.identity().incarnation,
            starts: store.starts(),
            boot,
            frames_at_start: Some(self.frames_at_start),
            frames: store.frames(),
        })
    }

    /// Interrupts the write in flight as the process ends. The write is kept or torn with the given
    /// probabilities, and otherwise lost. A torn write implies a power loss.
    pub fn interrupt(
        &mut self,
        dice: &mut Dice,
        (kept, torn): (f64, f64),
        batch: &WriteBatch,
    ) -> Fault {
        let drawn = dice.chance(kept);
        let fault = match (dice.chance(torn), drawn) {
            (true, _) => Fault::TornWrite,
            (false, true) => Fault::KeptWrite,
            (false, false) => Fault::LostWrite,
        };
        if fault == Fault::TornWrite {
            let operations = dice.between(1, 3);
            self.files.stop_after(operations);
        }
        if let Some(store) = self.store.as_ref().filter(|_| fault != Fault::LostWrite) {
            // Ignore the write's result: the process that issued it has crashed.
            let _ = store.write(batch);
        }
        fault
    }

    /// Returns how many frames the open store has ever written.
    pub(super) fn frames(&self) -> u64 {
        self.store.as_ref().map_or(0, Store::frames)
    }

    /// Ends the process. If `power_lost`, unsynced data may be lost.
    pub fn close(&mut self, power_lost: bool) {
        self.incoming = None;
        self.scrub = Scrub::default();
        self.store = None;
        if power_lost {
            self.files.crash();
            self.hidden = false;
        }
    }

    /// Whether the disk suffered a fault that it may not have recovered from.
    #[must_use]
    pub fn is_doubtful(&self) -> bool {
        self.doubtful
    }

    /// Whether some damage shows only after the machine has lost power.
    #[must_use]
    pub fn is_hidden(&self) -> bool {
        self.hidden
    }

    /// Whether an injected fault explains the error. If not, the store or its caller has a bug.
    #[must_use]
    pub fn explains(&self, error: &StoreError) -> bool {
        // An inconsistent batch is the replica's bug, whatever the disk has done.
        let own = matches!(
            error,
            StoreError::NotContiguous { .. } | StoreError::Inconsistent { .. }
        );
        !own && (self.may_fail || self.doubtful)
    }

    /// Marks the disk as possibly damaged after a fault.
    pub(super) fn doubt(&mut self) {
        self.doubtful = true;
        self.scrubbed_since = false;
        self.scrub = Scrub::default();
    }

    /// Damages a file of the kind that `fault` concerns. Returns whether there was one.
    pub fn rot(&mut self, dice: &mut Dice, fault: Fault) -> bool {
        self.doubt();
        // Damage to data that a running store does not read, such as an old record of the
        // membership, shows only at a restart.
        self.hidden |= self.store.is_some();
        let mut names = self.files.list().unwrap_or_default();
        let is_log = |name: &str| name.ends_with(".seg");
        names.retain(|name| match fault {
            Fault::FlippedLog | Fault::UnreadableSector => is_log(name),
            Fault::DamagedSnapshot => name.ends_with(".snap"),
            _ => !is_log(name),
        });
        if names.is_empty() {
            return false;
        }
        let name = &names[dice.index(names.len())];
        let length = self
            .files
            .contents(name)
            .map_or(0, |bytes| bytes.len() as u64);
        if length == 0 {
            return false;
        }
        let offset = dice.between(0, length - 1);
        if fault == Fault::UnreadableSector {
            return self.files.make_unreadable(name, offset).is_ok();
        }
        let mask = 1 << dice.between(0, 7);
        self.files.flip(name, offset, mask).is_ok()
    }

    /// Makes an upcoming disk operation fail. No acknowledged data is lost by that.
    pub fn fail_soon(&mut self, dice: &mut Dice, fault: Fault) {
        self.may_fail = true;
        let kind = match fault {
            Fault::ShortWrite => DiskFault::ShortWrite,
            Fault::WriteError => DiskFault::WriteError,
            Fault::SyncError => DiskFault::SyncError,
            _ => DiskFault::Full,
        };
        self.files.inject(kind, dice.between(0, 3));
    }

    /// Heals the disk: no operation fails or is slow any more.
    pub fn heal(&mut self) {
        self.files.heal();
        (self.slow_until, self.stuck_until, self.spike_micros) = (0, 0, 0);
    }

    /// Draws a write's duration in microseconds, given the `mean` of a healthy disk.
    pub fn write_delay(&mut self, dice: &mut Dice, now: u64, mean: u64) -> u64 {
        let slower = if self.slow_until > now { SLOWER } else { 1 };
        let spike = std::mem::take(&mut self.spike_micros);
        self.read_delay(dice, now, slower * mean) + spike
    }

    /// As [`Storage::write_delay`], for a read or a part of a snapshot.
    #[must_use]
    pub fn read_delay(&self, dice: &mut Dice, now: u64, mean: u64) -> u64 {
        self.stuck_until.saturating_sub(now) + dice.around(mean)
    }

    /// Reads the next part of the store again, to find damage. `repaired` means that the replica
    /// knows of no damaged entry. The disk is trusted again after two passes that find nothing.
    pub fn scrub(&mut self, bytes: usize, repaired: bool) -> Result<Scrubbed, StoreError> {
        let Some(store) = &self.store else {
            return Ok(Scrubbed::default());
        };
        let found = self.scrub.step(store, bytes)?;
        if !found.damaged.is_empty() || found.snapshot_damaged {
            self.scrubbed_since = false;
        } else if found.complete && repaired {
            if self.scrubbed_since && !self.hidden {
                self.doubtful = false;
            }
            self.scrubbed_since = true;
        }
        Ok(found)
    }

    /// Reads the encoded state from a stored snapshot.
    pub fn snapshot(&self, meta: &SnapshotMeta) -> Result<Bytes, StoreError> {
        let snapshot = self.store()?.snapshots().open(meta.slot)?;
        snapshot.read_at(0, meta.bytes as usize)
    }

    /// Reads a chunk of a snapshot for a peer; empty if the snapshot is gone or damaged.
    #[must_use]
    pub fn chunk(&self, slot: Slot, offset: u64, bytes: usize) -> Bytes {
        let snapshot = self.store().and_then(|store| store.snapshots().open(slot));
        let read = snapshot.and_then(|snapshot| snapshot.read_at(offset, bytes));
        read.unwrap_or_default()
    }

    /// Stores a part of a peer's snapshot. Returns the bytes stored so far, and the snapshot once
    /// it is complete.
    pub fn store_chunk(
        &mut self,
        meta: &SnapshotMeta,
        offset: u64,
        bytes: &[u8],
    ) -> Result<(u64, Option<IncomingSnapshot<SimFiles>>), StoreError> {
        let incoming = self.incoming(meta)?;
        let stored = incoming.append(offset, bytes)?;
        let complete = self.incoming.take_if(|incoming| incoming.is_complete());
        Ok((stored, complete))
    }

    /// Returns the file in which a snapshot received from a peer is stored.
    pub(super) fn incoming(
        &mut self,
        meta: &SnapshotMeta,
    ) -> Result<&mut IncomingSnapshot<SimFiles>, StoreError> {
        let this = |incoming: &IncomingSnapshot<SimFiles>| incoming.meta() == meta;
        if !self.incoming.as_ref().is_some_and(this) {
            self.incoming = None;
        }
        let store = self.store.as_ref();
        let store = store.ok_or(StoreError::Damaged { what: "store" })?;
        match &mut self.incoming {
            Some(incoming) => Ok(incoming),
            none => Ok(none.insert(store.snapshots().receive(meta.clone())?)),
        }
    }
}
