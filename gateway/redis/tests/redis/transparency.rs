//! Redis responds through the gateway as it does directly. Checked with Redis' own test suite, with
//! a driver's suite, and with drivers.
//!
//! Suites and drivers are not run by default (see `fixtures/src/suite.rs`); the manual lists
//! every difference. With Tcl and the sources of the installed version, unbuilt (`apt-get source
//! redis`):
//!
//! ```sh
//! ln -s /usr/bin/redis-* redis-7.0.15/src/
//! sed -i '/^ *if {!$deferred} {/i if {[regexp -nocase {xread|subscr|exec} $method]} {after 50}' \
//!   redis-7.0.15/tests/support/redis.tcl
//! REDIS_SOURCE=$PWD/redis-7.0.15 \
//!   cargo test -p gateway --test redis -- --ignored --nocapture \
//!   redis::transparency::server_suite
//! ```
//!
//! Some tests of that suite expect that a command on one connection is done before the next one on
//! another connection (`Blocking XREADGROUP: key deleted`, `PUBLISH/SUBSCRIBE after UNSUBSCRIBE
//! without arguments`). No proxy keeps that order, so `sed` adds a pause after such commands.
//!
//! A driver's suite is a command that finds its server by `REDIS_HOST` and `REDIS_PORT`, and whose
//! last lines report each test's result:
//!
//! ```sh
//! export SOURCE=$PWD/redis-8.2.1
//! SUITE='cd $SOURCE/tests && python -m pytest -q -rA --timeout 30 \
//!     -m "not onlycluster and not redismod and not ssl and not cp_integration" \
//!     --redis-url=redis://$REDIS_HOST:$REDIS_PORT/0 \
//!     test_commands.py test_pipeline.py test_pubsub.py test_connection_pool.py \
//!     test_scripting.py test_lock.py test_encoding.py test_monitor.py' \
//!   cargo test -p gateway --test redis -- --ignored --nocapture \
//!   redis::transparency::driver_suite
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::SocketAddr;
use std::process::Command;

use gateway_fixtures::Running;
use gateway_fixtures::redis::RedisBed;
use gateway_fixtures::suite::{Drivers, outputs};
use lockd_testbed::forwarder::{Forwarder, Verdict};
use lockd_testbed::redis;

/// Flags that unlock the protected settings and commands which both suites use.
const OPEN: &[&str] = &[
    "--enable-protected-configs",
    "yes",
    "--enable-debug-command",
    "yes",
    "--enable-module-command",
    "yes",
];

/// A server with the fence in it, and a gateway in front. As on the suites' own servers, a client
/// that does not log in may do everything. A gateway would refuse to serve such a server, so its
/// own connections are cut once it has checked the fence.
async fn guarded() -> (RedisBed, Running, Forwarder) {
    let bed = RedisBed::with(OPEN).await;
    let forwarder = Forwarder::to(bed.direct()).await.unwrap();
    let gateway = bed.gateway_at(forwarder.address).await;
    bed.app(gateway.address).await;
    forwarder.line.set_filter(Some(close_admin_connections));
    let everything = ["on", "nopass", "~*", "&*", "+@all"];
    let words = [&["ACL", "SETUSER", "default", "reset"], &everything[..]].concat();
    assert_eq!(bed.root().await.ask(&words).await, "+OK");
    (bed, gateway, forwarder)
}

/// Recognises the gateway's admin connections by the name that they set at their start.
fn close_admin_connections(first: &[u8]) -> Verdict {
    match String::from_utf8_lossy(first).contains("SETNAME") {
        true => Verdict::Close,
        false => Verdict::Forward,
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "wants the directory of Redis' sources in REDIS_SOURCE, and tclsh"]
async fn server_suite_has_equal_results_via_the_gateway() {
    let source = std::env::var("REDIS_SOURCE").expect("set REDIS_SOURCE");
    let command = format!(
        "cd '{source}' && TERM=dumb ./runtest --host $REDIS_HOST --port $REDIS_PORT --tags -slow"
    );
    both_ways("redis", &command).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "wants a shell command in SUITE, which finds the server by REDIS_HOST and REDIS_PORT"]
async fn driver_suite_has_equal_results_via_the_gateway() {
    let command = std::env::var("SUITE").expect("set SUITE to the command that runs it");
    both_ways("redis-driver", &command).await;
}

/// Runs a suite directly against a server and through a gateway in front of another one, and
/// compares each test's result.
async fn both_ways(suite: &str, command: &str) {
    let server = redis::start(OPEN).unwrap();
    let direct = SocketAddr::from(([127, 0, 0, 1], server.port()));
    let (_bed, gateway, _forwarder) = guarded().await;
    let mut outcomes = Vec::new();
    for (name, address) in [("direct", direct), ("gateway", gateway.address)] {
        let output = Command::new("sh")
            .args(["-c", &format!("({command}) 2>&1")])
            .env("REDIS_HOST", "127.0.0.1")
            .env("REDIS_PORT", address.port().to_string())
            .output()
            .unwrap();
        let text = String::from_utf8_lossy(&output.stdout);
        let file = outputs(suite).join(name);
        fs::write(&file, text.as_bytes()).unwrap();
        let outcome = outcome_of_tests(&text);
        let passed = outcome.values().filter(|word| is_passed(word)).count();
        let file = file.display();
        println!("{name}: {passed} of {} passed ({file})", outcome.len());
        outcomes.push(outcome);
    }
    let (direct, gateway) = (&outcomes[0], &outcomes[1]);
    assert!(direct.values().any(|word| is_passed(word)), "no test ran");
    let names: BTreeSet<_> = direct.keys().chain(gateway.keys()).collect();
    let differences: Vec<_> = names
        .into_iter()
        .filter(|name| direct.get(*name) != gateway.get(*name))
        .map(|name| (name, direct.get(name), gateway.get(name)))
        .collect();
    assert!(differences.is_empty(), "{differences:#?}");
}

fn is_passed(word: &str) -> bool {
    ["ok", "PASSED"].contains(&word)
}

/// Parses each test's result from lines such as `[ok]: INCR against a key (3 ms)` of Redis' own
/// suite, and `PASSED tests/test_commands.py::test_incr` of pytest with `-rA`.
fn outcome_of_tests(output: &str) -> BTreeMap<String, String> {
    let mut outcomes = BTreeMap::new();
    for line in output.lines() {
        let of_redis = line
            .strip_prefix('[')
            .and_then(|line| line.split_once("]: "));
        let Some((word, name)) = of_redis.or_else(|| line.split_once(' ')) else {
            continue;
        };
        if !["ok", "err", "exception", "PASSED", "FAILED", "ERROR"].contains(&word) {
            continue;
        }
        // Strip the failure reason or the duration that may follow the test's name.
        let name = name.split(" in tests/").next().unwrap_or(name);
        let name = name.split(" - ").next().unwrap_or(name);
        let name = name.rsplit_once(" (").map_or(name, |(name, _)| name);
        outcomes.insert(name.to_owned(), word.to_owned());
    }
    outcomes
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "installs packages from PyPI and npm, and wants Debian's golang-gopkg-redis.v5-dev and \
            golang-github-gomodule-redigo-dev"]
async fn redis_drivers_report_a_stale_ticket() {
    try_drivers(&RedisBed::new().await).await;
    try_drivers(&RedisBed::hosted(&[]).await).await;
}

async fn try_drivers(bed: &RedisBed) {
    let gateway = bed.gateway().await;
    let port = gateway.address.port().to_string();
    let server = [
        ("REDIS_HOST", "127.0.0.1"),
        ("REDIS_PORT", &port),
        ("REDIS_USER", "app"),
        ("REDIS_PASSWORD", "app"),
    ];
    let install = "python3 -m venv venv && venv/bin/pip install -q -r requirements.txt \
                   && npm install --silent --ignore-scripts";
    let go = "GO111MODULE=off GOPATH=/usr/share/gocode go run";
    for (prepare, run, programs) in [
        (install, "venv/bin/python", &["redis_py.py"][..]),
        ("true", "node", &["node_redis.js", "ioredis.js"]),
        ("true", go, &["go_redis.go", "redigo.go"]),
    ] {
        let drivers = Drivers {
            directory: "redis",
            prepare,
            run,
            programs,
        };
        drivers.try_all("orders", &server);
    }
}
