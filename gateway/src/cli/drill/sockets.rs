//! Reads the machine's TCP sockets from the tables that proc_net(5) describes.

use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use lockd_runtime::tcp_table::address;

use crate::cli::dev::directory::State;

pub(super) struct Socket {
    pub(super) local: SocketAddr,
    pub(super) remote: SocketAddr,
    /// The target of the socket's links in `/proc/PID/fd`.
    pub(super) link: PathBuf,
}

impl Socket {
    pub(super) fn all() -> Vec<Socket> {
        let tables = ["/proc/net/tcp", "/proc/net/tcp6"].into_iter();
        let tables: String = tables.flat_map(fs::read_to_string).collect();
        tables.lines().filter_map(Socket::parse).collect()
    }

    /// Whether the peer is the fenced server, rather than another one with the same port number.
    pub(super) fn leads_to_database(&self, gateway: &State, all: &[Socket]) -> bool {
        let (known, port) = (&gateway.database_addresses, gateway.database_port);
        let peer = self.remote.ip();
        // A server on this machine may listen on all its addresses.
        let is_alias = || {
            known.iter().any(IpAddr::is_loopback)
                && (peer.is_loopback() || peer == self.local.ip())
                && (all.iter()).any(|it| it.local.port() == port && it.local.ip().is_unspecified())
        };
        self.remote.port() == port && (known.is_empty() || known.contains(&peer) || is_alias())
    }

    /// Whether this is the gateway's end of a client's connection.
    pub(super) fn is_accepted_by(&self, gateway: &State) -> bool {
        self.local == gateway.listen && self.remote.port() != 0
    }

    fn parse(line: &str) -> Option<Socket> {
        let fields: Vec<&str> = line.split_ascii_whitespace().collect();
        // A closed socket stays in the table for a while, without an inode.
        let inode = fields.get(9).filter(|it| **it != "0")?;
        Some(Socket {
            local: address(fields.get(1)?)?,
            remote: address(fields.get(2)?)?,
            link: PathBuf::from(format!("socket:[{inode}]")),
        })
    }
}
