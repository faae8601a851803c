//! Receives a snapshot from a peer chunk by chunk, and resumes after a restart.

use crate::store::error::StoreError;
use crate::store::files::{DataFile, Files};
use crate::store::snapshot::body::{BodyWriter, file_bytes};
use crate::store::snapshot::writer::publish;
use crate::store::snapshot::{read_headers, remove, write_headers};
use crate::stored::SnapshotMeta;

/// A partly received snapshot. Its file survives a drop, so the transfer can resume.
#[derive(Debug)]
pub struct IncomingSnapshot<F: Files> {
    files: F,
    file: F::File,
    name: String,
    meta: SnapshotMeta,
    body: BodyWriter,
}

impl<F: Files> IncomingSnapshot<F> {
    pub(super) fn resume(
        files: F,
        name: String,
        meta: SnapshotMeta,
    ) -> Result<IncomingSnapshot<F>, StoreError> {
        let path = files.path(&name);
        let failed = |source| StoreError::io(path.clone(), source);
        let started = match files.open(&name) {
            Ok(file) if matches!(read_headers(&file), Ok(Some((found, _))) if found == meta) => {
                Some(file)
            }
            _ => None,
        };
        let file = match started {
            Some(file) => file,
            None => {
                remove(&files, &name)?;
                files.create(&name).map_err(failed)?
            }
        };
        write_headers(&file, &meta).map_err(failed)?;
        let body = BodyWriter::resume(&file, meta.slot, meta.bytes).map_err(failed)?;
        Ok(IncomingSnapshot {
            files,
            file,
            name,
            meta,
            body,
        })
    }

    /// Returns the metadata of the snapshot that is being received.
    #[must_use]
    pub fn meta(&self) -> &SnapshotMeta {
        &self.meta
    }

    /// Returns how many bytes are stored, which is the offset of the next part.
    #[must_use]
    pub fn stored(&self) -> u64 {
        self.body.bytes()
    }

    /// Appends bytes that begin at `offset` of the state, and returns the new length. Bytes at any
    /// other offset than the current end are ignored.
    ///
    /// # Errors
    /// If the bytes could not be written. All received bytes are then lost.
    pub fn append(&mut self, offset: u64, bytes: &[u8]) -> Result<u64, StoreError> {
        let left = self.meta.bytes.saturating_sub(self.stored());
        if offset == self.stored() && bytes.len() as u64 <= left {
            let appended = self.body.append(&self.file, bytes);
            appended.map_err(|source| StoreError::io(self.files.path(&self.name), source))?;
        }
        Ok(self.stored())
    }

    /// Whether all bytes of the snapshot have been received.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.stored() == self.meta.bytes
    }

    /// Makes the snapshot durable, verifies it, and adds it to the store.
    ///
    /// # Errors
    /// If the snapshot could not be written or does not match its meta. It is then removed, and may
    /// be received again.
    pub fn finish(mut self) -> Result<SnapshotMeta, StoreError> {
        let finished = self.complete();
        if finished.is_err() {
            remove(&self.files, &self.name)?;
        }
        finished.map(|()| self.meta)
    }

    fn complete(&mut self) -> Result<(), StoreError> {
        let path = self.files.path(&self.name);
        if !self.is_complete() || self.body.crc() != self.meta.crc {
            let what = "the snapshot received from a peer has the wrong length or checksum";
            return Err(StoreError::Snapshot { path, what });
        }
        let written = self.body.finish(&self.file);
        let synced = written
            .and_then(|()| self.file.truncate(file_bytes(self.meta.bytes)))
            .and_then(|()| self.file.sync());
        synced.map_err(|source| StoreError::io(path, source))?;
        publish(&self.files, &self.name, &self.meta)
    }
}
