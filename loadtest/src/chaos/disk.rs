//! Gives a node a disk that is small enough to fill.

use std::path::{Path, PathBuf};
use std::process::Command;

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use paxos::store::FileStore;

/// A small tmpfs mounted over a node's directory, with the directory's contents. Needs a private
/// mount namespace, and is unmounted on drop.
pub(super) struct SmallDisk {
    at: PathBuf,
}

impl SmallDisk {
    /// Mounts a disk of `bytes` bytes over the directory of a stopped node.
    ///
    /// # Errors
    /// If mounting or copying fails.
    pub(super) fn over(at: &Path, bytes: u64) -> Result<SmallDisk, String> {
        let text = |error: &dyn std::fmt::Display| {
            format!("cannot mount a separate disk for the node: {error}")
        };
        let original = at.with_extension("original");
        copy(at, &original)?;
        let size = format!("size={bytes}");
        let (name, kind) = (Some("lockd"), Some("tmpfs"));
        let mounted = mount(name, at, kind, MsFlags::empty(), Some(size.as_str()));
        mounted.map_err(|error| text(&error))?;
        let disk = SmallDisk { at: at.to_owned() };
        copy(&original.join("."), at)?;
        FileStore::adopt(&at.join("data")).map_err(|error| text(&error))?;
        Ok(disk)
    }

    pub(super) fn path(&self) -> &Path {
        &self.at
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // If unmounting fails, the mount disappears when this process exits.
        let _ = umount2(&self.at, MntFlags::MNT_DETACH);
    }
}

fn copy(from: &Path, to: &Path) -> Result<(), String> {
    let copied = Command::new("cp").arg("-a").arg(from).arg(to).status();
    match copied {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(format!("cannot copy {}: {status}", from.display())),
        Err(error) => Err(format!("cannot start cp: {error}")),
    }
}
