//! Cells of installed nodes: their originals, their machines' identities, and a rebuilt machine.

use std::fs;
use std::path::Path;

use lockd::server::config::NodeConfig;
use lockd_client::ClientConfig;

use super::{Host, list, new_cell};
use crate::cli_support::{Said, once_reachable, wait_until};
use crate::faults::outdated_data::expire;
use crate::nodes::Nodes;

const DELETE: &str = "status --delete-originals --config cell/operator/client.toml";

/// Sets up a new host from the node's directory `home`, and starts the node.
fn install(nodes: &mut Nodes, home: &Path, node: u64) -> Host {
    let host = Host::with(home);
    host.sh(&format!(
        "lockd setup node-{node} --job-user job --metrics 127.0.0.1:0"
    ));
    nodes.start_at(&host.path(&format!("etc/lockd/node-{node}")), node);
    nodes.wait_for_first_start(node);
    host
}

#[track_caller]
fn succeed(nodes: &Nodes, line: &str) -> Said {
    let said = once_reachable(|| nodes.run_line(line));
    assert_eq!(said.code, 0, "{line}: {}{}", said.out, said.err);
    said
}

fn token(host: &Host) -> u64 {
    let said = once_reachable(|| host.run("lockd lock job --ttl 1m -- printenv LOCKD_TOKEN"));
    said.out.trim().parse().expect(&said.err)
}

#[test]
fn setup_refuses_expired_data_unless_its_node_has_started() {
    const SETUP: &str = "lockd setup node-1";
    let mut nodes = new_cell();
    let home = nodes.home(1);
    let (late, installed) = (Host::with(&home), Host::with(&home));
    late.sh("mkdir etc/lockd");
    expire(&late.path("node-1"));
    late.assert_refuses(SETUP, "has expired");
    installed.sh(SETUP);
    expire(&installed.path("var/lib/lockd/node-1"));
    installed.assert_refuses(SETUP, "has expired");

    let started = install(&mut nodes, &home, 1);
    expire(&home);
    started.receive(&home);
    started.sh(SETUP);
    assert!(!started.path("node-1/data").exists());
}

#[test]
fn cell_that_runs_in_place_loses_nothing() {
    let mut nodes = Nodes::new();
    let unstarted = list(&nodes.home(3));
    (1..=2).for_each(|node| nodes.start(node));
    nodes.wait_for_leader();
    assert!(!nodes.operate(&["status"]).out.contains("original"));
    assert_eq!(nodes.run_line(DELETE).code, 122);
    assert!(unstarted == list(&nodes.home(3)));

    nodes.start(3);
    nodes.wait_for_first_start(3);
    assert!(succeed(&nodes, DELETE).out.contains("has no originals"));
    succeed(&nodes, "member prepare cell");
    nodes.kill(1);
    let resting = || [1, 4].map(|node| list(&nodes.home(node)));
    let before = resting();
    let said = succeed(&nodes, DELETE).out;
    assert!(
        said.contains("node 4 is not seen") && !said.contains("original"),
        "{said}"
    );
    assert!(before == resting());
    for node in 1..=4 {
        succeed(&nodes, &format!("check-config cell/node-{node}/node.toml"));
    }
}

#[test]
fn partly_installed_cell_deletes_its_originals_and_replaces_a_machine() {
    let mut nodes = new_cell();
    let homes = [1, 2, 3, 4].map(|node| nodes.home(node));
    let (first, lost) = (
        install(&mut nodes, &homes[0], 1),
        install(&mut nodes, &homes[1], 2),
    );
    nodes.start(3);
    nodes.wait_for_first_start(3);
    let earlier = token(&lost);
    for flags in [&["status"][..], &["status", "--json"]] {
        wait_until("both originals are named", || {
            let said = nodes.operate(flags).out;
            assert!(!said.contains("node-3/data"), "{said}");
            homes[..2]
                .iter()
                .all(|it| said.contains(&format!("{}/data is", it.display())))
        });
    }
    nodes
        .run_line(&DELETE.replace("operator", "client"))
        .one_line(2);
    first.receive(&nodes.root().join("operator"));
    first
        .run(&format!("lockd {}", DELETE.replace("cell/", "")))
        .one_line(2);
    fs::write(homes[0].join("data/notes"), "").unwrap();
    succeed(&nodes, DELETE);
    let files = [
        "1/data/identity",
        "1/data/notes",
        "2/data",
        "3/data/identity",
    ];
    let exist = files.map(|it| nodes.root().join(format!("node-{it}")).exists());
    assert_eq!(exist, [false, true, false, true]);

    nodes.kill(2);
    let refused = Host::with(&homes[1]).run("lockd setup node-2");
    assert!(refused.one_line(2).contains("lockd member prepare"));
    let old = NodeConfig::load(&homes[1].join("node.toml")).unwrap();
    let address = &old.member[1].address;
    succeed(&nodes, &format!("member prepare cell --address {address}"));
    let rebuilt = install(&mut nodes, &homes[3], 4);
    let replace = format!("member replace 2 --with 4 --address {address}");
    succeed(
        &nodes,
        &format!("{replace} --config cell/operator/client.toml"),
    );
    succeed(&nodes, DELETE);
    assert!(!homes[3].join("data").exists());
    assert!(token(&rebuilt) > earlier);

    let said = succeed(&nodes, "client revoke cell node-2").out;
    for name in ["client-node-2", "gateway-node-2"] {
        assert!(said.contains(&format!("still valid:   {name}")), "{said}");
        succeed(&nodes, &format!("client revoke cell {name}"));
    }
    for host in [&first, &rebuilt] {
        host.sh(&format!("cp {:?}/crl.pem etc/lockd/node-*/", nodes.root()));
    }
    for line in [
        "lockd status",
        "lockd status --config etc/lockd/gateway/client.toml",
    ] {
        wait_until("the identity is refused", || lost.run(line).code == 123);
    }
    let said = succeed(&nodes, "cert renew cell --valid-for 9d").out;
    assert!(
        said.contains("gateway-node-4") && !said.contains("node-2"),
        "{said}"
    );
    rebuilt.sh(&format!(
        "cp {:?}/client/cert.pem etc/lockd-client",
        homes[3]
    ));
    assert!(
        rebuilt
            .run("lockd status")
            .out
            .contains("the certificate of this client")
    );
    assert!(token(&rebuilt) > earlier);

    succeed(&nodes, "key rotate cell");
    let gateway = ClientConfig::load(homes[3].join("gateway/client.toml")).unwrap();
    assert_eq!((gateway.ticket_keys.len(), gateway.nodes.len()), (2, 3));
}

#[test]
fn restored_node_is_installed_and_is_told_apart_from_its_rehearsal() {
    let mut nodes = Nodes::of(1);
    for name in ["rehearsal", "real"] {
        let backup = format!("backup --config cell/node-1/node.toml --cell cell --to {name}.bak");
        succeed(&nodes, &backup);
        succeed(
            &nodes,
            &format!("restore {name}.bak {name} --without-locks"),
        );
    }
    let [rehearsal, real] =
        ["rehearsal", "real"].map(|it| nodes.dir.path().join(it).join("node-101"));
    let host = install(&mut nodes, &rehearsal, 101);
    token(&host);
    let before = list(&real);
    assert_eq!(nodes.run_line(&DELETE.replace("cell", "real")).code, 122);
    assert!(before == list(&real));
    succeed(&nodes, &DELETE.replace("cell", "rehearsal"));
    assert!(!rehearsal.join("data").exists());

    host.receive(&real);
    let refused = host.run("lockd setup node-101");
    assert!(refused.one_line(2).contains("is not a copy of"));
}
