//! The console as a browser sees it: the page, and the responses to the page's requests.

mod fencing;

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::sync::Arc;

use lockd_client::ClientConfig;
use lockd_protocol::client::runs::{LoginUse, RunResult};
use lockd_protocol::client::{About, ClientFrame, NodeFrame};
use lockd_protocol::limits::{CLIENT_ALPN, PAGE_ITEMS_MAX};
use lockd_protocol::{Millis, Nonce};
use serde_json::{Value, json};

use crate::cli_support::{Cell, Process, with_config};
use crate::jobs::runs::{Recorder, hours_ago};
use crate::nodes::Nodes;
use crate::nodes::ledger::Holdings;
use crate::support::{Raw, dial};

/// A running `lockd console` that uses an operator's identity.
pub(crate) struct Console {
    _process: Option<Process>,
    address: String,
    key: String,
}

impl Console {
    fn start(cell: &Cell) -> Console {
        Console::start_with(&cell.operator(), &[])
    }

    pub(crate) fn start_with(config: &Path, flags: &[&str]) -> Console {
        let arguments = [&["console"], flags].concat();
        let mut process = Process::start(with_config(config, &arguments));
        let line = process.line();
        let url = line.strip_prefix("open http://").expect(&line);
        let (address, key) = url.split_once("/#").expect(&line);
        let (address, key) = (address.to_owned(), key.to_owned());
        Console {
            _process: Some(process),
            address,
            key,
        }
    }

    /// Sends a request, and returns the status and the body of the response.
    fn request(&self, head: &str, body: &str) -> (u16, String) {
        let mut stream = TcpStream::connect(&self.address).expect("it listens");
        let length = body.len();
        let rest =
            format!("host: x\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n{body}");
        write!(stream, "{head}\r\n{rest}").expect("it reads");
        let mut answer = String::new();
        stream.read_to_string(&mut answer).expect("text");
        let (head, body) = answer.split_once("\r\n\r\n").expect("a head");
        let status = head.split(' ').nth(1).expect("a status");
        (status.parse().expect("a number"), body.to_owned())
    }

    fn ask(&self, question: &Value) -> (u16, Value) {
        let head = format!("POST /ask HTTP/1.1\r\nauthorization: Bearer {}", self.key);
        let (status, body) = self.request(&head, &question.to_string());
        (status, serde_json::from_str(&body).expect(&body))
    }

    pub(crate) fn told(&self, question: &Value) -> Value {
        let (status, answer) = self.ask(question);
        assert_eq!(status, 200, "{question}: {answer}");
        answer
    }
}

#[test]
fn the_console_shows_a_cell_and_breaks_a_lock() {
    let cell = Cell::start();
    let console = Console::start(&cell);
    let (status, page) = console.request("GET / HTTP/1.1", "");
    assert!(status == 200 && page.contains("<title>lockd</title>"));

    let holder = cell.lock(&["<b>orders</b>"], "sleep 60");
    let locks = console.told(&json!({ "ask": "locks", "prefix": "<b>" }));
    assert_eq!(locks["locks"][0]["lock"], "<b>orders</b>", "{locks}");
    let name = json!({ "ask": "lock", "name": "<b>orders</b>" });
    let detail = console.told(&name);
    assert_eq!(detail["holders"][0]["identity"], "client", "{detail}");
    let nodes = console.told(&json!({ "ask": "nodes" }));
    let leaders = nodes.as_array().expect("a list").iter();
    assert_eq!(leaders.filter(|node| node["role"] == "leader").count(), 1);
    let sessions = console.told(&json!({ "ask": "sessions" }));
    assert_eq!(sessions["sessions"][0]["holds"], 1, "{sessions}");
    assert_eq!(console.told(&json!({ "ask": "gateways" })), json!([]));

    let take = json!({ "ask": "break", "name": "<b>orders</b>", "reason": "test", "now": true });
    assert_eq!(console.told(&take), json!({ "moved": true }));
    let (status, again) = console.ask(&take);
    assert_eq!(
        (status, &again["error"]),
        (
            502,
            &json!("nobody holds it any more, so the lock was not broken")
        )
    );
    assert_eq!(console.told(&name), Value::Null);
    drop(holder);
}

#[test]
fn largest_session_comes_first_even_from_a_later_page() {
    let nodes = Nodes::started_with(1);
    let config = ClientConfig::load(&nodes.layout.clients[0]).unwrap();
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let (home, address) = (
            nodes.root().join("client"),
            config.nodes[0].parse().unwrap(),
        );
        let mut raw = Raw::open(dial(&home, CLIENT_ALPN, address).await.unwrap()).await;
        raw.hello(config.cell).await;
        for nonce in 1..=PAGE_ITEMS_MAX {
            let (nonce, ttl, about) = (
                Nonce(nonce.into()),
                Millis(300_000),
                About::described("idle"),
            );
            raw.say(&ClientFrame::Open { nonce, ttl, about }).await;
        }
        for _ in 0..PAGE_ITEMS_MAX {
            while !matches!(raw.hear().await.unwrap(), NodeFrame::Opened { .. }) {}
        }
    });
    let _holdings = Holdings::take(&nodes.layout.clients[0], 3);
    let console = Console::start_with(&nodes.layout.operator, &[]);
    let listed = console.told(&json!({ "ask": "sessions" }));
    assert_eq!(listed["sessions"][0]["holds"], 3);
    assert_eq!(listed["sessions"].as_array().unwrap().len(), 200);
    assert_eq!(listed["more"], true);
}

#[test]
fn console_refuses_bad_keys_and_requests() {
    let cell = Cell::start();
    let console = Console::start(&cell);
    for key in ["", "authorization: Bearer 0\r\n"] {
        let head = format!("POST /ask HTTP/1.1\r\n{key}x: y");
        let (status, body) = console.request(&head, r#"{"ask":"nodes"}"#);
        assert!(status == 403 && body.contains("lockd console"), "{body}");
    }
    let (status, error) = console.ask(&json!({ "ask": "everything" }));
    let error = error["error"].to_string();
    assert!(
        status == 400 && error.contains("unknown variant"),
        "{error}"
    );
    assert_eq!(console.request("GET /etc HTTP/1.1", "").0, 404);
}

#[test]
fn node_serves_the_console_at_its_metrics_address() {
    const KEY: &str = "0123456789abcdef";
    let mut nodes = Nodes::new();
    let home = nodes.home(1);
    let add = |line: &str| {
        let text = fs::read_to_string(home.join("node.toml")).unwrap();
        fs::write(home.join("node.toml"), format!("{line}\n{text}")).unwrap();
    };
    let mut is_refused = |why: &str| {
        assert_ne!(nodes.run_to_end(&home, 1), 0);
        assert!(nodes.log(1).contains(why), "{}", nodes.log(1));
    };
    add(r#"console = { client_config = "../operator/client.toml", key = "console.key" }"#);
    is_refused("`console`: the console is served at");
    add(r#"metrics = "127.0.0.1:0""#);
    fs::write(home.join("console.key"), "short\n").unwrap();
    is_refused("console.key: a key is 16 or more");
    fs::write(home.join("console.key"), format!("{KEY}\n")).unwrap();
    (1..=3).for_each(|node| nodes.start(node));
    nodes.wait_for_first_start(1);
    nodes.wait_for_leader();

    let log = nodes.log(1);
    let (_, address) = log.split_once("/metrics address=").expect(&log);
    let console = Console {
        _process: None,
        address: address.lines().next().unwrap().to_owned(),
        key: KEY.to_owned(),
    };
    assert!(console.request("GET / HTTP/1.1", "").1.contains("<title>"));
    assert_eq!(console.request("GET /metrics HTTP/1.1", "").0, 200);
    let take = json!({ "ask": "break", "name": "a", "reason": "test", "now": true });
    let hold = ["lock", "a", "--", "sh", "-c", "echo held; exec sleep 60"];
    let mut holder = Process::start(with_config(&nodes.layout.clients[0], &hold));
    assert_eq!(holder.line(), "held");
    assert_eq!(
        console.request("POST /ask HTTP/1.1", &take.to_string()).0,
        403
    );
    let locks = console.told(&json!({ "ask": "locks", "prefix": "" }));
    assert_eq!(locks["locks"][0]["lock"], "a", "{locks}");
    assert_eq!(console.told(&take), json!({ "moved": true }));
    assert!(!nodes.log(1).contains(KEY));
}

#[test]
fn the_console_lists_all_holders_and_breaks_one() {
    let cell = Cell::start();
    let console = Console::start(&cell);
    let _holders = [(); 2].map(|()| cell.lock(&["a", "--shared"], "sleep 600"));
    let locks = console.told(&json!({ "ask": "locks", "prefix": "" }));
    let held_by = locks["locks"][0]["held_by"].as_array().expect("holders");
    assert_eq!(held_by.len(), 2, "{locks}");
    let token = &held_by[0]["token"];
    let take = json!({ "ask": "break", "name": "a", "token": token, "reason": "x", "now": true });
    assert_eq!(console.told(&take), json!({ "moved": true }));
    assert_eq!(console.ask(&take).0, 502);
    let left = console.told(&json!({ "ask": "lock", "name": "a" }));
    assert_eq!(left["holders"].as_array().map(Vec::len), Some(1), "{left}");
    assert_eq!(left["holders"][0]["token"], held_by[1]["token"]);
}

#[test]
fn a_request_for_a_foreign_host_is_refused() {
    let cell = Cell::start();
    let console = Console::start(&cell);
    for path in ["/", "/healthz"] {
        let mut stream = TcpStream::connect(&console.address).expect("it listens");
        let request = format!("GET {path} HTTP/1.1\r\nhost: other.example\r\n\r\n");
        stream.write_all(request.as_bytes()).expect("it reads");
        let answer = std::io::read_to_string(stream).expect("text");
        assert!(answer.starts_with("HTTP/1.1 403"), "{answer}");
        assert!(answer.contains("LOCKD_MONITORING_HOSTS"), "{answer}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn list_of_jobs_is_bounded_and_keeps_the_troubled_ones() {
    let cell = Cell::start();
    let jobs = Arc::new(Recorder::connect(&cell).await);
    let (at, login) = (hours_ago(1), LoginUse::Used);
    let mut healthy = tokio::task::JoinSet::new();
    for number in 0..200 {
        let (jobs, name) = (Arc::clone(&jobs), format!("a{number}"));
        healthy.spawn(async move { jobs.run(&name, at, RunResult::Succeeded, login).await });
    }
    healthy.join_all().await;
    jobs.run("z", at, RunResult::TimedOut, login).await;
    let console = Console::start(&cell);
    let question = json!({ "ask": "jobs", "prefix": "" });
    let told = console.told(&question);
    assert_eq!([&told["troubled"], &told["total"]], [1, 201]);
    assert_eq!(told["jobs"].as_array().map(Vec::len), Some(200));
    assert_eq!(told["jobs"][0]["job"], "z");
    jobs.run("z", at, RunResult::Succeeded, login).await;
    assert_eq!(console.told(&question)["troubled"], 0);
}
