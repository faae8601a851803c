//! End-to-end tests of `loadtest demo`.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use lockd_testbed::postgres;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::common::{assert_gone, descendants, printed, program, query, run};

fn assert_refused_late_write(json: &Value) {
    assert_eq!(json["passed"], true, "{json:#}");
    assert_eq!(json["late_write_refused_with"], "FN001");
    assert_eq!(json["read_back"], json["written_by_b"]);
    let token = |name: &str| json[name].as_str().unwrap().parse::<u64>().unwrap();
    assert!(token("token_b") > token("token_a"), "{json:#}");
}

fn demo_json(upstream: &str) -> Value {
    let output = run(&["demo", "--upstream", upstream, "--json"]);
    assert!(output.status.success(), "{}", printed(&output));
    serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{}", printed(&output)))
}

#[test]
fn on_the_embedded_store_the_late_write_is_refused() {
    assert_refused_late_write(&demo_json("embedded"));
}

#[test]
fn on_postgresql_the_late_write_is_refused() {
    assert_refused_late_write(&demo_json("postgres"));
}

/// Returns a server's databases and roles. `url` is a superuser's.
async fn inventory(url: &str) -> Vec<String> {
    let names = "select datname from pg_database union select rolname from pg_roles order by 1";
    query(url, names).await
}

#[test]
fn user_supplied_postgresql_is_left_unchanged() {
    let server = postgres::start(&Default::default()).unwrap();
    let url = server.url("postgres", "postgres");
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let before = runtime.block_on(inventory(&url));
    let upstream = format!("postgres={url}");
    for _ in 0..2 {
        assert_refused_late_write(&demo_json(&upstream));
        assert_eq!(runtime.block_on(inventory(&url)), before);
    }
    let directory = tempfile::tempdir().unwrap();
    let (mut demo, children) = demo_with_a_paused_client(directory.path(), &upstream);
    send(&demo, Signal::INT);
    assert_eq!(demo.wait().unwrap().code(), Some(130));
    assert_gone(&children);
    assert_eq!(runtime.block_on(inventory(&url)), before);
}

#[test]
fn unreachable_postgresql_is_reported() {
    let output = run(&[
        "demo",
        "--upstream",
        "postgres=postgres://nobody@127.0.0.1:1/x",
    ]);
    assert_eq!(output.status.code(), Some(3), "{}", printed(&output));
    let message = String::from_utf8_lossy(&output.stderr);
    assert!(message.contains("cannot set up PostgreSQL"), "{message}");
}

#[test]
fn piped_timeline_is_in_order_and_without_colour() {
    let output = run(&["demo"]);
    assert!(output.status.success(), "{}", printed(&output));
    let story = String::from_utf8(output.stdout).unwrap();
    assert!(!story.contains('\x1b'), "{story}");
    let mut rest = story.as_str();
    for part in [
        "3 nodes are running",
        "acquires orders/42",
        "accepted",
        "SIGSTOP",
        "acquires orders/42",
        "accepted",
        "SIGCONT",
        "refused, FN001",
        "is \"shipped by B\"",
        "A's late write was refused (FN001)",
        "B's write is intact",
    ] {
        let at = rest.find(part);
        let at = at.unwrap_or_else(|| panic!("{part:?} is missing or out of order:\n{story}"));
        rest = &rest[at + part.len()..];
    }
    assert_readme_quotes(&story);
}

/// Asserts that the README's excerpt has lines of the demo in their order, apart from the numbers.
fn assert_readme_quotes(story: &str) {
    let readme = include_str!("../../../README.md");
    let excerpt = lockd_testbed::manual::block_with(readme, "text", "SIGSTOP");
    let words = |line: &str| line.replace(|c: char| c.is_numeric() || c == ' ', "");
    let mut printed = story.lines().map(words);
    for line in excerpt.lines() {
        let is_printed = printed.any(|it| it == words(line));
        assert!(is_printed, "{line:?} is missing or out of order:\n{story}");
    }
}

/// Starts a demo, with its files in `directory`, and waits until a client is paused; returns it
/// with the processes it started.
fn demo_with_a_paused_client(directory: &Path, upstream: &str) -> (Child, Vec<u32>) {
    let mut demo = Command::new(program())
        .args(["demo", "--upstream", upstream])
        .env("TMPDIR", directory)
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let story = BufReader::new(demo.stdout.take().unwrap());
    let paused = story
        .lines()
        .map_while(Result::ok)
        .any(|line| line.contains("SIGSTOP"));
    assert!(paused, "the story ended before a client was paused");
    let processes = descendants(demo.id());
    assert!(
        processes.len() >= 5,
        "three nodes, a gateway, a client: {processes:?}"
    );
    (demo, processes)
}

fn send(process: &Child, signal: Signal) {
    let pid = i32::try_from(process.id()).ok().and_then(Pid::from_raw);
    kill_process(pid.unwrap(), signal).unwrap();
}

#[test]
fn interrupting_the_demo_ends_every_process_it_started() {
    for signal in [Signal::INT, Signal::TERM] {
        let directory = tempfile::tempdir().unwrap();
        let (mut demo, children) = demo_with_a_paused_client(directory.path(), "embedded");
        send(&demo, signal);
        assert_eq!(demo.wait().unwrap().code(), Some(130));
        assert_gone(&children);
        let left = std::fs::read_dir(directory.path()).unwrap().count();
        assert_eq!(left, 0, "files were left behind");
    }
}

#[test]
fn killing_the_demo_ends_even_paused_children() {
    for upstream in ["embedded", "postgres"] {
        // The PostgreSQL server does not run as root and keeps its files in this directory too, so
        // every user needs access.
        let directory = tempfile::tempdir().unwrap();
        let everyone = std::os::unix::fs::PermissionsExt::from_mode(0o755);
        std::fs::set_permissions(directory.path(), everyone).unwrap();
        let (mut demo, children) = demo_with_a_paused_client(directory.path(), upstream);
        send(&demo, Signal::KILL);
        demo.wait().unwrap();
        assert_gone(&children);
    }
}
