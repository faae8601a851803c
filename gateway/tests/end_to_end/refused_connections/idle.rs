//! After bursts and reloads, an idle gateway keeps three connections, which suffice on a full
//! server.

use std::time::Duration;

use gateway_fixtures::mysql::{self, MysqlBed};
use gateway_fixtures::redis::RedisBed;
use gateway_fixtures::{Database, Fixture, Watched, in_time, until};
use lockd_runtime::status_socket::{self, Answer};

use super::{SESSIONS, WRITE, refuse_gateway, serve, serve_redis, write_as_holder};

const IDLE_CONNECTIONS_MAX: i64 = 3;

/// Reloads the gateway with another user in `fenced_users`, and waits for the result.
async fn reload(fixture: &Fixture, gateway: &Watched, number: u64) {
    let users = Vec::from_iter((1..=number).map(|it| format!("user{it}")));
    gateway.reload(
        fixture
            .settings()
            .with_server(&format!("fenced_users = {users:?}")),
    );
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

/// Checks the gateway's connections after the reloads and once it is idle, and refuses new ones.
async fn refuse_once_idle(fixture: &Fixture, most: i64) {
    let mut admin = fixture.admin().await;
    let own = fixture.connection_count_query("fence_gateway");
    // Without sharing, each gateway instance would have two connections or more.
    let connections = admin.number(&own).await;
    assert!(connections.unsigned_abs() < 2 * SESSIONS, "{connections}");
    until_idle(most, async || admin.number(&own).await).await;
    refuse_gateway(fixture).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_idle_gateway_spares_postgresql_and_still_ends_a_holder() {
    let fixture = Fixture::alone(Database::Postgres).await;
    let gateway = serve(fixture.settings().with_server("fenced_users = []")).await;
    // Each session keeps its gateway instance alive.
    let mut sessions = Vec::new();
    for number in 1..=SESSIONS {
        let lock = format!("orders/{number}");
        sessions.push(fixture.holder(gateway.address, &[(&lock, 1)]).await);
        reload(&fixture, &gateway, number).await;
    }
    refuse_once_idle(&fixture, 2).await;

    sessions[0].run_all(&["begin", WRITE]).await;
    let mut successor = fixture.holder(gateway.address, &[("orders/1", 2)]).await;
    successor.run(WRITE).await;
    sessions[0].refusal("commit").await;
    // A session of a replaced instance is still admitted.
    let further = gateway_fixtures::under(&[("stock/1", 1)], "update stock set n = 1");
    sessions[1].run(&further).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_idle_gateway_spares_mariadb_and_still_ends_a_holder() {
    let bed = MysqlBed::alone().await;
    let gateway = serve(bed.settings().with_server("fenced_users = []")).await;
    let mut sessions = Vec::new();
    for number in 1..=SESSIONS {
        let mut session = bed.log_in("app", gateway.address).await.unwrap();
        let ticket = bed.tickets(&[("orders/1", number)]);
        session.transact(&ticket, &[WRITE]).await.unwrap();
        sessions.push(session);
        reload(&bed, &gateway, number).await;
    }
    refuse_once_idle(&bed, IDLE_CONNECTIONS_MAX).await;

    // The gateway cannot ask this writer to leave, so it needs both connections of its reserve.
    let mut stale = bed.unbound_holder(&[("orders/2", 1)]).await;
    mysql::run_all(&mut stale, &["begin", WRITE]).await;
    let ticket = bed.tickets(&[("orders/2", 2)]);
    sessions[0].transact(&ticket, &[WRITE]).await.unwrap();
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
