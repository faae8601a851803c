//! The log store on files: one frame and one sync per batch.
//!
//! There is one writer and any number of readers. The writer keeps private state, and publishes
//! each write through the index once it is durable.

use std::io::ErrorKind;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use crate::membership::Membership;
use crate::peer_memory::PeerMemory;
use crate::store::error::StoreError;
use crate::store::files::{DataFile as _, Files};
use crate::store::identity::{IDENTITY_FILE, Record, StoreLocation, is_temporary};
use crate::store::index::{self, Index};
use crate::store::marker::{Found, Marker};
use crate::store::os_files::OsFiles;
use crate::store::reader;
use crate::store::recovery::recover;
use crate::store::report::Report;
use crate::store::scramble::Scramble;
use crate::store::snapshot::{self, Snapshots};
use crate::store::step::step;
use crate::store::writer::{Writer, Written};
use crate::store::{LogStore, Read, peers, restart, segment};
use crate::stored::{Recovered, SnapshotMeta, WriteBatch};
use crate::types::{Ballot, CellId, Identity, NodeId, Slot};

/// A log store in a directory of files.
#[derive(Debug)]
pub struct FileStore<F: Files = OsFiles> {
    files: F,
    identity: Identity,
    place: StoreLocation,
    starts: u64,
    scramble: Scramble,
    snapshots: Snapshots<F>,
    report: Report,
    index: RwLock<Index<Arc<F::File>>>,
    writer: Mutex<Writer<F>>,
    /// A file lock that keeps other processes from opening the store's directory.
    _lock: F::Lock,
}

/// An acceptor's durable ballots and slots, for checks and metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoredNumbers {
    /// The acceptor's promise: no lower ballot may be accepted.
    pub promised: Ballot,
    /// The ballot under which the whole log was accepted.
    pub accepted: Ballot,
    /// The last slot up to which the log is known to be decided.
    pub decided: Slot,
    /// The first slot of the stored log.
    pub first: Slot,
    /// The last slot of the stored log.
    pub end: Slot,
}

impl FileStore<OsFiles> {
    /// Creates the store of a new node in `directory`, which may already exist.
    ///
    /// # Errors
    /// If there is a store, or it cannot be written.
    pub fn create(
        directory: &Path,
        identity: Identity,
        membership: &Membership,
    ) -> Result<FileStore, StoreError> {
        FileStore::create_in(OsFiles::new(directory), identity, membership)
    }

    /// Opens the store of `node` in `cell`.
    ///
    /// # Errors
    /// If the store is missing, of another node or version, copied, damaged, or in use.
    pub fn open(directory: &Path, cell: CellId, node: NodeId) -> Result<FileStore, StoreError> {
        FileStore::open_in(OsFiles::new(directory), cell, node)
    }

    /// Checks that a store belongs to this node, and was neither copied nor overwritten with old
    /// files. Takes no lock, writes nothing and does not read the log, so the store may be in use.
    ///
    /// # Errors
    /// If the store is missing, of another node or version, or copied.
    pub fn inspect(directory: &Path, cell: CellId, node: NodeId) -> Result<(), StoreError> {
        let files = OsFiles::new(directory);
        require_whole(&files)?;
        let marker = Marker::read(&files, Record::read(&files)?.identity.incarnation);
        // Read the identity file again after the marker. A node that starts concurrently could make
        // the marker newer than the first copy, which would look like a rollback.
        let mut record = Record::read(&files)?;
        check_owner(record.identity, cell, node)?;
        record.check_place(&files)?;
        let marker = marker.ok().flatten();
        marker.map_or(Ok(()), |marker| check_identity(&files, &record, marker))
    }

    /// Reads the stored record of the peers' disk states from `directory`. The store may be in use.
    #[must_use]
    pub fn peers_in(directory: &Path) -> PeerMemory {
        peers::read(&OsFiles::new(directory)).unwrap_or_default()
    }
}

#[cfg_attr(feature = "sim", planted::bugs)]
impl<F: Files> FileStore<F> {
    /// Like [`FileStore::create`], on any file system, including a simulated one.
    ///
    /// # Errors
    /// If there is a store, or it cannot be written.
    pub fn create_in(
        files: F,
        identity: Identity,
        membership: &Membership,
    ) -> Result<FileStore<F>, StoreError> {
        let failed = |source| StoreError::io(files.path(""), source);
        files.make_directory().map_err(failed)?;
        let lock = lock(&files)?;
        match presence(&files)? {
            Presence::Whole => {
                let path = files.path("");
                return Err(StoreError::Exists { path });
            }
            Presence::Unfinished => return Err(unfinished(&files)),
            Presence::None => {}
        }
        let writer = Writer::create(&files, identity.incarnation, membership)?;
        let mut index = Index::new();
        index.add_segment(1, Arc::clone(writer.segment()));
        // The identity file comes last, so a store without one is known to be unfinished.
        let record = Record::create(&files, identity)?;
        Ok(FileStore {
            snapshots: Snapshots::new(files.clone()),
            files,
            identity,
            place: record.place(),
            starts: record.starts,
            scramble: Scramble::new(identity.incarnation.0),
            report: Report::default(),
            index: RwLock::new(index),
            writer: Mutex::new(writer),
            _lock: lock,
        })
    }

    /// Like [`FileStore::open`], on any file system, including a simulated one.
    ///
    /// # Errors
    /// If the store is missing, of another node or version, copied, damaged, or in use.
    pub fn open_in(files: F, cell: CellId, node: NodeId) -> Result<FileStore<F>, StoreError> {
        let (lock, mut record) = open_identity(&files)?;
        let identity = record.identity;
        check_owner(identity, cell, node)?;
        record.check_place(&files)?;
        let marker = Marker::read(&files, identity.incarnation);
        let marker_damaged = marker.is_err();
        let marker = marker.ok().flatten();
        marker.map_or(Ok(()), |marker| check_identity(&files, &record, marker))?;
        let mut recovery = recover(&files, identity.incarnation, record.sequence)?;
        let snapshots = Snapshots::new(files.clone());
        let base_changed = restart::choose_snapshot(&snapshots, &mut recovery)?;
        snapshots.remove_unfinished()?;
        let covered = recovery.base.covered();
        let (mut writer, index, mut report) = Writer::go_on(recovery, identity.incarnation)?;
        refuse_as_incomplete(
            &files,
            marker.and_then(|m| m.contradicts_log(writer.frames())),
        )?;
        if base_changed {
            writer.change_base();
        }
        report.first_lost = index.first_lost(covered);
        let damaged = [record.damaged, marker_damaged, peers::is_damaged(&files)];
        report.harmless += damaged.into_iter().map(u64::from).sum::<u64>();
        record.count_start(&files, writer.frames())?;
        let store = FileStore {
            files,
            identity,
            place: record.place(),
            starts: record.starts,
            scramble: Scramble::new(identity.incarnation.0),
            snapshots,
            report,
            index: RwLock::new(index),
            writer: Mutex::new(writer),
            _lock: lock,
        };
        match store.mark() {
            Err(error) if error.is_of_device() => Err(error),
            // Ignore other failures to write the marker file. The previous marker stays: it detects
            // fewer rollbacks, but refuses no valid store.
            _ => Ok(store),
        }
    }

    /// Replaces the marker, which detects a rollback of this store. Call it periodically while the
    /// log grows, off the log's thread, and at shutdown.
    ///
    /// # Errors
    /// If the marker could not be written. The previous one stays, which is harmless unless
    /// [`StoreError::is_of_device`] is true.
    pub fn mark(&self) -> Result<(), StoreError> {
        if !self.files.keeps_marker() {
            return Ok(());
        }
        let frames = self.frames();
        Marker {
            incarnation: self.identity.incarnation,
            place: self.place,
            starts: self.starts,
            frames,
        }
        .write(&self.files)
    }

    /// Checks that a restart would find the identity file and the log. Writes to an open file still
    /// succeed after its deletion, so call this periodically, off the log's thread.
    ///
    /// # Errors
    /// [`StoreError::Vanished`]. Other failures to open a file prove nothing, and are ignored.
    pub fn check_files(&self) -> Result<(), StoreError> {
        let vanished = |name: &str| StoreError::Vanished {
            path: self.files.path(name),
        };
        if self.files.open(IDENTITY_FILE).is_err_and(is_absent) {
            return Err(vanished(IDENTITY_FILE));
        }
        let copy = |it: &index::Segment<_>| (it.sequence, Arc::clone(&it.handle));
        let segments: Vec<_> = self.index().segments().map(copy).collect();
        for (sequence, handle) in segments {
            let name = segment::name(sequence);
            let found = self.files.open(&name);
            let is_other = found.and_then(|file| Ok(file.inode()? != handle.inode()?));
            // The writer may have removed the segment meanwhile, from the index first.
            let is_needed = || self.index().segments().any(|it| it.sequence == sequence);
            if is_other.unwrap_or_else(is_absent) && is_needed() {
                return Err(vanished(&name));
            }
        }
        Ok(())
    }

    /// Returns the slot of the snapshot that the log continues from, if its file is gone.
    #[must_use]
    pub fn missing_snapshot(&self) -> Option<Slot> {
        let slot = self.snapshot()?.slot;
        let is_missing = !self.snapshots.list().ok()?.contains(&slot);
        // The writer may have replaced the snapshot meanwhile.
        (is_missing && self.snapshot()?.slot == slot).then_some(slot)
    }

    /// Returns how many frames were ever written durably. Truncation never lowers the count, so it
    /// measures this disk's progress.
    #[must_use]
    pub fn frames(&self) -> u64 {
        self.writer().frames()
    }

    /// Reads the stored disk states that this node's peers have reported, which reveal a rollback
    /// of their disks.
    #[must_use]
    pub fn peers(&self) -> PeerMemory {
        peers::read(&self.files).unwrap_or_default()
    }

    /// Stores this node's memory of its peers' disks. Pass only the members, to bound its size.
    ///
    /// # Errors
    /// If the memory could not be written. The previous one stays, which is harmless unless
    /// [`StoreError::is_of_device`] is true.
    pub fn remember(&self, memory: &PeerMemory) -> Result<(), StoreError> {
        peers::write(&self.files, memory)
    }

    /// Lowers the length at which a new segment begins, so that a test or a simulation gets several
    /// segments with little work.
    #[must_use]
    pub fn with_segment_bytes(self, bytes: u64) -> FileStore<F> {
        self.writer().set_segment_bytes(bytes);
        self
    }

    /// Returns the cell, node and disk that the store belongs to.
    #[must_use]
    pub fn identity(&self) -> Identity {
        self.identity
    }

    /// Returns how often the store was opened, counting its creation and this time. The count is
    /// durable, so no two runs of a node share it.
    #[must_use]
    pub fn starts(&self) -> u64 {
        self.starts
    }

    /// Returns the damage found when the store was opened.
    #[must_use]
    pub fn report(&self) -> &Report {
        &self.report
    }

    /// Returns the snapshot files that are stored beside the log.
    #[must_use]
    pub fn snapshots(&self) -> &Snapshots<F> {
        &self.snapshots
    }

    #[must_use]
    pub fn numbers(&self) -> StoredNumbers {
        let numbers = *self.writer().numbers();
        StoredNumbers {
            promised: numbers.promised,
            accepted: numbers.accepted,
            decided: numbers.decided,
            first: numbers.first,
            end: numbers.end,
        }
    }

    /// Returns the snapshot that the log continues from. Older ones are removed.
    #[must_use]
    pub fn snapshot(&self) -> Option<SnapshotMeta> {
        self.writer().base().snapshot.clone()
    }

    pub(super) fn index(&self) -> RwLockReadGuard<'_, Index<Arc<F::File>>> {
        // Ignore poisoning: no thread panics halfway through a change while it holds this lock.
        self.index.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn index_mut(&self) -> RwLockWriteGuard<'_, Index<Arc<F::File>>> {
        self.index.write().unwrap_or_else(PoisonError::into_inner)
    }

    fn writer(&self) -> MutexGuard<'_, Writer<F>> {
        self.writer.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Publishes a write to readers, and removes obsolete files.
    fn show(&self, written: &Written<F>, batch: &WriteBatch) -> Result<(), StoreError> {
        let mut unused = Vec::new();
        {
            let mut index = self.index_mut();
            if let Some((sequence, handle)) = &written.new_segment {
                index.add_segment(*sequence, Arc::clone(handle));
            }
            let segment = index.newest();
            for (entry, record) in batch.entries.iter().zip(&written.records) {
                let place = index::Place {
                    segment,
                    offset: (written.offset + record.offset as u64) as u32,
                    bytes: record.bytes as u32,
                    crc: entry.crc,
                };
                index.put(entry.slot, place);
            }
            index.set_bounds(written.numbers.first, written.numbers.end);
            while let Some(segment) = index.take_unused() {
                unused.push(segment::name(segment.sequence));
            }
        }
        unused.iter().try_for_each(|name| self.remove(name))?;
        if let Some(meta) = &batch.snapshot {
            self.snapshots.remove_older(meta.slot)?;
        }
        Ok(())
    }

    fn remove(&self, name: &str) -> Result<(), StoreError> {
        match self.files.remove(name) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            removed => removed.map_err(|source| StoreError::io(self.files.path(name), source)),
        }
    }
}

impl<F: Files> LogStore for FileStore<F> {
    type Error = StoreError;

    fn load(&self) -> Result<Recovered, StoreError> {
        let (numbers, base) = {
            let writer = self.writer();
            (*writer.numbers(), writer.base().clone())
        };
        let covered = base.covered();
        let decided = numbers.decided.max(covered);
        let lost = self.index().first_lost(covered);
        let readable = lost.map_or(numbers.end, Slot::previous).max(covered);
        let decided = decided.min(readable);
        let open = self.read(decided.next(), readable, usize::MAX)?;
        Ok(Recovered {
            membership: base.membership,
            promised: numbers.promised,
            accepted: numbers.accepted,
            snapshot: base.snapshot,
            first: numbers.first,
            decided,
            entries: open.entries,
            claimed: numbers.end,
        })
    }

    fn write(&self, batch: &WriteBatch) -> Result<(), StoreError> {
        let mut writer = self.writer();
        writer.check()?;
        let (numbers, base) = step(writer.numbers(), writer.base(), batch)?;
        if let Some(meta) = &batch.snapshot {
            restart::check_snapshot(&self.snapshots, meta)?;
        }
        let written = writer.write(&self.files, numbers, base, &batch.entries)?;
        let shown = self.show(&written, batch);
        shown.inspect_err(|error| writer.fail(error))
    }

    fn read(&self, first: Slot, last: Slot, bytes_max: usize) -> Result<Read, StoreError> {
        let plan = reader::plan(&self.index(), first, last, bytes_max);
        reader::read(&self.files, self.scramble, plan)
    }
}

/// Whether a directory contains a store, and whether that is complete.
enum Presence {
    None,
    Unfinished,
    Whole,
}

fn presence<F: Files>(files: &F) -> Result<Presence, StoreError> {
    let names = files.list();
    let names = names.map_err(|source| StoreError::io(files.path(""), source))?;
    let ours = |name: &String| {
        is_temporary(name) || segment::parse_name(name).is_some() || snapshot::is_name(name)
    };
    if names.iter().any(|name| name == IDENTITY_FILE) {
        Ok(Presence::Whole)
    } else if names.iter().any(ours) {
        Ok(Presence::Unfinished)
    } else {
        Ok(Presence::None)
    }
}

pub(super) fn open_identity<F: Files>(files: &F) -> Result<(F::Lock, Record), StoreError> {
    require_whole(files)?;
    let lock = lock(files)?;
    Ok((lock, Record::read(files)?))
}

pub(super) fn require_whole<F: Files>(files: &F) -> Result<(), StoreError> {
    match presence(files)? {
        Presence::None => Err(StoreError::Missing {
            path: files.path(""),
        }),
        Presence::Unfinished => Err(unfinished(files)),
        Presence::Whole => Ok(()),
    }
}

fn check_owner(identity: Identity, cell: CellId, node: NodeId) -> Result<(), StoreError> {
    if identity.cell != cell {
        return Err(StoreError::WrongCell {
            found: identity.cell,
            expected: cell,
        });
    }
    if identity.node != node {
        return Err(StoreError::WrongNode {
            found: identity.node,
            expected: node,
        });
    }
    Ok(())
}

/// Fails if the marker shows that old files were restored.
fn check_identity<F: Files>(files: &F, record: &Record, marker: Found) -> Result<(), StoreError> {
    if marker.was_overwritten(record.place(), record.starts) {
        return Err(StoreError::Copied {
            path: files.path(""),
            what: "its marker is another file now",
        });
    }
    refuse_as_incomplete(files, marker.contradicts_starts(record.starts))
}

/// Returns [`StoreError::Incomplete`] if `sign` describes evidence that the store has lost data.
pub(super) fn refuse_as_incomplete<F: Files>(
    files: &F,
    sign: Option<&'static str>,
) -> Result<(), StoreError> {
    match sign {
        Some(what) => Err(StoreError::Incomplete {
            path: files.path(""),
            what,
        }),
        None => Ok(()),
    }
}

fn is_absent(error: std::io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory)
}

fn unfinished<F: Files>(files: &F) -> StoreError {
    StoreError::Unfinished {
        path: files.path(""),
    }
}

fn lock<F: Files>(files: &F) -> Result<F::Lock, StoreError> {
    files.lock().map_err(|source| match source.kind() {
        ErrorKind::WouldBlock => StoreError::InUse {
            path: files.path(""),
        },
        _ => StoreError::io(files.path(""), source),
    })
}
