//! A primary and its replica, which switch over with the statements of `docs/gateway/failover.md`.

use std::fmt::Display;

use gateway_fixtures::mysql::{self, is_mysql};
use gateway_fixtures::released::captured;
use gateway_fixtures::{Connection, Database, GatewayConfig, until};
use lockd_testbed::postgres::replication::StreamingPair;
use lockd_testbed::{Pair as _, Server};
use mysql_async::prelude::Queryable as _;

/// The jobs' table and user, and the two tables that the released scripts guard.
const APPLICATION: &str = "create table runs (id int primary key); create user job;
    grant select, insert, delete on runs to job;
    create table orders (id int primary key); create table stock (id int primary key)";

const KILLS: &str = "SELECT CONCAT('KILL ', id, ';') FROM information_schema.processlist
    WHERE id <> CONNECTION_ID() AND user <> 'system user'
      AND command <> 'Daemon' AND command NOT LIKE 'Binlog Dump%';";

const PROMOTE: [&str; 3] = [
    "STOP REPLICA;",
    "RESET REPLICA ALL;",
    "SET GLOBAL read_only = OFF;",
];

/// The servers. Number 0 is the primary, as of the last [`Servers::rejoin`].
pub(super) enum Servers {
    Postgres(StreamingPair),
    Mysql([Server; 2]),
}

impl Servers {
    pub(super) async fn postgres() -> Servers {
        let pair = StreamingPair::start().unwrap();
        let url = pair.servers()[0].url("postgres", "postgres");
        Servers::Postgres(pair).with_application(&url).await
    }

    pub(super) async fn mysql() -> Servers {
        let gtids = match is_mysql() {
            true => ["--gtid-mode=on", "--enforce-gtid-consistency"],
            false => ["--gtid-strict-mode", "--log-slave-updates"],
        };
        let start = |id| mysql::start_server(&[&[id, "--binlog-format=row"], &gtids[..]].concat());
        let pair = ["--server-id=1", "--server-id=2"].map(start);
        follow(&pair).await;
        let url = pair[0].url("root", "mysql");
        Servers::Mysql(pair).with_application(&url).await
    }

    async fn with_application(self, url: &str) -> Servers {
        let mut admin = Connection::open(url).await.unwrap();
        admin.run("create database shop").await;
        let statements = Vec::from_iter(APPLICATION.split(';'));
        self.admin(0).await.run_all(&statements).await;
        until(async || Connection::open(&self.admin_url(1)).await.is_ok()).await;
        self
    }

    fn kind_and_servers(&self) -> (Database, [&Server; 2]) {
        match self {
            Servers::Postgres(pair) => (Database::Postgres, pair.servers()),
            Servers::Mysql(pair) => (Database::Mysql, pair.each_ref()),
        }
    }

    pub(super) fn settings(&self) -> GatewayConfig {
        let hosts = self.kind_and_servers().1.map(Server::address).join(",");
        GatewayConfig::new(&self.url("fence_gateway", hosts)).with_server("fenced_users = ['job']")
    }

    pub(super) fn url(&self, user: &str, address: impl Display) -> String {
        let scheme = self.kind_and_servers().0.scheme();
        format!("{scheme}://{user}@{address}/shop")
    }

    pub(super) fn admin_url(&self, server: usize) -> String {
        let (kind, servers) = self.kind_and_servers();
        servers[server].url(kind.superuser(), "shop")
    }

    pub(super) async fn admin(&self, server: usize) -> Connection {
        Connection::open(&self.admin_url(server)).await.unwrap()
    }

    /// Installs the fence of 0.11.0.
    pub(super) async fn install_released(&self) {
        let statements = match self {
            Servers::Postgres(_) => vec![captured("postgres_0.11.0")],
            Servers::Mysql(_) => {
                let script = captured("mysql_0.11.0");
                let (_, body) = script.split_once("delimiter //\n").unwrap();
                body.split_terminator("\n//\n").collect()
            }
        };
        self.admin(0).await.run_all(&statements).await;
    }

    /// Demotes the primary and promotes the replica. PostgreSQL is stopped. The other servers get
    /// the setting `read_only`, and their history at that moment is returned.
    pub(super) async fn switch_over(&mut self, read_only: &str) -> Vec<String> {
        if let Servers::Postgres(pair) = self {
            pair.switch_over().unwrap();
            return Vec::new();
        }
        let mut old = self.admin(0).await;
        old.run(&format!("SET GLOBAL {read_only} = ON")).await;
        let demoted_at = history(&mut old).await;
        let kills = old.run(KILLS).await;
        for kill in &kills {
            if let Err(error) = old.try_run(kill).await {
                assert!(error.contains("Unknown thread id"), "{error}");
            }
        }
        until(async || !old.run(KILLS).await.iter().any(|it| kills.contains(it))).await;
        self.await_same_history().await;
        self.admin(1).await.run_all(&PROMOTE).await;
        demoted_at
    }

    /// Makes the demoted server a replica.
    pub(super) async fn rejoin(&mut self, demoted_at: Vec<String>) {
        match self {
            Servers::Postgres(pair) => pair.rejoin().unwrap(),
            Servers::Mysql(pair) => {
                let old = Connection::open(&pair[0].url("root", "shop")).await;
                let history = history(&mut old.unwrap()).await;
                assert_eq!(history, demoted_at, "a read-only server has written");
                pair.swap(0, 1);
                follow(pair).await;
            }
        }
    }

    /// Waits until replication runs, and the replica has the primary's transactions and no others.
    pub(super) async fn await_same_history(&self) {
        let (mut primary, mut replica) = (self.admin(0).await, self.admin(1).await);
        if let Servers::Postgres(_) = self {
            // A server in recovery cannot write.
            let written = primary
                .run("select pg_current_wal_flush_lsn()")
                .await
                .concat();
            let follows = format!(
                "select pg_is_in_recovery() and pg_last_wal_replay_lsn() >= '{written}'
                   from pg_stat_wal_receiver where status = 'streaming'"
            );
            return until(async || replica.run(&follows).await == ["t"]).await;
        }
        let mut observer = mysql::connect(&self.admin_url(1)).await;
        until(async || {
            let status = observer.query_first("show replica status").await;
            let status: mysql_async::Row = status.unwrap().unwrap();
            let field = |name: &str| status.get::<String, _>(name).unwrap();
            assert_eq!(field("Last_SQL_Error"), "");
            let role = if is_mysql() { "Replica" } else { "Slave" };
            let runs = |thread| field(&format!("{role}_{thread}_Running")) == "Yes";
            runs("IO") && runs("SQL") && history(&mut primary).await == history(&mut replica).await
        })
        .await;
        // MariaDB logs a transaction just before its rows become visible.
        if !is_mysql() {
            let position = primary.run("select @@gtid_binlog_pos").await.concat();
            let wait = format!("select master_gtid_wait('{position}', 1)");
            until(async || replica.run(&wait).await == ["0"]).await;
        }
    }
}

async fn follow([primary, replica]: &[Server; 2]) {
    let change = match is_mysql() {
        true => {
            "change replication source to source_host = '127.0.0.1', source_user = 'root',
             source_auto_position = 1, source_port"
        }
        false => {
            "set global gtid_slave_pos = @@gtid_binlog_pos;
             change master to master_host = '127.0.0.1', master_user = 'root',
             master_use_gtid = slave_pos, master_ssl = 0, master_port"
        }
    };
    let sql = format!(
        "set global read_only = on; {change} = {}; start replica",
        primary.port()
    );
    let admin = Connection::open(&replica.url("root", "mysql")).await;
    admin
        .unwrap()
        .run_all(&Vec::from_iter(sql.split(';')))
        .await;
}

/// Returns the GTIDs in the binary log, with one entry for each server that has written.
async fn history(admin: &mut Connection) -> Vec<String> {
    let sql = "select /*M! @@gtid_binlog_state */ /*!80000 @@global.gtid_executed */";
    let gtids = admin.run(sql).await.concat();
    let mut history = Vec::from_iter(gtids.split(',').map(|it| it.trim().to_owned()));
    history.sort();
    history
}
