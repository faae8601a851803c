//! The errors of the durable log store.

use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::sync::Arc;

use thiserror::Error;

use crate::store::FORMAT_VERSION;
use crate::store::files::is_unreadable;
use crate::types::{CellId, NodeId, Slot};

/// An error of the store.
///
/// After [`StoreError::Io`] or [`StoreError::Full`] from a write it is unknown what reached the
/// disk: the store refuses every later write with the same error, and the process must end.
#[derive(Clone, Debug, Error)]
#[non_exhaustive]
pub enum StoreError {
    /// The data directory contains no log store, although one was expected.
    #[error(
        "{}: no store here; if its volume is not mounted yet, mount it and start again; a node \
         that lost its disk must be replaced by a new node, because with an empty disk it would \
         forget its votes, and the cell could grant a lock twice", path.display()
    )]
    Missing {
        /// The directory in which no log store was found.
        path: PathBuf,
    },
    /// A file of the open store is no longer at its path.
    #[error(
        "{}: this file was deleted, moved or replaced while the node ran, so a restart would \
         forget the node's votes; put the original back, or replace this node", path.display()
    )]
    Vanished { path: PathBuf },
    /// A log store already exists in the directory where a new one was to be created.
    #[error(
        "{}: exists already; a store is created once only, so give a new data directory",
        path.display()
    )]
    Exists { path: PathBuf },
    /// The store has no identity file, because its creation or a copy of it was interrupted.
    #[error(
        "{}: this data directory has no identity file. If you have moved it, copy all of it again. \
         If its creation was interrupted, remove it and repeat that command. If the node has run, \
         replace it with `lockd member prepare`, or without a majority use `lockd restore` or \
         `lockd init --after-loss`",
        path.display()
    )]
    Unfinished { path: PathBuf },
    /// Another process has the store open.
    #[error("{}: in use by another process; stop that one first", path.display())]
    InUse { path: PathBuf },
    /// The data directory is not at its original location, so it may be an old copy.
    #[error(
        "{}: this data directory was copied or restored from a backup ({what}); a node whose disk \
         went back in time must not vote: replace this node (if the directory was moved as a whole \
         and the original is gone for good, `lockd member adopt-data` makes it valid here)",
        path.display()
    )]
    Copied { path: PathBuf, what: &'static str },
    /// The store has lost its newest part, or is a copy that cannot show that it has not.
    #[error(
        "{}: this data directory is incomplete or partly outdated ({what}), so the node could \
         forget its votes. If you have moved it and the original still exists, copy all of it \
         again. Otherwise replace this node with `lockd member prepare`. If the cell has no \
         majority without this node, run `lockd backup` on this data, and `lockd restore`: the new \
         cell has higher tokens, and pauses for --longest-ttl. If that backup fails, restore an \
         earlier one, or use `lockd init --after-loss`",
        path.display()
    )]
    Incomplete { path: PathBuf, what: &'static str },
    /// The store belongs to another cell.
    #[error("the store belongs to cell {found}, not {expected}; check the data directory")]
    WrongCell {
        found: CellId,
        /// The cell that the store was expected to belong to.
        expected: CellId,
    },
    /// The store belongs to another node.
    #[error("the store belongs to node {found}, not {expected}; check the data directory")]
    WrongNode {
        found: NodeId,
        /// The node that the store was expected to belong to.
        expected: NodeId,
    },
    /// The store on disk has a format version that this program cannot read.
    #[error(
        "the store has format {found}; this program reads format {FORMAT_VERSION} only: start the \
         version of lockd that wrote it"
    )]
    WrongVersion { found: u8 },
    /// Data that peers cannot repair is damaged.
    #[error(
        "the store's {what} is damaged; replace this node. If the cell has no majority without \
         it, make a new cell with `lockd restore`, or without a backup with `lockd init \
         --after-loss`"
    )]
    Damaged { what: &'static str },
    /// A batch does not continue the stored log, which is a bug.
    #[error(
        "internal error: a write begins with slot {first}, but the log ends with {end}, so it was \
         refused"
    )]
    NotContiguous {
        /// The first slot of the write batch.
        first: Slot,
        /// The last slot of the stored log.
        end: Slot,
    },
    /// A batch contradicts itself or the store, which is a bug.
    #[error("internal error: a write is inconsistent: {what}; it was not written to the log")]
    Inconsistent { what: &'static str },
    /// The snapshot is missing or damaged.
    #[error("{}: {what}", path.display())]
    Snapshot {
        path: PathBuf,
        /// A description of the snapshot's defect.
        what: &'static str,
    },
    /// The disk is full.
    #[error(
        "{}: the disk is full, and the last write may be incomplete, so nothing more is written; \
         free some space and start again", path.display()
    )]
    Full {
        /// The file that could not grow because the disk is full.
        path: PathBuf,
    },
    /// An operation of the file system failed with an I/O error.
    #[error("{}: {source}", path.display())]
    Io {
        /// The file or directory on which the I/O error occurred.
        path: PathBuf,
        source: Arc<io::Error>,
    },
}

impl StoreError {
    /// Whether the error is a failure of the storage device, and not just of one operation.
    #[must_use]
    pub fn is_of_device(&self) -> bool {
        matches!(self, StoreError::Io { source, .. } if is_unreadable(source))
    }

    /// Wraps the I/O error of an operation on `path` in a store error.
    pub(super) fn io(path: PathBuf, source: io::Error) -> StoreError {
        match source.kind() {
            ErrorKind::StorageFull | ErrorKind::QuotaExceeded => StoreError::Full { path },
            _ => StoreError::Io {
                path,
                source: Arc::new(source),
            },
        }
    }
}
