//! Nodes join, leave and are replaced, as real processes, while a client holds and takes locks.

use std::fs;

use crate::cli_support::{Process, Said, lockd, once_reachable, wait_until};
use crate::nodes::ledger::{Crowd, Holdings};
use crate::nodes::{Load, Nodes};

const REMOVED: i32 = 118;
const REFUSED: i32 = 123;

#[test]
fn a_dead_member_is_not_overlooked_when_a_new_node_has_its_address() {
    let mut nodes = Nodes::started();
    let config = lockd_client::ClientConfig::load(&nodes.layout.operator).unwrap();
    let address = &config.nodes[0];
    nodes.kill(1);
    nodes.wait_for_leader();
    let root = nodes.root().display().to_string();
    let prepared = nodes.succeed(&["member", "prepare", &root, "--address", address]);
    assert!(prepared.out.contains("member replace 1 --with 4"));
    nodes.start(4);
    wait_until("status names the dead member", || {
        let said = nodes.operate(&["status"]);
        said.out.contains("node 1 is still a member")
    });
    let replace = |old| ["member", "replace", old, "--with=4", "--address", address];
    let wrong = once_reachable(|| nodes.operate(&replace("2")));
    assert!(
        wrong.err.contains("replace node 1 instead"),
        "{}",
        wrong.err
    );
    nodes.succeed(&replace("1"));
    assert_eq!(nodes.voters(), [2, 3, 4]);
}

#[test]
fn a_cell_grows_to_five_under_load_and_restarts() {
    let mut nodes = Nodes::started();
    let load = Load::start(&nodes.layout.clients[0]);
    for wanted in [4, 5] {
        assert_eq!(nodes.prepare_and_add(), wanted);
        nodes.restart_all();
        load.go_on(20);
    }
    assert_eq!(nodes.voters(), [1, 2, 3, 4, 5]);
    load.finish();
}

#[test]
fn a_cell_shrinks_to_three_under_load_and_restarts() {
    let mut nodes = Nodes::started_with(5);
    let load = Load::start(&nodes.layout.clients[0]);
    for gone in [1, 2] {
        nodes.succeed(&["member", "remove", &gone.to_string()]);
        assert_eq!(nodes.wait_for_end(gone), REMOVED, "{}", nodes.log(gone));
        nodes.restart_all();
        load.go_on(20);
    }
    assert_eq!(nodes.voters(), [3, 4, 5]);
    load.finish();
    let again = nodes.home(1);
    assert_eq!(nodes.run_to_end(&again, 1), REMOVED, "{}", nodes.log(1));
    assert!(
        nodes.log(1).contains("has been removed"),
        "{}",
        nodes.log(1)
    );
}

#[test]
fn one_working_address_suffices_to_find_the_cell() {
    let mut nodes = Nodes::started();
    let (new, address) = nodes.prepare();
    let with = new.to_string();
    // This client connects before the node is replaced, and learns of the new node while connected.
    let load = Load::start(&nodes.layout.clients[0]);
    let replace = [
        "member",
        "replace",
        "1",
        "--with",
        &with,
        "--address",
        &address,
    ];
    nodes.succeed(&replace);
    // Repeating `member replace` must succeed, because an operator may have lost the first answer.
    nodes.succeed(&replace);
    assert_eq!(nodes.wait_for_end(1), REMOVED);
    // Of the client's three configured nodes, one is removed and another is down.
    nodes.kill(2);
    load.go_on(20);
    nodes.start(2);
    load.finish();
    // A new client that is configured with the old list of nodes finds the cell too.
    Load::start(&nodes.layout.clients[0]).finish();
}

#[test]
fn only_node_of_a_cell_can_be_replaced() {
    let mut nodes = Nodes::started_with(1);
    let load = Load::start(&nodes.layout.clients[0]);
    let (new, address) = nodes.prepare();
    let with = ["--with", &new.to_string(), "--address", &address];
    nodes.succeed(&[&["member", "replace", "1"], &with[..]].concat());
    assert_eq!(nodes.wait_for_end(1), REMOVED);
    load.go_on(20);
    load.finish();
}

#[test]
fn membership_changes_survive_killing_all_nodes() {
    let mut nodes = Nodes::started();
    let mut holdings = Holdings::take(&nodes.layout.clients[0], 5);
    let crowd = Crowd::start(&nodes.layout.clients[0], 4);
    let follower = nodes.leader() % 3 + 1;
    nodes.kill(follower);
    let (new, address) = nodes.prepare();
    let (old, with) = (follower.to_string(), new.to_string());
    let replace = [
        "member",
        "replace",
        &old,
        "--with",
        &with,
        "--address",
        &address,
    ];
    nodes.succeed(&replace);
    crowd.go_on(20);
    nodes.restart_all();
    crowd.go_on(20);
    holdings.all_are_held();
    // The follower was down when it was removed from the cell, so it learns of its removal only at
    // this restart.
    says_that_it_was_removed(&mut nodes, follower);
    let leader = nodes.leader();
    nodes.succeed(&["member", "remove", &leader.to_string()]);
    assert_eq!(nodes.wait_for_end(leader), REMOVED, "{}", nodes.log(leader));
    crowd.go_on(20);
    nodes.restart_all();
    crowd.go_on(20);
    says_that_it_was_removed(&mut nodes, leader);
    let voters = nodes.voters();
    assert!(voters.len() == 2 && !voters.contains(&follower) && !voters.contains(&leader));
    let seen = crowd.finish();
    holdings.are_free(seen.names());
    holdings.all_are_held();
    holdings.release_all();
}

/// Asserts that a removed node exits when it is restarted, and says why.
fn says_that_it_was_removed(nodes: &mut Nodes, node: u64) {
    let (home, before) = (nodes.home(node), nodes.log(node).len());
    let code = nodes.run_to_end(&home, node);
    let log = nodes.log(node).split_off(before);
    assert_eq!(code, REMOVED, "{log}");
    assert!(
        log.contains("lockd: this node has been removed from the cell"),
        "{log}"
    );
}

#[test]
fn a_node_may_be_added_again_if_the_answer_was_lost() {
    let mut nodes = Nodes::started();
    let (new, address) = nodes.prepare();
    let new = new.to_string();
    let add = ["member", "add", &new, "--address", &address];
    nodes.succeed(&add);
    nodes.succeed(&add);
    let elsewhere = ["member", "add", &new, "--address", "127.0.0.1:1"];
    let refused = nodes.operate(&elsewhere);
    let line = refused.one_line(REFUSED);
    assert!(line.contains("numbers up to 4 have been used"), "{line}");
    assert_eq!(nodes.voters(), [1, 2, 3, 4]);
}

#[test]
fn prepared_nodes_get_unique_numbers_when_moved() {
    let nodes = Nodes::started();
    let root = nodes.root();
    let prepare = ["member", "prepare", root.to_str().expect("text")];
    for number in [4, 5] {
        let said = nodes.succeed(&prepare).out;
        assert!(said.starts_with(&format!("node {number}\n")), "{said}");
        let machine = nodes.dir.path().join(format!("machine-{number}"));
        fs::rename(nodes.home(number), machine).expect("moved");
    }
    fs::write(root.join("newest-node"), "").expect("written");
    let refused = nodes.operate(&prepare);
    let line = refused.one_line(2);
    assert!(line.contains("newest-node cannot be used"), "{line}");
}

#[test]
fn invalid_changes_are_refused_with_the_reason() {
    let mut nodes = Nodes::started();
    let refused = |nodes: &Nodes, arguments: &[&str], reason: &str| {
        let said = nodes.operate(arguments);
        assert!(said.one_line(REFUSED).contains(reason), "{}", said.err);
    };
    refused(&nodes, &["member", "remove", "9"], "node 9 is no member");
    let used = ["member", "add", "2", "--address", "127.0.0.1:1"];
    refused(&nodes, &used, "numbers up to 3 have been used");
    let client = nodes.layout.clients[0].to_str().expect("text").to_owned();
    let unauthorised = ["member", "remove", "3", "--config", &client];
    refused(&nodes, &unauthorised, "only an operator");
    // Adding a node that is not running fails, because it cannot catch up.
    let absent = [
        "member",
        "add",
        "4",
        "--address",
        "127.0.0.1:1",
        "--timeout",
        "4s",
    ];
    let said = nodes.operate(&absent);
    assert_eq!(said.code, 122, "{}", said.err);
    assert!(
        said.err.contains("node 4 has not reached the leader"),
        "{}",
        said.err
    );
    // With one of three nodes down, removing a live one would leave no quorum.
    let follower = nodes.leader() % 3 + 1;
    let other = follower % 3 + 1;
    nodes.kill(follower);
    let remove = ["member", "remove", &other.to_string()];
    wait_until("the leader misses the node", || {
        let listing = nodes.members();
        let gone = listing.iter().find(|node| node["node"] == follower);
        gone.is_some_and(|node| node["silent_ms"].as_u64() > Some(1000))
    });
    refused(&nodes, &remove, "would stand still");
    assert_eq!(nodes.voters(), [1, 2, 3]);
}

#[test]
fn quorums_are_chosen_and_checked() {
    let dir = tempfile::tempdir().expect("a directory");
    let init = |name: &str, prepare: &str, accept: &str| {
        let path = dir.path().join(name);
        let path = path.to_str().expect("text");
        let flags = ["--prepare-quorum", prepare, "--accept-quorum", accept];
        let arguments: Vec<&str> = ["init", path, "--nodes", "5"]
            .into_iter()
            .chain(flags)
            .collect();
        Said::of(Process::start(lockd(&arguments)).wait())
    };
    assert!(init("apart", "2", "3").one_line(2).contains("quorums"));
    assert_eq!(init("good", "4", "2").code, 0);
    let mut nodes = Nodes::started();
    let leader = nodes.leader();
    let follower = leader % 3 + 1;
    let flags = ["--prepare-quorum", "2", "--accept-quorum", "1"];
    let (follower_text, mut change) = (follower.to_string(), vec!["member", "remove"]);
    change.push(&follower_text);
    change.extend(flags);
    nodes.succeed(&change);
    assert_eq!(nodes.wait_for_end(follower), REMOVED);
    let listing = nodes.succeed(&["member", "ls"]);
    assert!(
        listing.out.contains("2 to prepare, 1 to accept"),
        "{}",
        listing.out
    );
}

#[test]
fn a_mistyped_address_of_a_new_node_is_refused() {
    let mut nodes = Nodes::started_with(1);
    // The mistyped address belongs to another cell's node. Dialling that node must not make this
    // cell's only member exit.
    let other = Nodes::started_with(1);
    let typo = other.members()[0]["address"].as_str().unwrap().to_owned();
    let (new, address) = nodes.prepare();
    let replace = ["member", "replace", "1", "--with", "2", "--address"];
    wait_until("the new node has reached the leader", || {
        nodes.members().iter().any(|node| node["node"] == new)
    });
    let refused = nodes.operate(&[&replace[..], &[&typo]].concat());
    assert_eq!(refused.code, REFUSED, "{}", refused.err);
    let reason = format!("node 2 says that it is at {address}");
    assert!(refused.err.contains(&reason), "{}", refused.err);
    assert_eq!(nodes.voters(), [1]);

    // Another name for the right address is accepted.
    let alias = address.replace("127.0.0.1", "localhost");
    nodes.succeed(&[&replace[..], &[&alias]].concat());
    assert_eq!(nodes.wait_for_end(1), REMOVED);
}

#[test]
fn a_replaced_node_exits_despite_a_forced_wrong_address() {
    let mut nodes = Nodes::started_with(1);
    let load = Load::start(&nodes.layout.clients[0]);
    nodes.prepare();
    let replace = "member replace 1 --with 2 --address 127.0.0.1:1 --force";
    nodes.operate(&replace.split(' ').collect::<Vec<_>>());
    assert_eq!(nodes.wait_for_end(1), REMOVED);
    load.go_on(20);
    load.finish();
}

#[test]
fn a_change_with_a_host_name_may_be_repeated() {
    let mut nodes = Nodes::started();
    let (_, address) = nodes.prepare();
    let alias = address.replace("127.0.0.1", "localhost");
    for address in [&alias, &alias, &address] {
        nodes.succeed(&[
            "member",
            "replace",
            "1",
            "--with",
            "4",
            "--address",
            address,
        ]);
    }
    assert_eq!(nodes.voters(), [2, 3, 4]);
}

#[test]
fn status_warns_of_a_leftover_node_of_a_restored_cell() {
    let mut nodes = Nodes::new();
    for line in [
        "backup --config cell/node-1/node.toml --to backup --cell cell",
        "restore backup new --without-locks",
    ] {
        let mut command = lockd(&line.split(' ').collect::<Vec<_>>());
        command.current_dir(nodes.dir.path());
        let said = Said::of(Process::start(command).wait());
        assert_eq!(said.code, 0, "{}", said.err);
    }
    nodes.start(1);
    for node in [102, 103] {
        nodes.start_at(&nodes.dir.path().join(format!("new/node-{node}")), node);
    }
    wait_until("status warns of the old node alone", || {
        let text = nodes.operate(&["status"]).out;
        let warnings = text
            .lines()
            .filter(|line| line.contains("is no longer a member"));
        warnings.map(|line| &line[..9]).eq(["node 1 at"])
    });
}
