//! The kernel's freezer, which stops a process without a signal, as when a container is paused.
//! Requires cgroup v2 and permission to create a group.

use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// Mount points of cgroup v2. The second applies if version 1 is mounted too.
const HIERARCHIES: [&str; 2] = ["/sys/fs/cgroup", "/sys/fs/cgroup/unified"];

/// The name prefix of the cgroups that this program creates. The process ID follows.
const GROUP: &str = "lockd-chaos-";

/// Timeout for a process to freeze.
const FROZEN_WITHIN: Duration = Duration::from_secs(1);

/// Interval between checks of whether a process has frozen.
const LOOK_INTERVAL: Duration = Duration::from_millis(1);

/// A frozen process, which is thawed on drop.
pub(super) struct Frozen {
    process: u32,
    /// The process's original cgroup, to which it returns when it is thawed.
    home: PathBuf,
    group: PathBuf,
}

impl Frozen {
    /// Freezes a process that is in the same cgroup as this one.
    ///
    /// # Errors
    /// If the freezer is unavailable. The message lists its requirements.
    pub(super) fn freeze(process: u32) -> Result<Frozen, String> {
        let refused = |error: io::Error| {
            format!("cannot freeze a process ({error}): run as root, with writable cgroups v2")
        };
        let home = own_group().map_err(refused)?;
        let group = home.join(format!("{GROUP}{process}"));
        std::fs::create_dir(&group).map_err(refused)?;
        let frozen = Frozen {
            process,
            home,
            group,
        };
        frozen.stop().map_err(refused)?;
        Ok(frozen)
    }

    fn stop(&self) -> io::Result<()> {
        move_to(&self.group, self.process)?;
        std::fs::write(self.group.join("cgroup.freeze"), "1")?;
        let begun = Instant::now();
        while !std::fs::read_to_string(self.group.join("cgroup.events"))?.contains("frozen 1") {
            if begun.elapsed() > FROZEN_WITHIN {
                return Err(io::ErrorKind::TimedOut.into());
            }
            std::thread::sleep(LOOK_INTERVAL);
        }
        Ok(())
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        // Ignore errors: the process may have been killed meanwhile.
        let _ = std::fs::write(self.group.join("cgroup.freeze"), "0");
        let _ = move_to(&self.home, self.process);
        let _ = std::fs::remove_dir(&self.group);
    }
}

/// Returns whether a process is frozen. A frozen process does not even notice a request to stop.
pub(super) fn is_frozen(process: u32) -> bool {
    let groups = std::fs::read_to_string(format!("/proc/{process}/cgroup"));
    groups.is_ok_and(|groups| groups.contains(GROUP))
}

fn move_to(group: &Path, process: u32) -> io::Result<()> {
    std::fs::write(group.join("cgroup.procs"), process.to_string())
}

/// Returns the cgroup directory of this process.
fn own_group() -> io::Result<PathBuf> {
    let groups = std::fs::read_to_string("/proc/self/cgroup")?;
    let own = groups.lines().find_map(|line| line.strip_prefix("0::/"));
    let mut places = HIERARCHIES.iter().map(Path::new);
    let place = places.find(|place| place.join("cgroup.controllers").exists());
    let found = place.zip(own).map(|(place, own)| place.join(own));
    found.ok_or_else(|| io::ErrorKind::NotFound.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use lockd_testbed::process::Process;

    #[tokio::test]
    async fn freezing_is_reversible_or_fails_with_a_hint() {
        let directory = tempfile::tempdir().unwrap();
        let log = directory.path().join("log");
        let mut process = Process::start("cat", Path::new("cat"), &[] as &[&str], &log).unwrap();
        match Frozen::freeze(process.pid()) {
            Ok(frozen) => {
                assert!(is_frozen(process.pid()));
                process.tell("asked while it was frozen").unwrap();
                drop(frozen);
            }
            Err(why) => {
                assert!(why.starts_with("cannot freeze a process"), "{why}");
                process.tell("asked while it was frozen").unwrap();
            }
        }
        assert!(!is_frozen(process.pid()));
        let answer = process.next_line(Duration::from_secs(20)).await.unwrap();
        assert_eq!(answer, "asked while it was frozen");
    }
}
