//! A node's file threads: they build a snapshot from the previous one and the log after it, and
//! read and store snapshot parts.

use lockd_core::node::Chunk;
use lockd_core::node::compaction::{Base, Compact, CompactFailure};
use lockd_core::node::replay::Replay;
use lockd_core::state::snapshot::Decoder;
use paxos::sim::Storage;
use paxos::store::{LogStore as _, Read, StoreError};
use paxos::{Epoch, Membership, Recovered, Slot, SnapshotMeta};

use super::World;
use crate::event::{Event, FileWork};
use crate::invariants::{Verdict, Violation, same_state};

/// Recovers a node's acceptor state, and replays its log into the lock state.
pub(super) fn recover(storage: &mut Storage) -> Result<(Recovered, Replay), StoreError> {
    let recovered = storage.open(true)?;
    let mut replay = match &recovered.snapshot {
        None => Replay::default(),
        Some(meta) => read_snapshot(storage, meta)?,
    };
    read_log(storage, &mut replay, recovered.decided)?;
    match replay.slot == recovered.decided {
        true => Ok((recovered, replay)),
        false => Err(StoreError::Damaged { what: "log" }),
    }
}

/// The state that a snapshot holds.
fn read_snapshot(storage: &Storage, meta: &SnapshotMeta) -> Result<Replay, StoreError> {
    let mut decoder = Decoder::default();
    let fed = decoder.feed(&storage.snapshot(meta)?);
    let state = fed.and_then(|()| decoder.finish());
    Ok(Replay::from_snapshot(
        meta,
        state.expect("its checksums are right"),
    ))
}

/// Applies the log up to `to`, as far as it can be read and is known to be decided.
fn read_log(storage: &Storage, replay: &mut Replay, to: Slot) -> Result<Read, StoreError> {
    let store = storage.store()?;
    // Stop at the store's decided slot, because entries that the node has applied may not be
    // durable on its disk yet.
    let to = to.min(store.numbers().decided);
    let read = store.read(replay.slot.next(), to, usize::MAX)?;
    for entry in &read.entries {
        replay.apply(entry).expect("our own entries can be read");
    }
    Ok(read)
}

fn write_snapshot(
    storage: &Storage,
    replay: &Replay,
    membership: Membership,
) -> Result<SnapshotMeta, StoreError> {
    let snapshots = storage.store()?.snapshots();
    let mut writer = snapshots.create(replay.slot, replay.origin, membership)?;
    for chunk in replay.state.encode() {
        writer.append(&chunk)?;
    }
    writer.finish()
}

impl World {
    /// Handles the completion of a node's background work on snapshot files.
    pub(super) fn file_work_done(&mut self, node: usize, work: FileWork) -> Verdict {
        match work {
            FileWork::Compact(order) => self.compact(node, *order),
            FileWork::LoadChunk(load) => {
                let it = &mut self.nodes[node];
                let bytes = it.storage.chunk(load.slot, load.offset, load.bytes);
                let now = it.time(self.now);
                if let Some(core) = &mut it.core {
                    core.chunk_loaded(now, load.id, bytes);
                }
                Ok(())
            }
            FileWork::StoreChunk(chunk) => self.store_chunk(node, chunk),
        }
    }

    fn compact(&mut self, node: usize, order: Compact) -> Verdict {
        let it = &mut self.nodes[node];
        let now = it.time(self.now);
        let Some(core) = &mut it.core else {
            return Ok(());
        };
        let base = match order.base {
            Base::Nothing => Ok(Replay::default()),
            Base::Snapshot(meta) => read_snapshot(&it.storage, &meta),
            Base::State(replay) => Ok(*replay),
        };
        let mut replay = match base {
            Ok(replay) => replay,
            Err(StoreError::Snapshot { .. }) => {
                self.coverage.hit("snapshot damaged");
                core.compact_failed(now, &CompactFailure::DamagedSnapshot);
                return Ok(());
            }
            Err(error) => return self.disk_failed(node, &error),
        };
        let from = replay.slot;
        let read = match read_log(&it.storage, &mut replay, order.to) {
            Ok(read) => read,
            Err(error) => return self.disk_failed(node, &error),
        };
        if let Some(slot) = read.damaged {
            self.coverage.hit("entry damaged");
            core.damaged(now, slot);
            core.compact_failed(now, &CompactFailure::DamagedLog);
            return Ok(());
        }
        let whole = replay.slot == order.to;
        let digest = order.digest.filter(|_| whole);
        let known = whole || order.membership.epoch == Epoch::FIRST;
        let membership = replay.membership.take();
        let membership = membership.or_else(|| known.then_some(order.membership));
        let more = replay.slot > from || from == order.to;
        let Some(membership) = membership.filter(|_| more) else {
            core.compact_failed(now, &CompactFailure::Overtaken);
            return Ok(());
        };
        if digest.is_some_and(|digest| digest != replay.state.digest()) {
            let detail = format!(
                "node {node}: the log up to {} makes another state than memory holds; {}",
                order.to,
                self.judge.undecided(&read.entries)
            );
            return Err(Violation::new(same_state::NAME, detail));
        }
        match write_snapshot(&it.storage, &replay, membership) {
            Ok(meta) => core.snapshot_taken(now, meta),
            Err(error) => return self.disk_failed(node, &error),
        }
        self.coverage.hit("snapshot taken");
        Ok(())
    }

    fn store_chunk(&mut self, node: usize, chunk: Chunk) -> Verdict {
        let it = &mut self.nodes[node];
        let now = it.time(self.now);
        let Some(core) = &mut it.core else {
            return Ok(());
        };
        let Chunk {
            meta,
            offset,
            bytes,
        } = chunk;
        let stored = it.storage.store_chunk(&meta, offset, &bytes);
        let ready = match stored {
            Ok((stored, None)) => {
                core.chunk_stored(now, meta, stored);
                return Ok(());
            }
            Ok((_, Some(incoming))) => incoming.finish(),
            Err(error) => Err(error),
        };
        match ready.and_then(|meta| read_snapshot(&it.storage, &meta)) {
            Ok(replay) => core.snapshot_ready(now, meta, Box::new(replay.state)),
            // The snapshot cannot be read: the node has made a newer one meanwhile, or the disk has
            // damaged it.
            Err(StoreError::Snapshot { .. })
                if it.storage.is_doubtful() || it.storage.covered() >= meta.slot =>
            {
                core.chunk_stored(now, meta, 0);
                return Ok(());
            }
            Err(StoreError::Snapshot { .. }) => {
                let detail = format!("node {node} was sent another snapshot than {meta:?}");
                return Err(Violation::new(same_state::NAME, detail));
            }
            Err(error) => return self.disk_failed(node, &error),
        }
        self.coverage.hit("snapshot of a peer installed");
        self.story
            .landmark(self.now, || format!("node {node} has a peer's snapshot"));
        Ok(())
    }

    /// Schedules a node's background work on snapshot files after a delay.
    pub(super) fn order_file_work(&mut self, node: usize, work: FileWork) {
        let life = self.nodes[node].life;
        let delay = 1 + self.dice.around(self.plan.disk);
        self.after(delay, Event::Files { node, life, work });
    }
}
