//! A server that refuses the gateway's new connections, because it is full or the password has
//! changed, and serves the open ones as before. Holders and other clients must not notice.

#[cfg(target_os = "linux")]
mod idle;

use std::path::Path;
use std::sync::Arc;

use mysql_async::prelude::Queryable;

use crate::common::mysql::{self, MysqlBed};
use crate::common::redis::{Client, RedisBed};
use crate::common::{self, Bed, GatewayProcess, start_gateway, until};
use crate::monitoring::{get, metric};

/// More sessions than the gateway has connections for admissions.
const SESSIONS: u64 = 6;

const WRITE: &str = "update orders set n = n + 1 where id = 1";

async fn serve(dir: &Path, text: &str) -> GatewayProcess {
    let file = dir.join("gateway.toml");
    std::fs::write(&file, format!("metrics = \"unix:metrics\"\n{text}")).unwrap();
    let gateway = start_gateway(&file);
    until(async || is_ready(dir).await).await;
    gateway
}

async fn is_ready(dir: &Path) -> bool {
    get(dir, "/readyz").await.contains(" 200 ")
}

/// Waits for a periodic check that cannot run, and checks that it has stopped nothing.
async fn outlast_a_failed_check(dir: &Path) {
    let value = async |name: &str| metric(&get(dir, "/metrics").await, name, "");
    until(async || value("lockd_gateway_problems").await > 0.0).await;
    assert!(value("lockd_gateway_fence_open").await < 1.0);
    assert!(is_ready(dir).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn postgresql_holders_are_served_over_the_open_connections() {
    let bed = Bed::on(Arc::new(common::start_server())).await;
    let gateway = serve(bed.dir.path(), &bed.config_text()).await;
    let admin = bed.admin().await;
    let limit = |most: i32| format!("alter role fence_gateway connection limit {most}");
    admin.batch_execute(&limit(0)).await.unwrap();
    // Each holder stays in its transaction, so that the next one has to end it.
    let mut sessions = Vec::new();
    for token in 1..=SESSIONS {
        let session = bed.holder(gateway.address, &[("orders/1", token)]).await;
        for sql in ["begin", WRITE] {
            session.batch_execute(sql).await.unwrap();
        }
        sessions.push(session);
    }
    let last = sessions.pop().unwrap();
    last.batch_execute("commit").await.unwrap();
    for stale in sessions {
        assert!(stale.batch_execute("commit").await.is_err());
    }

    // The gateway stops sharing one connection once it can open others.
    let own = "select count(*) from pg_stat_activity where usename = 'fence_gateway' \
               and query not like '%pg_is_in_recovery%'";
    let count = async || admin.query_one(own, &[]).await.unwrap().get::<_, i64>(0);
    admin.batch_execute(&limit(-1)).await.unwrap();
    until(async || {
        bed.holder(gateway.address, &[("orders/1", SESSIONS)]).await;
        count().await > 3
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mariadb_holders_are_served_over_the_open_connections() {
    let bed = MysqlBed::alone().await;
    let gateway = serve(bed.dir.path(), &bed.config_text()).await;
    let rotate = "alter user fence_gateway@'%' identified by 'rotated'";
    bed.admin().await.query_drop(rotate).await.unwrap();
    // Each holder stays in its transaction, so that the next one has to end it.
    let mut sessions = Vec::new();
    for token in 1..=SESSIONS {
        let mut session = bed.holder(gateway.address, &[("orders/1", token)]).await;
        mysql::run_all(&mut session, &["begin", WRITE]).await;
        sessions.push(session);
    }
    let mut last = sessions.pop().unwrap();
    mysql::run(&mut last, "commit").await.unwrap();
    for mut stale in sessions {
        assert!(mysql::run(&mut stale, "commit").await.is_err());
    }
}

/// Starts a gateway whose first admission needs no lock service.
async fn serve_redis(bed: &RedisBed) -> GatewayProcess {
    let first = bed.gateway().await;
    bed.holder(first.address, &[("stock/1", 1)]).await;
    serve(bed.dir.path(), &bed.config_text()).await
}

async fn write_as_holder(client: &mut Client, token: u64) {
    assert_eq!(client.show(&[("orders/1", token)]).await, "+OK");
    assert_eq!(client.ask(&["SET", "orders:1", "x"]).await, "+OK");
}

async fn rotate_redis_password(bed: RedisBed) {
    let gateway = serve_redis(&bed).await;
    let mut root = bed.root().await;
    let rotate = ["ACL", "SETUSER", "lockd-gateway", "resetpass", ">rotated"];
    assert_eq!(root.ask(&rotate).await, "+OK");
    let mut first = bed.app(gateway.address).await;
    write_as_holder(&mut first, 5).await;
    outlast_a_failed_check(bed.dir.path()).await;
    write_as_holder(&mut first, 5).await;
    write_as_holder(&mut bed.app(gateway.address).await, 6).await;
    let stale = first.ask(&["SET", "orders:1", "stale"]).await;
    assert!(stale.contains("FN001"), "{stale}");
    assert!(!root.ask(&["ACL", "USERS"]).await.contains("fence::"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn both_redis_fences_outlast_a_rotated_password() {
    let (acl, data) = (RedisBed::new().await, RedisBed::in_data(&[]).await);
    let [acl, data] = [acl, data].map(|bed| Box::pin(rotate_redis_password(bed)));
    tokio::join!(acl, data);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_redis_serves_its_open_connections() {
    for bed in [RedisBed::new().await, RedisBed::in_data(&[]).await] {
        let gateway = serve_redis(&bed).await;
        let mut holder = bed.app(gateway.address).await;
        let fill = ["CONFIG", "SET", "maxclients", "1"];
        assert_eq!(bed.root().await.ask(&fill).await, "+OK");
        for token in 5..10 {
            let mut refused = Client::connect(gateway.address).await;
            assert_ne!(refused.ask(&["AUTH", "app", "app"]).await, "+OK");
            // A refused client makes the gateway probe the server over a new connection.
            tokio::time::sleep(gateway::limits::SURVEY_PAUSE_MIN).await;
            write_as_holder(&mut holder, token).await;
        }
        assert!(is_ready(bed.dir.path()).await);
    }
}
