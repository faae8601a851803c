//! After bursts and reloads, an idle gateway keeps three connections, which suffice on a full
//! server.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use lockd_runtime::status_socket::{self, Answer};
use mysql_async::prelude::Queryable as _;
use rustix::process::Signal;

use super::{SESSIONS, WRITE, serve, serve_redis, write_as_holder};
use crate::common::mysql::{self, MysqlBed};
use crate::common::redis::RedisBed;
use crate::common::{self, Bed, GatewayProcess, in_time, until};

const IDLE_CONNECTIONS_MAX: i64 = 3;

/// Reloads the gateway with another user in `fenced_users`, and waits for the result.
async fn reload(gateway: &GatewayProcess, dir: &Path, number: u64) {
    let file = dir.join("gateway.toml");
    let text = std::fs::read_to_string(&file).unwrap();
    let list = format!("fenced_users = ['user{number}', ");
    std::fs::write(&file, text.replace("fenced_users = [", &list)).unwrap();
    gateway.signal(Signal::HUP);
    until(async || match status_socket::ask(gateway.address).await {
        Some(Answer::Status(status)) => status.in_use.is_some_and(|it| it.reloads == number),
        _ => false,
    })
    .await;
}

/// Waits until the gateway has closed its spare connections. That takes long, so it polls slowly.
async fn until_idle(most: i64, mut count: impl AsyncFnMut() -> i64) {
    in_time(async {
        while count().await > most {
            tokio::time::sleep(Duration::from_millis(250)).await;
        }
    })
    .await;
}

/// Without sharing, each gateway instance would have two connections or more.
#[track_caller]
fn assert_reloads_added_none(connections: i64) {
    assert!(connections.unsigned_abs() < 2 * SESSIONS, "{connections}");
}

fn with_fenced_users(text: &str) -> String {
    text.replace("\nurl = ", "\nfenced_users = []\nurl = ")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_idle_gateway_spares_postgresql_and_still_ends_a_holder() {
    let bed = Bed::on(Arc::new(common::start_server())).await;
    let gateway = serve(bed.dir.path(), &with_fenced_users(&bed.config_text())).await;
    let admin = bed.admin().await;
    let own = "select count(*) from pg_stat_activity where usename = 'fence_gateway'";
    let count = async || admin.query_one(own, &[]).await.unwrap().get::<_, i64>(0);
    // Each session keeps its gateway instance alive.
    let mut sessions = Vec::new();
    for number in 1..=SESSIONS {
        let lock = format!("orders/{number}");
        sessions.push(bed.holder(gateway.address, &[(&lock, 1)]).await);
        reload(&gateway, bed.dir.path(), number).await;
    }
    assert_reloads_added_none(count().await);
    until_idle(2, count).await;

    let full = "alter role fence_gateway connection limit 0";
    admin.batch_execute(full).await.unwrap();
    for sql in ["begin", WRITE] {
        sessions[0].batch_execute(sql).await.unwrap();
    }
    let successor = bed.holder(gateway.address, &[("orders/1", 2)]).await;
    successor.batch_execute(WRITE).await.unwrap();
    assert!(sessions[0].batch_execute("commit").await.is_err());
    // A session of a replaced instance is still admitted.
    let further = common::under(&[("stock/1", 1)], "update stock set n = 1");
    sessions[1].batch_execute(&further).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_idle_gateway_spares_mariadb_and_still_ends_a_holder() {
    let bed = MysqlBed::alone().await;
    let gateway = serve(bed.dir.path(), &with_fenced_users(&bed.config_text())).await;
    let mut admin = bed.admin().await;
    let own = "select count(*) from information_schema.processlist where user = 'fence_gateway'";
    let mut sessions = Vec::new();
    for number in 1..=SESSIONS {
        let mut session = mysql::connect(&bed.url("app", gateway.address)).await;
        let present = bed.present(&[("orders/1", number)]);
        mysql::run_all(&mut session, &["begin", &present, WRITE, "commit"]).await;
        sessions.push(session);
        reload(&gateway, bed.dir.path(), number).await;
    }
    assert_reloads_added_none(mysql::number(&mut admin, own).await);
    until_idle(IDLE_CONNECTIONS_MAX, async || {
        mysql::number(&mut admin, own).await
    })
    .await;

    let refuse = "alter user fence_gateway@'%' identified by 'rotated'";
    admin.query_drop(refuse).await.unwrap();
    // The gateway cannot ask this writer to leave, so it needs both connections of its reserve.
    let mut stale = bed.unbound_holder(&[("orders/2", 1)]).await;
    mysql::run_all(&mut stale, &["begin", WRITE]).await;
    let present = bed.present(&[("orders/2", 2)]);
    mysql::run_all(&mut sessions[0], &["begin", &present, WRITE, "commit"]).await;
    assert!(mysql::run(&mut stale, "commit").await.is_err());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_idle_gateway_spares_redis_and_still_ends_a_holder() {
    let bed = RedisBed::new().await;
    let gateway = serve_redis(&bed).await;
    let mut root = bed.root().await;
    let (mut stale, mut successor) = (
        bed.app(gateway.address).await,
        bed.app(gateway.address).await,
    );
    write_as_holder(&mut stale, 5).await;
    // While writes are paused, an admission keeps its connection, so other calls open theirs.
    assert_eq!(root.ask(&["CLIENT", "PAUSE", "2500", "WRITE"]).await, "+OK");
    write_as_holder(&mut stale, 6).await;
    let count = async || {
        let clients = root.ask(&["CLIENT", "LIST"]).await;
        i64::try_from(clients.matches("user=lockd-gateway").count()).unwrap()
    };
    until_idle(2, count).await;

    assert_eq!(root.ask(&["CONFIG", "SET", "maxclients", "1"]).await, "+OK");
    write_as_holder(&mut successor, 7).await;
    let said = stale.ask(&["SET", "orders:1", "stale"]).await;
    assert!(said.contains("FN001"), "{said}");
}
