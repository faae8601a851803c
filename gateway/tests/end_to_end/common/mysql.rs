//! MariaDB fixtures: a private server, guarded databases, and gateways in front of them.

use std::net::SocketAddr;
use std::ops::{Deref, DerefMut};
use std::sync::{Arc, Mutex, Weak};

use gateway::backend::mysql::check::check;
use gateway::backend::mysql::install;
use gateway::config::MysqlConfig;
use gateway::telemetry::findings::Finding;
use lockd_testbed::fenced::connect_mysql;
use lockd_testbed::{Server, mariadb};
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Error, Row};

use super::{Database, Fixture, Running, until};

/// The server that all tests share. It stops when its last user drops it.
static SHARED: Mutex<Weak<Server>> = Mutex::new(Weak::new());

/// Serializes installations, because accounts and procedures belong to the whole server and two
/// sessions cannot change the same one at once.
static INSTALLING: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

/// The statement with which pools clear the ticket variable. It changes none of a connection's
/// locks.
pub const CLEAR: &str = "set @fence_ticket = ''";

/// The sequence number of a registration without the flag that `fence.is_binding` reads.
pub const UNBOUND: i64 = (3 << 61) + 8;

/// Whether the tests have been told to use MySQL instead of MariaDB.
pub fn is_mysql() -> bool {
    std::env::var_os(mariadb::MYSQL_PROGRAM).is_some()
}

/// Fails a test that cannot run on MySQL, because the test harness could only report it as passed.
/// Its name must contain `mariadb_only`, so that `cargo xtask` skips it and says so.
pub fn require_mariadb(reason: &str) {
    assert!(
        !is_mysql(),
        "this test cannot run on MySQL ({reason}): pass `--skip mariadb_only`"
    );
}

pub fn start_server(flags: &[&str]) -> Server {
    start_server_with(flags, &[])
}

pub fn start_server_with(flags: &[&str], files: &[(&str, Vec<u8>)]) -> Server {
    // Enable the binary log, which makes the server use two-phase commit for each transaction.
    let flags = [&["--log-bin={dir}/binlog"], flags].concat();
    mariadb::start(&flags, files).unwrap_or_else(|error| panic!("{error}"))
}

/// A fixture in MariaDB or MySQL, whose connections are the driver's own.
pub struct MysqlBed(pub Fixture);

impl Deref for MysqlBed {
    type Target = Fixture;

    fn deref(&self) -> &Fixture {
        &self.0
    }
}

impl DerefMut for MysqlBed {
    fn deref_mut(&mut self) -> &mut Fixture {
        &mut self.0
    }
}

const TABLES: [&str; 6] = [
    "create table orders (id int primary key, v varchar(100), hi bigint not null default 0,
      bad int not null default 0, n int not null default 0) engine = InnoDB",
    "create table stock like orders",
    "create table free like orders",
    "insert into orders (id, v) values (1, 'start'), (2, 'start')",
    "insert into stock (id, v) values (1, 'start')",
    "insert into free (id, v) values (1, 'start')",
];

impl MysqlBed {
    /// A fresh database on the shared server.
    pub async fn new() -> MysqlBed {
        let server = {
            let mut shared = SHARED.lock().unwrap();
            shared.upgrade().unwrap_or_else(|| {
                let server = Arc::new(start_server(&[]));
                *shared = Arc::downgrade(&server);
                server
            })
        };
        MysqlBed::on(server).await
    }

    /// A fresh database on a server of its own.
    pub async fn alone() -> MysqlBed {
        MysqlBed::on(Arc::new(start_server(&[]))).await
    }

    /// A fresh database on this server, with the fence installed.
    pub async fn on(server: Arc<Server>) -> MysqlBed {
        let bed = MysqlBed(Fixture::named(Database::Mysql, server));
        {
            let _installing = INSTALLING.lock().await;
            let mut root = connect(&bed.server.url("root", "mysql")).await;
            let database = &bed.database;
            for sql in [
                &format!("create database {database}"),
                "create user if not exists app@'%'",
                "create user if not exists native@'%' identified by 'pencil'",
                &format!("grant all on {database}.* to app@'%', native@'%'"),
            ] {
                root.query_drop(sql).await.unwrap();
            }
            root.query_drop(format!("use {database}")).await.unwrap();
            for sql in TABLES {
                root.query_drop(sql).await.unwrap();
            }
            // Wrap the XA statements in stored procedures, so that the gateway does not see them.
            for what in ["start", "end", "prepare", "commit", "rollback"] {
                let create = format!("create procedure xa_{what}() xa {what} '{database}'");
                root.query_drop(create).await.unwrap();
            }
        }
        bed.install().await;
        bed.begin_era().await;
        bed
    }

    /// Begins an era as a first admission would, with a horizon of 0.
    pub async fn begin_era(&self) {
        let mut admin = self.admin().await;
        run(&mut admin, "call fence.identify(connection_id())")
            .await
            .unwrap();
        let era: Option<i64> = admin.query_first("call fence.begin_era()").await.unwrap();
        let horizon = format!("call fence.set_horizon({}, 0)", era.unwrap());
        run(&mut admin, &horizon).await.unwrap();
    }

    /// Runs an administrator's statements that may recreate the table of marks. First waits until
    /// that would change the table's creation time, which has whole seconds.
    pub async fn maintain(&self, sql: &str) {
        let mut admin = self.admin().await;
        let is_later = "select now(2) > fence.made() + interval 1.05 second";
        until(async || number(&mut admin, is_later).await == 1).await;
        run_all(&mut admin, &Vec::from_iter(sql.split(';'))).await;
    }

    /// Returns a number that identifies the database server's current run and changes at each
    /// restart.
    pub async fn boot(&self) -> i64 {
        let latest = "select nonce from fence.boot order by one desc limit 1";
        number(&mut self.admin().await, latest).await
    }

    /// Returns the database connections that wait for a row lock. Avoids `innodb_trx`, because
    /// frequent polling keeps that table's cache from being refreshed.
    pub async fn lock_waiters(&self) -> Vec<u32> {
        let mut admin = self.admin().await;
        let status = admin.query_first("show engine innodb status").await;
        let (_, _, status): (String, String, Vec<u8>) = status.unwrap().unwrap();
        lock_waiters_in(&String::from_utf8_lossy(&status))
    }

    /// Waits until the given database connection is blocked on a row lock.
    pub async fn until_waiting(&self, connection: u32) {
        until(async || self.lock_waiters().await.contains(&connection)).await;
    }

    /// Reinstalls the fence with parts of its SQL replaced. The test needs a database server of its
    /// own.
    pub async fn mutate(&self, changes: &[(&str, &str)]) {
        let mut sql = install::sql(&self.mysql());
        for (from, to) in changes {
            assert!(sql.contains(from), "{from}");
            sql = sql.replace(from, to);
        }
        let mut admin = self.admin().await;
        let (_, body) = sql.split_once("delimiter //\n").unwrap();
        for statement in body.split("\n//\n").filter(|part| !part.trim().is_empty()) {
            run(&mut admin, statement).await.unwrap();
        }
    }

    pub async fn install(&self) {
        self.try_install(&self.mysql()).await.unwrap();
    }

    /// Installs the fence with another configuration.
    pub async fn try_install(
        &self,
        config: &MysqlConfig,
    ) -> Result<(), gateway::net::upstream::InstallError> {
        let _installing = INSTALLING.lock().await;
        let url = self.server.url("root", "mysql");
        install::install(config, Some(&url)).await.map(drop)
    }

    /// Connects directly to the server as the administrator.
    pub async fn admin(&self) -> Conn {
        connect(&self.server.url("root", &self.database)).await
    }

    /// Connects as the application, bypassing the gateway.
    pub async fn bypass(&self) -> Conn {
        connect(&self.server.url("app", &self.database)).await
    }

    pub fn mysql(&self) -> MysqlConfig {
        self.config().upstream.get::<MysqlConfig>().unwrap().clone()
    }

    /// Returns the findings of `gateway check`.
    pub async fn checked(&self) -> Vec<Finding> {
        check(&self.mysql()).await.unwrap()
    }

    /// Starts a gateway whose section `[mysql]` is changed.
    pub async fn gateway_where(&self, change: impl FnOnce(&mut MysqlConfig)) -> Running {
        self.gateway_with(|config| change(config.upstream.get_mut().unwrap()))
            .await
    }

    /// Starts a gateway that sweeps old marks as often as allowed. The test needs a database server
    /// of its own.
    pub async fn sweeping_gateway(&self) -> Running {
        let often = Some(gateway::limits::SWEEP_INTERVAL_MIN);
        self.gateway_with(|config| config.sweep_interval = often)
            .await
    }

    /// Connects as the application through a gateway.
    pub async fn app(&self, gateway: &Running) -> Conn {
        connect(&self.url("app", gateway.address)).await
    }

    /// Connects as the application with start-up tickets, which must be admitted.
    pub async fn holder(&self, address: SocketAddr, tickets: &[(&str, u64)]) -> Conn {
        let connected = self.try_holder(address, tickets).await;
        connected.unwrap_or_else(|error| panic!("{tickets:?}: {error:?}"))
    }

    /// Connects as the application with start-up tickets.
    pub async fn try_holder(
        &self,
        address: SocketAddr,
        tickets: &[(&str, u64)],
    ) -> Result<Conn, Error> {
        try_connect_with_tickets(&self.url("app", address), &self.tickets(tickets)).await
    }

    /// Connects directly to the server, and registers that connection as [`MysqlBed::register`]
    /// does.
    pub async fn unbound_holder(&self, tickets: &[(&str, u64)]) -> Conn {
        let conn = self.bypass().await;
        self.register(&conn, tickets).await;
        conn
    }

    /// Gives a direct connection a registration that does not bind, which no gateway makes. The
    /// connection survives its successor, so only the triggers stop its writes. The tickets must be
    /// sorted by lock.
    pub async fn register(&self, conn: &Conn, tickets: &[(&str, u64)]) {
        let locks: Vec<_> = tickets.iter().map(|it| self.lock(it.0)).collect();
        let tokens: Vec<_> = tickets.iter().map(|it| it.1.to_string()).collect();
        let (locks, tokens) = (locks.join("\n"), tokens.join(","));
        let claim = format!("'{locks}', '{tokens}', {}, {}", tickets.len(), conn.id());
        let boot = self.boot().await;
        let admit = format!("call fence.admit({claim}, {boot}, {UNBOUND}, 0)");
        // An earlier holder's release can fail on a row that this admission has locked.
        let unbind_gone = format!("call fence.end_older({claim}, false)");
        let mut admin = self.admin().await;
        until(async || {
            let row: Row = admin.query_first(&admit).await.unwrap().unwrap();
            let answer: String = row.get(0).unwrap();
            assert!(matches!(&*answer, "ok" | "advanced" | "busy"), "{answer}");
            if answer == "busy" {
                run(&mut admin, &unbind_gone).await.unwrap();
            }
            answer != "busy"
        })
        .await;
    }
}

/// Returns the connections that wait for a row lock according to InnoDB's status report.
pub fn lock_waiters_in(status: &str) -> Vec<u32> {
    let waiter = |transaction: &str| {
        let (_, waiting) = transaction.split_once("\nLOCK WAIT ")?;
        let (_, id) = waiting.split_once(" thread id ")?;
        id.split(',').next()?.parse().ok()
    };
    status
        .split("---TRANSACTION")
        .skip(1)
        .filter_map(waiter)
        .collect()
}

pub async fn connect(url: &str) -> Conn {
    try_connect(url)
        .await
        .unwrap_or_else(|error| panic!("{url}: {error:?}"))
}

pub async fn try_connect(url: &str) -> Result<Conn, Error> {
    connect_mysql(url, None).await
}

/// Connects with signed tickets in the connection attribute `fence_ticket`.
pub async fn try_connect_with_tickets(url: &str, tickets: &str) -> Result<Conn, Error> {
    connect_mysql(url, Some(tickets)).await
}

/// Runs a statement and discards its result.
pub async fn run(conn: &mut Conn, sql: &str) -> Result<(), Error> {
    conn.query_drop(sql).await
}

/// Runs statements that all have to succeed.
pub async fn run_all(conn: &mut Conn, statements: &[&str]) {
    for sql in statements {
        let done = run(conn, sql).await;
        done.unwrap_or_else(|error| panic!("{sql} of {statements:?}: {error}"));
    }
}

/// Returns the SQLSTATE with which a statement is refused.
pub async fn code(conn: &mut Conn, sql: &str) -> String {
    refused(run(conn, sql).await).0
}

/// Returns the only value of a query.
pub async fn number(conn: &mut Conn, sql: &str) -> i64 {
    conn.query_first(sql).await.unwrap().unwrap()
}

/// Returns the SQLSTATE and the message of a result that must be an error.
pub fn refused<T>(result: Result<T, Error>) -> (String, String) {
    match result.err().expect("it was not refused") {
        Error::Server(error) => (error.state, error.message),
        other => panic!("not from the server: {other:?}"),
    }
}
