//! The commands that `lockd` prints can be pasted into a shell.

use std::process::Command;

use crate::cli_support::{Cell, Process, Said, lockd};

/// Returns the word that a shell reads after each `marker` in `text`.
fn words_after(marker: &str, text: &str) -> Vec<String> {
    let rests = text.lines().filter_map(|line| line.split_once(marker));
    let word = |(_, rest): (&str, &str)| {
        let script = format!(
            "set -- {}; printf %s \"$1\"",
            rest.split('`').next().unwrap()
        );
        let output = Command::new("sh").args(["-c", &script]).output().unwrap();
        String::from_utf8(output.stdout).unwrap()
    };
    let words = Vec::from_iter(rests.map(word));
    assert!(!words.is_empty(), "{text}");
    words
}

#[test]
fn printed_paths_are_quoted() {
    let home = tempfile::tempdir().unwrap();
    let run = |arguments: &[&str]| {
        let mut command = lockd(arguments);
        command.current_dir(&home);
        let said = Said::of(Process::start(command).wait());
        said.out + &said.err
    };
    let (cell, gateway) = ("the team's $cell", "my gateway.toml");
    std::fs::write(home.path().join(gateway), "listen = '127.0.0.1:1'").unwrap();
    for (marker, text) in [
        ("--config ", run(&["init", cell, "--nodes", "1"])),
        ("--config ", run(&["client", "add", cell, "web"])),
        ("--config ", run(&["check-config", gateway])),
        (
            "rotate ",
            run(&["key", "rotate", cell, "--finish", "--force"]),
        ),
    ] {
        for word in words_after(marker, &text) {
            let exists = !word.is_empty() && home.path().join(&word).exists();
            assert!(exists, "{word:?} in {text}");
        }
    }
}

#[test]
fn the_name_that_continues_a_list_is_quoted() {
    let cell = Cell::start();
    let _holder = cell.lock(&["o'brien *", "z"], "sleep 30");
    let first = cell.run(&["ls", "--limit", "1"]).out;
    assert_eq!(words_after("--after ", &first), ["o'brien *"]);
}
