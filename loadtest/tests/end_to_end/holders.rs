//! The short form of `loadtest chaos --holders`: one seed, with Rust holders only.

use std::process::Output;

use serde_json::Value;

use crate::common::{printed, run};

/// Returns the program's output and the result of its only run.
fn check(scenes: &str, more: &[&str]) -> (Output, Value) {
    let output = run(&[
        &["chaos", "--json=-", "--seed=0", "--holders", scenes],
        more,
    ]
    .concat());
    let json = serde_json::from_slice::<Value>(&output.stdout);
    let json = json.unwrap_or_else(|_| panic!("{}", printed(&output)));
    (output, json["runs"][0].clone())
}

fn assert_locks_are_kept(scenes: &str, faults: &[&str]) {
    let (output, run) = check(scenes, &[]);
    assert!(output.status.success(), "{}", printed(&output));
    let scenes = run["scenes"].as_array().unwrap().iter();
    let effects = String::from_iter(scenes.map(|scene| scene["effects"].to_string()));
    for fault in faults {
        assert!(effects.contains(fault), "{fault} in {run}");
    }
}

#[test]
fn holders_keep_their_locks_without_dns() {
    let faults = [
        "dns-silent",
        "dns-denies",
        "dns-slow",
        "leader-killed",
        "80 ms",
    ];
    assert_locks_are_kept("dns,failover", &faults);
}

#[test]
fn holders_keep_their_locks_on_the_remaining_routes() {
    assert_locks_are_kept(
        "routes",
        &["cut-from-leader", "cut-from-follower", "no-udp"],
    );
}

#[test]
fn holders_keep_their_locks_while_the_leader_stalls() {
    assert_locks_are_kept("stalls,starved", &["leader-stalls", "leader-starved"]);
}

#[test]
fn a_lost_lock_and_a_failed_acquisition_name_their_holder() {
    let worker = "sh -c 'while read order rest; do case $order in \
                  leases) echo 5000 0;; acquire) echo refused;; *) echo ok;; esac; done'";
    let (output, run) = check("calm", &["--worker", worker]);
    assert_eq!(output.status.code(), Some(1), "{}", printed(&output));
    let stories = run["scenes"][0]["violations"].to_string();
    for story in ["2 lost its lock", "1 could not acquire a lock"] {
        let story = format!("with no fault, the holder machine-1/sh/{story}");
        assert!(stories.contains(&story), "{run}");
    }
    std::fs::remove_dir_all(run["kept"].as_str().unwrap()).unwrap();
}
