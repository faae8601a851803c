//! Work without a ticket needs no fence, and installing one changes nothing for it.

use gateway_core::config::Policy;
use gateway_fixtures::metrics::{get, metric};
use gateway_fixtures::released::captured;
use gateway_fixtures::{Bed, connect, refused, ticket, try_connect, until, with_startup_tickets};
use gateway_postgres::config::PostgresConfig;
use gateway_postgres::install::install;
use gateway_postgres::uninstall::uninstall;
use rustix::process::Signal;

use super::{
    BEGIN_ERA, LOCK, begin, commit, count, gateway, gateway_with, present, settings, unfenced,
    unguarded, write,
};
use crate::postgres::routes::{gateway_with_metrics, section};
use crate::postgres::schema::{assert_no_problem, code, installed, run, try_install};
use crate::postgres::transaction_tickets::PRESENT;

fn config(bed: &Bed) -> PostgresConfig {
    section(&mut bed.parse(&settings(bed))).clone()
}

#[tokio::test]
async fn check_takes_no_trigger_of_the_fence_itself_for_a_forgotten_guard() {
    let bed = Bed::new().await;
    let found = gateway_postgres::check::check(&bed.postgres()).await;
    let found = format!("{:?}", found.unwrap());
    assert!(!found.contains("by no rule"), "{found}");
}

#[tokio::test]
async fn superusers_and_other_databases_are_served_but_get_no_tickets() {
    let bed = unguarded(Bed::new().await).await;
    let gateway = gateway(&bed, None).await;
    commit(&bed.app(&gateway).await, 5, "remembered").await;
    for (url, reason) in [
        (bed.url("postgres", gateway.address), "superuser"),
        (
            format!("postgres://app@{}/postgres", gateway.address),
            "another database",
        ),
    ] {
        let client = connect(&url).await;
        run(&client, "create temporary table t as select 1").await;
        for (code, text) in [
            refused(client.batch_execute(&present(5)).await),
            refused(try_connect(&with_startup_tickets(&url, &ticket(LOCK, 5))).await),
        ] {
            assert!(code == "FN005" && text.contains(reason), "{text}");
        }
    }
}

#[tokio::test]
async fn only_a_pinned_prepared_transaction_keeps_an_era_from_beginning() {
    let bed = unguarded(Bed::new().await).await;
    let (admin, direct) = (bed.admin().await, bed.bypass().await);
    let admit = "select fence.admit('{a}', '{5}', null, null, null, 0, 1)";
    run(&admin, admit).await;
    let pin = "select fence_api.pin(array[pass]::text) from fence.epoch";
    let pinned = format!("begin; {pin}; prepare transaction 'pinned'");
    run(&admin, &pinned).await;
    let unpinned = "begin; insert into free values (1); prepare transaction 'bystander'";
    run(&direct, unpinned).await;
    run(&admin, "delete from fence.boot").await;
    assert_eq!(code(&admin, BEGIN_ERA).await, "FN004");
    run(&admin, "rollback prepared 'pinned'").await;
    run(&admin, BEGIN_ERA).await;
    run(&direct, "commit prepared 'bystander'").await;
}

/// The gateway's cell has no nodes, so it is down all the time.
#[tokio::test]
async fn a_connection_outlasts_the_installation_and_removal_of_the_fence() {
    let bed = unfenced().await;
    let (dir, admin) = (bed.dir.path(), bed.admin().await);
    let gateway = gateway_with_metrics(&bed, settings(&bed));
    let url = bed.url("app", gateway.address);
    let app = connect(&url).await;
    run(&app, &write("before")).await;
    assert_eq!(code(&app, &present(5)).await, "FN004");
    until(async || get(dir, "/readyz").await.contains("200 OK")).await;

    let config = installed(&bed, "").await;
    run(&admin, BEGIN_ERA).await;
    until(async || app.batch_execute(&present(5)).await.is_ok()).await;
    let old = connect(&url).await;
    begin(&old, "", 5).await.unwrap();
    commit(&app, 6, "fenced").await;
    let value = async |name| {
        let metrics = get(dir, "/metrics").await;
        metric(&metrics, &format!("lockd_gateway_{name}"), "") as u64
    };
    assert_eq!(value("ended_connections_total").await, 1);
    assert_eq!(value("fenced_transactions_total").await, 3);

    run(&admin, "drop schema fence cascade").await;
    gateway.signal(Signal::HUP);
    until(async || value("fence_open").await == 1).await;
    let (code, text) = refused(app.batch_execute(&present(6)).await);
    assert!(code == "FN004" && text.contains("not installed"), "{text}");
    let superuser = bed.server.url("postgres", &bed.database);
    uninstall(&config, Some(&superuser)).await.unwrap();
    run(&app, &write("after")).await;
    run(&connect(&url).await, &write("after")).await;
    assert!(get(dir, "/readyz").await.contains("200 OK"));

    // The gateway's own connections still belong to the role that was dropped.
    installed(&bed, "").await;
    run(&admin, BEGIN_ERA).await;
    until(async || app.batch_execute(&present(7)).await.is_ok()).await;
}

#[tokio::test]
async fn clients_are_served_after_a_restart_that_locks_the_gateway_out() {
    let mut bed = unfenced().await;
    let config = installed(&bed, "").await;
    let dir = bed.dir.path().to_owned();
    let gateway = gateway_with_metrics(&bed, settings(&bed));
    let superuser = bed.server.url("postgres", &bed.database);
    uninstall(&config, Some(&superuser)).await.unwrap();

    let server = bed.own_server();
    server.stop();
    until(async || get(&dir, "/readyz").await.contains("no primary")).await;
    server.run().unwrap();
    until(async || get(&dir, "/readyz").await.contains("200 OK")).await;
    let app = connect(&bed.url("app", gateway.address)).await;
    run(&app, &write("after")).await;
    assert_eq!(code(&app, &present(5)).await, "FN004");
}

#[tokio::test]
async fn a_prepared_presentation_is_pinned_once_the_fence_is_upgraded() {
    let bed = unfenced().await;
    let admin = bed.admin().await;
    let released = captured("postgres_0.3.0");
    run(&admin, released).await;
    run(&admin, BEGIN_ERA).await;
    let gateway = gateway(&bed, None).await;
    let old = bed.app(&gateway).await;
    let statement = old.prepare(PRESENT).await.unwrap();
    let (code, text) = refused(old.execute(&statement, &[&ticket(LOCK, 5)]).await);
    assert!(
        code == "FN004" && text.contains("gateway install"),
        "{text}"
    );
    installed(&bed, "").await;
    run(&old, "begin").await;
    old.execute(&statement, &[&ticket(LOCK, 5)]).await.unwrap();

    // The released functions, installed again by mistake, cannot pass a pin either.
    run(&admin, released).await;
    let admit = "fence.admit('{mail}', '{6}', null, null, null, 0, 10) where status = 'busy'";
    assert_eq!(count(&admin, admit).await, 1);
}

#[tokio::test]
async fn an_ordinary_administrator_fences_an_application_that_owns_its_tables() {
    let bed = unfenced().await;
    let (admin, database) = (bed.admin().await, &bed.database);
    let roles = format!(
        "create role boss login createrole; grant create on database {database} to boss;
         grant pg_signal_backend, pg_read_all_stats to boss with admin option;
         alter table orders owner to app"
    );
    run(&admin, &roles).await;
    let (config, url) = (config(&bed), bed.server.url("boss", database));
    // An installation that touched a table would wait for this migration.
    run(&admin, "begin; lock table orders, stock, free").await;
    for _ in 0..2 {
        install(&config, Some(&url)).await.unwrap();
    }
    run(&admin, "commit").await;
    let gateway = gateway(&bed, None).await;
    let old = bed.app(&gateway).await;
    begin(&old, "", 5).await.unwrap();
    run(&old, "alter table orders drop column v").await;
    let new = bed.holder(gateway.address, &[(LOCK, 6)]).await;
    run(&new, "create index concurrently on orders (v)").await;
    assert_no_problem(&config).await;
    let notes = uninstall(&config, Some(&url)).await.unwrap();
    let notes: Vec<_> = notes.iter().map(|it| it.what.as_str()).collect();
    assert_eq!(notes, ["fenced connections that were ended: 1"]);
    assert_eq!(
        count(&admin, "pg_namespace where nspname like 'fence%'").await,
        0
    );
}

#[tokio::test]
async fn an_observing_fence_still_fences_tickets_and_logins() {
    let bed = unfenced().await;
    let mut config = config(&bed);
    config.policy = Policy::Observe;
    try_install(&bed, &config).await.unwrap();
    assert_eq!(count(&bed.admin().await, "pg_event_trigger").await, 0);
    let gateway = gateway_with(&bed, |postgres| *postgres = config).await;
    let open = bed.app(&gateway).await;
    begin(&open, "", 5).await.unwrap();
    let session = bed.holder(gateway.address, &[(LOCK, 5)]).await;
    let scope = open.query_one("show fence.scope", &[]).await.unwrap();
    assert_eq!(scope.get::<_, &str>(0), "transaction");
    commit(&bed.app(&gateway).await, 6, "new").await;
    assert!(open.batch_execute("commit").await.is_err());
    assert!(session.batch_execute(&write("late")).await.is_err());
    let late = bed.app(&gateway).await;
    assert_eq!(refused(begin(&late, "", 5).await).0, "FN001");
    assert_eq!(bed.value("orders").await, "new");
}
