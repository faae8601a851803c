//! Why a node could not be used, derived from QUIC, TCP and TLS errors.

use std::io;
use std::time::Duration;

use lockd_protocol::client::Dismissal;
use lockd_protocol::{CellId, roles};
use lockd_runtime::dates;
use lockd_runtime::reach::{Failure, NO_ANSWER};
use quinn::{ConnectionError, ReadError, TransportErrorCode, WriteError};
use rustls::CertificateError;

use crate::error::ConnectError;
use crate::link::Gone;

/// The error text for a connection attempt to a closed port.
pub(crate) const REFUSED: &str = "refused: no program listens there";

/// The reason why connecting to one node failed.
#[derive(Debug)]
pub(crate) enum DialError {
    /// The node did not answer, or the network reported an error.
    Unreachable(String),
    /// The node is not the leader, and refused the connection under load.
    Busy,
    /// The TCP connection was closed before the node's Welcome message, by a busy node or by a port
    /// forwarder that reaches no node.
    Closed,
    /// The node refused our certificate.
    CertificateRefused(String),
    /// This client's certificate has expired or is not valid yet.
    Expired(String),
    /// We refused the node's certificate.
    NodeNotTrusted(String),
    /// The node belongs to another cell.
    OtherCell(CellId),
    /// The node speaks another version of the client protocol.
    Version(String),
    /// The node rejected the client with this reason.
    Rejected(String),
    /// The node, or this client's identity, has reached its limit on connections.
    TooMany(String),
}

impl DialError {
    /// Whether this error means that no node answered, so that the other transport (QUIC or TCP)
    /// may still reach one.
    pub(crate) fn is_of_network(&self) -> bool {
        matches!(self, DialError::Unreachable(_) | DialError::Closed)
    }

    pub(crate) fn describe(&self) -> String {
        match self {
            DialError::Unreachable(detail) => detail.clone(),
            DialError::Busy => "busy with other clients".to_owned(),
            DialError::Closed => {
                "closed the TCP connection: the node is busy, or no node is behind that port"
                    .to_owned()
            }
            DialError::CertificateRefused(detail) => format!("refused our certificate ({detail})"),
            DialError::Expired(_) => "says that our certificate has expired".to_owned(),
            DialError::NodeNotTrusted(_) => "is not trusted".to_owned(),
            DialError::OtherCell(_) => "belongs to another cell".to_owned(),
            DialError::Version(_) => "speaks another version of the protocol".to_owned(),
            DialError::Rejected(reason) | DialError::TooMany(reason) => reason.clone(),
        }
    }

    /// Converts the failure to connect to `address` into the public error type.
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
            DialError::Rejected(reason) | DialError::TooMany(reason) => {
                ConnectError::Rejected { address, reason }
            }
            DialError::Unreachable(_) | DialError::Busy | DialError::Closed => {
                ConnectError::Unreachable {
                    within,
                    tried: format!("{address}: {}", self.describe()),
                }
            }
        }
    }
}

impl Failure for DialError {
    fn unreachable(reason: String) -> DialError {
        DialError::Unreachable(reason)
    }

    fn is_refusal(&self) -> bool {
        !self.is_of_network() && !matches!(self, DialError::Busy)
    }

    fn at_remembered(self, note: &str) -> DialError {
        match self {
            DialError::Busy | DialError::Closed => self,
            _ => DialError::Unreachable(format!("{} {note}", self.describe())),
        }
    }
}

/// Collects every node address that the client tried to connect to, with its error.
#[derive(Debug, Default)]
pub(crate) struct DialErrors(pub(crate) Vec<(String, DialError)>);

impl DialErrors {
    /// Summarizes the connection errors of all addresses in one human-readable line.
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
            use DialError::{Busy, Closed, Rejected, TooMany, Unreachable};
            !matches!(
                error,
                Unreachable(_) | Busy | Closed | Rejected(_) | TooMany(_)
            )
        };
        let first = self.0.iter().position(lasting);
        let rejected = |(_, error): &(String, DialError)| {
            matches!(error, DialError::Rejected(_) | DialError::TooMany(_))
        };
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
                ALERT_CERTIFICATE_EXPIRED => node_expired(&ours.reason),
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
            let alert = classify_alert(code, &String::from_utf8_lossy(&theirs.reason));
            alert.unwrap_or_else(|| DialError::Unreachable(theirs.to_string()))
        }
        ConnectionError::ApplicationClosed(theirs) => {
            let detail = String::from_utf8_lossy(&theirs.reason).into_owned();
            match u32::try_from(u64::from(theirs.error_code)) {
                Ok(roles::CLOSE_WRONG_ROLE) => DialError::CertificateRefused(detail),
                Ok(roles::CLOSE_EXPIRED) => DialError::Expired(detail),
                Ok(roles::CLOSE_TOO_MANY) => DialError::TooMany(detail),
                _ => DialError::Rejected(detail),
            }
        }
        ConnectionError::VersionMismatch => DialError::Version("of QUIC".to_owned()),
        ConnectionError::TimedOut => DialError::Unreachable(NO_ANSWER.to_owned()),
        error => DialError::Unreachable(error.to_string()),
    }
}

/// Converts the reason why a node's stream ended into a connection error.
pub(crate) fn classify_gone(gone: Gone) -> DialError {
    match gone {
        Gone::Read(ReadError::ConnectionLost(error))
        | Gone::Write(WriteError::ConnectionLost(error)) => classify(error),
        Gone::Tcp(error) => classify_tcp(error),
        gone => DialError::Unreachable(gone.to_string()),
    }
}

/// Converts a TCP or TLS error into the reason why connecting to a node failed.
pub(crate) fn classify_tcp(error: io::Error) -> DialError {
    use io::ErrorKind::{BrokenPipe, ConnectionRefused, ConnectionReset, UnexpectedEof};
    match error.downcast::<rustls::Error>() {
        Ok(rustls::Error::AlertReceived(alert)) => {
            let detail = format!("TLS alert {alert:?}");
            classify_alert(u8::from(alert).into(), &detail)
                .unwrap_or(DialError::Unreachable(detail))
        }
        Ok(
            error @ rustls::Error::InvalidCertificate(
                CertificateError::Expired
                | CertificateError::ExpiredContext { .. }
                | CertificateError::NotValidYet
                | CertificateError::NotValidYetContext { .. },
            ),
        ) => node_expired(&error.to_string()),
        Ok(error @ rustls::Error::InvalidCertificate(_)) => {
            DialError::NodeNotTrusted(error.to_string())
        }
        // Another program may be listening on the TCP port that has the same number as the node's
        // UDP port.
        Ok(error) => DialError::Unreachable(format!("no node speaks TLS there ({error})")),
        Err(error) => match error.kind() {
            ConnectionRefused => DialError::Unreachable(REFUSED.to_owned()),
            UnexpectedEof | ConnectionReset | BrokenPipe => DialError::Closed,
            _ => DialError::Unreachable(error.to_string()),
        },
    }
}

/// Converts the final frame with which a node rejects this client into a connection error.
pub(crate) fn classify_dismissal(kind: Dismissal, reason: String) -> DialError {
    match kind {
        Dismissal::CERTIFICATE => DialError::CertificateRefused(reason),
        Dismissal::EXPIRED => DialError::Expired(reason),
        Dismissal::VERSION => DialError::Version(reason),
        Dismissal::TOO_MANY => DialError::TooMany(reason),
        _ => DialError::Rejected(reason),
    }
}

/// Classifies a TLS alert from the node, if it is about the certificate or the protocol.
fn classify_alert(alert: u64, detail: &str) -> Option<DialError> {
    let detail = dates::in_tls_error(detail);
    Some(match alert {
        ALERT_NO_APPLICATION_PROTOCOL => DialError::Version(detail),
        ALERT_CERTIFICATE_REQUIRED => DialError::CertificateRefused(detail),
        ALERT_CERTIFICATE_REVOKED => {
            DialError::CertificateRefused("the certificate has been revoked".to_owned())
        }
        ALERT_CERTIFICATE_EXPIRED => DialError::Expired(detail),
        _ if ALERTS_ABOUT_CERTIFICATES.contains(&alert) => DialError::CertificateRefused(detail),
        _ => return None,
    })
}

/// Builds the error for a node whose certificate has expired. It is retryable: other nodes may have
/// a renewed certificate, and this node will get one.
fn node_expired(reason: &str) -> DialError {
    let reason = dates::in_tls_error(reason);
    DialError::Unreachable(format!("the node's certificate is not valid: {reason}"))
}

/// Formats failed addresses, grouped by reason.
pub(crate) fn by_reason<'a>(failed: impl IntoIterator<Item = (&'a str, &'a str)>) -> String {
    let mut reasons: Vec<(&str, Vec<&str>)> = Vec::new();
    for (address, reason) in failed {
        match reasons.iter_mut().find(|(known, _)| *known == reason) {
            Some((_, addresses)) => addresses.push(address),
            None => reasons.push((reason, vec![address])),
        }
    }
    let each = |(reason, addresses): &(&str, Vec<&str>)| {
        let addresses = addresses.join(", ");
        format!("{addresses}: {reason}")
    };
    reasons.iter().map(each).collect::<Vec<_>>().join("; ")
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
