//! A switchover that is rolled back although no remaining gateway saw the successor. The old
//! primary was only read-only, so its marks lack the holder that the successor admitted.

mod abandoned;
mod replicas;

use gateway_fixtures::presenting::present_in_query;
use gateway_fixtures::{
    Connection, Database, Failure, Fixture, LiveCell, Watched, mysql, start_server_with, until,
};
use lockd_testbed::{Server, mariadb, postgres};
use rustix::process::Signal;

const WRITE: &str = "update orders set n = n + 1 where id = 1";

/// A fenced primary, its replica, and a cell.
struct Pair {
    primary: Fixture,
    replica: Server,
    cell: LiveCell,
}

impl Pair {
    async fn postgres(primary: Fixture) -> Pair {
        Pair {
            replica: postgres::replica(&primary.server).unwrap(),
            primary,
            cell: LiveCell::start().await,
        }
    }

    async fn mariadb() -> Pair {
        mysql::require_mariadb("its statements for replication differ");
        let start = |id| mysql::start_server(&[id, "--log-slave-updates", "--gtid-strict-mode"]);
        let (primary, replica) = (start("--server-id=1"), start("--server-id=2"));
        mariadb::replication::follow(&replica, &primary).unwrap();
        Pair {
            primary: Fixture::on(Database::Mysql, primary).await,
            replica,
            cell: LiveCell::start().await,
        }
    }

    /// Starts a gateway that knows both servers.
    async fn serve_both(&self) -> Watched {
        let (primary, replica) = (self.primary.server.address(), self.replica.address());
        self.serve(&format!("{primary},{replica}")).await
    }

    /// Starts a gateway that has to find out by itself whether the server can fail over.
    async fn serve(&self, hosts: &str) -> Watched {
        let mut settings = self.cell.behind(self.primary.settings_at(hosts));
        if self.primary.kind == Database::Mysql {
            settings = settings.without("failover");
        }
        Watched::start(settings).await
    }

    /// Makes the primary read-only, and promotes the replica.
    async fn switch_over(&self) {
        self.set_read_only(true).await;
        if self.primary.kind == Database::Postgres {
            postgres::replication::promote(&self.replica).unwrap();
        } else {
            mariadb::replication::catch_up(&self.replica, &self.primary.server).unwrap();
            mariadb::replication::promote(&self.replica).unwrap();
        }
    }

    async fn set_read_only(&self, is_read_only: bool) {
        let mut admin = self.primary.admin().await;
        if self.primary.kind == Database::Mysql {
            admin
                .run(&format!("set global read_only = {is_read_only}"))
                .await;
            return;
        }
        let set = format!("alter system set default_transaction_read_only = {is_read_only}");
        admin.run_all(&[&set, "select pg_reload_conf()"]).await;
        let expected = [if is_read_only { "on" } else { "off" }];
        until(async || self.primary.sql("show transaction_read_only").await == expected).await;
    }

    /// Opens a session with this start-up ticket.
    async fn holder(&self, gateway: &Watched, ticket: &str) -> Result<Connection, Failure> {
        Connection::open_under(&self.primary.url("app", gateway.address), ticket).await
    }

    /// Presents the ticket in a new session and writes, until the gateway gives a final answer.
    async fn write(&self, gateway: &Watched, ticket: &str) -> Result<Vec<String>, Failure> {
        let mut written = Ok(Vec::new());
        until(async || {
            written = async { self.holder(gateway, ticket).await?.try_run(WRITE).await }.await;
            written.as_ref().err().is_none_or(|it| it.contains("FN001"))
        })
        .await;
        written
    }
}

async fn logical_postgres() -> Fixture {
    let server = start_server_with(|it| it.settings.push("wal_level = logical".into()));
    Fixture::on(Database::Postgres, server).await
}

/// Rolls a switchover back, and checks three gateways that never saw the successor: one that was
/// paused, one that starts afterwards, and one that knows only the old primary's address.
async fn roll_back_unseen(mut pair: Pair) {
    let paused = pair.serve_both().await;
    let balanced = pair.serve(&pair.primary.server.address()).await;

    let lock = pair.primary.lock("orders/1");
    let first = pair.cell.acquire(&lock).await;
    let kept = pair.cell.acquire(&pair.primary.lock("orders/2")).await;
    let stale = first.tickets();
    let mut valid = pair.holder(&paused, &kept.tickets()).await.unwrap();
    let mut idle = pair.holder(&paused, &stale).await.unwrap();
    let mut behind_balancer = pair.holder(&balanced, &stale).await.unwrap();
    let mut open = pair.primary.app(paused.address).await;
    let present = present_in_query(pair.primary.kind, &stale);
    let write = "update orders set n = 7 where id = 2";
    open.run_all(&["begin", &present, write]).await;
    paused.signal(Signal::STOP);

    pair.switch_over().await;
    first.release().await.unwrap();
    let second = pair.cell.acquire(&lock).await;
    let witness = pair.serve_both().await;
    pair.write(&witness, &second.tickets()).await.unwrap();
    drop(witness);
    pair.replica.crash();
    pair.set_read_only(false).await;

    paused.signal(Signal::CONT);
    let started = pair.serve_both().await;
    let late = [
        ("open transaction", open.try_run("commit").await),
        ("open session", idle.try_run(WRITE).await),
        ("balanced session", behind_balancer.try_run(WRITE).await),
        ("paused gateway", pair.write(&paused, &stale).await),
        ("new gateway", pair.write(&started, &stale).await),
        ("one address", pair.write(&balanced, &stale).await),
    ];
    let accepted: Vec<_> = late.iter().filter(|(_, result)| result.is_ok()).collect();
    assert!(accepted.is_empty(), "stale writes: {accepted:?}");
    // A holder whose lock did not change hands keeps its session.
    valid.run(WRITE).await;
    // The gateway does not rely on an admission of the previous term.
    let again = valid.refusal(&present).await;
    assert!(again.contains("FN001"), "{again}");
    for gateway in [&paused, &started, &balanced] {
        pair.write(gateway, &second.tickets()).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unseen_postgresql_successor_still_fences_old_holders() {
    let pair = Pair::postgres(logical_postgres().await).await;
    Box::pin(roll_back_unseen(pair)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unseen_mariadb_successor_still_fences_old_holders_mariadb_only() {
    Box::pin(roll_back_unseen(Pair::mariadb().await)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_server_needs_no_lock_service_at_start() {
    // The fixture's client configuration names no running cell, so the gateway has no lock service.
    let fixture = Fixture::new(Database::Postgres).await;
    let by_name = fixture.settings_at(format!("localhost:{}", fixture.server.port()));
    let gateway = Watched::start(by_name).await;
    let mut session = fixture.holder(gateway.address, &[("orders/1", 5)]).await;
    session.run(WRITE).await;
}
