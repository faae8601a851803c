//! Finds out from a cell's directory whether its nodes trust the authority that `lockd init` made,
//! the user's own, or both. Commands must not sign or revoke with an authority that nodes ignore.

use std::path::{Path, PathBuf};

use lockd_protocol::CellId;
use lockd_runtime::files;

use crate::provision::cell_directory::certificates;
use crate::provision::error::InitError;
use crate::provision::register::Entry;
use crate::provision::revocations::Revocations;
use crate::provision::storage::{AUTHORITY_FILE, REVOKED_FILE, in_directories, read, unusable};
use crate::revoked_names;

/// The authorities in `ca.pem` of a cell's directory, and of the nodes that are still in it.
#[derive(Debug)]
pub struct Trust {
    files: Vec<PathBuf>,
    /// The first of `files` that lacks the cell's authority.
    without_cell: Option<PathBuf>,
    /// Whether one of `files` has an authority other than the cell's.
    pub has_others: bool,
    /// The `node.toml` files that lack the line `crl`. Those nodes ignore all revocations.
    pub without_list: Vec<PathBuf>,
}

/// The way in which nodes treat a certificate, apart from its expiry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    Accepted,
    Revoked,
    /// Nodes do not trust the certificate's authority.
    Untrusted,
}

impl Trust {
    /// Reads the authorities in `dir`.
    ///
    /// # Errors
    /// If `ca.pem` in `dir` itself cannot be used.
    pub fn load(dir: &Path, cell: CellId) -> Result<Trust, InitError> {
        let own = dir.join(AUTHORITY_FILE);
        let mut found = vec![(certificates(&own, cell)?, own)];
        let configs = in_directories(dir, "node.toml")?;
        for config in &configs {
            let path = config.with_file_name(AUTHORITY_FILE);
            // Skip an unreadable copy, because a stray file must not prevent a revocation.
            found.extend(certificates(&path, cell).ok().map(|all| (all, path)));
        }
        let mut files = found.iter();
        let without_cell = files.find(|(all, _)| !all.iter().any(|it| it.is_of_cell));
        let mut authorities = found.iter().flat_map(|(all, _)| all);
        Ok(Trust {
            without_cell: without_cell.map(|(_, path)| path.clone()),
            has_others: authorities.any(|it| !it.is_of_cell),
            without_list: configs.into_iter().filter(|it| lacks_list(it)).collect(),
            files: found.into_iter().map(|(_, path)| path).collect(),
        })
    }

    /// Returns the `ca.pem` files that were read.
    #[must_use]
    pub fn files(&self) -> &[PathBuf] {
        &self.files
    }

    /// Returns the path of a `ca.pem` that lacks the certificate authority made by `lockd init`, if
    /// there is one. The nodes then trust only the user's own authority.
    #[must_use]
    pub fn own_authority(&self) -> Option<&Path> {
        self.without_cell.as_deref()
    }

    /// Fails with `remedy` unless the nodes trust the cell's authority.
    pub(crate) fn require_cell_authority(&self, remedy: &str) -> Result<(), InitError> {
        let Some(path) = &self.without_cell else {
            return Ok(());
        };
        let reason = format!(
            "it has your own authority in place of the one that `lockd init` made, so nodes ignore \
             everything that this command signs: {remedy} (docs/credentials.md)"
        );
        Err(unusable(path, reason))
    }

    /// Returns the first file of revocation lists that has a list of another authority, PEM.
    pub(crate) fn lists_of_others(&self, cell: CellId) -> Result<Option<String>, InitError> {
        for dir in self.files.iter().filter_map(|path| path.parent()) {
            if !Revocations::load(dir, cell)?.others.is_empty() {
                return read(&dir.join(REVOKED_FILE)).map(Some);
            }
        }
        Ok(None)
    }

    /// Returns how nodes with these revocation lists treat a certificate. A list counts only for
    /// the certificates of its own authority.
    #[must_use]
    pub fn standing(&self, entry: &Entry, revocations: &Revocations) -> Standing {
        let is_revoked = match &entry.other_issuer {
            Some(_) if !self.has_others => return Standing::Untrusted,
            None if self.without_cell.is_some() => return Standing::Untrusted,
            Some(issuer) => {
                let list = revocations.of_others.get(issuer);
                list.is_some_and(|serials| serials.contains(&entry.serial))
            }
            None => {
                let revoked = revocations.serials();
                entry.serial().is_some_and(|it| revoked.contains(&it))
                    || (!entry.is_node()
                        && revoked_names::is_revoked(&revoked, &entry.name, entry.generation))
            }
        };
        match is_revoked {
            true => Standing::Revoked,
            false => Standing::Accepted,
        }
    }
}

/// Returns whether `config` is a readable `node.toml` that names no revocation list.
fn lacks_list(config: &Path) -> bool {
    let table = read(config).map(|text| files::parse::<toml::Table>(&text));
    matches!(table, Ok(Ok(table)) if !table.contains_key("crl"))
}
