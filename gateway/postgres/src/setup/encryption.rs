//! Tries the TLS handshake of a client's session, which differs from the gateway's own: it may go
//! to a pooler, and the client may bind its login to the certificate that it sees.

use gateway_core::config::{TlsFiles, Upstream, UpstreamTls};
use gateway_core::net::tls::credentials;
use gateway_core::net::topology;
use gateway_core::net::upstream::CallError;
use gateway_core::telemetry::findings::Finding;
use tokio::io::AsyncWriteExt as _;

use crate::config::PostgresConfig;
use crate::wire::upstream;

/// Returns a note if clients with TLS see another certificate than the server's. Returns none for
/// an unreachable server, which the check of the fence reports.
pub(crate) async fn channel_binding(postgres: &PostgresConfig, own: &TlsFiles) -> Option<Finding> {
    if postgres.pooler.as_ref().map_or(postgres.tls, |it| it.tls) < UpstreamTls::Require {
        return None;
    }
    let primary = topology::locate(&Upstream::new(postgres.clone()))
        .await
        .ok()?;
    let (own, _) = credentials::identity(own).ok()?;
    let target = upstream::for_clients(primary.get()?).ok()?;
    let mut server = upstream::dial(&target).await.ok()?;
    let differs = server.server_certificate()? != own.cert.first()?.as_ref();
    drop(target.in_time(server.shutdown()).await);
    differs.then(|| {
        Finding::note(
            "clients with TLS see another certificate than the server's, so logins with SCRAM's \
             channel binding fail, which libpq uses by default",
            Some(
                "set channel_binding=disable in the clients (or PGCHANNELBINDING=disable), or put \
                 the server's certificate and key in [tls]"
                    .to_owned(),
            ),
        )
    })
}

/// Fails if the configuration has a pooler with TLS, and no connection to it can be opened.
pub(crate) async fn reach_pooler(postgres: &PostgresConfig) -> Result<(), CallError> {
    if let Some(pooler) = &postgres.pooler
        && pooler.tls >= UpstreamTls::Require
    {
        upstream::dial(&upstream::for_clients(postgres)?).await?;
    }
    Ok(())
}
