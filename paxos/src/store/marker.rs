//! The marker: a small file that is replaced while the log grows. It records its own inode and the
//! length of the log.
//!
//! A backup that is copied over a data directory keeps the inodes there and looks like what it
//! replaces. But its marker names the file that it was written to, and now lies in another one. If
//! only the log was replaced, it ends before its marker.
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

const MARKER_FILE: &str = "marker";
const TEMPORARY_FILE: &str = "marker.tmp";

const MAGIC: [u8; 4] = *b"PXMK";
const VERSION: u8 = 1;
const MARKER_BYTES: usize = 60;

/// The contents of a marker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Marker {
    pub(super) incarnation: Incarnation,
    /// The location that the store was bound to when the marker was written.
    pub(super) place: StoreLocation,
    /// The number of the start that wrote the marker.
    pub(super) starts: u64,
    /// How many frames were durable in the log.
    pub(super) frames: u64,
}

/// A marker that was read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Found {
    marker: Marker,
    /// Whether the marker is in a different file than it was written to.
    moved: bool,
}

/// The marker exists but is damaged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Damaged;

/// How a file system identifies a file: by its inode, and by when that was made, as the number may
/// be used again. Seconds, because not all file systems keep more; 0 if this one keeps none.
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
    /// Replaces the last marker.
    pub(super) fn write<F: Files>(&self, files: &F) -> Result<(), StoreError> {
        self.replace(files)
            .map_err(|source| StoreError::io(files.path(MARKER_FILE), source))
    }

    fn replace<F: Files>(&self, files: &F) -> io::Result<()> {
        remove(files, TEMPORARY_FILE)?;
        // While the previous marker exists, the new one cannot get its inode.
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

    /// Removes the marker: an operator vouches for the store as it is.
    pub(super) fn forget<F: Files>(files: &F) -> Result<(), StoreError> {
        remove(files, MARKER_FILE)
            .and_then(|()| files.sync_directory())
            .map_err(|source| StoreError::io(files.path(MARKER_FILE), source))
    }

    /// Reads this store's marker, if there is a usable one.
    pub(super) fn read<F: Files>(
        files: &F,
        incarnation: Incarnation,
    ) -> Result<Option<Found>, Damaged> {
        let Ok(file) = files.open(MARKER_FILE) else {
            return Ok(None);
        };
        let mut bytes = [0; MARKER_BYTES];
        let read = file.read_full_at(0, &mut bytes).map_err(|_| Damaged)?;
        // A loss of power may leave a file without its bytes.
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

    /// Decodes a marker and the ID of the file it was written to; `None` for another version.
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
    /// Returns the reason, if any, why a store with this `place` and `starts` is older than the
    /// marker.
    pub(super) fn contradicts_identity(
        &self,
        place: StoreLocation,
        starts: u64,
    ) -> Option<&'static str> {
        let Found { marker, moved } = self;
        if marker.starts == starts && marker.place == place && *moved {
            return Some("its marker is another file now");
        }
        (marker.starts > starts).then_some("its identity file is older than its marker")
    }

    /// Returns the reason, if any, why a log of `frames` frames is older than the marker.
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
