//! Identities added to an existing cell, and certificates revoked while it serves, with real
//! processes.

use std::fs;
use std::path::Path;

use lockd::identities::revoke;
use lockd::init::InitOptions;
use lockd::renewal::renew;
use lockd_client::ClientConfig;
use rustix::process::{Signal, kill_process};

use crate::cli_support::{Process, SHORT_TTL, Said, lockd, pid, wait_until, with_config};
use crate::nodes::{Load, Nodes};

/// The exit code of `lockd` when the cell refuses the client.
const REFUSED: i32 = 123;

fn manage(nodes: &Nodes, arguments: &[&str]) -> Said {
    let root = nodes.root();
    let (what, rest) = arguments.split_first().expect("a subcommand");
    let mut all = vec!["client", what, root.to_str().expect("text")];
    all.extend(rest);
    Said::of(Process::start(lockd(&all)).wait())
}

/// Sends SIGHUP to every node, so that it reloads its certificates.
fn hang_up(nodes: &Nodes, done: &str) {
    let before: Vec<_> = (1..=3).map(|node| nodes.log(node).len()).collect();
    for (node, before) in (1..).zip(before) {
        kill_process(pid(nodes.pid(node)), Signal::HUP).expect("it runs");
        wait_until("it has read them", || {
            nodes.log(node).split_off(before).contains(done)
        });
    }
}

fn run(config: &Path, arguments: &[&str]) -> Said {
    Said::of(Process::start(with_config(config, arguments)).wait())
}

#[test]
fn added_client_is_served_until_it_is_revoked() {
    let nodes = Nodes::started();
    let load = Load::start(&nodes.layout.clients[0]);
    for name in ["payments", "reports"] {
        let added = manage(&nodes, &["add", name]);
        assert_eq!(added.code, 0, "{}", added.err);
        assert!(added.out.contains(&format!("{name}/client.toml")));
    }
    let config_of = |name: &str| nodes.root().join(name).join("client.toml");
    let held = ["lock", "ledger", "--ttl", SHORT_TTL, "--", "sh", "-c"];
    let script = "echo running; exec sleep 600";
    let command = with_config(&config_of("payments"), &[&held[..], &[script]].concat());
    let mut holder = Process::start(command);
    assert_eq!(holder.line(), "running");

    let revoked = manage(&nodes, &["revoke", "payments"]);
    assert_eq!(revoked.code, 0, "{}", revoked.err);
    assert_eq!(revoked.out.matches("crl.pem").count(), 4, "{}", revoked.out);
    hang_up(&nodes, "read the certificates again revoked=1");
    // A revoked client that is already connected is shut out as well, and its locks are free after
    // its TTL.
    let next = [&held[..2], &["--wait", "30s", "--", "true"]].concat();
    let next = run(&config_of("reports"), &next);
    assert_eq!(next.code, 0, "{}", next.err);
    assert_ne!(holder.wait().status.code(), Some(0), "it was told");
    let refused = run(&config_of("payments"), &["lock", "a", "--", "true"]);
    let line = refused.one_line(REFUSED);
    assert!(line.contains("certificate"), "{line}");

    // A second revocation extends the revocation list, and the list survives a restart.
    assert_eq!(manage(&nodes, &["revoke", "reports"]).code, 0);
    hang_up(&nodes, "read the certificates again revoked=2");
    let mut nodes = nodes;
    nodes.restart_all();
    for name in ["payments", "reports"] {
        run(&nodes.root().join(name).join("client.toml"), &["status"]).one_line(REFUSED);
    }
    load.go_on(10);
    load.finish();
}

#[test]
fn a_certificate_may_say_which_locks_its_client_takes() {
    let nodes = Nodes::started();
    let only = ["--lock", "payments/%", "--lock", "ledger"];
    let added = manage(&nodes, &[&["add", "payments"], &only[..]].concat());
    assert_eq!(added.code, 0, "{}", added.err);
    let config = nodes.root().join("payments/client.toml");
    let lock = |names: &[&str]| run(&config, &[&["lock"], names, &["--", "true"]].concat());
    for names in [
        &["payments/7", "ledger"][..],
        &["payments/eu/1", "--shared"],
    ] {
        let said = lock(names);
        assert_eq!(said.code, 0, "{}", said.err);
    }
    for names in [
        &["orders/1"][..],
        &["payments", "--permits", "3"],
        // A request for several locks is refused if one of them is forbidden, even with `--any`.
        &["ledger", "ledgers"],
        &["ledger", "orders/1", "--any"],
    ] {
        let said = lock(names);
        let line = said.one_line(REFUSED);
        assert!(line.contains("gives no right to lock"), "{line}");
    }
    // A client whose right to acquire locks is restricted may still list them.
    assert_eq!(run(&config, &["ls"]).code, 0);
    let wrong = manage(&nodes, &["add", "other", "--lock", "a%b"]);
    assert!(wrong.one_line(2).contains("--lock"), "{}", wrong.err);
}

#[test]
fn a_certificate_may_say_which_locks_its_client_sees() {
    let nodes = Nodes::started();
    let only = ["--read", "payments/%", "--read", "ledger"];
    let added = manage(&nodes, &[&["add", "payments"], &only[..]].concat());
    assert_eq!(added.code, 0, "{}", added.err);
    let config = nodes.root().join("payments/client.toml");
    assert_eq!(run(&config, &["ls", "payments/"]).code, 0);
    for free in ["payments/7", "ledger"] {
        let said = run(&config, &["who", free]);
        assert!(said.err.contains("nobody holds"), "{}", said.err);
    }
    for hidden in [
        &["ls"][..],
        &["ls", "orders/"],
        &["ls", "--stale"],
        &["who", "orders/1"],
        &["watch", "orders/1"],
        &["watch", "--prefix", "pay"],
        &["sessions"],
    ] {
        let said = run(&config, hidden);
        let line = said.one_line(REFUSED);
        assert!(
            line.contains("gives no right to lock"),
            "{hidden:?}: {line}"
        );
    }
    // A restriction on the locks that a client may read does not restrict the locks that it may
    // acquire.
    let said = run(&config, &["lock", "orders/1", "--", "true"]);
    assert_eq!(said.code, 0, "{}", said.err);
}

fn rotate(nodes: &Nodes, flags: &[&str]) -> Said {
    let root = nodes.root();
    let root = root.to_str().expect("text");
    let all = [&["key", "rotate", root], flags].concat();
    Said::of(Process::start(lockd(&all)).wait())
}

#[test]
fn tickets_stay_verifiable_during_key_rotation() {
    let nodes = Nodes::started();
    let rotate = |flags: &[&str]| rotate(&nodes, flags);
    let gateway = nodes.root().join("gateway/client.toml");
    let verifier = || {
        let config = ClientConfig::load(&gateway).expect("a configuration");
        config.verifier().expect("keys")
    };
    let ticket = || {
        let client = &nodes.layout.clients[0];
        let said = run(client, &["lock", "a", "--", "printenv", "LOCKD_TICKET"]);
        assert_eq!(said.code, 0, "{}", said.err);
        said.out.trim().to_owned()
    };
    let (first, before) = (verifier(), ticket());
    let early = rotate(&["--sign"]);
    assert!(
        early.one_line(2).contains("without --sign"),
        "{}",
        early.err
    );
    for again in ["once", "twice"] {
        let said = rotate(&[]);
        assert_eq!(said.code, 0, "{again}: {}", said.err);
    }
    let both = verifier();
    let early = rotate(&["--finish"]);
    assert!(early.one_line(2).contains("--sign"), "{}", early.err);
    let said = rotate(&["--sign"]);
    assert_eq!(said.out.matches("ticket.key").count(), 4, "{}", said.out);
    hang_up(&nodes, "read the certificates again");
    let after = ticket();
    assert!(first.verify(&before).is_ok() && first.verify(&after).is_err());
    assert!(both.verify(&before).is_ok() && both.verify(&after).is_ok());
    assert_eq!(rotate(&["--finish"]).code, 0);
    let last = verifier();
    assert!(last.verify(&before).is_err() && last.verify(&after).is_ok());
}

#[test]
fn key_rotation_works_after_node_directories_moved() {
    let nodes = Nodes::new();
    for node in 1..=3 {
        let machine = nodes.dir.path().join(format!("machine-{node}"));
        fs::rename(nodes.home(node), machine).expect("moved");
    }
    assert_eq!(rotate(&nodes, &[]).code, 0);
    let said = rotate(&nodes, &["--sign"]);
    assert_eq!(said.code, 0, "{}", said.err);
    let key = nodes.root().join("ticket.key").display().to_string();
    for named in [&key, "every node that `lockd member ls` shows"] {
        assert!(said.out.contains(named), "{}", said.out);
    }
}

#[test]
fn half_written_ticket_key_is_never_distributed() {
    let nodes = Nodes::new();
    let [key, next] = ["ticket.key", "ticket-next.key"].map(|file| nodes.root().join(file));
    let before = fs::read(&key).expect("a key");
    fs::write(&next, "0123").expect("written");
    let refused = rotate(&nodes, &["--sign"]);
    let line = refused.one_line(2);
    assert!(line.contains("make another one, without --sign"), "{line}");
    assert_eq!(fs::read(&key).expect("a key"), before);
    for flags in [&[][..], &["--sign"], &["--finish"]] {
        let said = rotate(&nodes, flags);
        assert_eq!(said.code, 0, "{flags:?}: {}", said.err);
    }
    assert_ne!(fs::read(&key).expect("a key"), before);
}

#[test]
fn another_cells_revocation_list_changes_nothing() {
    let (nodes, other) = (Nodes::started(), Nodes::new());
    let list = |nodes: &Nodes, node| nodes.home(node).join("crl.pem");
    for node in 1..=3 {
        fs::copy(list(&other, node), list(&nodes, node)).expect("copied");
    }
    hang_up(&nodes, "the certificates stay as they were");
    assert!(nodes.log(1).contains("crl.pem"), "{}", nodes.log(1));
    let client = &nodes.layout.clients[0];
    assert_eq!(run(client, &["lock", "a", "--", "true"]).code, 0);
}

fn is_revoked(nodes: &Nodes, name: &str) -> bool {
    let certificate = nodes.root().join(name).join("cert.pem");
    let renewed = renew(&nodes.root(), nodes.layout.cell, &[certificate], None);
    renewed.is_err_and(|error| error.to_string().contains("has been revoked"))
}

#[test]
fn concurrent_revocations_are_all_listed() {
    let names: Vec<String> = (1..=8).map(|number| format!("client-{number}")).collect();
    let nodes = Nodes::made_with(&InitOptions {
        clients: names.clone(),
        ..InitOptions::default()
    });
    let (root, cell) = (&nodes.root(), nodes.layout.cell);
    std::thread::scope(|scope| {
        for name in &names {
            scope.spawn(move || revoke(root, cell, name).expect("revoked"));
        }
    });
    for name in &names {
        assert!(is_revoked(&nodes, name), "{name}");
    }
}

#[test]
fn revocation_keeps_lists_of_other_authorities() {
    let (nodes, other) = (Nodes::new(), Nodes::new());
    let read = |path: &Path| fs::read_to_string(path).expect("a list");
    let (root, cell) = (nodes.root(), nodes.layout.cell);
    revoke(&root, cell, "gateway").expect("revoked");
    let (path, foreign) = (root.join("crl.pem"), read(&other.home(1).join("crl.pem")));
    fs::write(&path, format!("{foreign}{}", read(&path))).expect("written");
    revoke(&root, cell, "client").expect("revoked");
    let lists = read(&nodes.home(1).join("crl.pem"));
    assert!(lists.contains(foreign.trim()), "{lists}");
    assert_eq!(lists.matches("BEGIN X509 CRL").count(), 2, "{lists}");
    assert!(is_revoked(&nodes, "gateway") && is_revoked(&nodes, "client"));
}

#[test]
fn invalid_add_or_revoke_is_refused_with_a_remedy() {
    let nodes = Nodes::new();
    for (arguments, wanted) in [
        (&["add", "Payments"][..], "lower-case"),
        (&["add", "client"], "exists"),
        (&["revoke", "nobody"], "nobody/cert.pem"),
    ] {
        let said = manage(&nodes, arguments);
        let line = said.one_line(2);
        assert!(line.contains(wanted), "{line}");
    }
    let operator = manage(&nodes, &["add", "alice", "--operator"]);
    assert_eq!(operator.code, 0, "{}", operator.err);
}
