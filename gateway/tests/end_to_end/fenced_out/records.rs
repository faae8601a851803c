//! Reads the records of a gateway, from a process's pages or in the test's own process.

use std::sync::Arc;

use gateway::kinds::AnySection;
use gateway_core::telemetry::Report;
use gateway_fixtures::{Fixture, Running, granting, verifier};
use gateway_mysql as mysql;
use gateway_postgres as postgres;
use tokio::net::TcpListener;

/// Starts a gateway whose lock service confirms the logins of `app` under this lock. Also returns a
/// function that reads its report.
pub(super) async fn for_logins(
    fixture: &Fixture,
    lock: &str,
) -> (Running, Box<dyn Fn() -> Report>) {
    let settings = fixture.settings().with("sweep_interval = 'off'");
    let config = fixture.parse(&settings.with_server("fenced_users = ['app']"));
    let cell = Arc::new(granting(&[lock], 100));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let (serving, report): (_, Box<dyn Fn() -> Report>) = match AnySection::of(&config.upstream) {
        AnySection::Postgres(server) => {
            let it = Arc::new(postgres::Gateway::new(&config, server, verifier(), cell).unwrap());
            (it.clone().serve(listener), Box::new(move || it.report()))
        }
        AnySection::Mysql(server) => {
            let it = Arc::new(mysql::Gateway::new(&config, server, verifier(), cell).unwrap());
            (it.clone().serve(listener), Box::new(move || it.report()))
        }
        _ => panic!("not an SQL server"),
    };
    let task = tokio::spawn(serving);
    (Running { address, task }, report)
}
