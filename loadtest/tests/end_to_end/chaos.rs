//! `loadtest chaos`, as a user starts it. Runs take real time, so they are short and have few kinds
//! of faults.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Output;

use serde_json::Value;

use crate::common::{printed, run};

fn chaos(arguments: &[&str]) -> (Output, Value) {
    let arguments = [&["chaos", "--json", "-"], arguments].concat();
    let output = run(&arguments);
    let json = serde_json::from_slice(&output.stdout);
    let json = json.unwrap_or_else(|_| panic!("{}", printed(&output)));
    (output, json)
}

/// Asserts that every planned kind of fault took effect and caused no violation.
fn assert_all_is_well(output: &Output, json: &Value) {
    assert!(output.status.success(), "{}", printed(output));
    assert_eq!(json["violations"], 0);
    assert_eq!(json["never_fired"], serde_json::json!([]), "{json}");
    for counter in ["grants", "writes", "operations"] {
        assert!(json[counter].as_u64() > Some(20), "{counter} in {json}");
    }
    assert!(json["runs"][0]["served_after_s"].as_f64() > Some(0.0));
}

/// The kinds of faults that happened in the first run.
fn kinds(json: &Value) -> BTreeSet<&str> {
    let faults = json["runs"][0]["faults"].as_array().unwrap();
    faults
        .iter()
        .filter_map(|fault| fault["kind"].as_str())
        .collect()
}

#[test]
fn nothing_is_broken_by_faults_of_processes_network_and_disk() {
    let faults = "node-kill,client-pause,node-cut,loss,disk-slow";
    let arguments = ["--seed", "11", "--duration", "4s", "--faults", faults];
    let (output, json) = chaos(&arguments);
    assert_all_is_well(&output, &json);
}

#[test]
fn node_with_a_rolled_back_disk_is_refused() {
    // No slewed clocks: libfaketime stalls the thread by which a node reports its log's length to
    // its peers.
    let faults = "disk-set-back,client-pause";
    // Long enough for the peers to record the disk's progress.
    let arguments = ["--seed", "1", "--duration", "9s", "--faults", faults];
    let (output, json) = chaos(&arguments);
    assert_all_is_well(&output, &json);
    assert_eq!(kinds(&json).len(), 2, "{json}");
}

#[test]
fn nothing_is_broken_by_slewed_clocks() {
    let faults = "clock-slew,client-pause";
    let (output, json) = chaos(&["--seed", "1", "--duration", "4s", "--faults", faults]);
    assert_all_is_well(&output, &json);
    assert_eq!(kinds(&json).len(), 2, "{json}");
}

#[test]
fn new_addresses_and_expired_certificates_are_safe() {
    let network = ["--network", "namespaces"];
    let faults = "address-change,certificate-expiry";
    let arguments = ["--seed", "1", "--duration", "5s", "--faults", faults];
    let (output, json) = chaos(&[&network[..], &arguments].concat());
    assert_all_is_well(&output, &json);
    assert_eq!(kinds(&json).len(), 2, "{json}");
}

#[test]
fn faults_are_injected_on_loopback() {
    let faults = "gateway-kill,client-cut,client-kill,delay";
    let network = ["--network", "loopback"];
    let arguments = ["--seed", "5", "--duration", "4s", "--faults", faults];
    let (output, json) = chaos(&[&network[..], &arguments].concat());
    assert_eq!(json["network"], "loopback");
    assert_all_is_well(&output, &json);
}

#[test]
fn breaking_locks_is_reported_as_a_violation() {
    let faults = "client-pause";
    let arguments = ["--seed", "1", "--duration", "4s", "--faults", faults];
    let (output, json) = chaos(&[&arguments[..], &["--break-locks"]].concat());
    assert_eq!(output.status.code(), Some(1), "{}", printed(&output));
    let run = &json["runs"][0];
    let stories = run["stories"].as_array().unwrap();
    let exclusion = |story: &&Value| story["what"].as_str().unwrap().starts_with("exclusion");
    let story = stories.iter().find(exclusion).unwrap();
    assert!(!story["history"].as_array().unwrap().is_empty());
    let repeat = "loadtest chaos --seed 1 --duration 4s --faults client-pause --break-locks";
    assert_eq!(run["repeat"], repeat);
    let kept = Path::new(run["kept"].as_str().unwrap());
    assert!(kept.join("client-1.1.jsonl").exists());
    std::fs::remove_dir_all(kept).unwrap();
}

#[test]
fn printed_plan_is_deterministic() {
    let plan = || {
        let output = run(&["chaos", "--plan", "--seed", "7", "--runs", "2"]);
        assert!(output.status.success(), "{}", printed(&output));
        String::from_utf8(output.stdout).unwrap()
    };
    let first = plan();
    assert!(first.starts_with("seed 7: 12 s, leases of "), "{first}");
    assert!(first.contains("\nseed 8: "), "{first}");
    assert_eq!(plan(), first);
}
