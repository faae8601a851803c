//! `cargo xtask macos`: compiles the programs and client packages for Apple silicon, on
//! Linux. Zig is the C compiler and the linker. Nothing is run.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::{Failure, packages, step, workspace_root};

const TARGET: &str = "aarch64-apple-darwin";

/// The cross-linker and its wrapper for cargo, from PyPI.
const ZIG: [&str; 2] = ["ziglang==0.15.2", "cargo-zigbuild"];

/// The Rust version to take from conda-forge: the oldest that builds the workspace.
const CONDA_RUST: &str = env!("CARGO_PKG_RUST_VERSION");

/// The directory and the arguments of each cargo command. The gateway's PostgreSQL driver needs
/// Apple's frameworks, which Zig does not have, so programs that contain the driver are not linked.
const BUILDS: [(&str, &[&str]); 4] = [
    (".", &["check", "--package=gateway", "--package=demo"]),
    (".", &["build", "--package=lockd"]),
    ("lockd/client/node", &["build"]),
    ("lockd/client/python", &["check"]),
];

pub(crate) fn check() -> Result<(), Failure> {
    let root = workspace_root();
    let tools = root.join("target/macos");
    let mut path = vec![provide_zig(&tools)?];
    path.extend(provide_rust(&tools)?);
    path.extend(std::env::split_paths(
        &std::env::var_os("PATH").unwrap_or_default(),
    ));
    let path = std::env::join_paths(path).map_err(|error| Failure(format!("PATH: {error}")))?;
    for (directory, arguments) in BUILDS {
        let mut build = Command::new("cargo-zigbuild");
        build.args(arguments).args(["--locked", "--target", TARGET]);
        // `CARGO` names the toolchain that built this program, which may lack the target.
        build.env_remove("CARGO").env("PATH", &path);
        build.env("CARGO_TARGET_DIR", tools.join("build"));
        step::run(build.current_dir(root.join(directory)))?;
    }
    Ok(())
}

/// Installs [`ZIG`] below `tools`, and returns the directory of its programs.
fn provide_zig(tools: &Path) -> Result<PathBuf, Failure> {
    let environment = tools.join("zig");
    let programs = environment.join("bin");
    if !programs.join("cargo-zigbuild").exists() {
        step::run(
            Command::new("python3")
                .args(["-m", "venv"])
                .arg(&environment),
        )?;
        step::run(
            Command::new(programs.join("pip"))
                .args(["install", "--quiet"])
                .args(ZIG),
        )?;
    }
    Ok(programs)
}

/// Installs the standard library of [`TARGET`]. Returns the directory of another toolchain, if
/// rustup cannot add the target to the current one.
fn provide_rust(tools: &Path) -> Result<Option<PathBuf>, Failure> {
    let environment = tools.join("rust");
    if !environment.join("bin/rustc").exists() {
        let added = step::run(Command::new("rustup").args(["target", "add", TARGET]));
        if added.is_ok() || !packages::has("micromamba") {
            return added.map(|()| None);
        }
        let host = format!("rust-std-{}-unknown-linux-gnu", std::env::consts::ARCH);
        let mut create = Command::new("micromamba");
        create.args([
            "create",
            "--quiet",
            "--yes",
            "--no-deps",
            "--channel=conda-forge",
        ]);
        create.arg("--prefix").arg(&environment);
        for package in ["rust", &host, &format!("rust-std-{TARGET}")] {
            create.arg(format!("{package}={CONDA_RUST}"));
        }
        step::run(&mut create)?;
    }
    Ok(Some(environment.join("bin")))
}
