//! Helpers shared by the end-to-end tests: running the program and inspecting its processes.

use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::{Duration, Instant};

use serde_json::Value;

/// Returns the path of the `loadtest` program, which also runs as every node, gateway and client
/// that it starts.
pub(crate) fn program() -> &'static Path {
    Path::new(env!("CARGO_BIN_EXE_loadtest"))
}

/// Returns the directory with `lockd` and `gateway`, which requires a build of the whole workspace.
pub(crate) fn binaries() -> PathBuf {
    let directory = program().parent().unwrap();
    for program in ["lockd", "gateway"] {
        let path = directory.join(program);
        assert!(
            path.exists(),
            "{} is missing: cargo build --workspace",
            path.display()
        );
    }
    directory.to_owned()
}

/// Runs `loadtest` with these arguments until it exits.
pub(crate) fn run(arguments: &[&str]) -> Output {
    Command::new(program())
        .args(arguments)
        .output()
        .expect("the program was built together with this test")
}

/// Runs a measurement, and repeats it for longer if the machine was too busy for a single cycle.
pub(crate) fn measure(arguments: &[&str]) -> Output {
    let mut output = run(arguments);
    for longer in ["--duration=4s", "--duration=16s"] {
        if printed(&output).contains("raise --duration") {
            let others = arguments.iter().filter(|it| !it.starts_with("--duration="));
            output = run(&Vec::from_iter(others.copied().chain([longer])));
        }
    }
    output
}

/// Asserts that a chaos run without rules has handed locks over, and that the fence did no harm.
pub(crate) fn assert_fenced_without_rules((output, run): (Output, Value)) {
    assert!(output.status.success(), "{}", printed(&output));
    let handovers = &run["handovers"];
    assert!(handovers["completed"].as_u64() >= Some(2), "{run}");
    assert!(handovers["logins"].as_u64() >= Some(1), "{run}");
    assert_eq!(handovers["stale_writes"], 0);
    assert_eq!(handovers["disturbed_bystanders"], 0);
}

/// Asserts that a chaos run with a sabotaged fence has failed for its stale writes.
pub(crate) fn assert_sabotage_is_found((output, run): (Output, Value)) {
    assert_eq!(output.status.code(), Some(1), "{}", printed(&output));
    assert!(
        run["handovers"]["stale_writes"].as_u64() >= Some(3),
        "{run}"
    );
    std::fs::remove_dir_all(run["kept"].as_str().unwrap()).unwrap();
}

/// Asserts that a row of a comparison names the product of this peer, and a version number.
pub(crate) fn assert_has_version(row: &Value, peer: &Value) {
    let version = row["peer_version"].as_str().unwrap_or_default();
    let (product, number) = version.split_once(' ').unwrap_or_default();
    // Three letters suffice, and also match `redlock` with Redis.
    let start = &peer.as_str().unwrap()[..3];
    assert!(product.to_lowercase().starts_with(start), "{row}");
    assert!(number.starts_with(char::is_numeric), "{row}");
}

/// Formats the exit status and output for assertion messages.
pub(crate) fn printed(output: &Output) -> String {
    format!(
        "{}\n{}\n{}",
        output.status,
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    )
}

/// Returns the children and grandchildren of a process. Servers are grandchildren, because each
/// runs under a supervising process.
pub(crate) fn descendants(pid: u32) -> Vec<u32> {
    let mut processes = children(pid);
    processes.extend(processes.clone().into_iter().flat_map(children));
    processes
}

fn children(pid: u32) -> Vec<u32> {
    let path = format!("/proc/{pid}/task/{pid}/children");
    let children = std::fs::read_to_string(path).expect("the process runs");
    let children = children.split_whitespace();
    children
        .map(|pid| pid.parse().expect("the kernel lists numbers"))
        .collect()
}

/// Waits until none of these processes runs any more.
pub(crate) fn assert_gone(pids: &[u32]) {
    let start = Instant::now();
    let runs = |pid: &&u32| {
        let status = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
        Path::new(&format!("/proc/{pid}")).exists() && !status.contains(") Z ")
    };
    while let Some(left) = pids.iter().find(runs) {
        assert!(
            start.elapsed() < Duration::from_secs(20),
            "process {left} was left behind"
        );
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Returns the first column of a statement's rows.
pub(crate) async fn query(url: &str, statement: &str) -> Vec<String> {
    let mut connection = lockd_testbed::fenced::Connection::open(url).await.unwrap();
    let rows = connection.run(statement).await;
    connection.close().await;
    rows
}
