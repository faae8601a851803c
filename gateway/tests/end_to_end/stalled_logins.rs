//! Logins wait for a stalled server, and for nothing else.

mod cancels;
mod site;

use std::time::Duration;

use gateway::config::Config;
use gateway::limits::{ADMIN_CALL_TIMEOUT, HANDSHAKE_TIMEOUT_DEFAULT, SURVEY_TIMEOUT};
use lockd::dev::DevCell;
use lockd_testbed::Frozen;
use lockd_testbed::forwarder::Forwarder;
use rustix::process::Signal;
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::time::sleep;

use self::site::{HANDSHAKE, READER, Site};
use crate::common::mysql::{MysqlBed, is_mysql, run_all};
use crate::common::stall::Stall;
use crate::common::{self, GatewayProcess, in_time, login, start_gateway, until};
use crate::monitoring::get;

const MARGIN: Duration = Duration::from_secs(2);

/// Leaves a gateway the time to explain a refusal.
fn talkative(config: &mut Config) {
    config.handshake_timeout = Duration::from_secs(600);
}

#[track_caller]
fn assert_refused(outcome: Result<(), String>, words: &str) {
    let error = outcome.unwrap_err();
    assert!(error.contains(words), "{error}");
}

/// Freezes the server behind gateway processes, for longer than the default timeouts.
async fn outwait_freeze(site: Site) {
    let (cell, network) = (
        DevCell::start(None).unwrap(),
        Forwarder::to(site.address()).await.unwrap(),
    );
    let serve = |settings: &str, server| {
        let (dir, cell) = (
            tempfile::tempdir().unwrap(),
            cell.gateway_config().display().to_string(),
        );
        let mut text = site.config_text(server).replace("client.toml", &cell);
        if settings.contains("failover") {
            text = text.replace(common::mysql::NO_FAILOVER, "");
        }
        let file = dir.path().join("gateway.toml");
        std::fs::write(
            &file,
            format!("metrics = \"unix:metrics\"\n{settings}\n{text}"),
        )
        .unwrap();
        (start_gateway(&file), dir)
    };
    let settings = [
        "",
        "failover = true\nadmission_timeout = \"15s\"\nstall_timeout = \"10m\"",
        "admission_timeout = \"15s\"",
        "drain_timeout = \"1h\"",
    ];
    let [plain, failover, configured, stopping] = settings.map(|it| serve(it, site.address()));
    let cut_off = serve("", network.address);
    let locks = lockd_client::Client::builder().config_file(cell.client_config());
    let locks = locks.unwrap().connect().await.unwrap();
    let guard = locks.lock("job").acquire().await.unwrap();
    let job = login(&[("job", guard.token().0)], "app");
    let clients = async || {
        let at = async |address| {
            tokio::try_join!(site.log_in(&job, address), site.log_in(READER, address))
        };
        tokio::try_join!(at(plain.0.address), at(failover.0.address)).unwrap();
    };

    let ticket = guard.ticket().unwrap().to_string();
    let borrow = |gateway: &GatewayProcess| Box::pin(site.borrow(gateway.address, &ticket));
    let pool = (borrow(&plain.0).await, borrow(&failover.0).await);

    let frozen = Frozen::new(site.server()).unwrap();
    // The open connections fall silent, and the address accepts no new ones.
    network.line.cut();
    drop(network);
    let noticed = async || {
        for (_, dir) in [&plain, &failover, &configured, &cut_off] {
            until(async || {
                sleep(Duration::from_millis(200)).await;
                let page = get(dir.path(), "/readyz").await;
                page.contains(" 503 ") && page.contains("no primary")
            })
            .await;
        }
    };
    let late = async {
        noticed().await;
        clients().await;
    };
    let refused = async {
        noticed().await;
        stopping.0.signal(Signal::TERM);
        for (gateway, _) in [&configured, &cut_off] {
            assert_refused(site.log_in(&job, gateway.address).await, "no primary");
        }
    };
    let stall = async {
        let stopped = in_time(site.log_in(&job, stopping.0.address));
        let timeouts = sleep(HANDSHAKE_TIMEOUT_DEFAULT);
        assert_refused(
            tokio::join!(stopped, in_time(refused), timeouts).0,
            "stopping",
        );
        // Tickets on open connections outwait the last seconds of the stall.
        let thaw = async {
            sleep(MARGIN).await;
            drop(frozen);
            Ok(())
        };
        tokio::try_join!(pool.0, pool.1, thaw).unwrap();
    };
    tokio::join!(Box::pin(clients()), Box::pin(late), stall);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn logins_outwait_a_frozen_postgresql_only_if_it_is_reachable() {
    Box::pin(outwait_freeze(Site::postgres().await)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn logins_outwait_a_frozen_mysql_or_mariadb_only_if_it_is_reachable() {
    Box::pin(outwait_freeze(Site::mysql(MysqlBed::alone().await).await)).await;
}

/// Ends a stall after a starting gateway's probe has timed out, and before its check does.
async fn start_in_freeze(site: Site) {
    let (cell, dir) = (DevCell::start(None).unwrap(), tempfile::tempdir().unwrap());
    let text = site.config_text(site.address());
    let (without_rules, _) = text.split_once("[[guard]]").unwrap();
    let (file, client) = (dir.path().join("gateway.toml"), cell.gateway_config());
    let text = format!("{without_rules}[cell]\nclient_config = {client:?}");
    std::fs::write(&file, text).unwrap();
    let locks = lockd_client::Client::builder().config_file(cell.client_config());
    let locks = locks.unwrap().connect().await.unwrap();
    let guard = locks.lock("job").await.unwrap();

    let frozen = Frozen::new(site.server()).unwrap();
    let starting = tokio::task::spawn_blocking(move || start_gateway(&file));
    sleep(SURVEY_TIMEOUT + MARGIN).await;
    drop(frozen);
    let gateway = starting.await.unwrap();
    let job = login(&[("job", guard.token().0)], "app");
    site.log_in(&job, gateway.address).await.unwrap();
}

#[tokio::test]
async fn a_gateway_that_starts_in_a_stall_of_postgresql_serves_its_first_login() {
    Box::pin(start_in_freeze(Site::postgres().await)).await;
}

#[tokio::test]
async fn a_gateway_that_starts_in_a_stall_of_mysql_or_mariadb_serves_its_first_login() {
    Box::pin(start_in_freeze(Site::mysql(MysqlBed::alone().await).await)).await;
}

/// Loses the admissions' calls, as a firewall does that has forgotten their connections.
async fn outwait_lost_calls(site: Site) {
    let stall = Stall::start(site.address()).await;
    let gateway = site.gateway(stall.address, |_| {}).await;
    let explaining = site.gateway(stall.address, talkative).await;
    let small = site.gateway(stall.address, |it| it.connections = 4).await;
    stall.hold("job-");
    let meanwhile = async {
        // One of two logins is beyond the cap. The other one's client then leaves.
        tokio::select! {
            outcome = site.job("job-a", &small) => assert!(outcome.is_err()),
            outcome = site.job("job-b", &small) => assert!(outcome.is_err()),
        }
        until(async || site.connections().await == 3).await;
        sleep(MARGIN).await;
        site.log_in(READER, gateway.address).await.unwrap();
    };
    let others = async {
        let silent_cell = async {
            assert_refused(site.job("job-silent", &explaining).await, "lock service");
        };
        let silent_client = async {
            let mut client = TcpStream::connect(gateway.address).await.unwrap();
            client.read_to_end(&mut Vec::new()).await.unwrap();
        };
        let timeouts = sleep(HANDSHAKE.max(ADMIN_CALL_TIMEOUT) + MARGIN);
        tokio::join!(
            in_time(meanwhile),
            in_time(silent_cell),
            in_time(silent_client),
            timeouts
        );
        stall.release().await;
    };
    let (held, ended, unconfirmed, ()) = tokio::join!(
        site.job("job-held", &gateway),
        site.job("job-ending", &gateway),
        site.job("job-fading", &explaining),
        others
    );
    held.unwrap();
    assert_refused(ended, "FN001");
    assert_refused(unconfirmed, "lock service");
}

#[tokio::test]
async fn a_login_outwaits_lost_calls_to_postgresql_and_is_confirmed_again() {
    Box::pin(outwait_lost_calls(Site::postgres().await)).await;
}

#[tokio::test]
async fn a_login_outwaits_lost_calls_to_mysql_or_mariadb_and_is_confirmed_again() {
    Box::pin(outwait_lost_calls(
        Site::mysql(MysqlBed::alone().await).await,
    ))
    .await;
}

/// Serves a reader while the only link for admissions has a call in flight.
async fn overtake_admission(site: Site) {
    let stall = Stall::start(site.address()).await;
    // A queued reader would be served only after the held call's timeout, which fails the job.
    let configured = |config: &mut Config| {
        talkative(config);
        config.admission_timeout = config.handshake_timeout;
        config.stall_timeout = Duration::ZERO;
    };
    let gateway = site.gateway(stall.address, configured).await;
    // Two locks keep the admission out of a batch.
    let user = login(&[("job-a", 5), ("job-b", 5)], "app");
    stall.hold("job-");
    let reader = async {
        stall.holds_one().await;
        site.log_in(READER, gateway.address).await.unwrap();
        if matches!(site, Site::Mysql(_)) && !is_mysql() {
            // MariaDB's own client also needs the proof of the gateway's certificate.
            let mut client = std::process::Command::new("mariadb");
            client.args([
                "--no-defaults",
                "--ssl",
                "--skip-ssl-verify-server-cert",
                "-h127.0.0.1",
            ]);
            client.args([
                &format!("-P{}", gateway.address.port()),
                "-u",
                READER,
                "-e",
                "do 1",
            ]);
            let status = tokio::task::spawn_blocking(move || client.status());
            assert!(status.await.unwrap().unwrap().success());
        }
        stall.release().await;
    };
    tokio::join!(site.log_in(&user, gateway.address), reader)
        .0
        .unwrap();
}

#[tokio::test]
async fn a_reader_does_not_queue_behind_an_admission_in_postgresql() {
    Box::pin(overtake_admission(Site::postgres().await)).await;
}

#[tokio::test]
async fn a_reader_does_not_queue_behind_an_admission_in_mysql_or_mariadb() {
    Box::pin(overtake_admission(
        Site::mysql(MysqlBed::alone().await).await,
    ))
    .await;
}

/// Blocks all commits between two statements of the administrator.
async fn outwait_blocked_commits(begin: &str, end: &str) {
    let bed = MysqlBed::alone().await;
    let mut admin = bed.admin().await;
    let site = Site::mysql(bed).await;
    let gateway = site.gateway(site.address(), |_| {}).await;
    run_all(&mut admin, &Vec::from_iter(begin.split(';'))).await;
    let stall = async {
        sleep(HANDSHAKE + MARGIN).await;
        in_time(site.log_in(READER, gateway.address)).await.unwrap();
        assert_eq!(site.connections().await, 2);
        run_all(&mut admin, &[end]).await;
    };
    let job = || in_time(async { site.job("job", &gateway).await.unwrap() });
    tokio::join!(job(), job(), stall);
}

#[tokio::test]
async fn logins_outwait_backup_locks_and_a_lost_replica_in_mysql_or_mariadb() {
    let mut stalls = vec![("flush tables with read lock", "unlock tables")];
    if !is_mysql() {
        stalls.push((
            "backup stage start; backup stage block_commit",
            "backup stage end",
        ));
        stalls.push((
            "set global rpl_semi_sync_master_timeout = 600000; \
             set global rpl_semi_sync_master_enabled = on",
            "set global rpl_semi_sync_master_enabled = off",
        ));
    }
    // Starting a server blocks its thread, so each stall has its own.
    let threads = stalls.into_iter().map(|(begin, end)| {
        let runtime = tokio::runtime::Handle::current();
        tokio::task::spawn_blocking(move || runtime.block_on(outwait_blocked_commits(begin, end)))
    });
    for thread in Vec::from_iter(threads) {
        thread.await.unwrap();
    }
}

/// Checks that a pool's logins fail behind the stuck writer of `lock`.
async fn fail_behind_writer(site: &Site, lock: &str) {
    let gateway = site.gateway(site.address(), talkative).await;
    let job = || in_time(async { assert_refused(site.job(lock, &gateway).await, "older holder") });
    tokio::join!(job(), job());
}

#[tokio::test]
async fn a_stuck_writer_extends_no_login_in_postgresql() {
    let bed = common::Bed::on(common::start_server().into()).await;
    let gateway = bed.gateway().await;
    let _old = bed.holder(gateway.address, &[("orders/1", 4)]).await;
    // The gateway relays no PREPARE TRANSACTION, so the administrator takes the writer's row lock.
    let stick = "begin; select from fence.session for share; prepare transaction 'stuck'";
    bed.admin().await.batch_execute(stick).await.unwrap();
    fail_behind_writer(&Site::Postgres(bed), "orders/1").await;
}

#[tokio::test]
async fn a_stuck_writer_extends_no_login_in_mysql_or_mariadb() {
    let bed = MysqlBed::alone().await;
    let (gateway, lock) = (bed.gateway().await, bed.lock("orders/1"));
    let mut old = bed.holder(gateway.address, &[("orders/1", 4)]).await;
    let prepare = [
        "call xa_start()",
        "update orders set n = 1",
        "call xa_end()",
        "call xa_prepare()",
    ];
    run_all(&mut old, &prepare).await;
    fail_behind_writer(&Site::Mysql(bed), &lock).await;
}
