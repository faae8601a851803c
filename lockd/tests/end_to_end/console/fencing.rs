//! The console's answer to whether a holder is fenced, with gateways whose responses a test sets.

use std::io::{BufRead as _, BufReader};
use std::net::TcpListener;
use std::sync::{Arc, Mutex};

use lockd_client::Client;

use super::*;
use crate::cli_support::wait_until;

/// A gateway's monitoring address. Serves the members of a JSON object, whose keys are paths.
struct Gateway {
    address: String,
    pages: Arc<Mutex<Value>>,
    targets: Arc<Mutex<Vec<String>>>,
}

impl Gateway {
    fn start() -> Gateway {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let gateway = Gateway {
            address: listener.local_addr().unwrap().to_string(),
            pages: Arc::default(),
            targets: Arc::default(),
        };
        let (pages, targets) = (gateway.pages.clone(), gateway.targets.clone());
        std::thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                let lines = BufReader::new(&stream).lines().map_while(Result::ok);
                let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
                let Some(target) = head.first().and_then(|line| line.split(' ').nth(1)) else {
                    continue;
                };
                targets.lock().unwrap().push(target.to_owned());
                let response = match pages.lock().unwrap().get(target.split('?').next().unwrap()) {
                    Some(page) => format!("HTTP/1.0 200 OK\r\n\r\n{page}"),
                    None => "HTTP/1.0 404 Not Found\r\n\r\nunknown path".to_owned(),
                };
                let _ = stream.write_all(response.as_bytes());
            }
        });
        gateway
    }

    fn serve(&self, pages: &Value) {
        *self.pages.lock().unwrap() = pages.clone();
    }
}

fn mark(lock: &str, token: u64) -> Value {
    json!({ "lock": lock, "token": token.to_string() })
}

fn with(mut object: Value, key: &str, value: impl Into<Value>) -> Value {
    object[key] = value.into();
    object
}

/// Returns the pages of a gateway that has these marks, and `settings` in `/marks`.
fn current(marks: &[Value], settings: &[(&str, Value)]) -> Value {
    let mut page = json!({ "marks": marks, "eager": false, "policy": "require" });
    for (key, value) in settings {
        page[*key] = value.clone();
    }
    json!({ "/marks": page })
}

fn holders(console: &Console, prefix: &str) -> Vec<Value> {
    let locks = console.told(&json!({ "ask": "locks", "prefix": prefix }));
    let locks = locks["locks"].as_array().unwrap().iter();
    let holders = locks.flat_map(|lock| lock["held_by"].as_array().unwrap().clone());
    holders.collect()
}

fn token_of(holder: &Value) -> u64 {
    holder["token"].as_str().unwrap().parse().unwrap()
}

#[test]
fn holder_counts_as_admitted_only_if_a_gateway_proves_it() {
    let cell = Cell::start();
    let [first, second] = [(); 2].map(|()| Gateway::start());
    let flags = ["--gateway", &first.address, "--gateway", &second.address];
    let console = Console::start_with(&cell.operator(), &flags);
    let _holder = cell.lock(&["a"], "sleep 600");
    let token = token_of(&holders(&console, "a")[0]);

    let own = || [mark("a", token)];
    let (none, down) = (current(&[], &[]), Value::Null);
    let admitted = current(&own(), &[]);
    let lower = current(&[mark("a", token - 1), mark("b", token)], &[]);
    let higher = current(&[mark("a", token + 1)], &[]);
    let draining = current(&[with(mark("a", token), "drained", false)], &[]);
    let observing = current(&own(), &[("policy", "observe".into())]);
    let eager = [("eager", true.into())];
    let presented = current(&[with(mark("a", token), "presented", true)], &eager);
    let eager = current(&own(), &eager);
    let without_settings = json!({ "/marks": { "marks": own() } });
    let garbled = current(&[with(mark("a", token), "token", "x")], &[]);
    let at_first = format!("at {}", first.address);
    let at_first = Some(at_first.as_str());
    let no_answer = Some("a gateway does not answer");
    let is_eager = Some("eager fencing has raised the mark");
    for (one, other, state, note) in [
        (&admitted, &admitted, "admitted", None),
        (&admitted, &none, "admitted", at_first),
        (&admitted, &down, "unknown", no_answer),
        (&draining, &down, "unknown", no_answer),
        (&presented, &down, "admitted", at_first),
        (&lower, &none, "not-admitted", None),
        (&none, &down, "unknown", no_answer),
        (&without_settings, &none, "unknown", no_answer),
        (&garbled, &none, "unknown", no_answer),
        (&higher, &admitted, "stale", at_first),
        (&draining, &none, "admitting", at_first),
        (&observing, &none, "admitted", at_first),
        (&eager, &admitted, "unknown", is_eager),
        (&presented, &eager, "admitted", None),
    ] {
        first.serve(one);
        second.serve(other);
        // On a busy machine, the console's request to a gateway may time out.
        let mut fencing = Value::Null;
        wait_until("the gateways answer", || {
            fencing = holders(&console, "a")[0]["fencing"].take();
            note == no_answer || fencing["note"].as_str() != no_answer
        });
        let found = (fencing["state"].as_str(), fencing["note"].as_str());
        assert_eq!(
            found,
            (Some(state), note),
            "{:.200} {other}",
            one.to_string()
        );
        assert!(state == "not-admitted" || fencing["hint"] == false);
    }
}

#[test]
fn permits_are_judged_separately_and_shared_holders_are_never_admitted() {
    let (cell, gateway) = (Cell::start(), Gateway::start());
    let console = Console::start_with(&cell.operator(), &["--gateway", &gateway.address]);
    let _permits = [(); 2].map(|()| cell.lock(&["pool", "--permits", "2"], "sleep 600"));
    let _reader = cell.lock(&["read", "--shared"], "sleep 600");
    let tokens: Vec<u64> = holders(&console, "").iter().map(token_of).collect();
    let names = ["pool", "pool#1", "read"].into_iter().zip(tokens);
    let marks: Vec<Value> = names.map(|(lock, token)| mark(lock, token)).collect();
    gateway.serve(&current(&marks, &[]));
    let state = |mut holder: Value| holder["fencing"]["state"].take();
    let states: Vec<Value> = holders(&console, "").into_iter().map(state).collect();
    assert_eq!(states, ["not-admitted", "admitted", "shared"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn long_lock_names_are_looked_up_in_several_requests() {
    let (cell, gateway) = (Cell::start(), Gateway::start());
    gateway.serve(&current(&[], &[]));
    let console = Console::start_with(&cell.operator(), &["--gateway", &gateway.address]);
    let client = Client::builder().config_file(&cell.config).unwrap();
    let client = client.connect().await.unwrap();
    let names = (0..30).map(|number| format!("{number}{}", "&".repeat(250)));
    let _held = client.all_of(names).acquire().await.unwrap();
    assert_eq!(holders(&console, "").len(), 30);
    let targets = gateway.targets.lock().unwrap().clone();
    assert!(targets.iter().all(|target| target.len() < 12_000));
    assert_eq!(targets.concat().matches("lock=").count(), 30);
    assert_eq!(targets.concat().matches("%26").count(), 30 * 250);
}

#[test]
fn list_of_marks_keeps_the_gateways_order_and_says_that_there_are_more() {
    let (cell, gateway) = (Cell::start(), Gateway::start());
    let marks: Vec<Value> = (101..=300).rev().map(|token| mark("a", token)).collect();
    let clients = json!({ "refusals": [], "fenced_out": [] });
    gateway.serve(&json!({ "/fences": { "fences": marks, "more": true }, "/clients": clients }));
    let console = Console::start_with(&cell.operator(), &["--gateway", &gateway.address]);
    let told = console.told(&json!({ "ask": "gateways" }))[0].take();
    let tokens = told["fences"].as_array().unwrap().iter().map(token_of);
    assert!(tokens.eq((101..=300).rev()), "{told}");
    assert_eq!(told["more"], true);
    let targets = gateway.targets.lock().unwrap();
    assert!(targets.iter().any(|it| it == "/fences?limit=200"));
}

#[test]
fn holder_has_its_program_and_address_and_no_verdict_without_a_gateway() {
    let cell = Cell::start();
    let console = Console::start(&cell);
    let _holders = ["b", "a"].map(|lock| cell.lock(&[lock], "sleep 600"));
    let sessions = console.told(&json!({ "ask": "sessions" }));
    let holders = holders(&console, "");
    assert_eq!(holders.len(), 2);
    for (holder, session) in holders.iter().zip([1, 0]) {
        let session = &sessions["sessions"][session];
        assert!(holder["address"].is_string(), "{holder}");
        assert_eq!(holder["address"], session["address"]);
        assert_eq!(holder["description"], session["description"]);
        assert_eq!(holder["fencing"]["state"], "unknown");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn run_that_needs_no_database_is_not_highlighted() {
    let (cell, gateway) = (Cell::start(), Gateway::start());
    gateway.serve(&current(&[mark("3-had-a-ticket", 1)], &[]));
    let console = Console::start_with(&cell.operator(), &["--gateway", &gateway.address]);
    let (jobs, at) = (Recorder::connect(&cell).await, hours_ago(0));
    let ok = RunResult::Succeeded;
    jobs.run("2-optional", at, ok, LoginUse::Excused).await;
    jobs.run("5-no-run", at, ok, LoginUse::NotGiven).await;
    let _runs = [
        jobs.start("1-no-login", at, false).await,
        jobs.start("2-optional", at, true).await,
        jobs.start("3-had-a-ticket", at, false).await,
        jobs.start("4-login", at, true).await,
    ];
    let _youngest = cell.lock(&["5-no-run", "--ttl", "1m"], "sleep 600");
    tokio::time::sleep(lockd::limits::CONSOLE_UNADMITTED_HINT_AFTER).await;
    wait_until("only the last three holders are highlighted", || {
        let hints = holders(&console, "")
            .into_iter()
            .map(|it| it["fencing"]["hint"] == true);
        hints.eq([false, false, true, true, true])
    });
}
