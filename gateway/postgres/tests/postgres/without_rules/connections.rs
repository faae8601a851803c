//! Start-up tickets, which fence their whole connection.

use gateway_fixtures::pgbouncer::PrivatePooler;
use gateway_fixtures::raw::{pbe, query, sync};
use gateway_fixtures::{Bed, tests, until};

use super::{BEGIN_ERA, LOCK, commit, count, gateway, unguarded, write};
use crate::postgres::schema::{code, run};

/// The gateway has no rule and no `fenced_users`, and its cell confirms no grant.
#[tokio::test]
async fn a_startup_ticket_needs_no_configuration_and_its_idle_holder_is_ended() {
    let bed = unguarded(Bed::new().await).await;
    let gateway = gateway(&bed, None).await;
    let by_options = bed.holder(gateway.address, &[(LOCK, 5)]).await;
    let mut by_parameter = bed.raw_holder(gateway.address, &[(LOCK, 5)]).await;
    let other = bed.holder(gateway.address, &[("other", 5)]).await;
    let plain = bed.app(&gateway).await;
    commit(&plain, 6, "new").await;
    // Both holders learn of their end without sending anything.
    until(async || by_options.is_closed()).await;
    let said = by_parameter.until(1).await;
    assert!(
        said[0].starts_with("error 57P01") && said[1] == "closed",
        "{said:?}"
    );
    for bystander in [&other, &plain] {
        run(bystander, &write("valid")).await;
    }
}

tests!(Postgres => gateway_fixtures::scenarios::start_up_tickets:
    only_a_successor_of_its_own_lock_ends_a_holder);

#[tokio::test]
async fn a_backend_stays_fenced_after_its_client_has_left() {
    let bed = unguarded(Bed::new().await).await;
    let (admin, gateway) = (bed.admin().await, gateway(&bed, None).await);
    let mut old = bed.raw_holder(gateway.address, &[(LOCK, 5)]).await;
    old.send(&query("insert into free select 1 from pg_sleep(600)"))
        .await;
    let running = "pg_stat_activity where datname = current_database() and query like 'insert%'";
    until(async || count(&admin, running).await == 1).await;
    drop(old);
    // Repeat the gateway's call, whose time is unknown. Neither an era nor a sweep may follow it.
    let forget = "select fence.forget(pid, started, number) from fence.session";
    run(&admin, forget).await;
    run(&admin, "vacuum full fence.hw").await;
    run(&admin, BEGIN_ERA).await;
    let sweep = "select fence.raise_horizon(5), fence.remove_marks('{mail}', '{5}')";
    run(&admin, sweep).await;
    assert_eq!(count(&admin, running).await, 1);
    commit(&bed.app(&gateway).await, 6, "new").await;
    assert_eq!(count(&admin, running).await, 0);
}

#[tokio::test]
async fn behind_a_pooler_each_transaction_is_pinned() {
    let bed = unguarded(Bed::new().await).await;
    let pooler = PrivatePooler::start(bed.server.port(), 3);
    let gateway = gateway(&bed, Some(&pooler)).await;
    let idle = bed.holder(gateway.address, &[(LOCK, 5)]).await;
    let open = bed.holder(gateway.address, &[(LOCK, 5)]).await;
    for old in [&idle, &open] {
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
    let mut old = bed.raw_holder(gateway.address, &[(LOCK, 5)]).await;
    commit(&bed.app(&gateway).await, 6, "new").await;
    old.send(&[pbe("do $$ begin end $$"), sync()].concat())
        .await;
    let said = old.until(1).await;
    assert!(said[1].starts_with("FN001"), "{said:?}");
    assert_eq!(said[2..], ["ready I"]);
}
