//! The files that `lockd setup` writes, keeps and refuses. No node runs in these tests.

use std::path::Path;

use super::{Host, list, new_cell};

const SETUP: &str = "lockd setup node-1 --job-user job";

#[test]
fn setup_installs_files_with_their_owners_and_starts_the_unit() {
    let host = Host::with(&new_cell().home(1));
    host.sh(r"mkdir -p bin run/systemd/system
        printf '#!/bin/sh\necho $* >>calls; test -e unit' >bin/systemctl; chmod +x bin/systemctl");
    let before = list(host.root.path());
    let plan = host.sh(&format!("{SETUP} --dry-run")).out;
    assert!(before == list(host.root.path()));

    let failed = host.run(&format!("umask 077; {SETUP}"));
    assert!(failed.one_line(125).contains("journalctl -u lockd@1"));
    let planned = plan.lines().filter_map(|it| it.strip_prefix("would "));
    assert_eq!(Vec::from_iter(planned), Vec::from_iter(failed.out.lines()));
    let said = host.sh(&format!("touch unit; {SETUP}"));
    assert_eq!(said.err, "");
    assert_eq!(host.read("calls"), "enable --now lockd@1\n".repeat(2));
    for part in [
        "[\"127.0.0.1:9188\"]",
        "\nPATH=",
        "\nLOCKD_CONFIG=",
        "* lockd once nightly",
    ] {
        assert!(said.out.contains(part), "{}", said.out);
    }

    let all = list(host.root.path()).0;
    let own = all[Path::new("etc")].0;
    for (name, owner, mode) in [
        ("etc/lockd", host.service, 0o750),
        ("etc/lockd/node-1/key.pem", host.service, 0o600),
        ("etc/lockd/node-1/ticket.key", host.service, 0o600),
        ("etc/lockd/gateway/key.pem", host.service, 0o600),
        ("var/lib", own, 0o755),
        ("var/lib/lockd/node-1/data", host.service, 0o700),
        ("var/lib/lockd/node-1/data/identity", host.service, 0o600),
        ("etc/lockd-client", own, 0o755),
        ("etc/lockd-client/client.toml", own, 0o644),
        ("etc/lockd-client/key.pem", host.job, 0o600),
    ] {
        let found = &all[Path::new(name)];
        assert_eq!((found.0, found.1), (owner, mode), "{name}");
    }
    assert!(
        !all.keys()
            .any(|it| it.starts_with("node-1") || it.ends_with("ca-key.pem"))
    );
    host.sh("echo other:x:7402:7402 >>etc/passwd");
    host.assert_refuses("lockd setup node-1 --job-user other", "chown 7402");
    host.assert_refuses("lockd setup node-1 --job-user typo", "no account");
}

/// Every change ends with one of the system calls at which this test kills the command.
#[test]
fn setup_that_is_killed_at_any_step_can_be_repeated() {
    let nodes = new_cell();
    let host = Host::with(&nodes.home(1));
    host.sh(SETUP);
    let expected = list(host.root.path());
    for call in ["fsync", "/^unlink"] {
        for count in 1.. {
            host.sh("rm -r etc/lockd* var");
            host.receive(&nodes.home(1));
            let inject = format!("-e trace={call} -e inject={call}:signal=KILL:when={count}");
            let said = host.run(&format!("strace -o /dev/null {inject} {SETUP} || exit"));
            if said.code == 0 {
                assert!(count > 10, "{call} was called only {count} times");
                break;
            }
            assert_eq!(said.code, 137, "{}", said.err);
            let startable = ["node-1/data/identity", "etc/lockd/node-1/node.toml"];
            assert!(
                !startable.iter().all(|it| host.path(it).exists()),
                "{call} {count}"
            );
            assert_eq!(host.sh(SETUP).err, "", "{call} {count}");
            assert!(list(host.root.path()) == expected, "{call} {count}");
        }
    }
}

#[test]
fn setup_preserves_edits_from_before_and_after_its_first_run() {
    let nodes = new_cell();
    let host = Host::with(&nodes.home(1));
    host.sh(r#"sed -i '1i # ours\nmetrics = "0.0.0.0:9"' node-1/node.toml; echo x >node-1/notes"#);
    let said = host.sh(SETUP).out;
    assert!(
        said.contains("[\"127.0.0.1:9\"]") && said.contains("Start it with: "),
        "{said}"
    );
    let config = host.read("etc/lockd/node-1/node.toml");
    assert!(
        config.starts_with("# ours\nmetrics = \"0.0.0.0:9\"\n"),
        "{config}"
    );
    assert_eq!(host.read("etc/lockd/node-1/notes"), "x\n");

    host.sh(
        "echo '# edited' | tee -a etc/lockd*/*.toml etc/lockd/*/*.toml
        chmod 640 etc/lockd-client/key.pem",
    );
    let installed = || [list(&host.path("etc")), list(&host.path("var"))];
    let before = installed();
    host.receive(&nodes.home(1));
    let said = host.sh(&format!("{SETUP} --metrics 10")).err;
    assert_eq!(said.matches("stays in use").count(), 3, "{said}");
    assert!(said.contains("--metrics is not applied"), "{said}");
    assert!(host.path("node-1/client/key.pem").exists() && !host.path("node-1/data").exists());
    host.sh("lockd setup etc/lockd/node-1 --job-user job");
    assert!(before == installed());
}

#[test]
fn setup_refuses_to_create_replace_or_endanger_data() {
    let (nodes, other) = (new_cell(), new_cell());
    let (own, foreign) = (nodes.root(), other.root());
    drop(nodes.store_at_rest(2));
    let again = format!("{SETUP}; cp -r {own:?}/node-1 .");
    let state = "var/lib/lockd/node-1";
    let cases: [(&str, &str); 17] = [
        (&format!("rm node-1/data/log*; {again}"), "lacks a part"),
        ("rm -r node-1", "has no node.toml"),
        ("rm -r node-1/data", "never creates"),
        (&format!("{again}; rm -r var"), "member prepare"),
        (&format!("{again}; rm {state}/data/*"), "member prepare"),
        (&format!("mkdir -p {state}/data"), "member prepare"),
        (
            &format!("mkdir -p {state}; cp -r {foreign:?}/node-1/data {state}"),
            "never replaces",
        ),
        (
            &format!("mkdir -p {state}; ln -s $PWD/node-1/data {state}"),
            "as it is",
        ),
        ("mv node-1 etc/lockd; ln -s etc/lockd/node-1 .", "as it is"),
        (
            &format!("rm -r node-1; cp -r {own:?}/node-2 node-1"),
            "has been used",
        ),
        (&format!("cp -r {own:?}/node-3/data node-1"), "another node"),
        (
            &format!("{SETUP}; cp -r {foreign:?}/node-1 ."),
            "another cell",
        ),
        (
            &format!("cp -r {foreign:?}/client etc/lockd-client"),
            "another cell",
        ),
        (&format!("cp {own:?}/ca-key.pem node-1"), "ca-key.pem"),
        (
            "sed -i 's|\"data\"|\"other\"|' node-1/node.toml",
            "another volume",
        ),
        (
            "sed -i 's|ca.pem|client/ca.pem|' node-1/node.toml",
            "after the move",
        ),
        ("ln -s ../etc node-1/link", "a link"),
    ];
    for (change, reason) in cases {
        let host = Host::with(&nodes.home(1));
        host.sh(&format!("mkdir etc/lockd; {change}"));
        host.assert_refuses(SETUP, reason);
    }
    let host = Host::with(&nodes.home(1));
    host.sh("mkdir etc/lockd; sed -i 's/127[.0-9]*:/203.0.113.77:/' node-1/node.toml");
    host.assert_refuses(SETUP, "not this machine");
}

#[test]
fn missing_or_untrusted_identities_can_be_installed_later() {
    let (nodes, other) = (new_cell(), new_cell());
    let host = Host::with(&nodes.home(1));
    let (own, foreign) = (nodes.root(), other.root());
    host.sh(&format!(
        "rm -r node-1/gateway; cp {foreign:?}/client/*.pem node-1/client"
    ));
    let said = host.sh(SETUP);
    assert_eq!(
        said.err.matches("is not installed").count(),
        2,
        "{}",
        said.err
    );
    assert!(!said.out.contains("crontab"), "{}", said.out);
    host.sh(&format!("cp -r {own:?}/client {own:?}/gateway node-1"));
    assert!(host.sh(SETUP).out.contains("crontab"));
    assert!(host.path("etc/lockd/gateway/key.pem").exists() && !host.path("node-1").exists());
}

#[test]
fn setup_takes_only_the_data_out_of_the_directory_of_the_cell() {
    let host = Host::with(&new_cell().root());
    host.sh("lockd setup cell/node-1 --job-user job");
    assert!(!host.path("cell/node-1/data").exists());
    assert!(
        host.sh("lockd cert renew cell")
            .out
            .contains("gateway-node-1")
    );
}
