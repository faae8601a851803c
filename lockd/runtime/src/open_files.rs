//! Raises a server's soft limit on open files.
//!
//! Login shells and container runtimes set the soft limit to 1,024 for programs that use `select`,
//! and expect other programs to raise it themselves.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::limits::{OPEN_FILES_MAX, OPEN_FILES_MIN};

/// Raises the soft limit as far as the system allows, and returns the new limit.
pub fn raise_limit() -> usize {
    let limit = getrlimit(Resource::Nofile);
    let mut soft = limit.current.unwrap_or(u64::MAX);
    let mut wanted = limit.maximum.unwrap_or(OPEN_FILES_MAX);
    while wanted > soft {
        let current = Some(wanted);
        match setrlimit(Resource::Nofile, Rlimit { current, ..limit }) {
            Ok(()) => soft = wanted,
            // macOS reports no hard limit, and refuses values above `kern.maxfilesperproc`.
            Err(_) if wanted > OPEN_FILES_MIN => wanted /= 2,
            Err(_) => break,
        }
    }
    usize::try_from(soft).unwrap_or(usize::MAX)
}

/// Returns the soft limit.
#[must_use]
pub fn limit() -> usize {
    let soft = getrlimit(Resource::Nofile).current;
    usize::try_from(soft.unwrap_or(u64::MAX)).unwrap_or(usize::MAX)
}

/// The remedy in a log line about a hard limit that is too low.
pub const REMEDY: &str = "raise the hard limit on open files: `LimitNOFILE` in systemd, `--ulimit \
                          nofile` in Docker, or `ulimit -Hn`";
