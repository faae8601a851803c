//! Nodes that change their addresses or use host names, as real processes.

use std::fs;
use std::path::PathBuf;

use lockd::server::config::NodeConfig;

use crate::cli_support::{Process, Said, wait_until, with_config};
use crate::nodes::{Load, Nodes};

/// Replaces a node's address in these files with a free one, and returns the new address.
fn move_in(nodes: &Nodes, node: u64, files: &[PathBuf]) -> String {
    let config = NodeConfig::load(&nodes.home(node).join("node.toml")).expect("a configuration");
    let old = format!("\"{}\"", config.address().expect("its own"));
    let new = lockd_testbed::free_address().expect("a port").to_string();
    for file in files {
        let text = fs::read_to_string(file).expect("readable");
        assert!(text.contains(&old), "{text}");
        fs::write(file, text.replace(&old, &format!("\"{new}\""))).expect("written");
    }
    new
}

/// Waits until the cell reports these addresses, in order of the nodes' numbers.
fn wait_for_addresses(nodes: &Nodes, wanted: &[&str]) {
    wait_until("the cell tells where its nodes are", || {
        let told = nodes.members();
        let told = told.iter().map(|node| node["address"].as_str());
        told.eq(wanted.iter().copied().map(Some))
    });
}

#[test]
fn cell_survives_all_addresses_changing_at_once() {
    let mut nodes = Nodes::started();
    let load = Load::start(&nodes.layout.clients[0]);
    let token = load.finish();
    (1..=3).for_each(|node| nodes.kill(node));
    let mut files = nodes.layout.nodes.clone();
    files.extend(nodes.layout.clients.clone());
    files.push(nodes.layout.operator.clone());
    let new = [1, 2, 3].map(|node| move_in(&nodes, node, &files));
    (1..=3).for_each(|node| nodes.start(node));
    nodes.wait_for_leader();
    wait_for_addresses(&nodes, &new.each_ref().map(String::as_str));
    let load = Load::start(&nodes.layout.clients[0]);
    assert!(load.finish() > token, "it is the same cell");
}

#[test]
fn node_joins_after_all_members_have_moved() {
    let mut nodes = Nodes::started();
    let (new, address) = nodes.prepare();
    nodes.kill(new);
    (1..=3).for_each(|node| nodes.kill(node));
    let mut files = nodes.layout.nodes.clone();
    files.push(nodes.layout.operator.clone());
    for node in 1..=3 {
        move_in(&nodes, node, &files);
    }
    (1..=3).for_each(|node| nodes.start(node));
    nodes.wait_for_leader();
    nodes.start(new);
    nodes.succeed(&["member", "add", &new.to_string(), "--address", &address]);
    assert_eq!(nodes.voters(), [1, 2, 3, new]);
}

#[test]
fn moved_node_announces_its_new_address() {
    let mut nodes = Nodes::started();
    let load = Load::start(&nodes.layout.clients[0]);
    let moved = nodes.leader() % 3 + 1;
    let mut wanted: Vec<String> = nodes
        .members()
        .iter()
        .map(|node| node["address"].as_str().expect("an address").to_owned())
        .collect();
    nodes.kill(moved);
    let own = nodes.home(moved).join("node.toml");
    wanted[moved as usize - 1] = move_in(&nodes, moved, &[own]);
    nodes.start(moved);
    let wanted: Vec<&str> = wanted.iter().map(String::as_str).collect();
    wait_for_addresses(&nodes, &wanted);
    // With the third node down, every decision needs the moved node.
    let other = moved % 3 + 1;
    nodes.kill(other);
    load.go_on(20);
    load.finish();
}

#[test]
fn host_names_are_reported_unresolved() {
    let named = ["--address", "localhost:0"].repeat(3);
    let mut nodes = Nodes::made_by(env!("CARGO_BIN_EXE_lockd").as_ref(), &named);
    (1..=3).for_each(|node| nodes.start(node));
    let config = nodes.layout.clients[0].clone();
    let run = |arguments: &[&str]| Said::of(Process::start(with_config(&config, arguments)).wait());
    wait_until("the cell serves", || {
        run(&["lock", "a", "--", "true"]).code == 0
    });
    let listing = run(&["member", "ls"]);
    assert_eq!(
        listing.out.matches(" localhost:").count(),
        3,
        "{}",
        listing.out
    );
}

#[test]
fn an_operator_tells_the_cell_where_a_node_is() {
    let nodes = Nodes::started();
    let load = Load::start(&nodes.layout.clients[0]);
    let follower = nodes.leader() % 3 + 1;
    let listing = nodes.members();
    let address = listing[follower as usize - 1]["address"].as_str();
    let name = address
        .expect("an address")
        .replace("127.0.0.1", "localhost");
    let id = follower.to_string();
    let relocate =
        |id: &str, address: &str| nodes.operate(&["member", "move", id, "--address", address]);
    // Run `member move` twice: the second run must succeed although it has nothing left to do.
    for _ in 0..2 {
        let said = relocate(&id, &name);
        assert_eq!(said.code, 0, "{}", said.err);
    }
    let told = &nodes.members()[follower as usize - 1]["address"];
    assert_eq!(told.as_str(), Some(name.as_str()));
    assert!(relocate("9", &name).one_line(123).contains("no member"));
    let nowhere = relocate(&id, "0.0.0.0:7400");
    assert!(nowhere.one_line(123).contains("nobody can reach"));
    assert!(relocate(&id, "node-1").one_line(2).contains("node-1:7400"));
    load.go_on(5);
    load.finish();
}

#[test]
fn wait_flag_also_covers_an_unreachable_cell() {
    let mut nodes = Nodes::new();
    let client = nodes.layout.clients[0].clone();
    let lock = |wait| {
        let command = ["lock", "a", "--wait", wait, "--", "true"];
        Process::start(with_config(&client, &command))
    };
    let said = Said::of(lock("4500ms").wait());
    let line = said.one_line(122);
    assert!(
        line.contains("within 4.5s") && line.contains("no program listens there"),
        "{line}"
    );
    let waiting = lock("60s");
    (1..=3).for_each(|node| nodes.start(node));
    let said = Said::of(waiting.wait());
    assert_eq!(said.code, 0, "{}", said.err);
}
