//! The files through which `lockd console` finds a development gateway and its cell's operator.

use std::io;
use std::os::unix::fs::symlink;
use std::os::unix::net::SocketAddr;
use std::path::{Path, absolute};

use lockd_runtime::listen::Address;
use lockd_runtime::monitoring::DEV_GATEWAY_SOCKET;
use lockd_server::dev::{DevCell, OPERATOR_LINK};

use crate::cli::output;

/// Returns the socket at which the console looks for this gateway, unless its path is too long.
/// Also adds links, so that the console has both the socket and the operator's identity, whether it
/// starts with the client's configuration or with the operator's.
pub(super) fn prepare(client_config: &Path, cell: &DevCell) -> Option<Address> {
    let socket = client_config.with_file_name(DEV_GATEWAY_SOCKET);
    let operator = cell.operator_config().with_file_name("");
    let linked = link(&operator, &client_config.with_file_name(OPERATOR_LINK))
        .and_then(|()| link(&socket, &operator.join(DEV_GATEWAY_SOCKET)));
    if let Err(error) = linked {
        output::warn(format_args!(
            "note: `lockd console` cannot both show the fence and break locks, because a link \
             between {} and {} cannot be made: {error}",
            client_config.with_file_name("").display(),
            operator.display()
        ));
    }
    if SocketAddr::from_pathname(&socket).is_err() {
        output::warn(format_args!(
            "note: `lockd console` cannot show the fence, because {} is too long for a socket; \
             give --data a shorter path",
            socket.display()
        ));
        return None;
    }
    Some(Address::Unix(socket))
}

/// Creates a symbolic link, in place of one that an earlier gateway has left in `--data`.
fn link(target: &Path, link: &Path) -> io::Result<()> {
    if link.is_symlink() {
        std::fs::remove_file(link)?;
    }
    symlink(absolute(target)?, link)
}
