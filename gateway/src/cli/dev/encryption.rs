//! Applies the configuration's rules on encryption to `gateway dev`, which has no file to edit and
//! no certificate.

use std::net::SocketAddr;

use gateway_core::config::{Config, Upstream, UpstreamTls};
use gateway_core::process::ServeError;
use gateway_core::process::server_certificates::require_verified;
use gateway_postgres::wire::upstream;

use crate::cli::{CONFIG, Failure, UNREACHABLE, runtime};
use crate::kinds::AnySection;

/// Fails if a remote server cannot be verified, and its URL does not ask for less.
pub(super) fn require_verified_server(config: &Config) -> Result<(), Failure> {
    match runtime()?.block_on(require_verified(config)) {
        Err(ServeError::Unverified(error)) => Err(Failure {
            code: UNREACHABLE,
            message: format!(
                "{}\nName the server's authorities or its own certificate in SSL_CERT_FILE. Or ask \
                 for less in the URL: ?verify_identity=false verifies the certificate without its \
                 name, ?verify_ca=false encrypts without verifying the server, and \
                 ?require_ssl=false does neither",
                error.reason
            ),
        }),
        verified => Ok(verified?),
    }
}

/// Fails if other machines could reach an encrypted server without encryption.
pub(super) fn require_local_clients(server: &Upstream, listen: SocketAddr) -> Result<(), Failure> {
    if listen.ip().is_loopback() || !is_encrypted(server)? {
        return Ok(());
    }
    let plain = match AnySection::of(server) {
        AnySection::Postgres(_) => "?sslmode=disable",
        AnySection::Mysql(_) => "?require_ssl=false",
        _ => "http://",
    };
    Err(Failure {
        code: CONFIG,
        message: format!(
            "--listen: other machines could reach {listen} without TLS, while the server sees an \
             encrypted connection. Listen on 127.0.0.1, or write {plain} in the server's URL. For \
             TLS on both sides, use `gateway serve` with [tls] in its gateway.toml"
        ),
    })
}

fn is_encrypted(server: &Upstream) -> Result<bool, Failure> {
    match (AnySection::of(server), server.tls_mode()) {
        // This is the default mode, and many servers for development have no TLS.
        (AnySection::Postgres(server), UpstreamTls::Prefer) => {
            let target = upstream::for_clients(server).map_err(ServeError::Tls)?;
            let dialled = runtime()?.block_on(async {
                let stream = upstream::dial(&target).await;
                stream.map(|it| upstream::is_encrypted(&it))
            });
            dialled.map_err(super::failed)
        }
        (_, mode) => Ok(mode != UpstreamTls::Disable),
    }
}
