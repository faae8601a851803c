//! Pins the round trips, syncs and statements of a fenced transaction, as `loadtest trips` counts
//! them on real servers.

use serde_json::Value;

use crate::common::{printed, run};

/// The file with the expected counts of the built-in client, which `docs/reference/performance.md`
/// summarises.
const COUNTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/end_to_end/trips.txt");

#[test]
fn postgres_transactions_have_the_pinned_counts() {
    assert_counts("postgres");
}

#[test]
fn mariadb_transactions_have_the_pinned_counts() {
    assert_counts("mariadb");
}

#[test]
fn redis_writes_have_the_pinned_counts() {
    assert_counts("redis");
}

#[test]
fn redis_writes_under_the_data_fence_have_the_pinned_counts() {
    assert_counts("redis-data");
}

/// A delay limits the rate however fast the machine is, and a slow machine only lowers it.
#[test]
fn each_delay_slows_its_leg() {
    let delays = "--database-delay=20ms --gateway-delay=50ms --cell-delay=200ms";
    let rows = measure(&format!(
        "--databases=redis --connections=2 --rounds=1 --duration=1ms {delays}"
    ));
    let ms = |row: &Value, way: &str| 1000.0 / row[way]["per_s"][0].as_f64().unwrap();
    let (kept, new) = (&rows[0], &rows[2]);
    assert!(ms(kept, "direct") >= 20.0, "{kept}");
    assert!(ms(kept, "fenced") >= 20.0 + 3.0 * 50.0, "{kept}");
    assert!(
        ms(new, "fenced") >= 20.0 + 3.0 * 50.0 + 2.0 * 200.0,
        "{new}"
    );
}

#[test]
fn each_gateway_of_a_run_has_its_own_cpu_time() {
    let gateways = "--gateway=no-rules --gateway=built-in";
    let rows = measure(&format!(
        "--databases=postgres --connections=2 --rounds=1 --duration=1ms {gateways}"
    ));
    assert_eq!(rows.len(), 6 + 4);
    let with_tickets = [Some("no-rules"), None].repeat(3).into_iter();
    let gateways = with_tickets.chain([Some("no-rules"); 4]);
    for (row, gateway) in rows.iter().zip(gateways) {
        assert_eq!(row["gateway"].as_str(), gateway);
        for part in ["database", "gateway", "client"] {
            assert!(
                row["fenced"]["cpu_us"][0][part].as_f64() > Some(0.0),
                "{row}"
            );
        }
    }
}

#[test]
fn worker_that_lists_no_drivers_fails_the_run() {
    let output = run(&["trips", "--worker=echo ready"]);
    let text = printed(&output);
    assert_eq!(output.status.code(), Some(3), "{text}");
    assert!(text.contains("must list its drivers"), "{text}");
}

fn assert_counts(database: &str) {
    let table = std::fs::read_to_string(COUNTS).unwrap();
    let lines = table
        .lines()
        .map(|line| Vec::from_iter(line.split_whitespace()));
    let pinned = lines.filter(|words| words.first() == Some(&database));
    let pinned: Vec<Vec<&str>> = pinned.collect();
    let rows = measure(&format!("--databases={database} --rounds=0"));
    let counted: Vec<String> = rows.iter().map(counts).collect();
    let agrees = |(line, pinned): (&String, &Vec<&str>)| {
        let mut cells = line.split(' ').zip(&pinned[1..]);
        line.split(' ').count() == pinned.len() - 1
            && cells.all(|(count, allowed)| allowed.split('|').any(|it| it == count))
    };
    assert!(
        counted.len() == pinned.len() && counted.iter().zip(&pinned).all(agrees),
        "the counts of {database} differ from trips.txt: {counted:#?}"
    );
}

fn counts(row: &Value) -> String {
    let lock = row["lock"].as_str().unwrap();
    let mut line = format!("{lock} {} {}", row["connections"], row["trips_to_gateway"]);
    for figure in ["trips", "syncs", "statements"] {
        if let Some(fenced) = row["fenced"][figure].as_u64() {
            line += &format!(" {fenced} ({})", row["direct"][figure]);
        }
    }
    line
}

fn measure(flags: &str) -> Vec<Value> {
    let command = format!("trips --json=- {flags}");
    let output = run(&Vec::from_iter(command.split(' ')));
    assert!(output.status.success(), "{}", printed(&output));
    let result: Value = serde_json::from_slice(&output.stdout).unwrap();
    result["rows"].as_array().unwrap().clone()
}
