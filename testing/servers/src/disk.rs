//! Slow, failing and full disks for running nodes.

use std::io::{self, BufRead, BufReader, Write as _};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;

use rustix::process::{Pid, Signal, kill_process};

/// The thread of a node that writes its log.
const DISK_THREAD: &str = "lockd-disk";

/// The file that takes up the free space of a full disk.
const FILLER: &str = "filler";

/// A fault injected into the syncs of a node's log. Ends on drop.
pub struct SyncFault {
    strace: Child,
    has_seen_sync: Arc<AtomicBool>,
    /// The thread that counts the affected syncs until strace exits.
    counter: Option<JoinHandle<usize>>,
}

impl SyncFault {
    /// Attaches strace to the node. `fault` uses strace's injection syntax, like
    /// `error=EIO:when=3`.
    ///
    /// # Errors
    /// If strace cannot start or attach. The message says how to fix that.
    pub fn inject(process: u32, fault: &str) -> Result<SyncFault, String> {
        let thread =
            thread_of(process).ok_or("cannot find the thread that writes the node's log")?;
        let inject = format!("inject=fdatasync:{fault}");
        let strace = Command::new("strace")
            .args(["-e", "trace=fdatasync", "-e", &inject, "-p", &thread])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn();
        let mut strace = strace.map_err(|error| {
            format!("cannot start strace ({error}): run `apt-get install strace`")
        })?;
        let mut trace = BufReader::new(strace.stderr.take().expect("it is piped"));
        let mut injected = SyncFault {
            strace,
            has_seen_sync: Arc::default(),
            counter: None,
        };
        let mut first = String::new();
        if trace.read_line(&mut first).is_err() || !first.contains("attached") {
            return Err(format!(
                "strace cannot attach to the node ({}): stop any other tracer, and in a container \
                 add CAP_SYS_PTRACE",
                first.trim_end()
            ));
        }
        let seen = Arc::clone(&injected.has_seen_sync);
        injected.counter = Some(std::thread::spawn(move || count_affected(trace, &seen)));
        Ok(injected)
    }

    /// Returns whether the node has begun a sync since the fault was injected.
    #[must_use]
    pub fn has_seen_sync(&self) -> bool {
        self.has_seen_sync.load(Ordering::Relaxed)
    }

    /// Ends the fault, and returns the number of syncs that it affected.
    pub fn end(mut self) -> usize {
        // SIGTERM makes strace detach. If the node has exited, strace has too.
        let _ = kill_process(Pid::from_child(&self.strace), Signal::TERM);
        let _ = self.strace.wait();
        let counter = self.counter.take();
        counter.and_then(|counter| counter.join().ok()).unwrap_or(0)
    }
}

impl Drop for SyncFault {
    fn drop(&mut self) {
        // Ignore the errors: strace may have exited together with the node.
        let _ = self.strace.kill();
        let _ = self.strace.wait();
    }
}

/// Fills all free space of the small file system that the caller has mounted at `mount`.
///
/// # Errors
/// If the filler file cannot be created.
pub fn fill(mount: &Path) -> io::Result<()> {
    let mut file = std::fs::File::create(mount.join(FILLER))?;
    for bytes in [&[1; 4096][..], &[1]] {
        while file.write_all(bytes).is_ok() {}
    }
    Ok(())
}

/// Frees the space that [`fill`] used.
///
/// # Errors
/// If the disk was not filled.
pub fn make_room(mount: &Path) -> io::Result<()> {
    std::fs::remove_file(mount.join(FILLER))
}

fn thread_of(process: u32) -> Option<String> {
    let tasks = std::fs::read_dir(format!("/proc/{process}/task")).ok()?;
    let named = tasks.filter_map(Result::ok).find(|task| {
        let command = std::fs::read_to_string(task.path().join("comm"));
        command.is_ok_and(|command| command.trim_end() == DISK_THREAD)
    });
    named?.file_name().into_string().ok()
}

/// Reads strace's output to its end, and counts the syncs that failed or were delayed.
fn count_affected(trace: impl BufRead, has_seen_sync: &AtomicBool) -> usize {
    let mut count = 0;
    // strace prints `fdatasync(` when the call begins, and ends the line only when it returns.
    for piece in trace.split(b'(').map_while(Result::ok) {
        has_seen_sync.fetch_or(piece.ends_with(b"fdatasync"), Ordering::Relaxed);
        count += usize::from(piece.starts_with(b"INJECTED)") || piece.starts_with(b"DELAYED)"));
    }
    count
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_failed_and_delayed_syncs_are_counted() {
        let trace = "fdatasync(9) = 0\n\
                     fdatasync(9) = -1 EIO (Input/output error) (INJECTED)\n\
                     fdatasync(9) = 0 (DELAYED)\n";
        assert_eq!(count_affected(trace.as_bytes(), &AtomicBool::default()), 2);
    }
}
