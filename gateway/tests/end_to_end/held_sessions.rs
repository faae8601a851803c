//! An admitted session is held while its server or the cell is silent, and ends for every other
//! reason. Each scenario has its own gateway, lock and row, so that the long waits overlap.

mod answers;

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use gateway::limits::ADMISSION_TIMEOUT_DEFAULT;
use lockd::dev::DevCell;
use lockd_client::LockGuard;
use lockd_testbed::Server;
use lockd_testbed::forwarder::Forwarder;
use rustix::process::Signal;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::{sleep, timeout};

use crate::common::mysql::{self, MysqlBed};
use crate::common::{self, Bed, GatewayProcess, in_time, start_gateway, until};

/// Longer than a probe's lifetime.
const LAPSE: Duration = Duration::from_millis(1200);

/// Longer than the timeouts of an admission and of the gateway's own calls.
const LONG: Duration = ADMISSION_TIMEOUT_DEFAULT.saturating_add(Duration::from_secs(2));

/// Shorter than the 40 s after which a held transaction would end anyway.
const PROMPTLY: Duration = Duration::from_secs(30);

enum Connection {
    Postgres(tokio_postgres::Client),
    Mysql(mysql_async::Conn),
}

impl Connection {
    async fn open(url: &str) -> Connection {
        match url.starts_with("postgres") {
            true => Connection::Postgres(Box::pin(common::connect(url)).await),
            false => Connection::Mysql(mysql::connect(url).await),
        }
    }

    async fn run(&mut self, sql: &str) -> Result<(), String> {
        match self {
            Connection::Postgres(it) => it.batch_execute(sql).await.map_err(|e| format!("{e:?}")),
            Connection::Mysql(it) => mysql::run(it, sql).await.map_err(|e| e.to_string()),
        }
    }

    fn send(mut self, sql: &'static str) -> JoinHandle<Result<(), String>> {
        tokio::spawn(async move { in_time(self.run(sql)).await })
    }
}

/// A fenced database and a cell.
struct Site {
    cell: DevCell,
    server: SocketAddr,
    config: String,
    app: String,
    admin: String,
    lock_prefix: String,
    present: &'static str,
}

/// The surroundings of a holder whose open transaction has inserted one row.
struct Job {
    row: u32,
    /// The path from the client to the gateway.
    access: Forwarder,
    /// The path from the gateway to the server.
    network: Forwarder,
    gateway: GatewayProcess,
    guard: Option<LockGuard>,
    _locks: lockd_client::Client,
    _dir: tempfile::TempDir,
}

impl Site {
    fn postgres(bed: &Bed) -> Site {
        Site {
            cell: DevCell::start(None).unwrap(),
            server: bed.server.address().parse().unwrap(),
            config: bed.config_text(),
            app: bed.server.url("app", &bed.database),
            admin: bed.server.url("postgres", &bed.database),
            lock_prefix: "orders".into(),
            present: "set local fence.ticket",
        }
    }

    fn mysql(bed: &MysqlBed) -> Site {
        let server = bed.server.address().parse().unwrap();
        Site {
            cell: DevCell::start(None).unwrap(),
            server,
            config: bed.default_config_text(),
            app: bed.url("app", server),
            admin: bed.server.url("root", &bed.database),
            lock_prefix: bed.lock("orders"),
            present: "set @fence_transaction_ticket",
        }
    }

    async fn serve(&self, dir: &Path, server: SocketAddr, settings: &str) -> GatewayProcess {
        let text = self
            .config
            .replace(&self.server.to_string(), &server.to_string())
            .replace("client.toml", self.cell.gateway_config().to_str().unwrap());
        let file = dir.join("gateway.toml");
        std::fs::write(&file, format!("failover = true\n{settings}\n{text}")).unwrap();
        spawn_blocking(move || start_gateway(&file)).await.unwrap()
    }

    async fn job(&self, row: u32, settings: &str) -> (Job, Connection) {
        // Many gateways that start at once would overload a small machine.
        static STARTING: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
        let turn = STARTING.lock().await;
        in_time(async {
            let network = Forwarder::to(self.server).await.unwrap();
            let dir = tempfile::tempdir().unwrap();
            let gateway = self.serve(dir.path(), network.address, settings).await;
            let locks = lockd_client::Client::builder().config_file(self.cell.client_config());
            let locks = locks
                .unwrap()
                .ttl(common::PATIENCE)
                .connect()
                .await
                .unwrap();
            let lock = locks.lock(format!("{}/{row}", self.lock_prefix));
            let guard = lock.acquire().await.unwrap();
            drop(turn);
            let access = Forwarder::to(gateway.address).await.unwrap();
            let url = self
                .app
                .replace(&self.server.to_string(), &access.address.to_string());
            let mut holder = Connection::open(&url).await;
            let present = format!("{} = '{}'", self.present, guard.ticket().unwrap());
            for sql in ["begin", &present, &insert(row)] {
                holder.run(sql).await.unwrap();
            }
            let job = Job {
                row,
                access,
                network,
                gateway,
                guard: Some(guard),
                _locks: locks,
                _dir: dir,
            };
            (job, holder)
        })
        .await
    }

    /// Waits for the end of the job's transaction, and returns whether it has committed.
    async fn has_committed(&self, job: &Job) -> bool {
        job.network.line.heal();
        let mut admin = Connection::open(&self.admin).await;
        let error = timeout(PROMPTLY, admin.run(&insert(job.row)))
            .await
            .unwrap()
            .err();
        error
            .inspect(|it| assert!(it.contains("uplicate"), "{it}"))
            .is_some()
    }
}

fn insert(row: u32) -> String {
    format!("insert into free (id) values ({row})")
}

/// Sends `COMMIT` once a fault that has just begun has ended the term.
async fn commit_late(holder: Connection) -> JoinHandle<Result<(), String>> {
    sleep(LAPSE).await;
    let commit = holder.send("commit");
    sleep(LAPSE).await;
    commit
}

async fn survives_a_silent_or_slow_server(site: &Site, row: u32, is_silent: bool) {
    let (job, holder) = site.job(row, "").await;
    match is_silent {
        true => job.network.line.cut(),
        false => job.network.line.set_delay(LAPSE),
    }
    let commit = commit_late(holder).await;
    sleep(LONG - LAPSE).await;
    assert!(!commit.is_finished(), "{:?}", commit.await);
    job.network.line.set_delay(Duration::ZERO);
    job.network.line.heal();
    commit.await.unwrap().unwrap();
    assert!(site.has_committed(&job).await);
}

async fn survives_a_silent_cell(mut site: Site) {
    let (job, holder) = site.job(12, "").await;
    let stopping = spawn_blocking(move || {
        (0..2).for_each(|node| site.cell.stop_node(node));
        site
    });
    let mut site = stopping.await.unwrap();
    job.network.line.cut();
    let commit = commit_late(holder).await;
    job.network.line.heal();
    sleep(LONG - LAPSE).await;
    assert!(!commit.is_finished(), "{:?}", commit.await);
    let starting = spawn_blocking(move || {
        site.cell.start_node(0).unwrap();
        site
    });
    let site = starting.await.unwrap();
    commit.await.unwrap().unwrap();
    assert!(site.has_committed(&job).await);
}

async fn ends_at_a_configured_timeout(site: &Site) {
    let (job, holder) = site.job(13, "admission_timeout = \"12s\"").await;
    job.network.line.cut();
    let error = commit_late(holder).await.await.unwrap().unwrap_err();
    assert!(
        error.contains("FN004") && error.contains("has held"),
        "{error}"
    );
    assert!(!site.has_committed(&job).await);
}

async fn ends_if_its_grant_has_ended(site: &Site) {
    let (mut job, holder) = site.job(14, "").await;
    job.network.line.cut();
    let commit = commit_late(holder).await;
    job.guard.take().unwrap().release().await.unwrap();
    job.network.line.heal();
    let error = commit.await.unwrap().unwrap_err();
    assert!(error.contains("FN001"), "{error}");
    assert!(!site.has_committed(&job).await);
}

/// Holds a commit behind a server that stays slow, until `event` ends the session.
async fn ends_at(site: &Site, row: u32, event: impl AsyncFnOnce(&Job)) {
    let (job, holder) = site.job(row, "drain_timeout = \"1s\"").await;
    job.network.line.set_delay(LAPSE);
    let commit = commit_late(holder).await;
    event(&job).await;
    let error = commit.await.unwrap().unwrap_err();
    assert!(!error.contains("has held"), "{error}");
    assert!(!site.has_committed(&job).await);
}

async fn stall(site: &Site, with_own_cell: Site) {
    tokio::join!(
        Box::pin(survives_a_silent_or_slow_server(site, 10, true)),
        Box::pin(survives_a_silent_or_slow_server(site, 11, false)),
        Box::pin(survives_a_silent_cell(with_own_cell)),
        Box::pin(ends_at_a_configured_timeout(site)),
        Box::pin(ends_if_its_grant_has_ended(site)),
        Box::pin(ends_at(site, 18, async |job| job.access.line.disconnect())),
        Box::pin(ends_at(site, 15, async |job| job.network.line.disconnect())),
        Box::pin(ends_at(site, 16, async |job| job
            .gateway
            .signal(Signal::TERM))),
    );
}

/// Holds a commit by making the gateway's own connections read-only. Then breaks the fence, or
/// leads those connections to another primary.
async fn ends_on_a_read_only_server(bed: &Bed, site: Site, other: Option<Server>) {
    let (job, holder) = site.job(17, "").await;
    let (admin, database) = (bed.admin().await, &bed.database);
    let demote = format!(
        "alter role fence_gateway in database {database} set default_transaction_read_only = on"
    );
    let reconnect = "select pg_terminate_backend(pid, 10000) from pg_stat_activity
        where usename = 'fence_gateway' and datname = current_database()";
    for sql in [&demote, reconnect] {
        admin.batch_execute(sql).await.unwrap();
    }
    let commit = commit_late(holder).await;
    assert!(!commit.is_finished(), "{:?}", commit.await);
    if let Some(other) = &other {
        let admin = common::connect(&other.url("postgres", "postgres")).await;
        for sql in [
            "create role fence_gateway login",
            &format!("create database {database}"),
        ] {
            admin.batch_execute(sql).await.unwrap();
        }
        job.network.redirect(other.address().parse().unwrap());
    } else {
        let damage = "alter table stock disable trigger all";
        admin.batch_execute(damage).await.unwrap();
    }
    let error = commit.await.unwrap().unwrap_err();
    assert!(!error.contains("has held"), "{error}");
    assert!(!site.has_committed(&job).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_silence_holds_a_session_in_postgresql() {
    let bed = Bed::new().await;
    let (broken, replaced) = (Bed::new().await, Bed::new().await);
    let (site, other) = (Site::postgres(&bed), Some(common::start_server()));
    tokio::join!(
        stall(&site, Site::postgres(&bed)),
        Box::pin(ends_on_a_read_only_server(
            &broken,
            Site::postgres(&broken),
            None
        )),
        Box::pin(ends_on_a_read_only_server(
            &replaced,
            Site::postgres(&replaced),
            other
        )),
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_silence_holds_a_session_in_mysql_and_mariadb() {
    let bed = MysqlBed::alone().await;
    let site = Site::mysql(&bed);
    // After an error, the gateway pings the server on the client's connection.
    let survives_a_late_ping = async {
        let (job, mut holder) = site.job(19, "").await;
        job.network.line.hold_requests(Some("\x01\0\0\0\x0e"));
        holder.run(&insert(19)).await.unwrap_err();
        let commit = holder.send("commit");
        until(async || job.network.line.held_requests() > 0).await;
        sleep(LONG).await;
        job.network.line.hold_requests(None);
        commit.await.unwrap().unwrap();
        assert!(site.has_committed(&job).await);
    };
    tokio::join!(
        stall(&site, Site::mysql(&bed)),
        Box::pin(survives_a_late_ping)
    );
}
