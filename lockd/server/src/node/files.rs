//! The thread for all file work except the log's writes: it reads entries for peers, reads and
//! stores parts of snapshots, and decodes a snapshot that has arrived.
//!
//! No acknowledgement waits for this thread, only for the separate thread of the log's writes.

use std::sync::Arc;
use std::sync::mpsc::Receiver;

use bytes::Bytes;
use lockd_core::node::{Chunk, ChunkLoad, Load};
use lockd_core::state::State;
use lockd_core::state::snapshot::{Decoder, SnapshotError};
use paxos::SnapshotMeta;
use paxos::store::{
    FileStore, IncomingSnapshot, LogStore as _, OsFiles, SnapshotReader, StoreError,
};

use super::report::{Done, Reports};
use super::worker::Worker;

/// Bytes of a snapshot read at once while it is decoded.
const DECODE_BYTES: usize = 256 * 1024;

/// A job for the thread that does the node's file I/O other than log writes.
pub(super) enum FileJob {
    /// Asks the file thread to read entries from the log.
    Load(Load),
    /// Asks the file thread to read a chunk of a snapshot.
    LoadChunk(ChunkLoad),
    /// Asks the file thread to store a chunk of a peer's snapshot.
    StoreChunk(Chunk),
    /// Asks the file thread to drop a large lock state, which would take too long on the event
    /// loop.
    Free(Box<State>),
}

pub(super) fn start(store: Arc<FileStore>, reports: Reports) -> std::io::Result<Worker<FileJob>> {
    let mut files = FileWork {
        store,
        reports,
        reading: None,
        incoming: None,
    };
    Worker::start("lockd-files", move |inbox| files.work(&inbox))
}

struct FileWork {
    store: Arc<FileStore>,
    reports: Reports,
    /// The most recently read snapshot, kept open because its chunks are requested in sequence.
    reading: Option<SnapshotReader<OsFiles>>,
    incoming: Option<IncomingSnapshot<OsFiles>>,
}

impl FileWork {
    fn work(&mut self, inbox: &Receiver<FileJob>) {
        for order in inbox {
            let worked = match order {
                FileJob::Load(load) => self.load(load),
                FileJob::LoadChunk(load) => self.load_chunk(load),
                FileJob::StoreChunk(chunk) => self.store_chunk(chunk),
                FileJob::Free(state) => {
                    drop(state);
                    Ok(())
                }
            };
            if let Err(error) = worked {
                return self.reports.put(Done::Failed(error));
            }
        }
    }

    fn load(&self, load: Load) -> Result<(), StoreError> {
        let read = self.store.read(load.first, load.last, load.bytes_max)?;
        // Report the damaged log entry, so that it is fetched again from a peer.
        if let Some(slot) = read.damaged {
            tracing::warn!(
                slot = slot.0,
                "an entry of the log is damaged on this node's disk; the node will try to repair \
                 it from the other nodes"
            );
            self.reports.put(Done::Damaged(slot));
        }
        self.reports.put(Done::Loaded(load.id, read.entries));
        Ok(())
    }

    /// Loads a snapshot chunk. A missing or damaged snapshot yields no bytes, so the peer asks
    /// elsewhere. A damaged snapshot is rebuilt, unless the log already continues from a newer one.
    fn load_chunk(&mut self, load: ChunkLoad) -> Result<(), StoreError> {
        let bytes = match self.read_chunk(load) {
            Ok(bytes) => bytes,
            Err(error @ (StoreError::Full { .. } | StoreError::Io { .. })) => return Err(error),
            Err(error) => {
                let newest = self.store.snapshot();
                if newest.is_none_or(|newest| newest.slot <= load.slot) {
                    tracing::warn!(
                        %error,
                        "cannot read this node's snapshot to send it to a peer; the node will try \
                         to rebuild it"
                    );
                    self.reports.put(Done::SnapshotDamaged);
                }
                Bytes::new()
            }
        };
        self.reports.put(Done::ChunkLoaded(load.id, bytes));
        Ok(())
    }

    fn read_chunk(&mut self, load: ChunkLoad) -> Result<Bytes, StoreError> {
        let reading = self
            .reading
            .take()
            .filter(|reader| reader.meta().slot == load.slot);
        let reader = match reading {
            Some(reader) => reader,
            None => self.store.snapshots().open(load.slot)?,
        };
        let bytes = reader.read_at(load.offset, load.bytes)?;
        let at_end = load.offset + bytes.len() as u64 >= reader.meta().bytes;
        // Close the snapshot file once its end is read: a deleted file takes disk space for as long
        // as it is open.
        self.reading = (!at_end).then_some(reader);
        Ok(bytes)
    }

    fn store_chunk(&mut self, chunk: Chunk) -> Result<(), StoreError> {
        let incoming = self
            .incoming
            .take()
            .filter(|kept| *kept.meta() == chunk.meta);
        let mut incoming = match incoming {
            Some(incoming) => incoming,
            None => self.store.snapshots().receive(chunk.meta.clone())?,
        };
        let stored = incoming.append(chunk.offset, &chunk.bytes)?;
        if incoming.is_complete() {
            return self.finish(incoming);
        }
        self.incoming = Some(incoming);
        self.reports.put(Done::ChunkStored(chunk.meta, stored));
        Ok(())
    }

    fn finish(&self, incoming: IncomingSnapshot<OsFiles>) -> Result<(), StoreError> {
        let meta = incoming.meta().clone();
        let decoded = match incoming.finish() {
            Ok(_) => decode(&self.store, &meta),
            Err(error) => Err(error.into()),
        };
        let done = match decoded {
            Ok(state) => Done::SnapshotReady(meta, Box::new(state)),
            Err(DecodeError::Store(error)) if !matches!(error, StoreError::Snapshot { .. }) => {
                return Err(error);
            }
            Err(DecodeError::State(error @ SnapshotError::Version { .. })) => {
                Done::Unreadable(error.to_string())
            }
            Err(error) => {
                tracing::warn!(
                    slot = meta.slot.0,
                    %error,
                    "a snapshot received from a peer is invalid, and is discarded; this node \
                     fetches it again, so no action is needed unless this repeats. Then look for \
                     disk errors in the logs of the other nodes"
                );
                Done::ChunkStored(meta, 0)
            }
        };
        self.reports.put(done);
        Ok(())
    }
}

/// Why a snapshot of this node cannot be decoded.
#[derive(Debug, thiserror::Error)]
pub(super) enum DecodeError {
    /// The snapshot file cannot be read.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The snapshot's contents are invalid.
    #[error(transparent)]
    State(#[from] SnapshotError),
}

/// Decodes the state in a complete snapshot.
pub(super) fn decode(store: &FileStore, meta: &SnapshotMeta) -> Result<State, DecodeError> {
    let reader = store.snapshots().open(meta.slot)?;
    let (mut decoder, mut offset) = (Decoder::default(), 0);
    while offset < meta.bytes {
        let bytes = reader.read_at(offset, DECODE_BYTES)?;
        if bytes.is_empty() {
            break;
        }
        decoder.feed(&bytes)?;
        offset += bytes.len() as u64;
    }
    Ok(decoder.finish()?)
}

#[cfg(test)]
mod tests;
