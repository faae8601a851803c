//! Tests of configuration files as people save them, and of `lockd check-config`.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, SystemTime};

use lockd::renewal::renew;

use crate::cli_support::{Cell, Process, Said, lockd};
use crate::nodes::Nodes;

fn check(file: &Path) -> Said {
    let file = file.to_str().expect("text");
    Said::of(Process::start(lockd(&["check-config", file])).wait())
}

fn change(file: &Path, change: impl FnOnce(String) -> Vec<u8>) {
    let text = fs::read_to_string(file).expect("readable");
    fs::write(file, change(text)).expect("writable");
}

fn with_mark(text: String) -> Vec<u8> {
    [b"\xef\xbb\xbf", text.as_bytes()].concat()
}

fn wide(text: String) -> Vec<u8> {
    let text = format!("\u{feff}{text}");
    text.encode_utf16().flat_map(u16::to_le_bytes).collect()
}

#[test]
fn client_reads_files_with_a_bom_or_in_utf16() {
    let cell = Cell::start();
    let home = cell.config.parent().expect("a directory");
    change(&cell.config, wide);
    change(&home.join("ca.pem"), with_mark);
    change(&home.join("cert.pem"), wide);
    change(&home.join("key.pem"), with_mark);
    let said = cell.run(&["lock", "a", "--", "echo", "runs"]);
    assert_eq!(said.out, "runs\n", "{}", said.err);
}

#[test]
fn config_error_names_file_line_and_field() {
    let cell = Cell::start();
    let good = fs::read_to_string(&cell.config).expect("readable");
    let line = good.lines().position(|line| line.starts_with("ca = "));
    let line = line.expect("it names the authority") + 1;
    let authority = good.lines().nth(line - 1).expect("as found");
    for wrong in [
        "ca = \"ca.pem",
        "ca = \"C:\\certs\\ca.pem\"",
        "ca = \"key.pem\"",
    ] {
        fs::write(&cell.config, good.replace(authority, wrong)).expect("writable");
        let said = cell.run(&["status"]);
        let told = said.one_line(2);
        for part in ["client.toml", &format!("line {line}"), "`ca`"] {
            assert!(told.contains(part), "{part} in {told}");
        }
    }
}

#[test]
fn encrypted_key_is_reported_as_encrypted() {
    let cell = Cell::start();
    let kind = |text: String| {
        text.replace("PRIVATE KEY", "ENCRYPTED PRIVATE KEY")
            .into_bytes()
    };
    change(&cell.config.with_file_name("key.pem"), kind);
    let said = cell.run(&["status"]);
    let told = said.one_line(2);
    assert!(
        told.contains("key.pem") && told.contains("passphrase"),
        "{told}"
    );
}

#[test]
fn check_config_explains_what_a_file_will_do() {
    let cell = Cell::start();
    let client = check(&cell.config);
    assert_eq!(client.code, 0, "{}", client.err);
    for part in [
        "a client's configuration",
        "the client \"client\"",
        "good until",
    ] {
        assert!(client.out.contains(part), "{part} in {}", client.out);
    }
    let root = cell
        .config
        .parent()
        .and_then(Path::parent)
        .expect("the cell's");
    let node = root.join("node-2/node.toml");
    change(&node, with_mark);
    let said = check(&node);
    assert_eq!(said.code, 0, "{}", said.err);
    for part in [
        "a node's configuration",
        "certificate of",
        "node 2",
        "node 3 at ",
    ] {
        assert!(said.out.contains(part), "{part} in {}", said.out);
    }
}

#[test]
fn check_config_finds_mismatched_files() {
    let cell = Cell::start();
    let root = cell
        .config
        .parent()
        .and_then(Path::parent)
        .expect("the cell's");
    let key = cell.config.with_file_name("key.pem");
    fs::copy(root.join("operator/key.pem"), key).expect("copied");
    let mixed = check(&cell.config);
    assert!(
        mixed.one_line(2).contains("do not go together"),
        "{}",
        mixed.err
    );

    let node = root.join("node-1/node.toml");
    fs::copy(root.join("node-2/cert.pem"), root.join("node-1/cert.pem")).expect("copied");
    assert!(check(&node).one_line(2).contains("node 2's"));

    let gateway = root.join("gateway.toml");
    fs::write(&gateway, "listen = \"127.0.0.1:1\"\n").expect("writable");
    assert!(check(&gateway).one_line(2).contains("gateway check"));
    assert!(
        check(&root.join("none.toml"))
            .one_line(2)
            .contains("none.toml")
    );
}

#[test]
fn check_config_refuses_expired_certificates() {
    let nodes = Nodes::of(1);
    let yesterday = SystemTime::now() - Duration::from_secs(24 * 3600);
    renew(&nodes.root(), nodes.layout.cell, &[], Some(yesterday)).unwrap();
    for file in [&nodes.layout.clients[0], &nodes.layout.nodes[0]] {
        assert!(check(file).one_line(2).contains("has expired"));
    }
}

#[test]
fn check_config_finds_data_with_which_a_node_cannot_start() {
    let mut nodes = Nodes::started_with(1);
    let running = check(&nodes.layout.nodes[0]);
    assert!(running.out.contains("can be used"), "{}", running.err);
    nodes.kill(1);
    let home = nodes.dir.path().join("copy");
    let mut copy = Command::new("cp");
    copy.arg("-r").args([&nodes.home(1), &home]);
    assert!(copy.status().unwrap().success());
    let config = home.join("node.toml");
    assert!(check(&config).one_line(2).contains("was copied"));

    let adopt = || {
        let mut adopt = lockd(&["member", "adopt-data", "--config"]);
        adopt.arg(&config);
        Said::of(Process::start(adopt).wait())
    };
    assert_eq!(adopt().err, "");
    assert_eq!(check(&config).code, 0);
    fs::write(home.join("data/must-not-vote"), "").unwrap();
    assert!(check(&config).one_line(2).contains("must not vote again"));
    assert!(adopt().one_line(0).contains("will not start"));

    fs::remove_dir_all(home.join("data")).unwrap();
    let unmounted = check(&config);
    assert!(unmounted.one_line(0).contains("not mounted yet"));
    assert!(!unmounted.out.contains("can be used"), "{}", unmounted.out);
    fs::write(home.join("ticket.key"), "").unwrap();
    assert!(check(&config).one_line(2).contains("ticket.key"));
}

#[test]
fn a_node_with_its_own_listen_address_is_checked_as_a_node() {
    let nodes = Nodes::new();
    let config = &nodes.layout.nodes[0];
    let text = fs::read_to_string(config).unwrap();
    fs::write(config, format!("listen = \"0.0.0.0:7400\"\n{text}")).unwrap();
    let said = check(config);
    assert_eq!(said.code, 0, "{}", said.err);
    assert!(said.out.contains("a node's configuration"), "{}", said.out);
}
