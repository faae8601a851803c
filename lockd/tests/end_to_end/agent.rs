//! `lockd agent` as programs in other languages see it: plain HTTP, and connections that end.

pub(crate) mod keeping;
mod restarts;

use std::io::{BufRead as _, BufReader, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use rustix::process::Signal;
use serde_json::{Value, json};

use crate::cli_support::{
    Cell, Process, SHORT_TTL, Said, lockd, once_reachable, wait_until, with_config,
};

/// A running `lockd agent` process and its listening address.
pub(crate) struct Agent {
    pub(crate) process: Process,
    pub(crate) address: String,
}

impl Agent {
    pub(crate) fn start(cell: &Cell, flags: &[&str]) -> Agent {
        Agent::start_as(&cell.config, flags)
    }

    /// Starts an agent with the identity of this configuration.
    pub(crate) fn start_as(config: &Path, flags: &[&str]) -> Agent {
        Agent::start_at(config, "127.0.0.1:0", flags)
    }

    pub(crate) fn start_at(config: &Path, address: &str, flags: &[&str]) -> Agent {
        let all = [&["agent", "--listen", address], flags].concat();
        let mut process = Process::start(with_config(config, &all));
        let line = process.line();
        let address = line.strip_prefix("listening on ").expect(&line).to_owned();
        Agent { process, address }
    }

    /// Sends a request, and does not wait for its answer.
    fn ask(&self, wanted: &Value) -> Asked<TcpStream> {
        let stream = TcpStream::connect(&self.address).expect("it listens");
        Asked::post(stream, "", wanted)
    }

    pub(crate) fn hold(&self, wanted: &Value) -> (Asked<TcpStream>, Value) {
        let mut asked = self.ask(wanted);
        assert_eq!(asked.status(), 200);
        let granted = asked.next().expect("it tells what was granted");
        (asked, granted)
    }

    /// Sends a request that the agent should refuse, and returns the HTTP status and the reason.
    pub(crate) fn refusal(&self, wanted: &Value) -> (u16, String) {
        self.ask(wanted).refusal()
    }
}

/// The connection on which a request was sent to the agent, for reading the response.
pub(crate) struct Asked<S>(BufReader<S>);

impl<S: Read + Write> Asked<S> {
    fn post(mut stream: S, headers: &str, wanted: &Value) -> Asked<S> {
        let body = wanted.to_string();
        let length = body.len();
        write!(
            stream,
            "POST /locks HTTP/1.1\r\nhost: x\r\n{headers}content-length: {length}\r\n\r\n{body}"
        )
        .expect("it reads");
        Asked(BufReader::new(stream))
    }

    fn line(&mut self) -> Option<String> {
        let mut line = String::new();
        let read = self.0.read_line(&mut line).expect("readable");
        (read > 0).then(|| line.trim_end().to_owned())
    }

    /// Reads the response's headers, and returns its status.
    fn status(&mut self) -> u16 {
        let first = self.line().expect("an answer");
        while !self.line().expect("the rest of the head").is_empty() {}
        let status = first.split(' ').nth(1).expect("a status");
        status.parse().expect("a number")
    }

    /// Returns the next JSON object, skipping chunk lengths; `None` at the end of the response.
    fn next(&mut self) -> Option<Value> {
        loop {
            let line = self.line()?;
            if line.starts_with('{') {
                return Some(serde_json::from_str(&line).expect("JSON"));
            }
        }
    }

    fn refusal(mut self) -> (u16, String) {
        let status = self.status();
        let error = self.next().expect("a reason");
        (status, error["error"].as_str().expect("a text").to_owned())
    }
}

#[test]
fn a_lock_is_held_as_long_as_its_connection_is_open() {
    let cell = Cell::start();
    let agent = Agent::start(&cell, &["--ttl", SHORT_TTL]);
    let asked = lockd_client::now().as_micros() / 1000;
    let (mut first, granted) = agent.hold(&json!({ "lock": "orders/42" }));
    assert_eq!(granted["held"], true);
    assert_eq!(granted["lock"], "orders/42");
    let config = lockd_client::ClientConfig::load(&cell.config).expect("readable");
    let ticket = granted["ticket"].as_str().expect("a text");
    let ticket = config.verifier().expect("keys").verify(ticket);
    let ticket = ticket.expect("genuine");
    assert_eq!(granted["token"], ticket.token.to_string());
    assert_eq!(granted["grants"][0]["mode"], "exclusive");

    // The agent answers the waiter once the lock is free. Until then it keeps telling the holder
    // that the lock is still held.
    let mut second = agent.ask(&json!({ "lock": "orders/42" }));
    cell.wait_for_waiters("orders/42", 1);
    let still = first.next().expect("it goes on");
    assert_eq!(still["held"], true);
    let left = still["left_ms"].as_u64().expect("a number");
    let ttl = humantime::parse_duration(SHORT_TTL)
        .expect("a duration")
        .as_millis() as u64;
    assert!((1..=ttl).contains(&left), "{still}");
    let now = lockd_client::now().as_micros() / 1000;
    let until = still["until_boot_ms"].as_u64().expect("a number");
    assert!((asked..=now + ttl).contains(&until), "{now}: {still}");
    drop(first);
    assert_eq!(second.status(), 200);
    let later = second.next().expect("it tells what was granted");
    let token = |granted: &Value| {
        granted["token"]
            .as_str()
            .and_then(|t| t.parse::<u64>().ok())
    };
    assert!(token(&later) > token(&granted), "{later}");
}

#[test]
fn disconnected_waiter_leaves_the_queue() {
    let cell = Cell::start();
    let agent = Agent::start(&cell, &[]);
    let (_first, _) = agent.hold(&json!({ "locks": ["a", "b"] }));
    let (_other, free) = agent.hold(&json!({ "locks": ["a", "b", "c"], "any": true }));
    assert_eq!(free["lock"], "c");
    let second = agent.ask(&json!({ "lock": "b" }));
    cell.wait_for_waiters("b", 1);
    drop(second);
    cell.wait_for_waiters("b", 0);
}

#[test]
fn break_is_reported_and_ends_the_response() {
    let cell = Cell::start();
    let agent = Agent::start(&cell, &["--ttl", SHORT_TTL]);
    let (mut held, _) = agent.hold(&json!({ "lock": "a", "metadata": "nightly" }));
    let lost = break_lock(&cell, &mut held);
    assert!(
        lost["why"]
            .as_str()
            .is_some_and(|why| why.contains("maintenance")),
        "{lost}"
    );
    assert_eq!(held.next(), None);
}

#[test]
fn a_lock_that_is_broken_moves_when_its_holder_has_hung_up() {
    let cell = Cell::start();
    let agent = Agent::start(&cell, &["--ttl", "1h"]);
    let (mut held, _) = agent.hold(&json!({ "lock": "a" }));
    break_lock(&cell, &mut held);
    let early = once_reachable(|| cell.run(&["lock", "a", "--wait", "1s", "--", "true"]));
    assert_eq!(early.code, 120, "its holder may still work: {}", early.err);
    drop(held);
    assert_eq!(cell.run(&["lock", "a", "--", "true"]).code, 0);
}

/// Breaks the lock `a`, and returns the loss notice that its holder receives.
fn break_lock(cell: &Cell, held: &mut Asked<TcpStream>) -> Value {
    let broken = cell.operate(&["break", "a", "--reason", "maintenance"]);
    assert_eq!(broken.code, 0, "{}", broken.err);
    let mut told = Value::Null;
    wait_until("the holder is told of the loss", || {
        told = held.next().expect("it is told");
        told["held"] == false
    });
    told
}

#[test]
fn stopping_agent_notifies_holders_and_frees_locks() {
    let cell = Cell::start();
    let agent = Agent::start(&cell, &["--ttl", "1h"]);
    let (mut held, _) = agent.hold(&json!({ "lock": "a" }));
    agent.process.signal(Signal::TERM);
    assert_eq!(held.next().expect("it is told")["held"], false);
    assert_eq!(Said::of(agent.process.wait()).code, 0);
    assert_eq!(cell.run(&["lock", "a", "--try", "--", "true"]).code, 0);
}

#[test]
fn refusals_have_a_status_and_a_reason() {
    let cell = Cell::start();
    let agent = Agent::start(&cell, &[]);
    let (_held, _) = agent.hold(&json!({ "lock": "a", "owner": "job 1" }));
    for (wanted, status, named) in [
        (json!({ "lock": "a", "wait": "0s" }), 409, "held by session"),
        (json!({ "lock": "a", "wait": "20ms" }), 409, ""),
        (json!({ "lock": "a", "owner": "job 1" }), 409, ""),
        (json!({ "lock": "" }), 400, "name"),
        (json!({ "lock": "b", "wait": "soon" }), 400, "`wait`"),
        (json!({ "lock": "b", "wait": 5 }), 400, "`wait`"),
        (
            json!({ "lock": "b", "metadata": "x".repeat(5000) }),
            400,
            "4096",
        ),
        (
            json!({ "lock": "b", "owner": "x".repeat(300_000) }),
            400,
            "body",
        ),
    ] {
        let (code, error) = agent.refusal(&wanted);
        assert_eq!(code, status, "{error}");
        assert!(error.contains(named), "{error}");
    }
    // The agent must refuse a lock request from a web page, which always carries an `Origin`
    // header.
    let stream = TcpStream::connect(&agent.address).expect("it listens");
    let origin = "origin: https://example.com\r\n";
    let page = Asked::post(stream, origin, &json!({ "lock": "b" }));
    assert_eq!(page.refusal().0, 403);
    for (request, status) in [("GET /locks", "405"), ("POST /", "404"), ("\0\0", "400")] {
        let mut stream = TcpStream::connect(&agent.address).expect("it listens");
        write!(
            stream,
            "{request} HTTP/1.1\r\nhost: x\r\ncontent-length: 0\r\n\r\n"
        )
        .expect("read");
        let mut answer = String::new();
        stream.read_to_string(&mut answer).expect("readable");
        assert!(
            answer.starts_with(&format!("HTTP/1.1 {status}")),
            "{answer}"
        );
    }
    // The agent still grants locks after all the invalid requests.
    agent.hold(&json!({ "lock": "b", "wait": "0s" }));
}

#[test]
fn deadlock_between_owners_is_refused() {
    let cell = Cell::start();
    let agent = Agent::start(&cell, &[]);
    let (_left, _) = agent.hold(&json!({ "lock": "left", "owner": "job 1" }));
    let (_right, _) = agent.hold(&json!({ "lock": "right", "owner": "job 2" }));
    let _waiting = agent.ask(&json!({ "lock": "right", "owner": "job 1" }));
    cell.wait_for_waiters("right", 1);
    let cycle = json!({ "lock": "left", "owner": "job 2" });
    let (status, error) = agent.refusal(&cycle);
    assert_eq!(status, 409, "{error}");
    assert!(error.contains("deadlock"), "{error}");
}

#[test]
fn a_released_lock_can_be_taken_again_at_once() {
    let cell = Cell::start();
    let agent = Agent::start(&cell, &[]);
    for wanted in [
        json!({ "lock": "a", "owner": "worker", "wait": "60s" }),
        json!({ "lock": "b", "wait": "0s" }),
    ] {
        for _ in 0..100 {
            // Shut the socket down explicitly: a process that another test is starting may have a
            // copy of its descriptor.
            let (held, _) = agent.hold(&wanted);
            held.0.get_ref().shutdown(Shutdown::Both).expect("open");
        }
    }
}

#[test]
fn an_identity_in_the_environment_replaces_the_files() {
    let cell = Cell::start();
    let cells = lockd_client::Cells::load(&cell.config).expect("readable");
    let mut command = lockd(&["lock", "a", "--", "echo", "runs"]);
    command.env("LOCKD_IDENTITY", cells.to_identity());
    let said = Said::of(Process::start(command).wait());
    assert_eq!(said.out, "runs\n", "{}", said.err);
}

#[test]
fn agent_listens_only_on_local_addresses() {
    let cell = Cell::start();
    let open = cell.run(&["agent", "--listen", "0.0.0.0:7480"]);
    assert!(open.one_line(2).contains("unix:PATH"), "{}", open.err);
    let path = cell.config.with_file_name("agent.sock");
    let place = format!("unix:{}", path.display());
    let mut process = Process::start(cell.command(&["agent", "--listen", &place]));
    assert_eq!(process.line(), format!("listening on {place}"));
    let stream = UnixStream::connect(&path).expect("it listens");
    stream
        .set_read_timeout(Some(Duration::from_secs(60)))
        .expect("possible");
    let mut held = Asked::post(stream, "", &json!({ "lock": "a" }));
    assert_eq!(held.status(), 200);
    held.0.get_ref().shutdown(Shutdown::Both).expect("open");
    process.signal(Signal::INT);
    assert_eq!(Said::of(process.wait()).code, 0);
    assert!(!path.exists());
}

#[test]
fn agent_and_console_raise_their_soft_limit_on_open_files() {
    let cell = Cell::start();
    for server in ["agent", "console"] {
        let script = "ulimit -Sn 64; exec \"$0\" \"$1\" --listen 127.0.0.1:0 --config \"$2\"";
        let mut command = std::process::Command::new("sh");
        command.args(["-c", script, env!("CARGO_BIN_EXE_lockd"), server]);
        command.arg(cell.operator());
        let mut process = Process::start(command);
        process.line();
        let file = format!("/proc/{}/limits", process.pid().as_raw_nonzero());
        let limits = std::fs::read_to_string(file).expect("it runs");
        let (_, rest) = limits.split_once("Max open files").expect("a limit");
        let mut values = rest.split_whitespace();
        assert_eq!(values.next(), values.next(), "{server}: {limits}");
    }
}
