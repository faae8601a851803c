//! Dials a peer at all its known addresses, and classifies connection failures.

use std::time::{Duration, UNIX_EPOCH};

use lockd_protocol::roles::{CLOSE_OTHER_CELL, CLOSE_OTHER_DISK, NODE_SERVER_NAME, Role};
use lockd_protocol::{HostPort, NodeId};
use lockd_runtime::reach::{self, Failure, NO_ANSWER, Patience, Reached, STAGGER};
use lockd_runtime::resolver::Resolver;
use quinn::{Connection, ConnectionError, Endpoint};

use super::revoked::REVOKED;
use super::subject::Subject;
use super::transport;
use crate::limits::{FOREIGN_REDIAL, HANDSHAKE_TIMEOUT};

const PATIENCE: Patience = Patience {
    attempt: HANDSHAKE_TIMEOUT,
    refusal: FOREIGN_REDIAL,
    no_answer: NO_ANSWER,
};

#[derive(Clone)]
pub(super) struct Dialler {
    pub(super) endpoint: Endpoint,
    pub(super) config: quinn::ClientConfig,
}

/// Whether a peer and this node cannot work together until an operator intervenes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Refused {
    No,
    OtherCell,
    OtherDisk,
    /// This node has refused the peer, whose release is too old.
    TooOld,
}

/// Why a connection has ended, or could not be made.
#[derive(Debug)]
pub(super) struct Ended {
    pub(super) refused: Refused,
    /// Whether the peer says that this node's certificate has been revoked.
    pub(super) is_revoked: bool,
    pub(super) reason: String,
}

impl Dialler {
    /// Connects to the peer at the first of these addresses where it answers.
    pub(super) async fn dial(
        &self,
        peer: NodeId,
        addresses: Vec<HostPort>,
    ) -> Result<(Reached<Connection>, HostPort), Ended> {
        let attempts = addresses.into_iter().map(|address| {
            let dialler = self.clone();
            async move {
                let connected = dialler.dial_one(peer, &address).await;
                match connected {
                    Ok(connection) => Ok((connection, address)),
                    Err(ended) => Err((address, ended)),
                }
            }
        });
        let reached = reach::first_of(attempts, STAGGER).await;
        reached.map_err(Ended::at_all)
    }

    async fn dial_one(
        &self,
        peer: NodeId,
        address: &HostPort,
    ) -> Result<Reached<Connection>, Ended> {
        let attempt = |remote| async move {
            let config = self.config.clone();
            let connecting = self
                .endpoint
                .connect_with(config, remote, NODE_SERVER_NAME)
                .map_err(|error| Ended::of(error.to_string()))?;
            let connection = connecting.await?;
            let found = Subject::shown_on(&connection).and_then(|subject| subject.role);
            if found == Some(Role::Node(peer)) {
                return Ok(connection);
            }
            let reason = b"another node was expected here";
            connection.close(transport::CLOSE_WRONG_ROLE, reason);
            Err(Ended::of(format!(
                "the certificate at that address is not the expected node's, but {found:?}; check \
                 the addresses in node.toml"
            )))
        };
        reach::at(&Resolver::system(), &address.to_string(), PATIENCE, attempt).await
    }
}

impl Ended {
    /// Builds an `Ended` for a peer connection that failed or closed for a reason other than the
    /// peer refusing this node.
    fn of(reason: String) -> Ended {
        Ended {
            refused: Refused::No,
            is_revoked: false,
            reason,
        }
    }

    /// Combines the failures at all of a peer's addresses. The peer counts as belonging to another
    /// cell only if every address reported that.
    fn at_all(failures: Vec<(HostPort, Ended)>) -> Ended {
        let foreign = |(_, ended): &(_, Ended)| ended.refused == Refused::OtherCell;
        let refused = match !failures.is_empty() && failures.iter().all(foreign) {
            true => Refused::OtherCell,
            false => Refused::No,
        };
        let is_revoked = failures.iter().any(|(_, ended)| ended.is_revoked);
        let mut reasons: Vec<String> = failures
            .into_iter()
            .map(|(address, ended)| format!("{address}: {}", ended.reason))
            .collect();
        reasons.sort();
        let reason = match reasons.is_empty() {
            true => "no address of that node is known".to_owned(),
            false => reasons.join("; "),
        };
        Ended {
            refused,
            is_revoked,
            reason,
        }
    }
}

impl Failure for Ended {
    fn unreachable(reason: String) -> Ended {
        Ended::of(reason)
    }

    fn is_refusal(&self) -> bool {
        self.refused != Refused::No
    }

    fn at_remembered(self, note: &str) -> Ended {
        Ended::of(format!("{} {note}", self.reason))
    }
}

impl From<ConnectionError> for Ended {
    fn from(error: ConnectionError) -> Ended {
        let is_from_peer = matches!(error, ConnectionError::ConnectionClosed(_));
        let is_revoked = is_from_peer && alert(&error) == Some(CERTIFICATE_REVOKED);
        let reason = match &error {
            _ if is_revoked => REVOKED.to_owned(),
            ConnectionError::ApplicationClosed(close) => {
                String::from_utf8_lossy(&close.reason).into_owned()
            }
            ConnectionError::TimedOut => NO_ANSWER.to_owned(),
            error => expired(error).unwrap_or_else(|| error.to_string()),
        };
        Ended {
            refused: classify(&error),
            is_revoked,
            reason,
        }
    }
}

fn classify(error: &ConnectionError) -> Refused {
    match error {
        ConnectionError::ApplicationClosed(close) => match close.error_code.into_inner() {
            code if code == u64::from(CLOSE_OTHER_CELL) => Refused::OtherCell,
            code if code == u64::from(CLOSE_OTHER_DISK) => Refused::OtherDisk,
            _ => Refused::No,
        },
        // This node rejected the peer's certificate as revoked. That is no evidence that this node
        // is configured for the wrong cell.
        ConnectionError::TransportError(_) if alert(error) == Some(CERTIFICATE_REVOKED) => {
            Refused::No
        }
        // A TLS failure suggests a node of another cell, except for an expired certificate, which
        // may still be of this cell.
        error if is_of_tls(error) && expired(error).is_none() => Refused::OtherCell,
        _ => Refused::No,
    }
}

/// Whether one of the two sides refused the certificate of the other.
pub(super) fn is_of_tls(error: &ConnectionError) -> bool {
    alert(error).is_some()
}

/// Describes whose certificate expired and when, if an expiry caused the error.
pub(super) fn expired(error: &ConnectionError) -> Option<String> {
    if alert(error)? != CERTIFICATE_EXPIRED {
        return None;
    }
    let (whose, details) = match error {
        ConnectionError::TransportError(error) => ("the other side's", error.reason.clone()),
        ConnectionError::ConnectionClosed(close) => {
            let details = String::from_utf8_lossy(&close.reason).into_owned();
            ("this node's", details)
        }
        _ => return None,
    };
    let since = expired_at(&details).map_or_else(String::new, |at| format!(" on {at}"));
    Some(format!(
        "{whose} certificate has expired{since}, or is not valid yet"
    ))
}

/// Extracts a certificate's expiry time from the text of a TLS error, which gives it in Unix
/// seconds.
fn expired_at(details: &str) -> Option<String> {
    let (_, rest) = details.split_once("is not valid after ")?;
    let seconds = rest.split(' ').next()?.parse().ok()?;
    let at = UNIX_EPOCH.checked_add(Duration::from_secs(seconds))?;
    let year_9999 = Duration::from_secs(253_402_300_799);
    let readable = at.duration_since(UNIX_EPOCH).ok()? <= year_9999;
    readable.then(|| humantime::format_rfc3339_seconds(at).to_string())
}

/// The numbers of the TLS alerts `certificate_revoked` and `certificate_expired` (RFC 8446, 6).
const CERTIFICATE_REVOKED: u64 = 44;
const CERTIFICATE_EXPIRED: u64 = 45;

/// The TLS alert with which a connection failed.
fn alert(error: &ConnectionError) -> Option<u64> {
    let code: u64 = match error {
        ConnectionError::TransportError(error) => error.code.into(),
        ConnectionError::ConnectionClosed(close) => close.error_code.into(),
        _ => 0,
    };
    // QUIC reports a TLS alert as the error code 0x100 plus the alert's number (RFC 9001, 4.8).
    code.checked_sub(0x100).filter(|alert| *alert < 0x100)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(address: &str, refused: Refused) -> (HostPort, Ended) {
        let reason = format!("{refused:?}");
        (
            address.parse().unwrap(),
            Ended {
                refused,
                ..Ended::of(reason)
            },
        )
    }

    #[test]
    fn expiry_date_is_extracted_from_the_tls_error() {
        let now = "certificate expired: verification time 9 (UNIX), but certificate is not valid \
                   after 86400 (9 seconds ago)";
        assert_eq!(expired_at(now).as_deref(), Some("1970-01-02T00:00:00Z"));
        for other in [
            "",
            "certificate is not valid after",
            "is not valid after 99999999999999999 ",
        ] {
            assert_eq!(expired_at(other), None);
        }
    }

    #[test]
    fn another_cell_at_a_remembered_address_does_not_make_the_peer_foreign() {
        let (address, ended) = at("a:1", Refused::OtherCell);
        assert!(ended.is_refusal());
        let ended = Ended::at_all(vec![(address, ended.at_remembered("(DNS)"))]);
        assert_eq!(ended.refused, Refused::No);
        assert_eq!(ended.reason, "a:1: OtherCell (DNS)");
    }

    #[test]
    fn peer_is_foreign_only_if_every_address_is() {
        let old_address = at("a:1", Refused::OtherCell);
        let both = Ended::at_all(vec![old_address, at("b:1", Refused::No)]);
        assert_eq!(both.refused, Refused::No);
        assert_eq!(both.reason, "a:1: OtherCell; b:1: No");
        let one = Ended::at_all(vec![at("a:1", Refused::OtherCell)]);
        assert_eq!(one.refused, Refused::OtherCell);
        assert_eq!(Ended::at_all(Vec::new()).refused, Refused::No);
    }
}
