//! The register of issued certificates, `issued.toml` beside the authority's key.
//!
//! Identities are moved to their machines, so the register is the only place that still knows their
//! serial numbers. Callers that change it hold the directory's lock.

use std::path::Path;
use std::time::SystemTime;

use data_encoding::{HEXLOWER, HEXLOWER_PERMISSIVE};
use lockd_protocol::CellId;
use lockd_protocol::rights::LockRights;
use lockd_protocol::roles::Role;
use lockd_runtime::files;
use lockd_runtime::validity::Validity;
use rcgen::SerialNumber;
use serde::{Deserialize, Serialize};

use crate::node::subject::Subject;
use crate::provision::authority::names_cell;
use crate::provision::error::InitError;
use crate::provision::storage::{in_directories, read, replace, to_toml, unusable};
use crate::revoked_names::generation_of;

pub(crate) const REGISTER_FILE: &str = "issued.toml";

const VERSION: u32 = 1;

/// The contents of `issued.toml`, the register of certificates that the cell's CA has issued.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Register {
    version: u32,
    /// Whether the register lists every issued certificate, because it has existed since the CA was
    /// created.
    pub complete: bool,
    #[serde(default, rename = "certificate", skip_serializing_if = "Vec::is_empty")]
    pub entries: Vec<Entry>,
}

/// The register's entry for one issued certificate. A renewal keeps the serial number, and replaces
/// the entry.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Entry {
    /// The name of the certificate's owner: a client's name, or `node-N`.
    pub name: String,
    /// The role of the certificate's owner: `node`, `client` or `operator`.
    pub role: String,
    /// The certificate's serial number, in hexadecimal.
    pub serial: String,
    /// How many times the name had been revoked when this certificate was issued. See
    /// [`crate::revoked_names`].
    pub generation: u32,
    /// When the certificate was issued, in RFC 3339 format; unknown for a certificate that is older
    /// than the register.
    pub issued: Option<String>,
    /// When the certificate expires, in RFC 3339 format.
    pub expires: String,
    /// Patterns of the locks that the client may take; all if absent.
    pub locks: Option<Vec<String>>,
    /// Patterns of the locks that the client may see; all if absent.
    pub reads: Option<Vec<String>>,
    /// The DER-encoded name of the certificate's issuer, if the issuer is not the cell's CA. An
    /// entry with such an issuer is read from a certificate file, and never saved in the register.
    #[serde(skip)]
    pub other_issuer: Option<Vec<u8>>,
}

impl Register {
    /// Reads the register of issued certificates. A cell of an earlier release has an empty,
    /// incomplete one.
    pub fn load(dir: &Path) -> Result<Register, InitError> {
        let path = dir.join(REGISTER_FILE);
        if !path.exists() {
            return Ok(Register {
                version: VERSION,
                complete: false,
                entries: Vec::new(),
            });
        }
        let parsed = files::parse::<Register>(&read(&path)?);
        let register = parsed.map_err(|error| unusable(&path, error))?;
        if register.version != VERSION {
            return Err(unusable(
                &path,
                "a later release wrote it: use that release of lockd",
            ));
        }
        match register.entries.iter().find(|it| it.serial().is_none()) {
            Some(entry) => {
                let reason = format!(
                    "the serial number of the certificate of {:?} is damaged: it is not \
                     hexadecimal",
                    entry.name
                );
                Err(unusable(&path, reason))
            }
            None => Ok(register),
        }
    }

    /// Reads the register of issued certificates, and adds the unlisted certificates that are still
    /// in `dir`.
    pub fn load_with_files(dir: &Path, cell: CellId) -> Result<Register, InitError> {
        let mut register = Register::load(dir)?;
        for path in in_directories(dir, "cert.pem")? {
            // Skip an unreadable certificate, because a stray file must not prevent a revocation.
            let pem = files::read_bytes(&path).unwrap_or_default();
            let Some(entry) = Entry::of_any_issuer(&pem, cell) else {
                continue;
            };
            match entry.other_issuer {
                None => register.add_unlisted([entry]),
                // Do not deduplicate by serial number alone, which is unique only within one CA.
                Some(_) => {
                    register.entries.retain(|it| !it.is_same_as(&entry));
                    register.entries.push(entry);
                }
            }
        }
        Ok(register)
    }

    fn add_unlisted(&mut self, entries: impl IntoIterator<Item = Entry>) {
        for entry in entries {
            if self.entries.iter().all(|it| it.serial != entry.serial) {
                self.entries.push(entry);
            }
        }
    }

    pub fn save(&self, dir: &Path) -> Result<(), InitError> {
        let own = self.entries.iter().filter(|it| it.other_issuer.is_none());
        let entries = own.cloned().collect();
        let stored = Register { entries, ..*self };
        replace(&dir.join(REGISTER_FILE), &to_toml(&stored)?)
    }
}

impl Entry {
    /// Describes the first certificate of a PEM file; `None` if it has no role in a cell.
    fn of(pem: &[u8]) -> Option<Entry> {
        let chain = files::certificates(pem).ok()?;
        let own = chain.first()?;
        let Subject { role, rights, .. } = Subject::of(own);
        let (name, role) = match role? {
            Role::Node(id) => (format!("node-{id}"), "node"),
            Role::Client(name) => (name, "client"),
            Role::Operator(name) => (name, "operator"),
        };
        let patterns = |rights: LockRights| match rights {
            LockRights::All => None,
            LockRights::Only(all) => Some(all.iter().map(ToString::to_string).collect()),
        };
        let (_, parsed) = x509_parser::parse_x509_certificate(own).ok()?;
        Some(Entry {
            name,
            role: role.to_owned(),
            serial: HEXLOWER.encode(parsed.raw_serial()),
            generation: generation_of(own),
            issued: None,
            expires: Validity::of(own)?.to_rfc3339(),
            locks: patterns(rights.take),
            reads: patterns(rights.read),
            other_issuer: None,
        })
    }

    /// Like [`Entry::of`], for a certificate that the cell's authority may not have issued.
    pub(crate) fn of_any_issuer(pem: &[u8], cell: CellId) -> Option<Entry> {
        Some(Entry {
            other_issuer: other_issuer(pem, cell),
            ..Entry::of(pem)?
        })
    }

    fn is_same_as(&self, other: &Entry) -> bool {
        (&self.name, &self.serial, &self.expires) == (&other.name, &other.serial, &other.expires)
    }

    pub fn serial(&self) -> Option<SerialNumber> {
        HEXLOWER_PERMISSIVE
            .decode(self.serial.as_bytes())
            .ok()
            .map(SerialNumber::from)
    }

    pub fn is_node(&self) -> bool {
        self.role == "node"
    }
}

/// Returns the DER-encoded issuer name of the first certificate in a PEM file. Returns `None` if
/// the cell's CA is the issuer, or if the certificate cannot be parsed.
pub(crate) fn other_issuer(pem: &[u8], cell: CellId) -> Option<Vec<u8>> {
    let chain = files::certificates(pem).ok()?;
    let (_, own) = x509_parser::parse_x509_certificate(chain.first()?).ok()?;
    (!names_cell(own.issuer(), cell)).then(|| own.issuer().as_raw().to_vec())
}

/// Records a certificate that was just signed. Call it before the certificate is written, so that
/// none exists without an entry.
pub fn record(dir: &Path, pem: &str) -> Result<(), InitError> {
    let mut register = Register::load(dir)?;
    if let Some(mut entry) = Entry::of(pem.as_bytes()) {
        entry.issued = Some(humantime::format_rfc3339_seconds(SystemTime::now()).to_string());
        register.entries.retain(|it| it.serial != entry.serial);
        register.entries.push(entry);
    }
    register.save(dir)
}

/// Adds the entries of the register in `from`, if there is one, to the register in `into`.
///
/// # Errors
/// [`InitError`] names the file that cannot be read or written.
pub fn merge(from: &Path, into: &Path) -> Result<(), InitError> {
    if !from.join(REGISTER_FILE).exists() {
        return Ok(());
    }
    let mut register = Register::load(into)?;
    register.add_unlisted(Register::load(from)?.entries);
    register.save(into)
}
