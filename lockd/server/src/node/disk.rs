//! The persistence thread: one write of the log at a time, each with one sync, and nothing else.
//!
//! A failed write is fatal. The disk's contents are then unknown, and a later successful sync would
//! prove nothing, so the thread reports the failure and stops writing, and the node exits.

use std::sync::Arc;
use std::sync::mpsc::Receiver;

use paxos::WriteBatch;
use paxos::store::{FileStore, LogStore as _};

use super::monitoring::Monitoring;
use super::report::{Done, Reports};
use super::worker::Worker;

pub(super) fn start(
    store: Arc<FileStore>,
    reports: Reports,
    monitoring: Monitoring,
) -> std::io::Result<Worker<WriteBatch>> {
    Worker::start("lockd-disk", move |inbox| {
        work(&store, &inbox, &reports, &monitoring);
    })
}

fn work(
    store: &FileStore,
    inbox: &Receiver<WriteBatch>,
    reports: &Reports,
    monitoring: &Monitoring,
) {
    for batch in inbox {
        match monitoring.time_log_write(|| store.write(&batch)) {
            Ok(()) => reports.put(Done::Persisted(batch.id)),
            Err(error) => return reports.put(Done::Failed(error)),
        }
    }
}
