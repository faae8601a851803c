//! Metrics, health checks and logs of nodes and agents.

mod cron;
mod files;
mod jobs;
pub(crate) mod quotas;
mod traces;

use std::collections::BTreeSet;
use std::fs;
use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use serde_json::{Value, json};

use crate::agent::Agent;
use crate::cli_support::{Cell, lockd, wait_until, with_config};
use crate::nodes::Nodes;

const DOCUMENTATION: &str = include_str!("../../../docs/reference/metrics.md");

/// Returns the documented metrics whose names begin with `prefix`. Each table omits the common
/// prefix, which the text before it gives.
fn documented(prefix: &str) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    let mut beginning = "";
    for line in DOCUMENTATION.lines() {
        if let Some((_, rest)) = line.split_once("All names begin with `") {
            beginning = rest.split('`').next().unwrap_or_default();
        } else if line.starts_with('#') {
            beginning = "";
        } else if line.starts_with("| `") && beginning.starts_with(prefix) {
            let cell = line.split('|').nth(1).unwrap_or_default();
            let ours = cell.split('`').skip(1).step_by(2);
            names.extend(ours.map(|name| format!("{beginning}{name}")));
        }
    }
    names
}

/// Returns the metric names on a metrics page.
fn printed(metrics: &str) -> BTreeSet<String> {
    let types = metrics
        .lines()
        .filter_map(|line| line.strip_prefix("# TYPE "));
    let names = types.filter_map(|line| line.split(' ').next());
    names.map(str::to_owned).collect()
}

/// Returns the value of the metric `name` whose labels contain `labels`.
pub(crate) fn value(metrics: &str, name: &str, labels: &str) -> f64 {
    let mut lines = metrics.lines();
    let line = lines.find(|line| {
        let rest = line.strip_prefix(name);
        rest.is_some_and(|rest| rest.starts_with(['{', ' '])) && line.contains(labels)
    });
    let line = line.unwrap_or_else(|| panic!("no {name} with {labels} in\n{metrics}"));
    let value = line.rsplit(' ').next().expect("a value");
    value.parse().expect("a number")
}

fn connect(socket: &Path) -> UnixStream {
    UnixStream::connect(socket).expect("it listens")
}

/// Sends a GET request, and returns the status and the body of the response.
pub(crate) fn get(socket: &Path, path: &str) -> (u16, String) {
    let mut stream = connect(socket);
    write!(stream, "GET {path} HTTP/1.1\r\nhost: x\r\n\r\n").expect("it reads");
    let mut answer = String::new();
    stream.read_to_string(&mut answer).expect("text");
    let (head, text) = answer.split_once("\r\n\r\n").expect("a whole answer");
    let status = head.split(' ').nth(1).expect("a status");
    (status.parse().expect("a number"), text.to_owned())
}

/// Starts a cell of three nodes, with these extra lines in the configuration of each.
fn nodes_with(lines: &str) -> Nodes {
    nodes_with_each(|_| lines.to_owned())
}

/// Starts a cell of three, with the given extra configuration lines for each node.
fn nodes_with_each(lines: impl Fn(u64) -> String) -> Nodes {
    let mut nodes = Nodes::new();
    for node in 1..=3 {
        let path = nodes.home(node).join("node.toml");
        let text = fs::read_to_string(&path).expect("a configuration");
        fs::write(&path, format!("{}\n{text}", lines(node))).expect("written");
        nodes.start(node);
    }
    (1..=3).for_each(|node| nodes.wait_for_first_start(node));
    nodes.wait_for_leader();
    nodes
}

#[test]
fn node_metrics_match_the_docs_and_the_activity() {
    let nodes = nodes_with("metrics = \"unix:metrics\"");
    let metrics = |node: u64| get(&nodes.home(node).join("metrics"), "/metrics").1;
    nodes.succeed(&["lock", "orders/42", "--", "true"]);
    let leader = nodes.leader();
    let of_leader = metrics(leader);
    assert_eq!(printed(&of_leader), documented("lockd_node_"));

    let own = |name: &str, labels: &str| value(&of_leader, &format!("lockd_node_{name}"), labels);
    assert_eq!(own("leading", &format!("node=\"{leader}\"")), 1.0);
    assert!(own("grants_total", &nodes.layout.cell.to_string()) >= 1.0);
    assert!(own("log_write_seconds_count", "") >= 1.0);
    assert_eq!(
        own("decided_entries_total", ""),
        own("applied_entries_total", "")
    );
    let now = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .expect("after 1970");
    let ends = own(
        "certificate_expiry_timestamp_seconds",
        "certificate=\"node\"",
    );
    assert!(ends > now.as_secs_f64());

    let follower = leader % 3 + 1;
    let lag = own("peer_lag_entries", &format!("peer=\"{follower}\""));
    assert!(lag <= own("log_entries", ""));
    let mut of_follower = String::new();
    wait_until("the follower knows a leader", || {
        of_follower = metrics(follower);
        value(&of_follower, "lockd_node_leader", "") > 0.0
    });
    let others = |name: &str| value(&of_follower, &format!("lockd_node_{name}"), "");
    assert_eq!((others("leading"), others("leader")), (0.0, leader as f64));
    assert_eq!(others("grants_total"), 0.0);
}

#[test]
fn a_node_without_a_majority_is_healthy_and_not_ready() {
    let mut nodes = nodes_with("metrics = \"unix:metrics\"");
    let socket = nodes.home(1).join("metrics");
    wait_until("the node is ready", || get(&socket, "/readyz").0 == 200);
    nodes.kill(2);
    nodes.kill(3);
    wait_until("the node knows no leader", || {
        get(&socket, "/readyz").0 == 503
    });
    let (_, why) = get(&socket, "/readyz");
    assert!(why.contains("leader: none is known"), "{why}");
    assert_eq!(get(&socket, "/healthz"), (200, "ok\n".to_owned()));
    let why = "node 2 does not answer; node 3 does not answer; too few nodes answer";
    wait_until("the node warns", || nodes.log(1).contains(why));
    let said = nodes.operate(&["status"]);
    assert!(said.err.contains(why), "{}", said.err);
}

#[test]
fn bad_monitoring_clients_do_not_disturb_a_node() {
    let nodes = nodes_with("metrics = \"unix:metrics\"");
    let socket = nodes.home(nodes.leader()).join("metrics");
    let nonsense: [&[u8]; 4] = [
        b"",
        b"GET /metrics HTTP/1.1\r\n",
        b"GET /metrics HTTP/1.1\r\nhost: x\r\n\r\n",
        &[0xff; 50_000],
    ];
    let streams: Vec<UnixStream> = (0..200)
        .map(|n| {
            let mut stream = connect(&socket);
            stream.set_nonblocking(true).expect("a socket");
            // Ignore a partial or failed write: the bytes are only garbage for the monitoring
            // endpoint.
            let _ = stream.write(nonsense[n % nonsense.len()]);
            stream
        })
        .collect();
    nodes.succeed(&["lock", "a", "--", "true"]);
    drop(streams);
    wait_until("others are served again", || {
        get(&socket, "/healthz") == (200, "ok\n".to_owned())
    });
}

#[test]
fn json_log_has_one_object_per_line() {
    let nodes = nodes_with("log_format = \"json\"");
    let log = nodes.log(1);
    let lines: Vec<Value> = log
        .lines()
        .map(|line| serde_json::from_str(line).unwrap_or_else(|error| panic!("{error}: {line}")))
        .collect();
    let listening = lines.iter().find(|line| line["message"] == "listening");
    let listening = listening.unwrap_or_else(|| panic!("{log}"));
    assert_eq!(
        (&listening["level"], &listening["node"]),
        (&json!("INFO"), &json!(1))
    );
    assert!(listening["timestamp"].is_string());
}

#[test]
fn operator_requests_are_audited_with_the_identity() {
    let nodes = nodes_with("log_format = \"json\"");
    let address = nodes.members()[0]["address"].clone();
    let address = address
        .as_str()
        .expect("an address")
        .replace("127.0.0.1", "localhost");
    nodes.operate(&["break", "orders/42", "--now", "--reason", "it hangs"]);
    let by_a_client = ["break", "orders/43", "--reason", "I want it"];
    let by_a_client = with_config(&nodes.layout.clients[0], &by_a_client).output();
    assert!(!by_a_client.expect("it starts").status.success());
    nodes.operate(&["member", "move", "1", "--address", &address]);
    let logs: String = (1..=3).map(|node| nodes.log(node)).collect();
    let lines = logs
        .lines()
        .map(|line| serde_json::from_str::<Value>(line).expect(line));
    let audited: Vec<Value> = lines
        .filter(|line| line["target"] == "lockd::audit")
        .collect();
    for (wanted, identity) in [
        ("break \"orders/42\" at once: it hangs", "operator:operator"),
        ("refused: a client asks to break \"orders/43\"", "client"),
        (&format!("move node 1 to {address}"), "operator:operator"),
    ] {
        let line = audited.iter().find(|line| {
            let message = line["message"].as_str();
            message.is_some_and(|message| message.contains(wanted))
        });
        let line = line.unwrap_or_else(|| panic!("{wanted:?} is not in {audited:?}"));
        assert!(
            line["identity"] == identity && line["address"].is_string(),
            "{line}"
        );
    }
}

#[test]
fn key_commands_are_audited_in_the_cell_directory() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = |name: &str| dir.path().join(name).display().to_string();
    let (cell, backup, node) = (path("cell"), path("backup"), path("cell/node-1/node.toml"));
    let commands: [&[&str]; 6] = [
        &["init", &cell],
        &["client", "add", &cell, "alice", "--operator"],
        &["client", "revoke", &cell, "alice"],
        &["cert", "renew", &cell],
        &["key", "rotate", &cell],
        &[
            "backup", "--config", &node, "--to", &backup, "--cell", &cell,
        ],
    ];
    for command in commands {
        let said = lockd(command).env("SUDO_USER", "ops").output();
        assert!(said.expect("it starts").status.success(), "{command:?}");
    }
    let noted = fs::read_to_string(path("cell/audit.log")).expect("an audit trail");
    assert_eq!(noted.lines().count(), commands.len(), "{noted}");
    for (line, command) in noted.lines().zip(commands) {
        let line: Value = serde_json::from_str(line).expect(line);
        assert_eq!(
            (&line["command"], &line["user"]),
            (&json!(command), &json!("ops"))
        );
    }
}

#[test]
fn agent_metrics_match_the_docs_and_the_activity() {
    let cell = Cell::start();
    let dir = tempfile::tempdir().expect("a directory");
    let socket = dir.path().join("metrics");
    let agent = Agent::start(&cell, &["--metrics", &format!("unix:{}", socket.display())]);
    let metrics = || get(&socket, "/metrics").1;
    let own = |name: &str, labels: &str| value(&metrics(), &format!("lockd_agent_{name}"), labels);

    let (held, _) = agent.hold(&json!({ "lock": "a" }));
    assert_eq!(own("holds", ""), 1.0);
    assert_eq!(own("acquire_seconds_count", ""), 1.0);
    let refused = agent.refusal(&json!({ "lock": "a", "wait": "0s" }));
    assert_eq!(refused.0, 409);
    assert_eq!(own("refusals_total", "status=\"409\""), 1.0);
    assert_eq!(printed(&metrics()), documented("lockd_agent_"));
    drop(held);
    wait_until("nothing is held any more", || own("holds", "") == 0.0);

    wait_until("the agent is ready", || get(&socket, "/readyz").0 == 200);
    assert_eq!(own("cell_up", ""), 1.0);
}

#[test]
fn restricted_agent_is_ready_while_cell_can_commit() {
    let mut nodes = Nodes::started();
    let root = nodes.root();
    let add = ["client", "add", root.to_str().expect("text"), "reports"];
    let added = lockd(&[&add[..], &["--read", "reports/%"]].concat()).output();
    assert!(added.expect("it starts").status.success());
    let socket = root.join("metrics");
    let flags = ["--metrics", &format!("unix:{}", socket.display())];
    let _agent = Agent::start_as(&root.join("reports/client.toml"), &flags);
    wait_until("the agent is ready", || get(&socket, "/readyz").0 == 200);
    nodes.kill(2);
    nodes.kill(3);
    wait_until("the agent is not ready", || {
        get(&socket, "/readyz").0 == 503
    });
}
