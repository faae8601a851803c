//! The install scripts and `gateway` programs of the releases, for the tests of upgrades.

use std::path::{Path, PathBuf};
use std::process::Command;

use super::{GatewayProcess, start_with};

/// Returns a release's install script by its name, such as `postgres_0.11.0`. `cargo xtask fences`
/// prints and adds them.
pub fn captured(name: &str) -> &'static str {
    let archive = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/released.tar.xz");
    let mut tar = Command::new("tar");
    tar.args(["-xJOf", archive, &format!("{name}.sql")]);
    let output = tar.output().unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{name}: {error}");
    String::from_utf8(output.stdout).unwrap().leak()
}

/// A `gateway` executable.
pub struct Program(PathBuf);

impl Program {
    pub fn released() -> Program {
        let directory = std::env::var_os("LOCKD_RELEASED").expect("LOCKD_RELEASED is set");
        Program(PathBuf::from(directory).join("gateway"))
    }

    pub fn current() -> Program {
        Program(env!("CARGO_BIN_EXE_gateway").into())
    }

    /// Runs a command, and returns its exit code and all its output.
    pub fn run(&self, arguments: &[&str], config: &Path) -> (Option<i32>, String) {
        let mut command = Command::new(&self.0);
        let output = command.args(arguments).arg("--config").arg(config).output();
        let output = output.unwrap();
        let said = String::from_utf8([output.stdout, output.stderr].concat());
        (output.status.code(), said.unwrap())
    }

    pub fn install(&self, config: &Path, admin_url: &str) {
        let install = ["install", "--backups-prepared", "--admin", admin_url];
        let (code, said) = self.run(&install, config);
        assert_eq!(code, Some(0), "{said}");
    }

    /// Runs `gateway check`, which must find no problem.
    pub fn check(&self, config: &Path) {
        let (code, said) = self.run(&["check"], config);
        assert_eq!(code, Some(0), "{said}");
    }

    pub fn serve(&self, config: &Path) -> GatewayProcess {
        let mut serve = Command::new(&self.0);
        serve.args(["serve", "--config"]).arg(config);
        start_with(serve)
    }
}
