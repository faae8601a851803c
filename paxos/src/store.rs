//! The disk interface that a replica's driver needs, and the store that implements it.
//!
//! The one place in this crate that does I/O: an append-only log in segments, snapshot files, and
//! an identity file, in one directory that one process has open.
//!
//! # Why a format of our own
//!
//! A log needs no B-tree: an embedded database wrote about nine pages for a batch where one append
//! does, and took half of a node's CPU. Knowing the layout also lets the store tell a write torn by
//! a crash, which was never acknowledged, from damage to acknowledged data. A flipped bit costs one
//! entry instead of a table, and the very same store runs in the simulator.
//!
//! # Disk faults
//!
//! A disk may lose or tear unsynced writes, by sectors of 512 bytes. It may flip bits, fail to read
//! sectors, return a stale sector or misplace one. The store then either keeps its promises and
//! reports the lost entries so that peers repair them, or refuses to start and asks for the node to
//! be replaced. A failed write or sync is final and never retried.
//!
//! No store can notice two faults by itself: the loss of its very last write after the disk
//! acknowledged it, and a rollback of the whole disk, as when a volume is restored from a snapshot.
//! Peers notice both, if they remember more: see [`PeerMemory`](crate::PeerMemory). A copied
//! directory is recognised by the inode of its identity file and the machine's name. The marker, if
//! it was replaced since, reveals old files copied over newer ones, and a log that lost its end.
//!
//! # Files
//!
//! | name | what it holds |
//! |---|---|
//! | `identity` | whose store this is, where, and how often it was opened |
//! | `log-<sequence>.seg` | frames, from the one with this sequence number on |
//! | `snapshot-<slot>.snap` | the state up to a slot |
//! | `snapshot-<slot>.tmp` | a snapshot that is being written |
//! | `snapshot-<slot>-<crc>.part` | a snapshot that is being received |
//! | `marker` | its own inode, and how long the log was |
//! | `peers` | how far the disks of the other members were |
//! | `lock` | nothing; locked while the store is open |
//! | `created` | until the first start, when the store was made; written by its creator |
//!
//! Numbers are little-endian, checksums CRC-32C. A ballot is epoch `u32`, round `u64`, node `u64`.
//!
//! # A frame
//!
//! One batch, appended as one piece and made durable with one sync. It begins at a multiple of 512
//! bytes and has a multiple of 512 bytes:
//!
//! | bytes | what |
//! |---|---|
//! | 128 | header |
//! | b | base record, if there is one |
//! | any | entries |
//! | 4 n + 4 | if there are n > 0 entries: length of each record `u32`, checksum of these lengths |
//! | b | base record again |
//! | any | zeros, so that the footer ends a sector |
//! | 128 | footer: the header again, but for its magic |
//!
//! The bytes between header and footer are scrambled (XOR with a fixed noise), so that a sector of
//! zeros is one that was never written, whatever the payloads are.
//!
//! Behind the newest frame up to 256 KiB of zeros are written ahead: a write that does not make
//! the file longer takes half the time.
//!
//! | header at | what |
//! |---|---|
//! | 0 | magic `PXFH` (footer: `PXFF`) |
//! | 4 | checksum of the rest |
//! | 8 | format version `u8`, three zeros |
//! | 12 | incarnation of the store `u64` |
//! | 20 | sequence number `u64`: 1, 2, 3 ... without a gap |
//! | 28 | offset of the frame in its segment `u64` |
//! | 36 | length of the body `u32`: from the header to the zeros |
//! | 40 | number of entries `u32` |
//! | 44 | length b of the base record `u32`, or 0 |
//! | 48 | slot of the first entry `u64` |
//! | 56 | promised, a ballot |
//! | 76 | accepted, a ballot |
//! | 96 | decided, a slot |
//! | 104 | first slot of the log |
//! | 112 | last slot of the log |
//! | 120 | sequence number of the frame with the newest base `u64` |
//!
//! So every frame records the whole state twice, and the newest frame is enough to recover it.
//!
//! A base record is its checksum `u32` and, in postcard, the membership and the meta of the
//! snapshot that the log continues from. It is in a frame that changes it and in the first of every
//! segment, so that older segments can be removed.
//!
//! | entry at | what |
//! |---|---|
//! | 0 | length of the payload `u32` |
//! | 4 | kind `u8` |
//! | 5 | origin, a ballot |
//! | 25 | the entry's own checksum `u32`, which covers its slot, too |
//! | 29 | payload |
//!
//! A frame has no overall checksum: each part has its own, which shows which part is damaged.
//!
//! # Torn or damaged
//!
//! A frame is begun when the one before is durable, a segment likewise. So a bad frame with any
//! good one, or a segment, behind it *was* durable: it is damaged. The last one is torn, and was
//! never acknowledged, if the file is too short for it or one of its sectors is zero; then it is
//! cut off before anything else is written. Otherwise it is damaged as well. Half of every sector
//! is noise at least, so a few flipped bits never make the one look like the other.
//!
//! Damaged entries stay part of the log and do not shorten it. If a whole frame is lost, so are all
//! entries that it may have replaced: those not decided before it. If the last frame is lost, the
//! promise is unknown, and the store refuses to open.
//!
//! On opening, the newest frame is written and synced once more before the node relies on it: the
//! process that wrote it may have ended before its sync, or because of a failed one.
//!
//! # The identity file
//!
//! Two copies, at 0 and at 4096, of 256 bytes:
//!
//! | at | what |
//! |---|---|
//! | 0 | magic `PXID` |
//! | 4 | checksum of the rest |
//! | 8 | format version `u8`, three zeros |
//! | 12 | cell, 16 bytes |
//! | 28 | node `u64` |
//! | 36 | incarnation `u64` |
//! | 44 | inode of this file `u64` |
//! | 52 | number of starts `u64` |
//! | 60 | frames in the log when it was last opened `u64` |
//! | 68 | length of the machine's name `u8`, the name, zeros |
//!
//! # The marker
//!
//! Replaced as a whole by [`FileStore::mark`]. One that is damaged counts as none.
//!
//! | at | what |
//! |---|---|
//! | 0 | magic `PXMK` |
//! | 4 | checksum of the rest |
//! | 8 | version `u8`, three zeros |
//! | 12 | incarnation `u64` |
//! | 20 | inode of this file `u64`, and when that was made, seconds `u32` or 0 |
//! | 32 | inode of the identity file `u64`, checksum of the machine's name `u32` |
//! | 44 | number of starts `u64` |
//! | 52 | frames in the log `u64` |
//!
//! # The memory of peers
//!
//! Replaced as a whole by [`FileStore::remember`]. One that is damaged counts as none.
//!
//! | at | what |
//! |---|---|
//! | 0 | magic `PXPM` |
//! | 4 | checksum of the rest |
//! | 8 | version `u8`, three zeros |
//! | 12 | number of records `u32` |
//! | 16 | records: node, incarnation, number of starts, boot, frames in the log, each `u64` |
//!
//! # A snapshot file
//!
//! Two copies of the header, at 0 and at 8192: magic `PXSN`, checksum of the rest, version `u8` and
//! three zeros, length `u32`, the [`SnapshotMeta`](crate::SnapshotMeta) in postcard. From 16384 on
//! the state in blocks of 65,532 bytes, the last one shorter, each followed by a checksum `u32` of
//! the slot `u64`, the block's number `u64` and the bytes.

mod adoption;
mod error;
mod fields;
mod file_store;
mod files;
mod frame;
mod identity;
mod index;
mod limits;
pub(crate) mod marker;
mod os_files;
pub(crate) mod peers;
mod reader;
mod recovery;
mod report;
mod restart;
mod scramble;
mod scrub;
mod segment;
mod snapshot;
mod step;
mod unused;
mod writer;

#[cfg(test)]
mod tests;

pub use error::StoreError;
pub use file_store::{FileStore, StoredNumbers};
pub use files::{DataFile, Files};
pub use os_files::{DirectoryLock, OsFiles};
pub use report::{Damage, Report};
pub use scrub::{Scrub, Scrubbed};
pub use snapshot::{IncomingSnapshot, SnapshotReader, SnapshotWriter, Snapshots};
pub use unused::{CREATED_FILE, StoreUse};

use crate::stored::{Recovered, WriteBatch};
use crate::types::{Entry, Slot};

/// The format version of every record on disk. A store of another version is refused; version 1 had
/// a different layout.
const FORMAT_VERSION: u8 = 2;

/// A durable log, together with the ballots and slots that an acceptor must never forget.
///
/// One thread at a time writes; others may read meanwhile.
pub trait LogStore {
    /// Why an operation failed. After a failed write the process must end: the state of the disk is
    /// unknown, and a retry may appear to succeed although data was lost.
    type Error: std::error::Error + Send + Sync + 'static;

    /// Returns the stored state to start a replica with.
    ///
    /// # Errors
    ///
    /// If the store cannot be read, or something is damaged that peers cannot repair.
    fn load(&self) -> Result<Recovered, Self::Error>;

    /// Writes the batch atomically. It is durable on return.
    ///
    /// # Errors
    ///
    /// If it could not be made durable, or it may not have been.
    fn write(&self, batch: &WriteBatch) -> Result<(), Self::Error>;

    /// The entries from `first` to `last`, as many of them as fit `bytes_max` bytes (each counted
    /// with [`ENTRY_OVERHEAD_BYTES`](crate::limits::ENTRY_OVERHEAD_BYTES) beside its payload),
    /// but at least one. Fewer only at the end of the log, before a damaged entry, or if the log
    /// does not have `first` any more.
    ///
    /// # Errors
    ///
    /// If the store cannot be read at all.
    fn read(&self, first: Slot, last: Slot, bytes_max: usize) -> Result<Read, Self::Error>;
}

/// The result of reading entries from the log store. If both fields are empty, the log does not
/// contain the first slot requested.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Read {
    /// The entries read, contiguous from the first slot requested.
    pub entries: Vec<Entry>,
    /// The slot after `entries`, if it is in the log but damaged.
    pub damaged: Option<Slot>,
}
