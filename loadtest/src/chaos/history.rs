//! A client's calls and answers, written to a file as they happen so that they survive its death.
//!
//! Times are of the machine's boot-time clock, which all processes share, in nanoseconds. A call is
//! noted before it is made and its answer after it came, so a process that is paused in between
//! only makes the time longer in which it may have taken effect.

use std::cell::RefCell;
use std::fs::File;
use std::io::{self, Write};
use std::path::Path;

use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

/// Something that one task of a client's process saw or did.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    pub at: u64,
    /// Which task: it does one thing at a time.
    pub task: usize,
    #[serde(flatten)]
    pub what: What,
}

/// What was seen or done. Tokens are those of the grant under which it happens.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "snake_case")]
pub enum What {
    /// It asks for a lock.
    Asks { lock: usize },
    /// It has the lock.
    Granted {
        token: u64,
        /// Time until which no other client can have it, if nothing more is heard.
        until: u64,
    },
    /// It does not know whether it has, or had, the lock.
    GivesUp,
    /// It sends a write of the guarded record.
    Writes {
        /// Under this token, which is also what it writes.
        token: u64,
    },
    /// The write took effect.
    Written { token: u64 },
    /// The write was refused as stale.
    Refused {
        token: u64,
        /// Time until which no other client can have the lock, as the client knows after the
        /// answer.
        until: u64,
    },
    /// It asks what is in the guarded record.
    Reads,
    Saw {
        /// The token under which that was written.
        token: u64,
    },
    /// What came of a write or a read is not known.
    NoAnswer,
    /// It sends the release of its lock.
    LetsGo {
        /// Time until which no other client could have it.
        until: u64,
    },
    /// The release was answered.
    Released {
        /// Whether the lock had been held to then.
        held: bool,
    },
}

/// The boot-time clock, nanoseconds. It is asked without the C library, so that a clock that is
/// faked for a process does not change what it tells.
#[must_use]
pub fn now() -> u64 {
    let now = clock_gettime(ClockId::Boottime);
    let part = |part: i64| u64::try_from(part).unwrap_or_default();
    part(now.tv_sec) * 1_000_000_000 + part(now.tv_nsec)
}

/// The file that a client's process writes.
pub struct Recorder(RefCell<File>);

impl Recorder {
    /// Makes the file.
    ///
    /// # Errors
    /// If it cannot be made.
    pub fn create(path: &Path) -> io::Result<Recorder> {
        Ok(Recorder(RefCell::new(File::create(path)?)))
    }

    /// Notes what happens now.
    ///
    /// # Errors
    /// If it cannot be written: then nothing more must be done that would not be told.
    pub fn note(&self, task: usize, what: What) -> io::Result<()> {
        let mut file = self.0.borrow_mut();
        let at = now();
        // In one call each, so that a process that is killed leaves whole lines.
        let line = serde_json::to_string(&Event { at, task, what })? + "\n";
        file.write_all(line.as_bytes())
    }
}

/// Reads what a client's process has written: nothing, if it was killed before it came to that.
///
/// # Errors
/// If it cannot be read, or is not what was written.
pub fn read(path: &Path) -> io::Result<Vec<Event>> {
    let text = match std::fs::read_to_string(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        text => text?,
    };
    let events = text.lines().map(serde_json::from_str::<Event>);
    Ok(events.collect::<Result<_, _>>()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_that_was_killed_at_once_has_done_nothing() {
        let directory = tempfile::tempdir().unwrap();
        assert!(read(&directory.path().join("history")).unwrap().is_empty());
    }

    #[test]
    fn what_was_noted_is_read_again_in_order() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("history");
        let recorder = Recorder::create(&path).unwrap();
        let told = [
            What::Asks { lock: 1 },
            What::Granted { token: 7, until: 8 },
            What::Released { held: true },
        ];
        for what in told {
            recorder.note(3, what).unwrap();
        }
        let events = read(&path).unwrap();
        assert!(events.iter().all(|event| event.task == 3));
        assert!(events.is_sorted_by_key(|event| event.at));
        assert_eq!(Vec::from_iter(events.iter().map(|event| event.what)), told);
    }
}
