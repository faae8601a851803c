//! The store's file interface, implemented on the operating system's real files.

#![expect(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "the one file of this crate that does I/O"
)]

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::store::files::{DataFile, Files};

/// The file that is locked while a store is open. It stays when the store is closed.
pub(super) const LOCK_FILE: &str = "lock";

/// The file in which Linux keeps the machine ID.
const MACHINE_FILE: &str = "/etc/machine-id";

/// A store's directory on the real file system.
#[derive(Clone, Debug)]
pub struct OsFiles {
    directory: Arc<Path>,
}

impl OsFiles {
    /// Returns a handle for the directory at this path, which need not exist yet.
    #[must_use]
    pub fn new(directory: &Path) -> OsFiles {
        OsFiles {
            directory: directory.into(),
        }
    }
}

/// The lock on a store's directory, which is released on drop.
#[derive(Debug)]
pub struct DirectoryLock(File);

impl Drop for DirectoryLock {
    fn drop(&mut self) {
        // Closing is not enough. A process that another thread is starting has a copy of the
        // descriptor until its `exec`, and would keep the lock that long.
        let _ = self.0.unlock();
    }
}

impl Files for OsFiles {
    type File = File;
    type Lock = DirectoryLock;

    fn path(&self, name: &str) -> PathBuf {
        if name.is_empty() {
            self.directory.to_path_buf()
        } else {
            self.directory.join(name)
        }
    }

    fn machine(&self) -> Option<String> {
        let machine = fs::read_to_string(MACHINE_FILE).ok()?;
        let machine = machine.trim();
        (!machine.is_empty()).then(|| machine.to_owned())
    }

    fn make_directory(&self) -> io::Result<()> {
        match fs::create_dir(&self.directory) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => return Ok(()),
            made => made?,
        }
        let parent = self.directory.parent();
        let parent = parent.filter(|parent| !parent.as_os_str().is_empty());
        File::open(parent.unwrap_or(Path::new(".")))?.sync_all()
    }

    fn lock(&self) -> io::Result<DirectoryLock> {
        let path = self.path(LOCK_FILE);
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(path)?;
        match file.try_lock() {
            Ok(()) => Ok(DirectoryLock(file)),
            Err(TryLockError::WouldBlock) => Err(ErrorKind::WouldBlock.into()),
            Err(TryLockError::Error(error)) => Err(error),
        }
    }

    fn list(&self) -> io::Result<Vec<String>> {
        let entries = match fs::read_dir(&self.directory) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries?,
        };
        // Skip file names that are not UTF-8: the store never creates such names.
        let name = |entry: io::Result<fs::DirEntry>| match entry {
            Ok(entry) => entry.file_name().into_string().ok().map(Ok),
            Err(error) => Some(Err(error)),
        };
        entries.filter_map(name).collect()
    }

    fn create(&self, name: &str) -> io::Result<File> {
        let mut options = OpenOptions::new();
        options.read(true).write(true).create_new(true);
        options.open(self.path(name))
    }

    fn open(&self, name: &str) -> io::Result<File> {
        let mut options = OpenOptions::new();
        options.read(true).write(true).open(self.path(name))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        fs::rename(self.path(from), self.path(to))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        fs::remove_file(self.path(name))
    }

    fn sync_directory(&self) -> io::Result<()> {
        File::open(&self.directory)?.sync_all()
    }
}

impl DataFile for File {
    fn length(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<usize> {
        FileExt::read_at(self, into, offset)
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<usize> {
        FileExt::write_at(self, bytes, offset)
    }

    fn truncate(&self, length: u64) -> io::Result<()> {
        self.set_len(length)
    }

    fn sync(&self) -> io::Result<()> {
        // Sync like `fdatasync`: the file's data and length, but not its timestamps.
        self.sync_data()
    }

    fn inode(&self) -> io::Result<u64> {
        Ok(self.metadata()?.ino())
    }

    #[cfg(target_os = "linux")]
    fn born(&self) -> Option<u32> {
        use rustix::fs::{AtFlags, StatxFlags};
        let (flags, wanted) = (AtFlags::EMPTY_PATH, StatxFlags::BTIME);
        let found = rustix::fs::statx(self, "", flags, wanted).ok()?;
        let known = StatxFlags::from_bits_retain(found.stx_mask).contains(wanted);
        // Truncate the file's creation time to 32 bits, because old file systems keep no more.
        known.then_some(found.stx_btime.tv_sec as u32)
    }

    #[cfg(not(target_os = "linux"))]
    fn born(&self) -> Option<u32> {
        let created = self.metadata().ok()?.created().ok()?;
        Some(
            created
                .duration_since(std::time::UNIX_EPOCH)
                .ok()?
                .as_secs() as u32,
        )
    }

    fn forget_cached(&self) {
        // If the kernel ignores the advice to drop cached pages, a scrub finds damage only after
        // they are evicted.
        #[cfg(target_os = "linux")]
        let _ = rustix::fs::fadvise(self, 0, None, rustix::fs::Advice::DontNeed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dropped_lock_is_free_although_its_descriptor_was_inherited() {
        let directory = tempfile::tempdir().unwrap();
        let files = OsFiles::new(directory.path());
        let lock = files.lock().unwrap();
        let _inherited = lock.0.try_clone().unwrap();
        assert_eq!(files.lock().unwrap_err().kind(), ErrorKind::WouldBlock);
        drop(lock);
        files.lock().unwrap();
    }
}
