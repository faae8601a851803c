//! Issues certificates for additional clients and operators, and maintains the revocation list that
//! nodes read (`node::revoked`).

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use lockd_protocol::CellId;
use lockd_protocol::rights::Rights;
use lockd_protocol::roles::{Role, is_client_name};
use lockd_runtime::files;
use rcgen::{RevokedCertParams, SerialNumber};
use rustls::pki_types::CertificateRevocationListDer;
use rustls::pki_types::pem::PemObject as _;
use x509_parser::prelude::{
    CertificateRevocationList, FromDer as _, RevokedCertificate, X509Certificate,
};

use crate::provision::authority::{
    Authority, REVOKED_FILE, authority_name, make_identity, read, write, write_secret,
};
use crate::provision::cell_directory;
use crate::provision::init::error::InitError;
use crate::provision::register::{Entry, Register, in_directories};
use crate::revoked_names;

pub const CLIENT_FILE: &str = "client.toml";

/// Locked by the command that changes the files beside the authority's key.
const LOCK_FILE: &str = ".lock";

/// The last line of each list in a PEM file.
const LIST_END: &str = "-----END X509 CRL-----";

/// Makes the directory of a further client or operator, with these rights, in `dir` where
/// `lockd init` put the cell's authority. Returns its `client.toml`.
///
/// # Errors
/// See [`InitError`] for the possible causes.
pub fn add(dir: &Path, cell: CellId, role: &Role, rights: &Rights) -> Result<PathBuf, InitError> {
    let (Role::Client(name) | Role::Operator(name)) = role else {
        return Err(InitError::ClientName(role.identity()));
    };
    if !is_client_name(name) {
        return Err(InitError::ClientName(name.clone()));
    }
    let authority = Authority::load(dir, cell)?;
    let _turn = take_turn(dir)?;
    let about_the_cell = read(&cell_directory::template(dir)?)?;
    let home = dir.join(name);
    if home.exists() {
        return Err(InitError::Taken(home));
    }
    make_identity(&home, &authority, role, rights)?;
    let path = home.join(CLIENT_FILE);
    write(&path, &about_the_cell)?;
    Ok(path)
}

/// The result of a revocation.
#[derive(Clone, Debug)]
pub struct Revoked {
    /// How many certificates of the name are known by their serial numbers.
    pub known: usize,
    /// The copies of the revocation list that were written.
    pub written: Vec<PathBuf>,
}

/// Revokes all certificates of `name`, and copies the new list to the directories of nodes in
/// `dir`. Refuses a name that a complete register does not have, since it is probably misspelt.
///
/// # Errors
/// See [`InitError`] for the possible causes.
pub fn revoke(dir: &Path, cell: CellId, name: &str) -> Result<Revoked, InitError> {
    revoke_name(dir, cell, name, false)
}

/// Like [`revoke`]; with `unlisted` also for a name that the register does not have.
pub fn revoke_name(
    dir: &Path,
    cell: CellId,
    name: &str,
    unlisted: bool,
) -> Result<Revoked, InitError> {
    let authority = Authority::load(dir, cell)?;
    let _turn = take_turn(dir)?;
    let mut revocations = Revocations::load(dir, cell)?;
    let register = Register::load_with_files(dir)?;
    let entries = register.entries.iter().filter(|entry| entry.name == name);
    let mut serials: Vec<SerialNumber> = entries.filter_map(Entry::serial).collect();
    // The directory's name may differ from the name in its certificate.
    let file = dir.join(name).join("cert.pem");
    if file.exists() {
        let serial = serial_of(&file)?;
        serials.retain(|other| *other != serial);
        serials.push(serial);
    }
    let known = serials.len();
    let number = name.strip_prefix("node-");
    let is_node = number.is_some_and(|number| number.parse::<u64>().is_ok());
    let by_name = is_client_name(name) && !is_node;
    if known == 0 && (!by_name || (register.complete && !unlisted)) {
        return Err(InitError::NotIssued(name.to_owned()));
    }
    if by_name {
        let generation = revoked_names::current_generation(&revocations.serials(), name);
        serials.push(revoked_names::serial(name, generation).into());
    }
    let listed = revocations.serials();
    serials.retain(|serial| !listed.contains(serial));
    revocations
        .own
        .extend(serials.into_iter().map(|serial_number| RevokedCertParams {
            serial_number,
            revocation_time: SystemTime::now().into(),
            reason_code: None,
            invalidity_date: None,
        }));
    let lists = authority.list_revoked(revocations.own)? + &revocations.others;
    let nodes = in_directories(dir, "node.toml")?.into_iter();
    let mut written = vec![dir.join(REVOKED_FILE)];
    written.extend(nodes.map(|config| config.with_file_name(REVOKED_FILE)));
    register.save(dir)?;
    for place in &written {
        replace(place, &lists)?;
    }
    Ok(Revoked { known, written })
}

/// The revocation lists beside the authority's key.
#[derive(Default)]
pub struct Revocations {
    /// Certificates revoked by the cell's own authority.
    pub(crate) own: Vec<RevokedCertParams>,
    /// The lists of other authorities, PEM.
    others: String,
}

impl Revocations {
    /// Reads the lists in `dir`; they are empty if nothing has been revoked yet.
    pub fn load(dir: &Path, cell: CellId) -> Result<Revocations, InitError> {
        let (path, name) = (dir.join(REVOKED_FILE), authority_name(cell));
        let mut all = Revocations::default();
        if !path.exists() {
            return Ok(all);
        }
        let text = read(&path)?;
        let lists = text.split_inclusive(LIST_END);
        let mut lists = lists.filter(|part| part.contains("-----BEGIN ")).peekable();
        if lists.peek().is_none() {
            return Err(unusable(&path, "there is no revocation list in this file"));
        }
        for pem in lists {
            let der = CertificateRevocationListDer::from_pem_slice(pem.as_bytes());
            let der = der.map_err(|error| unusable(&path, error))?;
            let (_, list) = CertificateRevocationList::from_der(&der)
                .map_err(|error| unusable(&path, error))?;
            let mut names = list.issuer().iter_common_name();
            if names.any(|issuer| issuer.as_str().is_ok_and(|issuer| issuer == name)) {
                all.own.extend(list.iter_revoked_certificates().map(entry));
            } else {
                all.others.push_str(pem.trim_start());
                all.others.push('\n');
            }
        }
        Ok(all)
    }

    /// The serial numbers that the cell's own authority has revoked.
    pub fn serials(&self) -> Vec<SerialNumber> {
        let entries = self.own.iter();
        entries.map(|entry| entry.serial_number.clone()).collect()
    }
}

/// Converts an entry of a parsed list, so that it can be signed again.
fn entry(revoked: &RevokedCertificate<'_>) -> RevokedCertParams {
    let seconds = u64::try_from(revoked.revocation_date.timestamp()).unwrap_or(0);
    RevokedCertParams {
        serial_number: SerialNumber::from_slice(revoked.raw_serial()),
        revocation_time: (SystemTime::UNIX_EPOCH + Duration::from_secs(seconds)).into(),
        reason_code: None,
        invalidity_date: None,
    }
}

pub(crate) fn serial_of(path: &Path) -> Result<SerialNumber, InitError> {
    let chain = files::certificates(read(path)?.as_bytes());
    let chain = chain.map_err(|problem| unusable(path, format!("it {problem}")))?;
    // A chain begins with the owner's certificate.
    let (_, certificate) =
        X509Certificate::from_der(&chain[0]).map_err(|error| unusable(path, error))?;
    Ok(SerialNumber::from_slice(certificate.raw_serial()))
}

pub(crate) fn unusable(path: &Path, error: impl std::fmt::Display) -> InitError {
    InitError::Unusable {
        path: path.into(),
        reason: error.to_string(),
    }
}

/// Waits until no other command changes the files beside the authority's key in `dir`, and keeps
/// others waiting until the result is dropped.
pub fn take_turn(dir: &Path) -> Result<File, InitError> {
    let path = dir.join(LOCK_FILE);
    let file = File::options().create(true).append(true).open(&path);
    // Another user may own the file. Read access is enough to lock it on most file systems.
    let file = file.or_else(|_| File::open(&path));
    let locked = file.and_then(|file| match file.lock() {
        // Some file systems have no locks. There, users must avoid concurrent commands.
        Err(error) if error.kind() != io::ErrorKind::Unsupported => Err(error),
        _ => Ok(file),
    });
    locked.map_err(|source| InitError::Write { path, source })
}

/// Replaces a file atomically: a reader finds the old one or the new one.
pub(crate) fn replace(path: &Path, text: &str) -> Result<(), InitError> {
    replace_by(write, path, text)
}

/// Atomically replaces a file that only its owner may read.
pub(crate) fn replace_secret(path: &Path, text: &str) -> Result<(), InitError> {
    replace_by(write_secret, path, text)
}

fn replace_by(
    write: impl Fn(&Path, &str) -> Result<(), InitError>,
    path: &Path,
    text: &str,
) -> Result<(), InitError> {
    let new = path.with_extension("new");
    // Left by a call that was interrupted.
    let _ = fs::remove_file(&new);
    write(&new, text)?;
    fs::rename(&new, path).map_err(|source| InitError::Write {
        path: path.into(),
        source,
    })
}
