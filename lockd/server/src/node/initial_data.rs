//! Lets a node's initial data expire.
//!
//! Data that was never started is valid on any machine, so a forgotten copy of it can start a node
//! again without its votes. If a majority does that, no peer notices, and tokens repeat. So new
//! data has a file with the time of its creation; a modification time would be renewed by a copy.
//! That file is read only before the first start, so no clock affects a node that has run.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use humantime::{format_rfc3339_seconds, parse_rfc3339};
use lockd_runtime::files;
use paxos::store::{CREATED_FILE, FileStore};

use super::ServeError;
use super::store_error::{io_error, refused};
use crate::limits::INITIAL_DATA_AGE_MAX;

/// The error for data that was never started, and is too old to be trusted.
#[derive(Debug, thiserror::Error)]
#[error(
    "{data}: this initial data was never started, and has expired: {age}. Another copy of it may \
     have voted, so the cell could grant a token twice. Delete it (in Kubernetes, the pod's \
     volume). If the cell runs, make a new node with `lockd member prepare`, and follow its \
     output. If the cell has never granted a lock, repeat `lockd init` or `lockd restore` with a \
     new directory. If most nodes have lost their data, use `lockd restore`, or without a backup \
     `lockd init --after-loss`"
)]
pub struct Expired {
    data: PathBuf,
    age: Age,
}

/// The reason why initial data counts as expired.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
enum Age {
    #[error("it was made at {}, more than a day ago", format_rfc3339_seconds(*.0))]
    Old(SystemTime),
    #[error(
        "it is dated {}, more than a day ahead, so first check this machine's clock",
        format_rfc3339_seconds(*.0)
    )]
    Ahead(SystemTime),
    #[error("it has no date, as if lockd 0.10.0 or earlier had made it")]
    Unknown,
}

/// Records the present as the time at which `data` was made.
pub(super) fn date(data: &Path) -> io::Result<()> {
    let mut file = File::create_new(data.join(CREATED_FILE))?;
    writeln!(file, "{}", format_rfc3339_seconds(SystemTime::now()))?;
    file.sync_all()
}

/// Fails if `data` was never started, and has expired.
pub(super) fn check(data: &Path) -> Result<(), ServeError> {
    // Read the date first, because a node that starts meanwhile deletes it.
    let path = data.join(CREATED_FILE);
    let text = files::read_bytes(&path);
    if !FileStore::usage(data).map_err(refused)?.is_unused {
        return Ok(());
    }
    let text = match text {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            return Err(refused(io_error(&path, error)));
        }
        text => text.unwrap_or_default(),
    };
    let data = data.to_owned();
    judge(&String::from_utf8_lossy(&text), SystemTime::now())
        .map_err(|age| ServeError::Expired(Expired { data, age }))
}

/// Deletes the date of data that has been started.
pub(super) fn forget_date(data: &Path) {
    // A date that remains is never used.
    let _ = fs::remove_file(data.join(CREATED_FILE));
}

fn judge(date: &str, now: SystemTime) -> Result<(), Age> {
    let made = parse_rfc3339(date.trim()).map_err(|_| Age::Unknown)?;
    match now.duration_since(made) {
        Ok(age) if age > INITIAL_DATA_AGE_MAX => Err(Age::Old(made)),
        // A date in the far future would keep the data valid until then.
        Err(ahead) if ahead.duration() > INITIAL_DATA_AGE_MAX => Err(Age::Ahead(made)),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const DATE: &str = "2027-01-05T12:00:00Z\n";

    #[test]
    fn data_is_valid_within_a_day_of_its_date() {
        let made = parse_rfc3339(DATE.trim()).unwrap();
        let (day, second) = (Duration::from_secs(86_400), Duration::from_secs(1));
        for now in [made - day, made, made + day] {
            assert_eq!(judge(DATE, now), Ok(()));
        }
        assert_eq!(judge(DATE, made + day + second), Err(Age::Old(made)));
        assert_eq!(judge(DATE, made - day - second), Err(Age::Ahead(made)));
    }

    #[test]
    fn data_without_a_whole_date_has_expired() {
        let made = parse_rfc3339(DATE.trim()).unwrap();
        for length in 0..DATE.trim().len() {
            assert_eq!(judge(&DATE[..length], made), Err(Age::Unknown));
        }
    }
}
