//! Finds the files that a `gateway dev` has put beside a client's configuration.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use lockd_runtime::listen::Address;
use lockd_runtime::monitoring::DEV_GATEWAY_SOCKET;
use lockd_server::dev::OPERATOR_LINK;

/// Returns the address of the `gateway dev` that has written this client configuration, if any.
pub(super) fn gateway(client_config: &Path) -> Option<Address> {
    let socket = beside(client_config, DEV_GATEWAY_SOCKET)?;
    // A socket's path has only about 100 bytes, which a project's directory may exceed.
    let here = std::env::current_dir().unwrap_or_default();
    let relative = socket.strip_prefix(here).unwrap_or(&socket);
    Some(Address::Unix(relative.to_owned()))
}

/// Returns the operator's configuration, if a `gateway dev` has written this client configuration.
pub(super) fn operator(client_config: &Path) -> Option<PathBuf> {
    beside(client_config, DEV_GATEWAY_SOCKET)?;
    Some(beside(client_config, OPERATOR_LINK)?.join("client.toml"))
}

/// Returns the path of a file beside a configuration, if both have the same owner. In a shared
/// directory, another user could leave a socket that reports false marks.
fn beside(client_config: &Path, name: &str) -> Option<PathBuf> {
    let config = client_config.canonicalize().ok()?;
    let file = config.with_file_name(name);
    let owner = |path: &Path| path.symlink_metadata().ok().map(|it| it.uid());
    (owner(&file)? == owner(&config)?).then_some(file)
}
