//! Tests input files with other encodings or line endings, and extreme sizes and durations.

use std::fs;

use lockd::limits::AGENT_REQUEST_BYTES_MAX;
use serde_json::json;

use crate::agent::Agent;
use crate::agent::keeping::ask;
use crate::cli_support::Cell;
use crate::nodes::Nodes;

#[test]
fn credentials_are_read_however_an_editor_saved_them() {
    let editors: [fn(&str) -> Vec<u8>; 3] = [
        |text| format!("\u{feff}{text}").into(),
        |text| format!("  {}", text.replace('\n', " \r\n  ")).into(),
        |text| {
            format!("\u{feff}{text}")
                .encode_utf16()
                .flat_map(u16::to_le_bytes)
                .collect()
        },
    ];
    for save in editors {
        let nodes = Nodes::of(1);
        assert_eq!(nodes.run_line("client revoke cell client").code, 0);
        let files = "ca.pem ca-key.pem crl.pem ticket.key node-1/crl.pem node-1/ticket.key";
        for path in files.split(' ').map(|file| nodes.root().join(file)) {
            fs::write(&path, save(&fs::read_to_string(&path).unwrap())).unwrap();
        }
        for line in [
            "check-config cell/node-1/node.toml",
            "client add cell newer",
            "cert renew cell",
            "backup --config cell/node-1/node.toml --to backup --cell cell",
            "restore backup restored --cell cell --without-locks",
        ] {
            let said = nodes.run_line(line);
            assert_eq!(said.code, 0, "{line}: {}", said.err);
        }
        assert!(nodes.run_line("client ls restored").out.contains("revoked"));
    }
}

#[test]
fn a_script_with_windows_line_ends_is_not_called_missing() {
    let cell = Cell::start();
    let script = cell.config.with_file_name("my job");
    for (text, fault) in [
        ("#!/bin/sh\r\ntrue\r\n", "needs Unix line ends"),
        ("#!/removed/python\n", "missing interpreter"),
    ] {
        // Let a shell write the script. If this process did, another test's child could inherit
        // the open file, and exec would fail with ETXTBSY.
        let write = "printf %s \"$1\" >\"$0\"; chmod +x \"$0\"; exec \"$2\" lock b -- \"$0\"";
        let (script, lockd) = (script.to_str().unwrap(), env!("CARGO_BIN_EXE_lockd"));
        let said = cell.run(&["lock", "a", "--", "sh", "-c", write, script, text, lockd]);
        assert!(said.one_line(127).contains(fault), "{}", said.err);
    }
}

#[test]
fn huge_credentials_are_refused() {
    for name in ["crl.pem", "ticket.key"] {
        let nodes = Nodes::of(1);
        let file = fs::File::create(nodes.home(1).join(name)).unwrap();
        file.set_len(5 << 20).unwrap();
        let said = nodes.run_line("check-config cell/node-1/node.toml");
        assert!(said.one_line(2).contains("too many"), "{}", said.err);
    }
}

#[test]
fn extreme_durations_and_bodies_get_an_answer() {
    let cell = Cell::start();
    let agent = Agent::start(&cell, &[]);
    for (wait, code, status) in [
        ("18446744073709551615s 1000ms", 2, 400),
        ("18446744073709551615.5s500ms x", 2, 400),
        ("18446744073709551615s 1000.0000001ms", 2, 400),
        ("18446744073709551615s", 0, 200),
        ("1M", 2, 400),
        ("1month", 0, 200),
        ("1 m 0.5s 3µs", 0, 200),
    ] {
        let said = cell.run(&["lock", "a", "--wait", wait, "--", "true"]);
        assert_eq!(said.code, code, "{wait}: {}", said.err);
        let wanted = json!({ "lock": wait, "wait": wait, "hold": "1m" }).to_string();
        assert_eq!(ask(&agent, "POST", "/locks", &wanted).0, status, "{wait}");
    }
    let body = " ".repeat(AGENT_REQUEST_BYTES_MAX + 1);
    let (status, refusal) = ask(&agent, "POST", "/locks", &body);
    assert!(
        status == 400 && refusal.to_string().contains("256 KiB"),
        "{refusal}"
    );
}
