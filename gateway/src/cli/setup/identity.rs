//! Tries the gateway's identity at the cell. A running gateway's open connection does not show
//! whether the cell would accept the files that its next connection uses.

use std::path::Path;

use lockd_client::{Cells, Client, ErrorKind, QueryError};

use super::unusable;
use crate::cli::{Failure, report, runtime};
use crate::config::LockService;
use crate::telemetry::readiness::PROBED_LOCK;

/// The outcome of an attempt that the cell has not refused.
pub(super) enum Identity {
    Accepted,
    /// The cell could not be asked, for this reason. Its other machines may not be set up yet.
    Untested(String),
}

pub(super) fn test(service: &LockService) -> Result<Identity, Failure> {
    match service {
        LockService::Lockd(file) => runtime()?.block_on(Box::pin(ask(file))),
        _ => Ok(Identity::Untested(
            "the locks are in another service".into(),
        )),
    }
}

async fn ask(file: &Path) -> Result<Identity, Failure> {
    let builder = Client::builder().cells(Cells::load(file).map_err(unusable)?);
    let (kind, reason) = match builder.without_session().connect().await {
        Err(error) => (error.kind(), error.to_string()),
        Ok(client) => match client.who(PROBED_LOCK).await {
            Ok(_) => return Ok(Identity::Accepted),
            Err(QueryError::CertificateRefused(reason)) => (ErrorKind::Definite, reason),
            Err(error) => (error.kind(), error.to_string()),
        },
    };
    match kind {
        ErrorKind::Definite => Err(report::unreachable(format!(
            "the cell does not accept the gateway's identity {}: {reason}. Nothing was changed.\n\
             Put a valid gateway identity of this cell into that directory, for the account lockd",
            file.display()
        ))),
        _ => Ok(Identity::Untested(reason)),
    }
}
