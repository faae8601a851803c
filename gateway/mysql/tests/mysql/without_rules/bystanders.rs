//! Work without a ticket is served as on a direct connection.

use gateway_fixtures::mysql::{MysqlBed, code, connect, number, refused, run, run_all};
use gateway_fixtures::until;
use gateway_mysql::uninstall::uninstall;

use super::{WRITE, job, serve, writes};

#[tokio::test]
async fn orderly_handovers_end_no_connection() {
    let bed = MysqlBed::new().await;
    let gateways = [serve(&bed).await, serve(&bed).await];
    let mut pool = Vec::new();
    for at in [0, 0, 1] {
        pool.push(bed.app(&gateways[at]).await);
    }
    for token in 1..=9 {
        let set = job(&bed, token);
        let twice = ["begin", &set, WRITE, "commit"].repeat(2);
        run_all(&mut pool[token as usize % 3], &twice).await;
    }
    for conn in &mut pool {
        run_all(conn, &[WRITE]).await;
    }
    assert_eq!(writes(&bed).await, 21);
}

#[tokio::test]
async fn a_missing_fence_or_a_superuser_has_only_its_tickets_refused() {
    let bed = MysqlBed::alone().await;
    let url = bed.server.url("root", "mysql");
    uninstall(&bed.mysql(), Some(&url)).await.unwrap();
    let gateway = serve(&bed).await;
    let mut app = bed.app(&gateway).await;
    let mut root = connect(&bed.url("root", gateway.address)).await;
    run_all(&mut root, &["create database test_shop", WRITE]).await;
    assert_eq!(code(&mut app, &job(&bed, 5)).await, "FN004");
    run_all(&mut app, &["rollback", WRITE]).await;

    let mut config = bed.mysql();
    config.guards.clear();
    bed.try_install(&config).await.unwrap();
    bed.begin_era().await;
    let triggers =
        "select count(*) from information_schema.triggers where trigger_schema = database()";
    assert_eq!(number(&mut root, triggers).await, 0);
    run_all(&mut app, &[&job(&bed, 5), WRITE]).await;
    let (_, text) = refused(run(&mut root, &job(&bed, 5)).await);
    assert!(text.contains("allow_superusers"), "{text}");

    let xa = [
        "xa start 'x'",
        WRITE,
        "xa end 'x'",
        "xa prepare 'x'",
        "xa commit 'x'",
    ];
    run_all(&mut app, &xa).await;
    run_all(&mut app, &[&job(&bed, 5)]).await;
    assert_eq!(code(&mut app, xa[0]).await, "0A000");
    assert_eq!(writes(&bed).await, 4);
}

#[tokio::test]
async fn a_backup_lock_stops_neither_reads_nor_logins() {
    let bed = MysqlBed::alone().await;
    let gateway = bed.gateway().await;
    let (mut app, mut backup) = (bed.app(&gateway).await, bed.admin().await);
    run_all(&mut app, &["begin", &job(&bed, 5)]).await;
    run_all(&mut backup, &["flush tables with read lock"]).await;
    run_all(&mut app, &["commit", "select count(*) from free"]).await;
    app.reset().await.unwrap();
    run_all(&mut app, &["select * from orders"]).await;
    run_all(&mut bed.app(&gateway).await, &["select * from orders"]).await;
    run_all(&mut backup, &["unlock tables"]).await;
    until(async || number(&mut backup, "select count(*) from fence.session").await == 0).await;
    let present = bed.present(&[("orders/1", 6)]);
    run_all(&mut app, &[&present, "delete from orders"]).await;
}

#[tokio::test]
async fn a_registration_of_an_earlier_run_ends_no_connection_with_its_number() {
    let bed = MysqlBed::alone().await;
    let (mut admin, mut bystander) = (bed.admin().await, bed.bypass().await);
    let (id, boot, binding) = (bystander.id(), bed.boot().await, (3_i64 << 61) + 2);
    let restart: [&str; 6] = [
        &format!("call fence.admit('job', '5', 1, {id}, {boot}, {binding}, 0)"),
        "update fence.hw set token = 6 where lck = 'job'",
        "update fence.session set started = started - 1",
        "update fence.boot set started = started - 1",
        "call fence.identify(connection_id())",
        "call fence.end_older('job', '6', 1, 0, true)",
    ];
    run_all(&mut admin, &restart).await;
    bed.begin_era().await;
    run_all(&mut bystander, &[WRITE]).await;
}
