//! Tries the gateway's identity at the cell. A running gateway's open connection does not show
//! whether the cell would accept the files that its next connection uses.

use std::path::Path;

use gateway_core::config::LockService;
use gateway_core::telemetry::readiness::PROBED_LOCK;
use lockd_client::{Cells, Client, ErrorKind, QueryError};

use super::unusable;
use crate::cli::{Failure, report, rights, runtime};

/// The outcome of an attempt that the cell has not refused.
pub(super) enum Identity {
    /// The cell has accepted the identity, whose limits deserve these warnings.
    Accepted(Vec<String>),
    /// The cell could not be asked, for this reason. Its other machines may not be set up yet.
    Untested(String),
}

impl Identity {
    pub(super) fn warnings(&self) -> Vec<String> {
        match self {
            Identity::Accepted(limits) => limits.clone(),
            Identity::Untested(reason) => vec![format!(
                "cannot test the gateway's identity at the cell: {reason}. Jobs need the cell, so \
                 repeat this command once it has a leader"
            )],
        }
    }
}

pub(super) fn test(service: &LockService) -> Result<Identity, Failure> {
    match service {
        LockService::Lockd(file) => runtime()?.block_on(ask(file)),
        _ => Ok(Identity::Untested(
            "the locks are in another service".into(),
        )),
    }
}

async fn ask(file: &Path) -> Result<Identity, Failure> {
    let cells = Cells::load(file).map_err(unusable)?;
    let limits = rights::of_gateway(&cells);
    let builder = Client::builder().cells(cells);
    let (kind, reason) = match builder.without_session().connect().await {
        Err(error) => (error.kind(), error.to_string()),
        Ok(client) => match client.who(PROBED_LOCK).await {
            Ok(_) => return Ok(Identity::Accepted(limits)),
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
