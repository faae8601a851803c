//! Classifies the errors of a node's store by their cause: the disk, permissions or its contents.

use std::io;
use std::path::Path;
use std::sync::Arc;

use paxos::store::StoreError;
use rustix::io::Errno;

use super::ServeError;

/// Errors that come from permissions or from limits of the process, and say nothing about the disk.
const DENIALS: [Errno; 6] = [
    Errno::ACCESS,
    Errno::PERM,
    Errno::MFILE,
    Errno::NFILE,
    Errno::NOMEM,
    Errno::FBIG,
];

pub(super) fn io_error(path: &Path, source: io::Error) -> StoreError {
    let (path, source) = (path.into(), Arc::new(source));
    StoreError::Io { path, source }
}

fn errno_of(error: &StoreError) -> Option<Errno> {
    match error {
        StoreError::Io { source, .. } => Errno::from_io_error(source),
        _ => None,
    }
}

/// Classifies a store error during the node's startup. A read-only file system then indicates a
/// wrong mount, whereas in a running node it means that the kernel has found disk errors.
pub(super) fn refused(error: StoreError) -> ServeError {
    match errno_of(&error) {
        Some(Errno::IO) => ServeError::Disk(error),
        Some(errno) if errno == Errno::ROFS || DENIALS.contains(&errno) => {
            ServeError::Denied(error)
        }
        _ => ServeError::Store(error),
    }
}

/// Classifies an error of a running node's store.
pub(super) fn failed(error: StoreError) -> ServeError {
    match errno_of(&error) {
        Some(errno) if DENIALS.contains(&errno) => ServeError::Denied(error),
        _ if matches!(error, StoreError::Vanished { .. }) => ServeError::Store(error),
        _ => ServeError::Disk(error),
    }
}
