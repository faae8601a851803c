//! The nodes' metrics of scheduled jobs.

use std::time::{Duration, Instant};

use lockd_client::Client;
use lockd_client::protocol::Millis;
use lockd_client::protocol::client::runs::{JobChange, LoginUse, RunResult, Schedule, Timestamp};
use lockd_client::protocol::limits::{JOBS_MAX, RUNS_KEPT};
use tokio::task::JoinSet;

use super::{get, nodes_with, value};
use crate::cli_support::wait_until;
use crate::jobs::runs::record;
use crate::nodes::Nodes;

/// The number of jobs that have a name of their own.
const NAMED: usize = 7;

const HOST: &str = "nightly-export-29315520-x7k2p";

/// Records a run from second 60 to second 90. Without an `end`, the run is lost.
async fn run(client: Client, name: String, end: Option<(RunResult, LoginUse)>) {
    let guard = client.lock(name.as_str()).acquire().await.expect("free");
    let token = guard.token();
    let start = JobChange::Start {
        token,
        schedule: Schedule::regular(Millis(60_000)),
        tick: Timestamp(60_000),
        host: HOST.to_owned(),
        at: Timestamp(60_000),
        has_login: true,
    };
    let end = end.map(|(result, login)| JobChange::End {
        token,
        at: Timestamp(90_000),
        result,
        login,
    });
    for change in [start].into_iter().chain(end) {
        record(&guard, change).await;
    }
    guard.release().await.expect("released");
}

async fn record_runs(nodes: &Nodes, healthy: usize) {
    let builder = Client::builder().ttl(Duration::from_secs(120));
    let builder = builder.config_file(&nodes.layout.clients[0]);
    let client = builder.expect("valid").connect().await.expect("a cell");
    let bad = |result| Some((result, LoginUse::Unused));
    let good = |login| Some((RunResult::Succeeded, login));
    for (name, end) in [
        ("a \"b\" \\", bad(RunResult::Signalled(9))),
        ("excused", good(LoginUse::Excused)),
        ("hung", bad(RunResult::TimedOut)),
        ("killed", None),
        ("mended", bad(RunResult::Failed(1))),
        ("mended", good(LoginUse::Unknown)),
        ("unfenced", good(LoginUse::Unused)),
    ] {
        run(client.clone(), name.to_owned(), end).await;
    }
    for batch in Vec::from_iter(0..healthy).chunks(50) {
        let one = |n| run(client.clone(), format!("job/{n}"), good(LoginUse::Used));
        let runs: JoinSet<()> = batch.iter().map(one).collect();
        runs.join_all().await;
    }
    client.close().await;
}

fn scrape(nodes: &Nodes, node: u64) -> String {
    get(&nodes.home(node).join("metrics"), "/metrics").1
}

/// Returns the series of the metrics with this prefix, each from the label `lock` on.
fn series<'a>(page: &'a str, prefix: &str) -> Vec<&'a str> {
    let lines = page.lines().filter(|line| line.starts_with(prefix));
    let ends = lines.filter_map(|line| Some(line.split_once("lock=")?.1));
    ends.collect()
}

/// Waits until one of these nodes lists the jobs, and returns that node and its page.
fn listing(nodes: &Nodes, among: &[u64]) -> (u64, String) {
    let mut found = None;
    wait_until("a node lists the jobs", || {
        let mut pages = among.iter().map(|node| (*node, scrape(nodes, *node)));
        found = pages.find(|(_, page)| !series(page, "lockd_node_job_").is_empty());
        found.is_some()
    });
    found.expect("a page")
}

#[test]
fn each_leader_exports_all_jobs_and_a_node_without_a_majority_none() {
    // More jobs than the node's loop copies in one turn.
    expect_exported(600);
}

#[test]
fn the_leader_logs_each_bad_run_once() {
    let nodes = Nodes::started_with(1);
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_all().build().expect("a runtime");
    runtime.block_on(record_runs(&nodes, 1));
    nodes.succeed(&["lock", "hung", "--", "true"]);
    nodes.operate(&["once", "last", "--every", "1d", "--", "false"]);
    let last = r#"lock="last""#;
    wait_until("the last run is logged", || nodes.log(1).contains(last));
    let expected = [
        &format!(r#"result="failed (signal 9)" host="{HOST}""#),
        r#"lock="hung" result="timed out""#,
        r#"lock="killed" result="lost""#,
        r#"lock="mended" result="failed (exit code 1)""#,
        last,
    ];
    let log = nodes.log(1);
    let lines = Vec::from_iter(log.lines().filter(|line| line.contains("ended badly")));
    assert_eq!(lines.len(), expected.len(), "{log}");
    for (line, expected) in lines.iter().zip(expected) {
        assert!(line.contains(expected), "{line}");
    }
}

#[test]
#[ignore = "records 10,000 jobs"]
fn one_scrape_has_the_most_jobs_that_a_cell_remembers() {
    expect_exported(JOBS_MAX);
}

#[test]
#[ignore = "records 100,000 runs"]
fn the_most_jobs_with_all_their_runs_take_less_than_32_mib() {
    let mut nodes = Nodes::started_with(1);
    let resident_kib = |nodes: &Nodes| -> u64 {
        let status = std::fs::read_to_string(format!("/proc/{}/status", nodes.pid(1))).unwrap();
        let mut words = status.split_whitespace().skip_while(|it| *it != "RssAnon:");
        words.nth(1).unwrap().parse().unwrap()
    };
    let empty = resident_kib(&nodes);
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_all().build().expect("a runtime");
    for _ in 0..RUNS_KEPT {
        runtime.block_on(record_runs(&nodes, JOBS_MAX - NAMED));
    }
    // This figure includes the caches of the log and of watches, which any busy node fills.
    let busy = resident_kib(&nodes) - empty;
    nodes.restart_all();
    nodes.wait_for_leader();
    let restarted = resident_kib(&nodes) - empty;
    println!("{busy} KiB more after the runs, and {restarted} KiB after a restart");
    assert!(restarted < 32 * 1024);
}

fn expect_exported(jobs: usize) {
    let mut nodes = nodes_with("metrics = \"unix:metrics\"");
    nodes.succeed(&["once", "first", "--every", "1d", "--", "true"]);
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_all().build().expect("a runtime");
    runtime.block_on(record_runs(&nodes, jobs - NAMED));

    let began = Instant::now();
    let (leader, page) = listing(&nodes, &[1, 2, 3]);
    println!("{} bytes in {:?}", page.len(), began.elapsed());
    assert_eq!(value(&page, "lockd_node_jobs_listed", ""), 1.0);
    assert_eq!(series(&page, "lockd_node_job_start").len(), jobs);
    let troubles = [
        r#""a \"b\" \\",reason="failed"} 1"#,
        r#""hung",reason="timed_out"} 1"#,
        r#""killed",reason="lost"} 1"#,
        r#""unfenced",reason="login_unused"} 1"#,
    ];
    assert_eq!(series(&page, "lockd_node_job_trouble"), troubles);
    let times = ["start_timestamp", "success_timestamp", "overdue_after"];
    let times = times.map(|it| value(&page, &format!("lockd_node_job_{it}_seconds"), "mended"));
    assert_eq!(times, [60.0, 90.0, 660.0]);
    assert_eq!(series(&page, "lockd_node_job_attempts"), [r#""mended"} 2"#]);
    let lost = format!(r#""killed",reason="lost",host="{HOST}",tick="latest"}} 60"#);
    let bad_runs = series(&page, "lockd_node_job_bad_run");
    assert!(bad_runs.contains(&lost.as_str()), "{bad_runs:?}");
    assert_eq!(bad_runs.len(), troubles.len(), "{bad_runs:?}");

    nodes.kill(leader);
    let others = [leader % 3 + 1, (leader + 1) % 3 + 1];
    let (next, again) = listing(&nodes, &others);
    let all = "lockd_node_job_";
    assert_eq!(series(&again, all), series(&page, all));

    nodes.kill(others[usize::from(others[0] == next)]);
    wait_until("the last node lists no jobs", || {
        let page = scrape(&nodes, next);
        let is_empty = page.contains("jobs_listed") && series(&page, all).is_empty();
        is_empty && value(&page, "lockd_node_jobs_listed", "") == 0.0
    });
}
