//! Rolls a node's disk back in place, like a volume restored from a snapshot: the files keep their
//! identity but get their old contents.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use lockd_protocol::{CellId, NodeId};
use paxos::store::FileStore;

/// The name of the marker file, which is the only file that a node's store replaces instead of
/// modifying in place.
const MARKER: &str = "marker";

/// An earlier copy of a node's data directory.
pub(super) struct Backup {
    cell: CellId,
    node: NodeId,
    data: PathBuf,
    kept: PathBuf,
    /// The number of writes in the node's log when the backup was taken.
    writes: u64,
}

impl Backup {
    /// Takes a backup of a stopped node.
    ///
    /// # Errors
    /// If the store cannot be opened or copied.
    pub(super) fn take(home: &Path, cell: CellId, node: NodeId) -> Result<Backup, String> {
        let mut backup = Backup {
            cell,
            node,
            data: home.join("data"),
            kept: home.join("backup"),
            writes: 0,
        };
        backup.writes = backup.open()?.frames();
        let copied = backup.copy();
        copied.map_err(|error| format!("{}: {error}", backup.kept.display()))?;
        Ok(backup)
    }

    /// Opens the store, which increments its start counter.
    fn open(&self) -> Result<FileStore, String> {
        let (cell, node) = (paxos::CellId(self.cell.0), paxos::NodeId(self.node.0));
        FileStore::open(&self.data, cell, node).map_err(|error| error.to_string())
    }

    fn copy(&self) -> io::Result<()> {
        fs::create_dir(&self.kept)?;
        for file in fs::read_dir(&self.data)? {
            let file = file?;
            let kept = self.kept.join(file.file_name());
            match file.file_name() == MARKER {
                true => fs::hard_link(file.path(), kept)?,
                false => fs::copy(file.path(), kept).map(drop)?,
            }
        }
        Ok(())
    }

    /// Returns whether the peer whose directory is `home` has durably recorded that the backed-up
    /// disk has advanced beyond this backup.
    pub(super) fn is_outdated_for(&self, home: &Path) -> bool {
        let memory = FileStore::peers_in(&home.join("data"));
        memory.frames(paxos::NodeId(self.node.0)) > self.writes
    }

    /// Rolls the disk back. The node must be stopped.
    ///
    /// # Errors
    /// If the files cannot be restored or the store cannot be opened.
    pub(super) fn restore(self) -> Result<(), String> {
        let put_back = self.put_back();
        put_back.map_err(|error| format!("{}: {error}", self.data.display()))?;
        // Open the restored store to increment its start counter: a volume snapshot of a running
        // node would already count the start that the node's peers remember.
        self.open().map(drop)
    }

    fn put_back(&self) -> io::Result<()> {
        for file in fs::read_dir(&self.data)? {
            let file = file?;
            if !self.kept.join(file.file_name()).exists() {
                fs::remove_file(file.path())?;
            }
        }
        for file in fs::read_dir(&self.kept)? {
            let file = file?;
            let data = self.data.join(file.file_name());
            match file.file_name() == MARKER {
                true => fs::rename(file.path(), data)?,
                // Overwrite the existing file in place, unless the store has removed it.
                false => fs::copy(file.path(), data).map(drop)?,
            }
        }
        fs::remove_dir_all(&self.kept)
    }
}
