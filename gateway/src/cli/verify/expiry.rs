//! Warns of the certificates that the job presents or verifies. `gateway check` covers those that
//! only the gateway uses.

use std::path::Path;

use gateway_core::config::Endpoint;
use gateway_core::net::tls::chain::{self, Certificate};
use lockd_client::ClientConfig;
use lockd_protocol::NodeId;
use lockd_runtime::files;
use rustls::pki_types::CertificateDer;
use webpki::KeyUsage;

pub(super) fn of_identity(config: &ClientConfig) -> Vec<String> {
    let own = files::certificates(&config.certificate).unwrap_or_default();
    let chain = chain::in_use(&own, &config.ca, KeyUsage::client_auth());
    in_cell(&chain, "the job's identity")
}

pub(super) fn of_node(id: NodeId, certificate: &[u8], config: &ClientConfig) -> Vec<String> {
    let chain = chain::in_use(&[certificate.into()], &config.ca, KeyUsage::server_auth());
    in_cell(&chain, &format!("node {id}"))
}

/// Returns the warnings on a gateway that the job's URL verifies against the file `ca`.
pub(super) fn of_gateway(
    at: &Endpoint,
    presented: &[CertificateDer<'_>],
    ca: &Path,
) -> Vec<String> {
    // The handshake has just read this file.
    let authorities = files::read_bytes(ca).unwrap_or_default();
    let chain = chain::in_use(presented, &authorities, KeyUsage::server_auth());
    let owner = format!("the gateway at {at}");
    let warnings = chain.iter().filter_map(|it| it.warning(&owner));
    let remedy = format!(
        "Renew the chain in its [tls], and add any new authority to {}",
        ca.display()
    );
    warnings.map(|it| format!("{it}. {remedy}")).collect()
}

fn in_cell(chain: &[Certificate], owner: &str) -> Vec<String> {
    let warning = |certificate: &Certificate| {
        let remedy = match certificate.depth {
            0 => "Renew it with `lockd cert renew`, or at your own authority",
            _ => "See docs/operate/credentials.md",
        };
        Some(format!("{}. {remedy}", certificate.warning(owner)?))
    };
    chain.iter().filter_map(warning).collect()
}
