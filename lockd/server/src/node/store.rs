//! Creates, opens and recovers the store with a node's log and snapshots.

use std::fs::{self, File};
use std::path::Path;
use std::sync::Arc;

use lockd_core::node::replay::Replay;
use lockd_core::state::State;
use lockd_protocol::{CellId, NodeId};
use lockd_runtime::os;
use paxos::store::{FileStore, LogStore as _, StoreError};
use paxos::{
    Ballot, Identity, Incarnation, Membership, PersistId, Recovered, Slot, SnapshotMeta, WriteBatch,
};
use rustix::fs::{Access, AtFlags, CWD};

use super::store_error::{io_error, refused};
use super::{ServeError, files, initial_data, verdict};

/// Bytes of log entries read at once while a node replays its log.
const REPLAY_BYTES: usize = 4 << 20;

/// Slot of the snapshot that a new log begins with.
const FIRST_SLOT: Slot = Slot(1);

/// Creates a node's store in `data`, which must not exist. The store begins with `state`, if given,
/// which must be the same for all members.
///
/// # Errors
/// A message that describes the failure.
pub(crate) fn create(
    data: &Path,
    cell: CellId,
    node: NodeId,
    incarnation: u64,
    membership: &Membership,
    state: Option<&State>,
) -> Result<(), String> {
    let made = fs::create_dir(data).and_then(|()| initial_data::date(data));
    made.map_err(|error| format!("{}: {error}", data.display()))?;
    let identity = Identity {
        cell: paxos::CellId(cell.0),
        node: paxos::NodeId(node.0),
        incarnation: Incarnation(incarnation),
    };
    let begun = FileStore::create(data, identity, membership).and_then(|store| match state {
        Some(state) => begin_with(&store, state, membership),
        None => Ok(()),
    });
    begun.map_err(|error| error.to_string())
}

/// Starts an empty log after a snapshot of `state` in the first slot.
fn begin_with(store: &FileStore, state: &State, membership: &Membership) -> Result<(), StoreError> {
    let origin = Ballot::floor(membership.epoch);
    let snapshots = store.snapshots();
    let mut writer = snapshots.create(FIRST_SLOT, origin, membership.clone())?;
    for chunk in state.encode() {
        writer.append(&chunk)?;
    }
    store.write(&restart_behind(writer.finish()?))
}

fn restart_behind(snapshot: SnapshotMeta) -> WriteBatch {
    WriteBatch {
        id: PersistId::default(),
        promised: None,
        accepted: None,
        membership: None,
        keep_from: snapshot.slot.next(),
        decided: snapshot.slot,
        snapshot: Some(snapshot),
        restart: true,
        truncate_from: None,
        entries: Vec::new(),
    }
}

/// Opens a node's store.
///
/// # Errors
/// If the store belongs to another node, has expired, or is unusable.
pub(super) fn open(data: &Path, cell: CellId, node: NodeId) -> Result<Arc<FileStore>, ServeError> {
    verdict::check(data)?;
    drop_cached_pages(data).map_err(refused)?;
    initial_data::check(data)?;
    let opened = FileStore::open(data, paxos::CellId(cell.0), paxos::NodeId(node.0));
    let store = opened.map_err(refused)?;
    initial_data::forget_date(data);
    // Check write access now. Otherwise the node, and likewise its peers, would fail only at the
    // first snapshot or new segment.
    let needed = Access::WRITE_OK | Access::EXEC_OK;
    rustix::fs::accessat(CWD, data, needed, AtFlags::empty())
        .map_err(|errno| ServeError::Denied(io_error(data, errno.into())))?;
    let report = store.report();
    for damage in &report.damaged {
        let (file, offset, slot) = (damage.file.display(), damage.offset, damage.slot);
        let slot = slot.map(|slot| slot.0);
        tracing::warn!(
            %file,
            offset,
            slot,
            "a record on this node's disk is damaged; the node will try to repair it from the \
             other nodes"
        );
    }
    if report.harmless + report.untold > 0 {
        let (harmless, untold) = (report.harmless, report.untold);
        tracing::warn!(
            harmless,
            untold,
            "the node's disk has further damaged places, which are not logged one by one \
             (`harmless` ones lost no data); replace the node if DAMAGED in `lockd status` keeps \
             growing"
        );
    }
    Ok(Arc::new(store))
}

/// Validates a node's data directory with the read-only checks of [`open`], so that the node may be
/// running.
pub(super) fn inspect(data: &Path, cell: CellId, node: NodeId) -> Result<(), ServeError> {
    verdict::check(data)?;
    FileStore::inspect(data, paxos::CellId(cell.0), paxos::NodeId(node.0)).map_err(refused)?;
    initial_data::check(data)
}

/// Makes the next reads of the store come from the device.
///
/// After a failed sync, Linux keeps the unwritten pages in its cache and marks them clean. A node
/// that restarted on the same machine would take them for durable, and acknowledge them. Without
/// the cache, the failed write looks like one that a power failure interrupted.
fn drop_cached_pages(data: &Path) -> Result<(), StoreError> {
    // Ignore errors in listing the directory: the store itself reports a directory or file that it
    // needs and cannot open.
    for entry in fs::read_dir(data).into_iter().flatten().flatten() {
        let path = entry.path();
        let Some(file) = path.is_file().then(|| File::open(&path).ok()).flatten() else {
            continue;
        };
        // Sync the file first, because the kernel does not drop dirty pages from its cache.
        let dropped = file.sync_data().and_then(|()| os::drop_cached_pages(&file));
        let error = dropped.err().map(|source| io_error(&path, source));
        if let Some(error) = error.filter(StoreError::is_of_device) {
            return Err(error);
        }
    }
    Ok(())
}

/// Reads the state and the membership from a complete copy of a node's data directory.
pub(crate) fn read_copy(
    copy: &Path,
    cell: CellId,
    node: NodeId,
) -> Result<(Replay, Membership), ServeError> {
    let store = FileStore::open_copy(copy, paxos::CellId(cell.0), paxos::NodeId(node.0));
    let store = store.map_err(refused)?;
    if !store.report().damaged.is_empty() || store.report().first_lost.is_some() {
        let what = "log";
        return Err(ServeError::Store(StoreError::Damaged { what }));
    }
    let (recovered, mut replay) = recover(&store)?;
    for entry in &recovered.entries {
        replay.apply(entry)?;
    }
    let membership = replay.membership.take().unwrap_or(recovered.membership);
    Ok((replay, membership))
}

/// Recovers the acceptor's state, and replays the decided entries of the log.
pub(super) fn recover(store: &FileStore) -> Result<(Recovered, Replay), ServeError> {
    let recovered = store.load().map_err(refused)?;
    let mut replay = match &recovered.snapshot {
        None => Replay::default(),
        Some(meta) => {
            let state = files::decode(store, meta)
                .map_err(|error| ServeError::Unreadable(error.to_string()))?;
            Replay::from_snapshot(meta, state)
        }
    };
    while replay.slot < recovered.decided {
        let read = store.read(replay.slot.next(), recovered.decided, REPLAY_BYTES);
        let read = read.map_err(refused)?;
        if read.entries.is_empty() {
            // The log entry was readable when the store was opened, but no longer is.
            let what = "log";
            return Err(ServeError::Store(StoreError::Damaged { what }));
        }
        for entry in &read.entries {
            replay.apply(entry)?;
        }
    }
    Ok((recovered, replay))
}
