//! A primary and its replica, which switch over with the statements of `docs/gateway/failover.md`.

use lockd_testbed::postgres::replication::StreamingPair;
use lockd_testbed::{Pair as _, Server};
use mysql_async::prelude::Queryable as _;
use tokio_postgres::SimpleQueryMessage;

use crate::common::mysql::{self, is_mysql};
use crate::common::{try_connect, until};

/// The jobs' table and user, and the two tables that the released scripts guard.
const APPLICATION: &str = "create table runs (id int primary key); create user job;
    grant select, insert, delete on runs to job;
    create table orders (id int primary key); create table stock (id int primary key)";

const KILLS: &str = "SELECT CONCAT('KILL ', id, ';') FROM information_schema.processlist
    WHERE id <> CONNECTION_ID() AND user <> 'system user'
      AND command <> 'Daemon' AND command NOT LIKE 'Binlog Dump%';";

const PROMOTE: &str = "STOP REPLICA; RESET REPLICA ALL; SET GLOBAL read_only = OFF;";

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
        admin.rows("create database shop").await;
        self.admin(0).await.rows(APPLICATION).await;
        until(async || Connection::open(&self.admin_url(1)).await.is_ok()).await;
        self
    }

    pub(super) fn scheme(&self) -> &'static str {
        match self {
            Servers::Postgres(_) => "postgres",
            Servers::Mysql(_) => "mysql",
        }
    }

    /// Returns the servers' section of `gateway.toml`.
    pub(super) fn section(&self) -> String {
        let servers = match self {
            Servers::Postgres(pair) => pair.servers(),
            Servers::Mysql(pair) => pair.each_ref(),
        };
        let (scheme, hosts) = (self.scheme(), servers.map(Server::address).join(","));
        let url = format!("{scheme}://fence_gateway@{hosts}/shop");
        format!("[{scheme}]\nurl = '{url}'\nfenced_users = ['job']")
    }

    pub(super) fn admin_url(&self, server: usize) -> String {
        match self {
            Servers::Postgres(pair) => pair.servers()[server].url("postgres", "shop"),
            Servers::Mysql(pair) => pair[server].url("root", "shop"),
        }
    }

    pub(super) async fn admin(&self, server: usize) -> Connection {
        Connection::open(&self.admin_url(server)).await.unwrap()
    }

    /// Installs the fence of 0.10.0.
    pub(super) async fn install_released(&self) {
        match self.admin(0).await {
            Connection::Postgres(admin) => {
                let script = include_str!("../released/postgres_0.10.0.sql");
                admin.batch_execute(script).await.unwrap();
            }
            Connection::Mysql(mut admin) => {
                let script = include_str!("../released/mysql_0.10.0.sql");
                let (_, statements) = script.split_once("delimiter //\n").unwrap();
                for statement in statements.split_terminator("\n//\n") {
                    admin.query_drop(statement).await.expect(statement);
                }
            }
        }
    }

    /// Demotes the primary and promotes the replica. PostgreSQL is stopped. The other servers get
    /// the setting `read_only`, and their history at that moment is returned.
    pub(super) async fn switch_over(&mut self, read_only: &str) -> Vec<String> {
        if let Servers::Postgres(pair) = self {
            pair.switch_over().unwrap();
            return Vec::new();
        }
        let mut old = self.admin(0).await;
        old.rows(&format!("SET GLOBAL {read_only} = ON")).await;
        let demoted_at = old.history().await;
        let kills = old.rows(KILLS).await;
        for kill in &kills {
            if let Err(error) = old.query(kill).await {
                assert!(error.contains("Unknown thread id"), "{error}");
            }
        }
        until(async || !old.rows(KILLS).await.iter().any(|it| kills.contains(it))).await;
        self.await_same_history().await;
        self.admin(1).await.rows(PROMOTE).await;
        demoted_at
    }

    /// Makes the demoted server a replica.
    pub(super) async fn rejoin(&mut self, demoted_at: Vec<String>) {
        match self {
            Servers::Postgres(pair) => pair.rejoin().unwrap(),
            Servers::Mysql(pair) => {
                let mut old = Connection::open(&pair[0].url("root", "shop"))
                    .await
                    .unwrap();
                assert_eq!(
                    old.history().await,
                    demoted_at,
                    "a read-only server has written"
                );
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
                .rows("select pg_current_wal_flush_lsn()")
                .await
                .concat();
            let follows = format!(
                "select pg_is_in_recovery() and pg_last_wal_replay_lsn() >= '{written}'
                   from pg_stat_wal_receiver where status = 'streaming'"
            );
            return until(async || replica.rows(&follows).await == ["t"]).await;
        }
        let mut observer = mysql::connect(&self.admin_url(1)).await;
        until(async || {
            let status = observer.query_first("show replica status").await;
            let status: mysql_async::Row = status.unwrap().unwrap();
            let field = |name: &str| status.get::<String, _>(name).unwrap();
            assert_eq!(field("Last_SQL_Error"), "");
            let role = if is_mysql() { "Replica" } else { "Slave" };
            let runs = |thread| field(&format!("{role}_{thread}_Running")) == "Yes";
            runs("IO") && runs("SQL") && primary.history().await == replica.history().await
        })
        .await;
        // MariaDB logs a transaction just before its rows become visible.
        if !is_mysql() {
            let position = primary.rows("select @@gtid_binlog_pos").await.concat();
            let wait = format!("select master_gtid_wait('{position}', 1)");
            until(async || replica.rows(&wait).await == ["0"]).await;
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
    admin.unwrap().rows(&sql).await;
}

pub(super) enum Connection {
    Postgres(tokio_postgres::Client),
    Mysql(mysql_async::Conn),
}

impl Connection {
    pub(super) async fn open(url: &str) -> Result<Connection, String> {
        Ok(match url.starts_with("postgres") {
            true => Connection::Postgres(try_connect(url).await.map_err(describe)?),
            false => Connection::Mysql(mysql::try_connect(url).await.map_err(describe)?),
        })
    }

    /// Runs statements one by one, and returns the only column of their rows.
    pub(super) async fn query(&mut self, sql: &str) -> Result<Vec<String>, String> {
        let mut rows = Vec::new();
        for statement in sql.split("; ").flat_map(|part| part.split(";\n")) {
            match self {
                Connection::Postgres(client) => {
                    for message in client.simple_query(statement).await.map_err(describe)? {
                        if let SimpleQueryMessage::Row(row) = message {
                            rows.extend(row.get(0).map(str::to_owned));
                        }
                    }
                }
                Connection::Mysql(conn) => {
                    rows.extend(conn.query::<String, _>(statement).await.map_err(describe)?);
                }
            }
        }
        Ok(rows)
    }

    pub(super) async fn rows(&mut self, sql: &str) -> Vec<String> {
        self.query(sql).await.expect(sql)
    }

    /// Returns the GTIDs in the binary log, with one entry for each server that has written.
    async fn history(&mut self) -> Vec<String> {
        let sql = "select /*M! @@gtid_binlog_state */ /*!80000 @@global.gtid_executed */";
        let gtids = self.rows(sql).await.concat();
        let mut history = Vec::from_iter(gtids.split(',').map(|it| it.trim().to_owned()));
        history.sort();
        history
    }
}

fn describe(error: impl std::fmt::Debug) -> String {
    format!("{error:?}")
}
