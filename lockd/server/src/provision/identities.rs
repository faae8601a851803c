//! Issues certificates for additional clients and operators, and maintains the revocation list that
//! nodes read (`node::revoked`).

use std::fs::{self};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use lockd_protocol::CellId;
use lockd_protocol::rights::Rights;
use lockd_protocol::roles::{Role, is_client_name};
use rcgen::{KeyPair, RevokedCertParams, SerialNumber};

use crate::provision::authority::Authority;
use crate::provision::error::{InitError, REVOKE_AT_ISSUER};
use crate::provision::prefixes::Prefixes;
use crate::provision::register::{Entry, Register, other_issuer, record};
use crate::provision::revocations::{Revocations, serial_of};
use crate::provision::storage::{
    AUTHORITY_FILE, REVOKED_FILE, in_directories, read_pem, replace, write, write_secret,
};
use crate::provision::succession::begin_change;
use crate::provision::trust::{Standing, Trust};
use crate::revoked_names;

pub use crate::provision::storage::CLIENT_FILE;

/// Makes the directory of a further client or operator, with these rights, in `dir` where
/// `lockd init` put the cell's authority. Returns its `client.toml`.
///
/// # Errors
/// See [`InitError`] for the possible causes.
pub fn add(dir: &Path, cell: CellId, role: &Role, rights: &Rights) -> Result<PathBuf, InitError> {
    add_and_report(dir, cell, role, rights).map(|(path, _)| path)
}

/// Adds an identity like [`add`], and also returns messages about its `[[prefix]]` tables.
///
/// # Errors
/// See [`InitError`] for the possible causes.
pub fn add_and_report(
    dir: &Path,
    cell: CellId,
    role: &Role,
    rights: &Rights,
) -> Result<(PathBuf, Vec<String>), InitError> {
    let (Role::Client(name) | Role::Operator(name)) = role else {
        return Err(InitError::ClientName(role.identity()));
    };
    if !is_client_name(name) {
        return Err(InitError::ClientName(name.clone()));
    }
    Trust::load(dir, cell)?.require_cell_authority(&format!(
        "have your authority issue a certificate for the DNS name {}, and put it beside a key and \
         copies of ca.pem and of any client.toml",
        role.dns_names().join(", ")
    ))?;
    let authority = Authority::load(dir, cell)?;
    let _turn = begin_change(dir, cell)?;
    let prefixes = Prefixes::of_directory(dir)?;
    let home = dir.join(name);
    if home.exists() {
        return Err(InitError::Taken(home));
    }
    make_identity(&home, &authority, role, rights)?;
    Ok((home.join(CLIENT_FILE), prefixes.write_client(dir, &home)?))
}

/// The result of a revocation.
#[derive(Clone, Debug)]
pub struct Revoked {
    /// The number of the revoked name's certificates whose serial numbers are known.
    pub known: usize,
    /// The copies of the revocation list that were written.
    pub written: Vec<PathBuf>,
    /// Whether nodes also trust other CAs, whose certificates this revocation does not affect.
    pub has_other_authorities: bool,
    /// Whether the revoked identity is known to have a certificate from another CA, with which it
    /// can still connect to the nodes.
    pub out_of_reach: bool,
}

/// Revokes all certificates of `name`, and copies the new revocation list to the directories of
/// nodes in `dir`. Refuses a name that a complete register of issued certificates lacks, since it
/// is probably misspelt.
///
/// # Errors
/// See [`InitError`] for the possible causes.
pub fn revoke(dir: &Path, cell: CellId, name: &str) -> Result<Revoked, InitError> {
    revoke_name(dir, cell, name, false)
}

/// Revokes a name's certificates like [`revoke`]; with `unlisted`, even if the register of issued
/// certificates lacks the name.
pub fn revoke_name(
    dir: &Path,
    cell: CellId,
    name: &str,
    unlisted: bool,
) -> Result<Revoked, InitError> {
    let trust = Trust::load(dir, cell)?;
    trust.require_cell_authority(REVOKE_AT_ISSUER)?;
    let authority = Authority::load(dir, cell)?;
    let _turn = begin_change(dir, cell)?;
    let mut revocations = Revocations::load(dir, cell)?;
    let register = Register::load_with_files(dir, cell)?;
    let entries = register.entries.iter().filter(|entry| entry.name == name);
    let (own, others): (Vec<&Entry>, Vec<&Entry>) =
        entries.partition(|entry| entry.other_issuer.is_none());
    let mut serials: Vec<SerialNumber> = own.into_iter().filter_map(Entry::serial).collect();
    let is_accepted = |entry: &&Entry| trust.standing(entry, &revocations) == Standing::Accepted;
    let mut out_of_reach = others.iter().any(is_accepted);
    // Also revoke the certificate in the directory called `name`, because an identity's directory
    // may be named differently from its certificate.
    let file = dir.join(name).join("cert.pem");
    if file.exists() && other_issuer(read_pem(&file)?.as_bytes(), cell).is_some() {
        out_of_reach |= trust.has_others && others.is_empty();
    } else if file.exists() {
        let serial = serial_of(&file)?;
        serials.retain(|other| *other != serial);
        serials.push(serial);
    }
    let known = serials.len();
    if known == 0 && out_of_reach {
        return Err(InitError::OtherAuthority(name.to_owned()));
    }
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
    Ok(Revoked {
        known,
        written,
        has_other_authorities: trust.has_others,
        out_of_reach,
    })
}

/// Makes the directory `home` with the certificate and the key of `role`, and records the
/// certificate in the register of the parent directory.
pub(crate) fn make_identity(
    home: &Path,
    authority: &Authority,
    role: &Role,
    rights: &Rights,
) -> Result<(), InitError> {
    let dir = home.parent().unwrap_or(Path::new("."));
    make_identity_in(dir, home, authority, role, rights)
}

/// Like [`make_identity`], with the register and the revocations of the cell's directory `dir`.
pub(crate) fn make_identity_in(
    dir: &Path,
    home: &Path,
    authority: &Authority,
    role: &Role,
    rights: &Rights,
) -> Result<(), InitError> {
    let generation = match role {
        Role::Node(_) => 0,
        Role::Client(name) | Role::Operator(name) => revoked_names::current_generation(
            &Revocations::load(dir, authority.cell())?.serials(),
            name,
        ),
    };
    let key = crate::crypto::generate_key()?;
    let certificate = authority.certify_generation(role, rights, generation, &key, None)?;
    record(dir, &certificate)?;
    make_home(home, authority.certificate(), &key)?;
    write(&home.join("cert.pem"), &certificate)
}

/// Creates an identity's directory `home` with its private key and the CA certificates `trusted`.
pub(crate) fn make_home(home: &Path, trusted: &str, key: &KeyPair) -> Result<(), InitError> {
    fs::create_dir(home).map_err(|source| InitError::Write {
        path: home.into(),
        source,
    })?;
    write(&home.join(AUTHORITY_FILE), trusted)?;
    write_secret(&home.join("key.pem"), &key.serialize_pem())
}
