//! Tests `loadtest chaos --availability`, with one run for each database.

use std::os::unix::fs::PermissionsExt as _;
use std::process::Output;

use serde_json::Value;

use crate::common::{
    assert_fenced_without_rules, assert_sabotage_is_found, binaries, printed, run,
};

/// Returns the program's output and the result of its only run.
fn check(database: &str, seed: &str, faults: &str, more: &[&str]) -> (Output, Value) {
    let chosen = [
        "--availability",
        database,
        "--seed",
        seed,
        "--harmless",
        faults,
    ];
    let output = run(&[&["chaos", "--json=-", "--duration=1m"], &chosen[..], more].concat());
    let json = serde_json::from_slice::<Value>(&output.stdout);
    let json = json.unwrap_or_else(|_| panic!("{}", printed(&output)));
    (output, json["runs"][0].clone())
}

fn assert_available(database: &str, seed: &str, faults: &str) {
    let (output, run) = check(database, seed, faults, &[]);
    assert!(output.status.success(), "{}", printed(&output));
    let injected = run["faults"].as_array().unwrap().len();
    assert_eq!(injected, faults.split(',').count(), "{run}");
    assert_eq!(run["served"].as_object().unwrap().len(), 7, "{run}");
}

#[test]
fn postgresql_is_served_despite_moving_names_and_a_restore() {
    assert_available("postgres", "0", "dns-alternates,dns-moves,tenant-restore");
}

#[test]
fn mariadb_is_served_despite_a_full_server_and_a_moving_name() {
    assert_available("mariadb", "1", "server-full,standby-frozen,dns-moves");
}

#[test]
fn redis_is_served_despite_a_frozen_sentinel_and_throttling() {
    assert_available("redis", "2", "sentinel-frozen,gateway-throttled,dns-fails");
}

#[test]
fn data_fence_serves_despite_a_rotated_password_and_delays() {
    assert_available("redis-data", "0", "password-rotation,server-slow,dns-moves");
}

#[test]
fn a_gateway_that_drops_its_clients_fails_the_run() {
    // This gateway is killed by the SIGHUP that accompanies each fault.
    let script = format!(
        "#!/bin/sh\n[ \"$1\" = serve ] || exec '{0}' \"$@\"\n\
         '{0}' \"$@\" & trap 'kill -9 $!' HUP; wait; exec sleep 600\n",
        binaries().join("gateway").display()
    );
    let directory = tempfile::tempdir().unwrap();
    let gateway = directory.path().join("gateway");
    std::fs::write(&gateway, script).unwrap();
    std::fs::set_permissions(&gateway, std::fs::Permissions::from_mode(0o755)).unwrap();
    let flags = ["--gateway", gateway.to_str().unwrap()];
    let (output, run) = check("redis", "0", "backup", &flags);
    assert_eq!(output.status.code(), Some(1), "{}", printed(&output));
    let stories = run["stories"].to_string();
    for client in ["unguarded", "session-holder", "new-holder"] {
        let story = format!("after the fault backup, the client {client} failed");
        assert!(stories.contains(&story), "{run}");
    }
    let kept = std::path::Path::new(run["kept"].as_str().unwrap());
    assert!(kept.join("history.json").exists());
    std::fs::remove_dir_all(kept).unwrap();
}

#[test]
#[ignore = "takes a minute"]
fn without_rules_late_commits_fail_and_bystanders_commit() {
    for database in ["postgres", "mariadb"] {
        assert_fenced_without_rules(check(
            database,
            "0",
            "gateway-throttled,server-slow,backup",
            &["--no-rules"],
        ));
    }
}

#[test]
#[ignore = "takes a minute"]
fn a_sabotaged_fence_fails_the_run() {
    for database in ["postgres", "mariadb"] {
        assert_sabotage_is_found(check(
            database,
            "0",
            "gateway-throttled,server-slow,backup",
            &["--no-rules", "--sabotage"],
        ));
    }
}
