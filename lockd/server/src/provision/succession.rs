//! Tracks which directory has replaced a cell's directory after a restore.
//!
//! The directory that a restore creates is the *successor* of the lost cell's directory. The
//! restore writes the successor's path to a *note*, the file `restored-into`, in the backup, in the
//! lost cell's directory and in the successors of earlier restores. Commands refuse a replaced
//! directory, because its revocations and ticket keys would not reach the restored nodes, or would
//! undo the changes made for those nodes.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use data_encoding::HEXLOWER;
use lockd_protocol::CellId;
use ring::digest::{Context, SHA256, digest};

use crate::provision::cell_directory::cell_id;
use crate::provision::error::InitError;
use crate::provision::register::REGISTER_FILE;
use crate::provision::storage::{
    AUTHORITY_FILE, RETIRED_KEYS_FILE, REVOKED_FILE, read, replace, take_turn, unusable,
};

/// The file that names the directory that a restore created, the successor. The first line is the
/// successor's path. The second line is the successor's [`fingerprint`] at the time of the restore,
/// and is omitted if the successor inherited credential changes from an earlier one.
const NOTE_FILE: &str = "restored-into";

/// The files that change when a certificate is issued or revoked, or the ticket key is replaced.
const CREDENTIAL_RECORDS: [&str; 4] = [
    AUTHORITY_FILE,
    REGISTER_FILE,
    REVOKED_FILE,
    RETIRED_KEYS_FILE,
];

/// Fails if a restore has replaced `dir` with another directory. Returns only a warning if that
/// directory is no longer at its recorded path: it may have been moved, but it may also have been
/// deleted after a test restore.
///
/// # Errors
/// [`InitError::Unusable`] names the directory that replaced `dir`.
pub fn check(dir: &Path, cell: CellId) -> Result<Option<String>, InitError> {
    let line = Succession::of(dir, cell)?;
    let note = line.note();
    if let Some(last) = line.successors.last() {
        let reason = format!(
            "`lockd restore` has replaced it by {}: give that directory, or delete {} if the \
             restore was only a test",
            last.display(),
            note.display()
        );
        return Err(unusable(dir, reason));
    }
    Ok(line.missing.map(|missing| {
        format!(
            "`lockd restore` has replaced {} by {}, which is no longer there. If it was moved, \
             repeat this command with its new path, and copy no file from the old directory to a \
             node. If the restore was only a test, delete {}",
            dir.display(),
            missing.display(),
            note.display()
        )
    }))
}

/// Locks the cell's directory `dir` against concurrent changes. Fails if a restore has replaced
/// that directory.
pub(crate) fn begin_change(dir: &Path, cell: CellId) -> Result<File, InitError> {
    let turn = take_turn(dir)?;
    check(dir, cell)?;
    Ok(turn)
}

/// The directories that earlier restores have made from a backup or from a cell's directory.
pub(crate) struct Succession {
    origin: PathBuf,
    /// The directories that successive restores created from `origin`, oldest first.
    pub(crate) successors: Vec<PathBuf>,
    /// The path in the last `restored-into` file, if it no longer leads to a directory of this cell
    /// or closes a cycle.
    pub(crate) missing: Option<PathBuf>,
    /// Whether credentials were changed in one of `successors` after the restore that created it.
    has_changes: bool,
}

impl Succession {
    /// Follows the chain of `restored-into` files that starts in the directory `origin`.
    pub(crate) fn of(origin: &Path, cell: CellId) -> Result<Succession, InitError> {
        let mut line = Succession {
            origin: origin.into(),
            successors: Vec::new(),
            missing: None,
            has_changes: false,
        };
        let (start, mut note) = (absolute(origin), line.note());
        while note.exists() {
            let text = read(&note)?;
            let mut lines = text.lines();
            let next = absolute(Path::new(lines.next().unwrap_or_default()));
            // Renaming directories can make the `restored-into` files form a cycle.
            let is_new = next != start && !line.successors.contains(&next);
            if !is_new || !cell_id(&next).is_ok_and(|id| id == cell) {
                line.missing = Some(next);
                break;
            }
            line.has_changes |= lines.next() != Some(fingerprint(&next).as_str());
            note = next.join(NOTE_FILE);
            line.successors.push(next);
        }
        Ok(line)
    }

    /// Fails if credentials were changed in a directory that an earlier restore created. Only the
    /// operator knows whether those changes must be kept or were part of a test restore.
    pub(crate) fn check_unchanged(&self) -> Result<(), InitError> {
        let Some(last) = self.successors.last().filter(|_| self.has_changes) else {
            return Ok(());
        };
        let reason = format!(
            "an earlier restore created {last}, which has later certificates, revocations or \
             ticket keys: give `--cell {last}`. If that restore was only a test, delete that \
             directory and {}",
            self.note().display(),
            last = last.display()
        );
        Err(unusable(&self.origin, reason))
    }

    /// Returns the most recently restored directory, if credentials were changed after a restore
    /// and now differ from those in the directory `given`.
    pub(crate) fn changed_apart_from(&self, given: &Path) -> Option<PathBuf> {
        let last = self.successors.last().filter(|_| self.has_changes)?;
        (fingerprint(given) != fingerprint(last)).then(|| last.clone())
    }

    /// Fails if the most recently restored directory cannot be found, because its revocations and
    /// key rotations are then unknown.
    pub(crate) fn check_none_is_missing(&self) -> Result<(), InitError> {
        let Some(missing) = &self.missing else {
            return Ok(());
        };
        let last = self.successors.last().unwrap_or(&self.origin);
        let reason = format!(
            "an earlier restore replaced it by {}, which is no longer there. If that directory was \
             moved, give its new path with --cell. If it was only a test or is lost, delete {} (in \
             a copy, if it is read-only), and repeat the revocations and key rotations made there",
            missing.display(),
            last.join(NOTE_FILE).display()
        );
        Err(unusable(last, reason))
    }

    /// Records in `origin` and in each of `successors` that the directory `new` has replaced them.
    /// Returns the directories that could not be written to.
    pub(crate) fn continue_with(&self, new: &Path) -> Vec<PathBuf> {
        let new = absolute(new);
        let mut note = format!("{}\n", new.display());
        if !self.has_changes {
            note.push_str(&format!("{}\n", fingerprint(&new)));
        }
        let places = [&self.origin].into_iter().chain(&self.successors);
        let failed = places.filter(|place| replace(&place.join(NOTE_FILE), &note).is_err());
        failed.cloned().collect()
    }

    fn note(&self) -> PathBuf {
        self.origin.join(NOTE_FILE)
    }
}

/// Returns a digest that changes with the credentials in `dir`.
fn fingerprint(dir: &Path) -> String {
    let mut all = Context::new(&SHA256);
    for name in CREDENTIAL_RECORDS {
        let text = read(&dir.join(name)).unwrap_or_default();
        all.update(digest(&SHA256, text.as_bytes()).as_ref());
    }
    HEXLOWER.encode(all.finish().as_ref())
}

fn absolute(path: &Path) -> PathBuf {
    fs::canonicalize(path).unwrap_or_else(|_| path.to_owned())
}
