//! Maintenance of the database beside open fenced transactions.

use std::sync::Arc;

use gateway_fixtures::pgbouncer::PrivatePooler;
use gateway_fixtures::{Bed, granted, in_time, start_server, ticket};
use gateway_postgres::uninstall::uninstall;
use tokio_postgres::Client;

use super::{
    BEGIN_ERA, LEVELS, LOCK, begin, commit, count, gateway, present, unfenced, unguarded, write,
};
use crate::postgres::schema::{code, installed, run};
use crate::postgres::transaction_tickets::local;

/// The locks of other backends in this database that a statement could have to wait for.
const TABLE_LOCKS: &str = "pg_locks l join pg_database d on d.oid = l.database
    where d.datname = current_database() and l.locktype = 'relation' and l.mode <> 'SIReadLock'
      and l.pid in (select pid from pg_stat_activity where usename = 'app')";

#[tokio::test]
async fn no_form_of_ticket_keeps_a_lock_on_a_table() {
    let bed = unguarded(Bed::new().await).await;
    let admin = bed.admin().await;
    let pooler = PrivatePooler::start(bed.server.port(), 4);
    let both = format!("{} {}", ticket(LOCK, 5), ticket("other", 5));
    let both = format!("select set_config('fence.ticket', '{both}', true)");
    for pooler in [None, Some(&pooler)] {
        let gateway = gateway(&bed, pooler).await;
        let holder = bed.app(&gateway).await;
        let job = bed.holder(gateway.address, &[(LOCK, 5)]).await;
        for level in LEVELS {
            for (client, form) in [
                (&holder, present(5)),
                (&holder, local(LOCK, 5)),
                (&holder, both.clone()),
                (&job, "select 1".to_owned()),
            ] {
                run(client, &format!("begin isolation level {level}")).await;
                run(client, &form).await;
                // A transaction that has an ID would have to flush its commit.
                let sql = "select pg_current_xact_id_if_assigned() is null";
                let is_reader: bool = client.query_one(sql, &[]).await.unwrap().get(0);
                let locks = count(&admin, TABLE_LOCKS).await;
                assert_eq!((locks, is_reader), (0, true), "{level}: {form}");
                run(client, "commit").await;
            }
        }
    }
}

#[tokio::test]
async fn maintenance_neither_waits_for_holders_nor_weakens_their_fence() {
    let mut bed = unguarded(Bed::on(Arc::new(start_server())).await).await;
    bed.cell = granted(&[], 5);
    let (admin, gateway) = (bed.admin().await, gateway(&bed, None).await);
    let mut holders = Vec::new();
    for level in LEVELS {
        let (valid, paused) = (bed.app(&gateway).await, bed.app(&gateway).await);
        let options = format!("isolation level {level}");
        run(&valid, &format!("begin {options}")).await;
        run(&valid, &local("report", 10)).await;
        run(&valid, "select 1").await;
        begin(&paused, &options, 10).await.unwrap();
        holders.push((valid, paused));
    }
    // This admission is abandoned, which leaves the paused holders' pass below its mark.
    let unfinished = "fence.admit('{mail}', '{11}', null, null, null, 0, 1) where status = 'busy'";
    assert_eq!(count(&admin, unfinished).await, 1);
    in_time(run(&admin, &format!("reindex database {}", bed.database))).await;
    in_time(run(&admin, "vacuum full")).await;

    commit(&bed.app(&gateway).await, 12, "new").await;
    for (valid, paused) in holders {
        assert!(paused.batch_execute(&write("late")).await.is_err());
        run(&valid, "commit").await;
    }
    assert_eq!(bed.value("orders").await, "new");
}

#[tokio::test]
async fn a_rewritten_table_still_shows_an_old_snapshot_that_its_pass_is_gone() {
    let bed = unguarded(Bed::new().await).await;
    let (admin, gateway) = (bed.admin().await, gateway(&bed, None).await);
    let (old, new) = (bed.bypass().await, bed.app(&gateway).await);
    for (level, token) in [(LEVELS[1], 10), (LEVELS[2], 20)] {
        let passes = new.query_one(&present(token), &[]).await.unwrap();
        let pin = format!("select fence_api.pin('{}')", passes.get::<_, &str>(0));
        run(&old, &format!("begin isolation level {level}; select 1")).await;
        commit(&new, token + 1, "new").await;
        run(&admin, "vacuum full fence.epoch").await;
        assert_eq!(code(&old, &pin).await, "40001");
        run(&old, "rollback").await;
    }
}

/// Begins a transaction that has pinned a pass, and locks no table.
async fn pinned(bed: &Bed) -> Client {
    let admit = "select told from fence.admit('{mail}', '{5}', null, null, null, 0, 1)";
    let told = bed.admin().await.query_one(admit, &[]).await.unwrap();
    let (holder, told) = (bed.bypass().await, told.get::<_, &str>(0));
    run(&holder, &format!("begin; select fence_api.pin('{told}')")).await;
    holder
}

#[tokio::test]
async fn a_pin_does_not_outlive_its_table_of_passes() {
    let bed = unfenced().await;
    let (config, admin) = (installed(&bed, "").await, bed.admin().await);
    run(&admin, BEGIN_ERA).await;
    let holder = pinned(&bed).await;
    assert_eq!(code(&admin, "truncate fence.epoch").await, "55P03");
    let removal = gateway_postgres::uninstall::sql(&config);
    assert_eq!(code(&admin, &removal).await, "55P03");
    run(&admin, "rollback").await;

    run(&admin, "drop schema fence cascade").await;
    installed(&bed, "").await;
    run(&admin, BEGIN_ERA).await;
    assert!(holder.batch_execute("commit").await.is_err());
    let url = bed.server.url("postgres", &bed.database);
    assert_eq!(uninstall(&config, Some(&url)).await.unwrap(), []);
}
