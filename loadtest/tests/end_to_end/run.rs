//! End-to-end tests of `loadtest run`.

use serde_json::Value;

use crate::common::{measure, printed, run};

/// Runs a workload for a second, and returns its JSON.
fn measured(arguments: &[&str]) -> Value {
    measured_for("1s", arguments)
}

fn measured_for(duration: &str, arguments: &[&str]) -> Value {
    let mut all = vec!["run", "--warmup", "200ms", "--json", "-"];
    let duration = format!("--duration={duration}");
    all.push(&duration);
    all.extend(arguments);
    let output = measure(&all);
    assert!(output.status.success(), "{}", printed(&output));
    serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{}", printed(&output)))
}

fn assert_measured(json: &Value) {
    assert_eq!(json["schema"], 1);
    assert_eq!(json["driver"], "lockd");
    assert_eq!(json["violations"], 0);
    assert_eq!(json["histories"]["refused"], serde_json::json!([]));
    let looked_at = json["histories"]["operations"].as_u64();
    assert!(looked_at.is_some_and(|looked_at| looked_at > 0), "{json}");
    for pointer in [
        "/cycles_per_s",
        "/acquire_us/p50",
        "/acquire_us/p99",
        "/acquire_us/p999",
        "/acquire_us/max",
        "/release_us/p50",
        "/cpu_us_per_cycle/client",
        "/disk_sync_us/p50",
    ] {
        let value = json.pointer(pointer).and_then(Value::as_f64);
        assert!(
            value.is_some_and(|value| value > 0.0),
            "{pointer} in {json}"
        );
    }
    assert_eq!(json["errors"], serde_json::json!({}));
    let fairness = json["fairness_jain"].as_f64();
    assert!(fairness > Some(0.0) && fairness <= Some(1.0), "{json}");
    let spectrum = json["acquire_spectrum"].as_array().unwrap();
    assert_eq!(spectrum.last().unwrap()["share"], 1.0);
    let seconds = json["intervals"].as_array().unwrap();
    let cycles = seconds
        .iter()
        .filter_map(|second| second["cycles"].as_u64());
    assert_eq!(Some(cycles.sum()), json["cycles"].as_u64(), "{json}");
    for pointer in [
        "/machine/cpu",
        "/machine/os",
        "/machine/kernel",
        "/disk_sync_us/filesystem",
        "/measured_at",
    ] {
        let text = json.pointer(pointer).and_then(Value::as_str);
        assert!(text.is_some_and(|text| !text.is_empty()), "{pointer}");
    }
}

#[test]
fn each_workload_is_measured_without_violations() {
    for workload in [
        "uncontended",
        "contended",
        "zipf",
        "readers-writers",
        "semaphore",
        "multi-lock",
    ] {
        let arguments = [
            "--workload",
            workload,
            "--clients",
            "6",
            "--connections",
            "2",
            "--locks",
            "7",
            "--permits",
            "3",
            "--reads",
            "50",
        ];
        let json = measured(&arguments);
        assert_measured(&json);
        assert_eq!(json["loop"], "closed");
        assert_eq!(json["open_loop"], Value::Null);
        let shape = serde_json::json!({"locks": 7, "permits": 3, "reads": 50, "watch": "lock"});
        assert_eq!(json["shape"], shape);
        let handed_over = json["handovers_per_s"].as_f64() > Some(0.0);
        assert_eq!(handed_over, workload != "uncontended", "{json}");
        assert_eq!(json["workload"], workload);
        assert_eq!(
            (&json["clients"], &json["connections"]),
            (&6.into(), &2.into())
        );
        assert!(
            json["cpu_us_per_cycle"]["servers"].as_f64() > Some(0.0),
            "{json}"
        );
        assert!(json["memory_bytes"]["servers"].as_u64() > Some(0), "{json}");
    }
}

#[test]
fn idle_sessions_are_renewed_and_survive() {
    let soak = ["--workload=session-soak", "--clients=30", "--connections=3"];
    let json = measured_for("9s", &[&soak[..], &["--ttl=6s"]].concat());
    assert_eq!(json["violations"], 0, "{json}");
    let soak = &json["special"]["session_soak"];
    assert_eq!(soak["lost"], 0, "{json}");
    assert_eq!(soak["renewals_per_s"], 15.0);
    let spent = soak["cpu_us_per_renewal"]["servers"].as_f64();
    assert!(spent > Some(0.0), "{json}");
}

#[test]
fn mass_expiry_grants_every_lock_to_its_waiter() {
    let dying = ["--workload=mass-expiry", "--clients=30", "--connections=3"];
    let json = measured(&[&dying[..], &["--ttl=6s"]].concat());
    assert_measured(&json);
    let expiry = &json["special"]["mass_expiry"];
    assert_eq!(
        (&expiry["died"], &expiry["served"]),
        (&30.into(), &30.into())
    );
    // No waiter gets its lock before the dead holder's session can have expired; that session was
    // renewed every third of its TTL.
    let first = expiry["served_after_us"]["p50"].as_f64();
    assert!(first > Some(3e6), "{json}");
    assert!(
        expiry["others_after_us"]["max"].as_f64() > Some(0.0),
        "{json}"
    );
    assert_eq!(json["faults"][0]["what"], "30 sessions died");
}

#[test]
fn every_watcher_sees_each_change() {
    for watch in ["lock", "prefix"] {
        let watching = [
            "--workload=watch-fan-out",
            "--clients=30",
            "--connections=3",
        ];
        let json = measured(&[&watching[..], &["--watch", watch]].concat());
        assert_measured(&json);
        let fan_out = &json["special"]["watch_fan_out"];
        assert_eq!(fan_out["gaps"], 0, "{json}");
        assert!(fan_out["changes"].as_u64() > Some(0), "{json}");
        assert!(
            fan_out["last_told_us"]["p50"].as_f64() > Some(0.0),
            "{json}"
        );
    }
}

#[test]
fn fenced_writes_are_measured_on_each_upstream() {
    for (upstream, default_scope) in [
        ("embedded", "session"),
        ("postgres", "statement"),
        ("mariadb", "statement"),
        ("redis", "session"),
    ] {
        let writes = ["--workload=fenced-writes", "--clients=3"];
        let json = measured(&[&writes[..], &["--upstream", upstream]].concat());
        assert_eq!(json["route"]["ticket_scope"], default_scope);
        assert_measured(&json);
        let writes = &json["special"]["fenced_writes"];
        assert_eq!(writes["upstream"], upstream);
        for pointer in ["/write_us/p50", "/lock_kept/writes_per_s"] {
            let value = writes.pointer(pointer).and_then(Value::as_f64);
            assert!(value > Some(0.0), "{pointer} in {json}");
        }
        let plain = writes["plain"]["writes_per_s"].as_f64();
        assert_eq!(plain > Some(0.0), upstream != "embedded", "{json}");
        let parts = ["nodes", "gateway", "database"];
        let parts = parts.map(|part| json["server_cpu_us_per_cycle"][part].as_f64());
        assert_eq!(parts[2].is_some(), upstream != "embedded", "{json}");
        assert!(parts.iter().flatten().all(|cpu| *cpu > 0.0), "{json}");
        let servers = json["cpu_us_per_cycle"]["servers"].as_f64().unwrap();
        assert!((parts.iter().flatten().sum::<f64>() - servers).abs() < 0.01);
    }
}

#[test]
fn impossible_routes_are_refused_with_the_fix() {
    for (arguments, fix) in [
        (
            ["--upstream=redis", "--gateway=no-rules"],
            "needs guard rules",
        ),
        (
            ["--upstream=redis", "--ticket-scope=transaction"],
            "give --upstream postgres or mariadb",
        ),
        (
            ["--upstream=redis", "--ticket-scope=statement"],
            "redis has no statement tickets",
        ),
        (
            ["--upstream=redis", "--upstream=mariadb"],
            "use compare for several",
        ),
        (
            ["--upstream=redis", "--gateway=./no-gateway"],
            "cannot install the fence: ./no-gateway",
        ),
    ] {
        let output = run(&[&["run", "--workload=fenced-writes"][..], &arguments].concat());
        assert_eq!(output.status.code(), Some(3), "{}", printed(&output));
        assert!(printed(&output).contains(fix), "{}", printed(&output));
    }
}

#[test]
fn fenced_and_unfenced_writes_alternate_on_every_route() {
    let program = std::path::Path::new(env!("CARGO_BIN_EXE_loadtest")).with_file_name("gateway");
    let program = program.to_str().unwrap();
    let words = "compare --workloads fenced-writes,unfenced-writes --peers lockd --clients 2 \
                 --upstream postgres --upstream mariadb --upstream redis --pipeline \
                 --ticket-scope session,transaction --rounds 1 --warmup 100ms --duration=2s \
                 --baselines 50ms --json - --gateway";
    let output = measure(
        &words
            .split_whitespace()
            .chain([program])
            .collect::<Vec<_>>(),
    );
    assert!(output.status.success(), "{}", printed(&output));
    let json: Value = serde_json::from_slice(&output.stdout).unwrap();
    let rows = json["rows"].as_array().unwrap();
    // Redis has no transaction-scoped tickets, so the comparison has no rows for that combination.
    assert_eq!(rows.len(), 2 * 5);
    for row in rows {
        let (route, round) = (&row["route"], &row["rounds"][0]);
        let fenced = row["workload"] == "fenced-writes";
        assert_eq!(round["errors"], serde_json::json!({}), "{route}");
        assert_eq!(route["gateway"].as_str(), fenced.then_some(program));
        let is_postgres_transaction =
            route["upstream"] == "postgres" && route["ticket_scope"] == "transaction";
        let can_pipeline = route["upstream"] == "redis" || is_postgres_transaction;
        assert_eq!(route["pipelined"], fenced && can_pipeline);
        if fenced {
            assert_eq!(round["special"]["fenced_writes"]["stale"], 0, "{route}");
        }
    }
}

#[test]
fn fenced_writes_are_measured_without_rules() {
    let words = "--workload=fenced-writes --clients=2 --upstream=postgres --gateway=no-rules \
                 --ticket-scope=transaction --baselines=50ms";
    let json = measured(&Vec::from_iter(words.split(' ')));
    assert_measured(&json);
    assert_eq!(json["route"]["gateway"], "no-rules");
    assert_eq!(json["special"]["fenced_writes"]["stale"], 0);
}

#[test]
fn unfenced_writes_need_no_tickets() {
    let writes = [
        "--workload=unfenced-writes",
        "--clients=3",
        "--upstream=postgres",
    ];
    let json = measured(&writes);
    assert_measured(&json);
    assert_eq!(json["tickets"], false);
}

#[test]
fn open_loop_reports_its_schedule() {
    for arrivals in ["poisson", "uniform"] {
        let rate = ["--clients", "4", "--rate", "100", "--arrivals", arrivals];
        let json = measured(&rate);
        assert_measured(&json);
        assert_eq!(json["loop"], "open");
        let open = &json["open_loop"];
        assert_eq!(open["rate_per_s"], 100.0);
        assert_eq!(open["arrivals"], arrivals);
        let count = |of: &Value| of.as_u64().unwrap();
        // The counts of due requests and of completed cycles can differ, because a request that was
        // due before the measurement window may have finished within it.
        assert!(
            count(&open["due"]) > 0 && count(&json["cycles"]) > 0,
            "{json}"
        );
        assert!(count(&open["late"]) + count(&open["skipped"]) <= 2 * count(&open["due"]));
        assert!(
            json["generator"]["lag_us"]["max"].as_f64() > Some(0.0),
            "{json}"
        );
    }
}

#[test]
fn run_writes_csv_interval_log_and_html() {
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name).to_str().unwrap().to_owned();
    let (csv, hdr, html) = (path("run.csv"), path("run.hdr"), path("run.html"));
    let files = ["--csv", &csv, "--hdr", &hdr, "--html", &html];
    let json = measured_for("3s", &[&["--clients", "2"][..], &files].concat());
    let csv = std::fs::read_to_string(csv).unwrap();
    let lines: Vec<&str> = csv.lines().collect();
    assert_eq!(lines.len(), 4, "{csv}");
    assert!(lines[0].starts_with("driver,workload,clients,"), "{csv}");
    assert!(
        lines
            .iter()
            .skip(1)
            .all(|line| line.starts_with("lockd,uncontended,2,,1,"))
    );
    let hdr = std::fs::read_to_string(hdr).unwrap();
    assert!(
        hdr.starts_with("#[Histogram log format version 1.3]\n"),
        "{hdr}"
    );
    for tag in ["Tag=acquire,", "Tag=release,"] {
        assert_eq!(
            hdr.lines().filter(|line| line.starts_with(tag)).count(),
            3,
            "{hdr}"
        );
    }
    let html = std::fs::read_to_string(html).unwrap();
    assert!(html.starts_with("<!DOCTYPE html>") && html.ends_with("</html>"));
    for part in [
        "Latency spectrum",
        "Throughput over time",
        json["machine"]["kernel"].as_str().unwrap(),
    ] {
        assert!(html.contains(part), "{part}");
    }
}

#[test]
fn the_killed_leader_is_in_the_report() {
    let arguments = ["--clients", "4", "--ttl", "60s", "--duration", "6s"];
    let mut all = vec![
        "run",
        "--warmup",
        "200ms",
        "--json",
        "-",
        "--kill-leader-at",
        "500ms",
    ];
    all.extend(arguments);
    let output = run(&all);
    assert!(output.status.success(), "{}", printed(&output));
    let json: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(json["violations"], 0);
    let fault = json["faults"][0]["what"].as_str().unwrap();
    assert!(fault.ends_with("the leader, was killed"), "{json}");
    let killed = &json["leader_killed"];
    assert!(
        (1..=3).contains(&killed["node"].as_u64().unwrap()),
        "{json}"
    );
    assert!(
        killed["longest_gap_after_ms"].as_f64() > Some(0.0),
        "{json}"
    );
}

#[test]
fn a_surge_passes_and_no_session_ends() {
    let load = "--clients 50 --connections 5 --rate 50 --surge 1000 --duration 6s --json -";
    let arguments: Vec<&str> = ["run"].into_iter().chain(load.split(' ')).collect();
    let output = run(&arguments);
    assert!(output.status.success(), "{}", printed(&output));
    let json: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(json["errors"], serde_json::json!({}), "{json}");
    let surge = &json["surge"];
    assert_eq!(surge["times"], 1000, "{json}");
    // Only the surge can produce this rate; the base rate is 50 per second.
    assert!(surge["cycles_per_s"].as_f64() > Some(100.0), "{json}");
    let skipped = json["open_loop"]["skipped"].as_u64();
    assert!(skipped > Some(0), "more than a cell can do: {json}");
}

#[test]
fn the_report_goes_to_a_file_and_the_text_to_the_terminal() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("report.json");
    let file_name = file.to_str().unwrap();
    let output = measure(&[
        "run",
        "--clients",
        "1",
        "--duration=300ms",
        "--json",
        file_name,
    ]);
    assert!(output.status.success(), "{}", printed(&output));
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(text.contains("0 violations"), "{text}");
    let json: Value = serde_json::from_slice(&std::fs::read(&file).unwrap()).unwrap();
    assert_eq!(json["clients"], 1);
}

#[test]
fn wrong_usage_is_refused_with_a_hint() {
    for (arguments, code, expected) in [
        (vec!["run", "--clients", "0"], 2, "0 is not in 1..=100000"),
        (vec!["run", "--duration", "soon"], 2, "--duration"),
        (
            vec!["run", "--clients", "2", "--connections", "3"],
            3,
            "give at most as many",
        ),
        (
            vec!["run", "--duration", "1s", "--kill-leader-at", "1s"],
            3,
            "less than --duration",
        ),
        (
            vec!["run", "--config", "/nonexistent/client.toml"],
            3,
            "/nonexistent/client.toml",
        ),
        (vec!["run", "--dir", "/nonexistent"], 3, "/nonexistent"),
        (
            vec!["run", "--config=c.toml", "--workload=fenced-writes"],
            3,
            "give --through",
        ),
        (vec!["run", "--through=mysql://h"], 2, "--config"),
        (
            vec!["run", "--find-rate=1s", "--workload=session-soak"],
            3,
            "acquire and release",
        ),
        (vec!["run", "--rate", "0"], 2, "more than 0"),
        (vec!["run", "--arrivals", "uniform"], 2, "--rate"),
        (vec!["run", "--locks", "2"], 2, "2 is not in 3..=1000000"),
        (vec!["demo", "--upstream", "oracle"], 2, "postgres=URL"),
    ] {
        let output = run(&arguments);
        assert_eq!(output.status.code(), Some(code), "{}", printed(&output));
        let message = String::from_utf8_lossy(&output.stderr);
        assert!(message.contains(expected), "{arguments:?}: {message}");
    }
}

#[test]
fn run_over_tcp_names_its_transport() {
    let json = measured(&["--clients", "2", "--transport", "tcp"]);
    assert_measured(&json);
    assert_eq!(json["transport"], "tcp");
}
