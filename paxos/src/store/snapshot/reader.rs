//! Reads a snapshot file, and verifies the checksum of all data read.

use std::io::ErrorKind;
use std::path::PathBuf;

use bytes::Bytes;

use crate::store::error::StoreError;
use crate::store::files::{DataFile, Files, is_unreadable};
use crate::store::snapshot::body::{file_bytes, locate, read_block};
use crate::store::snapshot::{read_headers, snapshot_name};
use crate::stored::SnapshotMeta;
use crate::types::Slot;

/// An open snapshot. It can be read even when it has been removed meanwhile.
#[derive(Debug)]
pub struct SnapshotReader<F: Files> {
    file: F::File,
    path: PathBuf,
    meta: SnapshotMeta,
    /// Whether one of the two copies of the snapshot's header is damaged, which does no harm.
    header_damaged: bool,
}

impl<F: Files> SnapshotReader<F> {
    pub(super) fn open(files: &F, slot: Slot) -> Result<SnapshotReader<F>, StoreError> {
        let reader = SnapshotReader::open_name(files, &snapshot_name(slot, ".snap"))?;
        if reader.meta.slot == slot {
            Ok(reader)
        } else {
            Err(reader.wrong(
                "the snapshot is damaged: it is of another log position than its file name says",
            ))
        }
    }

    pub(super) fn open_name(files: &F, name: &str) -> Result<SnapshotReader<F>, StoreError> {
        let path = files.path(name);
        let file = match files.open(name) {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                let what = "there is no such snapshot";
                return Err(StoreError::Snapshot { path, what });
            }
            file => file.map_err(|source| StoreError::io(path.clone(), source))?,
        };
        let Some((meta, header_damaged)) = read_headers(&file)? else {
            let what = "the snapshot's header is damaged";
            return Err(StoreError::Snapshot { path, what });
        };
        Ok(SnapshotReader {
            file,
            path,
            meta,
            header_damaged,
        })
    }

    /// Whether one of the two copies of the snapshot's header is damaged.
    pub(in crate::store) fn header_damaged(&self) -> bool {
        self.header_damaged
    }

    /// Returns the snapshot's metadata.
    #[must_use]
    pub fn meta(&self) -> &SnapshotMeta {
        &self.meta
    }

    /// Reads `bytes` bytes of the snapshot's data from `offset`; fewer only at its end.
    ///
    /// # Errors
    /// If the snapshot cannot be read, or is damaged there.
    pub fn read_at(&self, offset: u64, bytes: usize) -> Result<Bytes, StoreError> {
        let left = self.meta.bytes.saturating_sub(offset);
        let bytes = bytes.min(usize::try_from(left).unwrap_or(usize::MAX));
        let mut read = Vec::new();
        while read.len() < bytes {
            let (block, from) = locate(offset + read.len() as u64);
            let data = self.block(block)?;
            let wanted = data.get(from..).unwrap_or_default();
            read.extend_from_slice(&wanted[..wanted.len().min(bytes - read.len())]);
        }
        Ok(read.into())
    }

    /// Makes the next reads come from the disk: see [`DataFile::forget_cached`].
    pub(in crate::store) fn forget_cached(&self) {
        self.file.forget_cached();
    }

    /// Reads and verifies the whole snapshot.
    ///
    /// # Errors
    /// If any part is unreadable or damaged.
    pub fn verify(&self) -> Result<(), StoreError> {
        let (mut crc, mut offset) = (0, 0);
        while offset < self.meta.bytes {
            let data = self.block(locate(offset).0)?;
            crc = crc32c::crc32c_append(crc, &data);
            offset += data.len() as u64;
        }
        let length = self.file.length();
        let length = length.map_err(|source| StoreError::io(self.path.clone(), source))?;
        if crc != self.meta.crc || length != file_bytes(self.meta.bytes) {
            return Err(self.wrong("the snapshot is damaged: its length or checksum is wrong"));
        }
        Ok(())
    }

    fn block(&self, block: u64) -> Result<Vec<u8>, StoreError> {
        match read_block(&self.file, self.meta.slot, block, self.meta.bytes) {
            Ok(Some(data)) => Ok(data),
            Ok(None) => Err(self.wrong("the snapshot is damaged")),
            Err(error) if is_unreadable(&error) => Err(self.wrong("the snapshot is unreadable")),
            Err(source) => Err(StoreError::io(self.path.clone(), source)),
        }
    }

    fn wrong(&self, what: &'static str) -> StoreError {
        StoreError::Snapshot {
            path: self.path.clone(),
            what,
        }
    }
}
