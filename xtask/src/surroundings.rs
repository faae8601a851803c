//! Chooses where the tests keep their files, and how many tests run at once.
//!
//! Tests kill processes, not machines. A real disk only lets other processes' writes delay each
//! commit, on a busy machine for longer than a lease. So the tests' files are in memory, if there
//! is enough.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

/// The path of an in-memory file system that Linux mounts by default.
const MEMORY: &str = "/dev/shm";

/// Free space needed in [`MEMORY`]: the files of all concurrent servers take up to 1.3 GiB.
const FREE_BYTES_MIN: u64 = 3 << 30;

/// Name prefix of the test directories; the creator's process id follows.
const PREFIX: &str = "lockd-tests-";

/// The environment variables with which tests are started.
pub(crate) struct Surroundings {
    /// The tests' temporary directory, which is passed as `TMPDIR` and removed on drop.
    directory: Option<PathBuf>,
    /// The number of tests that run at once, which is passed as `RUST_TEST_THREADS`.
    threads: Option<usize>,
}

impl Surroundings {
    /// Creates the tests' temporary directory, and removes the directories of killed runs.
    pub(crate) fn new() -> Surroundings {
        remove_left_behind(Path::new(MEMORY));
        let free = rustix::fs::statvfs(MEMORY).map_or(0, |at| at.f_bavail * at.f_frsize);
        let directory = Path::new(MEMORY).join(format!("{PREFIX}{}", std::process::id()));
        let is_made = free >= FREE_BYTES_MIN && std::fs::create_dir(&directory).is_ok();
        // Run two tests per CPU, because most tests spend most of their time waiting.
        let threads = std::thread::available_parallelism().map_or(2, |n| n.get() * 2);
        let is_chosen = std::env::var_os("RUST_TEST_THREADS").is_some();
        Surroundings {
            directory: is_made.then_some(directory),
            threads: (!is_chosen).then_some(threads),
        }
    }

    pub(crate) fn variables(&self) -> impl Iterator<Item = (&'static str, OsString)> {
        let directory = self.directory.iter();
        let directory = directory.map(|path| ("TMPDIR", path.into()));
        let threads = self.threads.iter();
        directory.chain(threads.map(|n| ("RUST_TEST_THREADS", n.to_string().into())))
    }
}

impl Drop for Surroundings {
    fn drop(&mut self) {
        if let Some(directory) = &self.directory {
            let _ = std::fs::remove_dir_all(directory);
        }
    }
}

fn remove_left_behind(parent: &Path) {
    for entry in std::fs::read_dir(parent).into_iter().flatten().flatten() {
        let name = entry.file_name();
        let maker = name.to_str().and_then(|name| name.strip_prefix(PREFIX));
        if maker.is_some_and(|pid| !Path::new("/proc").join(pid).exists()) {
            let _ = std::fs::remove_dir_all(entry.path());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_directories_of_dead_processes_are_removed() {
        let parent = std::env::temp_dir().join(format!("surroundings-{}", std::process::id()));
        let alive = format!("{PREFIX}{}", std::process::id());
        // The number in this name is higher than any process id, so the directory's creator counts
        // as dead.
        let gone = format!("{PREFIX}4194305");
        for name in [&alive, &gone, "lockd-else"] {
            std::fs::create_dir_all(parent.join(name)).unwrap();
        }
        remove_left_behind(&parent);
        let left = [&alive, &gone, "lockd-else"].map(|name| parent.join(name).exists());
        std::fs::remove_dir_all(&parent).unwrap();
        assert_eq!(left, [true, false, true]);
    }
}
