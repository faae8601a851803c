//! Tests of a cell under the user's own certificate authority, made by the commands of
//! `docs/operate/credentials.md`.

use std::fs;
use std::process::Command;

use lockd::init::{InitOptions, any_port};
use lockd_testbed::manual::all_blocks;
use serde_json::Value;

use crate::cli_support::{Process, Said, lockd, wait_until, with_config};
use crate::nodes::Nodes;

const PAGE: &str = include_str!("../../../../docs/operate/credentials.md");

/// A script that creates the root and intermediate certificate authorities that
/// `docs/operate/credentials.md` assumes.
const AUTHORITIES: &str = "
    new() {
        name=$1; shift
        openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 900 \
            -subj /CN=$name -keyout $name.key -out $name.pem \
            -addext keyUsage=keyCertSign,cRLSign \"$@\"
    }
    new root
    new issuer -CA root.pem -CAkey root.key
";

/// Returns the shell blocks of `docs/operate/credentials.md`, which issue certificates, revoke a
/// certificate, and certify a new node.
fn documented() -> Vec<&'static str> {
    all_blocks(PAGE, "sh")
}

fn shell(nodes: &Nodes, script: &str) {
    let mut command = Command::new("sh");
    command.args(["-ec", script]).current_dir(nodes.dir.path());
    let said = Said::of(Process::start(command).wait());
    assert_eq!(said.code, 0, "{}", said.err);
}

/// Runs a script that may use the shell functions defined in `docs/operate/credentials.md`.
fn with_functions(nodes: &Nodes, script: &str) {
    let (functions, _) = documented()[0].split_once("\n\n").unwrap();
    shell(nodes, &format!("{functions}\n{script}"));
}

fn cell(count: usize) -> Nodes {
    let nodes = Nodes::made_with(&InitOptions {
        addresses: vec![any_port(); count],
        ..InitOptions::default()
    });
    shell(&nodes, &format!("{AUTHORITIES}\n{}", documented()[0]));
    nodes
}

fn check(nodes: &Nodes, file: &str) -> Said {
    let mut command = lockd(&["check-config"]);
    command.arg(nodes.root().join(file));
    Said::of(Process::start(command).wait())
}

#[test]
fn the_documented_commands_issue_and_revoke() {
    let mut nodes = cell(3);
    for file in [
        "node-1/node.toml",
        "client/client.toml",
        "operator/client.toml",
    ] {
        let said = check(&nodes, file);
        assert_eq!(said.code, 0, "{}", said.err);
    }
    (1..=3).for_each(|node| nodes.start(node));
    nodes.wait_for_leader();
    let lock = |client: usize| {
        let command = with_config(&nodes.layout.clients[client], &["lock", "a", "--", "true"]);
        Said::of(Process::start(command).wait()).code
    };
    assert_eq!(lock(0), 0);
    with_functions(&nodes, documented()[1]);
    wait_until("the revoked client is refused", || lock(0) == 123);
    assert_eq!(lock(1), 0);
}

#[test]
fn the_documented_commands_certify_each_machines_identities() {
    let nodes = Nodes::made_by(env!("CARGO_BIN_EXE_lockd").as_ref(), &[]);
    shell(&nodes, &format!("{AUTHORITIES}\n{}", documented()[0]));
    (1..=3).for_each(|node| assert_trusts_its_machine(&nodes, node));
}

fn assert_trusts_its_machine(nodes: &Nodes, node: u16) {
    for kind in ["client", "gateway"] {
        let home = format!("cell/node-{node}");
        let line = format!("check-config {home}/{kind}/client.toml --nodes-ca {home}/ca.pem");
        let said = nodes.run_line(&line);
        assert!(said.out.contains("can be used"), "{}", said.err);
    }
}

#[test]
fn check_config_says_what_a_certificate_lacks() {
    let nodes = cell(1);
    let both = "DNS:node.lockd.internal,DNS:1.node.lockd.internal";
    for (names, usages) in [
        ("DNS:lockd-1.example", "serverAuth,clientAuth"),
        ("DNS:1.node.lockd.internal", "serverAuth,clientAuth"),
        (both, "serverAuth"),
        (both, "clientAuth"),
    ] {
        with_functions(&nodes, &format!("issue cell/node-1 {names} {usages}"));
        let said = check(&nodes, "node-1/node.toml");
        let wanted = "node.lockd.internal and 1.node.lockd.internal";
        assert!(said.one_line(2).contains(wanted), "{}", said.err);
    }
    with_functions(
        &nodes,
        &format!("issue cell/node-1 {both} serverAuth,clientAuth"),
    );
    fs::copy(
        nodes.dir.path().join("leaf.pem"),
        nodes.home(1).join("cert.pem"),
    )
    .unwrap();
    let said = check(&nodes, "node-1/node.toml");
    assert!(said.one_line(2).contains("intermediates"), "{}", said.err);

    for (names, usages) in [
        ("DNS:app.example", "clientAuth"),
        (both, "clientAuth"),
        ("DNS:app.client.lockd.internal", "serverAuth"),
    ] {
        with_functions(&nodes, &format!("issue cell/client {names} {usages}"));
        let said = check(&nodes, "client/client.toml");
        let wanted = "NAME.client.lockd.internal";
        assert!(said.one_line(2).contains(wanted), "{}", said.err);
    }
}

/// Returns the states that `lockd client ls` shows for the certificates of `name`.
fn states(nodes: &Nodes, name: &str) -> Vec<Value> {
    let said = nodes.run_line("client ls cell --json");
    let listing: Vec<Value> = serde_json::from_str(&said.out).expect(&said.err);
    let named = listing.iter().filter(|entry| entry["name"] == name);
    named.map(|entry| entry["state"].clone()).collect()
}

#[test]
fn nothing_is_signed_by_an_authority_that_nodes_ignore() {
    let nodes = cell(1);
    let files = || {
        let names = ["crl.pem", "issued.toml", "node-1/cert.pem"];
        names.map(|name| fs::read(nodes.root().join(name)).unwrap())
    };
    let before = files();
    for (line, remedy) in [
        ("client revoke cell gateway", "at its issuer"),
        ("client add cell app", "app.client.lockd.internal"),
        ("cert renew cell", "have your authority renew"),
    ] {
        let said = nodes.run_line(line);
        assert!(said.one_line(2).contains(remedy), "{}", said.err);
    }
    assert_eq!(files(), before);
    assert_eq!(states(&nodes, "client"), ["untrusted", "valid"]);
    with_functions(&nodes, documented()[1]);
    assert_eq!(states(&nodes, "client"), ["untrusted", "revoked"]);
    assert_eq!(states(&nodes, "gateway"), ["untrusted", "valid"]);
}

#[test]
fn with_two_authorities_only_the_cells_certificates_are_changed() {
    let nodes = Nodes::of(1);
    let both = "cat root.pem >>cell/ca.pem; cp cell/ca.pem cell/node-1/";
    shell(&nodes, &format!("{AUTHORITIES}\n{both}"));
    let issue = "issue cell/gateway DNS:gateway.client.lockd.internal clientAuth";
    with_functions(&nodes, issue);
    let renewed = nodes.run_line("cert renew cell").out;
    assert!(renewed.contains("client client") && !renewed.contains("gateway"));
    let named = nodes.run_line("cert renew cell cell/gateway/cert.pem");
    assert!(named.one_line(2).contains("not of this cell's authority"));

    let said = nodes.run_line("client revoke cell gateway");
    assert!(said.one_line(2).contains("at its issuer"), "{}", said.err);
    assert_eq!(states(&nodes, "gateway"), ["revoked", "valid"]);
    assert_eq!(nodes.run_line("client revoke cell client").code, 0);
    assert_eq!(states(&nodes, "client"), ["revoked"]);
}

#[test]
fn the_documented_commands_add_a_node() {
    let mut nodes = cell(3);
    (1..=3).for_each(|node| nodes.start(node));
    nodes.wait_for_leader();
    shell(&nodes, "mv cell/operator .; rm cell/ca-key.pem");
    nodes.layout.operator = nodes.dir.path().join("operator/client.toml");
    let said = nodes.run_line("member prepare cell");
    assert!(said.out.contains("node-4/cert.csr"), "{}", said.err);
    assert!(!nodes.home(4).join("cert.pem").exists());
    with_functions(&nodes, documented()[2]);
    assert_eq!(check(&nodes, "node-4/node.toml").code, 0);
    assert_trusts_its_machine(&nodes, 4);
    nodes.start(4);
    let (_, address) = said.out.trim().rsplit_once(' ').unwrap();
    nodes.succeed(&["member", "add", "4", "--address", address]);
    let list = |node| fs::read(nodes.home(node).join("crl.pem")).unwrap();
    assert_eq!(list(4), list(1));

    // The command skips a revoked client, and asks the nodes as the next one.
    with_functions(&nodes, documented()[1]);
    wait_until("the nodes refuse the client", || {
        nodes
            .run_line("status --config cell/client/client.toml")
            .code
            == 123
    });
    let said = nodes.run_line("member prepare cell");
    assert!(said.out.contains("node-5/cert.csr"), "{}", said.err);

    shell(&nodes, "rm -r cell/gateway cell/*/client cell/*/gateway");
    let alone = nodes.run_line("member prepare cell");
    assert!(alone.one_line(2).contains("copy the directory"));
}

#[test]
fn a_restored_directory_keeps_the_users_own_authority() {
    let nodes = cell(1);
    for line in [
        "backup --config cell/node-1/node.toml --to backup",
        "restore backup new --without-locks",
        "backup --config cell/node-1/node.toml --to second --cell new",
    ] {
        let said = nodes.run_line(line);
        assert_eq!(said.code, 0, "{}", said.err);
    }
    shell(&nodes, "rm -r new/node-101");
    let said = nodes.run_line("client revoke new gateway");
    assert!(said.one_line(2).contains("at its issuer"), "{}", said.err);
}

#[test]
fn check_config_verifies_a_clients_issuer() {
    let nodes = cell(1);
    shell(
        &nodes,
        "openssl x509 -in cell/client/cert.pem -out leaf.pem",
    );
    shell(
        &nodes,
        "cp leaf.pem cell/client/cert.pem; cp -r cell/client moved",
    );
    let said = check(&nodes, "client/client.toml");
    assert!(said.one_line(2).contains("intermediates"), "{}", said.err);
    // For a client outside the cell's directory, `check-config` cannot find the nodes' `ca.pem`.
    let said = nodes.run_line("check-config moved/client.toml");
    assert!(said.one_line(0).contains("--nodes-ca"), "{}", said.err);
    assert!(!said.out.contains("can be used"), "{}", said.out);
    let exact = "check-config moved/client.toml --nodes-ca cell/node-1/ca.pem";
    assert!(nodes.run_line(exact).one_line(2).contains("intermediates"));

    // The client's certificate is accepted once the nodes trust its issuer directly, even though
    // the client's own `ca.pem` does not list that issuer.
    shell(&nodes, "cat issuer.pem >>cell/node-1/ca.pem");
    for said in [nodes.run_line(exact), check(&nodes, "client/client.toml")] {
        assert!(said.out.contains("can be used"), "{}", said.err);
    }
}
