//! The files through which clients, `gateway drill` and `--stop` find a background gateway. The
//! paths are relative to the working directory, which keeps those of the sockets short enough.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::{DirBuilderExt as _, symlink};
use std::path::{Path, PathBuf};

use lockd_runtime::files;
use rustix::fs::{FlockOperation, flock};
use serde::{Deserialize, Serialize};
use toml_edit::{DocumentMut, Item};

const DIRECTORY: &str = ".lockd-dev";
const STATE: &str = ".lockd-dev/state.json";
pub(in crate::cli) const LOG: &str = ".lockd-dev/log";
pub(in crate::cli) const CLIENT_CONFIG: &str = ".lockd-dev/client.toml";

/// The file in which clients look for their configuration by default.
const CLIENT_LINK: &str = "client.toml";

/// The socket of a running drill. The gateway connects for each new client and sends that client's
/// port. The drill answers with one byte to get the client's traffic, or closes the connection.
pub(in crate::cli) const DRILL_SOCKET: &str = ".lockd-dev/drill.sock";

/// The description of a background gateway that is ready.
#[derive(Serialize, Deserialize)]
pub(in crate::cli) struct State {
    pub(in crate::cli) pid: i32,
    /// The address that applications use.
    pub(in crate::cli) listen: SocketAddr,
    /// The gateway's own address, to which connections are forwarded.
    pub(in crate::cli) inner: SocketAddr,
    pub(in crate::cli) database_port: u16,
    pub(in crate::cli) server: Server,
    /// The addresses of the database's host. Empty if they are unknown.
    pub(in crate::cli) database_addresses: Vec<IpAddr>,
    /// The configuration of the cell's operator.
    pub(in crate::cli) operator_config: PathBuf,
}

/// The protocol of the database behind a background gateway.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(in crate::cli) enum Server {
    Postgres,
    Mysql,
}

impl State {
    /// Returns the state of the gateway that runs in this directory, if there is one.
    pub(in crate::cli) fn read() -> Option<State> {
        let text = fs::read(STATE).ok().filter(|_| is_in_use())?;
        serde_json::from_slice(&text).ok()
    }

    /// Saves this state, and makes `client_config` the default configuration of clients.
    pub(super) fn publish(&self, client_config: &Path) -> io::Result<()> {
        let text = with_absolute_paths(&files::read(client_config)?, client_config)?;
        fs::write(CLIENT_CONFIG, text)?;
        symlink(CLIENT_CONFIG, CLIENT_LINK)?;
        fs::write(STATE, serde_json::to_vec(self)?)
    }
}

/// Rewrites the `text` of the client configuration `file`, so that a copy works in any directory.
fn with_absolute_paths(text: &str, file: &Path) -> io::Result<String> {
    let mut document: DocumentMut = text.parse().map_err(io::Error::other)?;
    let resolve = |item: Option<&mut Item>| {
        if let Some(item) = item
            && let Some(name) = item.as_str()
        {
            let path = file.with_file_name("").join(name);
            *item = toml_edit::value(path.to_string_lossy().as_ref());
        }
    };
    for key in ["ca", "certificate", "key"] {
        resolve(document.get_mut(key));
    }
    let prefixes = document
        .get_mut("prefix")
        .and_then(Item::as_array_of_tables_mut);
    for table in prefixes.into_iter().flat_map(|tables| tables.iter_mut()) {
        resolve(table.get_mut("client_config"));
    }
    Ok(document.to_string())
}

/// Creates the directory, and returns the log. The gateway counts as running while that is open.
pub(super) fn create() -> io::Result<File> {
    if is_in_use() {
        return Err(io::Error::other(
            "a gateway already runs in this directory; end it with `gateway dev --stop`",
        ));
    }
    remove()?;
    if fs::symlink_metadata(CLIENT_LINK).is_ok() {
        return Err(io::Error::other(
            "this directory already has a client.toml; move it, or use another directory",
        ));
    }
    DirBuilder::new().mode(0o700).create(DIRECTORY)?;
    fs::write(Path::new(DIRECTORY).join(".gitignore"), "*\n")?;
    let log = File::create(LOG)?;
    flock(&log, FlockOperation::LockExclusive)?;
    Ok(log)
}

/// Waits until the gateway has ended, and removes its files.
pub(super) fn remove() -> io::Result<()> {
    if let Ok(log) = File::open(LOG) {
        flock(&log, FlockOperation::LockShared)?;
        fs::remove_dir_all(DIRECTORY)?;
    }
    if fs::read_link(CLIENT_LINK).is_ok_and(|target| target == Path::new(CLIENT_CONFIG)) {
        fs::remove_file(CLIENT_LINK)?;
    }
    Ok(())
}

pub(super) fn is_in_use() -> bool {
    File::open(LOG).is_ok_and(|log| flock(&log, FlockOperation::NonBlockingLockShared).is_err())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copied_configuration_names_the_same_files() {
        let text = "ca = 'ca.pem'\ncertificate = \"/etc/cert.pem\"\nkey = \"keys/own.pem\"\n";
        let copy = with_absolute_paths(text, Path::new("/a \"b\"\u{7f}/client.toml")).unwrap();
        let value = |key| files::value_of(&copy, key).unwrap();
        assert_eq!(value("ca"), "/a \"b\"\u{7f}/ca.pem");
        assert_eq!(value("certificate"), "/etc/cert.pem");
        assert_eq!(value("key"), "/a \"b\"\u{7f}/keys/own.pem");
    }
}
