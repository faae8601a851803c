//! End-to-end tests of `loadtest compare`, on real servers.

use std::io::{BufRead, BufReader};
use std::process::{Command, Output, Stdio};

use lockd_testbed::{mariadb, postgres, redis};
use serde_json::Value;

use crate::common::{
    assert_gone, assert_has_version, descendants, measure, printed, program, query, run,
};

const PEERS: [&str; 15] = [
    "lockd",
    "etcd",
    "zookeeper-herd",
    "zookeeper-curator",
    "redis",
    "redis-everysec",
    "redis-always",
    "redis-setnx-expire",
    "redis-getset",
    "redlock",
    "postgres-advisory",
    "postgres-for-update",
    "mariadb-get-lock",
    "mariadb-insert",
    "mariadb-for-update",
];

/// Adds default arguments for one short round that is still long enough on a busy machine.
fn short<'a>(arguments: &[&'a str]) -> Vec<&'a str> {
    let mut all = vec!["compare", "--warmup=50ms", "--jvm-warmup-max=100ms"];
    for option in ["--rounds=1", "--duration=1s"] {
        let name = &option[..=option.find('=').unwrap()];
        if !arguments.iter().any(|argument| argument.starts_with(name)) {
            all.push(option);
        }
    }
    all.extend(arguments);
    all
}

fn json(output: &Output) -> Value {
    serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{}", printed(output)))
}

#[test]
fn every_peer_is_measured_without_violations() {
    let output = measure(&short(&[
        "--clients=3",
        "--workloads=contended",
        "--json=-",
    ]));
    assert!(output.status.success(), "{}", printed(&output));
    let json = json(&output);
    assert_eq!(json["schema"], 1);
    let rows = json["rows"].as_array().unwrap();
    let names: Vec<&str> = rows.iter().filter_map(|row| row["peer"].as_str()).collect();
    assert_eq!(names, PEERS);
    for row in rows {
        assert_eq!(row["workload"], "contended");
        assert_eq!(row["not_measured"], Value::Null, "{row}");
        assert_has_version(row, &row["peer"]);
        let is_jvm = row["peer"].as_str().unwrap().starts_with("zookeeper");
        let steps = row["jvm_warmup"]["cycles_per_s"].as_array().map(Vec::len);
        assert_eq!(steps, is_jvm.then_some(1), "{row}");
        let warnings = row["warnings"].to_string();
        assert_eq!(warnings.contains("raise --jvm-warmup-max"), is_jvm, "{row}");
        let replicated = ["lockd", "etcd", "zookeeper-herd", "zookeeper-curator"];
        assert_eq!(
            row["tokens"],
            replicated.iter().any(|name| row["peer"] == *name)
        );
        let round = &row["rounds"][0];
        assert_eq!(round["driver"], row["peer"]);
        assert_eq!(round["violations"], 0, "{row}");
        assert_eq!(round["errors"], serde_json::json!({}), "{row}");
        assert_eq!(round["unfinished_clients"], 0, "{row}");
        assert_eq!(
            (&round["clients"], &round["connections"]),
            (&3.into(), &3.into())
        );
        for pointer in ["/cycles_per_s", "/acquire_us/p50", "/acquire_us/p99"] {
            let value = round.pointer(pointer).and_then(Value::as_f64);
            assert!(value > Some(0.0), "{pointer} in {row}");
        }
        assert!(round["cpu_us_per_cycle"]["servers"].is_number(), "{row}");
        assert!(round["memory_bytes"]["servers"].as_u64() > Some(0), "{row}");
    }
    let progress = String::from_utf8_lossy(&output.stderr);
    let (before, _) = progress.split_once("round 1 of 1").unwrap();
    assert_eq!(before.matches("JVM warm-up, ").count(), 2, "{progress}");
    assert_report_repeats_version_and_warning(&output.stdout);
}

fn assert_report_repeats_version_and_warning(result: &[u8]) {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, result).unwrap();
    let path = file.path().to_str().unwrap();
    for arguments in [&["report", path][..], &["report", path, path]] {
        let text = printed(&run(arguments));
        for part in ["ZooKeeper 3.", "warm-up was cut short"] {
            assert!(text.contains(part), "{text}");
        }
    }
}

#[test]
fn a_shared_session_lasts_until_its_last_task_ends() {
    let output = measure(&short(&[
        "--shared-session",
        "--peers=etcd",
        "--clients=8",
        "--workloads=uncontended",
        "--json=-",
    ]));
    assert!(output.status.success(), "{}", printed(&output));
    for row in json(&output)["rows"].as_array().unwrap() {
        let round = &row["rounds"][0];
        assert_eq!(round["shared_session"], true, "{row}");
        assert_eq!(round["connections"], 1, "{row}");
        assert_eq!(round["errors"], serde_json::json!({}), "{row}");
        assert_eq!(round["unfinished_clients"], 0, "{row}");
    }
}

#[test]
fn advisory_locks_keep_a_connection_for_each_task_of_a_shared_session() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let output = measure(&short(&[
        "--shared-session",
        "--peers=postgres-advisory",
        // A private PostgreSQL server allows fewer connections unless it is told otherwise.
        "--clients=256",
        "--workloads=uncontended",
        "--json",
        file.path().to_str().unwrap(),
    ]));
    let text = printed(&output);
    assert!(output.status.success(), "{text}");
    let heading = "256 clients in one session (postgres-advisory: a connection for each client)";
    assert!(text.contains(heading), "{text}");
    let json: Value = serde_json::from_reader(file).unwrap();
    for (row, shared, connections) in [(0, true, 1), (1, false, 256)] {
        let round = &json["rows"][row]["rounds"][0];
        assert_eq!(round["shared_session"], shared, "{text}");
        assert_eq!(round["connections"], connections, "{text}");
        assert_eq!(round["errors"], serde_json::json!({}), "{text}");
    }
}

#[test]
fn a_fenced_autocommit_statement_is_measured_and_refused_when_stale() {
    let output = measure(&short(&[
        "--shared-session",
        "--peers=postgres-advisory",
        "--clients=2",
        "--workloads=fenced-writes,unfenced-writes",
        "--upstream=postgres",
        "--upstream=mariadb",
        "--ticket-scope=statement",
        "--gateway=no-rules",
        "--baselines=50ms",
        "--json=-",
    ]));
    assert!(output.status.success(), "{}", printed(&output));
    let json = json(&output);
    let rows = json["rows"].as_array().unwrap();
    assert_eq!(rows.len(), 2 * 3);
    for row in rows {
        let round = &row["rounds"][0];
        assert_eq!(row["route"]["ticket_scope"], "statement");
        assert_eq!(round["errors"], serde_json::json!({}), "{row}");
        let stale = round["special"]["fenced_writes"]["stale"].as_u64();
        assert_eq!(stale, (row["workload"] == "fenced-writes").then_some(0));
    }
}

#[test]
fn variants_of_lockd_request_tickets() {
    let peers = "--peers=lockd-tickets,lockd-defaults";
    let output = measure(&short(&[
        peers,
        "--workloads=semaphore",
        "--clients=2",
        "--json=-",
    ]));
    assert!(output.status.success(), "{}", printed(&output));
    let json = json(&output);
    let rounds = json["rows"]
        .as_array()
        .unwrap()
        .iter()
        .map(|row| &row["rounds"][0]);
    let found = rounds.map(|it| (it["driver"].as_str().unwrap(), it["tickets"] == true));
    let expected = [
        ("lockd", false),
        ("lockd-tickets", true),
        ("lockd-defaults", true),
    ];
    assert_eq!(Vec::from_iter(found), expected);
}

#[test]
fn rounds_alternate_between_peers() {
    let output = measure(&short(&[
        "--rounds=2",
        "--peers=redis,redis-getset",
        "--workloads=contended",
        "--clients=2",
    ]));
    assert!(output.status.success(), "{}", printed(&output));
    let told = String::from_utf8_lossy(&output.stderr).into_owned();
    let rounds: Vec<&str> = told
        .lines()
        .filter(|line| line.starts_with("round"))
        .collect();
    let expected: Vec<String> = ["1", "2"]
        .iter()
        .flat_map(|round| {
            ["lockd", "redis", "redis-getset"]
                .map(|peer| format!("round {round} of 2: {peer}, contended, 2 clients"))
        })
        .collect();
    assert_eq!(rounds, expected);
    let table = String::from_utf8_lossy(&output.stdout).into_owned();
    for part in [
        "contended, 2 clients",
        "2 of 3 disks",
        "redis-getset",
        "0 violations",
    ] {
        assert!(table.contains(part), "{table}");
    }
}

#[test]
fn open_loop_runs_on_each_peer_with_the_workload() {
    let output = measure(&short(&[
        "--peers=redis",
        "--workloads=uncontended,semaphore",
        "--clients=2",
        "--rate=100",
        "--duration=1s",
        "--json=-",
    ]));
    // Exit code 3: Redis was chosen by name but cannot run all workloads.
    assert_eq!(output.status.code(), Some(3), "{}", printed(&output));
    let json = json(&output);
    let rows = json["rows"].as_array().unwrap();
    let why = "semaphore is implemented only for lockd";
    for (row, not_measured) in rows.iter().zip([None, None, None, Some(why)]) {
        assert_eq!(row["not_measured"].as_str(), not_measured, "{row}");
        if not_measured.is_none() {
            let round = &row["rounds"][0];
            assert_eq!(round["loop"], "open");
            assert_eq!(round["open_loop"]["rate_per_s"], 100.0);
            assert!(round["open_loop"]["due"].as_u64() > Some(0), "{row}");
            assert!(round["cycles"].as_u64() > Some(0), "{row}");
        }
    }
    let redis = &rows[1]["rounds"][0]["server_versions"]["redis-server"];
    assert!(
        redis.as_str().is_some_and(|it| it.contains("v=")),
        "{redis}"
    );
}

#[test]
fn double_grant_fails_the_comparison_with_history() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("result.json");
    let compare = |duration| {
        let load = ["--workloads=contended", "--clients=4", "--hold=1ms"];
        let rest = ["--peers=liar", duration, "--json", file.to_str().unwrap()];
        let output = measure(&short(&[&load[..], &rest].concat()));
        let written = std::fs::read(&file).unwrap_or_else(|_| panic!("{}", printed(&output)));
        let json: Value = serde_json::from_slice(&written).unwrap();
        assert_eq!(json["rows"][0]["rounds"][0]["violations"], 0, "{json}");
        (output, json)
    };
    // The deliberately faulty service `liar` steals a lock at every tenth request. A stalled round
    // may not get that far, so retry with longer rounds.
    let (output, json) = ["--duration=1s", "--duration=4s", "--duration=16s"]
        .into_iter()
        .map(compare)
        .find(|(_, json)| json["rows"][1].to_string().contains("exclusion: "))
        .expect("the double grant was not found");
    assert_eq!(output.status.code(), Some(1), "{}", printed(&output));
    let stories = &json["rows"][1]["rounds"][0]["violation_details"];
    let stories = stories.as_array().unwrap();
    let text = |value: &Value| value.as_str().unwrap().to_owned();
    let mut told = stories
        .iter()
        .map(|story| (text(&story["what"]), &story["history"]));
    let (what, history) = told
        .find(|(what, _)| what.starts_with("exclusion: "))
        .unwrap();
    let (_, holder) = what.split_once("held the lock under ").unwrap();
    let (holder, _) = holder.split_once(',').unwrap();
    let history: Vec<String> = history.as_array().unwrap().iter().map(text).collect();
    let of_holder = |event: &&String| event.contains(&format!("lock 0 {holder}: client"));
    let of_holder: Vec<&String> = history.iter().filter(of_holder).collect();
    // In the violation's history, the first holder was granted the lock and has not released it
    // when the last event grants the lock again.
    assert_eq!(of_holder.len(), 1, "{history:#?}");
    assert!(of_holder[0].ends_with("was granted it"), "{history:#?}");
    let last = history.last().unwrap();
    assert!(
        last.ends_with("was granted it") && last != of_holder[0],
        "{history:#?}"
    );
    // The output must contain the history of the first safety violation.
    let table = String::from_utf8_lossy(&output.stdout).into_owned();
    let (_, verdict) = table.split_once("FAILED: ").unwrap();
    assert!(verdict.contains(&text(&stories[0]["what"])), "{table}");
    let events = stories[0]["history"].as_array().unwrap();
    assert!(
        events.iter().all(|event| verdict.contains(&text(event))),
        "{table}"
    );
}

#[test]
fn missing_server_is_reported_with_its_package() {
    let empty = tempfile::tempdir().unwrap();
    let output = Command::new(program())
        .args(short(&[
            "--peers=redis",
            "--clients=1",
            "--workloads=uncontended",
        ]))
        .env("PATH", empty.path())
        .output()
        .unwrap();
    assert_eq!(output.status.code(), Some(3), "{}", printed(&output));
    let table = String::from_utf8_lossy(&output.stdout).into_owned();
    let row = "not measured: no Redis server is installed: run `apt-get install redis-server`";
    assert!(table.contains(row), "{table}");
    assert!(table.contains("2 of 3 disks"), "{table}");
}

/// Returns the names of a PostgreSQL database's schemas.
async fn schemas(url: &str) -> Vec<String> {
    query(url, "select nspname from pg_namespace order by 1").await
}

async fn databases(url: &str) -> Vec<String> {
    query(url, "show databases").await
}

#[test]
fn user_supplied_servers_are_left_unchanged() {
    let redis = redis::start(&[]).unwrap();
    let postgres = postgres::start(&Default::default()).unwrap();
    let mariadb = mariadb::start(&[], &[]).unwrap();
    let redis_url = format!("redis://127.0.0.1:{}", redis.port());
    let postgres_url = postgres.url("postgres", "postgres");
    let mariadb_url = mariadb.url("root", "mysql");
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let inventory = || {
        let both = async { (schemas(&postgres_url).await, databases(&mariadb_url).await) };
        runtime.block_on(both)
    };
    let before = inventory();
    let output = measure(&short(&[
        "--peers=redis,postgres-for-update,mariadb-insert",
        "--workloads=contended",
        "--clients=2",
        "--json=-",
        "--endpoint",
        &format!("redis={redis_url}"),
        "--endpoint",
        &format!("postgres={postgres_url}"),
        "--endpoint",
        &format!("mariadb={mariadb_url}"),
    ]));
    assert!(output.status.success(), "{}", printed(&output));
    let told = String::from_utf8_lossy(&output.stderr).into_owned();
    let started = told.lines().filter(|line| line.starts_with("starting"));
    assert_eq!(started.collect::<Vec<_>>(), ["starting lockd"]);
    let json = json(&output);
    for row in &json["rows"].as_array().unwrap()[1..] {
        assert!(row["rounds"][0]["cycles"].as_u64() > Some(0), "{row}");
        let servers = &row["rounds"][0]["cpu_us_per_cycle"]["servers"];
        assert_eq!(
            servers,
            &Value::Null,
            "nobody has said which processes they are"
        );
    }
    assert_eq!(inventory(), before);
}

#[test]
fn unreachable_server_does_not_stop_the_comparison() {
    let output = measure(&short(&[
        "--peers=redis,postgres-advisory",
        "--endpoint=redis=redis://127.0.0.1:1",
        "--endpoint=postgres=postgres://nobody@127.0.0.1:1/x",
        "--clients=1",
        "--workloads=uncontended",
    ]));
    assert_eq!(output.status.code(), Some(3), "{}", printed(&output));
    let table = String::from_utf8_lossy(&output.stdout).into_owned();
    for peer in ["redis", "postgres-advisory"] {
        let row = table
            .lines()
            .find(|line| line.trim_start().starts_with(peer));
        let row = row.unwrap_or_default();
        assert!(row.contains("not measured: cannot connect"), "{table}");
    }
    assert!(table.contains("2 of 3 disks"), "{table}");
}

#[test]
fn killing_the_comparison_ends_every_server_it_started() {
    let mut comparison = Command::new(program())
        .args([
            "compare",
            "--peers=redlock",
            "--duration=1h",
            "--warmup=0s",
            "--rounds=1",
        ])
        .args([
            "--clients=1",
            "--workloads=uncontended",
            "--endpoint=lockd=/nonexistent",
        ])
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let told = BufReader::new(comparison.stderr.take().unwrap());
    let mut lines = told.lines().map_while(Result::ok);
    // The program prints its first progress line only once the servers are running.
    assert!(lines.any(|line| line.contains("cycles/s")));
    let servers = descendants(comparison.id());
    assert!(servers.len() >= 6, "a keeper and five servers: {servers:?}");
    comparison.kill().unwrap();
    comparison.wait().unwrap();
    assert_gone(&servers);
}

#[test]
fn wrong_usage_is_refused_with_a_hint() {
    for (arguments, code, expected) in [
        (vec!["compare", "--peers", "oracle"], 2, "postgres-advisory"),
        (vec!["compare", "--endpoint", "redis"], 2, "give NAME=URL"),
        (vec!["compare", "--rounds", "0"], 2, "0 is not in 1..=1000"),
        (vec!["compare", "--ttl", "10ms"], 3, "--ttl is too short"),
        (vec!["compare", "--duration", "0s"], 3, "at least 1ms"),
    ] {
        let output = run(&arguments);
        assert_eq!(output.status.code(), Some(code), "{}", printed(&output));
        let message = String::from_utf8_lossy(&output.stderr);
        assert!(message.contains(expected), "{arguments:?}: {message}");
    }
    let output = measure(&short(&[
        "--peers=redlock",
        "--endpoint=redlock=redis://127.0.0.1:1",
        "--endpoint=lockd=/nonexistent",
    ]));
    let table = String::from_utf8_lossy(&output.stdout).into_owned();
    assert_eq!(output.status.code(), Some(3), "{}", printed(&output));
    assert!(table.contains("cannot connect"), "{table}");
}
