//! Logins that wait for a killed connection which does not end, as during a long rollback.

use std::process::Command;
use std::time::Duration;

use gateway_core::limits::HANDSHAKE_TIMEOUT_DEFAULT;
use gateway_fixtures::{
    Connection, Database, Fixture, GatewayProcess, LiveCell, in_time, start_gateway, until,
};
use rustix::fs::{Mode, OFlags};
use rustix::process::{Pid, Signal, kill_process};

/// Checks the successors of a holder of `job`. `stick` makes that holder's connection survive a
/// kill, until the returned value is dropped.
async fn outwait<T>(fixture: &Fixture, stick: impl AsyncFnOnce(Connection) -> T) {
    let cell = LiveCell::start().await;
    let settings = cell.behind(fixture.settings()).with("drain_timeout = '1h'");
    let settings = settings.with_server("fenced_users = ['app']\nadmin_connections = 1");
    let [staying, stopping] = [(); 2].map(|()| start_gateway(&settings.write(&fixture.dir)));
    let log_in = async |user: &str, at: &GatewayProcess| fixture.log_in(user, at.address).await;
    let (guard, user) = cell.acquire_as("job", "app").await;
    let stuck = stick(log_in(&user, &staying).await.unwrap()).await;
    guard.release().await.unwrap();

    let (_guard, user) = cell.acquire_as("job", "app").await;
    let (mut admin, connections) = (fixture.admin().await, fixture.connection_count_query("app"));
    let mut reaches = async |count| until(async || admin.number(&connections).await == count).await;
    let meanwhile = async {
        tokio::select! {
            early = log_in(&user, &staying) => panic!("{:?}", early.err()),
            () = reaches(3) => {}
        }
        // The departed login has given its connection back.
        reaches(2).await;
        let (refused, ()) = tokio::join!(in_time(log_in(&user, &stopping)), async {
            reaches(3).await;
            stopping.signal(Signal::TERM);
        });
        let refusal = refused.err().unwrap();
        assert!(refusal.contains("stopping"), "{refusal}");
        let (_guard, other) = cell.acquire_as("other", "app").await;
        in_time(log_in(&other, &staying)).await.unwrap();
    };
    let timeouts = tokio::time::sleep(HANDSHAKE_TIMEOUT_DEFAULT + Duration::from_secs(2));
    let mut patient = Box::pin(log_in(&user, &staying));
    tokio::select! {
        early = &mut patient => panic!("{:?}", early.err()),
        _ = async { tokio::join!(Box::pin(meanwhile), timeouts) } => drop(stuck),
    }
    in_time(patient).await.unwrap();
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
    let fixture = Fixture::alone(Database::Postgres).await;
    let stick = async |mut old: Connection| {
        let pid = old.number("select pg_backend_pid()").await;
        let stuck = Stopped(Pid::from_raw(pid.try_into().unwrap()).unwrap());
        let idle = "select wait_event from pg_stat_activity where usename = 'app'";
        until(async || fixture.sql(idle).await == ["ClientRead"]).await;
        kill_process(stuck.0, Signal::STOP).unwrap();
        // The client stays connected, so that only the gateway can end this backend.
        tokio::spawn(async move {
            let _open = old;
            std::future::pending::<()>().await;
        });
        stuck
    };
    Box::pin(outwait(&fixture, stick)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_login_outwaits_a_killed_connection_in_mysql_and_mariadb() {
    let fixture = Fixture::alone(Database::Mysql).await;
    fixture.sql("grant file on *.* to app").await;
    // KILL does not interrupt the server's read from a pipe.
    let pipe = fixture.server.directory().join("pipe");
    let made = Command::new("mkfifo").arg("-m666").arg(&pipe).status();
    assert!(made.unwrap().success());
    let stick = async |mut old: Connection| {
        let import = format!("load data infile '{}' into table free", pipe.display());
        tokio::spawn(async move { old.try_run(&import).await });
        let (mut stuck, flags) = (None, OFlags::WRONLY | OFlags::NONBLOCK | OFlags::CLOEXEC);
        until(async || {
            stuck = rustix::fs::open(&pipe, flags, Mode::empty()).ok();
            stuck.is_some()
        })
        .await;
        stuck
    };
    Box::pin(outwait(&fixture, stick)).await;
}
