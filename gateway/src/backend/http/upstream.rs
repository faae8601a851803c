//! Connections to the HTTP server, plain or encrypted. Each carries one request, so the server
//! cannot take trailing bytes for a second one, and no write's outcome becomes unknown because a
//! reused connection was closing.

use std::io;
use std::time::Duration;

use super::addresses::OwnName;
use crate::config::{HttpConfig, UpstreamTls};
use crate::net::stream::Stream;
use crate::net::tls::TlsError;
use crate::net::upstream::{self, DialError};
use crate::net::wire::Location;

/// The server's address and connection settings.
#[derive(Clone)]
pub(super) struct Target {
    server: upstream::Target,
    name: OwnName,
    /// How long the kernel may retransmit sent data (`TCP_USER_TIMEOUT`).
    deliver_within: Option<Duration>,
}

impl Target {
    pub(super) fn new(config: &HttpConfig) -> Result<Target, TlsError> {
        let scheme = match config.tls {
            UpstreamTls::Disable => "http",
            _ => "https",
        };
        let (host, ca) = (&config.host, config.ca.as_deref());
        let place = Location::Tcp(host.clone(), config.port);
        Ok(Target {
            server: upstream::Target::new("HTTP", place, host, config.tls, ca)?,
            name: OwnName::new(scheme, config.authority.clone()),
            deliver_within: config.settle.map(|settle| settle / 2),
        })
    }

    pub(super) fn name(&self) -> &OwnName {
        &self.name
    }

    pub(super) async fn dial(&self) -> Result<Stream, DialError> {
        let connected = self.server.in_time(self.connect()).await?;
        connected.map_err(|source| self.server.failed(source))
    }

    async fn connect(&self) -> io::Result<Stream> {
        let (wire, _) = self.server.connect().await?;
        if let Some(stream) = wire.tcp() {
            // Discard unsent data when a write is abandoned or this process dies.
            stream.set_zero_linger()?;
            if let Some(time) = self.deliver_within {
                lockd_runtime::os::limit_retransmission(stream, time)?;
            }
        }
        self.server.encrypt(wire).await
    }
}
