//! Installs the output of `cargo xtask dist` outside the checkout, without Rust on the `PATH`. Each
//! client's example then runs through the packaged gateway, and a paused holder must write nothing.
//!
//! The steps are shell scripts in `packaged/`, because they are the commands that a user types.
// Allow `unwrap` in helpers outside test functions too: a panic there fails the calling test.
#![allow(clippy::unwrap_used)]

use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;
use std::{env, fs};

use lockd_testbed::{free_ports, postgres};

#[test]
#[ignore = "needs the packages: run `cargo xtask dist --test`"]
fn packaged_static_program_resolves_names_in_any_root() {
    run("static.sh");
}

#[test]
#[ignore = "needs the packages: run `cargo xtask dist --test`"]
fn packaged_programs_run_under_each_name() {
    run("programs.sh");
}

#[test]
#[ignore = "needs the packages: run `cargo xtask dist --test`"]
fn packaged_python_client_fences_its_example() {
    run("python.sh");
}

#[test]
#[ignore = "needs the packages: run `cargo xtask dist --test`"]
fn packaged_node_client_fences_its_example() {
    run("node.sh");
}

#[test]
#[ignore = "needs the packages: run `cargo xtask dist --test`"]
fn packaged_java_client_fences_its_example() {
    run("java.sh");
}

/// Runs a script in an empty directory, with a PostgreSQL server of its own.
fn run(script: &str) {
    let xtask = Path::new(env!("CARGO_MANIFEST_DIR"));
    let (directory, programs) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    link_programs_except_rust(programs.path());
    let server = postgres::start(&Default::default()).unwrap();
    let output = Command::new("bash")
        .arg(xtask.join("tests/packaged").join(script))
        .current_dir(&directory)
        .env("PATH", programs.path())
        .env("PACKAGES", xtask.join("../target/dist/packages"))
        .env("EXAMPLES", xtask.join("../examples"))
        .env("VERSION", env!("CARGO_PKG_VERSION"))
        .env("SERVER_URL", server.url("postgres", "postgres"))
        .env("GATEWAY_PORT", free_ports(1).unwrap()[0].to_string())
        .output()
        .unwrap();
    print!("{}", String::from_utf8_lossy(&output.stdout));
    eprint!("{}", String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success(), "{script} failed");
}

/// Links each program of the `PATH` into `to`. Dropping directories from the `PATH` would not do,
/// because Rust may be in `/usr/bin`.
fn link_programs_except_rust(to: &Path) {
    let path = env::var_os("PATH").unwrap();
    let directories = env::split_paths(&path).chain(postgres::programs());
    for program in directories.flat_map(fs::read_dir).flatten().flatten() {
        let name = program.file_name().to_string_lossy().into_owned();
        let link = to.join(&name);
        if !name.starts_with("cargo") && !name.starts_with("rust") && !link.is_symlink() {
            symlink(program.path(), link).unwrap();
        }
    }
}
