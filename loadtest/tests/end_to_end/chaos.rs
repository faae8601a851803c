//! End-to-end tests of `loadtest chaos`. Runs take real time, so they are short and have few kinds
//! of faults.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Output;

use serde_json::Value;

use crate::common::{assert_fenced_without_rules, assert_sabotage_is_found, printed, program, run};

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
    for worker in ["rust", "rust-quic", "rust-tcp"] {
        assert!(
            json["workers"][worker]["writes"].as_u64() > Some(0),
            "{json}"
        );
    }
    assert!(json["runs"][0]["served_after_s"].as_f64() > Some(0.0));
}

/// Returns the kinds of faults that were injected in the first run of a chaos report.
fn kinds(json: &Value) -> BTreeSet<&str> {
    let faults = json["runs"][0]["faults"].as_array().unwrap();
    faults
        .iter()
        .filter_map(|fault| fault["kind"].as_str())
        .collect()
}

/// Returns the effect of the first fault of a kind in the first run.
fn effect<'a>(json: &'a Value, kind: &str) -> &'a str {
    let faults = json["runs"][0]["faults"].as_array().unwrap();
    let fault = faults.iter().find(|fault| fault["kind"] == kind);
    fault.and_then(|fault| fault["what"].as_str()).unwrap()
}

#[test]
fn process_network_and_disk_faults_break_nothing() {
    let faults = "node-kill,client-pause,node-cut,loss,disk-slow";
    let arguments = ["--seed", "11", "--duration", "4s", "--faults", faults];
    let (output, json) = chaos(&arguments);
    assert_all_is_well(&output, &json);
}

#[test]
fn rolled_back_node_never_votes_again_despite_restarts() {
    // This test injects no clock slew, because libfaketime stalls the thread by which a node
    // reports its log's length to its peers.
    let faults = "disk-set-back,auto-restart";
    // The run is long enough for a node's peers to record how far its log has grown.
    let arguments = ["--seed", "1", "--duration", "9s", "--faults", faults];
    let (output, json) = chaos(&arguments);
    assert_all_is_well(&output, &json);
    assert!(effect(&json, "auto-restart").contains("code 117"), "{json}");
}

#[test]
fn node_with_a_failed_sync_never_votes_again() {
    let faults = "disk-error,auto-restart";
    let (output, json) = chaos(&["--seed", "1", "--duration", "4s", "--faults", faults]);
    assert_all_is_well(&output, &json);
    assert!(effect(&json, "auto-restart").contains("code 119"), "{json}");
}

#[test]
fn restored_cell_makes_progress_despite_stalls() {
    let faults = "cell-loss,leader-stalls";
    let (output, json) = chaos(&["--seed", "1", "--duration", "3s", "--faults", faults]);
    assert_all_is_well(&output, &json);
    assert_eq!(kinds(&json).len(), 2, "{json}");
}

#[test]
fn client_without_udp_is_served_over_tcp_in_both_networks() {
    for network in ["namespaces", "loopback"] {
        let faults = ["--faults", "client-no-udp", "--network", network];
        let (output, json) = chaos(&[&["--seed", "1", "--duration", "2s"], &faults[..]].concat());
        assert_all_is_well(&output, &json);
    }
}

#[test]
fn parallel_runs_with_an_external_worker_give_one_report() {
    let worker = format!("{} __worker", program().display());
    let runs = [
        "--seed", "1", "--runs", "2", "--jobs", "2", "--worker", &worker,
    ];
    let faults = ["--duration", "3s", "--faults", "client-kill"];
    let (output, json) = chaos(&[&runs[..], &faults].concat());
    assert_all_is_well(&output, &json);
    let runs = json["runs"].as_array().unwrap();
    assert_eq!(Vec::from_iter(runs.iter().map(|run| &run["seed"])), [1, 2]);
    let writes = |of: &Value| of["workers"]["loadtest"]["writes"].as_u64().unwrap();
    assert!(runs.iter().all(|run| writes(run) > 0), "{json}");
    assert_eq!(writes(&json), runs.iter().map(writes).sum::<u64>());
}

#[test]
fn idle_external_worker_is_a_violation() {
    let worker = "sh -c 'read target; echo ready; read finish; echo finished'";
    let arguments = ["--duration", "0s", "--worker", worker];
    let (output, json) = chaos(&arguments);
    assert_eq!(output.status.code(), Some(1), "{}", printed(&output));
    let run = &json["runs"][0];
    let story = run["stories"][0]["what"].as_str().unwrap();
    assert!(story.starts_with("idle: the worker sh "), "{story}");
    std::fs::remove_dir_all(run["kept"].as_str().unwrap()).unwrap();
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
    // This seed plans all four kinds of faults, and each network fault several times, because a
    // fault may affect no packets if the machine stalls.
    let arguments = ["--seed", "53", "--duration", "10s", "--faults", faults];
    let (output, json) = chaos(&[&network[..], &arguments].concat());
    assert_eq!(json["network"], "loopback");
    assert_all_is_well(&output, &json);
    assert_eq!(kinds(&json).len(), 4, "{json}");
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

#[test]
fn holders_behind_a_balancer_keep_their_locks_while_a_node_is_frozen() {
    let faults = ["--faults", "balancer-freeze"];
    // Seed 1 freezes the leader.
    let (output, json) = chaos(&[&["--seed", "1", "--duration", "1s"], &faults[..]].concat());
    assert_all_is_well(&output, &json);
    assert!(
        effect(&json, "balancer-freeze").contains("9 of 9"),
        "{json}"
    );
}

fn without_rules(database: &str, flags: &[&str]) -> (Output, Value) {
    let faults = "--faults=client-pause,gateway-kill";
    let arguments = ["--seed=1", "--duration=2s", faults, "--upstream", database];
    let (output, json) = chaos(&[&arguments, flags].concat());
    (output, json["runs"][0].clone())
}

#[test]
fn without_rules_late_commits_fail_and_bystanders_commit() {
    for database in ["postgres", "mariadb"] {
        assert_fenced_without_rules(without_rules(database, &["--no-rules"]));
    }
}

#[test]
#[ignore = "takes half a minute"]
fn handovers_continue_in_a_restored_cell() {
    let flags = "--seed=1 --duration=8s --faults=cell-loss --upstream=postgres --no-rules";
    let (output, json) = chaos(&Vec::from_iter(flags.split(' ')));
    assert_fenced_without_rules((output, json["runs"][0].clone()));
}

#[test]
#[ignore = "takes a minute"]
fn a_sabotaged_fence_fails_the_run() {
    for database in ["postgres", "mariadb"] {
        assert_sabotage_is_found(without_rules(database, &["--no-rules", "--sabotage"]));
    }
}
