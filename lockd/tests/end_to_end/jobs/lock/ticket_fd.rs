//! The flag `--ticket-fd` of `lockd lock`, which keeps the ticket out of the environment.

use std::process::Stdio;

use super::cell_said;
use crate::cli_support::Cell;

#[test]
fn ticket_fd_keeps_ticket_out_of_the_environment() {
    let cell = Cell::start();
    let lockd = env!("CARGO_BIN_EXE_lockd");
    // The command inherits only the reading end of the ticket's pipe, so `cat` reaches end of file.
    let inside = "cat <&4; env; test ! -e /proc/$$/fd/3 && echo alone";
    let script = format!(
        "LOCKD_TICKET=outer exec {lockd} lock a --ticket-fd 3 -- sh -c '{inside}' 3>{0} 4<{0}",
        "\"$pipe\""
    );
    let dir = tempfile::tempdir().expect("a directory");
    let pipe = dir.path().join("pipe");
    let mut command = std::process::Command::new("sh");
    // Open the pipe for reading and writing first, since opening one end alone would block.
    command.args([
        "-c",
        &format!("mkfifo \"$pipe\"; exec 9<>\"$pipe\"; {script} 9>&-"),
    ]);
    command
        .env("pipe", &pipe)
        .env("LOCKD_CONFIG", &cell.config)
        .stdin(Stdio::null());
    let said = cell_said(command);
    assert_eq!(said.code, 0, "{}", said.err);
    let ticket = said.out.lines().next().expect("a line");
    let config = lockd_client::ClientConfig::load(&cell.config).expect("readable");
    let verified = config.verifier().expect("keys").verify(ticket);
    assert_eq!(verified.expect("genuine").lock.as_str(), "a");
    assert!(!said.out.contains("LOCKD_TICKET"), "{}", said.out);
    assert_eq!(said.out.matches("lk1.").count(), 1, "{}", said.out);
    assert!(said.out.contains("\"ticket\":null"), "{}", said.out);
    assert!(said.out.ends_with("alone\n"), "{}", said.out);
}

#[test]
fn unwritable_ticket_fd_is_refused() {
    let cell = Cell::start();
    let flag = |fd: &'static str| ["lock", "a", "--ticket-fd", fd, "--", "true"];
    let standard = cell.run(&flag("1"));
    assert!(standard.one_line(2).contains("--ticket-fd 1"));
    let closed = cell.run(&flag("42"));
    assert!(closed.one_line(2).contains("not open"));
    let lockd = env!("CARGO_BIN_EXE_lockd");
    let mut command = std::process::Command::new("sh");
    command.args([
        "-c",
        &format!("{lockd} lock a --ticket-fd 3 -- true 3</dev/null"),
    ]);
    command.env("LOCKD_CONFIG", &cell.config);
    let reading = cell_said(command);
    assert!(reading.one_line(2).contains("reading only"));
}

#[test]
fn ticket_is_appended_to_its_file() {
    let cell = Cell::start();
    let file = cell.config.with_file_name("tickets");
    let lockd = env!("CARGO_BIN_EXE_lockd");
    let script = format!("echo first >&3; exec {lockd} lock a --ticket-fd 3 -- true");
    let mut command = std::process::Command::new("sh");
    command.args(["-c", &format!("exec 3>\"$file\"; {script}")]);
    command.env("file", &file).env("LOCKD_CONFIG", &cell.config);
    let said = cell_said(command);
    assert_eq!(said.code, 0, "{}", said.err);
    let written = std::fs::read_to_string(&file).expect("readable");
    assert!(written.starts_with("first\nlk1."), "{written}");
}
