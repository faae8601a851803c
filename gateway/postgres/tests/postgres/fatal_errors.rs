//! A session ends with one fatal error, as it does without a gateway. libpq returns a result for
//! each error, and psycopg reports neither SQLSTATE if a `COMMIT` or `ROLLBACK` has two results.

use gateway_fixtures::raw::{Raw, msg};
use gateway_fixtures::tamper::{Tamper, once};
use gateway_fixtures::{Bed, Running, ticket, until};
use gateway_postgres::config::FenceMode;

use crate::postgres::schema::run;

#[tokio::test]
async fn a_backend_terminated_during_a_query_of_the_gateway_gives_one_error() {
    let bed = Bed::new().await;
    let gateway = bed.gateway().await;
    let blocker = bed.admin().await;
    let mut old = in_transaction(&bed, &gateway).await;

    // After `LOCK TABLE`, the gateway pins the tickets of an idle session by a query of its
    // own. Lock the catalog of functions, so that this query is still in flight when the backend
    // is terminated.
    run(&blocker, "begin; lock pg_catalog.pg_proc").await;
    assert_eq!(old.ask("lock orders").await.last().unwrap(), "ready T");
    let terminate = format!(
        "select pg_terminate_backend(pid) from pg_locks where pid = {} and not granted",
        old.pid
    );
    until(async || !blocker.query(&terminate, &[]).await.unwrap().is_empty()).await;

    let reason = "error 57P01 terminating connection due to administrator command";
    assert_eq!(old.until(1).await, [reason, "closed"]);
}

#[tokio::test]
async fn the_gateway_adds_no_error_for_a_session_that_the_server_is_ending() {
    let bed = Bed::new().await;
    // The proxy keeps the connection open after the fatal error, like a backend that has not
    // exited yet.
    let answer = [
        msg(b'E', b"SERROR\0C22012\0Mfailed\0\0"),
        msg(b'Z', b"E"),
        msg(b'E', b"SFATAL\0C57P01\0Mterminated\0\0"),
    ];
    let server = ([127, 0, 0, 1], bed.server.port()).into();
    let tamper = Tamper::start(server, "tampered", once(answer.concat())).await;
    let port = tamper.address.port();
    let gateway = bed.gateway_where(|it| (it.mode, it.port) = (FenceMode::Transaction, port));
    let gateway = gateway.await;
    let mut old = bed.raw(gateway.address).await;
    let said = old.ask("select 'tampered'").await;
    assert_eq!(said, ["error 22012 failed", "ready E"]);
    assert_eq!(old.receive().await.unwrap().0, b'E');

    // The gateway would answer this impossible length with a fatal error.
    old.send(b"Q\0\0\0\0").await;
    assert_eq!(old.until(1).await, ["closed"]);
}

async fn in_transaction(bed: &Bed, gateway: &Running) -> Raw {
    let mut raw = bed.raw(gateway.address).await;
    raw.ask("begin").await;
    let present = format!("set local fence.ticket = '{}'", ticket("orders/1", 5));
    assert_eq!(raw.ask(&present).await, ["done SET", "ready T"]);
    raw
}
