//! `loadtest compare` on clusters: failovers, takeovers, and cleanup of user-supplied clusters.

use std::io::{Read, Write};
use std::net::TcpStream;

use lockd_testbed::{Server, etcd, zookeeper};
use serde_json::Value;

use crate::common::{assert_has_version, printed, run};

#[test]
fn lockd_and_etcd_recover_from_leader_loss() {
    grants_again("etcd");
}

#[test]
#[ignore = "takes a minute: cargo test -p loadtest --test end_to_end clusters -- --ignored"]
fn zookeeper_recovers_from_leader_loss() {
    grants_again("zookeeper-curator");
}

fn grants_again(peer: &str) {
    let output = run(&[
        "compare",
        "--failover",
        "--trials=1",
        "--clients=4",
        "--timeouts=like-lockd",
        // The TTL is much longer than the leader's pause, because etcd's old leader may revoke
        // short leases when it resumes.
        "--ttl=30s",
        "--json=-",
        "--peers",
        peer,
    ]);
    assert!(output.status.success(), "{}", printed(&output));
    let json: Value = serde_json::from_slice(&output.stdout).unwrap();
    let rows = json["rows"].as_array().unwrap();
    let mut tried = Vec::new();
    for row in rows {
        assert_has_version(row, &row["peer"]);
        tried.push((row["peer"].as_str().unwrap(), row["loss"].as_str().unwrap()));
        assert_eq!(row["not_measured"], Value::Null, "{row}");
        assert_eq!(row["violations"], 0, "{row:#}");
        assert_eq!(row["unfinished_clients"], 0, "{row:#}");
        // No lock can be granted before a new leader is elected.
        assert!(row["gaps_ms"][0].as_f64() > Some(1.0), "{row}");
    }
    let all = |peer| ["kill", "stop", "pause"].map(|loss| (peer, loss));
    let expected = [all("lockd"), all(peer)].concat();
    assert_eq!(tried, expected);
}

#[test]
fn every_killed_holder_is_replaced() {
    let words = "compare --takeover --trials=1 --ttl=6s --peers=postgres-advisory --json=-";
    let output = run(&Vec::from_iter(words.split(' ')));
    assert!(output.status.success(), "{}", printed(&output));
    let json: Value = serde_json::from_slice(&output.stdout).unwrap();
    let mut holders = Vec::new();
    for row in json["rows"].as_array().unwrap() {
        assert_has_version(row, &row["peer"]);
        holders.push(row["holder"].as_str().unwrap());
        assert_eq!(row["violations"], 0, "{row}");
        assert_eq!(row["times_ms"].as_array().unwrap().len(), 1, "{row}");
    }
    // The trial's timeout is shorter than the TTL of `lockd once`, whose session thus ended early.
    let commands = ["lockd lock", "lockd once", "lockd lock --ttl"];
    let libraries = ["lockd", "postgres-advisory"];
    assert_eq!(holders, [commands.as_slice(), &libraries].concat());
}

/// Returns etcd's key count, as a fragment of its JSON response.
fn keys(url: &str) -> String {
    let address = url.strip_prefix("http://").unwrap();
    let mut stream = TcpStream::connect(address).unwrap();
    let body = r#"{"key":"AA==","range_end":"AA==","count_only":true}"#;
    let length = body.len();
    write!(
        stream,
        "POST /v3/kv/range HTTP/1.0\r\ncontent-length: {length}\r\n\r\n{body}"
    )
    .unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    assert!(answer.contains("\"revision\""), "{answer}");
    // etcd omits a count of zero.
    let count = answer.split_once("\"count\"").map(|(_, count)| count);
    count.unwrap_or("none").to_owned()
}

async fn nodes(addresses: &[String]) -> Vec<String> {
    let client = zookeeper_client::Client::connect(&addresses.join(","))
        .await
        .unwrap();
    client.list_children("/").await.unwrap()
}

#[test]
fn user_supplied_clusters_are_left_unchanged() {
    let etcd = etcd::start(3, "http", &[]).unwrap();
    let etcd: Vec<_> = etcd
        .iter()
        .map(|node| format!("http://{}", node.address()))
        .collect();
    let zookeeper = zookeeper::start(3, &[], "").unwrap();
    let zookeeper: Vec<_> = zookeeper.iter().map(Server::address).collect();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let inventory = || {
        let nodes = runtime.block_on(nodes(&zookeeper));
        (keys(&etcd[0]), nodes)
    };
    let before = inventory();
    let mut arguments = vec![
        "compare".to_owned(),
        "--peers=etcd,zookeeper-herd,zookeeper-curator".to_owned(),
        "--workloads=contended".to_owned(),
        "--clients=3".to_owned(),
        "--rounds=1".to_owned(),
        "--warmup=50ms".to_owned(),
        "--duration=1s".to_owned(),
        "--hold=1ms".to_owned(),
        "--json=-".to_owned(),
    ];
    let endpoints = |name: &str, urls: &[String]| -> Vec<String> {
        let endpoint = |url: &String| format!("--endpoint={name}={url}");
        urls.iter().map(endpoint).collect()
    };
    arguments.extend(endpoints("etcd", &etcd));
    arguments.extend(endpoints("zookeeper", &zookeeper));
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let output = run(&arguments);
    assert!(output.status.success(), "{}", printed(&output));
    let told = String::from_utf8_lossy(&output.stderr).into_owned();
    let started = told.lines().filter(|line| line.starts_with("starting"));
    assert_eq!(started.collect::<Vec<_>>(), ["starting lockd"]);
    let json: Value = serde_json::from_slice(&output.stdout).unwrap();
    for row in json["rows"].as_array().unwrap() {
        assert_has_version(row, &row["peer"]);
        assert_eq!(row["jvm_warmup"], Value::Null, "{row}");
        assert!(row["rounds"][0]["cycles"].as_u64() > Some(0), "{row}");
        assert_eq!(row["rounds"][0]["violations"], 0, "{row}");
        assert_eq!(row["rounds"][0]["errors"], serde_json::json!({}), "{row}");
    }
    assert_eq!(inventory(), before);
}
