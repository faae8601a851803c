//! Tracks which directory has replaced a cell's directory after a restore.
//!
//! A restore leaves a note with the path of the new directory, its *successor*, in the backup, in
//! the lost cell's directory and in the successors of earlier restores. Revocations and ticket keys
//! from a replaced directory would miss the restored nodes, or undo the changes made for them.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use data_encoding::HEXLOWER;
use lockd_protocol::CellId;
use ring::digest::{Context, SHA256, digest};

use crate::provision::cell_directory::cell_id;
use crate::provision::error::InitError;
use crate::provision::register::REGISTER_FILE;
use crate::provision::storage::{AUTHORITY_FILE, REVOKED_FILE, read, replace, take_turn, unusable};
use crate::provision::ticket_keys::RETIRED_KEYS_FILE;

/// The note. Its first line is the successor's path. A second line has the successor's
/// [`fingerprint`] at the restore, unless it inherited changes from an earlier successor.
const NOTE_FILE: &str = "restored-into";

/// The files that change when a certificate is issued or revoked, or the ticket key is replaced.
const CREDENTIAL_RECORDS: [&str; 4] = [
    AUTHORITY_FILE,
    REGISTER_FILE,
    REVOKED_FILE,
    RETIRED_KEYS_FILE,
];

/// Fails if a restore has replaced `dir`. Returns a warning if the successor is no longer at its
/// path, because a deleted rehearsal cannot be told from a directory that was moved.
///
/// # Errors
/// [`InitError::Unusable`] names the successor.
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
             repeat this command with it, and give no file from here to a node. If the restore was \
             only a test, delete {}",
            dir.display(),
            missing.display(),
            note.display()
        )
    }))
}

/// Locks `dir` for a change, unless a restore has replaced it.
pub(crate) fn begin_change(dir: &Path, cell: CellId) -> Result<File, InitError> {
    let turn = take_turn(dir)?;
    check(dir, cell)?;
    Ok(turn)
}

/// The directories that earlier restores have made from a backup or from a cell's directory.
pub(crate) struct Succession {
    origin: PathBuf,
    /// The successor of `origin`, the successor of that one, and so on.
    pub(crate) successors: Vec<PathBuf>,
    /// The path in the last note, if no directory of the cell is there any longer.
    pub(crate) missing: Option<PathBuf>,
    /// Whether credentials were changed in a successor after its restore.
    has_changes: bool,
}

impl Succession {
    /// Follows the notes from `origin`.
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
            // Renaming directories can make the notes form a cycle.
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

    /// Fails if a successor has changes, which may be real or those of a rehearsal.
    pub(crate) fn check_unchanged(&self) -> Result<(), InitError> {
        let Some(last) = self.successors.last().filter(|_| self.has_changes) else {
            return Ok(());
        };
        let reason = format!(
            "an earlier restore led to {last}, which has later certificates, revocations or ticket \
             keys: give `--cell {last}`. If that restore was only a test, delete that directory \
             and {}",
            self.note().display(),
            last = last.display()
        );
        Err(unusable(&self.origin, reason))
    }

    /// Returns the last successor if it has changes that the directory `given` lacks.
    pub(crate) fn changed_apart_from(&self, given: &Path) -> Option<PathBuf> {
        let last = self.successors.last().filter(|_| self.has_changes)?;
        (fingerprint(given) != fingerprint(last)).then(|| last.clone())
    }

    /// Fails if the last successor cannot be found, because its changes are then unknown.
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

    /// Records in the origin and its successors that `new` has replaced them. Returns the
    /// directories that could not be written to.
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
