//! Gives a process a false clock, with libfaketime.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use tempfile::TempDir;

/// An adjustable wall clock for processes that run with [`WallClock::environment`].
pub(crate) struct WallClock {
    file: PathBuf,
    library: String,
    _directory: TempDir,
}

impl WallClock {
    /// Creates a clock that is off by `offset` seconds, in libfaketime's syntax.
    ///
    /// # Errors
    /// If libfaketime is not installed.
    pub(crate) fn new(offset: &str) -> Result<WallClock, String> {
        // Make the directory world-readable, because database servers run as another user and must
        // read the clock file in it.
        let directory = tempfile::Builder::new()
            .prefix("loadtest-clock-")
            .permissions(Permissions::from_mode(0o755))
            .tempdir()
            .map_err(|error| {
                format!("cannot create a temporary directory: {error}; check TMPDIR")
            })?;
        let clock = WallClock {
            file: directory.path().join("clock"),
            library: library()?,
            _directory: directory,
        };
        clock.set(offset)?;
        Ok(clock)
    }

    /// Changes the clock's offset.
    ///
    /// # Errors
    /// If the clock's file cannot be written.
    pub(crate) fn set(&self, offset: &str) -> Result<(), String> {
        let set = std::fs::write(&self.file, offset);
        set.map_err(|error| format!("cannot write {}: {error}", self.file.display()))
    }

    /// Returns the variables that make a process use this clock. Monotonic clocks are unaffected.
    pub(crate) fn environment(&self) -> Vec<(String, String)> {
        let file = self.file.display().to_string();
        // A custom allocator, as in Redis, may read the time in its very first allocation, which
        // libfaketime cannot handle. Preload the C library's allocator instead.
        let libraries = format!("{}:libc.so.6", self.library);
        let variables = [
            ("LD_PRELOAD", libraries.as_str()),
            ("FAKETIME_TIMESTAMP_FILE", &file),
            ("FAKETIME_NO_CACHE", "1"),
            ("FAKETIME_DONT_FAKE_MONOTONIC", "1"),
        ];
        let owned = |(name, value): (&str, &str)| (name.to_owned(), value.to_owned());
        variables.map(owned).to_vec()
    }
}

impl Drop for WallClock {
    fn drop(&mut self) {
        forget_the_dead();
    }
}

/// Removes libfaketime's leftovers from killed processes: two small files per pid. They would fill
/// the memory, and prevent another user's process with the same pid from starting.
fn forget_the_dead() {
    let files = std::fs::read_dir("/dev/shm")
        .into_iter()
        .flatten()
        .flatten();
    for file in files {
        let name = file.file_name();
        let name = name.to_string_lossy();
        let number = ["sem.faketime_sem_", "faketime_shm_"]
            .iter()
            .find_map(|prefix| name.strip_prefix(prefix)?.parse::<u32>().ok());
        if number.is_some_and(|number| !Path::new("/proc").join(number.to_string()).exists()) {
            // Ignore errors: another user's leftover files cannot be removed, and that user's next
            // run removes them.
            let _ = std::fs::remove_file(file.path());
        }
    }
}

/// Prepares the use of libfaketime, and returns its entry for `LD_PRELOAD`.
fn library() -> Result<String, String> {
    forget_the_dead();
    lockd_testbed::faketime::library()
}

/// Returns the variables that make all clocks of a process, including the boot-time clock, run at
/// `rate`.
///
/// # Errors
/// If libfaketime is not installed.
pub(crate) fn at_rate(rate: f64) -> Result<Vec<(String, String)>, String> {
    let variables = [
        ("LD_PRELOAD", format!("{}:libc.so.6", library()?)),
        ("FAKETIME", format!("+0 x{rate}")),
    ];
    Ok(variables
        .map(|(name, value)| (name.to_owned(), value))
        .to_vec())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_files_of_dead_processes_are_removed() {
        let file = |number: u32| PathBuf::from(format!("/dev/shm/faketime_shm_{number}"));
        // Linux never assigns a pid this high.
        let (dead, alive) = (file(u32::MAX), file(std::process::id()));
        for file in [&dead, &alive] {
            std::fs::write(file, "").unwrap();
        }
        forget_the_dead();
        assert!(!dead.exists() && alive.exists());
        std::fs::remove_file(alive).unwrap();
    }
}
