//! The thread that makes snapshots in the background. It reads the previous snapshot and the
//! decided entries after it from the disk, and applies them to a separate state.
//!
//! So the serving state is neither copied nor paused, and every pass also checks the old snapshot
//! and the log, which are not read otherwise. A pass works in small steps with a pause after each
//! (see [`schedule`]), and frees its state at the end. If the core supplies a copy of its state
//! instead, the pass only writes that copy.

mod schedule;

use std::panic::resume_unwind;
use std::sync::mpsc::Receiver;
use std::sync::{Arc, Weak};
use std::thread;
use std::time::Instant;

use lockd_core::node::Fatal;
use lockd_core::node::compaction::{Base, Compact, CompactFailure};
use lockd_core::node::replay::Replay;
use lockd_core::state::State;
use lockd_core::state::snapshot::{Decoder, SnapshotError};
use paxos::store::{FileStore, Files, LogStore as _, StoreError};
use paxos::{Ballot, Epoch, Membership, Slot, SnapshotMeta};

use super::report::{Done, Reports};
use super::worker::Worker;
use crate::limits::COMPACT_STEP_BYTES;
use schedule::Schedule;

/// Handle of the compaction thread.
pub(super) struct Compactor {
    /// A guard whose drop tells a running compaction to stop. It is the first field, so that it is
    /// dropped before the thread's handle.
    _alive: Arc<()>,
    thread: Worker<Compact>,
}

impl Compactor {
    pub(super) fn start(store: Arc<FileStore>, reports: Reports) -> std::io::Result<Compactor> {
        let _alive = Arc::new(());
        let wanted = Arc::downgrade(&_alive);
        let thread = Worker::start("lockd-compactor", move |inbox| {
            work(&store, &inbox, &wanted, &reports);
        })?;
        Ok(Compactor { _alive, thread })
    }

    pub(super) fn compact(&self, order: Compact) {
        self.thread.order(order);
    }
}

fn work(store: &FileStore, inbox: &Receiver<Compact>, wanted: &Weak<()>, reports: &Reports) {
    let mut previous = Instant::now();
    for order in inbox {
        let begun = Instant::now();
        let mut schedule = Schedule::new(&order, begun - previous);
        previous = begun;
        let mut pace = || {
            if wanted.strong_count() == 0 {
                return Err(Stop::Asked);
            }
            thread::sleep(schedule.pause_after_step(begun.elapsed()));
            Ok(())
        };
        let done = match on_its_own_thread(|| compact(store, order, &mut pace)) {
            Ok(meta) => {
                let took_ms = begun.elapsed().as_millis() as u64;
                tracing::info!(
                    slot = meta.slot.0,
                    bytes = meta.bytes,
                    took_ms,
                    "made a snapshot"
                );
                Done::SnapshotTaken(meta)
            }
            Err(Stop::Asked) => return,
            Err(Stop::Damaged(slot)) => {
                tracing::warn!(
                    slot = slot.0,
                    "an entry of the log is damaged on this node's disk; the node will try to \
                     repair it from the other nodes"
                );
                reports.put(Done::Damaged(slot));
                Done::NotTaken(CompactFailure::DamagedLog)
            }
            Err(Stop::Overtaken) => Done::NotTaken(CompactFailure::Overtaken),
            Err(Stop::NoThread(error)) => {
                tracing::warn!(
                    %error,
                    "cannot start the thread that takes a snapshot; check the limits on threads \
                     and memory"
                );
                Done::NotTaken(CompactFailure::NoThread)
            }
            Err(Stop::DamagedSnapshot(reason)) => {
                tracing::warn!(
                    reason,
                    "the last snapshot is damaged or missing on this node's disk; the node will \
                     try to rebuild it"
                );
                Done::NotTaken(CompactFailure::DamagedSnapshot)
            }
            Err(Stop::Diverged(slot)) => Done::Diverged(slot),
            Err(Stop::Unreadable(reason)) => Done::Unreadable(reason),
            Err(Stop::Disk(error)) => Done::Failed(error),
        };
        reports.put(done);
        return_freed_memory();
    }
}

/// Returns the pages of a compaction's state to the kernel. The allocator would do that only during
/// later allocations, which an idle node does not make.
fn return_freed_memory() {
    #[cfg(target_os = "linux")]
    mimalloc::collect(true);
}

/// Runs a compaction on a short-lived thread. The allocator keeps freed pages for the thread that
/// allocated them, until that thread exits.
fn on_its_own_thread<T: Send>(pass: impl FnOnce() -> Result<T, Stop> + Send) -> Result<T, Stop> {
    thread::scope(|scope| {
        let thread = thread::Builder::new().name("lockd-snapshot".to_owned());
        let thread = thread.spawn_scoped(scope, pass).map_err(Stop::NoThread)?;
        thread.join().unwrap_or_else(|panic| resume_unwind(panic))
    })
}

/// The reason why a compaction ended without a snapshot.
#[derive(Debug)]
pub(super) enum Stop {
    Asked,
    /// The operating system could not start a thread for the compaction.
    NoThread(std::io::Error),
    /// The log was truncated or replaced during the compaction.
    Overtaken,
    /// The log entry at this slot cannot be read.
    Damaged(Slot),
    /// The previous snapshot cannot be read, for the given reason.
    DamagedSnapshot(String),
    /// Replaying the log produced a state that differs from the node's.
    Diverged(Slot),
    /// The snapshot or the log was written by another version.
    Unreadable(String),
    Disk(StoreError),
}

impl From<Fatal> for Stop {
    fn from(fatal: Fatal) -> Stop {
        Stop::Unreadable(fatal.to_string())
    }
}

impl From<StoreError> for Stop {
    fn from(error: StoreError) -> Stop {
        Stop::Disk(error)
    }
}

/// Runs one compaction pass, and calls `pace` after each step.
pub(super) fn compact<F: Files>(
    store: &FileStore<F>,
    order: Compact,
    pace: &mut dyn FnMut() -> Result<(), Stop>,
) -> Result<SnapshotMeta, Stop> {
    let mut replay = match order.base {
        Base::Nothing => Replay::default(),
        Base::Snapshot(meta) => {
            let state = read_snapshot(store, &meta, pace)?;
            Replay::from_snapshot(&meta, state)
        }
        Base::State(replay) => *replay,
    };
    let from = replay.slot;
    // Applied entries may not be durable here yet. Until they are, their slots on disk may hold
    // another leader's undecided proposals.
    let durable = order.to.min(store.numbers().decided);
    read_log(store, &mut replay, durable, pace)?;
    if let Some(in_memory) = order.digest
        && let Some(on_disk) = digest_at(store, &replay, order.to, order.origin)?
        && in_memory != on_disk
    {
        return Err(Stop::Diverged(order.to));
    }
    // The snapshot request carries the cell's membership as of the last slot requested. That
    // membership also holds for an earlier slot only if the cell is still in its first epoch.
    let known = replay.slot == order.to || order.membership.epoch == Epoch::FIRST;
    let membership = replay.membership.take();
    let membership = membership.or_else(|| known.then_some(order.membership));
    match membership {
        Some(membership) if replay.slot > from || from == order.to => {
            write_snapshot(store, &replay, membership, pace)
        }
        _ => Err(Stop::Overtaken),
    }
}

/// Returns the digest of the state after the decided entry (`to`, `origin`), or `None` if the disk
/// does not have the entries between `replay` and that one yet.
///
/// The disk records a decision only with its next write, which a quiet cell does not make. But a
/// leader never removes an entry, so its proposals before a decided one are decided too.
fn digest_at<F: Files>(
    store: &FileStore<F>,
    replay: &Replay,
    to: Slot,
    origin: Ballot,
) -> Result<Option<u128>, Stop> {
    if replay.slot == to {
        return Ok(Some(replay.state.digest()));
    }
    let mut ahead = Replay::at(replay.slot, replay.origin, None, replay.state.clone());
    while ahead.slot < to {
        let entries = store
            .read(ahead.slot.next(), to, COMPACT_STEP_BYTES)?
            .entries;
        if entries.is_empty() || entries.iter().any(|entry| entry.origin != origin) {
            return Ok(None);
        }
        entries.iter().try_for_each(|entry| ahead.apply(entry))?;
    }
    Ok(Some(ahead.state.digest()))
}

fn read_snapshot<F: Files>(
    store: &FileStore<F>,
    meta: &SnapshotMeta,
    pace: &mut dyn FnMut() -> Result<(), Stop>,
) -> Result<State, Stop> {
    let reader = store.snapshots().open(meta.slot).map_err(unreadable)?;
    if reader.meta() != meta {
        let reason = "the snapshot file is not the one on which the log is based".to_owned();
        return Err(Stop::DamagedSnapshot(reason));
    }
    let (mut decoder, mut offset) = (Decoder::default(), 0);
    while offset < meta.bytes {
        let bytes = reader
            .read_at(offset, COMPACT_STEP_BYTES)
            .map_err(unreadable)?;
        decoder.feed(&bytes).map_err(wrong)?;
        offset += bytes.len().max(1) as u64;
        pace()?;
    }
    decoder.finish().map_err(wrong)
}

fn unreadable(error: StoreError) -> Stop {
    match error {
        StoreError::Snapshot { .. } => Stop::DamagedSnapshot(error.to_string()),
        error => Stop::Disk(error),
    }
}

fn wrong(error: SnapshotError) -> Stop {
    match error {
        SnapshotError::Version { .. } => Stop::Unreadable(error.to_string()),
        error => Stop::DamagedSnapshot(error.to_string()),
    }
}

/// Applies the log entries up to the slot `to`, or as many of them as are durable yet.
fn read_log<F: Files>(
    store: &FileStore<F>,
    replay: &mut Replay,
    to: Slot,
    pace: &mut dyn FnMut() -> Result<(), Stop>,
) -> Result<(), Stop> {
    while replay.slot < to {
        let read = store.read(replay.slot.next(), to, COMPACT_STEP_BYTES)?;
        for entry in &read.entries {
            replay.apply(entry)?;
        }
        match read.damaged {
            Some(slot) => return Err(Stop::Damaged(slot)),
            None if read.entries.is_empty() => return Ok(()),
            None => pace()?,
        }
    }
    Ok(())
}

fn write_snapshot<F: Files>(
    store: &FileStore<F>,
    replay: &Replay,
    membership: Membership,
    pace: &mut dyn FnMut() -> Result<(), Stop>,
) -> Result<SnapshotMeta, Stop> {
    let mut writer = store
        .snapshots()
        .create(replay.slot, replay.origin, membership)?;
    let mut step_bytes = 0;
    for chunk in replay.state.encode() {
        writer.append(&chunk)?;
        step_bytes += chunk.len();
        if step_bytes >= COMPACT_STEP_BYTES {
            step_bytes = 0;
            pace()?;
        }
    }
    pace()?;
    Ok(writer.finish()?)
}

#[cfg(test)]
mod tests;
