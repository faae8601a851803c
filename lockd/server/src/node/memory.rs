//! The thread that persists the progress of the peers' disks, for rollback checks after a restart.

use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use paxos::PeerMemory;
use paxos::store::FileStore;

use super::report::{Done, Reports};
use super::worker::Worker;
use crate::limits::MEMORY_INTERVAL;

/// Starts the thread that persists the peers' disk progress. When the worker is dropped, the thread
/// writes the latest record and exits.
pub(super) fn start(
    store: Arc<FileStore>,
    reports: Reports,
) -> std::io::Result<Worker<PeerMemory>> {
    Worker::start("lockd-memory", move |inbox| work(&store, &reports, &inbox))
}

fn work(store: &FileStore, reports: &Reports, inbox: &Receiver<PeerMemory>) {
    let mut written = store.peers();
    let mut pause = Duration::ZERO;
    let mut warned = false;
    while let Ok(first) = inbox.recv() {
        let memory = newest(inbox, first, pause);
        if memory == written {
            continue;
        }
        match store.remember(&memory) {
            Ok(()) => (written, warned) = (memory, false),
            Err(error) if error.is_of_device() => return reports.put(Done::Failed(error)),
            Err(error) if !warned => {
                warned = true;
                tracing::warn!(
                    %error,
                    "cannot save the other nodes' progress in the data directory: after a restart, \
                     this node may not notice that a peer's disk was rolled back. Check the \
                     directory's permissions and free space"
                );
            }
            Err(_) => {}
        }
        pause = MEMORY_INTERVAL;
    }
}

/// Returns the last record of the peers' disk progress that arrives within the time `within`.
fn newest(inbox: &Receiver<PeerMemory>, first: PeerMemory, within: Duration) -> PeerMemory {
    let until = Instant::now() + within;
    let mut newest = first;
    loop {
        match inbox.recv_timeout(until.saturating_duration_since(Instant::now())) {
            Ok(newer) => newest = newer,
            Err(RecvTimeoutError::Timeout | RecvTimeoutError::Disconnected) => return newest,
        }
    }
}
