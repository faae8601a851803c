//! `lockd restore` with inputs that are outdated, foreign or used before.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use lockd::init::{InitOptions, any_port, init};
use lockd::server::config::NodeConfig;
use lockd_protocol::NodeId;
use lockd_protocol::roles::Role;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};

use crate::cli_support::{Process, Said, wait_until, with_config};
use crate::nodes::Nodes;

const USAGE: i32 = 2;
const REFUSED: i32 = 123;
const OTHER: i32 = 125;

fn succeed(nodes: &Nodes, line: &str) -> String {
    let said = nodes.run_line(line);
    assert_eq!(said.code, 0, "{line}: {}", said.err);
    said.out
}

fn at(nodes: &Nodes, path: &str) -> PathBuf {
    nodes.dir.path().join(path)
}

fn read(nodes: &Nodes, path: &str) -> String {
    fs::read_to_string(at(nodes, path)).unwrap()
}

fn copy(nodes: &Nodes, from: &str, to: &str) {
    let mut copy = Command::new("cp");
    copy.arg("-r").args([at(nodes, from), at(nodes, to)]);
    assert!(copy.status().unwrap().success());
}

fn one_node(clients: &[&str]) -> Nodes {
    Nodes::made_with(&InitOptions {
        addresses: vec![any_port()],
        clients: clients.iter().map(|name| (*name).to_owned()).collect(),
        ..InitOptions::default()
    })
}

/// Tries to take a lock, and returns the exit code.
fn try_lock(config: &Path) -> i32 {
    let lock = ["lock", "a", "--wait", "0s", "--", "true"];
    Said::of(Process::start(with_config(config, &lock)).wait()).code
}

fn is_granted(config: &Path) -> bool {
    try_lock(config) == 0
}

const BACK_UP: &str = "backup --config cell/node-1/node.toml --to backup";

#[test]
fn revocations_of_backup_and_directory_are_united() {
    let mut nodes = one_node(&["first", "second", "third"]);
    copy(&nodes, "cell", "safe");
    succeed(&nodes, "client revoke cell first");
    succeed(&nodes, "client revoke safe second");
    succeed(&nodes, BACK_UP);
    succeed(&nodes, "restore backup new --cell safe --without-locks");
    assert!(read(&nodes, "new/issued.toml").contains("\"third\""));
    nodes.start_at(&at(&nodes, "new/node-101"), 101);
    let clients = &nodes.layout.clients;
    wait_until("the third client is served", || is_granted(&clients[2]));
    assert_eq!([try_lock(&clients[0]), try_lock(&clients[1])], [REFUSED; 2]);
}

#[test]
fn a_replaced_directory_names_its_successor() {
    let nodes = one_node(&["first"]);
    succeed(&nodes, &format!("{BACK_UP}s/monday"));
    let wrong = nodes.run_line("restore backups new --cell cell --without-locks");
    assert!(wrong.one_line(OTHER).contains("`lockd backup` made"));
    succeed(
        &nodes,
        "restore backups/monday new --cell cell --without-locks",
    );
    for line in ["client revoke cell first", "key rotate cell"] {
        let refused = nodes.run_line(line);
        let error = refused.one_line(USAGE);
        assert!(error.contains("/new: give that directory"), "{error}");
    }
    succeed(&nodes, "client revoke new first");

    // After a restore that was only a test, the original directory works again.
    fs::remove_dir_all(at(&nodes, "new")).unwrap();
    succeed(&nodes, "client revoke cell first");
}

#[test]
fn a_replaced_ticket_key_does_not_come_back() {
    let nodes = one_node(&[]);
    copy(&nodes, "cell", "safe");
    succeed(&nodes, "key rotate cell");
    succeed(&nodes, "key rotate cell --sign");
    let current = read(&nodes, "cell/ticket.key");

    succeed(&nodes, BACK_UP);
    let restore = "restore backup asked --cell safe --without-locks";
    let refused = nodes.run_line(restore);
    assert!(refused.one_line(OTHER).contains("--ticket-key"));
    succeed(&nodes, &format!("{restore} --ticket-key cell/ticket.key"));
    assert_eq!(read(&nodes, "asked/ticket.key"), current);

    // A backup made with `--cell` records which ticket keys were replaced, so a restore refuses an
    // old key.
    succeed(&nodes, &format!("{BACK_UP}-full --cell cell"));
    let restore = "restore backup-full known --cell safe --without-locks";
    let refused = nodes.run_line(&format!("{restore} --ticket-key safe/ticket.key"));
    assert!(refused.one_line(OTHER).contains("was replaced"));
    succeed(&nodes, restore);
    assert_eq!(read(&nodes, "known/ticket.key"), current);
}

#[test]
fn restore_reports_an_unfinished_key_rotation() {
    let nodes = one_node(&[]);
    succeed(&nodes, "key rotate cell");
    copy(&nodes, "cell", "announced");
    copy(&nodes, "cell", "outdated");
    succeed(&nodes, BACK_UP);
    let said = succeed(
        &nodes,
        "restore backup new --cell announced --without-locks",
    );
    assert!(said.contains("`lockd key rotate new`"), "{said}");
    assert!(!said.contains("may still accept"), "{said}");
    let finished = nodes.run_line("key rotate new --finish");
    assert!(finished.one_line(0).contains("no rotation was under way"));

    succeed(&nodes, "key rotate cell --sign");
    succeed(&nodes, &format!("{BACK_UP}-later --cell cell"));
    let restore = "restore backup-later later --cell outdated --without-locks";
    let said = succeed(&nodes, restore);
    assert!(!said.contains("lockd key rotate"), "{said}");
    assert!(said.contains("may still accept the old one"), "{said}");
    assert_eq!(nodes.run_line("key rotate cell --finish").err, "");
}

#[test]
fn the_directory_of_another_cell_is_refused() {
    let nodes = one_node(&[]);
    init(&at(&nodes, "other"), &InitOptions::default()).unwrap();
    succeed(&nodes, BACK_UP);
    let is_refused = |dir: &str| {
        let said = nodes.run_line(&format!("restore backup new --cell {dir} --without-locks"));
        assert!(said.one_line(OTHER).contains("another cell"));
        assert!(!at(&nodes, "new").exists());
    };
    is_refused("other");
    copy(&nodes, "other/ca-key.pem", "cell/ca-key.pem");
    is_refused("cell");
}

#[test]
fn a_node_that_moved_is_restored_at_its_new_address() {
    let mut nodes = Nodes::new();
    let config = nodes.home(3).join("node.toml");
    let old = NodeConfig::load(&config)
        .unwrap()
        .address()
        .unwrap()
        .to_string();
    let new = old.replace("127.0.0.1", "127.0.0.3");
    fs::write(
        &config,
        fs::read_to_string(&config).unwrap().replace(&old, &new),
    )
    .unwrap();
    (1..=3).for_each(|node| nodes.start(node));
    wait_until("node 1 has noted the new address", || {
        let noted = fs::read_to_string(nodes.home(1).join("data/told-addresses"));
        noted.is_ok_and(|noted| noted.contains(&new))
    });
    (1..=3).for_each(|node| nodes.kill(node));
    succeed(&nodes, BACK_UP);
    succeed(&nodes, "restore backup new --cell cell --without-locks");
    let restored = NodeConfig::load(&at(&nodes, "new/node-103/node.toml")).unwrap();
    assert_eq!(restored.address().unwrap().to_string(), new);
}

#[test]
fn a_second_restore_gives_new_node_numbers() {
    let mut nodes = Nodes::new();
    succeed(&nodes, &format!("{BACK_UP} --cell cell"));
    copy(&nodes, "backup", "copy");
    succeed(&nodes, "restore backup first --without-locks");
    succeed(&nodes, "restore backup second --without-locks");
    assert!(at(&nodes, "second/node-201").exists());
    // The copied backup has no record of the node numbers that earlier restores assigned, but a
    // surviving node reports them.
    nodes.start_at(&at(&nodes, "second/node-203"), 203);
    wait_until("it listens", || nodes.log(203).contains("listening"));
    succeed(&nodes, "restore copy third --without-locks");
    assert!(at(&nodes, "third/node-301").exists());
}

#[test]
fn a_leftover_node_does_not_end_new_nodes() {
    let mut nodes = Nodes::new();
    succeed(&nodes, &format!("{BACK_UP} --cell cell"));
    copy(&nodes, "backup", "copy");
    succeed(&nodes, "restore backup first --without-locks");
    succeed(&nodes, "restore copy second --without-locks");
    nodes.start_at(&at(&nodes, "first/node-103"), 103);
    for node in [101, 102] {
        nodes.start_at(&at(&nodes, &format!("second/node-{node}")), node);
    }
    wait_until("both new nodes have met the leftover", || {
        let has_met = |node| nodes.log(node).contains("with another disk");
        has_met(101) && has_met(102)
    });
    wait_until("the new cell grants", || is_granted(&nodes.layout.operator));
    assert_eq!((nodes.has_ended(101), nodes.has_ended(102)), (None, None));
}

/// Issues a certificate for the key in `home`, signed by `authority`.
fn certify(authority: &CertifiedIssuer<'_, KeyPair>, home: &Path, role: &Role) {
    let key = KeyPair::from_pem(&fs::read_to_string(home.join("key.pem")).unwrap()).unwrap();
    let params = CertificateParams::new(role.dns_names()).unwrap();
    let certificate = params.signed_by(&key, authority).unwrap();
    fs::write(home.join("cert.pem"), certificate.pem()).unwrap();
}

#[test]
fn a_cell_of_an_own_authority_is_restored() {
    let mut nodes = one_node(&[]);
    let mut params = CertificateParams::new(Vec::new()).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let authority = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
    let operator = Role::Operator("operator".to_owned());
    for (home, role) in [("node-1", &Role::Node(NodeId(1))), ("operator", &operator)] {
        let home = nodes.root().join(home);
        certify(&authority, &home, role);
        fs::write(home.join("ca.pem"), authority.pem()).unwrap();
    }
    let config = read(&nodes, "cell/node-1/node.toml").replace("crl = \"crl.pem\"\n", "");
    fs::write(&nodes.layout.nodes[0], config).unwrap();
    nodes.start(1);
    nodes.wait_for_leader();
    succeed(&nodes, BACK_UP);

    let restore = "restore backup new --without-locks";
    assert!(
        nodes
            .run_line(restore)
            .one_line(REFUSED)
            .contains("--ask-as")
    );
    let asking = nodes.run_line(&format!("{restore} --ask-as cell/operator/client.toml"));
    assert!(asking.one_line(REFUSED).contains("node 1 leads it"));
    nodes.kill(1);
    let said = succeed(&nodes, restore);
    assert!(said.contains("101.node.lockd.internal"), "{said}");
    assert!(read(&nodes, "new/node-101/cert.csr").contains("CERTIFICATE REQUEST"));

    let home = at(&nodes, "new/node-101");
    certify(&authority, &home, &Role::Node(NodeId(101)));
    nodes.start_at(&home, 101);
    wait_until("the old client is served", || {
        is_granted(&nodes.layout.operator)
    });
}

/// Backs up a cell with the client `laptop`, and restores it into `first`.
fn restored_once() -> Nodes {
    let nodes = one_node(&["laptop", "other"]);
    succeed(&nodes, &format!("{BACK_UP} --cell cell"));
    succeed(&nodes, "restore backup first --cell cell --without-locks");
    nodes
}

#[test]
fn a_second_restore_keeps_the_changes_since_the_first() {
    let mut nodes = restored_once();
    succeed(&nodes, "client revoke first laptop");
    succeed(&nodes, "key rotate first");
    succeed(&nodes, "key rotate first --sign");
    let is_refused = |flags: &str, current: &str| {
        let said = nodes.run_line(&format!("restore backup x --without-locks{flags}"));
        let error = said.one_line(OTHER);
        assert!(error.contains(&format!("/{current}`")), "{error}");
        assert!(!at(&nodes, "x").exists());
    };
    is_refused(" --cell cell", "first");
    is_refused("", "first");

    succeed(&nodes, "restore backup second --cell first --without-locks");
    for flags in [" --cell cell", ""] {
        is_refused(flags, "second");
    }
    let key = read(&nodes, "second/node-201/ticket.key");
    assert_eq!(key, read(&nodes, "first/ticket.key"));
    nodes.start_at(&at(&nodes, "second/node-201"), 201);
    let clients = &nodes.layout.clients;
    wait_until("the other client is served", || is_granted(&clients[1]));
    assert_eq!(try_lock(&clients[0]), REFUSED);
}

#[test]
fn every_command_refuses_every_replaced_directory() {
    let nodes = restored_once();
    succeed(&nodes, "restore backup second --cell cell --without-locks");
    assert!(at(&nodes, "second/node-201").exists());
    for dir in ["cell", "first"] {
        for (line, code) in [
            ("client add DIR new", USAGE),
            ("client ls DIR", USAGE),
            ("client revoke DIR laptop", USAGE),
            ("cert renew DIR", USAGE),
            ("key rotate DIR --finish", USAGE),
            ("member prepare DIR", USAGE),
            (&format!("{BACK_UP}-2 --cell DIR"), OTHER),
        ] {
            let said = nodes.run_line(&line.replace("DIR", dir));
            let error = said.one_line(code);
            assert!(error.contains("/second: give that directory"), "{error}");
        }
    }
    // Make the backup look like a copy from before the restores. The next restore can then learn
    // the node numbers used in `second` only by following `first/restored-into`.
    fs::remove_file(at(&nodes, "backup/newest-node")).unwrap();
    fs::remove_file(at(&nodes, "backup/restored-into")).unwrap();
    succeed(&nodes, "restore backup third --cell first --without-locks");
    assert!(at(&nodes, "third/node-301").exists());
}

#[test]
fn restore_asks_for_the_new_path_of_a_moved_directory() {
    let nodes = restored_once();
    fs::rename(at(&nodes, "first"), at(&nodes, "safe")).unwrap();
    succeed(&nodes, "client revoke safe laptop");
    let refused = nodes.run_line("restore backup second --cell cell --without-locks");
    assert!(refused.one_line(OTHER).contains("give its new path"));
    let warned = nodes.run_line("client add cell new");
    assert!(warned.one_line(0).contains("If it was moved"));
    succeed(&nodes, "restore backup second --cell safe --without-locks");
    assert_eq!(read(&nodes, "second/crl.pem"), read(&nodes, "safe/crl.pem"));
}

#[test]
fn a_test_restore_can_be_undone_by_following_the_error() {
    let nodes = restored_once();
    succeed(&nodes, "client revoke first laptop");
    let restore = "restore backup real --cell cell --without-locks";
    let advice = "delete that directory and cell/restored-into";
    assert!(nodes.run_line(restore).one_line(OTHER).contains(advice));
    fs::remove_dir_all(at(&nodes, "first")).unwrap();
    fs::remove_file(at(&nodes, "cell/restored-into")).unwrap();
    assert_eq!(nodes.run_line("client add cell new").err, "");
    succeed(&nodes, restore);
}

#[test]
fn the_backup_records_a_restore_if_the_directory_cannot() {
    let nodes = one_node(&["laptop"]);
    succeed(&nodes, BACK_UP);
    // Make the write of `restored-into` fail by putting a directory at the path of its temporary
    // file. File permissions would not stop a test that runs as root.
    fs::create_dir(at(&nodes, "cell/restored-into.new")).unwrap();
    let said = succeed(&nodes, "restore backup first --cell cell --without-locks");
    assert!(said.contains("cell could not be marked"), "{said}");
    succeed(&nodes, "client revoke first laptop");
    let said = succeed(&nodes, "restore backup second --cell cell --without-locks");
    assert!(said.contains("/first, whose revocations"), "{said}");
    assert_eq!(revoked(&nodes, "second"), ["laptop"]);
}

fn revoked(nodes: &Nodes, dir: &str) -> Vec<String> {
    let listing = succeed(nodes, &format!("client ls {dir}"));
    let lines = listing.lines().filter(|line| line.contains(" revoked "));
    let names = lines.filter_map(|line| line.split(' ').next());
    names.map(str::to_owned).collect()
}

#[test]
fn restore_merges_the_changes_of_two_directories() {
    let nodes = one_node(&["laptop", "other"]);
    succeed(&nodes, &format!("{BACK_UP} --cell cell"));
    succeed(&nodes, "client revoke cell laptop");
    succeed(&nodes, "restore backup first --without-locks");
    succeed(&nodes, "client revoke first other");
    succeed(&nodes, "restore backup second --cell cell --without-locks");
    assert_eq!(revoked(&nodes, "second"), ["laptop", "other"]);
}

#[test]
fn a_repeated_restore_without_the_directory_keeps_its_changes() {
    let nodes = one_node(&["laptop"]);
    succeed(&nodes, &format!("{BACK_UP} --cell cell"));
    succeed(&nodes, "client revoke cell laptop");
    succeed(&nodes, "key rotate cell");
    succeed(&nodes, "key rotate cell --sign");
    succeed(&nodes, "restore backup first --cell cell --without-locks");
    succeed(&nodes, "restore backup second --without-locks");
    assert_eq!(revoked(&nodes, "second"), ["laptop"]);
    let key = |dir| read(&nodes, &format!("{dir}/ticket.key"));
    assert_eq!(key("second"), key("cell"));
}

#[test]
fn restore_names_the_addresses_and_its_own_flags() {
    let nodes = one_node(&[]);
    succeed(&nodes, BACK_UP);
    let without_key = nodes.run_line("restore backup new --without-locks");
    assert!(without_key.one_line(OTHER).contains("--cell"));
    let not_empty = nodes.run_line("restore backup cell --cell cell --without-locks");
    assert!(!not_empty.one_line(USAGE).contains("lockd init"));
    let said = succeed(&nodes, "restore backup new --cell cell --without-locks");
    let config = NodeConfig::load(&nodes.layout.nodes[0]).unwrap();
    let line = format!("node 101 at {}", config.address().unwrap());
    assert!(said.contains(&line), "{said}");
}
