//! End-to-end tests of `loadtest overhead`, on a real server.

use std::process::Command;

use serde_json::Value;

use crate::common::{printed, program, run};

const SHORT: [&str; 7] = [
    "overhead",
    "--databases=redis",
    "--clients=2",
    "--rounds=1",
    "--duration=1s",
    "--json",
    "-",
];

#[test]
fn each_load_is_measured_directly_and_through_the_gateway() {
    let output = run(&SHORT);
    assert!(output.status.success(), "{}", printed(&output));
    let result: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(result["schema"], 2);
    let rows = result["rows"].as_array().unwrap();
    let ways: Vec<&str> = rows.iter().filter_map(|row| row["way"].as_str()).collect();
    assert_eq!(ways, ["direct", "gateway"].repeat(4));
    for row in rows {
        let round = &row["rounds"][0];
        let of = |figure: &str| round[figure].as_f64().unwrap();
        assert!(of("per_s") > 0.0 && of("p99_us") >= of("p50_us"), "{row}");
        assert!(of("server_cpu_us") > 0.0, "{row}");
        assert_eq!(of("relay_cpu_us") > 0.0, row["way"] == "gateway", "{row}");
    }
}

#[test]
fn guarded_table_is_written_and_its_handovers_are_measured() {
    let words = "overhead --databases=postgres --clients=1 --rounds=1 --duration=1s \
                 --advances=2 --json -";
    let output = run(&Vec::from_iter(words.split_whitespace()));
    assert!(output.status.success(), "{}", printed(&output));
    let result: Value = serde_json::from_slice(&output.stdout).unwrap();
    let rows = result["rows"].as_array().unwrap();
    assert!(
        rows.iter()
            .any(|row| row["way"] == "gateway, guarded table"),
        "{result}"
    );
    let advances = &result["advances"][0][1];
    assert!(advances["busy_us"]["p50"].as_f64() > Some(0.0), "{result}");
}

#[test]
fn gateway_flag_selects_the_measured_program() {
    let mut arguments = SHORT.to_vec();
    // This program reports a successful installation, and then ends instead of serving.
    arguments.push("--gateway=/bin/true");
    let output = run(&arguments);
    assert_eq!(output.status.code(), Some(3), "{}", printed(&output));
    let result: Value = serde_json::from_slice(&output.stdout).unwrap();
    let reason = result["missing"][0][1].as_str().unwrap();
    assert!(reason.contains("the gateway ended"), "{reason}");
}

#[test]
fn missing_server_is_reported_and_fails_the_run() {
    let output = Command::new(program())
        .args(SHORT)
        .env("PATH", "/nonexistent")
        .output()
        .unwrap();
    assert_eq!(output.status.code(), Some(3), "{}", printed(&output));
    let result: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(result["rows"], Value::Array(Vec::new()));
    let missing = &result["missing"][0];
    assert_eq!(missing[0], "redis");
    assert!(
        missing[1].as_str().unwrap().contains("redis-server"),
        "{missing}"
    );
}
