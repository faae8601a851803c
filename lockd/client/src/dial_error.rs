//! Why a node could not be used, derived from QUIC and TLS errors.

use std::time::Duration;

use lockd_protocol::{CellId, roles};
use lockd_runtime::reach::NO_ANSWER;
use quinn::{ConnectionError, ReadError, TransportErrorCode, WriteError};

use crate::error::ConnectError;
use crate::link::Gone;
use crate::sightings::by_reason;

/// Why one node could not be used.
#[derive(Debug)]
pub(crate) enum DialError {
    /// The node did not answer, or the network reported an error.
    Unreachable(String),
    /// The node is not the leader, and refused the connection under load.
    Busy,
    /// The node refused our certificate.
    CertificateRefused(String),
    /// Our certificate is out of date.
    Expired(String),
    /// We refused the node's certificate.
    NodeNotTrusted(String),
    /// The node belongs to another cell.
    OtherCell(CellId),
    /// The node speaks another version.
    Version(String),
    /// The node rejected the client with this reason.
    Rejected(String),
}

impl DialError {
    pub(crate) fn describe(&self) -> String {
        match self {
            DialError::Unreachable(detail) => detail.clone(),
            DialError::Busy => "busy with other clients".to_owned(),
            DialError::CertificateRefused(detail) => format!("refused our certificate ({detail})"),
            DialError::Expired(_) => "says that our certificate has expired".to_owned(),
            DialError::NodeNotTrusted(_) => "is not trusted".to_owned(),
            DialError::OtherCell(_) => "belongs to another cell".to_owned(),
            DialError::Version(_) => "speaks another version".to_owned(),
            DialError::Rejected(reason) => reason.clone(),
        }
    }

    /// Converts this to the public error type.
    pub(crate) fn at(self, address: &str, ours: CellId, within: Duration) -> ConnectError {
        let address = address.to_owned();
        match self {
            DialError::CertificateRefused(detail) => {
                ConnectError::CertificateRefused { address, detail }
            }
            DialError::Expired(detail) => ConnectError::CertificateExpired { address, detail },
            DialError::NodeNotTrusted(detail) => ConnectError::NodeNotTrusted { address, detail },
            DialError::OtherCell(theirs) => ConnectError::OtherCell {
                address,
                ours,
                theirs,
            },
            DialError::Version(detail) => ConnectError::Version { address, detail },
            DialError::Rejected(reason) => ConnectError::Rejected { address, reason },
            DialError::Unreachable(_) | DialError::Busy => ConnectError::Unreachable {
                within,
                tried: format!("{address}: {}", self.describe()),
            },
        }
    }
}

/// Every address that was tried, with its error.
#[derive(Debug, Default)]
pub(crate) struct DialErrors(pub(crate) Vec<(String, DialError)>);

impl DialErrors {
    /// Summarizes the errors in one human-readable line.
    pub(crate) fn describe(&self) -> String {
        let each = |(address, error): &(String, DialError)| (address.clone(), error.describe());
        let mut all: Vec<(String, String)> = self.0.iter().map(each).collect();
        all.sort();
        by_reason(
            all.iter()
                .map(|(address, what)| (address.as_str(), what.as_str())),
        )
    }

    /// Removes and returns the first error that a retry cannot fix.
    pub(crate) fn lasting(&mut self, ours: CellId) -> Option<ConnectError> {
        let lasting = |(_, error): &(String, DialError)| {
            use DialError::{Busy, Rejected, Unreachable};
            !matches!(error, Unreachable(_) | Busy | Rejected(_))
        };
        let first = self.0.iter().position(lasting);
        let rejected = |(_, error): &(String, DialError)| matches!(error, DialError::Rejected(_));
        let at = first.or_else(|| self.0.iter().position(rejected))?;
        let (address, error) = self.0.swap_remove(at);
        Some(error.at(&address, ours, Duration::ZERO))
    }
}

/// The QUIC error code of the first TLS alert, and the alerts about certificates (RFC 8446, 6.2;
/// RFC 9001, 4.8).
const CRYPTO_ERROR: u64 = 0x100;
const ALERT_CERTIFICATE_REVOKED: u64 = 44;
const ALERT_CERTIFICATE_EXPIRED: u64 = 45;
const ALERTS_ABOUT_CERTIFICATES: std::ops::RangeInclusive<u64> = 42..=49;
const ALERT_CERTIFICATE_REQUIRED: u64 = 116;
const ALERT_NO_APPLICATION_PROTOCOL: u64 = 120;

/// Classifies the error of a failed connection.
pub(crate) fn classify(error: ConnectionError) -> DialError {
    match error {
        ConnectionError::TransportError(ours) => {
            let code = u64::from(ours.code).wrapping_sub(CRYPTO_ERROR);
            match code {
                ALERT_NO_APPLICATION_PROTOCOL => DialError::Version(ours.reason),
                // Retryable: other nodes may have a renewed certificate, and this one will get one.
                ALERT_CERTIFICATE_EXPIRED => {
                    let reason = ours.reason;
                    DialError::Unreachable(format!("the node's certificate is no good: {reason}"))
                }
                0..=255 => DialError::NodeNotTrusted(ours.reason),
                _ => DialError::Unreachable(ours.to_string()),
            }
        }
        ConnectionError::ConnectionClosed(theirs)
            if theirs.error_code == TransportErrorCode::CONNECTION_REFUSED =>
        {
            DialError::Busy
        }
        ConnectionError::ConnectionClosed(theirs) => {
            let code = u64::from(theirs.error_code).wrapping_sub(CRYPTO_ERROR);
            let detail = String::from_utf8_lossy(&theirs.reason).into_owned();
            match code {
                ALERT_NO_APPLICATION_PROTOCOL => DialError::Version(detail),
                ALERT_CERTIFICATE_REQUIRED => DialError::CertificateRefused(detail),
                ALERT_CERTIFICATE_REVOKED => {
                    DialError::CertificateRefused("the certificate has been revoked".to_owned())
                }
                ALERT_CERTIFICATE_EXPIRED => DialError::Expired(detail),
                code if ALERTS_ABOUT_CERTIFICATES.contains(&code) => {
                    DialError::CertificateRefused(detail)
                }
                _ => DialError::Unreachable(theirs.to_string()),
            }
        }
        ConnectionError::ApplicationClosed(theirs) => {
            let detail = String::from_utf8_lossy(&theirs.reason).into_owned();
            match u32::try_from(u64::from(theirs.error_code)) {
                Ok(roles::CLOSE_WRONG_ROLE) => DialError::CertificateRefused(detail),
                Ok(roles::CLOSE_EXPIRED) => DialError::Expired(detail),
                _ => DialError::Rejected(detail),
            }
        }
        ConnectionError::VersionMismatch => DialError::Version("of QUIC".to_owned()),
        ConnectionError::TimedOut => DialError::Unreachable(NO_ANSWER.to_owned()),
        error => DialError::Unreachable(error.to_string()),
    }
}

/// Classifies the end of a stream.
pub(crate) fn classify_gone(gone: Gone) -> DialError {
    match gone {
        Gone::Failed(ReadError::ConnectionLost(error)) => classify(error),
        gone => DialError::Unreachable(gone.to_string()),
    }
}

/// Classifies the error of a failed write.
pub(crate) fn classify_write(error: WriteError) -> DialError {
    match error {
        WriteError::ConnectionLost(error) => classify(error),
        error => DialError::Unreachable(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use quinn::{ApplicationClose, VarInt};

    use super::*;

    #[test]
    fn expired_certificate_is_reported_on_resumption() {
        let closed = ConnectionError::ApplicationClosed(ApplicationClose {
            error_code: VarInt::from_u32(roles::CLOSE_EXPIRED),
            reason: "on a day".into(),
        });
        assert!(matches!(classify(closed), DialError::Expired(detail) if detail == "on a day"));
    }
}
