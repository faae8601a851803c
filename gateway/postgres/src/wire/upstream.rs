//! Connections to the PostgreSQL server or a pooler, which have to be asked for TLS.

use std::io;
use std::path::Path;
use std::pin::pin;

use gateway_core::admission::lingering::{self, ServerTurn};
use gateway_core::config::UpstreamTls;
use gateway_core::limits::UPSTREAM_CONNECT_TIMEOUT;
use gateway_core::net::stream::Stream;
use gateway_core::net::tls::{TlsError, server_name};
use gateway_core::net::upstream::{DialError, Target};
use gateway_core::net::wire::Location;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::config::PostgresConfig;

/// The application protocol of PostgreSQL, for clients that begin with TLS at once.
pub const ALPN: &[u8] = b"postgresql";

/// The end of [`DialError::NoTls`], which suits only a configuration that the operator has written.
pub const NO_TLS_ADVICE: &str = "; set postgres.tls = \"disable\"";

/// The code of an SSLRequest.
pub(crate) const SSL_REQUEST: u32 = 80_877_103;

/// Returns the address and TLS settings for the gateway's own connections.
pub(crate) fn server(config: &PostgresConfig) -> Result<Target, TlsError> {
    anonymous(config)?.with_identity(config.identity.as_ref())
}

fn anonymous(config: &PostgresConfig) -> Result<Target, TlsError> {
    let (host, ca) = (&config.host, config.ca.as_deref());
    let target = target(host, config.port, config.tls, ca)?.at(config.address);
    target.with_alpn(config.direct_tls.then_some(ALPN))
}

/// Returns the address and TLS settings for client sessions: the pooler's if there is one, or else
/// the server's.
pub fn for_clients(config: &PostgresConfig) -> Result<Target, TlsError> {
    let Some(pooler) = &config.pooler else {
        return anonymous(config);
    };
    let (host, ca) = (&pooler.host, pooler.ca.as_deref());
    target(host, pooler.port, pooler.tls, ca)
}

pub fn target(
    host: &str,
    port: u16,
    tls: UpstreamTls,
    ca: Option<&Path>,
) -> Result<Target, TlsError> {
    // As in libpq, the TLS mode does not apply to a Unix socket.
    let is_plain = host.starts_with('/') || (is_optional(tls) && server_name(host).is_err());
    let tls = if is_plain { UpstreamTls::Disable } else { tls };
    Target::new("PostgreSQL", place(host, port), host, tls, ca)
}

fn is_optional(tls: UpstreamTls) -> bool {
    matches!(tls, UpstreamTls::Allow | UpstreamTls::Prefer)
}

/// Connects in the way that the TLS mode tries first.
pub async fn dial(target: &Target) -> Result<Stream, DialError> {
    dial_with(target, |asks_for_tls| connect(target, asks_for_tls)).await
}

/// Like [`dial`], but waits without limit for a server that has accepted the connection.
pub(crate) async fn dial_patiently(target: &Target) -> Result<Stream, DialError> {
    dial_with(target, |asks_for_tls| negotiate(target, asks_for_tls)).await
}

async fn dial_with<F>(target: &Target, connect: impl Fn(bool) -> F) -> Result<Stream, DialError>
where
    F: Future<Output = Result<Stream, DialError>>,
{
    let mode = target.tls_mode();
    match connect(mode >= UpstreamTls::Prefer).await {
        Err(DialError::Connect { .. } | DialError::NoTls { .. }) if mode == UpstreamTls::Prefer => {
            connect(false).await
        }
        dialled => dialled,
    }
}

/// Connects for a client's session. Avoids optional TLS if the client is encrypted, because the
/// client would bind its login to the gateway's certificate, and the server would refuse that.
pub(crate) fn dial_for<'a>(
    target: &'a Target,
    client: &Stream,
) -> impl Future<Output = Result<Stream, DialError>> + use<'a> {
    let avoids_tls = matches!(client, Stream::Client(_)) && is_optional(target.tls_mode());
    async move {
        match avoids_tls {
            true => connect(target, false).await,
            false => dial(target).await,
        }
    }
}

/// Connects again after a refused login, with TLS if that login had none and the other way round.
/// Returns `None` if the TLS mode or the server leaves no such choice.
pub(crate) async fn redial(target: &Target, was_encrypted: bool) -> Option<Stream> {
    if !is_optional(target.tls_mode()) {
        return None;
    }
    let stream = connect(target, !was_encrypted).await.ok()?;
    (is_encrypted(&stream) != was_encrypted).then_some(stream)
}

pub fn is_encrypted(server: &Stream) -> bool {
    matches!(server, Stream::Server(_))
}

/// Sends a client's start-up packet, and returns the bytes that were read of the answer. Replaces
/// the connection by [`redial`] if the server refuses it at once, as `pg_hba.conf` may.
pub(crate) async fn start_authentication(
    target: &Target,
    server: &mut Stream,
    packet: &[u8],
) -> io::Result<Vec<u8>> {
    let _turn = ServerTurn::begin();
    server.write_all(packet).await?;
    server.flush().await?;
    if !is_optional(target.tls_mode()) {
        return Ok(Vec::new());
    }
    let kind = server.read_u8().await?;
    if kind == b'E'
        && let Some(other) = redial(target, is_encrypted(server)).await
    {
        *server = other;
        server.write_all(packet).await?;
        return server.flush().await.map(|()| Vec::new());
    }
    Ok(vec![kind])
}

async fn connect(target: &Target, asks_for_tls: bool) -> Result<Stream, DialError> {
    let dialling = pin!(negotiate(target, asks_for_tls));
    let dialled = lingering::timeout(UPSTREAM_CONNECT_TIMEOUT, dialling).await;
    dialled.map_err(|_| target.timed_out())?
}

async fn negotiate(target: &Target, asks_for_tls: bool) -> Result<Stream, DialError> {
    let failed = |source| target.failed(source);
    let (mut stream, _) = target.in_time(target.connect()).await?.map_err(failed)?;
    let _turn = ServerTurn::begin();
    if !asks_for_tls {
        return Ok(Stream::Plain(stream));
    }
    // In direct TLS, the protocol's name in the handshake replaces the SSLRequest.
    if target.has_alpn() {
        return target.encrypt(stream).await.map_err(failed);
    }
    let mut request = [0, 0, 0, 8, 0, 0, 0, 0];
    request[4..].copy_from_slice(&SSL_REQUEST.to_be_bytes());
    stream.write_all(&request).await.map_err(failed)?;
    // Read exactly one byte: plaintext after it must not be treated as TLS data.
    match stream.read_u8().await.map_err(failed)? {
        b'S' => target.encrypt(stream).await.map_err(failed),
        b'N' if is_optional(target.tls_mode()) => Ok(Stream::Plain(stream)),
        // A server that cannot start another process sends an error before any handshake.
        b'E' => Err(failed(io::Error::other(
            "it takes no connection now; see its log",
        ))),
        _ => Err(DialError::NoTls {
            server: "PostgreSQL",
            address: target.address(),
            advice: NO_TLS_ADVICE,
        }),
    }
}

/// A host that begins with `/` is the directory of the server's socket, as everywhere with
/// PostgreSQL.
fn place(host: &str, port: u16) -> Location {
    Location::new(host, port, |dir: &Path, port| {
        dir.join(format!(".s.PGSQL.{port}"))
    })
}
