//! A session ends with one fatal error, as it does without a gateway. libpq returns a result for
//! each error, and psycopg reports neither SQLSTATE if a `COMMIT` or `ROLLBACK` has two results.

use gateway::config::{FenceMode, Upstream};
use tokio_postgres::Client;

use crate::common::raw::{Raw, msg, query};
use crate::common::tamper::{Tamper, once};
use crate::common::{Bed, Running, show, ticket, until};

#[tokio::test]
async fn a_backend_terminated_during_a_query_of_the_gateway_gives_one_error() {
    let bed = Bed::new().await;
    let gateway = bed.gateway().await;
    let (admin, blocker) = (bed.admin().await, bed.admin().await);
    let mut old = in_transaction(&bed, &gateway).await;

    // Keep the old holder's session busy, because the gateway checks a session for row locks only
    // while that session is idle.
    let pause = "select pg_advisory_lock(1)";
    blocker.batch_execute(pause).await.unwrap();
    old.send(&query(pause)).await;
    until_waiting(&admin, old.pid, "advisory").await;
    admit_newer_holder(&bed, &gateway).await;

    // The gateway's check for row locks reads `pg_locks`. Lock that view, so that the check is
    // still in flight when the backend is terminated.
    let block = "begin; lock pg_catalog.pg_locks; select pg_advisory_unlock(1)";
    blocker.batch_execute(block).await.unwrap();
    assert_eq!(old.until(1).await.last().unwrap(), "ready T");
    until_waiting(&admin, old.pid, "relation").await;
    let terminate = format!("select pg_terminate_backend({})", old.pid);
    admin.batch_execute(&terminate).await.unwrap();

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
    let gateway = bed
        .gateway_with(|config| {
            let Upstream::Postgres(postgres) = &mut config.upstream else {
                panic!("not PostgreSQL")
            };
            postgres.mode = FenceMode::Transaction;
            postgres.port = tamper.address.port();
        })
        .await;
    let mut old = in_transaction(&bed, &gateway).await;
    // A failed transaction with a savepoint may still hold row locks but cannot be queried, so the
    // gateway ends its session as soon as a newer lock holder is admitted.
    old.ask("savepoint s").await;
    let said = old.ask("select 'tampered'").await;
    assert_eq!(said, ["error 22012 failed", "ready E"]);
    assert_eq!(old.receive().await.unwrap().0, b'E');

    admit_newer_holder(&bed, &gateway).await;
    assert_eq!(old.until(1).await, ["closed"]);
}

async fn in_transaction(bed: &Bed, gateway: &Running) -> Raw {
    let mut raw = bed.raw(gateway.address).await;
    raw.ask("begin").await;
    let present = format!("set local fence.ticket = '{}'", ticket("orders/1", 5));
    assert_eq!(raw.ask(&present).await, ["done SET", "ready T"]);
    raw
}

async fn admit_newer_holder(bed: &Bed, gateway: &Running) {
    let newer = bed.app(gateway).await;
    let present = show(&[("orders/1", 6)]);
    newer.batch_execute(&present).await.unwrap();
}

async fn until_waiting(admin: &Client, pid: i32, event: &str) {
    let sql = "select from pg_stat_activity where pid = $1 and wait_event = $2";
    until(async || !admin.query(sql, &[&pid, &event]).await.unwrap().is_empty()).await;
}
