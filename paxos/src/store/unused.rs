//! Recognizes and deletes a store that was never opened after its creation.
//!
//! Such a store is valid on any machine. Once a copy of it has voted, it must not be opened: it
//! would be the same acceptor without its promises.

use std::path::Path;

use crate::store::error::StoreError;
use crate::store::file_store::{FileStore, open_identity, require_whole};
use crate::store::files::Files as _;
use crate::store::identity::{IDENTITY_FILE, Record};
use crate::store::marker::MARKER_FILE;
use crate::store::os_files::{LOCK_FILE, OsFiles};
use crate::store::peers::PEERS_FILE;
use crate::store::{segment, snapshot};
use crate::types::Identity;

/// The file in which a store's creator may note the time. This crate reads no clock, and only
/// deletes that file with an unused store.
pub const CREATED_FILE: &str = "created";

/// The owner of a store, and whether the store was ever opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoreUse {
    /// The cell, node and disk that the store belongs to.
    pub identity: Identity,
    /// True only if the store was certainly never opened after its creation.
    pub is_unused: bool,
}

impl FileStore {
    /// Reads the owner of the store in `directory`. Writes nothing, so the store may be in use.
    ///
    /// # Errors
    /// If the store is missing, unreadable or of another version.
    pub fn usage(directory: &Path) -> Result<StoreUse, StoreError> {
        let files = OsFiles::new(directory);
        require_whole(&files)?;
        let record = Record::read(&files)?;
        let names = files.list();
        let names = names.map_err(|source| StoreError::io(files.path(""), source))?;
        // These files reveal a used store whose identity file was overwritten with its first one.
        let has_run = names.iter().any(|it| it == MARKER_FILE || it == PEERS_FILE);
        Ok(StoreUse {
            identity: record.identity,
            is_unused: record.starts == 1 && !record.damaged && !has_run,
        })
    }

    /// Deletes the files of an unused store of `identity`, and no others. The identity file goes
    /// last, so that an interrupted call can be repeated.
    ///
    /// # Errors
    /// [`StoreError::InUse`] if the store is open, has been used, or has another identity.
    pub fn delete_unused(directory: &Path, identity: Identity) -> Result<(), StoreError> {
        let files = OsFiles::new(directory);
        let (_lock, _) = open_identity(&files)?;
        let usage = FileStore::usage(directory)?;
        if !usage.is_unused || usage.identity != identity {
            let path = files.path("");
            return Err(StoreError::InUse { path });
        }
        let failed = |source| StoreError::io(files.path(""), source);
        let mut names = files.list().map_err(failed)?;
        names.retain(|name| {
            segment::parse_name(name).is_some() || snapshot::is_name(name) || name == CREATED_FILE
        });
        for name in names
            .iter()
            .map(String::as_str)
            .chain([LOCK_FILE, IDENTITY_FILE])
        {
            files.remove(name).map_err(failed)?;
        }
        files.sync_directory().map_err(failed)
    }
}
