//! Connections to the HTTP server, plain or encrypted. Each carries one request, so the server
//! cannot take trailing bytes for a second one, and no write's outcome becomes unknown because a
//! reused connection was closing.

use std::io;
use std::time::Duration;

use gateway_core::config::UpstreamTls;
use gateway_core::net::stream::Stream;
use gateway_core::net::tls::TlsError;
use gateway_core::net::upstream::{self, DialError};
use gateway_core::net::wire::{self, Location, Wire};

use super::addresses::OwnName;
use crate::config::HttpConfig;

/// The server's address and connection settings.
#[derive(Clone)]
pub(super) struct Target {
    server: upstream::Target,
    host: String,
    port: u16,
    name: OwnName,
    /// How long the kernel may retransmit an admitted write (`TCP_USER_TIMEOUT`).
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
            host: host.clone(),
            port: config.port,
            name: OwnName::new(scheme, config.authority.clone()),
            deliver_within: config.settle.map(|settle| settle / 2),
        })
    }

    pub(super) fn name(&self) -> &OwnName {
        &self.name
    }

    /// Connects for a request that no newer holder would wait for.
    pub(super) async fn dial(&self) -> Result<Stream, DialError> {
        self.open(async {
            wire::connect_tcp(&self.host, self.port)
                .await
                .map(Wire::from)
        })
        .await
    }

    /// Connects for an admitted write, whose bytes must arrive soon or never. The kernel also ends
    /// this connection if the server merely stops reading.
    pub(super) async fn dial_for_write(&self) -> Result<Stream, DialError> {
        self.open(self.connect_with_limits()).await
    }

    async fn connect_with_limits(&self) -> io::Result<Wire> {
        let (wire, _) = self.server.connect().await?;
        if let Some(stream) = wire.tcp() {
            if let Some(time) = self.deliver_within {
                lockd_runtime::os::limit_retransmission(stream, time)?;
            }
            #[cfg(target_os = "linux")]
            socket2::SockRef::from(stream)
                .set_tcp_notsent_lowat(crate::limits::HTTP_UNSENT_BYTES_MAX)?;
        }
        Ok(wire)
    }

    async fn open(
        &self,
        connecting: impl Future<Output = io::Result<Wire>>,
    ) -> Result<Stream, DialError> {
        let opening = Box::pin(async {
            let wire = connecting.await?;
            if let Some(stream) = wire.tcp() {
                // Discard unsent data when a request is abandoned or this process dies.
                stream.set_zero_linger()?;
            }
            self.server.encrypt(wire).await
        });
        let opened = self.server.in_time(opening).await?;
        opened.map_err(|source| self.server.failed(source))
    }
}
