//! `loadtest compare --accident`, as a user starts it, with real holders and a real database.

use serde_json::Value;

use crate::common::{printed, run};

/// The rows of a comparison, in which nothing is missing.
fn rows(arguments: &[&str]) -> Vec<Value> {
    let all = [&["compare", "--accident", "--json", "-"], arguments].concat();
    let output = run(&all);
    assert!(output.status.success(), "{}", printed(&output));
    let json: Value =
        serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{}", printed(&output)));
    assert_eq!(json["schema"], 1);
    let rows = json["rows"].as_array().unwrap().clone();
    for row in &rows {
        assert_eq!(row["not_tried"], Value::Null, "{row}");
        assert_eq!(
            row["trials"].as_array().unwrap().len() as u64,
            json["trials"]
        );
    }
    rows
}

/// System, how many locks were passed on, and how many writes were lost.
fn outcomes(rows: &[Value]) -> Vec<(&str, u64, i64)> {
    let outcome = |row| -> Option<(&str, u64, i64)> {
        let row: &Value = row;
        Some((
            row["system"].as_str()?,
            row["granted_meanwhile"].as_u64()?,
            row["lost"].as_i64()?,
        ))
    };
    rows.iter().map(|row| outcome(row).unwrap()).collect()
}

#[test]
fn a_holder_paused_past_its_lease_overwrites_its_successor_except_where_the_row_is_guarded() {
    let rows = rows(&[
        "--accidents=pause",
        "--trials=2",
        "--ttl=3s",
        "--peers=redis,etcd,zookeeper-curator",
    ]);
    let expected = [
        ("lockd+gateway", 2, 0),
        ("lockd", 2, 2),
        ("etcd+gateway", 2, 0),
        ("etcd", 2, 2),
        ("zookeeper-curator+gateway", 2, 0),
        ("zookeeper-curator", 2, 2),
        ("redis", 2, 2),
    ];
    assert_eq!(outcomes(&rows), expected);
    for guarded in [&rows[0], &rows[2], &rows[4]] {
        assert_eq!(guarded["refused"]["FN001"], 2, "{guarded:#}");
    }
    // lockd's library tells a holder that wakes before it does anything.
    assert_eq!(rows[1]["told"], 2, "{:#}", rows[1]);
}

#[test]
#[ignore = "takes a minute: cargo test -p loadtest --test end_to_end accident -- --ignored"]
fn a_lock_without_a_lease_is_kept_by_a_holder_that_stands_still() {
    let rows = rows(&[
        "--accidents=pause",
        "--trials=2",
        "--ttl=3s",
        "--peers=postgres-advisory,postgres-for-update",
    ]);
    let expected = [
        ("lockd+gateway", 2, 0),
        ("lockd", 2, 2),
        ("postgres-advisory", 0, 0),
        ("postgres-advisory, same connection", 0, 0),
        ("postgres-for-update, same connection", 0, 0),
    ];
    assert_eq!(outcomes(&rows), expected);
}

#[test]
#[ignore = "takes a minute: cargo test -p loadtest --test end_to_end accident -- --ignored"]
fn a_holder_cut_off_from_its_locks_overwrites_its_successor_except_where_the_row_is_guarded() {
    let rows = rows(&[
        "--accidents=partition",
        "--trials=1",
        "--ttl=2s",
        "--peers=etcd,postgres-advisory",
    ]);
    let expected = [
        ("lockd+gateway", 1, 0),
        ("lockd", 1, 1),
        ("etcd+gateway", 1, 0),
        ("etcd", 1, 1),
        ("postgres-advisory", 1, 1),
        // It cannot reach the row, either.
        ("postgres-advisory, same connection", 1, 0),
    ];
    assert_eq!(outcomes(&rows), expected);
    assert_eq!(rows[0]["refused"]["FN001"], 1, "{:#}", rows[0]);
    // The client libraries of lockd and etcd tell a holder that it is cut off; PostgreSQL's does
    // not.
    let told: Vec<&Value> = rows.iter().map(|row| &row["told"]).collect();
    assert_eq!(told, [1, 1, 1, 1, 0, 0]);
}

#[test]
#[ignore = "takes a minute: cargo test -p loadtest --test end_to_end accident -- --ignored"]
fn a_clock_moved_or_a_server_lost_passes_on_the_locks_that_rest_on_them() {
    let rows = rows(&[
        "--accidents=server-clock,holder-clock,failover",
        "--trials=1",
        "--ttl=5s",
        "--peers=redis,redis-getset",
    ]);
    let expected = [
        // The server's clock ends the keys of Redis, ...
        ("lockd+gateway", 0, 0),
        ("lockd", 0, 0),
        ("redis", 1, 1),
        ("redis-getset", 0, 0),
        // ... its clients' clocks are in the older recipe, ...
        ("lockd+gateway", 0, 0),
        ("lockd", 0, 0),
        ("redis", 0, 0),
        ("redis-getset", 1, 1),
        // ... and a restart forgets both.
        ("lockd+gateway", 0, 0),
        ("lockd", 0, 0),
        ("redis", 1, 1),
        ("redis-getset", 1, 1),
    ];
    assert_eq!(outcomes(&rows), expected);
}

#[test]
fn what_cannot_be_combined_is_refused_with_what_to_do() {
    for (arguments, expected) in [
        (vec!["--accident", "--failover"], "cannot be used with"),
        (
            vec!["--accident", "--endpoint=redis=redis://x"],
            "cannot be used with",
        ),
        (vec!["--failover", "--html=x"], "cannot be used with"),
        (vec!["--accidents=pause"], "--accident"),
        (vec!["--accident", "--trials=0"], "1..=100"),
        (vec!["--accident", "--accidents=meteor"], "partition"),
    ] {
        let output = run(&[&["compare"], arguments.as_slice()].concat());
        assert_eq!(output.status.code(), Some(2), "{}", printed(&output));
        let message = String::from_utf8_lossy(&output.stderr);
        assert!(message.contains(expected), "{arguments:?}: {message}");
    }
}
