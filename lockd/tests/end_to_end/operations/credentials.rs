//! Tests of a running cell's credentials after its directories were moved to their machines: the
//! register of issued certificates, revocation by name, reloading, and their display in `status`.

use std::fs;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use rustix::process::Signal;
use serde_json::Value;

use crate::cli_support::{Process, Said, lockd, wait_until, with_config};
use crate::nodes::Nodes;

/// The exit code of `lockd` when the cell refuses the client.
const REFUSED: i32 = 123;

/// Runs a command such as `client add`, with the cell's directory as its first argument.
fn manage(nodes: &Nodes, words: &[&str]) -> Said {
    let mut command = lockd(&words[..2]);
    command.arg(nodes.root()).args(&words[2..]);
    Said::of(Process::start(command).wait())
}

fn succeed(nodes: &Nodes, words: &[&str]) -> String {
    let said = manage(nodes, words);
    assert_eq!(said.code, 0, "{words:?}: {}", said.err);
    said.out
}

/// Moves a subdirectory out of the cell's directory, and returns its new path.
fn move_away(nodes: &Nodes, name: &str, machine: &str) -> PathBuf {
    let place = nodes.dir.path().join(machine);
    fs::rename(nodes.root().join(name), &place).unwrap();
    place
}

fn take_lock(home: &Path) -> Said {
    let command = with_config(&home.join("client.toml"), &["lock", "a", "--", "true"]);
    Said::of(Process::start(command).wait())
}

fn wait_until_revoked(home: &Path) {
    wait_until("the client is told that it is revoked", || {
        let said = take_lock(home);
        said.code == REFUSED && said.err.to_lowercase().contains("revoked")
    });
}

fn status(nodes: &Nodes) -> Vec<Value> {
    serde_json::from_str(&nodes.operate(&["status", "--json"]).out).unwrap()
}

#[test]
fn moved_certificates_are_revoked_without_a_signal() {
    let nodes = Nodes::started_with(1);
    let machines = ["laptop", "desktop"].map(|machine| {
        succeed(&nodes, &["client", "add", "alice", "--operator"]);
        move_away(&nodes, "alice", machine)
    });
    assert_eq!(take_lock(&machines[0]).code, 0);
    let said = succeed(&nodes, &["client", "revoke", "alice"]);
    assert!(said.contains("(2 known)"), "{said}");
    machines.iter().for_each(|home| wait_until_revoked(home));

    succeed(&nodes, &["client", "add", "alice"]);
    assert_eq!(take_lock(&nodes.root().join("alice")).code, 0);
    let listing = succeed(&nodes, &["client", "ls", "--json"]);
    let listing: Vec<Value> = serde_json::from_str(&listing).unwrap();
    let of_alice = listing.iter().filter(|entry| entry["name"] == "alice");
    let states: Vec<&Value> = of_alice.map(|entry| &entry["state"]).collect();
    assert_eq!(states, ["revoked", "revoked", "valid"]);
    assert!(succeed(&nodes, &["client", "ls"]).contains("node-1"));
}

#[test]
fn a_name_from_before_the_register_is_revoked() {
    let nodes = Nodes::started_with(1);
    let laptop = move_away(&nodes, "gateway", "laptop");
    for file in ["issued.toml", "client-template.toml"] {
        fs::remove_file(nodes.root().join(file)).unwrap();
    }
    let said = succeed(&nodes, &["client", "revoke", "gateway"]);
    assert!(said.contains("no certificate is known"), "{said}");
    wait_until_revoked(&laptop);
    let old = laptop.join("cert.pem");
    let renewed = manage(&nodes, &["cert", "renew", old.to_str().unwrap()]);
    assert!(renewed.one_line(2).contains("has been revoked"));

    // A revoked client's name can be issued again, and renewing the new certificate does not make
    // it revoked.
    succeed(&nodes, &["client", "add", "gateway"]);
    succeed(&nodes, &["cert", "renew"]);
    assert_eq!(take_lock(&nodes.root().join("gateway")).code, 0);
    assert_eq!(take_lock(&laptop).code, REFUSED);
}

#[test]
fn commands_work_after_all_directories_have_moved() {
    let mut nodes = Nodes::new();
    for name in ["client", "gateway", "operator"] {
        nodes.layout.operator = move_away(&nodes, name, name).join("client.toml");
    }
    for node in 1..=3 {
        let name = format!("node-{node}");
        let home = move_away(&nodes, &name, &name);
        nodes.start_at(&home, node);
    }
    nodes.wait_for_leader();
    let machine = |node: u64| nodes.dir.path().join(format!("node-{node}"));
    let certificate = machine(1).join("cert.pem");
    succeed(&nodes, &["cert", "renew", certificate.to_str().unwrap()]);
    assert!(succeed(&nodes, &["member", "prepare"]).contains("node 4"));
    assert!(succeed(&nodes, &["key", "rotate"]).contains("ticket_keys = ["));
    succeed(&nodes, &["key", "rotate", "--sign"]);
    succeed(&nodes, &["client", "revoke", "gateway"]);
    let distribute = |node| {
        for file in ["ticket.key", "crl.pem"] {
            fs::copy(nodes.root().join(file), machine(node).join(file)).unwrap();
        }
    };

    // Give the new ticket key and revocation list to nodes 1 and 2 only, so that node 3 differs.
    [1, 2].into_iter().for_each(distribute);
    wait_until("status names the node that differs", || {
        let text = nodes.operate(&["status"]).out;
        let warns = |what| {
            let mut lines = text.lines();
            lines.any(|line| line.contains(what) && line.contains("node 1, node 2: "))
        };
        warns("different ticket keys") && warns("different revocation lists")
    });
    let refused = manage(&nodes, &["key", "rotate", "--finish"]);
    let line = refused.one_line(2);
    assert!(
        line.contains("node 3 signs with the old key: put"),
        "{line}"
    );

    distribute(3);
    let home = machine(3);
    nodes.kill(3);
    let refused = manage(&nodes, &["key", "rotate", "--finish"]);
    let line = refused.one_line(2);
    assert!(line.contains("check that it runs"), "{line}");
    assert!(!line.contains("ticket.key"), "{line}");
    nodes.start_at(&home, 3);
    wait_until("the nodes agree", || {
        let agrees = |node: &Value| node["revoked"] == 1 && node["warnings"][0].is_null();
        status(&nodes).iter().all(agrees)
    });
    let finished = succeed(&nodes, &["key", "rotate", "--finish"]);
    let key = status(&nodes)[0]["ticket_key"].to_string();
    assert!(finished.contains(&format!("[{key}]")), "{finished}");
    succeed(&nodes, &["client", "add", "payments"]);
    let payments = nodes.root().join("payments");
    assert!(
        fs::read_to_string(payments.join("client.toml"))
            .unwrap()
            .contains(&key)
    );
    assert_eq!(take_lock(&payments).code, 0);
}

#[test]
fn an_exported_identity_is_enough_to_take_a_lock() {
    let nodes = Nodes::started_with(1);
    let identity = succeed(&nodes, &["client", "export", "client"]);
    let laptop = move_away(&nodes, "client", "laptop");
    let of_moved = with_config(&laptop.join("client.toml"), &["client", "export"]);
    assert_eq!(Said::of(Process::start(of_moved).wait()).out, identity);
    assert_eq!(identity.lines().count(), 1);
    fs::remove_dir_all(laptop).unwrap();
    let mut command = lockd(&["lock", "a", "--", "printenv", "LOCKD_TOKEN"]);
    command.env("LOCKD_IDENTITY", identity.trim());
    let said = Said::of(Process::start(command).wait());
    assert_eq!((said.code, said.out.trim()), (0, "1"), "{}", said.err);
}

#[test]
fn status_lists_a_node_once_under_another_address() {
    let nodes = Nodes::started_with(1);
    let text = fs::read_to_string(&nodes.layout.operator).unwrap();
    fs::write(
        &nodes.layout.operator,
        text.replace("127.0.0.1:", "localhost:"),
    )
    .unwrap();
    let listed = status(&nodes);
    assert_eq!(listed.len(), 1, "{listed:?}");
    assert_eq!(listed[0]["role"], "leader");
}

#[test]
fn a_hangup_at_a_terminal_does_not_end_a_node() {
    let nodes = Nodes::new();
    let terminal = fs::File::options().read(true).write(true).open("/dev/ptmx");
    let mut command = lockd(&["serve", "--config"]);
    command.arg(&nodes.layout.nodes[0]).env("RUST_LOG", "info");
    command.stdin(Stdio::from(terminal.unwrap()));
    let mut node = Process::start(command);
    while !node.error_line().contains("listening") {}
    node.signal(Signal::HUP);
    while !node.error_line().contains("read the certificates again") {}
    node.signal(Signal::TERM);
    assert!(node.wait().status.success());
}

#[test]
fn nodes_and_agents_tell_systemd_that_they_are_ready() {
    let mut nodes = Nodes::made_with(&lockd::init::InitOptions {
        addresses: vec![lockd::init::any_port()],
        ..Default::default()
    });
    let path = nodes.dir.path().join("notify");
    let socket = UnixDatagram::bind(&path).unwrap();
    socket
        .set_read_timeout(Some(Duration::from_secs(60)))
        .unwrap();
    let expect_ready = || {
        let mut message = [0; 64];
        let length = socket.recv(&mut message).unwrap();
        assert_eq!(&message[..length], b"READY=1");
    };
    nodes.start_with(1, &[("NOTIFY_SOCKET", path.display().to_string())]);
    expect_ready();
    let mut agent = with_config(
        &nodes.layout.clients[0],
        &["agent", "--listen", "127.0.0.1:0"],
    );
    agent.env("NOTIFY_SOCKET", &path);
    let _agent = Process::start(agent);
    expect_ready();
}

/// Returns the whole answer to an HTTP request.
fn http(address: &str, request: &str, body: &str) -> String {
    use std::io::Write as _;
    let mut stream = std::net::TcpStream::connect(address).unwrap();
    let length = body.len();
    let head = format!("host: localhost\r\nconnection: close\r\ncontent-length: {length}");
    write!(stream, "{request} HTTP/1.1\r\n{head}\r\n\r\n{body}").unwrap();
    std::io::read_to_string(stream).unwrap()
}

#[test]
fn an_agent_reports_its_expiry_and_its_revocation() {
    let nodes = Nodes::started_with(1);
    let anywhere = "127.0.0.1:0";
    let words = ["agent", "--listen", anywhere, "--metrics", anywhere];
    let mut agent = Process::start(with_config(&nodes.layout.clients[0], &words));
    let address = agent.line().replace("listening on ", "");
    let metrics = loop {
        if let Some((_, address)) = agent.error_line().split_once("/metrics address=") {
            break address.to_owned();
        }
    };
    let expiry = || -> u64 {
        let page = http(&metrics, "GET /metrics", "");
        let name = "lockd_agent_certificate_expiry_timestamp_seconds{certificate=\"client\"} ";
        let value = page.lines().find_map(|line| line.strip_prefix(name));
        value.expect(&page).parse().unwrap()
    };
    let before = expiry();
    succeed(&nodes, &["cert", "renew", "--valid-for", "20days 12h"]);
    while !agent
        .error_line()
        .contains("certificate expires in 20 days")
    {}
    assert!(expiry() < before);

    succeed(&nodes, &["client", "revoke", "client"]);
    wait_until_revoked(&nodes.root().join("client"));
    let answer = http(&address, "POST /locks", r#"{"lock": "a", "wait": "0s"}"#);
    assert!(answer.contains("revoked"), "{answer}");
    assert!(answer.starts_with("HTTP/1.1 403"), "{answer}");
    wait_until("the readiness page has the reason", || {
        http(&metrics, "GET /readyz", "").contains("revoked")
    });
}

#[test]
fn a_break_by_token_spares_a_later_holder() {
    let nodes = Nodes::started_with(1);
    let hold = || {
        let words = [
            "lock",
            "a",
            "--",
            "sh",
            "-c",
            "echo $LOCKD_TOKEN; exec sleep 600",
        ];
        let mut holder = Process::start(with_config(&nodes.layout.clients[0], &words));
        (holder.line(), holder)
    };
    let break_token = |token| nodes.operate(&["break", "a", "--reason", "x", "--token", token]);
    let (first, holder) = hold();
    assert_eq!(break_token(&first).code, 0);
    assert_eq!(holder.wait().status.code(), Some(121));
    let (second, _holder) = hold();
    assert!(
        break_token(&first)
            .one_line(124)
            .contains("nothing was broken")
    );
    let who: Value = serde_json::from_str(&nodes.succeed(&["who", "a", "--json"]).out).unwrap();
    assert_eq!(who["holders"][0]["token"], second);
    assert_eq!(who["holders"][0]["breaking"], Value::Null);
}

#[test]
fn revoking_a_member_warns_or_refuses_to_break_the_quorum() {
    let nodes = Nodes::started();
    let warned = manage(&nodes, &["client", "revoke", "node-3"]);
    assert!(warned.one_line(0).contains("node 3 is a member"));
    let list = || fs::read(nodes.root().join("crl.pem")).unwrap();
    let before = list();
    let refused = manage(&nodes, &["client", "revoke", "node-2"]);
    assert!(refused.one_line(2).contains("no quorum without it"));
    assert_eq!(list(), before);
    succeed(&nodes, &["client", "revoke", "node-2", "--force"]);
    assert_ne!(list(), before);
}

#[test]
fn commands_that_reach_no_node_name_the_file_with_the_addresses() {
    let nodes = Nodes::of(1);
    move_away(&nodes, "operator", "laptop");
    let file = "cell/client-template.toml";
    let prepared = manage(&nodes, &["member", "prepare"]);
    assert!(prepared.one_line(122).contains(file), "{}", prepared.err);
    assert!(succeed(&nodes, &["key", "rotate", "--finish"]).contains(&format!("{file} is up")));
    let revoked = manage(&nodes, &["client", "revoke", "node-1"]);
    assert!(revoked.one_line(0).contains(file), "{}", revoked.err);
}
