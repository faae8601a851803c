//! Locks that `lockd agent` keeps between requests, for clients that cannot stream a response.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::process::{Command, Stdio};

use rustix::process::Signal;
use serde_json::{Value, json};

use crate::agent::Agent;
use crate::cli_support::{Cell, Process, Said, wait_until};
use crate::nodes::Nodes;
use crate::operations::revocation::revoke;

/// Sends a request, and returns the status and the JSON body of the response.
pub(crate) fn ask(agent: &Agent, method: &str, path: &str, body: &str) -> (u16, Value) {
    let mut stream = TcpStream::connect(&agent.address).expect("it listens");
    let length = body.len();
    write!(
        stream,
        "{method} {path} HTTP/1.1\r\nhost: x\r\ncontent-length: {length}\r\n\r\n{body}"
    )
    .expect("it reads");
    let mut answer = String::new();
    stream.read_to_string(&mut answer).expect("it ends");
    let (head, body) = answer.split_once("\r\n\r\n").expect("a head");
    assert!(
        head.contains(&format!("content-length: {}", body.len())),
        "{head}"
    );
    let status = head
        .split(' ')
        .nth(1)
        .and_then(|status| status.parse().ok());
    (
        status.expect("a status"),
        serde_json::from_str(body).expect("JSON"),
    )
}

/// Takes a lock for the time `hold`. Returns the response and the lock's path.
pub(crate) fn keep(agent: &Agent, lock: &str, hold: &str) -> (Value, String) {
    let wanted = json!({ "lock": lock, "hold": hold }).to_string();
    let (status, granted) = ask(agent, "POST", "/locks", &wanted);
    assert_eq!((status, &granted["held"]), (200, &json!(true)), "{granted}");
    let path = granted["path"].as_str().expect("a path").to_owned();
    (granted, path)
}

pub(crate) fn is_free(cell: &Cell, lock: &str) -> bool {
    cell.run(&["lock", lock, "--try", "--", "true"]).code == 0
}

#[test]
fn kept_lock_is_renewed_and_released_by_its_path() {
    let cell = Cell::start();
    let agent = Agent::start(&cell, &["--label", "host=a"]);
    let (granted, path) = keep(&agent, "a", "1m");
    let left = granted["left_ms"].as_u64().expect("a number");
    assert!((50_000..=60_000).contains(&left), "{granted}");
    assert!(
        granted["ticket"]
            .as_str()
            .is_some_and(|ticket| ticket.starts_with("lk1."))
    );
    assert!(!is_free(&cell, "a"));
    let (status, renewed) = ask(&agent, "POST", &path, "{}");
    assert_eq!(status, 200);
    assert!(renewed["until_boot_ms"].as_u64() > granted["until_boot_ms"].as_u64());
    assert_eq!(
        ask(&agent, "DELETE", &path, ""),
        (200, json!({ "held": false }))
    );
    assert!(is_free(&cell, "a"));
    for method in ["POST", "DELETE"] {
        let (status, gone) = ask(&agent, method, &path, "");
        assert_eq!(status, 404);
        assert!(
            gone["error"]
                .as_str()
                .is_some_and(|error| error.contains("time was over"))
        );
    }
    assert_eq!(ask(&agent, "GET", &path, "").0, 405);
}

#[test]
fn unrenewed_lock_moves_on_only_after_its_hold() {
    let cell = Cell::start();
    let agent = Agent::start(&cell, &[]);
    let (granted, path) = keep(&agent, "a", "4s");
    assert_eq!(cell.run(&["lock", "a", "--", "true"]).code, 0);
    let until = granted["until_boot_ms"].as_u64().expect("a number");
    assert!(lockd_client::now().as_micros() / 1000 >= until);
    assert_eq!(ask(&agent, "POST", &path, "").0, 404);
}

#[test]
fn kept_lock_outlives_the_agent() {
    let cell = Cell::start();
    for signal in [Signal::TERM, Signal::KILL] {
        let lock = format!("{signal:?}");
        let agent = Agent::start(&cell, &["--ttl", "1s"]);
        keep(&agent, &lock, "1h");
        agent.process.signal(signal);
        agent.process.wait();
        // The stopped agent's own session is closed or expires meanwhile, but the lock that it kept
        // for a client stays held.
        let (_held, _) = Agent::start(&cell, &[]).hold(&json!({ "lock": "other" }));
        assert!(!is_free(&cell, &lock));
    }
}

#[test]
fn renewal_reports_a_break_before_the_lock_moves() {
    let cell = Cell::start();
    let agent = Agent::start(&cell, &[]);
    let (_, path) = keep(&agent, "a", "1h");
    assert_eq!(
        cell.operate(&["break", "a", "--reason", "maintenance"])
            .code,
        0
    );
    // `lockd break` returns without waiting for the holder to be notified.
    wait_until("the agent has heard of the break", || {
        ask(&agent, "POST", &path, "").0 != 200
    });
    let (status, lost) = ask(&agent, "POST", &path, "");
    assert_eq!(status, 410, "{lost}");
    assert!(
        lost["error"]
            .as_str()
            .is_some_and(|error| error.contains("maintenance"))
    );
    assert!(!is_free(&cell, "a"));
    assert_eq!(ask(&agent, "DELETE", &path, "").0, 200);
    assert!(is_free(&cell, "a"));
}

#[test]
fn loss_is_logged_and_reported_until_its_key_is_reused() {
    let cell = Cell::start();
    let mut agent = Agent::start(&cell, &[]);
    let (path, run) = ("/terraform/prod", run_of_terraform("a"));
    assert_eq!(ask(&agent, "LOCK", path, &run).0, 200);
    let broken = cell.operate(&["break", "terraform/prod", "--reason", "maintenance"]);
    assert_eq!(broken.code, 0, "{}", broken.err);
    let mut log = std::iter::repeat_with(|| agent.process.error_line());
    let line = log.find(|line| line.contains("(with `hold`) was lost"));
    assert!(line.is_some_and(|line| line.contains("maintenance")));

    let error_after_unlock = || {
        assert_ne!(ask(&agent, "UNLOCK", path, &run).0, 404);
        let (status, gone) = ask(&agent, "UNLOCK", path, &run);
        assert_eq!(status, 404, "{gone}");
        gone["error"].to_string()
    };
    let error = error_after_unlock();
    assert!(error.contains("maintenance"), "{error}");
    wait_until("the run has the lock again", || {
        ask(&agent, "LOCK", path, &run).0 == 200
    });
    let error = error_after_unlock();
    assert!(error.contains("it was released"), "{error}");
}

#[test]
fn renewal_reports_a_revocation_after_the_hold_time() {
    // A stall can end the hold time before the node refuses the agent. Such a round proves nothing,
    // so it is repeated with a longer hold time.
    let mut errors = Vec::new();
    for hold in ["4s", "12s", "36s"] {
        let nodes = Nodes::started_with(1);
        let agent = Agent::start_as(&nodes.layout.clients[0], &[]);
        let wanted = json!({ "lock": "a", "hold": hold }).to_string();
        let (_, mut answer) = ask(&agent, "POST", "/locks", &wanted);
        if let Some(path) = answer["path"].as_str().map(str::to_owned) {
            revoke(&nodes, &["client"]);
            wait_until("the lock is no longer kept", || {
                let status;
                (status, answer) = ask(&agent, "POST", &path, "");
                status == 404
            });
        }
        let error = answer["error"].to_string();
        if error.contains("a is lost") && error.contains("has been revoked") {
            return;
        }
        errors.push(error);
    }
    panic!("no error names the revocation: {errors:?}");
}

const PYTHON: &str = r#"
import json, sys, urllib.request
def ask(method, path, body=None):
    body = json.dumps(body).encode() if body else None
    request = urllib.request.Request(sys.argv[1] + path, body, method=method)
    return json.loads(urllib.request.urlopen(request, timeout=20).read())
held = ask("POST", "/locks", {"lock": "a", "hold": "30s"})
renewed = ask("POST", held["path"])
print(json.dumps([held, renewed, ask("DELETE", held["path"])]))
"#;

const NODE: &str = r#"
const ask = async (method, path, body) =>
  (await fetch(process.argv[1] + path, { method, body: body && JSON.stringify(body) })).json();
const held = await ask("POST", "/locks", { lock: "a", hold: "30s" });
const renewed = await ask("POST", held.path);
console.log(JSON.stringify([held, renewed, await ask("DELETE", held.path)]));
"#;

const CURL: &str = r#"
held=$(curl -sf -d '{"lock": "a", "hold": "30s"}' "$1/locks")
path=$(echo "$held" | grep -o '/locks/[0-9a-f]*')
echo "[$held, $(curl -sf -X POST "$1$path"), $(curl -sf -X DELETE "$1$path")]"
"#;

#[test]
fn kept_locks_work_from_python_node_and_curl() {
    let cell = Cell::start();
    let agent = Agent::start(&cell, &[]);
    let url = format!("http://{}", agent.address);
    let clients = [
        ("python3", vec!["python3", "-c", PYTHON, &url]),
        (
            "node",
            vec!["node", "--input-type=module", "-e", NODE, &url],
        ),
        ("curl", vec!["sh", "-c", CURL, "sh", &url]),
    ];
    let mut tried = 0;
    for (program, line) in clients {
        let there = Command::new(program).arg("--version").output().is_ok();
        if !there {
            eprintln!("{program} is not on this machine");
            continue;
        }
        let mut client = Command::new(line[0]);
        client.args(&line[1..]).stdin(Stdio::null());
        let said = Said::of(Process::start(client).wait());
        let answers: Value = serde_json::from_str(&said.out).expect(&said.err);
        for (answer, held) in [(0, true), (1, true), (2, false)] {
            assert_eq!(answers[answer]["held"], held, "{program}: {answers}");
        }
        assert!(is_free(&cell, "a"), "{program}");
        tried += 1;
    }
    assert_ne!(tried, 0, "one of Python, Node and curl has to be there");
}

/// Returns the lock info that Terraform 1.11 sends with `LOCK` and `UNLOCK`.
pub(crate) fn run_of_terraform(id: &str) -> String {
    let run = json!({
        "ID": id,
        "Operation": "OperationTypeApply",
        "Info": "",
        "Who": "anna@build-7",
        "Version": "1.11.4",
        "Created": "2026-12-01T09:30:00.123456789Z",
        "Path": "",
    });
    run.to_string()
}

#[test]
fn terraform_locks_its_state_and_names_the_run_that_has_it() {
    let cell = Cell::start();
    let agent = Agent::start(&cell, &[]);
    let path = "/terraform/prod";
    let [first, second] = ["0a3c-1", "0a3c-2"].map(run_of_terraform);
    assert_eq!(ask(&agent, "LOCK", path, &first).0, 200);
    // Terraform repeats a `LOCK` request if the response was lost, so the repeat must succeed too.
    assert_eq!(ask(&agent, "LOCK", path, &first).0, 200);
    assert!(!is_free(&cell, "terraform/prod"));
    let (status, holder) = ask(&agent, "LOCK", path, &second);
    assert_eq!((status, holder.to_string()), (423, sorted(&first)));
    // A second agent of the same cell reports the same lock holder.
    let (status, holder) = ask(&Agent::start(&cell, &[]), "LOCK", path, &second);
    assert_eq!((status, holder.to_string()), (423, sorted(&first)));
    assert_eq!(ask(&agent, "UNLOCK", path, &second).0, 404);
    assert_eq!(ask(&agent, "UNLOCK", path, &first).0, 200);
    assert!(is_free(&cell, "terraform/prod"));
}

/// Normalises JSON to the key order in which the agent writes it.
fn sorted(json: &str) -> String {
    let object: Value = serde_json::from_str(json).expect("JSON");
    object.to_string()
}

#[test]
fn terraform_unlocks_by_force_without_naming_a_run() {
    let cell = Cell::start();
    let agent = Agent::start(&cell, &[]);
    let path = "/terraform/prod";
    assert_eq!(ask(&agent, "LOCK", path, &run_of_terraform("a")).0, 200);
    let below = "/terraform/prod/eu";
    assert_eq!(ask(&agent, "LOCK", below, &run_of_terraform("a")).0, 200);
    assert_eq!(ask(&agent, "UNLOCK", "/terraform/test", "").0, 404);
    assert_eq!(ask(&agent, "UNLOCK", path, "").0, 200);
    let (status, refused) = ask(&agent, "UNLOCK", path, "");
    assert_eq!(status, 404);
    assert!(refused.to_string().contains("lockd break"), "{refused}");
    assert!(!is_free(&cell, "terraform/prod/eu"));
    // The refusal of a `LOCK` request also names a holder that is not Terraform.
    let (_held, _) = agent.hold(&json!({ "lock": "terraform/prod" }));
    let (status, holder) = ask(&agent, "LOCK", path, &run_of_terraform("b"));
    assert_eq!(status, 423);
    assert!(
        holder["ID"]
            .as_str()
            .is_some_and(|id| id.starts_with("token "))
    );
    let (status, refused) = ask(&agent, "LOCK", path, "{}");
    assert_eq!(status, 400);
    assert!(refused.to_string().contains("`ID`"), "{refused}");
}
