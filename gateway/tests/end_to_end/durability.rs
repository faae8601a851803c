//! Compares the application's data with and without the fence, after a restart, a crash and a
//! failover of each SQL server. Both runs must keep exactly the acknowledged commits.

use std::sync::Arc;

use lockd_testbed::Server;
use lockd_testbed::mariadb::replication;
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Row};
use tokio_postgres::Client;

use crate::common::mysql::{self, MysqlBed, is_mysql, run_all};
use crate::common::{Bed, Running, present, start_server, until};

#[derive(Clone, Copy, Debug)]
enum Event {
    Restart,
    Crash,
    Failover,
}

/// The last restart shows that the promoted server keeps its own commits too.
const EVENTS: [Event; 4] = [
    Event::Restart,
    Event::Crash,
    Event::Failover,
    Event::Restart,
];

/// The table `orders` has a guard rule, `free` has none, and the rows of `stock` predate `install`.
const DATA: &str = "select concat(t, ' ', id, ' ', v) from (
    select 'orders' as t, id, v from orders union all select 'free', id, v from free
    union all select 'stock', id, v from stock) d order by 1";

#[derive(Clone, Copy, PartialEq, Eq)]
enum Scope {
    Connection,
    Transaction,
}

/// A test database on a server of its own.
trait Database {
    type Connection;

    async fn uninstall(&self);
    async fn start_gateway(&self) -> Running;
    async fn connect(&self, gateway: Option<&Running>) -> Self::Connection;
    /// Connects with a start-up ticket of `orders/<lock>`.
    async fn connect_as_holder(&self, gateway: &Running, lock: u64, token: u64)
    -> Self::Connection;
    async fn run(connection: &mut Self::Connection, sql: &str);
    /// Builds the statement that presents a ticket of `orders/<lock>` for one transaction.
    fn present(&self, lock: u64, token: u64) -> String;
    async fn data(&self) -> Vec<String>;
    fn server(&mut self) -> &mut Server;
    /// Returns a replica that has received all commits, and was then promoted.
    async fn promote_replica(&mut self) -> Server;
}

#[tokio::test]
async fn postgresql_keeps_the_same_data_with_and_without_the_fence() {
    compare(async || Bed::on(Arc::new(start_server())).await).await;
}

#[tokio::test]
async fn mariadb_keeps_the_same_data_with_and_without_the_fence() {
    compare(async || MysqlBed::on(Arc::new(mysql::start_server(&["--server-id=1"]))).await).await;
}

async fn compare<D: Database>(start: impl AsyncFn() -> D) {
    let unfenced = start().await;
    unfenced.uninstall().await;
    let without = history(unfenced, false).await;
    assert_eq!(history(start().await, true).await, without);
}

/// Writes before each event, and returns the data after each.
async fn history<D: Database>(mut database: D, is_fenced: bool) -> Vec<Vec<String>> {
    let (mut acknowledged, mut history) = (database.data().await, Vec::new());
    for (stage, event) in (1..).zip(EVENTS) {
        let gateway = match is_fenced {
            true => Some(database.start_gateway().await),
            false => None,
        };
        let open = work(&database, gateway.as_ref(), stage, &mut acknowledged).await;
        match event {
            Event::Restart => database.server().stop(),
            Event::Crash => database.server().crash(),
            Event::Failover => *database.server() = database.promote_replica().await,
        }
        drop((open, gateway));
        if !matches!(event, Event::Failover) {
            database.server().run().unwrap();
        }
        let mut data = database.data().await;
        data.sort();
        acknowledged.sort();
        assert_eq!(data, acknowledged, "{event:?}, fenced: {is_fenced}");
        history.push(data);
    }
    history
}

/// Writes with each kind of ticket and without one, and adds the committed rows to `acknowledged`.
/// Returns the connections, of which one is within a transaction.
async fn work<D: Database>(
    database: &D,
    gateway: Option<&Running>,
    stage: u64,
    acknowledged: &mut Vec<String>,
) -> Vec<D::Connection> {
    // The ticket's scope, the tables, and the transaction's end. The last write is a commit under a
    // ticket, so that the event would show if that commit were less durable than others.
    let jobs: [(Option<Scope>, &[&str], &str); 5] = [
        (
            Some(Scope::Transaction),
            &["orders", "free"],
            "select 'still open'",
        ),
        (Some(Scope::Transaction), &["orders", "free"], "rollback"),
        (None, &["free"], "commit"),
        (Some(Scope::Connection), &["orders", "free"], "commit"),
        (Some(Scope::Transaction), &["orders", "free"], "commit"),
    ];
    let mut connections = Vec::new();
    for (job, (scope, tables, end)) in (0..).zip(jobs) {
        let (id, mut statements) = (10 * stage + job, vec!["begin".to_owned()]);
        if gateway.is_some() && scope == Some(Scope::Transaction) {
            statements.push(database.present(job, id));
        }
        for table in tables {
            statements.push(format!("insert into {table} (id, v) values ({id}, 'new')"));
            statements.push(format!("update {table} set v = 'changed' where id = {id}"));
            acknowledged.extend((end == "commit").then(|| format!("{table} {id} changed")));
        }
        let mut connection = match (gateway, scope) {
            (Some(gateway), Some(Scope::Connection)) => {
                database.connect_as_holder(gateway, job, id).await
            }
            _ => database.connect(gateway).await,
        };
        for sql in statements.iter().map(String::as_str).chain([end]) {
            D::run(&mut connection, sql).await;
        }
        connections.push(connection);
    }
    connections
}

impl Database for Bed {
    type Connection = Client;

    async fn uninstall(&self) {
        let (config, url) = (self.postgres(), self.server.url("postgres", &self.database));
        let left = gateway::backend::postgres::uninstall::uninstall(&config, Some(&url));
        assert_eq!(left.await.unwrap(), []);
    }

    async fn start_gateway(&self) -> Running {
        self.gateway().await
    }

    async fn connect(&self, gateway: Option<&Running>) -> Client {
        match gateway {
            Some(gateway) => self.app(gateway).await,
            None => self.bypass().await,
        }
    }

    async fn connect_as_holder(&self, gateway: &Running, lock: u64, token: u64) -> Client {
        self.holder(gateway.address, &[(&format!("orders/{lock}"), token)])
            .await
    }

    async fn run(connection: &mut Client, sql: &str) {
        crate::postgres::schema::run(connection, sql).await;
    }

    fn present(&self, lock: u64, token: u64) -> String {
        present(&[(&format!("orders/{lock}"), token)])
    }

    async fn data(&self) -> Vec<String> {
        let rows = self.admin().await.query(DATA, &[]).await.unwrap();
        rows.iter().map(|row| row.get(0)).collect()
    }

    fn server(&mut self) -> &mut Server {
        Arc::get_mut(&mut self.server).unwrap()
    }

    async fn promote_replica(&mut self) -> Server {
        let replica = lockd_testbed::postgres::replica(&self.server).unwrap();
        let end = "select pg_current_wal_flush_lsn()::text";
        let end = self.admin().await.query_one(end, &[]).await.unwrap();
        let end: &str = end.get(0);
        let there = crate::common::connect(&replica.url("postgres", &self.database)).await;
        let has_all = format!("select where pg_last_wal_replay_lsn() >= '{end}'");
        until(async || there.execute(&has_all, &[]).await.unwrap() == 1).await;
        self.server().crash();
        there.batch_execute("select pg_promote()").await.unwrap();
        replica
    }
}

impl Database for MysqlBed {
    type Connection = Conn;

    async fn uninstall(&self) {
        let (config, url) = (self.mysql(), self.server.url("root", "mysql"));
        let left = gateway::backend::mysql::uninstall::uninstall(&config, Some(&url));
        assert_eq!(left.await.unwrap(), []);
    }

    async fn start_gateway(&self) -> Running {
        self.gateway().await
    }

    async fn connect(&self, gateway: Option<&Running>) -> Conn {
        match gateway {
            Some(gateway) => self.app(gateway).await,
            None => self.bypass().await,
        }
    }

    async fn connect_as_holder(&self, gateway: &Running, lock: u64, token: u64) -> Conn {
        self.holder(gateway.address, &[(&format!("orders/{lock}"), token)])
            .await
    }

    async fn run(connection: &mut Conn, sql: &str) {
        run_all(connection, &[sql]).await;
    }

    fn present(&self, lock: u64, token: u64) -> String {
        self.0.present(&[(&format!("orders/{lock}"), token)])
    }

    async fn data(&self) -> Vec<String> {
        self.admin().await.query(DATA).await.unwrap()
    }

    fn server(&mut self) -> &mut Server {
        Arc::get_mut(&mut self.server).unwrap()
    }

    /// The replica applies the whole binary log, from before the installation.
    async fn promote_replica(&mut self) -> Server {
        let replica = mysql::start_server(&["--server-id=2"]);
        if is_mysql() {
            replicate_mysql(&replica, &self.server).await;
        } else {
            replication::follow(&replica, &self.server).unwrap();
            replication::catch_up(&replica, &self.server).unwrap();
            replication::promote(&replica).unwrap();
        }
        self.server().crash();
        replica
    }
}

/// Lets a MySQL server apply the binary log of another one, and ends the replication.
async fn replicate_mysql(replica: &Server, primary: &Server) {
    let mut here = mysql::connect(&primary.url("root", "mysql")).await;
    let mut there = mysql::connect(&replica.url("root", "mysql")).await;
    let status = here.query_first("show binary log status").await;
    let status: Row = status.unwrap().unwrap();
    let (file, offset): (String, u64) = (status.get(0).unwrap(), status.get(1).unwrap());
    let follow = format!(
        "change replication source to source_host = '127.0.0.1', source_port = {}, \
         source_user = 'root'",
        primary.port()
    );
    run_all(&mut there, &[&follow, "start replica"]).await;
    let wait = format!("select coalesce(source_pos_wait('{file}', {offset}, 120), -2)");
    let events = mysql::number(&mut there, &wait).await;
    assert!(events >= 0, "{}", replica.log());
    run_all(&mut there, &["stop replica", "reset replica all"]).await;
}
