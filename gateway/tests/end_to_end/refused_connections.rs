//! A server that refuses the gateway's new connections, because it is full or the password has
//! changed, and serves the open ones as before. Holders and other clients must not notice.

mod hung;
#[cfg(target_os = "linux")]
mod idle;

use gateway_fixtures::redis::{Client, RedisBed};
use gateway_fixtures::{Database, Fixture, GatewayConfig, Watched, until};

/// More sessions than the gateway has connections for admissions.
const SESSIONS: u64 = 6;

const WRITE: &str = "update orders set n = n + 1 where id = 1";

async fn serve(settings: GatewayConfig) -> Watched {
    let gateway = Watched::start(settings).await;
    until(async || gateway.is_ready().await).await;
    gateway
}

/// Makes the SQL server refuse the gateway's new connections.
async fn refuse_gateway(fixture: &Fixture) {
    let refuse = fixture.kind.choose(
        "alter role fence_gateway connection limit 0",
        "alter user fence_gateway@'%' identified by 'rotated'",
    );
    fixture.sql(refuse).await;
}

async fn serve_over_the_open_connections(fixture: &Fixture) -> Watched {
    let gateway = serve(fixture.settings()).await;
    refuse_gateway(fixture).await;
    // Each holder stays in its transaction, so that the next one has to end it.
    let mut sessions = Vec::new();
    for token in 1..=SESSIONS {
        let mut session = fixture
            .holder(gateway.address, &[("orders/1", token)])
            .await;
        session.run_all(&["begin", WRITE]).await;
        sessions.push(session);
    }
    sessions.pop().unwrap().run("commit").await;
    for mut stale in sessions {
        stale.refusal("commit").await;
    }
    gateway
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn postgresql_holders_are_served_over_the_open_connections() {
    let fixture = Fixture::alone(Database::Postgres).await;
    let gateway = serve_over_the_open_connections(&fixture).await;

    // The gateway stops sharing one connection once it can open others.
    let own = fixture.connection_count_query("fence_gateway");
    let own = own + " and query not like '%pg_is_in_recovery%'";
    let mut admin = fixture.admin().await;
    admin
        .run("alter role fence_gateway connection limit -1")
        .await;
    let latest = [("orders/1", SESSIONS)];
    until(async || {
        fixture.holder(gateway.address, &latest).await;
        admin.number(&own).await > 3
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mariadb_holders_are_served_over_the_open_connections() {
    serve_over_the_open_connections(&Fixture::alone(Database::Mysql).await).await;
}

/// Starts a gateway whose first admission needs no lock service.
async fn serve_redis(bed: &RedisBed) -> Watched {
    let first = bed.gateway().await;
    bed.holder(first.address, &[("stock/1", 1)]).await;
    serve(bed.settings()).await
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
    // A periodic check that cannot run stops nothing.
    until(async || gateway.metric("problems").await > 0.0).await;
    assert!(gateway.metric("fence_open").await < 1.0);
    assert!(gateway.is_ready().await);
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
            tokio::time::sleep(gateway_core::limits::SURVEY_PAUSE_MIN).await;
            write_as_holder(&mut holder, token).await;
        }
        assert!(gateway.is_ready().await);
    }
}
