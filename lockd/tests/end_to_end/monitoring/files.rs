//! The alerts and the dashboard in `deploy/monitoring`, in a real Prometheus that watches a cell.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

use lockd_client::protocol::client::runs::{LoginUse, RunResult, Timestamp};
use lockd_client::protocol::limits::{JOBS_MAX, RUNS_KEPT};
use lockd_testbed::manual::all_blocks;
use lockd_testbed::{Server, prometheus};
use serde_json::{Value, json};

use super::{documented, nodes_with_each};
use crate::cli_support::wait_until;
use crate::jobs::runs::{Recorder, hours_ago};
use crate::nodes::Nodes;

const PAGE: &str = include_str!("../../../../docs/operate/monitoring.md");
const DASHBOARD: &str = include_str!("../../../../deploy/monitoring/dashboard.json");

/// Returns the Prometheus configuration that the documentation shows.
fn configuration() -> &'static str {
    all_blocks(PAGE, "yaml")[0]
}

fn deployed(file: &str) -> PathBuf {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    root.join("deploy/monitoring").join(file)
}

pub(super) fn free_address() -> String {
    lockd_testbed::free_address().expect("a port").to_string()
}

pub(super) struct Prometheus(Server);

impl Prometheus {
    /// Starts Prometheus with the documented configuration, to scrape these nodes.
    pub(super) fn start(nodes: &[String]) -> Prometheus {
        let documented = r#"["10.0.0.1:9188", "10.0.0.2:9188", "10.0.0.3:9188"]"#;
        assert!(configuration().contains(documented));
        let here = configuration().replace(documented, &format!("{nodes:?}"));
        // This test runs no gateway, so point its scrape target at an unused address.
        assert!(here.contains("10.0.0.8:9543"));
        let here = here.replace("10.0.0.8:9543", &free_address());
        Prometheus(prometheus::start(&here).expect("it starts"))
    }

    fn ask(&self, path: &str) -> Value {
        let body = prometheus::get(&self.0, path).expect("it answers");
        let mut body: Value = serde_json::from_str(&body).expect(&body);
        assert_eq!(body["status"], "success", "{path}: {body}");
        body["data"].take()
    }

    /// Runs a Prometheus query, and returns the time series that it currently matches.
    pub(super) fn query(&self, query: &str) -> Vec<Value> {
        let encoded = query.bytes().map(|byte| format!("%{byte:02x}"));
        let path = format!("/api/v1/query?query={}", encoded.collect::<String>());
        let answer = self.ask(&path);
        answer["result"].as_array().cloned().unwrap_or_default()
    }
}

/// Checks that the documentation has every metric of a query.
fn assert_documented(query: &str, what: &str) {
    let words = query.split(|c: char| !c.is_ascii_alphanumeric() && !"_:".contains(c));
    let names = words.filter(|word| word.starts_with("lockd_"));
    let known = documented("lockd_");
    for name in names {
        // Prometheus exposes a histogram as three series, each with its own suffix.
        let mut ends = ["_bucket", "_sum", "_count"].iter();
        let metric = ends.find_map(|end| name.strip_suffix(end)).unwrap_or(name);
        assert!(known.contains(metric), "{what}: {name} is not documented");
    }
}

#[test]
fn alerts_and_dashboard_work_in_a_real_prometheus() {
    let addresses = [1, 2, 3].map(|_| free_address());
    let nodes = nodes_with_each(|node| format!("metrics = {:?}", addresses[node as usize - 1]));
    let prometheus = Prometheus::start(&addresses);
    let cell = format!("cell=\"{}\"", nodes.layout.cell);
    nodes.succeed(&["once", "nightly", "--every", "1d", "--", "true"]);
    wait_until("all nodes were scraped twice", || {
        nodes.succeed(&["lock", "orders/42", "--", "true"]);
        let rate = format!("rate(lockd_node_applied_entries_total{{{cell}}}[1m]) > 0");
        prometheus.query(&rate).len() == 3
    });

    wait_until("every rule was evaluated", || {
        let rules = prometheus.ask("/api/v1/rules");
        let groups = rules["groups"].as_array().expect("groups").iter();
        let rules: Vec<&Value> = groups
            .flat_map(|group| group["rules"].as_array().expect("rules"))
            .collect();
        for rule in &rules {
            assert_ne!(rule["health"], "err", "{rule}");
            assert_documented(
                rule["query"].as_str().expect("a query"),
                &rule["name"].to_string(),
            );
        }
        rules.len() > 10 && rules.iter().all(|rule| rule["health"] == "ok")
    });
    // Ignore alerts of the gateway's Prometheus job, whose target is down on purpose.
    let firing = prometheus.query("ALERTS{alertstate=\"firing\", job!=\"lockd-gateway\"}");
    assert!(firing.is_empty(), "{firing:?}");

    assert_only_a_later_attempt_ends_an_alert_at_once(&nodes, &prometheus);

    let dashboard: Value = serde_json::from_str(DASHBOARD).expect("JSON");
    let mut ids = BTreeSet::new();
    for panel in dashboard["panels"].as_array().expect("panels") {
        let title = panel["title"].as_str().expect("a title");
        assert!(ids.insert(panel["id"].as_u64()), "{title}: its id is taken");
        for target in panel["targets"].as_array().into_iter().flatten() {
            let query = target["expr"].as_str().expect("a query");
            assert_documented(query, title);
            let query = query
                .replace("cell=\"$cell\"", &cell)
                .replace("$gateway", ".*")
                .replace("$__rate_interval", "1m");
            let is_empty = || prometheus.query(&query).is_empty();
            // Queries by reason may be empty, because a healthy cell has had no lost locks or
            // refusals.
            let is_rare = query.contains("by (reason)");
            let is_of_cell = query.contains(&cell);
            if is_of_cell && !is_rare {
                // A scrape that times out hides a node's series until the next scrape.
                wait_until(&format!("{title}: {query}"), || !is_empty());
            } else {
                assert!(is_empty() || is_rare, "{title}: {query}");
            }
        }
    }
}

/// Fails two jobs. One then succeeds in the same tick, and the other in a later one.
fn assert_only_a_later_attempt_ends_an_alert_at_once(nodes: &Nodes, prometheus: &Prometheus) {
    let has_alert = |job: &str| {
        let alerts = prometheus.ask("/api/v1/alerts").to_string();
        alerts.contains(&format!("Job {job} has failed on "))
    };
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let jobs = runtime.block_on(Recorder::with_config(&nodes.layout.clients[0]));
    let run = |job, tick, result| runtime.block_on(jobs.run(job, tick, result, LoginUse::Used));
    let tick = hours_ago(0);
    run("mended", tick, RunResult::Failed(1));
    run("mended", Timestamp(tick.0 + 60_000), RunResult::Succeeded);
    run("finished", tick, RunResult::Failed(1));
    wait_until("the failure has an alert", || has_alert("finished"));
    run("finished", tick, RunResult::Succeeded);
    wait_until("the attempt ends the alert", || !has_alert("finished"));
    wait_until("the other failure has an alert", || has_alert("mended"));
}

#[test]
fn each_alert_fires_only_after_its_duration() {
    let tests =
        Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/end_to_end/monitoring/alerts.yml");
    test_rules(&tests);
    let alerts = std::fs::read_to_string(deployed("alerts.yml")).expect("alerts");
    let tests = std::fs::read_to_string(&tests).expect("tests");
    assert!(alerts.contains(&format!("(lockd_node_jobs) >= 0.9 * {JOBS_MAX}\n")));
    let links = alerts
        .lines()
        .filter_map(|line| line.split_once("runbook_url: "));
    let links: Vec<&str> = links.map(|(_, link)| link).collect();
    assert_eq!(links.len(), alerts.matches("- alert: ").count());
    for link in links {
        let (page, anchor) = link.split_once('#').expect("a section");
        let page = std::fs::read_to_string(deployed("../..").join(page)).expect(link);
        let mut headings = page.lines().filter_map(|line| line.strip_prefix("## "));
        let found = headings.any(|heading| heading.to_lowercase().replace(' ', "-") == anchor);
        assert!(found, "{link}");
    }
    for line in alerts.lines() {
        if let Some((_, alert)) = line.split_once("- alert: ") {
            assert!(tests.contains(&format!("{alert:?}")), "{alert} has no test");
        }
    }
}

/// Minutely jobs end badly in each second between two scrapes, and succeed a second later.
#[test]
fn a_bad_run_alerts_for_15_minutes_whatever_the_phase_of_the_scrapes() {
    const SCRAPE: usize = 15;
    const END: usize = 18 * 60;
    let mut input = Vec::new();
    let mut export = |name: &str, labels: &str, value: &dyn Fn(usize) -> Option<usize>| {
        let sample = |second| value(second).map_or("stale".to_owned(), |it| it.to_string());
        let values = Vec::from_iter((0..=END).step_by(SCRAPE).map(sample)).join(" ");
        let series = format!("lockd_node_{name}{{cell='a',node='1',{labels}}}");
        input.push(json!({ "series": series, "values": values }));
    };
    export("jobs_listed", "", &|_| Some(1));
    export("applied_entries_total", "", &Some);
    for reason in ["failed", "timed_out", "lost"] {
        for end in 60..60 + SCRAPE {
            let lock = format!("lock='{reason}-{end}'");
            let fault = format!("{lock},reason='{reason}'");
            let remembered = end..end + (RUNS_KEPT - 1) * 60;
            let date = |now| if now == end { end - 60 } else { end + 1 };
            let bad_run = |now| remembered.contains(&now).then(|| date(now));
            export("job_start_timestamp_seconds", &lock, &Some);
            export("job_trouble", &fault, &|now| (now == end).then_some(1));
            export("job_bad_run_timestamp_seconds", &fault, &bad_run);
        }
    }
    let seconds = format!("count_over_time(ALERTS{{lock!=''}}[1h]) * {SCRAPE}");
    let expected = ["Failed", "TimedOut", "Lost"]
        .map(|it| json!({ "labels": format!("{{alertname='LockdJob{it}'}}"), "value": SCRAPE }));
    let check = json!({
        "expr": format!("count by (alertname) ({seconds} >= 900 <= 900 + {SCRAPE})"),
        "eval_time": format!("{END}s"),
        "exp_samples": expected,
    });
    let interval = format!("{SCRAPE}s");
    let tests = json!({
        "rule_files": [deployed("alerts.yml")],
        "evaluation_interval": interval,
        "tests": [{ "interval": interval, "input_series": input, "promql_expr_test": [check] }],
    });
    let file = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(&file, tests.to_string()).expect("written");
    test_rules(file.path());
}

fn test_rules(tests: &Path) {
    let mut promtool = Command::new("promtool");
    let output = promtool.args(["test", "rules"]).arg(tests).output();
    let output = output.expect("it is installed");
    let said = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{said}");
}
