//! Tests `loadtest chaos --availability --stalls`. Seed 0 gives the gateway one host, seed 1 both
//! hosts, and seed 2 `failover = true`.

use std::process::Output;

use serde_json::Value;

use crate::common::{printed, run};

fn chaos(databases: &str, flags: &str) -> Output {
    let command = format!("chaos --json=- --jobs=3 --availability={databases} {flags}");
    run(&Vec::from_iter(command.split(' ')))
}

fn runs(output: &Output) -> Vec<Value> {
    let json = serde_json::from_slice::<Value>(&output.stdout);
    let json = json.unwrap_or_else(|_| panic!("{}", printed(output)));
    json["runs"].as_array().unwrap().clone()
}

fn assert_outlasts(databases: &str, flags: &str) {
    let output = chaos(databases, flags);
    assert!(output.status.success(), "{}", printed(&output));
    for run in runs(&output) {
        assert_eq!(run["shared_failures"], 0, "{run}");
        for client in ["running-job", "new-job", "new-reader", "successor"] {
            assert!(run["served"][client].as_u64() >= Some(4), "{run}");
        }
    }
}

fn assert_outlasts_every_stall(database: &str) {
    assert_outlasts(database, "--seed=0 --runs=3 --stalls");
    assert_outlasts(database, "--seed=0 --runs=3 --stalls --no-rules");
}

/// Uses stalls that outlast the 120 s for which transmitted data may stay unacknowledged.
fn assert_outlasts_long_stalls(database: &str) {
    let flags = "--seed=2 --runs=2 --stalls=server-frozen,table-locked --duration=140s --no-rules";
    assert_outlasts(database, flags);
}

#[test]
fn jobs_outlast_a_frozen_server() {
    let flags = "--seed=2 --stalls=server-frozen --duration=20s --no-rules";
    assert_outlasts("postgres,mariadb", flags);
}

#[test]
fn stalls_that_would_test_nothing_are_refused() {
    for (database, flags, message) in [
        ("redis", "--stalls", "applies to redis"),
        ("postgres", "--stalls=backup-lock", "applies to postgres"),
        ("postgres", "--stalls --duration=5s", "at least 20s"),
    ] {
        let output = chaos(database, flags);
        assert!(!output.status.success());
        assert!(printed(&output).contains(message), "{}", printed(&output));
    }
}

#[test]
#[ignore = "takes eight minutes"]
fn postgresql_jobs_outlast_every_stall() {
    assert_outlasts_every_stall("postgres");
}

#[test]
#[ignore = "takes ten minutes"]
fn mariadb_jobs_outlast_every_stall() {
    assert_outlasts_every_stall("mariadb");
}

#[test]
#[ignore = "takes five minutes"]
fn postgresql_batches_outlast_long_stalls() {
    assert_outlasts_long_stalls("postgres");
}

#[test]
#[ignore = "takes five minutes"]
fn mariadb_batches_outlast_long_stalls() {
    assert_outlasts_long_stalls("mariadb");
}

#[test]
#[ignore = "takes a minute"]
fn a_sabotaged_fence_fails_the_run() {
    let flags = "--seed=0 --stalls=server-frozen --duration=20s --no-rules --sabotage";
    let output = chaos("postgres,mariadb", flags);
    assert_eq!(output.status.code(), Some(1), "{}", printed(&output));
    for run in runs(&output) {
        assert!(
            run["stories"].to_string().contains("a stale write landed"),
            "{run}"
        );
        std::fs::remove_dir_all(run["kept"].as_str().unwrap()).unwrap();
    }
}
