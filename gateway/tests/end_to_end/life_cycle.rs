//! A fence's whole life on a primary with a replica. After each step, replication runs, the replica
//! has no transaction of its own, and both servers have the rows that the jobs have committed.

mod servers;

use std::path::PathBuf;

use gateway_fixtures::{
    Connection, Failure, GatewayProcess, LiveCell, run_gateway, start_gateway, until,
};
use lockd_client::LockGuard;
use rustix::process::Signal;

use self::servers::Servers;

/// A write that no job commits.
const STALE_WRITE: &[&str] = &["begin", "insert into runs values (0)"];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replication_outlasts_a_fence_on_postgres() {
    live(Servers::postgres().await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replication_outlasts_a_fence_on_mariadb_or_mysql() {
    live(Servers::mysql().await).await;
}

async fn live(servers: Servers) {
    let (cell, dir) = (LiveCell::start().await, tempfile::tempdir().unwrap());
    let mut shop = Shop {
        config: cell.behind(servers.settings()).write(&dir),
        servers,
        cell,
        runs: 0,
    };

    shop.administer("install").await;
    let gateways = [(); 2].map(|()| start_gateway(&shop.config));
    for gateway in &gateways {
        shop.run_job(gateway).await;
    }
    shop.assert_healthy("jobs").await;
    shop.supersede_frozen_holder(&gateways).await;
    // Only the weaker setting shows whether the fence itself keeps from writing.
    shop.switch_over(&gateways, "read_only").await;
    shop.switch_over(&gateways, "/*M! read_only */ /*!80000 super_read_only */")
        .await;
    drop(gateways);
    shop.administer("uninstall").await;

    shop.servers.install_released().await;
    let gateways = [(); 2].map(|()| start_gateway(&shop.config));
    shop.run_job(&gateways[0]).await;
    shop.assert_healthy("the released fence").await;
    shop.administer("install").await;
    shop.switch_over(&gateways, "read_only").await;
    shop.supersede_frozen_holder(&gateways).await;
    drop(gateways);
    shop.administer("uninstall").await;
}

struct Shop {
    servers: Servers,
    config: PathBuf,
    cell: LiveCell,
    /// The number of completed jobs. Each has added the row with its number.
    runs: u32,
}

impl Shop {
    async fn administer(&self, command: &str) {
        let url = self.servers.admin_url(0);
        let mut arguments = vec![command, "--admin", &url];
        if command == "install" && self.runs == 0 {
            arguments.extend(["--backups-prepared", "--replicas-prepared"]);
        }
        let (code, said) = run_gateway(&arguments, &self.config);
        assert_eq!(code, Some(0), "{said}");
        self.assert_healthy(command).await;
    }

    async fn supersede_frozen_holder(&mut self, [frozen, other]: &[GatewayProcess; 2]) {
        let (guard, mut holder) = self.start_job(frozen, STALE_WRITE).await;
        frozen.signal(Signal::STOP);
        guard.release().await.unwrap();
        self.run_job(other).await;
        frozen.signal(Signal::CONT);
        holder.refusal("commit").await;
        self.assert_healthy("a frozen holder").await;
    }

    /// Exchanges the servers' roles while a job is logged in.
    async fn switch_over(&mut self, gateways: &[GatewayProcess; 2], read_only: &str) {
        let (guard, mut idle) = self.start_job(&gateways[0], &["select 'idle'"]).await;
        let demoted_at = self.servers.switch_over(read_only).await;
        assert!(run_each(&mut idle, STALE_WRITE).await.is_err());
        guard.release().await.unwrap();
        for gateway in gateways {
            self.run_job(gateway).await;
        }
        self.servers.rejoin(demoted_at).await;
        self.assert_healthy("a switchover").await;
    }

    async fn run_job(&mut self, gateway: &GatewayProcess) {
        self.runs += 1;
        let id = self.runs;
        let delete = format!("delete from runs where id = {id}");
        let insert = format!("insert into runs values ({id})");
        let (guard, _) = self.start_job(gateway, &[&delete, &insert]).await;
        guard.release().await.unwrap();
    }

    /// Logs in under the lock and runs statements. Retries until the gateway has found the primary.
    async fn start_job(&self, gateway: &GatewayProcess, sql: &[&str]) -> (LockGuard, Connection) {
        let (guard, user) = self.cell.acquire_as("nightly", "job").await;
        let url = self.servers.url(&user, gateway.address);
        let attempt = async || {
            let mut job = Connection::open(&url).await?;
            run_each(&mut job, sql).await.map(|()| job)
        };
        let mut job = Err(Failure::default());
        until(async || {
            let next = attempt().await;
            if let Some(error) = next
                .as_ref()
                .err()
                .filter(|it| Some(*it) != job.as_ref().err())
            {
                println!("the job tries again after {error}");
            }
            job = next;
            job.is_ok()
        })
        .await;
        (guard, job.unwrap())
    }

    async fn assert_healthy(&self, step: &str) {
        println!("checking the servers after {step}");
        self.servers.await_same_history().await;
        let expected = Vec::from_iter((1..=self.runs).map(|id| id.to_string()));
        for server in 0..2 {
            let mut admin = self.servers.admin(server).await;
            let rows = admin.run("select id from runs order by id").await;
            assert_eq!(rows, expected, "server {server} after {step}");
        }
    }
}

/// Runs statements until one fails.
async fn run_each(connection: &mut Connection, statements: &[&str]) -> Result<(), Failure> {
    for sql in statements {
        connection.try_run(sql).await?;
    }
    Ok(())
}
