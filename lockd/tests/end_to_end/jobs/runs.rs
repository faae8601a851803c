//! `lockd runs`, on histories that the tests write through the client.

use std::path::Path;
use std::time::SystemTime;

use lockd_client::{Client, LockGuard};
use lockd_protocol::Millis;
use lockd_protocol::client::Outcome;
use lockd_protocol::client::runs::LoginUse::{self, Excused, NotGiven, Unknown, Unused, Used};
use lockd_protocol::client::runs::RunResult::{self, Failed, Signalled, Succeeded, TimedOut};
use lockd_protocol::client::runs::{JobChange, Schedule, Timestamp};
use serde_json::{Value, json};

use crate::cli_support::{Cell, PATIENCE, Said, once_reachable};

const HOUR_MS: u64 = 3_600_000;

pub(crate) async fn record(guard: &LockGuard, change: JobChange) {
    assert_eq!(guard.record(change).await, Some(Outcome::Recorded));
}

/// Records the runs of daily jobs.
pub(crate) struct Recorder(Client);

impl Recorder {
    pub(crate) async fn connect(cell: &Cell) -> Recorder {
        Recorder::with_config(&cell.config).await
    }

    pub(crate) async fn with_config(config: &Path) -> Recorder {
        let client = Client::builder().config_file(config).unwrap();
        let client = client.ttl(PATIENCE);
        Recorder(client.connect().await.unwrap())
    }

    /// Starts a run, which lasts as long as the guard.
    pub(crate) async fn start(&self, name: &str, at: Timestamp, has_login: bool) -> LockGuard {
        let guard = self.0.lock(name).acquire().await.unwrap();
        let start = JobChange::Start {
            token: guard.token(),
            schedule: Schedule::regular(Millis(24 * HOUR_MS)),
            tick: at,
            host: "web-1".to_owned(),
            at,
            has_login,
        };
        record(&guard, start).await;
        guard
    }

    /// Records a whole run of three seconds.
    pub(crate) async fn run(&self, name: &str, at: Timestamp, result: RunResult, login: LoginUse) {
        let guard = self.start(name, at, login != NotGiven).await;
        let end = JobChange::End {
            token: guard.token(),
            at: Timestamp(at.0.saturating_add(3000)),
            result,
            login,
        };
        record(&guard, end).await;
        guard.release().await.unwrap();
    }
}

pub(crate) fn hours_ago(hours: u64) -> Timestamp {
    Timestamp(Timestamp::from(SystemTime::now()).0 - hours * HOUR_MS)
}

fn runs(cell: &Cell, arguments: &[&str]) -> Said {
    once_reachable(|| cell.run(&[&["runs"], arguments].concat()))
}

/// Splits the rows of a table into cells, without the head and the text below the table.
fn rows(table: &str) -> Vec<Vec<&str>> {
    let lines = table.lines().skip(1).take_while(|line| !line.is_empty());
    let cells = lines.map(|line| line.split("  ").map(str::trim).filter(|it| !it.is_empty()));
    cells.map(Iterator::collect).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn troubled_jobs_come_first_and_fail_the_check() {
    let cell = Cell::start();
    let jobs = Recorder::connect(&cell).await;
    for (name, hours, result, login) in [
        ("a/excused", 1, Succeeded, Excused),
        ("a/mended", 2, Failed(1), Used),
        ("a/mended", 1, Succeeded, Used),
        ("a/unknown", 25, Succeeded, Unknown),
        ("b", 1, Failed(3), Unused),
        ("c", 1, Signalled(9), Used),
        ("d", 1, TimedOut, Used),
        ("e", 1, Succeeded, Unused),
        ("f", 27, Succeeded, NotGiven),
        ("g", 2, TimedOut, Used),
    ] {
        jobs.run(name, hours_ago(hours), result, login).await;
    }
    let _healthy = jobs.start("a/running", hours_ago(23), true).await;
    let _retried = jobs.start("g", hours_ago(1), true).await;
    let _hung = jobs.start("h", hours_ago(25), true).await;
    let killed = jobs.start("i", hours_ago(1), true).await;
    killed.release().await.unwrap();
    let expected = [
        ("b", "failed (exit code 3)", Some("failed")),
        ("c", "failed (killed by signal 9)", Some("failed")),
        ("d", "timed out", Some("timed_out")),
        ("e", "unfenced (login unused)", Some("login_unused")),
        ("f", "overdue", Some("overdue")),
        ("g", "running; before: timed out", Some("timed_out")),
        ("h", "hung? (still running)", Some("overlong")),
        ("i", "lost (killed or cut off)", Some("lost")),
        ("a/excused", "ok", None),
        ("a/mended", "ok", None),
        ("a/running", "running", None),
        ("a/unknown", "ok", None),
    ];

    let (table, listed) = (runs(&cell, &[]), runs(&cell, &["--json", "--check"]));
    println!("{}", table.out);
    assert_eq!((table.code, listed.code), (0, 1));
    let listed: Value = serde_json::from_str(&listed.out).unwrap();
    for (at, (name, state, trouble)) in expected.into_iter().enumerate() {
        assert_eq!(rows(&table.out)[at][..2], [name, state]);
        assert_eq!(listed[at]["troubles"], json!(trouble.as_slice()), "{name}");
    }
    assert!(table.out.contains("The run had no --login."));
    let check = runs(&cell, &["--check"]);
    assert_eq!((check.code, rows(&check.out).len()), (1, 8));
    assert!(check.out.contains("trouble: 8 of 12"), "{}", check.out);
    assert_eq!(runs(&cell, &["h", "--check"]).code, 1);
    for healthy in ["--prefix=a/", "a/mended"] {
        let check = runs(&cell, &[healthy, "--check"]);
        assert_eq!((check.code, check.out + &check.err), (0, String::new()));
        let shown = runs(&cell, &[healthy]).out;
        assert!(shown.contains(" used ") && !shown.contains("fenced"));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn history_has_ten_runs_and_the_last_success() {
    let cell = Cell::start();
    let jobs = Recorder::connect(&cell).await;
    jobs.run("a", Timestamp(HOUR_MS), Succeeded, Used).await;
    for code in 1..=10 {
        // No clock is too wrong to be shown.
        jobs.run("a", Timestamp(u64::MAX), Failed(code), Used).await;
    }
    let shown = runs(&cell, &["a"]).out;
    let (head, table) = shown.split_once("\n\n").expect(&shown);
    assert!(head.contains("1970-01-01 01:00 UTC on web-1"), "{shown}");
    assert_eq!(rows(table).len(), 10, "{shown}");
    let latest = ["failed (exit code 10)", "used", "web-1", "client"];
    assert_eq!(rows(table)[0][3..7], latest);
    let mut job: Value = serde_json::from_str(&runs(&cell, &["a", "--json"]).out).unwrap();
    assert!(job["last_success"]["token"].take().is_string());
    assert_eq!(job["troubles"], json!(["failed", "wrong_clock"]));
    let success = json!({
        "tick": "1970-01-01T01:00:00Z", "host": "web-1", "identity": "client", "token": null,
        "start": "1970-01-01T01:00:00Z", "end": "1970-01-01T01:00:03Z", "duration_ms": 3000,
        "result": "succeeded", "exit_code": 0, "signal": null, "login": "used",
    });
    assert_eq!(job["last_success"], success);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn check_never_passes_for_jobs_that_it_cannot_see() {
    let cell = Cell::start();
    assert!(runs(&cell, &[]).out.starts_with("no job is on record"));
    let jobs = Recorder::connect(&cell).await;
    jobs.run("a/1", hours_ago(1), Succeeded, Used).await;
    runs(&cell, &["--check", "a/2"]).one_line(124);
    runs(&cell, &["--check", "--prefix=b/"]).one_line(124);

    let root = cell.config.ancestors().nth(2).unwrap().to_str().unwrap();
    let added = cell.run(&["client", "add", root, "few", "--read=a/%", "--lock=a/%"]);
    assert_eq!(added.code, 0, "{}", added.err);
    let few = format!("--config={root}/few/client.toml");
    let all = runs(&cell, &["--check", &few]);
    assert!(all.one_line(123).contains("--prefix"), "{}", all.err);
    runs(&cell, &["--check", &few, "b"]).one_line(123);
    assert_eq!(runs(&cell, &["--check", &few, "--prefix=a/"]).code, 0);

    cell.process.signal(rustix::process::Signal::STOP);
    cell.run(&["runs", "--check"]).one_line(122);
    cell.process.signal(rustix::process::Signal::CONT);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_an_operator_forgets_a_job_and_not_while_it_runs() {
    let cell = Cell::start();
    let jobs = Recorder::connect(&cell).await;
    let forget = || once_reachable(|| cell.operate(&["runs", "a", "--forget"]));
    let running = jobs.start("a", hours_ago(1), false).await;
    forget().one_line(123);
    running.release().await.unwrap();
    let refused = runs(&cell, &["a", "--forget"]);
    assert!(
        refused.one_line(123).contains("operator"),
        "{}",
        refused.err
    );
    for mistake in [&["--forget"][..], &["--forget", "--prefix=a"]] {
        runs(&cell, mistake).one_line(2);
    }
    assert_eq!(runs(&cell, &["--check"]).code, 1);
    assert_eq!(forget().code, 0);
    assert_eq!(runs(&cell, &["--json"]).out, "[]\n");
    forget().one_line(124);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gaps_and_close_runs_are_shown_but_are_no_trouble() {
    let cell = Cell::start();
    let (jobs, now) = (Recorder::connect(&cell).await, hours_ago(0));
    for (name, ages) in [("even", [72, 36, 48, 0]), ("uneven", [72, 35, 11, 0])] {
        for age in ages {
            jobs.run(name, Timestamp(now.0 - age * HOUR_MS), Succeeded, Used)
                .await;
        }
    }
    let even = runs(&cell, &["even"]).out;
    assert!(
        !even.contains("no run") && !even.contains("close"),
        "{even}"
    );
    let uneven = runs(&cell, &["uneven"]).out;
    let rows = rows(uneven.split_once("\n\n").unwrap().1);
    let notes = Vec::from_iter(rows.iter().map(|row| row[8..].concat()));
    assert_eq!(
        notes,
        [
            "close to the previous run",
            "",
            "no run for 1day 13h before it",
            ""
        ]
    );
    let listed = runs(&cell, &["uneven", "--json", "--check"]);
    let job: Value = serde_json::from_str(&listed.out).unwrap();
    assert_eq!((listed.code, &job["runs"][0]["close"]), (0, &json!(true)));
    assert_eq!(job["runs"][2]["gap_before_ms"], 37 * HOUR_MS);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_tick_that_a_later_attempt_finishes_is_a_success_and_not_doubled() {
    let cell = Cell::start();
    let (jobs, tick) = (Recorder::connect(&cell).await, hours_ago(1));
    let state = || {
        let said = runs(&cell, &["a", "--json", "--check"]);
        let job: Value = serde_json::from_str(&said.out).unwrap();
        format!("{} {}", said.code, job["state"].as_str().unwrap())
    };
    jobs.run("a", hours_ago(25), Failed(1), Used).await;
    jobs.run("a", tick, TimedOut, Used).await;
    assert_eq!(state(), "1 timed out");
    let second = jobs.start("a", tick, true).await;
    assert_eq!(state(), "1 running attempt 2; before: timed out");
    second.release().await.unwrap();
    assert_eq!(state(), "1 lost (killed or cut off) after 2 attempts");
    jobs.run("a", tick, Succeeded, Used).await;
    assert_eq!(state(), "0 ok after 3 attempts");

    let shown = runs(&cell, &["a"]).out;
    let rows = rows(shown.split_once("\n\n").unwrap().1);
    let notes = [
        "attempt 3",
        "attempt 2; finished by a later attempt",
        "finished by a later attempt",
        "",
    ];
    assert_eq!(
        Vec::from_iter(rows.iter().map(|it| it[8..].concat())),
        notes
    );
    assert!(!shown.contains("close"), "{shown}");

    // A run after the success does the work twice.
    jobs.run("a", tick, Succeeded, Used).await;
    let job: Value = serde_json::from_str(&runs(&cell, &["a", "--json"]).out).unwrap();
    let listed = job["runs"].as_array().unwrap();
    let column = |key: &str| Value::from_iter(listed.iter().map(|run| run[key].clone()));
    assert_eq!(column("attempt"), json!([1, 3, 2, 1, 1]));
    assert_eq!(column("close"), json!([true, false, false, false, false]));
    let finished = json!([false, false, true, true, false]);
    assert_eq!(column("finished_later"), finished);
}
