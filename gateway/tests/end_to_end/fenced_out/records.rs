//! Reads the records of a gateway, from a process's pages or in the test's own process.

use std::sync::Arc;

use gateway::kinds::AnySection;
use gateway_core::telemetry::{FencedOut, Report};
use gateway_fixtures::metrics::metric;
use gateway_fixtures::{Fixture, Running, Watched, granting, until, verifier};
use gateway_mysql as mysql;
use gateway_postgres as postgres;
use serde_json::Value;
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

impl Watched {
    pub(super) async fn json(&self, path: &str) -> Value {
        let answer = self.page(path).await;
        serde_json::from_str(answer.split_once("\r\n\r\n").unwrap().1).expect(&answer)
    }

    pub(super) async fn records(&self) -> Vec<FencedOut> {
        serde_json::from_value(self.json("/clients").await["fenced_out"].take()).unwrap()
    }

    /// Waits for a record of this lock that satisfies the condition, and checks that the lock has
    /// no other.
    pub(super) async fn record(&self, lock: &str, is: impl Fn(&FencedOut) -> bool) -> FencedOut {
        let of_lock = async || {
            let records = self.records().await.into_iter();
            Vec::from_iter(records.filter(|it| it.lock == lock))
        };
        until(async || of_lock().await.iter().any(&is)).await;
        let [record] = of_lock().await.try_into().unwrap();
        record
    }

    pub(super) async fn ended_holders(&self, side: &str) -> u64 {
        self.sum("ended_holders", &format!("side=\"{side}\"")).await
    }

    /// Adds up the series of a metric that have this label.
    pub(super) async fn sum(&self, name: &str, label: &str) -> u64 {
        let (name, metrics) = (format!("lockd_gateway_{name}"), self.page("/metrics").await);
        let lines = metrics.lines().filter(|line| line.starts_with(&name));
        let lines = lines.filter(|line| line.contains(label));
        lines.map(|line| metric(line, &name, "") as u64).sum()
    }
}
