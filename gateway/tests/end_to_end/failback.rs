//! A switchover that is rolled back although no remaining gateway saw the successor. The old
//! primary was only read-only, so its marks lack the holder that the successor admitted.

mod abandoned;

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use lockd::dev::DevCell;
use lockd_client::LockGuard;
use lockd_testbed::{Server, mariadb, postgres};
use rustix::process::Signal;

use crate::common::mysql::{self, MysqlBed};
use crate::common::presenting::connect_to_postgres;
use crate::common::{self, Bed, GatewayProcess, start_gateway, until};

/// A primary with the fence and a replica, in PostgreSQL or MariaDB.
trait Pair {
    type Session;

    /// The SQL statement that presents the ticket `$1` for one transaction.
    const PRESENT_LOCALLY: &'static str;

    fn servers(&mut self) -> (&Server, &mut Server);
    /// Returns the gateway's configuration with the primary as its only host.
    fn config_text(&self) -> String;
    /// Returns the name of the lock `orders/<id>` under the test's guard rules.
    fn lock(&self, id: u32) -> String;
    async fn set_read_only(&self, is_read_only: bool);
    fn promote(&self);
    async fn connect(&self, gateway: SocketAddr) -> Result<Self::Session, String>;
    async fn run(session: &mut Self::Session, sql: &str) -> Result<(), String>;

    /// Opens a session with this start-up ticket.
    async fn holder(&self, gateway: &GatewayProcess, ticket: &str)
    -> Result<Self::Session, String>;

    /// Presents the ticket in a new session and writes, until the gateway gives a final answer.
    async fn write(&self, gateway: &GatewayProcess, ticket: &str) -> Result<(), String> {
        let mut written = Ok(());
        until(async || {
            written = match self.holder(gateway, ticket).await {
                Ok(mut session) => Self::run(&mut session, WRITE).await,
                Err(error) => Err(error),
            };
            written.as_ref().err().is_none_or(|it| it.contains("FN001"))
        })
        .await;
        written
    }
}

const WRITE: &str = "update orders set n = n + 1 where id = 1";

struct Postgres(Bed, Server);

impl Pair for Postgres {
    type Session = tokio_postgres::Client;

    const PRESENT_LOCALLY: &'static str = "select set_config('fence.ticket', $1, true)";

    fn servers(&mut self) -> (&Server, &mut Server) {
        (&self.0.server, &mut self.1)
    }

    fn config_text(&self) -> String {
        self.0.config_text()
    }

    fn lock(&self, id: u32) -> String {
        format!("orders/{id}")
    }

    async fn set_read_only(&self, is_read_only: bool) {
        let admin = self.0.admin().await;
        let set = format!("alter system set default_transaction_read_only = {is_read_only}");
        for sql in [set.as_str(), "select pg_reload_conf()"] {
            admin.batch_execute(sql).await.unwrap();
        }
        let setting = "select current_setting('transaction_read_only')::boolean";
        until(async || {
            let row = self.0.admin().await.query_one(setting, &[]).await.unwrap();
            row.get::<_, bool>(0) == is_read_only
        })
        .await;
    }

    fn promote(&self) {
        postgres::replication::promote(&self.1).unwrap();
    }

    async fn connect(&self, gateway: SocketAddr) -> Result<Self::Session, String> {
        let session = common::try_connect(&self.0.url("app", gateway)).await;
        session.map_err(|error| format!("{error:?}"))
    }

    async fn holder(
        &self,
        gateway: &GatewayProcess,
        ticket: &str,
    ) -> Result<Self::Session, String> {
        let session = connect_to_postgres(&self.0.url("app", gateway.address), ticket).await;
        session.map_err(|error| format!("{error:?}"))
    }

    async fn run(session: &mut Self::Session, sql: &str) -> Result<(), String> {
        let done = session.batch_execute(sql).await;
        done.map_err(|error| format!("{error:?}"))
    }
}

struct Mariadb(MysqlBed, Server);

impl Pair for Mariadb {
    type Session = mysql_async::Conn;

    const PRESENT_LOCALLY: &'static str = "set @fence_transaction_ticket = $1";

    fn servers(&mut self) -> (&Server, &mut Server) {
        (&self.0.server, &mut self.1)
    }

    fn config_text(&self) -> String {
        self.0.default_config_text()
    }

    fn lock(&self, id: u32) -> String {
        format!("{}/orders/{id}", self.0.database)
    }

    async fn set_read_only(&self, is_read_only: bool) {
        let set = format!("set global read_only = {is_read_only}");
        mysql::run(&mut self.0.admin().await, &set).await.unwrap();
    }

    fn promote(&self) {
        mariadb::replication::catch_up(&self.1, &self.0.server).unwrap();
        mariadb::replication::promote(&self.1).unwrap();
    }

    async fn connect(&self, gateway: SocketAddr) -> Result<Self::Session, String> {
        let session = mysql::try_connect(&self.0.url("app", gateway)).await;
        session.map_err(|error| error.to_string())
    }

    async fn holder(
        &self,
        gateway: &GatewayProcess,
        ticket: &str,
    ) -> Result<Self::Session, String> {
        let url = self.0.url("app", gateway.address);
        let session = mysql::try_connect_with_tickets(&url, ticket).await;
        session.map_err(|error| error.to_string())
    }

    async fn run(session: &mut Self::Session, sql: &str) -> Result<(), String> {
        let done = mysql::run(session, sql).await;
        done.map_err(|error| error.to_string())
    }
}

fn ticket(guard: &LockGuard) -> String {
    guard.ticket().unwrap().to_string()
}

fn serve(dir: &Path, name: &str, text: &str) -> GatewayProcess {
    let file = dir.join(name);
    std::fs::write(&file, text).unwrap();
    start_gateway(&file)
}

async fn logical_bed() -> Bed {
    let server = common::start_server_with(|it| it.settings.push("wal_level = logical".into()));
    Bed::on(Arc::new(server)).await
}

/// Rolls a switchover back, and checks three gateways that never saw the successor: one that was
/// paused, one that starts afterwards, and one that knows only the old primary's address.
async fn roll_back_unseen<P: Pair>(mut pair: P) {
    let (cell, dir) = (DevCell::start(None).unwrap(), tempfile::tempdir().unwrap());
    let locks = lockd_client::Client::builder().config_file(cell.client_config());
    let locks = locks.unwrap().connect().await.unwrap();
    let (primary, replica) = pair.servers();
    let (primary, replica) = (primary.address(), replica.address());
    let cell_config = cell.gateway_config().display().to_string();
    let single = pair.config_text().replace("client.toml", &cell_config);
    let both = single.replace(&primary, &format!("{primary},{replica}"));
    let paused = serve(dir.path(), "paused", &both);
    let balanced = serve(dir.path(), "balanced", &single);

    let first = locks.lock(pair.lock(1)).acquire().await.unwrap();
    let kept = locks.lock(pair.lock(2)).acquire().await.unwrap();
    let stale = ticket(&first);
    let mut valid = pair.holder(&paused, &ticket(&kept)).await.unwrap();
    let mut idle = pair.holder(&paused, &stale).await.unwrap();
    let mut behind_balancer = pair.holder(&balanced, &stale).await.unwrap();
    let mut open = pair.connect(paused.address).await.unwrap();
    let present = P::PRESENT_LOCALLY.replace("$1", &format!("'{stale}'"));
    for sql in ["begin", &present, "update orders set n = 7 where id = 2"] {
        P::run(&mut open, sql).await.unwrap();
    }
    paused.signal(Signal::STOP);

    pair.set_read_only(true).await;
    pair.promote();
    first.release().await.unwrap();
    let second = locks.lock(pair.lock(1)).acquire().await.unwrap();
    let witness = serve(dir.path(), "witness", &both);
    pair.write(&witness, &ticket(&second)).await.unwrap();
    drop(witness);
    pair.servers().1.crash();
    pair.set_read_only(false).await;

    paused.signal(Signal::CONT);
    let started = serve(dir.path(), "started", &both);
    let late = [
        ("open transaction", P::run(&mut open, "commit").await),
        ("open session", P::run(&mut idle, WRITE).await),
        (
            "open session, one address",
            P::run(&mut behind_balancer, WRITE).await,
        ),
        ("paused gateway", pair.write(&paused, &stale).await),
        ("new gateway", pair.write(&started, &stale).await),
        ("one address", pair.write(&balanced, &stale).await),
    ];
    let accepted: Vec<_> = late.iter().filter(|(_, result)| result.is_ok()).collect();
    assert!(accepted.is_empty(), "stale writes: {accepted:?}");
    // A holder whose lock did not change hands keeps its session.
    P::run(&mut valid, WRITE).await.unwrap();
    // The gateway does not rely on an admission of the previous term.
    let again = P::run(&mut valid, &present).await.unwrap_err();
    assert!(again.contains("FN001"), "{again}");
    for gateway in [&paused, &started, &balanced] {
        pair.write(gateway, &ticket(&second)).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unseen_postgresql_successor_still_fences_old_holders() {
    let bed = logical_bed().await;
    let standby = postgres::replica(&bed.server).unwrap();
    Box::pin(roll_back_unseen(Postgres(bed, standby))).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unseen_mariadb_successor_still_fences_old_holders_mariadb_only() {
    mysql::require_mariadb("its statements for replication differ");
    let start = |id: &str| mysql::start_server(&[id, "--log-slave-updates", "--gtid-strict-mode"]);
    let (primary, replica) = (start("--server-id=1"), start("--server-id=2"));
    mariadb::replication::follow(&replica, &primary).unwrap();
    let bed = MysqlBed::on(Arc::new(primary)).await;
    Box::pin(roll_back_unseen(Mariadb(bed, replica))).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_server_needs_no_lock_service_at_start() {
    // The test fixture's client configuration names no running cell, so the gateway has no lock
    // service.
    let bed = Bed::new().await;
    let by_name = bed.server.address().replace("127.0.0.1", "localhost");
    let text = bed.config_text().replace(&bed.server.address(), &by_name);
    let gateway = serve(bed.dir.path(), "gateway.toml", &text);
    let session = bed.holder(gateway.address, &[("orders/1", 5)]).await;
    session.batch_execute(WRITE).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn check_names_the_setting_for_a_logging_server_without_a_replica() {
    let (plain, logical, mysql) = (Bed::new().await, logical_bed().await, MysqlBed::new().await);
    for (text, has_note) in [
        (plain.config_text(), false),
        (logical.config_text(), true),
        (format!("failover = true\n{}", logical.config_text()), false),
        (mysql.default_config_text(), true),
        (mysql.config_text(), false),
    ] {
        let file = plain.dir.path().join("gateway.toml");
        std::fs::write(&file, &text).unwrap();
        let (_, said) = common::run_gateway(&["check"], &file);
        assert!(said.contains("the fence holds"), "{said}");
        assert_eq!(said.contains("failover = false"), has_note, "{text}{said}");
    }
}
