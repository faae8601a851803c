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
use rcgen::KeyPair;

use crate::provision::authority::{AUTHORITY_KEY_FILE, Authority, read};
use crate::provision::identities::{CLIENT_FILE, Revocations, serial_of, unusable};
use crate::provision::init::InitError;
use crate::provision::register::in_directories;
use crate::revoked_names::current_generation;

/// The `client.toml` that new clients get, beside the authority's key.
pub(crate) const TEMPLATE_FILE: &str = "client-template.toml";

/// The name under which commands in the cell's directory ask nodes for their status.
const INSPECTOR: &str = "lockd-inspector";

/// Lifetime of the inspector's certificate, which is never written to disk. It allows for a clock
/// that is behind those of the nodes.
const INSPECTOR_LIFETIME: Duration = Duration::from_secs(24 * 3600);

/// Returns the id of the cell in `dir`.
pub fn cell_id(dir: &Path) -> Result<CellId, InitError> {
    let path = template(dir)?;
    let cell = files::value_of(&read(&path)?, "cell");
    let cell = cell.and_then(|cell| cell.parse().ok());
    cell.ok_or_else(|| unusable(&path, "`cell` must be the cell's id, 32 hexadecimal digits"))
}

/// Returns the file that new clients get a copy of. The operator's comes first while it is there,
/// because people keep its addresses up to date.
pub(crate) fn template(dir: &Path) -> Result<PathBuf, InitError> {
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
/// or a short-lived identity without rights to any lock of the user.
pub fn inspector(dir: &Path) -> Result<ClientConfig, InitError> {
    let cell = cell_id(dir)?;
    let revoked = Revocations::load(dir, cell)?.serials();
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
    let (role, key) = (Role::Client(INSPECTOR.to_owned()), KeyPair::generate()?);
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

/// Reads a list of strings from a client configuration, without the files that it names.
pub(crate) fn strings(path: &Path, field: &str) -> Result<Vec<String>, InitError> {
    let fields = files::parse::<toml::Table>(&read(path)?);
    let value = fields.map_err(|error| unusable(path, error))?.remove(field);
    let list = value.map_or(Ok(Vec::new()), |value| value.try_into());
    list.map_err(|_| unusable(path, format!("`{field}` must be a list of strings")))
}

fn operator(dir: &Path) -> PathBuf {
    dir.join("operator").join(CLIENT_FILE)
}
