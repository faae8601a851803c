//! Dials to a name whose lookups the test answers. No packet is sent.

use std::future::{pending, ready};
use std::sync::mpsc::Sender;

use super::*;
use crate::resolver::LOOKUP_LIFETIME;
use crate::resolver::tests::scripted;

const OLD: &str = "127.0.0.1";
const NEW: &str = "127.0.0.2";
const REFUSAL: &str = "another cell";
const PATIENT: Patience = Patience {
    attempt: Duration::from_secs(60),
    refusal: Duration::from_secs(60),
    no_answer: NO_ANSWER,
};

impl Failure for String {
    fn unreachable(reason: String) -> String {
        reason
    }

    fn is_refusal(&self) -> bool {
        self == REFUSAL
    }

    fn at_remembered(self, note: &str) -> String {
        format!("{self} {note}")
    }
}

/// Builds a resolver that remembers [`OLD`] for `node`.
async fn remembering() -> (Resolver, Sender<&'static str>) {
    let (resolver, answers) = scripted();
    answers.send(OLD).unwrap();
    resolver.resolve("node", 7).await.unwrap();
    sleep(LOOKUP_LIFETIME).await;
    (resolver, answers)
}

fn accept(remote: SocketAddr) -> impl Future<Output = Result<String, String>> {
    ready(Ok(remote.ip().to_string()))
}

#[tokio::test]
async fn lookup_resolves_a_name_or_reports_it() {
    let resolver = Resolver::system();
    let reached = at(&resolver, "localhost:7", PATIENT, accept).await.unwrap();
    assert!(reached.connection.parse::<IpAddr>().unwrap().is_loopback());
    // This host name is too long for a DNS label, so the lookup fails before any query is sent.
    let name = "x".repeat(64);
    let nowhere = at(&resolver, &format!("{name}:7"), PATIENT, accept).await;
    assert!(nowhere.is_err_and(|why| why.contains(&name)));
}

#[tokio::test]
async fn an_ip_address_needs_no_lookup() {
    let reached = at(&scripted().0, "[::1]:7", PATIENT, accept).await.unwrap();
    assert_eq!((&*reached.connection, reached.remembered), ("::1", None));
}

#[tokio::test]
async fn the_remembered_address_is_used_while_dns_is_silent_or_fails() {
    let (resolver, answers) = remembering().await;
    let silent = at(&resolver, "node:7", PATIENT, accept).await.unwrap();
    drop(answers);
    let failing = at(&resolver, "node:7", PATIENT, accept).await.unwrap();
    for reached in [silent, failing] {
        assert_eq!(reached.connection, OLD);
        assert!(reached.remembered.is_some());
    }
}

#[tokio::test]
async fn a_first_lookup_that_outlasts_a_dial_serves_the_next() {
    let (resolver, answers) = scripted();
    let hasty = Patience {
        attempt: Duration::ZERO,
        ..PATIENT
    };
    let error = at(&resolver, "node:7", hasty, accept).await.unwrap_err();
    assert_eq!(error, "no answer from DNS about node");
    answers.send(NEW).unwrap();
    let reached = at(&resolver, "node:7", PATIENT, accept).await.unwrap();
    assert_eq!(reached.connection, NEW);
}

#[tokio::test]
async fn a_late_answer_replaces_the_attempt_at_a_silent_old_address() {
    for late in [&[NEW][..], &["", NEW]] {
        let (resolver, answers) = remembering().await;
        let answers = &answers;
        let attempt = |remote: SocketAddr| async move {
            if remote.ip().to_string() == OLD {
                for answer in late {
                    answers.send(answer).unwrap();
                }
                pending::<()>().await;
            }
            accept(remote).await
        };
        let reached = at(&resolver, "node:7", PATIENT, attempt).await.unwrap();
        assert_eq!((&*reached.connection, reached.remembered), (NEW, None));
    }
}

#[tokio::test]
async fn a_refusal_counts_only_if_dns_confirms_the_address() {
    let doubted = "another cell (at its last known address; no answer from DNS about node)";
    for (late, expected) in [
        (None, Err(doubted)),
        (Some(OLD), Err(REFUSAL)),
        (Some(NEW), Ok(NEW)),
    ] {
        let (resolver, answers) = remembering().await;
        let attempt = |remote: SocketAddr| {
            if let Some(late) = late {
                answers.send(late).unwrap();
            }
            let is_new = remote.ip().to_string() == NEW;
            ready(is_new.then_some(NEW).ok_or_else(|| REFUSAL.to_owned()))
        };
        let refusal = late.map_or(Duration::ZERO, |_| PATIENT.refusal);
        let dialled = at(
            &resolver,
            "node:7",
            Patience { refusal, ..PATIENT },
            attempt,
        )
        .await;
        assert_eq!(
            dialled.map(|it| it.connection),
            expected.map_err(str::to_owned)
        );
    }
}
