//! `loadtest run` on a cell and a gateway that it has not started, and its search for a rate.

use std::io::{BufRead as _, BufReader, Lines};
use std::path::PathBuf;
use std::process::{Child, ChildStderr, Command, Stdio};

use loadtest::upstream::{Upstream, UpstreamChoice};
use lockd_protocol::NodeId;
use lockd_testbed::cell::OwnCell;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::common::{measure, printed, program, query, run};

/// A running cell, and a directory for the results.
struct Site {
    cell: OwnCell,
    directory: TempDir,
}

/// A run whose progress the test follows.
struct Watched {
    child: Child,
    progress: Lines<BufReader<ChildStderr>>,
}

impl Site {
    async fn start() -> Site {
        let directory = tempfile::tempdir().unwrap();
        let cell = OwnCell::start(program(), directory.path()).await.unwrap();
        Site { cell, directory }
    }

    fn config(&self) -> String {
        format!("--config={}", self.cell.client_config().display())
    }

    fn file(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn read(&self, name: &str) -> String {
        std::fs::read_to_string(self.file(name)).unwrap()
    }

    fn json(&self) -> Value {
        serde_json::from_str(&self.read("json")).unwrap()
    }

    /// Starts a run that lasts until the test interrupts it.
    fn watch(&self, flags: &[&str]) -> Watched {
        let mut command = Command::new(program());
        command.args(["run", &self.config(), "--clients=2", "--duration=5m"]);
        command.arg("--json").arg(self.file("json"));
        command.arg("--html").arg(self.file("html"));
        command.args(flags).stdout(Stdio::piped());
        let mut child = command.stderr(Stdio::piped()).spawn().unwrap();
        let progress = BufReader::new(child.stderr.take().unwrap()).lines();
        Watched { child, progress }
    }
}

impl Watched {
    /// Returns the next line of progress that contains `part`.
    fn until(&mut self, part: &str) -> String {
        let mut seen = Vec::new();
        for line in self.progress.by_ref().map(Result::unwrap) {
            if line.contains(part) {
                return line;
            }
            seen.push(line);
        }
        panic!("the run ended without {part:?}: {seen:#?}");
    }

    /// Sends SIGINT, and returns the standard output.
    fn interrupt(self) -> String {
        kill_process(Pid::from_child(&self.child), Signal::INT).unwrap();
        let rest = Vec::from_iter(self.progress.map(Result::unwrap));
        let output = self.child.wait_with_output().unwrap();
        let shown = printed(&output);
        assert_eq!(output.status.code(), Some(130), "{shown}{rest:#?}");
        String::from_utf8(output.stdout).unwrap()
    }
}

#[tokio::test]
async fn an_outage_shows_in_the_progress_and_in_the_report_of_an_interrupted_run() {
    let mut site = Site::start().await;
    let mut run = site.watch(&["--warmup=0s", "--rate=50"]);
    run.until("acquire p50");
    for node in [1, 2] {
        site.cell.process(NodeId(node)).unwrap().pause().unwrap();
    }
    run.until(" 0 cycles/s, stalled");
    let text = run.interrupt();
    let (json, page) = (site.json(), site.read("html"));
    assert_eq!(json["interrupted"], true);
    assert!(json["outages"][0]["for_s"].as_f64() > Some(1.0), "{json}");
    assert_eq!(json["disk_bytes_per_cycle"], Value::Null);
    let version = format!("lockd {}", env!("CARGO_PKG_VERSION"));
    for report in [&text, &page] {
        for part in [&site.cell.id().to_string(), &version, "no cycle completed"] {
            assert!(report.contains(part), "{part} in {report}");
        }
        assert!(!report.contains("disk sync ") && !report.contains("disk/cycle"));
    }
    assert!(!page.contains("class=\"good\""), "{page}");
}

#[tokio::test]
async fn writes_through_a_given_postgres_gateway_leave_no_table() {
    write_through(UpstreamChoice::PrivatePostgres).await;
}

#[tokio::test]
async fn writes_through_a_given_mariadb_gateway_leave_no_table() {
    write_through(UpstreamChoice::Mariadb).await;
}

async fn write_through(choice: UpstreamChoice) {
    let site = Site::start().await;
    let (home, locks) = (site.directory.path(), site.cell.gateway_config());
    let upstream = Upstream::start(&choice, program(), home, locks).await;
    let upstream = upstream.unwrap();
    let (url, admin) = (upstream.target().sql_url(), upstream.admin_url().unwrap());
    let (config, through) = (site.config(), format!("--through={}", url.unwrap()));

    let direct = upstream.make_plain_table().await.unwrap().unwrap();
    let direct = format!("--through={}", direct.sql_url().unwrap());
    for (flag, reason) in [(&direct, "no gateway"), (&through, "may create and drop")] {
        let output = run(&["run", &config, flag]);
        assert_eq!(output.status.code(), Some(3), "{}", printed(&output));
        assert!(printed(&output).contains(reason), "{}", printed(&output));
    }

    let grant = match choice {
        UpstreamChoice::Mariadb => "grant create, drop on lockd_demo.* to lockd_demo_application",
        _ => "grant create on schema public to lockd_demo_application",
    };
    query(&admin, grant).await;
    let flags = "run --clients=2 --warmup=0s --duration=500ms --baselines=1ms --json=-";
    let output = measure(&Vec::from_iter(
        flags.split(' ').chain([&*config, &through]),
    ));
    assert!(output.status.success(), "{}", printed(&output));
    let password = through.split([':', '@']).nth(2).unwrap();
    assert!(!printed(&output).contains(password));
    let json: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(json["errors"], json!({}));
    assert_eq!(json["route"]["ticket_scope"], "transaction");
    assert!(json["written_us"]["p50"].as_f64() > Some(0.0), "{json}");
    let tables = "select table_name from information_schema.tables \
                  where table_name like 'lockd_loadtest%'";
    assert_eq!(query(&admin, tables).await, [""; 0]);

    // An interrupt during the preparation has nothing to report, but must clean up too.
    let mut run = site.watch(&[&through, "--baselines=1ms", "--warmup=5m"]);
    let announcement = run.until("creating the table");
    run.until("warming up");
    let [table] = query(&admin, tables).await.try_into().unwrap();
    assert!(announcement.contains(&table), "{announcement}");
    assert_eq!(run.interrupt(), "");
    assert_eq!(query(&admin, tables).await, [""; 0]);
}

/// Two clients that hold each lock for 50 ms complete at most 40 cycles a second on any machine.
#[test]
fn a_search_ends_with_a_long_step_at_a_rate_that_the_clients_can_reach() {
    let flags = "run --clients=2 --hold=50ms --find-rate=1m --rate=20 --arrivals=uniform \
                 --warmup=0s --duration=500ms --confirm=2s --json=-";
    let output = run(&Vec::from_iter(flags.split(' ')));
    assert!(output.status.success(), "{}", printed(&output));
    let json: Value = serde_json::from_slice(&output.stdout).unwrap();
    let (search, rate) = (&json["search"], json["search"]["rate_per_s"].as_f64());
    assert!(rate > Some(0.0) && rate <= Some(40.0), "{search}");
    assert_eq!(json["open_loop"]["rate_per_s"].as_f64(), rate);
    assert!(json["duration_s"].as_f64() >= Some(2.0), "{json}");
    assert!(search["bottleneck"].is_string(), "{search}");
}

#[test]
fn a_search_without_a_result_fails() {
    let flags = "run --clients=1 --find-rate=1us --rate=4 --warmup=0s --duration=300ms";
    let output = run(&Vec::from_iter(flags.split(' ')));
    assert_eq!(output.status.code(), Some(1), "{}", printed(&output));
    assert!(printed(&output).contains("No rate holds"));
}
