//! Changing the gateway's own password in MariaDB and Redis while it serves, and the passwords that
//! remote clients need. `postgres::administration` covers the change in PostgreSQL.

mod remote_clients;
mod remote_redis_clients;

use std::fs;

use gateway_fixtures::mysql::{MysqlBed, run};
use gateway_fixtures::presenting::Presenter;
use gateway_fixtures::{Database, Fixture, GatewayConfig, run_gateway};

/// Changes the password in the file and in the server between two admissions. `disconnect` must end
/// the gateway's own connections.
async fn change_password(fixture: &Fixture, settings: GatewayConfig, disconnect: impl AsyncFn()) {
    let settings = settings.with_server("password_file = 'password'");
    let change = |password: &str| {
        fs::write(fixture.dir.path().join("password"), password).unwrap();
        let install = ["install", "--admin", &fixture.admin_url()];
        let (code, said) = run_gateway(&install, &settings.write(&fixture.dir));
        assert_eq!(code, Some(0), "{said}");
    };
    let [first, next] = [5, 6].map(|token| fixture.tickets(&[("orders/1", token)]));
    change("first\n");
    let gateway = fixture.gateway_of(&settings, |_| {}).await;
    let mut app = Presenter::connect(fixture.url("app", gateway.address)).await;
    app.show(first).await.unwrap();
    change("next\n");
    disconnect().await;
    app.show(next).await.unwrap();
    app.write().await.unwrap();
}

#[tokio::test]
async fn a_mariadb_gateway_survives_a_password_change() {
    let bed = MysqlBed::alone().await;
    let disconnect = async || {
        let mut admin = bed.admin().await;
        run(&mut admin, "kill user fence_gateway").await.unwrap();
        assert!(admin.affected_rows() > 0);
    };
    change_password(&bed, bed.settings(), disconnect).await;
}

#[tokio::test]
async fn a_redis_gateway_survives_a_password_change() {
    let fixture = Fixture::new(Database::Redis).await;
    let disconnect =
        async || assert_ne!(fixture.sql("CLIENT KILL USER lockd-gateway").await, ["0"]);
    let settings = fixture.settings().without("redis.password");
    change_password(&fixture, settings, disconnect).await;
}
