//! Slow, failing and full disks for running nodes.

use std::io::{BufRead as _, BufReader, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread::JoinHandle;

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use paxos::store::FileStore;
use rustix::process::{Pid, Signal, kill_process};

/// The thread of a node that writes its log.
const DISK_THREAD: &str = "lockd-disk";

/// A fault injected into the syncs of a node's log. Ends on drop.
pub(super) struct SyncFault {
    strace: Child,
    /// The thread that counts the affected syncs until strace exits.
    counter: Option<JoinHandle<usize>>,
}

impl SyncFault {
    /// Attaches strace to the node. `fault` uses strace's injection syntax, like
    /// `error=EIO:when=3`.
    ///
    /// # Errors
    /// If strace cannot start or attach. The message says how to fix that.
    pub(super) fn inject(process: u32, fault: &str) -> Result<SyncFault, String> {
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
        let mut counter = None;
        if let Some(said) = strace.stderr.take() {
            let mut lines = BufReader::new(said).lines().map_while(Result::ok);
            let first = lines.next().unwrap_or_default();
            if !first.contains("attached") {
                // Ignore a failure to kill strace, which has exited or is about to.
                let _ = strace.kill();
                let _ = strace.wait();
                return Err(format!(
                    "strace cannot attach to the node ({first}): stop any other tracer, and in a \
                     container add CAP_SYS_PTRACE"
                ));
            }
            let meets = |line: &String| line.contains("(INJECTED)") || line.contains("(DELAYED)");
            counter = Some(std::thread::spawn(move || lines.filter(meets).count()));
        }
        Ok(SyncFault { strace, counter })
    }

    /// Ends the fault, and returns the number of syncs that it affected.
    pub(super) fn end(mut self) -> usize {
        let counter = self.counter.take();
        drop(self);
        counter.and_then(|counter| counter.join().ok()).unwrap_or(0)
    }
}

impl Drop for SyncFault {
    fn drop(&mut self) {
        // SIGTERM makes strace detach. If the node has exited, strace has too.
        let pid = i32::try_from(self.strace.id()).ok().and_then(Pid::from_raw);
        let _ = pid.map(|pid| kill_process(pid, Signal::TERM));
        let _ = self.strace.wait();
    }
}

fn thread_of(process: u32) -> Option<String> {
    let tasks = std::fs::read_dir(format!("/proc/{process}/task")).ok()?;
    let named = tasks.filter_map(Result::ok).find(|task| {
        let command = std::fs::read_to_string(task.path().join("comm"));
        command.is_ok_and(|command| command.trim_end() == DISK_THREAD)
    });
    named?.file_name().into_string().ok()
}

/// A small tmpfs mounted over a node's directory, with the directory's contents. Needs a private
/// mount namespace, and is unmounted on drop.
pub(super) struct SmallDisk {
    at: PathBuf,
}

impl SmallDisk {
    /// Mounts a disk of `bytes` bytes over the directory of a stopped node.
    ///
    /// # Errors
    /// If mounting or copying fails.
    pub(super) fn over(at: &Path, bytes: u64) -> Result<SmallDisk, String> {
        let text = |error: &dyn std::fmt::Display| {
            format!("cannot mount a separate disk for the node: {error}")
        };
        let original = at.with_extension("original");
        copy(at, &original)?;
        let size = format!("size={bytes}");
        let (name, kind) = (Some("lockd"), Some("tmpfs"));
        let mounted = mount(name, at, kind, MsFlags::empty(), Some(size.as_str()));
        mounted.map_err(|error| text(&error))?;
        let disk = SmallDisk { at: at.to_owned() };
        copy(&original.join("."), at)?;
        FileStore::adopt(&at.join("data")).map_err(|error| text(&error))?;
        Ok(disk)
    }

    /// Fills all free space.
    ///
    /// # Errors
    /// If the filler file cannot be created.
    pub(super) fn fill(&self) -> std::io::Result<()> {
        let mut file = std::fs::File::create(self.filler())?;
        for bytes in [&[1; 4096][..], &[1]] {
            while file.write_all(bytes).is_ok() {}
        }
        Ok(())
    }

    /// Frees the space that [`SmallDisk::fill`] used.
    ///
    /// # Errors
    /// If the disk was not filled.
    pub(super) fn make_room(&self) -> std::io::Result<()> {
        std::fs::remove_file(self.filler())
    }

    fn filler(&self) -> PathBuf {
        self.at.join("filler")
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // If unmounting fails, the mount disappears when this process exits.
        let _ = umount2(&self.at, MntFlags::MNT_DETACH);
    }
}

fn copy(from: &Path, to: &Path) -> Result<(), String> {
    let copied = Command::new("cp").arg("-a").arg(from).arg(to).status();
    match copied {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(format!("cannot copy {}: {status}", from.display())),
        Err(error) => Err(format!("cannot start cp: {error}")),
    }
}
