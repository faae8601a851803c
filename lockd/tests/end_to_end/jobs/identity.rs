//! A job's clients get the identity that `lockd lock` or `lockd once` has found.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

use crate::cli_support::{Cell, Process, Said, lockd};

/// Leaves its directory, takes a further lock, and prints the variables that name its identity.
const JOB: &str =
    r#"cd / && "$0" lock inner -- true && echo "${LOCKD_CONFIG-}|${LOCKD_IDENTITY-}""#;

const LOCK: &[&str] = &["lock", "outer"];

#[test]
fn a_job_finds_the_identity_from_any_directory_however_the_command_found_it() {
    let (cell, root) = (Cell::start(), tempfile::tempdir().unwrap());
    let root = root.path().canonicalize().unwrap();
    let file = cell.config.canonicalize().unwrap();
    let own = file.parent().unwrap();
    let identity = cell.run(&["client", "export"]).out.trim().to_owned();
    let assert_gets = |command: Command, expected: &Path| {
        let said = run(command);
        assert_eq!(said.out, format!("{}|\n", expected.display()));
        assert_eq!(said.err, "");
    };

    let once = ["once", "nightly", "--every", "1h"];
    for subcommand in [LOCK, &once] {
        assert_gets(job(own, subcommand, &[]), &file);
    }
    let flag = ["lock", "outer", "--config", "client.toml"];
    assert_gets(job(own, &flag, &[("LOCKD_CONFIG", "missing")]), &file);
    assert_gets(job(own, &flag, &[("LOCKD_IDENTITY", &identity)]), &file);
    let said = run(job(own, LOCK, &[("LOCKD_IDENTITY", &identity)]));
    assert_eq!(said.out, format!("|{identity}\n"));

    // A link stays in the path, unless `..` follows it.
    let installed = root.join("etc/lockd-client/client.toml");
    fs::create_dir(root.join("etc")).unwrap();
    symlink(own, installed.parent().unwrap()).unwrap();
    let machine = [("LOCKD_ROOT", root.to_str().unwrap())];
    assert_gets(job(&root, LOCK, &machine), &installed);
    let relative = [("LOCKD_CONFIG", "etc/lockd-client/client.toml")];
    assert_gets(job(&root, LOCK, &relative), &installed);
    let upwards = [("LOCKD_CONFIG", "etc/lockd-client/../client/client.toml")];
    assert_gets(job(&root, LOCK, &upwards), &file);
}

#[test]
fn a_flag_that_takes_the_job_to_another_cell_is_reported() {
    let (cell, other) = (Cell::start(), Cell::start());
    let file = cell.config.to_str().unwrap();
    let variable = [("LOCKD_CONFIG", other.config.to_str().unwrap())];
    let flag = ["lock", "outer", "--config", file];
    let said = run(job(Path::new("/"), &flag, &variable));
    assert_eq!(said.out, format!("{file}|\n"));
    assert!(said.one_line(0).contains("LOCKD_CONFIG names another cell"));
}

fn job(directory: &Path, arguments: &[&str], variables: &[(&str, &str)]) -> Command {
    let mut command = lockd(arguments);
    command.args(["--", "sh", "-c", JOB, env!("CARGO_BIN_EXE_lockd")]);
    command
        .current_dir(directory)
        .envs(variables.iter().copied());
    command
}

fn run(command: Command) -> Said {
    let said = Said::of(Process::start(command).wait());
    assert_eq!(said.code, 0, "{}", said.err);
    said
}
