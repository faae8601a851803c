//! Edge cases that apply to every kind of server: several gateways that restart, the highest
//! tokens, lock names that almost match a rule, idle sessions, and writers that cannot be ended.

use std::time::Duration;

use gateway::rules::{LockPattern, TableLock, TableRule};
use mysql_async::prelude::Queryable;
use rustix::process::{Pid, Signal, kill_process};

use crate::common::mysql::{self, MysqlBed, run};
use crate::common::presenting::{transact_in_mysql, transact_in_postgres};
use crate::common::redis::{self, RedisBed};
use crate::common::{Bed, Running, in_time, present, refused, ticket, until};

/// Tokens that a floating-point or signed number could confuse with their successors.
const HIGH_TOKENS: [u64; 4] = [(1 << 53) - 1, 1 << 53, (1 << 53) + 1, (1 << 63) - 2];

const WRITE: &str = "update orders set n = n + 1 where id = 1";

/// A test's interface to a server of any kind that has the fence installed.
trait Server {
    type App: App;
    async fn gateway(&self) -> Running;
    async fn app(&self, gateway: &Running) -> Self::App;
}

/// An application's session. Refusals are returned as their codes.
trait App {
    /// Presents a ticket, and keeps it for later writes. In SQL, each transaction presents it.
    async fn show(&mut self, lock: &str, token: u64) -> Result<(), String>;
    /// Writes to a resource that `orders/%` guards.
    async fn write(&mut self) -> Result<(), String>;
    /// Writes to an unguarded resource, and returns the server's ID for this connection.
    async fn number(&mut self) -> String;
}

fn code<T>(outcome: Result<T, tokio_postgres::Error>) -> Result<(), String> {
    outcome
        .map(drop)
        .map_err(|error| refused::<()>(Err(error)).0)
}

struct PostgresApp {
    client: tokio_postgres::Client,
    ticket: String,
}

impl Server for Bed {
    type App = PostgresApp;

    async fn gateway(&self) -> Running {
        self.0.gateway().await
    }

    async fn app(&self, gateway: &Running) -> PostgresApp {
        PostgresApp {
            client: Bed::app(self, gateway).await,
            ticket: String::new(),
        }
    }
}

impl App for PostgresApp {
    async fn show(&mut self, lock: &str, token: u64) -> Result<(), String> {
        self.ticket = ticket(lock, token);
        code(transact_in_postgres(&self.client, &self.ticket, &[]).await)
    }

    async fn write(&mut self) -> Result<(), String> {
        code(transact_in_postgres(&self.client, &self.ticket, &[WRITE]).await)
    }

    async fn number(&mut self) -> String {
        let sql = "insert into free values (1) on conflict (id) do update set n = free.n + 1 \
                   returning pg_backend_pid()::text";
        self.client.query_one(sql, &[]).await.unwrap().get(0)
    }
}

struct MysqlApp {
    conn: mysql_async::Conn,
    database: String,
    ticket: String,
}

impl Server for MysqlBed {
    type App = MysqlApp;

    async fn gateway(&self) -> Running {
        self.0.gateway().await
    }

    async fn app(&self, gateway: &Running) -> Self::App {
        MysqlApp {
            conn: MysqlBed::app(self, gateway).await,
            database: self.database.clone(),
            ticket: String::new(),
        }
    }
}

impl App for MysqlApp {
    async fn show(&mut self, lock: &str, token: u64) -> Result<(), String> {
        self.ticket = ticket(&format!("{}/{lock}", self.database), token);
        let presented = transact_in_mysql(&mut self.conn, &self.ticket, &[]).await;
        presented.map_err(|error| mysql::refused::<()>(Err(error)).0)
    }

    async fn write(&mut self) -> Result<(), String> {
        let written = transact_in_mysql(&mut self.conn, &self.ticket, &[WRITE]).await;
        written.map_err(|error| mysql::refused::<()>(Err(error)).0)
    }

    async fn number(&mut self) -> String {
        run(&mut self.conn, "update free set n = n + 1")
            .await
            .unwrap();
        let number = self.conn.query_first("select connection_id()").await;
        number.unwrap().unwrap()
    }
}

impl Server for RedisBed {
    type App = redis::Client;

    async fn gateway(&self) -> Running {
        RedisBed::gateway(self).await
    }

    async fn app(&self, gateway: &Running) -> redis::Client {
        RedisBed::app(self, gateway.address).await
    }
}

fn said(reply: &str) -> Result<(), String> {
    match reply.strip_prefix("-FENCED ") {
        Some(refusal) => Err(refusal.chars().take(5).collect()),
        None if reply.starts_with('-') => panic!("not the fence's: {reply}"),
        None => Ok(()),
    }
}

impl App for redis::Client {
    async fn show(&mut self, lock: &str, token: u64) -> Result<(), String> {
        said(&redis::Client::show(self, &[(lock, token)]).await)
    }

    async fn write(&mut self) -> Result<(), String> {
        said(&self.ask(&["INCR", "orders:n"]).await)
    }

    async fn number(&mut self) -> String {
        assert!(self.ask(&["INCR", "free:n"]).await.starts_with(':'));
        self.ask(&["CLIENT", "ID"]).await
    }
}

fn stale() -> Result<(), String> {
    Err("FN001".into())
}

/// Moves a lock between clients of three gateways, which restart in turn.
async fn several_gateways_are_one_fence(server: &impl Server) {
    let mut gateways = Vec::new();
    for _ in 0..3 {
        gateways.push(server.gateway().await);
    }
    let mut idle = server.app(&gateways[2]).await;
    idle.show("orders/1", 9).await.unwrap();
    idle.write().await.unwrap();
    let number = idle.number().await;
    let mut older = server.app(&gateways[0]).await;
    for token in 10..22 {
        let at = token as usize % gateways.len();
        let mut newer = server.app(&gateways[at]).await;
        newer.show("orders/1", token).await.unwrap();
        newer.write().await.unwrap();
        assert_eq!(older.show("orders/1", token - 1).await, stale(), "{token}");
        // An idle client stays connected, whichever gateway has shut out its token.
        assert_eq!(idle.write().await, stale(), "{token}");
        assert_eq!(idle.number().await, number, "{token}");
        if at < 2 {
            gateways[at] = server.gateway().await;
            newer = server.app(&gateways[at]).await;
            newer.show("orders/1", token).await.unwrap();
        }
        newer.write().await.unwrap();
        older = newer;
    }
    idle.show("orders/1", 30).await.unwrap();
    idle.write().await.unwrap();
    assert_eq!(older.write().await, stale());
}

/// Checks that no database or driver treats tokens as floating-point or overflows their sign.
async fn tokens_keep_their_last_digit(server: &impl Server) {
    let gateway = server.gateway().await;
    let (mut old, mut new) = (server.app(&gateway).await, server.app(&gateway).await);
    for token in HIGH_TOKENS {
        old.show("orders/7", token).await.unwrap();
        old.write().await.unwrap();
        new.show("orders/7", token + 1).await.unwrap();
        assert_eq!(old.write().await, stale(), "{token}");
        assert_eq!(old.show("orders/7", token).await, stale(), "{token}");
        new.write().await.unwrap();
    }
    // A token of 2^63 is refused, because no cell would give it out.
    assert_eq!(old.show("orders/7", 1 << 63).await, Err("FN003".into()));
}

async fn a_lock_named_almost_so_covers_nothing(server: &impl Server) {
    let gateway = server.gateway().await;
    let mut app = server.app(&gateway).await;
    for lock in [
        "orders",
        "orders2/1",
        "order/s/1",
        "Orders/1",
        "stock/orders/1",
    ] {
        app.show(lock, 40).await.unwrap();
        assert_eq!(app.write().await, Err("FN002".into()), "{lock}");
    }
}

async fn everything(server: &impl Server) {
    several_gateways_are_one_fence(server).await;
    tokens_keep_their_last_digit(server).await;
    a_lock_named_almost_so_covers_nothing(server).await;
}

#[tokio::test]
async fn postgresql_refuses_stale_holders_in_edge_cases() {
    everything(&Bed::new().await).await;
}

#[tokio::test]
async fn mariadb_refuses_stale_holders_in_edge_cases() {
    everything(&MysqlBed::new().await).await;
}

#[tokio::test]
async fn redis_refuses_stale_holders_in_edge_cases() {
    everything(&RedisBed::new().await).await;
}

#[tokio::test]
async fn the_next_token_ends_a_start_up_tickets_connection_on_another_postgresql_gateway() {
    let bed = Bed::new().await;
    let gateways = [bed.gateway().await, bed.gateway().await];
    for token in HIGH_TOKENS {
        let old = bed
            .holder(gateways[0].address, &[("orders/1", token)])
            .await;
        let new = bed
            .holder(gateways[1].address, &[("orders/1", token + 1)])
            .await;
        new.batch_execute("update orders set v = 'new'")
            .await
            .unwrap();
        assert!(
            old.batch_execute("update orders set v = 'old'")
                .await
                .is_err()
        );
        assert_eq!(bed.value("orders").await, "new");
        let again = bed
            .try_holder(gateways[0].address, &[("orders/1", token)])
            .await;
        assert_eq!(refused(again).0, "FN001", "{token}");
    }
}

#[tokio::test]
async fn the_next_token_ends_a_start_up_tickets_connection_on_another_mariadb_gateway() {
    let bed = MysqlBed::new().await;
    let gateways = [bed.gateway().await, bed.gateway().await];
    for token in HIGH_TOKENS {
        let mut old = bed
            .holder(gateways[0].address, &[("orders/1", token)])
            .await;
        let mut new = bed
            .holder(gateways[1].address, &[("orders/1", token + 1)])
            .await;
        run(&mut new, "update orders set v = 'new'").await.unwrap();
        assert!(run(&mut old, "update orders set v = 'old'").await.is_err());
        assert_eq!(bed.value("orders").await, "new");
        let again = bed
            .try_holder(gateways[0].address, &[("orders/1", token)])
            .await;
        assert_eq!(mysql::refused(again).0, "FN001", "{token}");
    }
}

#[tokio::test]
async fn a_rule_that_names_one_lock_takes_none_below_it() {
    let (postgres, mariadb) = (Bed::new().await, MysqlBed::new().await);
    let lock = LockPattern::parse("a").unwrap();
    let mut config = postgres.postgres();
    config.guards = vec![TableRule::parse("free", TableLock::Any(lock)).unwrap()];
    let url = postgres.server.url("postgres", &postgres.database);
    gateway::backend::postgres::install::install(&config, Some(&url))
        .await
        .unwrap();
    let gateway = postgres.gateway().await;
    let write = "insert into free values (7, 'x')";
    for lock in ["a/b", "b/a", "aa"] {
        let app = postgres.holder(gateway.address, &[(lock, 5)]).await;
        assert_eq!(refused(app.batch_execute(write).await).0, "FN002", "{lock}");
    }
    let app = postgres.holder(gateway.address, &[("a", 5)]).await;
    app.batch_execute(write).await.unwrap();

    let mut config = mariadb.mysql();
    let lock = LockPattern::parse(&format!("{}/a", mariadb.database)).unwrap();
    let table = format!("{}.free", mariadb.database);
    config.guards = vec![TableRule::parse(&table, TableLock::Any(lock)).unwrap()];
    mariadb.try_install(&config).await.unwrap();
    let gateway = mariadb.gateway().await;
    let write = "insert into free (id, v) values (7, 'x')";
    for lock in ["a/b", "b/a", "aa"] {
        let mut app = mariadb.holder(gateway.address, &[(lock, 5)]).await;
        let refused = mysql::refused(run(&mut app, write).await);
        assert_eq!(refused.0, "FN002", "{lock}");
    }
    let mut app = mariadb.holder(gateway.address, &[("a", 5)]).await;
    run(&mut app, write).await.unwrap();
}

fn signal(backend: &str, signal: Signal) {
    let pid = Pid::from_raw(backend.parse().unwrap()).unwrap();
    kill_process(pid, signal).unwrap();
}

/// Presents a ticket for `orders/1` until the answer is not a timeout. A stall of the machine can
/// use up a short `admission_timeout`.
async fn answer(app: &mut impl App, token: u64) -> Result<(), String> {
    in_time(async {
        loop {
            match app.show("orders/1", token).await {
                Err(code) if code == "FN004" => {}
                answer => return answer,
            }
        }
    })
    .await
}

#[tokio::test]
async fn a_stuck_postgresql_writer_blocks_admission() {
    let bed = Bed::new().await;
    let gateway = bed
        .gateway_with(|config| config.admission_timeout = Duration::from_secs(2))
        .await;
    let mut old = Server::app(&bed, &gateway).await;
    let mut new = Server::app(&bed, &gateway).await;
    answer(&mut old, 5).await.unwrap();
    let backend = old.number().await;
    for sql in ["begin", &present(&[("orders/1", 5)]), WRITE] {
        old.client.batch_execute(sql).await.unwrap();
    }
    // Simulate a backend that is stuck in a system call.
    signal(&backend, Signal::STOP);
    for _ in 0..2 {
        // Retry, because on a stalled machine the admission may time out before it has found the
        // older writer.
        until(async || {
            let (code, message) =
                refused(transact_in_postgres(&new.client, &ticket("orders/1", 6), &[]).await);
            assert_eq!(code, "FN004", "{message}");
            message.ends_with("terminated, and have not ended: 1 (FN004)")
        })
        .await;
    }
    // The older token is refused for other clients too, although the newer token's admission has
    // not finished.
    let mut late = Server::app(&bed, &gateway).await;
    assert_eq!(answer(&mut late, 5).await, stale());
    signal(&backend, Signal::CONT);
    answer(&mut new, 6).await.unwrap();
    new.write().await.unwrap();
    assert!(old.client.batch_execute("commit").await.is_err());
    let admin = bed.admin().await;
    let written = "select n from orders where id = 1";
    assert_eq!(
        admin
            .query_one(written, &[])
            .await
            .unwrap()
            .get::<_, i32>(0),
        1
    );
}

#[tokio::test]
async fn a_stuck_mariadb_transaction_blocks_admission() {
    let bed = MysqlBed::new().await;
    let gateway = bed
        .gateway_with(|config| config.admission_timeout = Duration::from_secs(1))
        .await;
    let mut new = Server::app(&bed, &gateway).await;
    let mut old = None;
    until(async || {
        old = bed
            .try_holder(gateway.address, &[("orders/1", 5)])
            .await
            .ok();
        old.is_some()
    })
    .await;
    let mut old = old.unwrap();
    for sql in [
        "call xa_start()",
        "update orders set v = 'prepared'",
        "call xa_end()",
        "call xa_prepare()",
    ] {
        run(&mut old, sql).await.unwrap();
    }
    old.disconnect().await.unwrap();
    // Retry, because on a stalled machine the admission may time out before it has found the older
    // writer.
    until(async || {
        let (code, message) =
            mysql::refused(bed.try_holder(gateway.address, &[("orders/1", 6)]).await);
        assert_eq!(code, "FN004", "{message}");
        message.contains("an older holder's transaction") || message.contains("older sessions")
    })
    .await;
    let mut late = Server::app(&bed, &gateway).await;
    // Retry on a timeout: MySQL takes a while to notice that the newer holder's admission has
    // stopped waiting.
    assert_eq!(answer(&mut late, 5).await, stale());
    let mut admin = bed.admin().await;
    run(&mut admin, "call xa_rollback()").await.unwrap();
    answer(&mut new, 6).await.unwrap();
    transact_in_mysql(
        &mut new.conn,
        &new.ticket,
        &["update orders set v = 'new' where id = 1"],
    )
    .await
    .unwrap();
    assert_eq!(bed.value("orders").await, "new");
}
