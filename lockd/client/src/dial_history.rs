//! Records why each node could not be used while the cell is unavailable, so that an error can
//! report more than a timeout.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use lockd_runtime::resolver::Resolver;

use crate::dial_error::{DialError, by_reason};
use crate::error::{AcquireError, ConnectError, LostReason, QueryError};
use crate::short_ttl::MissedAnswer;

/// Maximum number of node addresses whose failures are recorded; more than a client ever tries.
const ADDRESSES_MAX: usize = 64;

/// The recent failures at each node, shared by the dialling and the waiting tasks.
#[derive(Clone, Debug, Default)]
pub(crate) struct DialHistory(Arc<Mutex<Seen>>);

#[derive(Debug, Default)]
struct Seen {
    /// The reason why the last connection attempt failed, for each node address.
    failed: BTreeMap<String, Attempt>,
    /// The leader's address, as reported by a follower.
    leader: Option<String>,
    /// Whether the node that spoke last said that it knows no leader.
    is_leaderless: bool,
    /// The last refusal of this client's certificate, unless a node has accepted it since.
    refusal: Option<CertificateRefusal>,
    /// Whether this client's refusal of a node's certificate is recorded in `refusal` too.
    reports_untrusted_nodes: bool,
    /// Whether a connection was given up because a session has missed an answer.
    has_missed_answer: bool,
}

impl Seen {
    fn short_ttl(&self) -> Option<ConnectError> {
        self.failed.iter().find_map(|(address, it)| match it {
            Attempt::TtlTooShort(reason) => Some(ConnectError::TtlTooShort {
                address: address.clone(),
                reason: reason.clone(),
            }),
            _ => None,
        })
    }
}

#[derive(Debug)]
enum Attempt {
    /// No attempt has ended yet. Contains the text for a node that does not answer.
    Pending(String),
    Failed(String),
    /// The node refused the connection at a limit, which the text names.
    TooMany(String),
    /// The round trip to the node is too long for a session's TTL. The text names both.
    TtlTooShort(String),
}

impl Attempt {
    fn reason(&self, address: &str) -> String {
        match self {
            Attempt::Pending(no_answer) => Resolver::system().explain_silence(address, no_answer),
            Attempt::Failed(reason) | Attempt::TooMany(reason) | Attempt::TtlTooShort(reason) => {
                reason.clone()
            }
        }
    }
}

#[derive(Clone, Debug)]
struct CertificateRefusal {
    address: String,
    detail: String,
    kind: RefusalKind,
}

#[derive(Clone, Copy, Debug)]
enum RefusalKind {
    Refused,
    Expired,
    NodeNotTrusted,
}

impl From<CertificateRefusal> for ConnectError {
    fn from(refusal: CertificateRefusal) -> ConnectError {
        let (address, detail) = (refusal.address, refusal.detail);
        match refusal.kind {
            RefusalKind::Expired => ConnectError::CertificateExpired { address, detail },
            RefusalKind::Refused => ConnectError::CertificateRefused { address, detail },
            RefusalKind::NodeNotTrusted => ConnectError::NodeNotTrusted { address, detail },
        }
    }
}

impl DialHistory {
    /// Treats an untrusted node as a refused certificate until the first connection succeeds. If
    /// `connect` does not wait for that connection, a wrong `ca` would otherwise look like an
    /// outage.
    pub(crate) fn report_untrusted_nodes(&self) {
        self.seen().reports_untrusted_nodes = true;
    }

    /// Records a connection attempt to a node's address, which counts as unanswered until more is
    /// known.
    pub(crate) fn trying(&self, address: &str, no_answer: &str) {
        let mut seen = self.seen();
        if seen.failed.len() < ADDRESSES_MAX {
            let failed = seen.failed.entry(address.to_owned());
            failed.or_insert_with(|| Attempt::Pending(no_answer.to_owned()));
        }
    }

    /// Records why a node could not be dialled.
    pub(crate) fn dial_failed(&self, address: &str, error: &DialError) {
        let mut seen = self.seen();
        if let Some(known) = seen.failed.get_mut(address) {
            *known = match error {
                DialError::TooMany(reason) => Attempt::TooMany(reason.clone()),
                error => Attempt::Failed(error.describe()),
            };
        }
        let (kind, detail) = match error {
            DialError::CertificateRefused(detail) => (RefusalKind::Refused, detail),
            DialError::Expired(detail) => (RefusalKind::Expired, detail),
            DialError::NodeNotTrusted(detail) if seen.reports_untrusted_nodes => {
                (RefusalKind::NodeNotTrusted, detail)
            }
            _ => return,
        };
        seen.refusal = Some(CertificateRefusal {
            address: address.to_owned(),
            detail: detail.clone(),
            kind,
        });
    }

    /// Records that the connection to `address` is given up because a session has missed an answer.
    /// Returns an error to report if this is the first evidence that the TTL is too short.
    pub(crate) fn answer_missed(
        &self,
        address: &str,
        round_trip: Duration,
        missed: MissedAnswer,
    ) -> Option<ConnectError> {
        let mut seen = self.seen();
        let is_repeated = std::mem::replace(&mut seen.has_missed_answer, true);
        let is_known = seen.short_ttl().is_some();
        seen.failed
            .retain(|_, it| !matches!(it, Attempt::TtlTooShort(_)));
        let attempt = Attempt::TtlTooShort(missed.explain(round_trip, is_repeated)?);
        seen.failed.insert(address.to_owned(), attempt);
        seen.short_ttl().filter(|_| !is_known)
    }

    /// Turns an acquisition's `Unavailable` or `SessionLost` error into `CertificateRefused`, if
    /// the nodes refuse this client's certificate.
    pub(crate) fn explain_acquire(&self, error: AcquireError) -> AcquireError {
        match error {
            AcquireError::Unavailable { .. } | AcquireError::SessionLost(_) => self
                .refusal()
                .map_or(error, AcquireError::CertificateRefused),
            error => error,
        }
    }

    /// Turns `LeaseRanOut` into `CertificateRefused`, if the nodes refuse this client's
    /// certificate.
    pub(crate) fn explain_loss(&self, reason: LostReason) -> LostReason {
        match reason {
            LostReason::LeaseRanOut => self
                .refusal()
                .map_or(reason, LostReason::CertificateRefused),
            reason => reason,
        }
    }

    /// Returns the error for a query that got no answer within this time.
    pub(crate) fn unanswered(&self, within: Duration) -> QueryError {
        let unavailable = QueryError::Unavailable { within };
        self.refusal()
            .map_or(unavailable, QueryError::CertificateRefused)
    }

    /// Describes the last refusal of this client's certificate, unless a node has accepted the
    /// certificate since.
    pub(crate) fn refusal(&self) -> Option<String> {
        let refusal = self.seen().refusal.clone()?;
        Some(ConnectError::from(refusal).to_string())
    }

    /// Records that the node at an address has accepted this client's connection.
    pub(crate) fn welcomed(&self, address: &str) {
        let mut seen = self.seen();
        // A node that is too far away accepts every connection.
        if !matches!(seen.failed.get(address), Some(Attempt::TtlTooShort(_))) {
            seen.failed.remove(address);
        }
        seen.refusal = None;
        seen.reports_untrusted_nodes = false;
    }

    /// Records the leader's address from a redirect, or that the redirect named none.
    pub(crate) fn redirected(&self, leader: Option<&str>) {
        let mut seen = self.seen();
        seen.leader = leader.map(str::to_owned);
        seen.is_leaderless = leader.is_none();
    }

    /// Forgets the last redirect, because the client now talks to a node that may lead.
    pub(crate) fn not_redirected(&self) {
        let mut seen = self.seen();
        (seen.leader, seen.is_leaderless) = (None, false);
    }

    /// Clears the recorded node failures, because the cell has served this client.
    pub(crate) fn served(&self) {
        let mut seen = self.seen();
        if !seen.failed.is_empty() || seen.leader.is_some() || seen.has_missed_answer {
            *seen = Seen::default();
        }
    }

    /// Lists each node address that failed, with the reason. Returns `None` if none failed.
    pub(crate) fn describe(&self) -> Option<String> {
        let seen = self.seen();
        let failed = seen.failed.iter();
        let failed = Vec::from_iter(failed.map(|(address, it)| (address, it.reason(address))));
        let failed = failed
            .iter()
            .map(|(address, reason)| (address.as_str(), reason.as_str()));
        Some(by_reason(failed)).filter(|text| !text.is_empty())
    }

    /// Builds the error that explains why no leader has served this client in time.
    pub(crate) fn no_leader(&self, within: Duration) -> ConnectError {
        let seen = self.seen();
        if let Some(refusal) = seen.refusal.clone() {
            return refusal.into();
        }
        // Any address can have the leader's refusal, because followers relay connections.
        let mut failed = seen.failed.iter().filter(|_| !seen.is_leaderless);
        if let Some((address, attempt)) = failed.find(|(_, it)| matches!(it, Attempt::TooMany(_))) {
            let (address, reason) = (address.clone(), attempt.reason(address));
            return ConnectError::TooManyConnections { address, reason };
        }
        if let Some(error) = seen.short_ttl().filter(|_| !seen.is_leaderless) {
            return error;
        }
        let leader = seen.leader.as_ref();
        match leader.and_then(|leader| Some((leader, seen.failed.get(leader)?))) {
            Some((leader, attempt)) => ConnectError::LeaderUnreachable {
                within,
                leader: leader.clone(),
                reason: attempt.reason(leader),
            },
            None if seen.is_leaderless => ConnectError::NoLeader { within },
            None => ConnectError::Unanswered { within },
        }
    }

    fn seen(&self) -> MutexGuard<'_, Seen> {
        // Ignore poisoning, because nothing can panic while this mutex is held.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use lockd_runtime::reach::NO_ANSWER;

    use super::*;

    const WITHIN: Duration = Duration::from_secs(5);

    #[test]
    fn failures_are_listed_until_the_cell_serves() {
        let seen = DialHistory::default();
        assert_eq!(seen.describe(), None);
        for address in ["a:1", "b:1", "c:1", "d:1"] {
            seen.trying(address, NO_ANSWER);
        }
        seen.dial_failed("b:1", &DialError::Unreachable("refused".to_owned()));
        seen.welcomed("d:1");
        let text = format!("a:1, c:1: {NO_ANSWER}; b:1: refused");
        assert_eq!(seen.describe(), Some(text));
        seen.served();
        assert_eq!(seen.describe(), None);
    }

    #[tokio::test]
    async fn a_pending_attempt_at_an_unresolved_name_blames_dns() {
        // This host name is too long for a DNS label, so the lookup fails before any query is sent.
        let name = "x".repeat(64);
        Resolver::system().resolve(&name, 1).await.unwrap_err();
        let (seen, address) = (DialHistory::default(), format!("{name}:1"));
        seen.trying(&address, NO_ANSWER);
        seen.redirected(Some(&address));
        for text in [seen.describe().unwrap(), seen.no_leader(WITHIN).to_string()] {
            assert!(text.contains("DNS") && !text.contains(NO_ANSWER), "{text}");
        }
    }

    #[test]
    fn a_refused_certificate_is_not_called_an_outage() {
        let seen = DialHistory::default();
        let acquire = || seen.explain_acquire(AcquireError::Unavailable { within: WITHIN });
        seen.trying("a:1", NO_ANSWER);
        seen.dial_failed("a:1", &DialError::CertificateRefused("revoked".to_owned()));
        assert!(acquire().to_string().contains("revoked"));
        assert!(seen.unanswered(WITHIN).to_string().contains("revoked"));
        assert!(seen.no_leader(WITHIN).to_string().contains("revoked"));
        let loss = |reason| seen.explain_loss(reason);
        assert!(
            loss(LostReason::LeaseRanOut)
                .to_string()
                .contains("revoked")
        );
        assert_eq!(loss(LostReason::Closed), LostReason::Closed);
        seen.welcomed("b:1");
        assert_eq!(loss(LostReason::LeaseRanOut), LostReason::LeaseRanOut);
        assert!(matches!(acquire(), AcquireError::Unavailable { .. }));
    }

    #[test]
    fn an_untrusted_node_is_a_refusal_only_before_a_background_clients_first_connection() {
        let seen = DialHistory::default();
        let refusal = || {
            seen.dial_failed("a:1", &DialError::NodeNotTrusted("unknown".to_owned()));
            seen.refusal()
        };
        assert_eq!(refusal(), None);
        seen.report_untrusted_nodes();
        assert!(refusal().is_some_and(|text| text.contains("check `ca`")));
        seen.welcomed("b:1");
        assert_eq!(refusal(), None);
    }

    #[test]
    fn a_short_ttl_is_reported_once_and_until_the_evidence_is_gone() {
        let seen = DialHistory::default();
        let (ttl, patience) = (Duration::from_secs(1), Duration::from_millis(326));
        let miss = |millis| {
            seen.welcomed("a:1");
            let round_trip = Duration::from_millis(millis);
            seen.answer_missed("a:1", round_trip, MissedAnswer { ttl, patience })
        };
        let is_blamed = || seen.no_leader(WITHIN).to_string().contains("TTL of 1s");
        assert!(miss(1).is_none() && !is_blamed());
        assert!(miss(350).is_some() && miss(350).is_none());
        seen.welcomed("a:1");
        assert!(is_blamed() && seen.describe().is_some_and(|it| it.contains("TTL of 1s")));
        assert!(miss(1).is_none() && !is_blamed());
        assert!(miss(350).is_some());
        seen.dial_failed("a:1", &DialError::Unreachable("refused".to_owned()));
        assert!(!is_blamed());
    }

    #[test]
    fn slow_or_unreachable_leader_differs_from_no_leader() {
        let seen = DialHistory::default();
        seen.redirected(Some("inside:1"));
        assert!(matches!(
            seen.no_leader(WITHIN),
            ConnectError::Unanswered { .. }
        ));
        seen.trying("inside:1", NO_ANSWER);
        let error = seen.no_leader(WITHIN).to_string();
        assert!(
            error.contains("inside:1") && error.contains(NO_ANSWER),
            "{error}"
        );
        seen.redirected(None);
        assert!(matches!(
            seen.no_leader(WITHIN),
            ConnectError::NoLeader { .. }
        ));
        seen.not_redirected();
        let error = seen.no_leader(WITHIN).to_string();
        assert!(
            error.contains("slow") && !error.contains("no leader"),
            "{error}"
        );
    }
}
