//! Runs the commands of `docs/trial.md` as one script, on a private server.

use std::net::TcpListener;
use std::path::Path;
use std::process::{Command, Output};

use lockd_testbed::manual::all_blocks;
use lockd_testbed::postgres;

use crate::common::{binaries, printed};

const PAGE: &str = include_str!("../../../docs/trial.md");

/// Returns the commands with this test's addresses. The programs are already built.
fn script(server_port: u16) -> String {
    // No outgoing connection takes a port on this address before the gateway does.
    let gateway = TcpListener::bind("127.0.0.78:0")
        .unwrap()
        .local_addr()
        .unwrap();
    let commands: String = all_blocks(PAGE, "sh")
        .into_iter()
        .filter(|it| !it.starts_with("cargo"))
        .collect();
    commands
        .replace("127.0.0.1:5432", &format!("127.0.0.1:{server_port}"))
        .replace("127.0.0.1:6543", &gateway.to_string())
        .replace("--background", &format!("--background --listen {gateway}"))
}

fn run(script: &str, directory: &Path) -> Output {
    let path = std::env::var("PATH").unwrap_or_default();
    let ours = [binaries(), postgres::programs().unwrap()];
    let ours: Vec<String> = ours.iter().map(|path| path.display().to_string()).collect();
    Command::new("bash")
        .args(["-ec", script])
        .current_dir(directory)
        .env("PATH", format!("{}:{path}", ours.join(":")))
        .output()
        .unwrap()
}

#[test]
fn the_commands_of_the_trial_lead_to_a_refused_write() {
    let server = postgres::start(&Default::default()).unwrap();
    let directory = tempfile::tempdir().unwrap();
    let output = run(&script(server.port()), directory.path());
    let files_left = std::fs::read_dir(&directory).unwrap().count();
    run("gateway dev --stop", directory.path());
    let shown = printed(&output);
    assert!(output.status.success() && files_left == 0, "{shown}");
    assert!(shown.contains("(2 rows)"), "{shown}");
    // The gateway takes tokens too, so their numbers may differ.
    let without_digits = |text: &str| text.replace(char::is_numeric, "");
    let promised = all_blocks(PAGE, "text").into_iter().flat_map(str::lines);
    for expected in promised.chain(["REFUSED", "uninstalled"]) {
        assert!(
            without_digits(&shown).contains(&without_digits(expected)),
            "{expected:?} is missing in:\n{shown}"
        );
    }
}
