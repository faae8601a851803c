//! Verifies a client's certificate chain as nodes will.
//!
//! A client's `ca` setting lists the CAs with which the client verifies nodes. Nodes usually verify
//! clients with the same CAs, but may not while the cell migrates to another CA. So only the nodes'
//! `ca.pem` can prove that the nodes will refuse a client's issuer.

use std::path::{Path, PathBuf};

use lockd_client::ClientConfig;
use lockd_runtime::{dates, files};
use lockd_server::node::tls;
use lockd_server::provision::cell_directory::cell_id;
use lockd_server::provision::init::TICKET_KEY_FILE;
use lockd_server::provision::trust::Trust;
use rustls::CertificateError;
use rustls::pki_types::{CertificateDer, UnixTime};

use crate::cli::exit::Failure;

const REMEDY: &str = "it needs an issuer that the nodes trust, and the file must list its \
                      intermediates after it (docs/operate/credentials.md)";

/// Fails if nodes will refuse `chain`, and returns a warning if they probably will.
pub(super) fn check(
    path: &Path,
    config: &ClientConfig,
    chain: &[CertificateDer<'_>],
    nodes_ca: Option<&Path>,
) -> Result<Option<String>, Failure> {
    let subject = format!("{}: `certificate` for cell {}", path.display(), config.cell);
    let of_nodes = match nodes_ca {
        Some(file) => vec![file.to_owned()],
        None => {
            let own = files::certificates(&config.ca).map_err(Failure::usage)?;
            match tls::verify_client(chain, own, UnixTime::now()) {
                Ok(()) => return Ok(None),
                Err(rustls::Error::InvalidCertificate(
                    CertificateError::UnknownIssuer | CertificateError::BadSignature,
                )) => authorities_beside(path, config).unwrap_or_default(),
                Err(error) => {
                    let error = dates::in_tls_error(error);
                    let message =
                        format!("{subject} would be refused by nodes ({error}): {REMEDY}");
                    return Err(Failure::usage(message));
                }
            }
        }
    };
    let Some(first) = of_nodes.first() else {
        return Ok(Some(format!(
            "{subject} was not issued by an authority in `ca`: {REMEDY}. If the nodes have another \
             ca.pem, verify it with --nodes-ca"
        )));
    };
    let mut authorities = Vec::new();
    for file in &of_nodes {
        authorities.extend(tls::certificates(file).map_err(Failure::usage)?);
    }
    tls::verify_client(chain, authorities, UnixTime::now()).map_err(|error| {
        let error = dates::in_tls_error(error);
        Failure::usage(format!(
            "{subject} would be refused by nodes with {} ({error}): {REMEDY}",
            first.display()
        ))
    })?;
    Ok(None)
}

/// Returns the nodes' `ca.pem` files, if the client's directory is still inside the cell's
/// directory.
fn authorities_beside(path: &Path, config: &ClientConfig) -> Option<Vec<PathBuf>> {
    let path = path.canonicalize().ok()?;
    let dir = path.parent()?.parent()?;
    let is_cell_directory = dir.join(TICKET_KEY_FILE).exists() && cell_id(dir).ok()? == config.cell;
    let trust = Trust::load(dir, config.cell).ok();
    Some(trust.filter(|_| is_cell_directory)?.files().to_vec())
}
