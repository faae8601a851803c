//! Records in the data directory that a node must never vote again.
//!
//! Supervisors such as Kubernetes restart a process after any exit code. The peer that noticed a
//! rollback may be down by then, so the node has to remember the verdict itself.
//!
//! Only verdicts that the next start could miss are recorded. A missing, copied or damaged store is
//! detected at every start, and an operator can correct a wrong address or permission.

use std::convert::Infallible;
use std::fs::File;
use std::future::Future;
use std::io::{self, ErrorKind, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use lockd_core::node::Fatal;
use lockd_runtime::files;
use paxos::store::StoreError;

use super::ServeError;
use super::incarnations::is_rollback;
use super::worker::Worker;

/// The file whose existence means that the node must never vote again. Even an empty one, as on a
/// full disk, is enough.
const VERDICT_FILE: &str = "must-not-vote";

/// The possible first lines of the `must-not-vote` file, which name the cause. Unknown content
/// counts as a disk rollback.
const DISK_FAILED: &str = "disk failed";
const ROLLED_BACK: &str = "rolled back";

/// The content of the `must-not-vote` file after a disk failure if there was no room for its text.
/// Extending a file by a zero byte needs no free block.
const DISK_FAILED_WITHOUT_TEXT: &str = "\0";

/// The pause between two attempts to record on disk that the node's data was rolled back.
const RECORD_RETRY: Duration = Duration::from_millis(200);

/// The error for a node whose earlier run recorded that it must never vote again.
#[derive(Debug, thiserror::Error)]
#[error(
    "{path}: an earlier run found that this node must not vote again; replace it with a new node \
     from `lockd member prepare`. That run ended with: {reason}"
)]
pub struct Verdict {
    path: PathBuf,
    reason: String,
    /// Whether the disk failed, as opposed to being rolled back.
    pub disk_failed: bool,
}

/// Fails if an earlier run has recorded in `data` that this node must never vote again.
pub(super) fn check(data: &Path) -> Result<(), ServeError> {
    let path = data.join(VERDICT_FILE);
    match path.symlink_metadata() {
        Ok(_) => {}
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            return Ok(());
        }
        Err(error) => {
            return Err(super::store_error::refused(super::store_error::io_error(
                &path, error,
            )));
        }
    }
    let text = files::read(&path).unwrap_or_default();
    let (cause, reason) = text.split_once('\n').unwrap_or(("", "(not recorded)"));
    Err(ServeError::Verdict(Verdict {
        path,
        reason: reason.trim().to_owned(),
        disk_failed: cause == DISK_FAILED || text == DISK_FAILED_WITHOUT_TEXT,
    }))
}

/// Records a failure of the disk, if `error` is one and the disk still takes a write.
///
/// Without the record a restart is still safe, because the store is then read from the device: see
/// `store::open`.
pub(super) fn record_failure(data: &Path, error: &ServeError) {
    let (ServeError::Disk(StoreError::Io { .. }) | ServeError::Fatal(Fatal::Diverged { .. })) =
        error
    else {
        return;
    };
    let (data, reason) = (data.to_owned(), error.to_string());
    // Record the disk's failure in the data directory from a worker thread, which is joined with a
    // timeout, because a failed disk may never answer.
    let _ = Worker::<Infallible>::start("lockd-verdict", move |_| {
        if let Err(error) = write(&data, DISK_FAILED, &reason) {
            tracing::warn!(
                %error,
                "cannot record the disk's failure in the data directory, so the next start will \
                 not remember it; replace this node"
            );
        }
    });
}

/// Records that the node's disk was rolled back, if `error` says so. While the write fails, this
/// retries until `stop` completes: a process that does not exit is not restarted, and so cannot
/// vote.
pub(super) async fn record_rollback(
    data: &Path,
    error: &ServeError,
    stop: impl Future<Output = ()>,
) {
    if !matches!(error, ServeError::OtherDisk { reason, .. } if is_rollback(reason)) {
        return;
    }
    let reason = error.to_string();
    let Err(cause) = write(data, ROLLED_BACK, &reason) else {
        return;
    };
    tracing::error!(
        %cause,
        reason,
        "cannot record that this node must not vote after its disk was rolled back: it stays out \
         of the cell and keeps trying; do not restart it, but replace it"
    );
    let retries = async {
        while write(data, ROLLED_BACK, &reason).is_err() {
            tokio::time::sleep(RECORD_RETRY).await;
        }
    };
    tokio::select! {
        () = retries => {}
        () = stop => {}
    }
}

fn write(data: &Path, cause: &str, reason: &str) -> io::Result<()> {
    write_with(data, cause, |file| {
        file.write_all(format!("{cause}\n{reason}\n").as_bytes())
    })
}

/// Creates the `must-not-vote` file. `explain` writes the file's text and may fail, because the
/// file's existence alone keeps the node from voting.
fn write_with(
    data: &Path,
    cause: &str,
    explain: impl FnOnce(&mut File) -> io::Result<()>,
) -> io::Result<()> {
    let mut file = File::create(data.join(VERDICT_FILE))?;
    if explain(&mut file).is_err() && cause == DISK_FAILED {
        let _ = file.set_len(DISK_FAILED_WITHOUT_TEXT.len() as u64);
    }
    let _ = file.sync_all();
    File::open(data)?.sync_all()
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use lockd_protocol::NodeId;
    use paxos::Rollback;

    use super::*;

    fn refusal(reason: &str) -> ServeError {
        let (peer, reason) = (NodeId(1), reason.to_owned());
        ServeError::OtherDisk { peer, reason }
    }

    fn rollback() -> ServeError {
        let (node, frames, known) = (paxos::NodeId(2), 5, 9);
        let rollback = Rollback::Log {
            node,
            frames,
            known,
        };
        refusal(&rollback.to_string())
    }

    fn recorded(data: &Path) -> Option<Verdict> {
        match check(data) {
            Ok(()) => None,
            Err(ServeError::Verdict(verdict)) => Some(verdict),
            Err(error) => panic!("{error}"),
        }
    }

    #[tokio::test]
    async fn a_rollback_is_recorded_once_the_disk_takes_writes() {
        let directory = tempfile::tempdir().unwrap();
        let (data, error) = (directory.path().join("data"), rollback());
        let mut recording = std::pin::pin!(record_rollback(&data, &error, pending()));
        tokio::select! {
            biased;
            () = &mut recording => panic!("the node exits without a record"),
            () = ready(()) => {}
        }
        std::fs::create_dir(&data).unwrap();
        recording.await;
        let verdict = recorded(&data).unwrap();
        assert!(!verdict.disk_failed);
        assert!(verdict.to_string().contains("started with 5 writes"));
    }

    #[tokio::test]
    async fn a_signal_ends_the_attempts_to_record() {
        let directory = tempfile::tempdir().unwrap();
        let data = directory.path().join("data");
        record_rollback(&data, &rollback(), ready(())).await;
        assert!(recorded(&data).is_none());
    }

    #[tokio::test]
    async fn correctable_errors_leave_no_verdict() {
        let data = tempfile::tempdir().unwrap();
        let path = data.path().to_owned();
        let denied = super::super::store_error::io_error(&path, rustix::io::Errno::ACCESS.into());
        for error in [
            refusal("the cell knows node 2 with another disk"),
            ServeError::Disk(StoreError::Full { path: path.clone() }),
            ServeError::Store(StoreError::Missing { path }),
            super::super::store_error::failed(denied),
        ] {
            record_failure(data.path(), &error);
            record_rollback(data.path(), &error, pending()).await;
            assert!(recorded(data.path()).is_none(), "{error}");
        }
    }

    #[test]
    fn cause_is_recorded_on_a_full_disk() {
        for cause in [DISK_FAILED, ROLLED_BACK] {
            let data = tempfile::tempdir().unwrap();
            write_with(data.path(), cause, |_| Err(ErrorKind::StorageFull.into())).unwrap();
            let verdict = recorded(data.path()).unwrap();
            assert_eq!(verdict.disk_failed, cause == DISK_FAILED);
        }
    }

    #[test]
    fn an_empty_file_is_a_verdict() {
        let data = tempfile::tempdir().unwrap();
        File::create(data.path().join(VERDICT_FILE)).unwrap();
        assert!(!recorded(data.path()).unwrap().disk_failed);
    }
}
