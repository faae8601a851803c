//! Finds out which cell a directory of `lockd init` belongs to and where its nodes are, also after
//! the directories of all nodes, clients and operators were moved to their machines.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use lockd_client::Cells;
use lockd_client::ClientConfig;
use lockd_protocol::CellId;
use lockd_protocol::rights::{LockRights, Rights};
use lockd_protocol::roles::Role;
use lockd_runtime::files;
use lockd_runtime::validity::Validity;
use rcgen::{KeyPair, PublicKeyData as _};

use crate::provision::authority::{Authority, certificates};
use crate::provision::error::InitError;
use crate::provision::register::Entry;
use crate::provision::revocations::{Revocations, serial_of};
use crate::provision::storage::{
    AUTHORITY_FILE, AUTHORITY_KEY_FILE, CLIENT_FILE, in_directories, read, read_pem, unusable,
};
use crate::provision::trust::{Standing, Trust};
use crate::revoked_names::current_generation;

/// The template for the `client.toml` that new clients get, kept beside the CA's key.
pub(crate) const TEMPLATE_FILE: &str = "client-template.toml";

/// The name under which commands in the cell's directory ask nodes for their status.
const INSPECTOR: &str = "lockd-inspector";

/// The lifetime of the in-memory certificate with which commands ask nodes for their status. It
/// allows for a clock that is behind those of the nodes.
const INSPECTOR_LIFETIME: Duration = Duration::from_secs(24 * 3600);

/// Returns the id of the cell in `dir`.
pub fn cell_id(dir: &Path) -> Result<CellId, InitError> {
    let path = template(dir)?;
    let cell = files::value_of(&read(&path)?, "cell");
    let cell = cell.and_then(|cell| cell.parse().ok());
    cell.ok_or_else(|| unusable(&path, "`cell` must be the cell's id, 32 hexadecimal digits"))
}

/// Returns whether `dir` is the directory of `cell`, and not just the parent of a copied identity.
#[must_use]
pub fn is_of(dir: &Path, cell: CellId) -> bool {
    let marks = [AUTHORITY_KEY_FILE, TEMPLATE_FILE];
    marks.iter().any(|name| dir.join(name).exists()) && cell_id(dir).is_ok_and(|id| id == cell)
}

/// Returns the `client.toml` that new clients get a copy of, apart from its `[[prefix]]` tables.
/// The operator's file is preferred while it exists, because people keep its addresses up to date.
pub fn template(dir: &Path) -> Result<PathBuf, InitError> {
    let preferred = [operator(dir), dir.join(TEMPLATE_FILE)];
    let mut candidates = preferred
        .into_iter()
        .chain(in_directories(dir, CLIENT_FILE)?);
    candidates.find(|path| path.exists()).ok_or_else(|| {
        let reason = format!(
            "it has neither operator/{CLIENT_FILE} nor {TEMPLATE_FILE}: give the directory that \
             `lockd init` made, or copy the `{CLIENT_FILE}` of any client into it as \
             {TEMPLATE_FILE}"
        );
        unusable(dir, reason)
    })
}

/// Returns a configuration with which a command can ask the nodes for their status: the operator's,
/// or a short-lived identity without rights to any lock of the user. If the nodes trust only the
/// user's own CA, the configuration may be that of any client in `dir`.
pub fn inspector(dir: &Path) -> Result<ClientConfig, InitError> {
    let cell = cell_id(dir)?;
    let (trust, revocations) = (Trust::load(dir, cell)?, Revocations::load(dir, cell)?);
    if trust.own_authority().is_some() {
        return any_client(dir, &trust, &revocations);
    }
    let revoked = revocations.serials();
    let operator = operator(dir);
    let serial = serial_of(&operator.with_file_name("cert.pem"));
    let is_usable = serial.is_ok_and(|serial| !revoked.contains(&serial));
    if is_usable || !dir.join(AUTHORITY_KEY_FILE).exists() {
        return Cells::load_own(&operator).map_err(|error| unusable(dir, error));
    }
    let path = template(dir)?;
    let nodes = strings(&path, "nodes")?;
    let authority = Authority::load(dir, cell)?;
    let only = LockRights::parse(&[format!("lockd/{INSPECTOR}")]);
    let only = only.map_err(|error| unusable(dir, error))?;
    let rights = Rights {
        take: only.clone(),
        read: only,
    };
    let (role, key) = (
        Role::Client(INSPECTOR.to_owned()),
        crate::crypto::generate_key()?,
    );
    let generation = current_generation(&revoked, INSPECTOR);
    let until = Some(SystemTime::now() + INSPECTOR_LIFETIME);
    let certificate = authority.certify_generation(&role, &rights, generation, &key, until)?;
    Ok(ClientConfig {
        cell,
        nodes,
        ca: authority.certificate().into(),
        certificate: certificate.into(),
        key: key.serialize_pem().into(),
        ticket_keys: Vec::new(),
    })
}

/// Returns the configuration of an operator or client in `dir` with a valid certificate of the
/// user's own CA, and the node addresses from [`template`]. An existing identity is needed because
/// lockd cannot issue a certificate for nodes that trust only that CA.
fn any_client(
    dir: &Path,
    trust: &Trust,
    revocations: &Revocations,
) -> Result<ClientConfig, InitError> {
    let (cell, nodes) = (cell_id(dir)?, strings(&template(dir)?, "nodes")?);
    let paths = [operator(dir)].into_iter();
    let paths = paths.chain(in_directories(dir, CLIENT_FILE)?);
    let mut clients = paths.filter_map(|path| Cells::load_own(path).ok());
    let client = clients.find(|client| {
        let entry = Entry::of_any_issuer(&client.certificate, cell);
        entry.is_some_and(|entry| trust.standing(&entry, revocations) == Standing::Accepted)
            && Validity::of_pem(&client.certificate).is_some_and(|it| !it.is_over())
    });
    let client = client.ok_or_else(|| InitError::NoClient(dir.into()))?;
    Ok(ClientConfig { nodes, ..client })
}

/// Reads a list of strings from a client configuration, without the files that it names.
pub(crate) fn strings(path: &Path, field: &str) -> Result<Vec<String>, InitError> {
    let fields = files::parse::<toml::Table>(&read(path)?);
    let value = fields.map_err(|error| unusable(path, error))?.remove(field);
    let list = value.map_or(Ok(Vec::new()), |value| value.try_into());
    list.map_err(|_| unusable(path, format!("`{field}` must be a list of strings")))
}

pub(crate) fn operator(dir: &Path) -> PathBuf {
    dir.join("operator").join(CLIENT_FILE)
}

/// Fails unless `dir` is the directory that `lockd init` or `lockd restore` made for `cell`.
pub(crate) fn check_cell_directory(dir: &Path, cell: CellId) -> Result<(), InitError> {
    let path = dir.join(AUTHORITY_FILE);
    let authorities = certificates(&path, cell)?;
    let Some(authority) = authorities.iter().find(|it| it.is_of_cell) else {
        // The user's own CA may have replaced the cell's, so check the directory's cell id instead.
        return match cell_id(dir).is_ok_and(|id| id == cell) {
            true => Ok(()),
            false => Err(unusable(
                &path,
                format!("it is of another cell; give the directory of cell {cell}"),
            )),
        };
    };
    let path = dir.join(AUTHORITY_KEY_FILE);
    // Ignore an unreadable CA key here: `Authority::load` reports that where the key is needed.
    match read_pem(&path)
        .ok()
        .and_then(|pem| KeyPair::from_pem(&pem).ok())
    {
        Some(key) if key.subject_public_key_info() != authority.public_key => Err(unusable(
            &path,
            format!("it is of another cell; give the directory of cell {cell}"),
        )),
        _ => Ok(()),
    }
}
