//! Binds a store that was moved to its new location.
//!
//! The operator vouches that the original is gone, but cannot see whether the copy is whole. The
//! marker can, so adoption compares the log with the marker, and keeps the marker's counts. The log
//! in turn names its snapshot.

use std::path::Path;

use crate::store::error::StoreError;
use crate::store::file_store::{FileStore, open_identity, refuse_as_incomplete};
use crate::store::files::Files;
use crate::store::identity::Record;
use crate::store::marker::{Found, Marker};
use crate::store::os_files::OsFiles;
use crate::store::recovery::{Extent, recover};
use crate::store::restart::verified;
use crate::store::snapshot::Snapshots;
use crate::types::{CellId, NodeId};

impl FileStore {
    /// Records a store's current location as its own, so that it can be opened. The operator must
    /// be sure that it was moved, and that it is the newest copy: a disk that went back in time
    /// breaks promises that this node made.
    ///
    /// # Errors
    /// If there is no store, or it is incomplete, in use or cannot be written.
    pub fn adopt(directory: &Path) -> Result<(), StoreError> {
        FileStore::adopt_in(&OsFiles::new(directory))
    }

    /// Opens a temporary copy of a store, from which no node may ever start. Its log may end before
    /// its marker, because the original may have grown while it was copied.
    ///
    /// # Errors
    /// If the store is missing, of another node or version, damaged, or in use.
    pub fn open_copy(copy: &Path, cell: CellId, node: NodeId) -> Result<FileStore, StoreError> {
        let files = OsFiles::new(copy);
        let (lock, mut record) = open_identity(&files)?;
        record.adopt(&files)?;
        Marker::forget(&files)?;
        drop(lock);
        FileStore::open_in(files, cell, node)
    }
}

impl<F: Files> FileStore<F> {
    /// Like [`FileStore::adopt`], on any file system, including a simulated one.
    ///
    /// # Errors
    /// If there is no store, or it is incomplete, in use or cannot be written.
    pub fn adopt_in(files: &F) -> Result<(), StoreError> {
        let (_lock, mut record) = open_identity(files)?;
        let found = Marker::read(files, record.identity.incarnation);
        let found = found.ok().flatten();
        refuse_as_incomplete(files, sign_of_loss(files, &record, found)?)?;
        record.adopt(files)?;
        found.map_or(Ok(()), |it| it.relocated(record.place()).write(files))
    }
}

/// Returns the evidence, if any, that the store may lack a part of its original.
fn sign_of_loss<F: Files>(
    files: &F,
    record: &Record,
    marker: Option<Found>,
) -> Result<Option<&'static str>, StoreError> {
    if let Some(sign) = marker.and_then(|it| it.contradicts_starts(record.starts)) {
        return Ok(Some(sign));
    }
    let log = recover(files, record.identity.incarnation, record.sequence)?;
    if let Some(sign) = marker.and_then(|it| it.contradicts_log(log.sequence - 1)) {
        return Ok(Some(sign));
    }
    if let Some(wanted) = &log.base.snapshot
        && verified(&Snapshots::new(files.clone()), wanted.slot)?.is_none()
    {
        return Ok(Some("its snapshot is missing or damaged"));
    }
    let needs_marker = record.starts > 1 && files.keeps_marker();
    if marker.is_some() || !needs_marker || !record.is_in_another_file(files)? {
        return Ok(None);
    }
    // A copy that breaks off in the log usually lacks the marker too. Only the zeros that are
    // written ahead of the newest frame then show that the log's end has been copied.
    let Extent { used, length } = log.newest;
    Ok((length <= used).then_some("it has no marker, and its log may have been cut off"))
}
