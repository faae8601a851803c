//! Connections to the PostgreSQL server or a pooler, which have to be asked for TLS.

use std::path::Path;

use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::config::PostgresConfig;
use crate::net::stream::Stream;
use crate::net::tls::TlsError;
use crate::net::upstream::{DialError, Target};
use crate::net::wire::Location;

/// The code of an SSLRequest.
pub(crate) const SSL_REQUEST: u32 = 80_877_103;

/// Returns the address and TLS settings for the gateway's own connections.
pub(crate) fn server(config: &PostgresConfig) -> Result<Target, TlsError> {
    anonymous(config)?.with_identity(config.identity.as_ref())
}

fn anonymous(config: &PostgresConfig) -> Result<Target, TlsError> {
    let (host, ca) = (&config.host, config.ca.as_deref());
    let target = Target::new("PostgreSQL", place(host, config.port), host, config.tls, ca)?;
    Ok(target.at(config.address))
}

/// Returns the address and TLS settings for client sessions: the pooler's if there is one, or else
/// the server's.
pub(crate) fn for_clients(config: &PostgresConfig) -> Result<Target, TlsError> {
    let Some(pooler) = &config.pooler else {
        return anonymous(config);
    };
    let (host, ca) = (&pooler.host, pooler.ca.as_deref());
    Target::new("PostgreSQL", place(host, pooler.port), host, pooler.tls, ca)
}

/// Connects, and negotiates TLS if it is configured.
pub(crate) async fn dial(target: &Target) -> Result<Stream, DialError> {
    let failed = |source| target.failed(source);
    let dialling = async {
        let (mut stream, _) = target.connect().await.map_err(failed)?;
        if target.wants_tls() {
            let mut request = [0, 0, 0, 8, 0, 0, 0, 0];
            request[4..].copy_from_slice(&SSL_REQUEST.to_be_bytes());
            stream.write_all(&request).await.map_err(failed)?;
            // Read exactly one byte: plaintext after it must not be treated as TLS data.
            if stream.read_u8().await.map_err(failed)? != b'S' {
                return Err(DialError::NoTls(target.address()));
            }
        }
        target.encrypt(stream).await.map_err(failed)
    };
    target.in_time(dialling).await?
}

/// A host that begins with `/` is the directory of the server's socket, as everywhere with
/// PostgreSQL.
fn place(host: &str, port: u16) -> Location {
    Location::new(host, port, |dir: &Path, port| {
        dir.join(format!(".s.PGSQL.{port}"))
    })
}
