//! Certificates that expire or are renewed while the cell serves, with real processes.

use std::fs;
use std::time::{Duration, SystemTime};

use lockd::renewal::renew;
use lockd_client::Client;
use rustix::process::{Signal, kill_process};
use serde_json::Value;

use crate::cli_support::{
    Cell, Process, Said, lockd, once_reachable, pid, wait_until, with_config,
};
use crate::nodes::{Load, Nodes};

fn cert_renew(nodes: &Nodes, more: &[&str]) -> Said {
    let root = nodes.root();
    let all = [&["cert", "renew", root.to_str().expect("text")], more].concat();
    Said::of(Process::start(lockd(&all)).wait())
}

fn hang_up(nodes: &Nodes, node: u64) {
    let before = nodes.log(node).len();
    kill_process(pid(nodes.pid(node)), Signal::HUP).expect("it runs");
    wait_until("it has read its certificate", || {
        let log = nodes.log(node).split_off(before);
        log.contains("read the certificates again")
    });
}

/// Returns the output of `lockd status` with these flags.
fn status(nodes: &Nodes, flags: &[&str]) -> String {
    let said = once_reachable(|| nodes.operate(&[&["status"], flags].concat()));
    assert_eq!(said.code, 0, "{}", said.err);
    said.out
}

/// Returns the warnings of `lockd status` for each node.
fn warnings(nodes: &Nodes) -> Vec<String> {
    let listing: Value = serde_json::from_str(&status(nodes, &["--json"])).expect("JSON");
    let nodes = listing.as_array().expect("nodes").iter();
    nodes.map(|node| node["warnings"].to_string()).collect()
}

#[test]
fn live_renewal_updates_the_expiry_in_status() {
    let nodes = Nodes::started();
    let load = Load::start(&nodes.layout.clients[0]);
    assert_eq!(warnings(&nodes), ["[]"; 3]);
    let renewed = cert_renew(&nodes, &["--valid-for", "20days 12h"]);
    assert_eq!(renewed.code, 0, "{}", renewed.err);
    // Six certificates are renewed: those of three nodes, two clients and the operator.
    assert_eq!(
        renewed.out.matches("renewed:").count(),
        6,
        "{}",
        renewed.out
    );
    (1..=3).for_each(|node| hang_up(&nodes, node));
    for (node, warning) in (1..).zip(warnings(&nodes)) {
        let wanted = format!("the certificate of node {node} expires in 20 days");
        assert!(warning.contains(&wanted), "{warning}");
    }
    let text = status(&nodes, &[]);
    assert!(
        text.contains("the certificate of this client expires"),
        "{text}"
    );

    assert_eq!(cert_renew(&nodes, &[]).code, 0);
    (1..=3).for_each(|node| hang_up(&nodes, node));
    assert_eq!(warnings(&nodes), ["[]"; 3]);
    load.go_on(5);
    load.finish();
}

#[test]
fn expired_node_rejoins_with_a_renewed_certificate() {
    let mut nodes = Nodes::started();
    let follower = nodes.leader() % 3 + 1;
    let own = nodes.home(follower).join("cert.pem");
    let yesterday = SystemTime::now() - Duration::from_secs(24 * 60 * 60);
    let (root, cell) = (nodes.root(), nodes.layout.cell);
    nodes.kill(follower);
    renew(&root, cell, std::slice::from_ref(&own), Some(yesterday)).expect("renewed");
    let before = nodes.log(follower).len();
    nodes.start(follower);
    wait_until("it says whose certificate has expired, and when", || {
        let log = nodes.log(follower).split_off(before);
        log.contains("the node's certificate has expired, on 20") && log.contains("cert.pem")
    });
    let leader = nodes.leader();
    wait_until("the others say so, too", || {
        let log = nodes.log(leader);
        log.contains("the other side's certificate has expired on 20")
    });
    assert_eq!(nodes.has_ended(follower), None);
    assert!(nodes.status(follower).is_none());
    let own = own.to_str().expect("text");
    assert_eq!(cert_renew(&nodes, &[own]).code, 0);
    hang_up(&nodes, follower);
    wait_until("it follows the leader again", || {
        let status = nodes.status(follower);
        status.is_some_and(|status| status.leader.is_some())
    });
}

#[test]
fn renewal_says_when_the_certificates_expire() {
    let nodes = Nodes::new();
    for (flags, end) in [
        (&["--valid-for", "12m"][..], "Z, in 12 minutes\n"),
        (&["--valid-for", "12months"], "Z, in 365 days\n"),
        (&[], "they expire:   never\n"),
    ] {
        let said = cert_renew(&nodes, flags);
        assert!(said.out.contains(end), "{}{}", said.out, said.err);
    }
    for (time, problem) in [("12M", "ambiguous"), ("0s", "expire at once")] {
        let said = cert_renew(&nodes, &["--valid-for", time]);
        assert!(said.one_line(2).contains(problem), "{}", said.err);
    }
}

#[test]
fn certificate_beyond_the_last_date_is_refused() {
    let nodes = Nodes::new();
    let refused = cert_renew(&nodes, &["--valid-for", "9999y"]);
    let line = refused.one_line(2);
    assert!(line.contains("after the year 9999"), "{line}");
    let renewed = cert_renew(&nodes, &["--valid-for", "7900y"]);
    assert_eq!(renewed.code, 0, "{}", renewed.err);
}

#[test]
fn expired_client_certificate_is_reported_at_once() {
    let nodes = Nodes::started();
    let client = &nodes.layout.clients[0];
    let own = client.with_file_name("cert.pem");
    let yesterday = SystemTime::now() - Duration::from_secs(24 * 60 * 60);
    renew(&nodes.root(), nodes.layout.cell, &[own], Some(yesterday)).expect("renewed");
    let said = Said::of(Process::start(with_config(client, &["lock", "a", "--", "true"])).wait());
    let line = said.one_line(123);
    assert!(
        line.contains("certificate has expired") && line.contains("lockd cert renew"),
        "{line}"
    );
    assert!(!line.contains("(UNIX)"), "times are dates: {line}");
}

#[test]
fn client_reconnects_with_its_renewed_certificate() {
    let mut nodes = Nodes::started_with(1);
    let (root, cell) = (nodes.root(), nodes.layout.cell);
    let config = nodes.layout.clients[0].clone();
    let own = [config.with_file_name("cert.pem")];
    let patience = Duration::from_secs(120);
    // On a busy machine the first certificate may expire before the client has connected.
    let connected = [3, 10, 60].into_iter().find_map(|seconds| {
        let expiry = SystemTime::now() + Duration::from_secs(seconds);
        renew(&root, cell, &own, Some(expiry)).expect("renewed");
        let builder = Client::builder().config_file(&config).expect("readable");
        let builder = builder.ttl(patience).connect_timeout(patience);
        let client = builder.request_timeout(patience).connect_blocking().ok()?;
        Some((client, expiry))
    });
    let (client, expiry) = connected.expect("connected");
    let guard = client.lock("a").acquire().expect("free");
    renew(&root, cell, &own, None).expect("renewed");
    wait_until("the first certificate has expired", || {
        SystemTime::now() > expiry + Duration::from_secs(1)
    });
    nodes.kill(1);
    nodes.start(1);
    let _next = client.lock("b").acquire().expect("the client has returned");
    assert_eq!(guard.check(), Ok(()));
}

#[test]
fn agent_keeps_old_certificate_if_reload_fails() {
    let cell = Cell::start();
    let mut agent = Process::start(cell.command(&["agent", "--listen", "127.0.0.1:0"]));
    assert!(agent.line().starts_with("listening"));
    agent.signal(Signal::HUP);
    while !agent.error_line().contains("read the configuration again") {}
    fs::write(cell.config.with_file_name("cert.pem"), "none").expect("writable");
    agent.signal(Signal::HUP);
    while !agent
        .error_line()
        .contains("the configuration stays as it was")
    {}
    agent.signal(Signal::TERM);
    assert!(agent.wait().status.success());
}

#[test]
fn revoked_or_foreign_certificates_are_not_renewed() {
    let (nodes, other) = (Nodes::new(), Nodes::new());
    let root = nodes.root();
    let revoke = ["client", "revoke", root.to_str().expect("text"), "gateway"];
    assert_eq!(Said::of(Process::start(lockd(&revoke)).wait()).code, 0);
    let refused = |of: &Nodes, name: &str, reason: &str| {
        let path = of.root().join(name).join("cert.pem");
        let said = cert_renew(&nodes, &[path.to_str().expect("text")]);
        assert!(said.one_line(2).contains(reason), "{}", said.err);
    };
    refused(&nodes, "gateway", "has been revoked");
    refused(&other, "client", "not of this cell's authority");
    refused(&other, "none", "cannot read");
    let all = cert_renew(&nodes, &[]);
    assert_eq!(all.code, 0, "{}", all.err);
    assert!(
        all.out.contains("operator/cert.pem") && !all.out.contains("gateway"),
        "{}",
        all.out
    );
}
