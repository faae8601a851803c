//! `lockd once` beside a gateway that cannot serve its job.

use std::cell::Cell;
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use gateway_fixtures::metrics::{get, metric};
use gateway_fixtures::trial::Trial;
use gateway_fixtures::{
    Database, Fixture, GatewayProcess, PATIENCE, connect, run_gateway, start_gateway, start_server,
    until,
};
use lockd::dev::DevCell;
use lockd::init::{InitOptions, init};
use lockd_runtime::status_socket::{Answer, ask};
use lockd_testbed::process::Process;
use rustix::process::Signal;

/// The job's output.
const RAN: &str = "the job has run";

/// An address of these tests alone, so that no other test takes a stopped gateway's port.
const LISTEN: &str = "127.0.8.5:0";

#[tokio::test]
async fn a_machine_with_a_frozen_or_stopped_gateway_leaves_the_tick_to_a_healthy_one() {
    let jobs = Jobs::new(Fixture::new(Database::Postgres).await);
    let healthy = start_gateway(&jobs.configure(LISTEN, "metrics = \"unix:metrics\""));
    let mut broken = jobs.healthy_gateway(&jobs.configure(LISTEN, "")).await;
    broken.signal(Signal::STOP);
    jobs.until_says(broken.address, "does not answer").await;
    broken.signal(Signal::KILL);
    broken.wait();

    let mut doubtful = jobs.once("nightly", broken.address);
    let line = doubtful.read_line(PATIENCE).unwrap();
    // The pause keeps a slow machine from using up the command's wait.
    doubtful.pause().unwrap();
    let doubt = format!("nothing listens on {}, the gateway of URL", broken.address);
    assert!(line.contains(&doubt), "{line}");
    let mut other = jobs.once("nightly", healthy.address);
    assert!(other.wait(PATIENCE).unwrap().success());
    doubtful.resume().unwrap();
    assert!(doubtful.wait(PATIENCE).unwrap().success());
    let runs = fs::read_to_string(jobs.fixture.dir.path().join("nightly")).unwrap();
    assert_eq!(
        runs.trim(),
        jobs.url(healthy.address).split_once('@').unwrap().1
    );

    // The test's own connection is the first that the healthy gateway has seen.
    let _first = connect(&jobs.url(healthy.address)).await;
    let page = get(jobs.fixture.dir.path(), "/metrics").await;
    assert_eq!(metric(&page, "lockd_gateway_accepted_total", ""), 1.0);
}

#[tokio::test]
async fn a_job_waits_while_its_gateway_reports_the_outage_of_its_database() {
    let mut jobs = Jobs::new(Fixture::alone(Database::Postgres).await);
    let gateway = jobs.healthy_gateway(&jobs.configure(LISTEN, "")).await;
    jobs.fixture.own_server().stop();
    jobs.until_says(gateway.address, "its database is unavailable")
        .await;
    let mut waiting = jobs.once("nightly", gateway.address);
    let line = waiting.read_line(PATIENCE).unwrap();
    assert!(line.contains("nightly waits for its database"), "{line}");
    jobs.fixture.own_server().run().unwrap();
    assert_eq!(waiting.read_line(PATIENCE).unwrap(), RAN);
    jobs.until_says(gateway.address, RAN).await;
}

#[tokio::test]
async fn a_gateway_without_metrics_reports_that_it_has_no_cell() {
    let jobs = Jobs::new(Fixture::new(Database::Postgres).await);
    // This gateway's configuration names no nodes.
    let gateway = jobs.fixture.gateway_process();
    jobs.until_says(gateway.address, "it cannot reach the cell")
        .await;
}

#[tokio::test]
async fn a_drained_gateway_does_not_answer_for_the_next_one_on_its_port() {
    let jobs = Jobs::new(Fixture::new(Database::Postgres).await);
    let config = jobs.configure(LISTEN, "metrics = \"unix:metrics\"");
    let old = jobs.healthy_gateway(&config).await;
    let (code, said) = run_gateway(&["drain"], &config);
    assert_eq!(code, Some(0), "{said}");
    jobs.until_says(old.address, "nothing listens").await;
    let config = jobs.configure(&old.address.to_string(), "");
    let new = jobs.healthy_gateway(&config).await;
    new.signal(Signal::STOP);
    jobs.until_says(new.address, "does not answer").await;
}

#[tokio::test]
async fn a_background_gateway_reports_under_the_address_of_its_forwarder() {
    let server = start_server();
    let direct = server.url("postgres", "postgres");
    let start = r#"gateway dev --postgres "$DIRECT" --listen 127.0.0.1:0 --background"#;
    let trial = Trial::start(server, direct, start);
    let (_, url) = trial.run("echo ${FENCED#*@}");
    let address = url.split('/').next().unwrap().parse().unwrap();
    until(async || matches!(ask(address).await, Some(Answer::Status(it)) if it.ready)).await;
}

/// Starts jobs of `lockd once`, with a cell and a database.
struct Jobs {
    cell: DevCell,
    gateway_identity: PathBuf,
    fixture: Fixture,
    started: Cell<u32>,
}

impl Jobs {
    fn new(fixture: Fixture) -> Jobs {
        let layout = init(&fixture.dir.path().join("cell"), &InitOptions::default()).unwrap();
        Jobs {
            gateway_identity: layout.clients[1].clone(),
            cell: DevCell::run(layout).unwrap(),
            fixture,
            started: Cell::default(),
        }
    }

    fn configure(&self, listen: &str, setting: &str) -> PathBuf {
        let settings = self.fixture.settings().with_cell(&self.gateway_identity);
        let settings = settings.set("listen", listen).with(setting);
        settings.write(&self.fixture.dir)
    }

    /// Starts a gateway, and waits until a job runs beside it without a message.
    async fn healthy_gateway(&self, config: &Path) -> GatewayProcess {
        let gateway = start_gateway(config);
        self.until_says(gateway.address, RAN).await;
        gateway
    }

    fn url(&self, gateway: SocketAddr) -> String {
        self.fixture.url("app:secret", gateway)
    }

    /// Starts a job that appends its gateway's address to the file `name`, and does not connect.
    fn once(&self, name: &str, gateway: SocketAddr) -> Process {
        let mut command = Command::new("sh");
        command
            .args(["-c", "exec \"$0\" \"$@\" 2>&1"])
            .arg(Path::new(env!("CARGO_BIN_EXE_gateway")).with_file_name("lockd"))
            .args([
                "once",
                name,
                "--every=1d",
                "--login=URL",
                "--login-optional",
            ])
            .args(["--", "sh", "-c"])
            .arg(format!("echo ${{URL#*@}} >>{name}; echo {RAN}"))
            .current_dir(&self.fixture.dir)
            .env("LOCKD_CONFIG", self.cell.client_config())
            .env("URL", self.url(gateway))
            .stdin(Stdio::null())
            .stdout(Stdio::piped());
        Process::spawn_without_log(name, &mut command).unwrap()
    }

    /// Starts new jobs until the first line of one has this text.
    async fn until_says(&self, gateway: SocketAddr, text: &str) {
        until(async || {
            let name = format!("job-{}", self.started.replace(self.started.get() + 1));
            let line = self.once(&name, gateway).read_line(PATIENCE).unwrap();
            println!("{line}");
            assert!(!line.contains("secret"));
            line.contains(text)
        })
        .await;
    }
}
