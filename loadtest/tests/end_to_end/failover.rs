//! Tests `loadtest chaos --failover`, with one switchover and one killed primary for each database.

use std::process::Output;

use serde_json::Value;

use crate::common::{assert_fenced_without_rules, assert_sabotage_is_found, printed, run};

/// Returns the program's output and the result of its only run.
fn fail_over(database: &str, more: &[&str]) -> (Output, Value) {
    let arguments = ["chaos", "--json=-", "--times=1", "--failover", database];
    let output = run(&[&arguments, more].concat());
    let json = serde_json::from_slice::<Value>(&output.stdout);
    let json = json.unwrap_or_else(|_| panic!("{}", printed(&output)));
    (output, json["runs"][0].clone())
}

fn assert_stale_writes_are_refused(database: &str) {
    let (output, run) = fail_over(database, &[]);
    assert!(output.status.success(), "{}", printed(&output));
    assert_eq!(run["stale_writes"], 0);
    // After the primary is killed, the stale holder presents each of its four tickets to both
    // gateways. For two of these tickets, the next holder has written only to the killed primary.
    assert!(run["stale_writes_refused"].as_u64() >= Some(8), "{run}");
    let after_loss = run["stale_writes_refused_after_loss"].as_u64();
    assert!(after_loss >= Some(4), "{run}");
    for (at, fault) in ["switchover", "kill"].into_iter().enumerate() {
        let times = &run["faults"][at];
        assert!(times["fault"] == fault && times["count"] == 1, "{run}");
        for time in ["without_write_s", "after_promotion_s"] {
            assert!(times[time]["worst"].as_f64() > Some(0.0), "{run}");
        }
    }
}

#[test]
fn postgresql_refuses_paused_holders_after_failovers() {
    assert_stale_writes_are_refused("postgres");
}

#[test]
#[ignore = "needs patroni, and takes a minute"]
fn patroni_failovers_admit_no_paused_holder() {
    assert_stale_writes_are_refused("patroni");
}

#[test]
fn mariadb_refuses_paused_holders_after_failovers() {
    assert_stale_writes_are_refused("mariadb");
}

#[test]
fn sentinel_failovers_admit_no_paused_holder() {
    assert_stale_writes_are_refused("redis");
}

#[test]
fn data_fence_admits_no_paused_holder_after_failover() {
    assert_stale_writes_are_refused("redis-data");
}

#[test]
fn stale_writes_are_found_without_a_guard() {
    let (output, run) = fail_over("postgres", &["--unguarded"]);
    assert_eq!(output.status.code(), Some(1), "{}", printed(&output));
    assert!(run["stale_writes"].as_u64() >= Some(16), "{run}");
    assert!(run["stale_writes_after_loss"].as_u64() >= Some(4), "{run}");
    assert_eq!(run["stale_writes_refused"], 0);
    let kept = std::path::Path::new(run["kept"].as_str().unwrap());
    assert!(kept.join("history.json").exists());
    std::fs::remove_dir_all(kept).unwrap();
}

#[test]
fn options_of_other_faults_are_refused() {
    for wrong in [
        &["--failover=redis", "--seed=1"][..],
        &["--failover=redis", "--times=0"],
        &["--unguarded"],
        &["--times=3"],
    ] {
        let output = run(&[&["chaos"], wrong].concat());
        assert_eq!(output.status.code(), Some(2), "{}", printed(&output));
    }
}

#[test]
#[ignore = "takes a minute"]
fn without_rules_late_commits_fail_and_bystanders_commit() {
    for database in ["postgres", "mariadb"] {
        assert_fenced_without_rules(fail_over(database, &["--no-rules"]));
    }
}

#[test]
#[ignore = "takes a minute"]
fn a_sabotaged_fence_fails_the_run() {
    for database in ["postgres", "mariadb"] {
        assert_sabotage_is_found(fail_over(database, &["--no-rules", "--sabotage"]));
    }
}
