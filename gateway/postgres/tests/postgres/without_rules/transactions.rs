//! Tickets for one transaction, which the pin fences.

use std::sync::Arc;

use gateway_fixtures::pgbouncer::PrivatePooler;
use gateway_fixtures::stall::Stall;
use gateway_fixtures::{
    Bed, connect, granted, in_time, refused, start_gateway, start_server, ticket, until,
};
use rustix::process::Signal;
use tokio_postgres::Client;

use super::{BEGIN_ERA, LEVELS, LOCK, begin, commit, count, gateway, present, unguarded, write};
use crate::postgres::schema::{code, run};
use crate::postgres::transaction_tickets::local;

/// Admits a ticket, and returns the statement that pins its pass without the relay's help.
async fn pin_of(client: &Client, token: u64) -> String {
    let passes = client.query_one(&present(token), &[]).await.unwrap();
    format!("select fence_api.pin('{}')", passes.get::<_, &str>(0))
}

#[tokio::test]
async fn a_paused_holder_neither_commits_nor_blocks_whatever_it_has_done() {
    let bed = unguarded(Bed::new().await).await;
    let admin = bed.admin().await;
    let pooler = PrivatePooler::start(bed.server.port(), 4);
    let works = [
        &write("old"),
        "create table late ()",
        "lock table orders",
        "select 1",
    ];
    let mut token = 10;
    for pooler in [None, Some(&pooler)] {
        let gateway = gateway(&bed, pooler).await;
        let (new, request) = (bed.app(&gateway).await, bed.app(&gateway).await);
        let insert = format!("begin; insert into free values ({token})");
        run(&request, &insert).await;
        for (round, work) in works.iter().cycle().take(6).enumerate() {
            token += 2;
            let old = bed.app(&gateway).await;
            // Only this level allows a table lock after `set_config`.
            let level = match work.starts_with("lock") {
                true => "read committed",
                false => LEVELS[round % 3],
            };
            run(&old, &format!("begin isolation level {level}")).await;
            run(&old, &[present(token), local(LOCK, token)][round % 2]).await;
            run(&old, work).await;
            in_time(commit(&new, token + 1, "new")).await;
            assert!(old.batch_execute("commit").await.is_err(), "{work}");
        }
        run(&request, "commit").await;
    }
    assert_eq!(bed.value("orders").await, "new");
    assert_eq!(count(&admin, "pg_class where relname = 'late'").await, 0);
    assert_eq!(count(&admin, "free").await, 2);
}

#[tokio::test]
async fn a_table_lock_is_refused_if_only_the_fence_has_taken_the_snapshot_before_it() {
    let bed = unguarded(Bed::new().await).await;
    let (admin, gateway) = (bed.admin().await, gateway(&bed, None).await);
    let (client, first) = (bed.app(&gateway).await, "lock table orders");
    let is_pinned = async || {
        let pins = "pg_locks where locktype = 'advisory' and database = \
                    (select oid from pg_database where datname = current_database())";
        count(&admin, pins).await > 0
    };
    let set_local = local(LOCK, 5);
    for (opening, is_early) in [
        (format!("{set_local}; {first}"), true),
        (format!("{set_local}; {first}; savepoint s"), true),
        (format!("{set_local}; notify jobs"), true),
        (format!("{}; show fence.scope", present(5)), true),
        (format!("{set_local}; select 1"), false),
        (format!("{}; select 1", present(5)), false),
    ] {
        for (level, is_prepared) in LEVELS.iter().flat_map(|it| [(*it, false), (*it, true)]) {
            run(&client, &format!("begin isolation level {level}")).await;
            run(&client, &opening).await;
            until(is_pinned).await;
            let locked = match is_prepared {
                true => client.execute("lock table free", &[]).await.map(drop),
                false => client.batch_execute("lock table free").await,
            };
            match is_early && level != "read committed" {
                true => assert_eq!(refused(locked).0, "FN005", "{opening}"),
                false => locked.unwrap(),
            }
            run(&client, "rollback").await;
        }
    }
    // Both locks precede the pin here, so the snapshot shows what was committed before them.
    run(&client, "begin isolation level repeatable read").await;
    run(&client, &set_local).await;
    run(&admin, "insert into free values (1)").await;
    run(&client, &format!("{first}; lock table free")).await;
    assert_eq!(count(&client, "free").await, 1);
}

#[tokio::test]
async fn a_commit_in_transit_is_fenced_although_its_gateway_is_paused_or_killed() {
    let bed = unguarded(Bed::new().await).await;
    let (admin, second) = (bed.admin().await, gateway(&bed, None).await);
    let server = bed.server.address().parse().unwrap();
    for (signal, token) in [(Signal::STOP, 10), (Signal::KILL, 20)] {
        let line = Stall::start(server).await;
        let settings = bed.settings_at(line.address).without("guard");
        let file = settings.write(&bed.dir);
        let first = tokio::task::spawn_blocking(move || start_gateway(&file));
        let first = first.await.unwrap();
        let old = connect(&bed.url("app", first.address)).await;
        begin(&old, "", token).await.unwrap();
        run(&old, "insert into free values (1)").await;
        line.hold("/* slow */");
        tokio::spawn(async move { old.batch_execute("commit /* slow */").await });
        line.holds_one().await;
        first.signal(signal);
        commit(&bed.app(&second).await, token + 1, "new").await;
        line.release().await;
        run(&admin, "begin; lock table free; commit").await;
        assert_eq!(count(&admin, "free").await, 0);
    }
}

#[tokio::test]
async fn the_pin_refuses_a_remembered_pass_as_the_gateway_would() {
    let bed = unguarded(Bed::new().await).await;
    let (first, second) = (gateway(&bed, None).await, gateway(&bed, None).await);
    let (old, new) = (bed.app(&first).await, bed.app(&second).await);
    for (level, token) in LEVELS.into_iter().zip([10, 20, 30]) {
        commit(&old, token, "old").await;
        commit(&new, token + 1, "new").await;
        let mut said = Vec::new();
        for client in [&old, &new] {
            let error = begin(client, &format!("isolation level {level}"), token)
                .await
                .unwrap_err();
            let error = error.as_db_error().unwrap();
            said.push(format!(
                "{:?}",
                (error.code(), error.message(), error.detail(), error.hint())
            ));
            run(client, "rollback").await;
        }
        assert!(said[0].contains("(FN001)"), "{said:?}");
        assert_eq!(said[0], said[1]);
    }
}

#[tokio::test]
async fn an_old_snapshot_hides_no_admission() {
    let bed = unguarded(Bed::new().await).await;
    let gateway = gateway(&bed, None).await;
    let (old, new) = (bed.app(&gateway).await, bed.app(&gateway).await);
    let snapshot = "begin isolation level repeatable read; select 1";
    let stale = pin_of(&new, 5).await;
    run(&old, snapshot).await;
    commit(&new, 6, "new").await;
    assert_eq!(code(&old, &stale).await, "40001");
    run(&old, "rollback").await;
    run(&old, snapshot).await;
    assert_eq!(code(&old, &pin_of(&new, 7).await).await, "FN005");
}

#[tokio::test]
async fn a_transaction_can_present_64_tickets() {
    let bed = unguarded(Bed::new().await).await;
    let gateway = gateway(&bed, None).await;
    let (old, new) = (bed.app(&gateway).await, bed.app(&gateway).await);
    let others = (1..64).map(|number| ticket(&format!("{number:0256}"), 5));
    let all: Vec<_> = others.chain([ticket(LOCK, 5)]).collect();
    run(&old, "begin").await;
    let sql = "select set_config('fence.ticket', $1, true)";
    old.execute(sql, &[&all.join(" ")]).await.unwrap();
    let scope = old.query_one("show fence.scope", &[]).await.unwrap();
    assert_eq!(scope.get::<_, &str>(0), "transaction");
    commit(&new, 6, "new").await;
    assert!(old.batch_execute("commit").await.is_err());
}

#[tokio::test]
async fn a_sweep_leaves_a_pinned_pass_and_makes_the_others_stale() {
    let bed = unguarded(Bed::new().await).await;
    let (admin, gateway) = (bed.admin().await, gateway(&bed, None).await);
    let holder = bed.app(&gateway).await;
    let sweep = "select fence.raise_horizon(9); select fence.remove_marks('{mail}', '{5}')";
    begin(&holder, "", 5).await.unwrap();
    run(&admin, sweep).await;
    assert_eq!(code(&admin, "delete from fence.epoch").await, "55P03");
    run(&holder, "commit").await;
    commit(&holder, 5, "kept").await;
    run(&admin, sweep).await;
    assert_eq!(refused(begin(&holder, "", 5).await).0, "FN001");
}

#[tokio::test]
async fn an_era_takes_passes_only_if_marks_were_lost() {
    let mut bed = unguarded(Bed::new().await).await;
    bed.cell = granted(&[(LOCK, 5)], 9);
    let (admin, gateway) = (bed.admin().await, gateway(&bed, None).await);
    let (open, idle) = (bed.app(&gateway).await, bed.app(&gateway).await);
    begin(&open, "", 5).await.unwrap();
    run(&admin, "vacuum full fence.hw").await;
    run(&admin, BEGIN_ERA).await;
    run(&open, "select 1").await;
    commit(&idle, 5, "kept").await;

    run(&admin, "truncate fence.hw").await;
    run(&admin, "select fence.set_horizon(fence.begin_era(), 9)").await;
    assert!(open.batch_execute("commit").await.is_err());
    assert_eq!(refused(begin(&idle, "", 5).await).0, "FN004");
    run(&idle, "rollback").await;
    commit(&idle, 5, "admitted again").await;
}

#[tokio::test]
async fn no_pass_outlives_a_restart_or_a_promotion() {
    let mut bed = unguarded(Bed::on(Arc::new(start_server())).await).await;
    bed.cell = granted(&[(LOCK, 5)], 9);
    let first = gateway(&bed, None).await;
    let pin = pin_of(&bed.app(&first).await, 5).await;
    run(&bed.bypass().await, &pin).await;

    let server = bed.own_server();
    server.stop();
    server.run().unwrap();
    assert_eq!(code(&bed.bypass().await, &pin).await, "FN004");
    commit(&bed.app(&first).await, 5, "restarted").await;

    bed.server = Arc::new(lockd_testbed::postgres::replica(&bed.server).unwrap());
    bed.sql("select pg_promote()").await;
    assert_eq!(code(&bed.bypass().await, &pin).await, "FN004");
    bed.cell = granted(&[(LOCK, 8)], 9);
    let second = gateway(&bed, None).await;
    assert_eq!(code(&bed.app(&second).await, &present(5)).await, "FN001");
    commit(&bed.app(&second).await, 8, "promoted").await;
}

#[tokio::test]
async fn the_callers_search_path_does_not_reach_into_the_pin() {
    let bed = unguarded(Bed::new().await).await;
    let (admin, gateway) = (bed.admin().await, gateway(&bed, None).await);
    commit(&bed.app(&gateway).await, 5, "valid").await;
    let app = bed.bypass().await;
    let operator = "create function yes(uuid, uuid) returns boolean return true;
        create operator = (leftarg = uuid, rightarg = uuid, function = yes);
        set search_path = public, pg_catalog";
    run(&app, operator).await;
    let invented = "select fence_api.pin('{' || gen_random_uuid() || '} 5:6d61696c')";
    assert_eq!(code(&app, invented).await, "FN004");
    assert_eq!(count(&admin, "fence.epoch").await, 1);
}
