//! The first admissions after a restart, when the gateway remembers many closed connections.

use gateway_fixtures::cell::start_cell;
use gateway_fixtures::metrics::{get, metric};
use gateway_fixtures::mysql::{MysqlBed, connect, number, refused, run, run_all, try_connect};
use gateway_fixtures::{start_gateway, until};
use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use tokio::task::JoinSet;

const ABANDONED: i64 = 12;

/// Counts the calls of one of the fence's procedures in the general log.
async fn calls(admin: &mut Conn, procedure: &str) -> i64 {
    let sql = format!(
        "select count(*) from mysql.general_log \
         where command_type = 'Execute' and argument like 'call fence.{procedure}(%'"
    );
    number(admin, &sql).await
}

/// Abandons connections, restarts the server, and admits several sessions at once. Before that,
/// `meanwhile` gets a further session and the statement that presents a ticket. Returns the numbers
/// of readings of the process list and of calls for single connections.
async fn calls_after_restart(
    bed: &mut MysqlBed,
    meanwhile: impl AsyncFnOnce(&MysqlBed, &mut Conn, &str),
) -> (i64, i64) {
    let (cell, locks) = start_cell().await;
    let settings = bed.settings().with_cell(&cell.gateway_config());
    let gateway = start_gateway(&settings.with("metrics = 'unix:metrics'").write(&bed.dir));
    let url = bed.url("app", gateway.address);
    let held = locks.lock("job").acquire().await.unwrap();
    let present = bed.kind.present(&held.tickets());

    // Use up the low numbers, which other connections get after the restart.
    while bed.admin().await.id() < 200 {}
    for _ in 0..ABANDONED {
        let mut app = connect(&url).await;
        run_all(&mut app, &["begin", &present, "select * from free"]).await;
        app.disconnect().await.unwrap();
    }
    let server = bed.own_server();
    server.stop();
    server.run().unwrap();
    until(async || {
        let metrics = get(bed.dir.path(), "/metrics").await;
        metric(&metrics, "lockd_gateway_primary_changes", "") > 0.0
            && try_connect(&url).await.is_ok()
    })
    .await;
    meanwhile(bed, &mut connect(&url).await, &present).await;

    let mut admin = bed.admin().await;
    let log = "set global log_output = 'TABLE', global general_log = on";
    run_all(&mut admin, &[log]).await;
    let mut admissions = JoinSet::new();
    for _ in 0..3 {
        let (url, present) = (url.clone(), present.clone());
        admissions.spawn(async move {
            let work = ["begin", &present, "select * from free", "commit"];
            run_all(&mut connect(&url).await, &work).await;
        });
    }
    admissions.join_all().await;
    let readings = calls(&mut admin, "list_connections").await;
    (readings, calls(&mut admin, "end_abandoned").await)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_reading_serves_all_admissions() {
    let mut bed = MysqlBed::alone().await;
    let calls = Box::pin(calls_after_restart(&mut bed, async |_, _, _| {})).await;
    assert_eq!(calls, (1, 0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_definer_that_cannot_see_all_connections_admits_and_forgets_nothing() {
    let mut bed = MysqlBed::alone().await;
    let revoke = async |bed: &MysqlBed, app: &mut Conn, present: &str| {
        let revoke = "revoke process on *.* from fence_owner@localhost";
        run_all(&mut bed.admin().await, &[revoke]).await;
        let (code, message) = refused(run(app, present).await);
        assert!(
            code == "FN004" && message.contains("does not see"),
            "{message}"
        );
        bed.install().await;
    };
    let calls = Box::pin(calls_after_restart(&mut bed, revoke)).await;
    assert_eq!(calls, (1, 0));
}

#[tokio::test]
async fn the_gateway_reads_other_users_connections_only_on_the_named_server() {
    let bed = MysqlBed::new().await;
    let mut admin = bed.admin().await;
    let here: Option<String> = admin.query_first("select fence.here()").await.unwrap();
    let mut own = connect(&bed.server.url("fence_gateway", "")).await;
    let sql = "call fence.list_connections(?)";
    let listed: Vec<u32> = own.exec(sql, (here,)).await.unwrap();
    assert!(listed.contains(&admin.id()), "{listed:?}");
    let listed: Vec<u32> = own.exec(sql, ("another:3306/2",)).await.unwrap();
    assert!(listed.is_empty(), "{listed:?}");
}
