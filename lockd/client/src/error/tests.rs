//! Checks each error's kind against the list in the documentation of its method `kind`.

use std::fmt::Debug;
use std::time::Duration;

use lockd_protocol::{CellId, NodeId};

use super::*;

const SOURCES: &str = concat!(
    include_str!("../error.rs"),
    include_str!("connect.rs"),
    include_str!("../begin.rs"),
    include_str!("../login.rs"),
);

/// Returns the kind that the documentation gives a value, by its `Debug` text. A variant that is
/// listed neither under "Retry" nor under "Unknown" is definite.
fn documented_kind(error: &str, value: &str) -> ErrorKind {
    let (_, methods) = SOURCES
        .split_once(&format!("impl {error} {{"))
        .expect(error);
    let (documentation, _) = methods.split_once("pub fn kind").expect(error);
    let names_the_value = |variant: &str| {
        let rest = value.strip_prefix(variant.trim_end_matches([')', '}', '.', ' ']));
        rest.is_some_and(|rest| !rest.starts_with(char::is_alphanumeric))
    };
    let is_listed_under = |label: &str| {
        let mut items = documentation.split("/// - ");
        let item = items.find(|item| item.starts_with(label));
        item.is_some_and(|item| item.split('`').skip(1).step_by(2).any(names_the_value))
    };
    match (is_listed_under("Retry:"), is_listed_under("Unknown:")) {
        (true, _) => ErrorKind::Retry,
        (_, true) => ErrorKind::Unknown,
        _ => ErrorKind::Definite,
    }
}

fn check(error: &str, value: &impl Debug, kind: ErrorKind) {
    let value = format!("{value:?}");
    assert_eq!(documented_kind(error, &value), kind, "{error}::{value}");
}

const WITHIN: Duration = Duration::from_secs(1);

fn name() -> InvalidName {
    LockName::new("").expect_err("it is empty")
}

#[test]
fn documentation_lists_the_kinds_of_connection_errors() {
    let (field, problem) = ("ttl", String::new);
    let address = String::new;
    let (ours, theirs) = (CellId([1; 16]), CellId([2; 16]));
    let io = || std::io::Error::other("x");
    let config = || ConfigError::Field {
        field,
        problem: problem(),
    };
    check("ConfigError", &config(), config().kind());
    let all = [
        ConnectError::Invalid {
            field,
            problem: problem(),
        },
        ConnectError::Config(config()),
        ConnectError::Socket(io()),
        ConnectError::Thread(io()),
        ConnectError::Unreachable {
            within: WITHIN,
            tried: problem(),
        },
        ConnectError::CertificateRefused {
            address: address(),
            detail: problem(),
        },
        ConnectError::NodeNotTrusted {
            address: address(),
            detail: problem(),
        },
        ConnectError::OtherCell {
            address: address(),
            ours,
            theirs,
        },
        ConnectError::Version {
            address: address(),
            detail: problem(),
        },
        ConnectError::Rejected {
            address: address(),
            reason: problem(),
        },
        ConnectError::NoLeader { within: WITHIN },
        ConnectError::Unanswered { within: WITHIN },
        ConnectError::TtlTooShort {
            address: address(),
            reason: problem(),
        },
        ConnectError::LeaderUnreachable {
            within: WITHIN,
            leader: address(),
            reason: problem(),
        },
        ConnectError::CertificateExpired {
            address: address(),
            detail: problem(),
        },
        ConnectError::TooManyConnections {
            address: address(),
            reason: problem(),
        },
        ConnectError::Refused(Refusal::NoSession),
        ConnectError::Refused(Refusal::Busy),
        ConnectError::CannotBlock(CannotBlock::InsideRuntime),
    ];
    all.iter()
        .for_each(|error| check("ConnectError", error, error.kind()));
    let lost = [
        LostReason::LeaseRanOut,
        LostReason::SessionEnded(EndReason::Expired),
        LostReason::Broken {
            reason: String::new(),
        },
        LostReason::Closed,
        LostReason::HeldTooLong,
    ];
    lost.iter()
        .for_each(|error| check("LostReason", error, error.kind()));
    for error in [CannotBlock::InsideRuntime, CannotBlock::WithoutRuntime] {
        check("CannotBlock", &error, error.kind());
    }
}

#[test]
fn documentation_lists_the_kinds_of_fencing_errors() {
    use crate::{BeginError, FenceRefusal, LoginError};
    for error in [
        BeginError::Lost(LostReason::Closed),
        BeginError::NoTicket,
        BeginError::NoGateway,
        BeginError::Refused {
            refusal: FenceRefusal::Stale,
            source: "stale".into(),
        },
        BeginError::Refused {
            refusal: FenceRefusal::Unavailable,
            source: "later".into(),
        },
        BeginError::Database("closed".into()),
    ] {
        check("BeginError", &error, error.kind());
    }
    for error in [
        LoginError::Shared(LockName::new("a").expect("a good name")),
        LoginError::Unreadable,
        LoginError::NoUser,
        LoginError::TooLong,
    ] {
        check("LoginError", &error, error.kind());
    }
}

#[test]
fn documentation_lists_the_kinds_of_lock_errors() {
    let lock = LockName::new("a").expect("a good name");
    let all = [
        AcquireError::Name(name()),
        AcquireError::Invalid {
            field: "owner",
            problem: String::new(),
        },
        AcquireError::NotAvailable { lock, holder: None },
        AcquireError::TimedOut,
        AcquireError::Over,
        AcquireError::SessionLost(LostReason::Closed),
        AcquireError::Deadlock(Vec::new()),
        AcquireError::Refused(Refusal::NoSession),
        AcquireError::Refused(Refusal::Busy),
        AcquireError::Unavailable { within: WITHIN },
        AcquireError::CertificateRefused(String::new()),
        AcquireError::Paused { left: WITHIN },
        AcquireError::Closed,
        AcquireError::CannotBlock(CannotBlock::InsideRuntime),
    ];
    all.iter()
        .for_each(|error| check("AcquireError", error, error.kind()));
    let all = [
        ReleaseError::SessionLost(LostReason::Closed),
        ReleaseError::HeldTooLong,
        ReleaseError::Closed,
        ReleaseError::CannotBlock(CannotBlock::InsideRuntime),
    ];
    all.iter()
        .for_each(|error| check("ReleaseError", error, error.kind()));
    let all = [
        DowngradeProblem::Lost(LostReason::Closed),
        DowngradeProblem::Refused(Refusal::NoSession),
        DowngradeProblem::Refused(Refusal::Busy),
        DowngradeProblem::Closed,
        DowngradeProblem::CannotBlock(CannotBlock::InsideRuntime),
    ];
    all.iter()
        .for_each(|error| check("DowngradeProblem", error, error.kind()));
    let version = EventNumber(1);
    let all = [
        MetadataError::OtherVersion { version },
        MetadataError::Lost(LostReason::Closed),
        MetadataError::Refused(Refusal::NoSession),
        MetadataError::Refused(Refusal::Busy),
        MetadataError::Closed,
    ];
    all.iter()
        .for_each(|error| check("MetadataError", error, error.kind()));
    for error in [WatchError::Refused(Refusal::Busy), WatchError::Closed] {
        check("WatchError", &error, error.kind());
    }
}

#[test]
fn documentation_lists_the_kinds_of_query_and_admin_errors() {
    let all = [
        QueryError::Name(name()),
        QueryError::Refused(Refusal::NoSession),
        QueryError::Refused(Refusal::Busy),
        QueryError::Unavailable { within: WITHIN },
        QueryError::CertificateRefused(String::new()),
        QueryError::Unexpected,
        QueryError::Closed,
        QueryError::CannotBlock(CannotBlock::InsideRuntime),
    ];
    all.iter()
        .for_each(|error| check("QueryError", error, error.kind()));
    let all = [
        BreakError::Name(name()),
        BreakError::NothingToBreak,
        BreakError::Refused(Refusal::NoSession),
        BreakError::Refused(Refusal::Busy),
        BreakError::Unavailable { within: WITHIN },
        BreakError::SessionLost(LostReason::Closed),
        BreakError::Closed,
        BreakError::CannotBlock(CannotBlock::InsideRuntime),
    ];
    all.iter()
        .for_each(|error| check("BreakError", error, error.kind()));
    let all = [
        ReconfigureError::Refused(ReconfigureRefusal::NotOperator),
        ReconfigureError::Refused(ReconfigureRefusal::InProgress),
        ReconfigureError::Refused(ReconfigureRefusal::NotSeen { node: NodeId(4) }),
        ReconfigureError::Refused(ReconfigureRefusal::NotCaughtUp {
            node: NodeId(4),
            durable: 1,
            decided: 2,
        }),
        ReconfigureError::Query(QueryError::Refused(Refusal::NoSession)),
        ReconfigureError::Query(QueryError::Refused(Refusal::Busy)),
        ReconfigureError::Query(QueryError::Unavailable { within: WITHIN }),
        ReconfigureError::Query(QueryError::CertificateRefused(String::new())),
        ReconfigureError::Query(QueryError::Unexpected),
        ReconfigureError::Query(QueryError::Closed),
    ];
    all.iter()
        .for_each(|error| check("ReconfigureError", error, error.kind()));
}

#[test]
fn a_lease_that_runs_out_during_a_wait_points_to_the_cell() {
    let text = |reason| AcquireError::SessionLost(reason).to_string();
    assert!(text(LostReason::LeaseRanOut).contains("majority"));
    assert!(text(LostReason::Closed).ends_with("waiting: the session was closed"));
}
