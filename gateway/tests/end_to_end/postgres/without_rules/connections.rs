//! Tickets for a whole connection, with `fence_connections`.

use super::{BEGIN_ERA, LOCK, commit, count, gateway, gateway_with, unguarded, write};
use crate::common::pgbouncer::PrivatePooler;
use crate::common::raw::{pbe, query, sync};
use crate::common::{Bed, refused, show, ticket, try_connect, until};
use crate::postgres::schema::{code, run};

#[tokio::test]
async fn a_session_ticket_that_would_protect_nothing_is_refused() {
    let bed = unguarded(Bed::new().await).await;
    let gateway = gateway_with(&bed, |_| {}).await;
    let app = bed.app(&gateway).await;
    let (code, text) = refused(app.batch_execute(&show(&[(LOCK, 5)])).await);
    assert!(
        code == "FN005" && text.contains("fence_connections"),
        "{text}"
    );
    commit(&app, 5, "in a transaction").await;
}

#[tokio::test]
async fn an_admission_ends_the_connections_that_still_have_a_lower_ticket() {
    let bed = unguarded(Bed::new().await).await;
    let (first, second) = (gateway(&bed, None).await, gateway(&bed, None).await);
    let url = |token| {
        let (url, ticket) = (bed.url("app", first.address), ticket(LOCK, token));
        format!("{url}?options=-c%20fence.ticket%3D{ticket}")
    };
    let (old, released) = (try_connect(&url(5)).await.unwrap(), bed.app(&first).await);
    run(&old, &write("old")).await;
    run(&released, &show(&[(LOCK, 5)])).await;
    run(&released, &show(&[])).await;
    let new = bed.app(&second).await;
    run(&new, &show(&[(LOCK, 6)])).await;
    assert!(old.batch_execute(&write("late")).await.is_err());
    assert_eq!(refused(try_connect(&url(5)).await).0, "FN001");
    // A connection is not ended for its own earlier ticket.
    run(&new, &show(&[(LOCK, 7)])).await;
    run(&new, &write("new")).await;
    commit(&released, 8, "newest").await;
    assert!(new.batch_execute(&write("late")).await.is_err());
    assert_eq!(bed.value("orders").await, "newest");
}

#[tokio::test]
async fn a_backend_stays_fenced_after_its_client_has_left() {
    let bed = unguarded(Bed::new().await).await;
    let (admin, gateway) = (bed.admin().await, gateway(&bed, None).await);
    let mut old = bed.raw(gateway.address).await;
    old.ask(&show(&[(LOCK, 5)])).await;
    old.send(&query("insert into free select 1 from pg_sleep(600)"))
        .await;
    let running = "pg_stat_activity where datname = current_database() and query like 'insert%'";
    until(async || count(&admin, running).await == 1).await;
    drop(old);
    // Repeat the gateway's call, whose time is unknown. Neither an era nor a sweep may follow it.
    run(
        &admin,
        "select fence.forget(pid, started, number) from fence.session",
    )
    .await;
    run(&admin, "vacuum full fence.hw").await;
    run(&admin, BEGIN_ERA).await;
    run(
        &admin,
        "select fence.raise_horizon(5), fence.remove_marks('{mail}', '{5}')",
    )
    .await;
    assert_eq!(count(&admin, running).await, 1);
    commit(&bed.app(&gateway).await, 6, "new").await;
    assert_eq!(count(&admin, running).await, 0);
}

#[tokio::test]
async fn connections_of_a_gateway_without_the_key_are_not_ended() {
    let bed = Bed::new().await;
    let (without, with) = (bed.gateway().await, gateway(&bed, None).await);
    let (old, new) = (bed.app(&without).await, bed.app(&with).await);
    run(&old, &show(&[("orders/1", 5)])).await;
    run(&new, &show(&[("orders/1", 6)])).await;
    assert_eq!(code(&old, &write("late")).await, "FN001");
    run(&old, "insert into free values (1)").await;
}

#[tokio::test]
async fn behind_a_pooler_each_transaction_is_pinned() {
    let bed = unguarded(Bed::new().await).await;
    let pooler = PrivatePooler::start(bed.server.port(), 3);
    let gateway = gateway(&bed, Some(&pooler)).await;
    let (idle, open) = (bed.app(&gateway).await, bed.app(&gateway).await);
    for old in [&idle, &open] {
        run(old, &show(&[(LOCK, 5)])).await;
        run(old, &write("old")).await;
    }
    run(&open, "begin").await;
    run(&open, &write("late")).await;
    commit(&bed.app(&gateway).await, 6, "new").await;
    assert_eq!(code(&idle, &write("late")).await, "FN001");
    assert!(open.batch_execute("commit").await.is_err());
    assert_eq!(bed.value("orders").await, "new");
}

#[tokio::test]
async fn a_refused_routine_leaves_no_transaction_open_behind_a_pooler() {
    let bed = unguarded(Bed::new().await).await;
    let pooler = PrivatePooler::start(bed.server.port(), 3);
    let gateway = gateway(&bed, Some(&pooler)).await;
    let mut old = bed.raw(gateway.address).await;
    old.ask(&show(&[(LOCK, 5)])).await;
    commit(&bed.app(&gateway).await, 6, "new").await;
    old.send(&[pbe("do $$ begin end $$"), sync()].concat())
        .await;
    let said = old.until(1).await;
    assert!(said[1].starts_with("FN001"), "{said:?}");
    assert_eq!(said[2..], ["ready I"]);
}
