//! The redb database of the store. After a disk error redb refuses all further work, so the
//! database has to be reopened.

use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::sync::{PoisonError, RwLock};

use lockd_runtime::os;
use redb::{Builder, Database, DatabaseError, ReadTransaction, ReadableDatabase, WriteTransaction};

use crate::limits::STORE_CACHE_BYTES;

#[derive(Debug)]
pub(super) struct Reopenable {
    file: PathBuf,
    /// The open database, or `None` after a failure until it has been reopened.
    database: RwLock<Option<Database>>,
}

impl Reopenable {
    /// Opens the database, creating it if necessary.
    pub(super) fn create(file: PathBuf) -> Result<Reopenable, DatabaseError> {
        let was_empty = file.metadata().is_ok_and(|found| found.len() == 0);
        let database = RwLock::new(Some(builder().create(&file)?));
        // Only a warning, because a crash during the first start also leaves such a file.
        if was_empty {
            tracing::warn!(
                file = %file.display(),
                "the store's file has zero length, so it becomes a new, empty store; if it held \
                 data, stale tickets are accepted again: stop all old holders, and restore the file"
            );
        }
        Ok(Reopenable { file, database })
    }

    pub(super) fn begin_read(&self) -> Result<ReadTransaction, redb::Error> {
        self.on_open(|database| Ok(database.begin_read()?))
    }

    pub(super) fn begin_write(&self) -> Result<WriteTransaction, redb::Error> {
        self.on_open(|database| Ok(database.begin_write()?))
    }

    /// Closes the database and reopens it from disk. It then contains all committed transactions,
    /// and perhaps the one whose commit failed.
    pub(super) fn reopen(&self) -> Result<(), redb::Error> {
        // Close first, because the open database locks the file.
        drop(self.replace(None));
        // Pages that failed to reach the disk may remain in the kernel's cache, and would be read
        // as if they were durable.
        os::drop_cached_pages(&File::open(&self.file)?)?;
        // Never create the database here: an empty one would have no marks.
        self.replace(Some(builder().open(&self.file)?));
        Ok(())
    }

    fn on_open<T>(
        &self,
        begin: impl FnOnce(&Database) -> Result<T, redb::Error>,
    ) -> Result<T, redb::Error> {
        let database = self.database.read().unwrap_or_else(PoisonError::into_inner);
        let closed =
            || io::Error::other("the store is being reopened after a disk error; try again soon");
        begin(database.as_ref().ok_or_else(closed)?)
    }

    fn replace(&self, with: Option<Database>) -> Option<Database> {
        let mut database = self
            .database
            .write()
            .unwrap_or_else(PoisonError::into_inner);
        std::mem::replace(&mut *database, with)
    }
}

fn builder() -> Builder {
    let mut builder = Builder::new();
    builder.set_cache_size(STORE_CACHE_BYTES);
    builder
}
