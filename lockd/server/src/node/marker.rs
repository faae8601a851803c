//! The thread that rewrites the store's marker file, which records the log's progress, and reports
//! the log's length. The marker lets a node detect at its next start that its files were replaced
//! by older ones; the length lets its peers detect a rollback of the whole disk. The thread also
//! notices when files of the store are deleted.
//!
//! No acknowledgement waits for this thread, and it takes a small part of the disk's time.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::Instant;

use paxos::Slot;
use paxos::store::FileStore;
use tokio::sync::watch;

use super::report::{Done, Reports};
use super::worker::Worker;
use crate::limits::{MARKER_INTERVAL, MARKER_PART};

/// Starts the thread that maintains the store's marker file and publishes the number of log writes
/// in `writes`. When the worker is dropped, the thread writes a last marker and exits.
pub(super) fn start(
    store: Arc<FileStore>,
    reports: Reports,
    writes: watch::Sender<u64>,
) -> std::io::Result<Worker<Infallible>> {
    Worker::start("lockd-marker", move |inbox| {
        work(&store, &reports, &writes, &inbox);
    })
}

fn work(
    store: &FileStore,
    reports: &Reports,
    writes: &watch::Sender<u64>,
    inbox: &Receiver<Infallible>,
) {
    // The marker file already records the log's current progress, because the store wrote it when
    // it was opened.
    let mut marked = store.numbers();
    let mut pause = MARKER_INTERVAL;
    let (mut ends, mut warned) = (false, false);
    let mut missing_snapshot = None;
    while !ends {
        ends = inbox.recv_timeout(pause) != Err(RecvTimeoutError::Timeout);
        report_deleted_files(store, reports, &mut missing_snapshot);
        let numbers = store.numbers();
        if numbers == marked {
            continue;
        }
        writes.send_replace(store.frames());
        let begun = Instant::now();
        match store.mark() {
            Ok(()) => (marked, warned) = (numbers, false),
            Err(error) if error.is_of_device() => return reports.put(Done::Failed(error)),
            Err(error) if !warned => {
                warned = true;
                tracing::warn!(
                    %error,
                    "cannot update the marker file in the data directory: this node may not notice \
                     if its disk is restored from a backup. Check the directory's permissions and \
                     free space"
                );
            }
            Err(_) => {}
        }
        pause = MARKER_INTERVAL.max(begun.elapsed() * MARKER_PART);
    }
}

/// Stops the node if its log is gone, and has a deleted snapshot rebuilt. `reported` is the missing
/// snapshot of the previous call.
fn report_deleted_files(store: &FileStore, reports: &Reports, reported: &mut Option<Slot>) {
    if let Err(error) = store.check_files() {
        return reports.put(Done::Failed(error));
    }
    let missing = store.missing_snapshot();
    if std::mem::replace(reported, missing) != missing && missing.is_some() {
        tracing::warn!("this node's last snapshot was deleted; the node will write a new one");
        reports.put(Done::SnapshotDamaged);
    }
}
