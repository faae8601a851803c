//! End-to-end tests of `loadtest compare --accident`, with real lock holders and a real database.

use serde_json::Value;

use crate::common::{assert_has_version, printed, run};

/// A lease that tests can wait out, and that a stall of the machine does not use up.
const TTL: &str = "--ttl=6s";

/// Runs `loadtest compare`, asserts that every row of its result table was tried, and returns the
/// rows.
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
        assert_has_version(row, &row["system"]);
        assert_eq!(
            row["trials"].as_array().unwrap().len() as u64,
            json["trials"]
        );
    }
    rows
}

/// Returns, for each row of the comparison, the lock system, the number of locks that passed to
/// another holder, and the number of lost writes.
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
fn paused_holder_loses_writes_unless_fenced() {
    let rows = rows(&[
        "--accidents=pause",
        "--trials=2",
        TTL,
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
    // lockd's client library tells a holder that resumes after a pause that its lock is lost,
    // before the holder writes.
    assert_eq!(rows[1]["told"], 2, "{:#}", rows[1]);
}

#[test]
#[ignore = "takes a minute: cargo test -p loadtest --test end_to_end accident -- --ignored"]
fn paused_holder_keeps_a_lock_without_a_lease() {
    let rows = rows(&[
        "--accidents=pause",
        "--trials=2",
        TTL,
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
fn partitioned_holder_loses_writes_unless_fenced() {
    let rows = rows(&[
        "--accidents=partition",
        "--trials=1",
        TTL,
        "--peers=etcd,postgres-advisory",
    ]);
    let expected = [
        ("lockd+gateway", 1, 0),
        ("lockd", 1, 1),
        ("etcd+gateway", 1, 0),
        ("etcd", 1, 1),
        ("postgres-advisory", 1, 1),
        // This holder locks and writes over one connection, so the partition also separates it from
        // the database.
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
fn clock_jumps_and_restarts_break_redis_locks() {
    let rows = rows(&[
        "--accidents=server-clock,holder-clock,failover",
        "--trials=1",
        TTL,
        "--peers=redis,redis-getset",
    ]);
    let expected = [
        // Redis expires keys by the server's clock, so a jump of that clock breaks the plain Redis
        // lock.
        ("lockd+gateway", 0, 0),
        ("lockd", 0, 0),
        ("redis", 1, 1),
        ("redis-getset", 0, 0),
        // The Redis lock based on GETSET depends on its clients' clocks.
        ("lockd+gateway", 0, 0),
        ("lockd", 0, 0),
        ("redis", 0, 0),
        ("redis-getset", 1, 1),
        // A restart of Redis loses the locks of both Redis lock implementations.
        ("lockd+gateway", 0, 0),
        ("lockd", 0, 0),
        ("redis", 1, 1),
        ("redis-getset", 1, 1),
    ];
    assert_eq!(outcomes(&rows), expected);
}

#[test]
fn invalid_options_are_refused_with_a_hint() {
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
