//! Tests of the client with stopped nodes, wrong certificates and unreachable cells.

use std::time::Duration;

use lockd::dev::DevCell;
use lockd_client::protocol::limits::FRAME_BYTES_MAX;
use lockd_client::{
    AcquireError, BreakError, Client, ClientConfig, ConnectError, ErrorKind, GuardState,
    LostReason, MemberChange, NodeId, ReconfigureError, ReconfigureRefusal, Refusal, Wait,
};
use lockd_testbed::cell::in_process;

use crate::{SHORT_TIMEOUT, in_time, leader, operator, until};

fn config(cell: &DevCell) -> ClientConfig {
    ClientConfig::load(cell.client_config()).expect("the cell's own configuration")
}

async fn connect(cell: &DevCell, ttl: Duration) -> Client {
    let client = Client::builder().config(config(cell)).ttl(ttl);
    client.connect().await.expect("the cell runs")
}

/// Connects with a configuration that must fail, and returns the error.
async fn refusal(config: ClientConfig) -> ConnectError {
    let connected = Client::builder().config(config).connect().await;
    connected.expect_err("the node or the client refuses")
}

#[tokio::test]
async fn grants_waits_and_requests_survive_a_change_of_leader() {
    let mut cell = in_process(None).expect("a cell");
    let ttl = Duration::from_secs(20);
    let (a, b) = (connect(&cell, ttl).await, connect(&cell, ttl).await);
    let guard = a.lock("orders/42").acquire().await.expect("free");
    let (session, token) = (guard.session(), guard.token());
    let waiting = tokio::spawn(async move { b.lock("orders/42").acquire().await });
    until(async || {
        !a.who("orders/42")
            .await
            .expect("answered")
            .expect("held")
            .waiters
            .is_empty()
    })
    .await;

    let old = leader(&a).await;
    cell.stop_node(old);
    let other = a.lock("orders/43").acquire().await.expect("a new leader");
    assert!(other.token() > token);
    assert_eq!(guard.session(), session);
    assert!(!matches!(guard.state(), GuardState::Lost { .. }));

    guard.release().await.expect("held all the time");
    let next = waiting.await.expect("no panic").expect("granted");
    assert!(next.token() > other.token());
}

#[tokio::test]
async fn cancellation_survives_a_change_of_leader() {
    let mut cell = in_process(None).expect("a cell");
    let ttl = Duration::from_secs(20);
    let (a, b) = (connect(&cell, ttl).await, connect(&cell, ttl).await);
    let guard = a.lock("orders/42").acquire().await.expect("free");
    let old = leader(&a).await;
    cell.stop_node(old);
    let wait = tokio::time::timeout(Duration::from_millis(50), b.lock("orders/42").acquire());
    assert!(wait.await.is_err(), "the lock is held");
    guard.release().await.expect("held all the time");
    let again = a.lock("orders/42").wait(Wait::For(Duration::from_secs(10)));
    drop(again.acquire().await.expect("nobody else waits for it"));
}

#[tokio::test]
async fn guard_is_in_jeopardy_then_lost_without_a_cell() {
    let mut cell = in_process(None).expect("a cell");
    let client = connect(&cell, Duration::from_secs(8)).await;
    let guard = client.lock("orders/42").acquire().await.expect("free");
    assert_eq!(guard.state(), GuardState::Held);
    (0..cell.len()).for_each(|node| cell.stop_node(node));

    let mut jeopardy = false;
    let lost = guard.lost();
    let mut lost = std::pin::pin!(lost);
    let reason = in_time(async {
        loop {
            tokio::select! {
                reason = &mut lost => break reason,
                () = tokio::time::sleep(Duration::from_millis(10)) => {
                    jeopardy |= matches!(guard.state(), GuardState::Jeopardy { .. });
                }
            }
        }
    })
    .await;
    assert!(jeopardy, "a loss is announced");
    assert_eq!(reason, LostReason::LeaseRanOut);
    assert!(lockd_client::now() >= guard.deadline());

    for node in 0..cell.len() {
        cell.start_node(node).expect("starts again");
    }
    let wait = Wait::For(Duration::from_secs(10));
    let again = in_time(async {
        loop {
            match client.lock("orders/42").wait(wait).acquire().await {
                Ok(guard) => break guard,
                Err(error) => assert_ne!(error.kind(), ErrorKind::Definite, "{error}"),
            }
        }
    })
    .await;
    assert!(again.token() > guard.token());
    assert_ne!(again.session(), guard.session());
    let reason = LostReason::LeaseRanOut;
    assert_eq!(guard.state(), GuardState::Lost { reason });
}

#[tokio::test]
async fn acquisition_fails_as_unavailable_without_a_cell() {
    let mut cell = in_process(None).expect("a cell");
    let builder = Client::builder()
        .config(config(&cell))
        .request_timeout(Duration::from_millis(300));
    let client = builder.connect().await.expect("the cell runs");
    (0..cell.len()).for_each(|node| cell.stop_node(node));
    let error = client.lock("orders/42").wait(Wait::Try).acquire().await;
    let error = error.unwrap_err();
    assert!(matches!(error, AcquireError::Unavailable { .. }), "{error}");
    assert_eq!(error.kind(), ErrorKind::Retry);
}

#[tokio::test]
async fn a_cell_that_is_not_there_is_unreachable() {
    let cell = in_process(None).expect("a cell");
    let config = config(&cell);
    drop(cell);
    let builder = Client::builder().config(config);
    let connect = builder.connect_timeout(SHORT_TIMEOUT).connect();
    let error = connect.await.unwrap_err();
    assert!(matches!(error, ConnectError::Unreachable { .. }), "{error}");
    assert!(
        error.to_string().contains("no program listens there"),
        "{error}"
    );
    assert_eq!(error.kind(), ErrorKind::Retry);
}

#[tokio::test]
async fn failed_lookup_is_reported() {
    let cell = in_process(None).expect("a cell");
    let mut config = config(&cell);
    // This host name is too long for a DNS label, so the lookup fails before any query is sent.
    let name = "x".repeat(64);
    config.nodes = vec![format!("{name}:7400")];
    let builder = Client::builder().config(config);
    let error = builder
        .connect_timeout(SHORT_TIMEOUT)
        .connect()
        .await
        .unwrap_err();
    assert!(
        error
            .to_string()
            .contains(&format!("cannot look up {name}")),
        "{error}"
    );
}

#[tokio::test]
async fn next_connection_uses_the_reloaded_configuration() {
    let mut cell = in_process(None).expect("a cell");
    let client = Client::builder().config(config(&cell));
    let client = client.without_session().connect().await;
    let client = client.expect("the cell runs");
    // Request the removal of a node that is not a member. Only an operator may ask, and even an
    // operator is refused.
    let ask = async || {
        let epoch = client.status().await.expect("a node answers").epoch;
        let change = MemberChange::Remove { node: NodeId(9) };
        let asked = client.reconfigure(epoch, change, None, false);
        match asked.await {
            Err(ReconfigureError::Refused(refusal)) => refusal,
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(ask().await, ReconfigureRefusal::NotOperator);
    let mut other = config(&cell);
    other.cell.0[0] ^= 1;
    assert!(client.reload(other).is_err(), "of another cell");
    let operator = ClientConfig::load(cell.operator_config()).expect("readable");
    client.reload(operator).expect("of the same cell");
    let old = leader(&client).await;
    cell.stop_node(old);
    // Retry if needed, because a new leader may not be ready for a membership change.
    let mut refusal = ask().await;
    in_time(async {
        while refusal == ReconfigureRefusal::InProgress {
            refusal = ask().await;
        }
    })
    .await;
    assert_eq!(refusal, ReconfigureRefusal::Unknown { node: NodeId(9) });
}

#[tokio::test]
async fn without_a_majority_there_is_no_leader() {
    let mut cell = in_process(None).expect("a cell");
    cell.stop_node(0);
    cell.stop_node(1);
    let builder = Client::builder().config(config(&cell));
    let connect = builder.connect_timeout(SHORT_TIMEOUT).connect();
    let error = connect.await.unwrap_err();
    assert!(matches!(error, ConnectError::NoLeader { .. }), "{error}");
}

#[tokio::test]
async fn a_client_without_a_session_gets_the_status_of_a_node_without_a_leader() {
    let mut cell = in_process(None).expect("a cell");
    cell.stop_node(0);
    cell.stop_node(1);
    let builder = Client::builder().config(config(&cell)).without_session();
    let client = builder.connect().await.unwrap();
    in_time(async { while client.status().await.unwrap().leading {} }).await;
}

#[tokio::test]
async fn a_certificate_of_another_cell_is_refused_on_both_sides() {
    let (ours, theirs) = (
        in_process(None).expect("a cell"),
        in_process(None).expect("another cell"),
    );
    let mut wrong_ca = config(&ours);
    wrong_ca.ca = config(&theirs).ca;
    let error = refusal(wrong_ca).await;
    assert!(
        matches!(error, ConnectError::NodeNotTrusted { .. }),
        "{error}"
    );

    let mut wrong_identity = config(&ours);
    wrong_identity.certificate = config(&theirs).certificate;
    wrong_identity.key = config(&theirs).key;
    let error = refusal(wrong_identity).await;
    assert!(
        matches!(error, ConnectError::CertificateRefused { .. }),
        "{error}"
    );
    assert_eq!(error.kind(), ErrorKind::Definite);
}

#[tokio::test]
async fn a_nodes_certificate_is_refused_as_a_clients() {
    let dir = tempfile::tempdir().expect("a directory");
    let cell = in_process(Some(dir.path().to_owned())).expect("a cell");
    let node = dir.path().join("node-1");
    let mut config = config(&cell);
    config.certificate = std::fs::read(node.join("cert.pem")).expect("the node's certificate");
    config.key = std::fs::read(node.join("key.pem")).expect("the node's key");
    let error = refusal(config).await;
    assert!(
        matches!(error, ConnectError::CertificateRefused { .. }),
        "{error}"
    );
}

#[tokio::test]
async fn wrong_cell_id_is_reported() {
    let cell = in_process(None).expect("a cell");
    let mut config = config(&cell);
    config.cell.0[0] ^= 1;
    let error = refusal(config).await;
    let text = error.to_string();
    assert!(text.contains("belongs to cell"), "{text}");
    assert_eq!(error.kind(), ErrorKind::Definite);
}

#[tokio::test]
async fn invalid_settings_are_refused_locally() {
    let cell = in_process(None).expect("a cell");
    let short = Client::builder()
        .config(config(&cell))
        .ttl(Duration::from_millis(1));
    let error = short.connect().await.unwrap_err();
    assert!(
        matches!(error, ConnectError::Invalid { field: "ttl", .. }),
        "{error}"
    );
    let none = Client::builder().connect().await.unwrap_err();
    assert!(matches!(
        none,
        ConnectError::Invalid {
            field: "config",
            ..
        }
    ));
    let client = connect(&cell, Duration::from_secs(10)).await;
    let name = client.lock("bad\nname").acquire().await.unwrap_err();
    assert!(matches!(name, AcquireError::Name(_)));
}

#[tokio::test]
async fn oversized_break_reason_is_refused() {
    let cell = in_process(None).expect("a cell");
    let client = operator(&cell).await;
    for reason in ["x".repeat(FRAME_BYTES_MAX), "\n".to_owned()] {
        let refused = client.break_lock("orders/42", &reason, false).await;
        assert!(
            matches!(refused, Err(BreakError::Refused(Refusal::BadText { .. }))),
            "{refused:?}"
        );
    }
}
