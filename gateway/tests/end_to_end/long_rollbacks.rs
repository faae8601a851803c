//! Logins that wait for a killed connection which does not end, as during a long rollback.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use gateway::limits::HANDSHAKE_TIMEOUT_DEFAULT;
use lockd::dev::DevCell;
use mysql_async::{Conn, Opts, OptsBuilder};
use rustix::fs::{Mode, OFlags};
use rustix::process::{Pid, Signal, kill_process};

use crate::common::mysql::{self, MysqlBed};
use crate::common::{self, Bed, GatewayProcess, in_time, login, start_gateway, until};

/// A cell, and two gateways with the default timeouts.
struct Site {
    gateways: [GatewayProcess; 2],
    locks: lockd_client::Client,
    _cell: DevCell,
}

impl Site {
    async fn new(dir: &Path, config: &str) -> Site {
        let cell = DevCell::start(None).unwrap();
        let locks = lockd_client::Client::builder().config_file(cell.client_config());
        let text = config
            .replace(
                "\nurl =",
                "\nfenced_users = [\"app\"]\nadmin_connections = 1\nurl =",
            )
            .replace("client.toml", &cell.gateway_config().display().to_string());
        let file = dir.join("gateway.toml");
        std::fs::write(&file, format!("drain_timeout = \"1h\"\n{text}")).unwrap();
        Site {
            gateways: [(); 2].map(|()| start_gateway(&file)),
            locks: locks.unwrap().connect().await.unwrap(),
            _cell: cell,
        }
    }

    /// Acquires a lock, and returns its guard and user name.
    async fn acquire(&self, lock: &str) -> (lockd_client::LockGuard, String) {
        let guard = self.locks.lock(lock).acquire().await.unwrap();
        let user = login(&[(lock, guard.token().0)], "app");
        (guard, user)
    }

    /// Checks the successors of a holder of `job`, whose connection ends when `stuck` is dropped.
    /// `connections` counts the application's connections in the server.
    async fn outwait<T>(
        &self,
        stuck: T,
        log_in: impl AsyncFn(&str, SocketAddr) -> Result<(), String>,
        connections: impl AsyncFn() -> i64,
    ) {
        let [staying, stopping] = &self.gateways;
        let (_guard, user) = self.acquire("job").await;
        let reaches = async |count| until(async || connections().await == count).await;
        let meanwhile = async {
            tokio::select! {
                early = log_in(&user, staying.address) => panic!("{early:?}"),
                () = reaches(3) => {}
            }
            // The departed login has given its connection back.
            reaches(2).await;
            let (refused, ()) = tokio::join!(in_time(log_in(&user, stopping.address)), async {
                reaches(3).await;
                stopping.signal(Signal::TERM);
            });
            assert!(
                refused.as_ref().unwrap_err().contains("stopping"),
                "{refused:?}"
            );
            let (_guard, other) = self.acquire("other").await;
            in_time(log_in(&other, staying.address)).await.unwrap();
        };
        let timeouts = tokio::time::sleep(HANDSHAKE_TIMEOUT_DEFAULT + Duration::from_secs(2));
        let mut patient = Box::pin(log_in(&user, staying.address));
        tokio::select! {
            early = &mut patient => panic!("{early:?}"),
            _ = async { tokio::join!(Box::pin(meanwhile), timeouts) } => drop(stuck),
        }
        in_time(patient).await.unwrap();
    }
}

/// A stopped process, which continues when this is dropped.
struct Stopped(Pid);

impl Drop for Stopped {
    fn drop(&mut self) {
        let _ = kill_process(self.0, Signal::CONT);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_login_outwaits_a_terminated_backend() {
    let bed = Bed::on(common::start_server().into()).await;
    let (site, admin) = (
        Site::new(bed.dir.path(), &bed.config_text()).await,
        bed.admin().await,
    );
    let (guard, user) = site.acquire("job").await;
    let old = common::connect(&bed.url(&user, site.gateways[0].address)).await;
    let pid = old.query_one("select pg_backend_pid()", &[]).await.unwrap();
    let stuck = Stopped(Pid::from_raw(pid.get(0)).unwrap());
    until(async || {
        let idle = "select wait_event is not distinct from 'ClientRead' from pg_stat_activity \
                    where usename = 'app'";
        admin.query_one(idle, &[]).await.unwrap().get(0)
    })
    .await;
    kill_process(stuck.0, Signal::STOP).unwrap();
    guard.release().await.unwrap();
    let log_in = async |user: &str, gateway: SocketAddr| {
        let login = tokio_postgres::connect(&bed.url(user, gateway), tokio_postgres::NoTls).await;
        login.map(drop).map_err(|error| format!("{error:?}"))
    };
    let sql = "select count(*) from pg_stat_activity where usename = 'app'";
    let connections = async || admin.query_one(sql, &[]).await.unwrap().get(0);
    site.outwait(stuck, log_in, connections).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_login_outwaits_a_killed_connection_in_mysql_and_mariadb() {
    let bed = MysqlBed::alone().await;
    let site = Site::new(bed.dir.path(), &bed.config_text()).await;
    mysql::run_all(&mut bed.admin().await, &["grant file on *.* to app"]).await;
    // KILL does not interrupt the server's read from a pipe.
    let pipe = bed.server.directory().join("pipe");
    assert!(
        Command::new("mkfifo")
            .arg("-m666")
            .arg(&pipe)
            .status()
            .unwrap()
            .success()
    );
    let (guard, user) = site.acquire("job").await;
    let mut old = mysql::connect(&bed.url(&user, site.gateways[0].address)).await;
    let import = format!("load data infile '{}' into table free", pipe.display());
    tokio::spawn(async move { mysql::run(&mut old, &import).await });
    let (mut stuck, flags) = (None, OFlags::WRONLY | OFlags::NONBLOCK | OFlags::CLOEXEC);
    until(async || {
        stuck = rustix::fs::open(&pipe, flags, Mode::empty()).ok();
        stuck.is_some()
    })
    .await;
    guard.release().await.unwrap();
    let log_in = async |user: &str, gateway: SocketAddr| {
        let options = OptsBuilder::from_opts(Opts::from_url(&bed.url(user, gateway)).unwrap());
        let login = Conn::new(options.prefer_socket(false)).await;
        login.map(drop).map_err(|error| error.to_string())
    };
    let sql = "select count(*) from information_schema.processlist where user = 'app'";
    let connections = async || mysql::number(&mut bed.admin().await, sql).await;
    site.outwait(stuck, log_in, connections).await;
}
