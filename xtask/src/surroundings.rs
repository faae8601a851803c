//! Chooses the compiler's settings, where the tests keep their files, and how many run at once.
//!
//! Tests kill processes, not machines. A real disk only lets other processes' writes delay each
//! commit, on a busy machine for longer than a lease. So the tests' files are in memory, if there
//! is enough.

use std::path::{Path, PathBuf};

use rustix::process::{Resource, getrlimit, setrlimit};

use crate::step::{Variable, Variables};
use crate::{Failure, times};

/// Compiler settings for code that is built once. A package that is compiled in one unit takes less
/// than half the CPU time of one in sixteen, and a tenth less without line numbers for backtraces.
/// The root manifest has the same settings; these variables extend them to the native modules and
/// to the projects that tests build. The user's environment overrides them.
const BUILT_ONCE: [(&str, &str); 3] = [
    ("CARGO_INCREMENTAL", "0"),
    ("CARGO_PROFILE_DEV_CODEGEN_UNITS", "1"),
    ("CARGO_PROFILE_DEV_DEBUG", "0"),
];

/// The path of an in-memory file system that Linux mounts by default.
const MEMORY: &str = "/dev/shm";

/// Free space needed in [`MEMORY`]: the files of all concurrent servers take up to 1.3 GiB.
const FREE_BYTES_MIN: u64 = 3 << 30;

/// Limit on open files for the tests. Concurrent tests of a program would share the usual 1,024.
const OPEN_FILES: u64 = 16_384;

/// Name prefix of the test directories; the creator's process id follows.
const PREFIX: &str = "lockd-tests-";

/// Runs a command's steps with the environment variables for tests, and prints their times.
pub(crate) fn within(run: impl FnOnce(&Variables) -> Result<(), Failure>) -> Result<(), Failure> {
    raise_open_files();
    let surroundings = Surroundings::new();
    let variables = Vec::from_iter(surroundings.variables());
    for (name, value) in &variables {
        println!("xtask: export {name}={}", value.display());
    }
    times::with_table(|| run(&variables))?;
    println!("xtask: all passed");
    Ok(())
}

/// The environment variables with which tests are started.
struct Surroundings {
    /// The tests' temporary directory, which is passed as `TMPDIR` and removed on drop.
    directory: Option<PathBuf>,
    /// The number of tests that run at once, which is passed as `RUST_TEST_THREADS`.
    threads: Option<usize>,
}

impl Surroundings {
    /// Creates the tests' temporary directory, and removes the directories of killed runs.
    fn new() -> Surroundings {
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

    fn variables(&self) -> impl Iterator<Item = Variable> {
        let directory = self.directory.iter();
        let directory = directory.map(|path| ("TMPDIR", path.into()));
        let threads = self.threads.iter();
        let threads = threads.map(|n| ("RUST_TEST_THREADS", n.to_string().into()));
        let compiler = BUILT_ONCE.map(|(name, value)| {
            let chosen = std::env::var_os(name);
            (name, chosen.unwrap_or_else(|| value.into()))
        });
        directory.chain(threads).chain(compiler)
    }
}

impl Drop for Surroundings {
    fn drop(&mut self) {
        if let Some(directory) = &self.directory {
            let _ = std::fs::remove_dir_all(directory);
        }
    }
}

fn raise_open_files() {
    let mut limit = getrlimit(Resource::Nofile);
    let wanted = limit.maximum.unwrap_or(OPEN_FILES).min(OPEN_FILES);
    limit.current = limit.current.map(|current| current.max(wanted));
    // On a machine with few cores, the present limit is enough.
    let _ = setrlimit(Resource::Nofile, limit);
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
    fn plain_cargo_compiles_with_the_settings_of_xtask() {
        let manifest = std::fs::read_to_string(crate::workspace_root().join("Cargo.toml")).unwrap();
        let (_, profile) = manifest.split_once("\n[profile.dev]\n").unwrap();
        let settings = Vec::from_iter(profile.lines().take_while(|it| !it.starts_with('[')));
        for (variable, value) in BUILT_ONCE {
            let setting = match variable.strip_prefix("CARGO_PROFILE_DEV_") {
                Some(key) => format!("{} = {value}", key.to_lowercase().replace('_', "-")),
                None => format!("incremental = {}", value == "1"),
            };
            assert!(settings.contains(&&*setting), "Cargo.toml lacks {setting}");
        }
    }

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
