//! Tests of the report and its JSON, and sample reports for the tests of other modules.

use super::*;

/// Builds sample statistics of an open-loop load, with late and skipped requests.
pub(crate) fn late_schedule() -> OpenLoop {
    OpenLoop {
        rate_per_s: 500.0,
        arrivals: "poisson".into(),
        due: 2500,
        late: 7,
        skipped: 1,
        delay_us: Latency::default(),
    }
}

/// Builds the report of a successful run.
pub(crate) fn report() -> Report {
    Report {
        schema: SCHEMA,
        version: "0.0.0".into(),
        measured_at: "2001-02-03T04:05:06Z".into(),
        workload: "uncontended".into(),
        shape: Shape::default(),
        driver: "lockd".into(),
        kind: "closed".into(),
        open_loop: None,
        generator: Generator::new(0.5, None),
        clients: 64,
        connections: 64,
        shared_session: false,
        tickets: false,
        transport: None,
        ttl_ms: 10_000.0,
        hold_ms: 0.0,
        think_ms: 0.0,
        seed: 7,
        warmup_s: 1.0,
        duration_s: 5.0,
        cycles: 100,
        cycles_per_s: 20.0,
        cycles_per_client: Spread { min: 1, max: 2 },
        fairness_jain: 1.0,
        handovers_per_s: 0.0,
        acquire_us: Latency::default(),
        acquire_spectrum: Vec::new(),
        release_us: Latency::default(),
        written_us: None,
        busy_clients: 0.1,
        cpu_us_per_cycle: Cpu {
            servers: Some(40.0),
            client: 20.0,
        },
        server_cpu_us_per_cycle: None,
        route: None,
        slowest_to_median_second: None,
        disk_bytes_per_cycle: Some(3000.0),
        memory_bytes: Memory {
            servers: Some(1 << 20),
            client: 1 << 20,
        },
        other_load_cores: 0.0,
        disk_sync_us: SyncLatency {
            p50: 100.0,
            p99: 200.0,
            filesystem: "ext4 on /dev/vda1".into(),
        },
        longest_gap_ms: 1.0,
        worst_client_gap_ms: 2.0,
        outages: Vec::new(),
        interrupted: false,
        special: None,
        intervals: Vec::new(),
        faults: Vec::new(),
        surge: None,
        leader_killed: None,
        errors: BTreeMap::new(),
        unfinished_clients: 0,
        violations: 0,
        histories: Judged::default(),
        violation_details: Vec::new(),
        machine: Machine {
            cores: 2,
            kernel: "6".into(),
            ..Machine::default()
        },
        server_versions: BTreeMap::new(),
        servers_given: false,
        cell: None,
        search: None,
        interval_log: None,
    }
}

#[test]
fn the_json_has_the_fields_that_others_rely_on() {
    let json = serde_json::to_value(report()).unwrap();
    for (pointer, expected) in [
        ("/schema", serde_json::json!(1)),
        ("/workload", "uncontended".into()),
        ("/driver", "lockd".into()),
        ("/loop", "closed".into()),
        ("/open_loop", serde_json::Value::Null),
        ("/generator/saturated", false.into()),
        ("/seed", 7.into()),
        ("/worst_client_gap_ms", 2.0.into()),
        ("/special", serde_json::Value::Null),
        ("/fairness_jain", 1.0.into()),
        ("/handovers_per_s", 0.0.into()),
        ("/acquire_spectrum", serde_json::json!([])),
        ("/intervals", serde_json::json!([])),
        ("/faults", serde_json::json!([])),
        ("/disk_sync_us/filesystem", "ext4 on /dev/vda1".into()),
        ("/clients", 64.into()),
        ("/cycles_per_s", 20.0.into()),
        ("/acquire_us/p50", 0.0.into()),
        ("/acquire_us/p99", 0.0.into()),
        ("/acquire_us/p999", 0.0.into()),
        ("/acquire_us/max", 0.0.into()),
        ("/cpu_us_per_cycle/servers", 40.0.into()),
        ("/cpu_us_per_cycle/client", 20.0.into()),
        ("/violations", 0.into()),
    ] {
        assert_eq!(json.pointer(pointer), Some(&expected), "{pointer}");
    }
}

#[test]
fn a_violation_or_an_empty_run_fails() {
    assert!(report().passed());
    let mut violated = report();
    violated.violations = 1;
    violated.violation_details.push(Violation {
        what: "order: broken".into(),
        history: vec!["an event".into()],
    });
    assert!(!violated.passed());
    let text = violated.to_string();
    assert!(text.contains("FAILED: 1 violations"), "{text}");
    assert!(text.contains("order: broken\n    an event"), "{text}");
    let mut empty = report();
    empty.cycles = 0;
    assert!(!empty.passed());
}

#[test]
fn a_result_without_the_later_fields_is_still_read() {
    let mut json = serde_json::to_value(report()).unwrap();
    let later = [
        "measured_at",
        "shape",
        "loop",
        "open_loop",
        "generator",
        "fairness_jain",
        "handovers_per_s",
        "acquire_spectrum",
        "intervals",
        "faults",
        "seed",
        "think_ms",
        "worst_client_gap_ms",
        "special",
        "surge",
        "disk_bytes_per_cycle",
        "server_cpu_us_per_cycle",
        "route",
        "slowest_to_median_second",
        "written_us",
        "busy_clients",
        "outages",
        "interrupted",
        "servers_given",
        "cell",
        "search",
    ];
    for field in later {
        assert!(json.as_object_mut().unwrap().remove(field).is_some());
    }
    let read: Report = serde_json::from_value(json).unwrap();
    assert_eq!((read.kind.as_str(), read.cycles), ("closed", 100));
}

#[test]
fn jain_index_ranges_from_one_nth_to_one() {
    assert_eq!(jain(&[5, 5, 5, 5]), 1.0);
    assert_eq!(jain(&[0, 9, 0, 0]), 0.25);
    assert_eq!(jain(&[0, 0]), 1.0);
    assert_eq!(jain(&[]), 1.0);
}
