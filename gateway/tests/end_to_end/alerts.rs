//! Accidents of holders and jobs, and the shipped alerts that a real Prometheus then fires.

use std::ffi::OsStr;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use gateway_fixtures::{Bed, GatewayProcess, connect, in_time, start_gateway, until};
use lockd::dev::DevCell;
use lockd::init::{InitOptions, init};
use lockd_client::Client;
use lockd_testbed::process::Process;
use lockd_testbed::{Server, free_ports, postgres, prometheus};
use serde_json::Value;

const WRITE: &str = "update free set n = 1";

/// A lease that a busy machine can renew.
const TTL: &str = "--ttl 5s";

/// The variable that makes this program a holder that uses the library.
const HOLDER: &str = "ALERTS_HOLDER";

#[tokio::test]
async fn frozen_holders_fire_an_alert_and_a_finished_one_does_not() {
    if std::env::var_os(HOLDER).is_some() {
        return hold_with_the_library().await;
    }
    let site = Monitored::start().await;
    let locks = Client::builder().ttl(Duration::from_secs(600));
    let locks = locks.config_file(site.cell.client_config()).unwrap();
    let locks = locks.connect().await.unwrap();
    let write_under = async |lock: &str, sql: &str| {
        let guard = in_time(locks.lock(lock).acquire()).await.unwrap();
        let connection = connect(&guard.login(&site.url()).unwrap()).await;
        connection.batch_execute(sql).await.unwrap();
        guard.release().await.unwrap();
        connection
    };
    let idle = write_under("finished", WRITE).await;
    write_under("finished", WRITE).await;
    until(async || idle.is_closed()).await;

    let test = "alerts::frozen_holders_fire_an_alert_and_a_finished_one_does_not";
    let mut library = site.command(std::env::current_exe().unwrap());
    library.args(["--exact", test]).env(HOLDER, "yes");
    let script = format!("psql $URL -c '{WRITE}' -c '\\! touch command; cat' -c '{WRITE}'");
    // As on a frozen machine, nothing ends the command when its lease does.
    let lock = format!("lock command {TTL} --on-lost ignore --login URL");
    let command = site.lockd(&lock, &script);
    let mut frozen = Vec::new();
    for (lock, command) in [("library", library), ("command", command)] {
        let mut holder = site.begin(command, lock).await;
        holder.pause().unwrap();
        frozen.push(holder);
    }
    write_under("library", WRITE).await;
    write_under("command", WRITE).await;
    let three_idle = "max(lockd_gateway_idle_holders_total)==3";
    site.until_series(three_idle, 1).await;

    // The alert for this last accident shows that the rules have seen the earlier handovers.
    let _open = write_under("late", &format!("begin; {WRITE}")).await;
    write_under("late", WRITE).await;
    site.until_firing(&[
        "LockdLockExpired command",
        "LockdLockExpired library",
        "LockdStaleWritesRefused late",
    ])
    .await;
}

async fn hold_with_the_library() {
    let variable = |name| std::env::var(name).unwrap();
    let locks = Client::builder().ttl(Duration::from_secs(5));
    let locks = locks.config_file(variable("LOCKD_CONFIG")).unwrap();
    let locks = locks.connect().await.unwrap();
    let guard = locks.lock("library").acquire().await.unwrap();
    let connection = connect(&guard.login(&variable("URL")).unwrap()).await;
    connection.batch_execute(WRITE).await.unwrap();
    std::fs::write("library", "").unwrap();
    until(async || connection.is_closed()).await;
}

#[tokio::test]
#[ignore = "takes half a minute"]
async fn troubled_jobs_fire_their_alerts_through_an_outage_and_a_good_run() {
    let mut site = Monitored::start().await;
    let good = format!("psql $URL -c '{WRITE}'");
    let direct = site.bed.server.url("app", &site.bed.database);
    let once = |flags: &str| format!("once {flags} --every 1d --login URL");
    let killed = site.lockd(&once(&format!("killed {TTL}")), "touch killed; cat");
    site.begin(killed, "killed").await.kill();
    for (flags, script, code) in [
        ("healthy", good.as_str(), 0),
        ("hung --at-most 1s", "sleep 1h", 115),
        ("failed", "exit 3", 3),
        ("unfenced", &format!("URL={direct}; {good}"), 114),
    ] {
        let output = site.lockd(&once(flags), script).output().unwrap();
        assert_eq!(output.status.code(), Some(code), "{output:?}");
    }
    let troubles = [
        "LockdJobFailed failed",
        "LockdJobLoginUnused unfenced",
        "LockdJobLost killed",
        "LockdJobTimedOut hung",
    ];
    let since = site.until_firing(&troubles).await;

    (0..3).for_each(|node| site.cell.stop_node(node));
    site.until_series("lockd_node_jobs_listed", 0).await;
    tokio::time::sleep(Duration::from_secs(2)).await;
    (0..3).for_each(|node| site.cell.start_node(node).unwrap());
    site.until_series("lockd_node_job_trouble", 4).await;
    assert_eq!(site.until_firing(&troubles).await, since);

    for name in ["killed", "hung", "failed", "unfenced"] {
        let mut again = site.lockd(&once(&format!("{name} --again")), &good);
        until(async || again.output().unwrap().status.success()).await;
    }
    // Only the unused login's alert ends at once. The others last for 15 more minutes.
    let [failed, _, lost, timed_out] = troubles;
    site.until_series("lockd_node_job_trouble", 0).await;
    let lasting = site.until_firing(&[failed, lost, timed_out]).await;
    assert!(lasting.iter().all(|start| since.contains(start)));
}

/// A cell, a gateway and its database, with a Prometheus that scrapes the first two.
struct Monitored {
    prometheus: Server,
    gateway: GatewayProcess,
    cell: DevCell,
    bed: Bed,
}

impl Monitored {
    async fn start() -> Monitored {
        let bed = Bed::new().await;
        let ports = free_ports(4).unwrap();
        // Other tests take their ports on other addresses.
        let addresses = Vec::from_iter(ports.iter().map(|port| format!("127.0.0.3:{port}")));
        let options = lockd_testbed::cell::with_free_ports(InitOptions::default()).unwrap();
        let layout = init(&bed.dir.path().join("cell"), &options).unwrap();
        let settings = bed.settings().with_cell(&layout.clients[1]);
        let settings = settings.with_server("fenced_users = ['app']");
        let config = settings.set("metrics", &*addresses[3]).write(&bed.dir);
        for (file, address) in layout.nodes.iter().zip(&addresses) {
            let text = std::fs::read_to_string(file).unwrap();
            std::fs::write(file, format!("metrics = {address:?}\n{text}")).unwrap();
        }
        let cell = DevCell::run(layout).unwrap();
        let gateway = start_gateway(&config);
        let (nodes, gateways) = addresses.split_at(3);
        let prometheus = prometheus::start(&format!(
            "rule_files: [alerts.yml]\nscrape_configs:\n\
             - {{ job_name: lockd, static_configs: [{{ targets: {nodes:?} }}] }}\n\
             - {{ job_name: lockd-gateway, static_configs: [{{ targets: {gateways:?} }}] }}\n"
        ));
        let site = Monitored {
            prometheus: prometheus.unwrap(),
            gateway,
            cell,
            bed,
        };
        site.until_series("lockd_gateway_cell_up%3E0", 1).await;
        site
    }

    fn url(&self) -> String {
        self.bed.url("app", self.gateway.address)
    }

    fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let psql = postgres::programs().unwrap();
        let path = format!("{}:{}", psql.display(), std::env::var("PATH").unwrap());
        let mut command = Command::new(program);
        command
            .current_dir(&self.bed.dir)
            .env("PATH", path)
            .env("LOCKD_CONFIG", self.cell.client_config())
            .env("URL", self.url());
        command
    }

    fn lockd(&self, arguments: &str, script: &str) -> Command {
        let program = Path::new(env!("CARGO_BIN_EXE_gateway")).with_file_name("lockd");
        let mut command = self.command(program);
        command.args(arguments.split(' '));
        command.args(["--", "sh", "-c", script]);
        command
    }

    /// Starts a holder, and waits until it has created this file.
    async fn begin(&self, mut command: Command, file: &str) -> Process {
        command.stdin(Stdio::piped()).stdout(Stdio::null());
        let process = Process::spawn_without_log(file, &mut command).unwrap();
        until(async || self.bed.dir.path().join(file).exists()).await;
        process
    }

    /// Returns a list from Prometheus's API, after a pause that limits the load of polling.
    async fn list(&self, path: &str, field: &str) -> Vec<Value> {
        tokio::time::sleep(Duration::from_millis(200)).await;
        let body = prometheus::get(&self.prometheus, &format!("/api/v1/{path}")).unwrap();
        let answer: Value = serde_json::from_str(&body).expect(&body);
        answer["data"][field].as_array().expect(&body).clone()
    }

    async fn until_series(&self, query: &str, count: usize) {
        let path = format!("query?query={query}");
        until(async || self.list(&path, "result").await.len() == count).await;
    }

    /// Waits until exactly these alerts about locks fire. Returns the times at which they began.
    async fn until_firing(&self, expected: &[&str]) -> Vec<String> {
        let mut firing: Vec<(String, String)> = Vec::new();
        until(async || {
            let alerts = self.list("alerts", "alerts").await;
            let mut now = Vec::from_iter(alerts.iter().filter_map(name_and_start));
            now.sort();
            if now != firing {
                println!("firing: {now:?}");
                firing = now;
            }
            firing.iter().map(|it| &it.0).eq(expected)
        })
        .await;
        firing.into_iter().map(|it| it.1).collect()
    }
}

/// Describes an alert about a lock. A busy machine may raise others, as for its elections.
fn name_and_start(alert: &Value) -> Option<(String, String)> {
    let label = |name: &str| alert["labels"][name].as_str();
    let lock = label("lock").or(label("locks"))?;
    let summary = alert["annotations"]["summary"].as_str().unwrap();
    assert!(
        alert["state"] == "firing" && summary.contains(lock),
        "{alert}"
    );
    let name = format!("{} {lock}", label("alertname")?);
    Some((name, alert["activeAt"].to_string()))
}
