//! The marker: a small file that detects a rollback of the store. It is replaced while the log
//! grows, and records its own inode and the length of the log.
//!
//! A backup that is copied over a data directory keeps the inodes there, and so looks like the
//! original. But the backup's marker records the inode that it was written to, and now lies in a
//! file with another one. If only the log was replaced, it is shorter than the marker says.
//!
//! A valid store must never be refused: that would cost the cell a node, and after an upgrade
//! perhaps all of them. So a marker that is missing, empty, damaged or of another version is
//! ignored. A failure to write one ends no node unless the device failed. The recorded inode counts
//! only for the start that wrote it: a release that knows no markers may have run since.

use std::io::{self, ErrorKind};

use crate::store::error::StoreError;
use crate::store::fields::Fields;
use crate::store::files::{DataFile, Files};
use crate::store::identity::StoreLocation;
use crate::types::Incarnation;

pub(super) const MARKER_FILE: &str = "marker";
const TEMPORARY_FILE: &str = "marker.tmp";

const MAGIC: [u8; 4] = *b"PXMK";
const VERSION: u8 = 1;
const MARKER_BYTES: usize = 60;

/// The contents of the marker file, with which the store detects a rollback.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Marker {
    pub(super) incarnation: Incarnation,
    /// The inode and machine that the store was bound to when this marker file was written.
    pub(super) place: StoreLocation,
    /// How often the store had been opened when this marker file was written.
    pub(super) starts: u64,
    /// How many frames were durable in the log when this marker file was written.
    pub(super) frames: u64,
}

/// The store's marker file, which detects a rollback, as read from disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Found {
    marker: Marker,
    /// Whether the marker's contents are now in a different file than they were written to, as
    /// after restoring a backup.
    moved: bool,
}

/// The error for a marker file that exists but is damaged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Damaged;

/// Identifies a file by its inode and its creation time, because an inode number may be reused. The
/// time is in seconds, since some file systems keep no more; 0 if none is kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct FileId {
    inode: u64,
    born: u32,
}

impl FileId {
    fn of(file: &impl DataFile) -> io::Result<FileId> {
        Ok(FileId {
            inode: file.inode()?,
            born: file.born().unwrap_or(0),
        })
    }

    fn differs_from(self, other: FileId) -> bool {
        let both_known = self.born != 0 && other.born != 0;
        self.inode != other.inode || (both_known && self.born != other.born)
    }
}

impl Marker {
    /// Writes the marker file, which detects a rollback of the store, replacing the previous one.
    pub(super) fn write<F: Files>(&self, files: &F) -> Result<(), StoreError> {
        self.replace(files)
            .map_err(|source| StoreError::io(files.path(MARKER_FILE), source))
    }

    fn replace<F: Files>(&self, files: &F) -> io::Result<()> {
        remove(files, TEMPORARY_FILE)?;
        // Create the new marker file while the previous one still exists, so that it gets a
        // different inode.
        let file = files.create(TEMPORARY_FILE)?;
        let written_to = FileId::of(&file)?;
        file.write_all_at(0, &self.encode(written_to))?;
        file.sync()?;
        files.rename(TEMPORARY_FILE, MARKER_FILE)?;
        // Some network file systems give a renamed file the birth time of the one that it replaces.
        // There a marker would make a valid store look rolled back.
        let lies_in = FileId::of(&files.open(MARKER_FILE)?)?;
        if lies_in.differs_from(written_to) {
            files.remove(MARKER_FILE)?;
        }
        files.sync_directory()
    }

    /// Removes the marker file, which detects a rollback, from a store that will never vote.
    pub(super) fn forget<F: Files>(files: &F) -> Result<(), StoreError> {
        remove(files, MARKER_FILE)
            .and_then(|()| files.sync_directory())
            .map_err(|source| StoreError::io(files.path(MARKER_FILE), source))
    }

    /// Reads the store's marker file, which detects a rollback, if there is a usable one.
    pub(super) fn read<F: Files>(
        files: &F,
        incarnation: Incarnation,
    ) -> Result<Option<Found>, Damaged> {
        let Ok(file) = files.open(MARKER_FILE) else {
            return Ok(None);
        };
        let mut bytes = [0; MARKER_BYTES];
        let read = file.read_full_at(0, &mut bytes).map_err(|_| Damaged)?;
        // A loss of power may leave the file empty, which does not count as damage.
        if read == 0 {
            return Ok(None);
        }
        let Some((marker, written_to)) = Marker::decode(&bytes[..read])? else {
            return Ok(None);
        };
        let moved = FileId::of(&file).is_ok_and(|lies_in| lies_in.differs_from(written_to));
        let found = Found { marker, moved };
        Ok(Some(found).filter(|found| found.marker.incarnation == incarnation))
    }

    fn encode(&self, file: FileId) -> Vec<u8> {
        let mut bytes = MAGIC.to_vec();
        bytes.extend([0; 4]);
        bytes.extend([VERSION, 0, 0, 0]);
        bytes.extend(self.incarnation.0.to_le_bytes());
        bytes.extend(file.inode.to_le_bytes());
        bytes.extend(file.born.to_le_bytes());
        bytes.extend(self.place.inode.to_le_bytes());
        bytes.extend(self.place.machine.to_le_bytes());
        bytes.extend(self.starts.to_le_bytes());
        bytes.extend(self.frames.to_le_bytes());
        let crc = crc32c::crc32c(&bytes[8..]);
        bytes[4..8].copy_from_slice(&crc.to_le_bytes());
        bytes
    }

    /// Decodes a marker file's contents and the ID of the file that they were written to; `None`
    /// for another format version.
    fn decode(bytes: &[u8]) -> Result<Option<(Marker, FileId)>, Damaged> {
        let mut fields = Fields(bytes);
        let (magic, crc) = (fields.array(), fields.u32());
        if magic != Some(MAGIC) || crc != Some(crc32c::crc32c(fields.0)) {
            return Err(Damaged);
        }
        let [version, ..] = fields.array::<4>().ok_or(Damaged)?;
        match version {
            VERSION => decode_body(fields).map(Some).ok_or(Damaged),
            _ => Ok(None),
        }
    }
}

/// Whether the marker file, which detects a rollback, is undamaged and was written by this store.
#[cfg(feature = "sim")]
pub(crate) fn is_usable<F: Files>(files: &F, incarnation: Incarnation) -> bool {
    matches!(Marker::read(files, incarnation), Ok(Some(_)))
}

fn decode_body(mut fields: Fields<'_>) -> Option<(Marker, FileId)> {
    let incarnation = Incarnation(fields.u64()?);
    let file = FileId {
        inode: fields.u64()?,
        born: fields.u32()?,
    };
    let place = StoreLocation {
        inode: fields.u64()?,
        machine: fields.u32()?,
    };
    let marker = Marker {
        incarnation,
        place,
        starts: fields.u64()?,
        frames: fields.u64()?,
    };
    Some((marker, file))
}

fn remove<F: Files>(files: &F, name: &str) -> io::Result<()> {
    match files.remove(name) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

impl Found {
    /// Returns the marker for a store that has moved to `place`.
    pub(super) fn relocated(&self, place: StoreLocation) -> Marker {
        Marker {
            place,
            ..self.marker
        }
    }

    /// Returns whether the marker's contents were copied over a later marker of the same store.
    pub(super) fn was_overwritten(&self, place: StoreLocation, starts: u64) -> bool {
        self.marker.starts == starts && self.marker.place == place && self.moved
    }

    /// Compares the store's count of starts with the marker file, and returns the reason if it
    /// shows a rollback.
    pub(super) fn contradicts_starts(&self, starts: u64) -> Option<&'static str> {
        (self.marker.starts > starts).then_some("its identity file is older than its marker")
    }

    /// Compares the log's count of frames with the marker file, and returns the reason if it shows
    /// a rollback.
    pub(super) fn contradicts_log(&self, frames: u64) -> Option<&'static str> {
        (self.marker.frames > frames).then_some("its log is older than its marker")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_marker_on_disk_stays_as_it_is() {
        let marker = Marker {
            incarnation: Incarnation(9),
            place: StoreLocation {
                inode: 77,
                machine: 5,
            },
            starts: 3,
            frames: 4,
        };
        let file = FileId { inode: 6, born: 7 };
        let encoded = marker.encode(file);
        assert_eq!(encoded.len(), MARKER_BYTES);
        let hex: String = encoded.iter().map(|b| format!("{b:02x}")).collect();
        assert_eq!(
            hex,
            "50584d4bc1fb0da90100000009000000000000000600000000000000070000004d00000000000000\
             0500000003000000000000000400000000000000"
        );
        assert_eq!(Marker::decode(&encoded), Ok(Some((marker, file))));
        for at in 0..encoded.len() {
            let mut flipped = encoded.clone();
            flipped[at] ^= 1;
            assert_eq!(Marker::decode(&flipped), Err(Damaged), "byte {at}");
            assert_eq!(Marker::decode(&encoded[..at]), Err(Damaged), "{at} bytes");
        }
    }
}
