//! A program that uses rustls with its default features, beside the client's feature `aws-lc-rs`.
//!
//! Cargo unifies features, and our own programs have ring, so this builds a project of its own.

use std::fs;
use std::path::Path;
use std::process::Command;

use lockd::dev::DevCell;

const MANIFEST: &str = r#"
[package]
name = "own-tls"
edition = "2024"

[workspace]

[dependencies]
lockd-client = { path = "CLIENT", default-features = false, features = ["aws-lc-rs"] }
rustls = "0.23"

[profile.dev]
debug = false
incremental = false
"#;

const PROGRAM: &str = r#"
fn main() -> Result<(), Box<dyn std::error::Error>> {
    // This panics if rustls has two providers.
    let _ = rustls::ClientConfig::builder();
    let builder = lockd_client::Client::builder().config_from_env()?;
    let builder = builder.connect_timeout(std::time::Duration::from_secs(60));
    builder.connect_blocking()?.lock("job").acquire()?.release()?;
    Ok(())
}
"#;

#[test]
#[ignore = "builds the client a second time"]
fn the_programs_own_tls_starts_and_the_client_connects() {
    let client = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let project = Path::new(env!("CARGO_TARGET_TMPDIR")).join("own-tls");
    let manifest = MANIFEST.replace("CLIENT", client.to_str().unwrap());
    fs::create_dir_all(project.join("src")).unwrap();
    fs::write(project.join("Cargo.toml"), manifest).unwrap();
    fs::write(project.join("src/main.rs"), PROGRAM).unwrap();
    fs::copy(client.join("../../Cargo.lock"), project.join("Cargo.lock")).unwrap();
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(["build", "--quiet", "--target-dir=target"]);
    assert!(cargo.current_dir(&project).status().unwrap().success());

    let cell = DevCell::start(None).unwrap();
    for transport in ["quic", "tcp"] {
        let mut program = Command::new(project.join("target/debug/own-tls"));
        program.env("LOCKD_CONFIG", cell.client_config());
        let output = program.env("LOCKD_TRANSPORT", transport).output().unwrap();
        assert!(output.status.success(), "{transport}: {output:?}");
    }
}
