//! Runs the `gateway` program of a release beside the current one, for the tests of upgrades.

use std::path::{Path, PathBuf};
use std::process::Command;

use super::{GatewayProcess, start_with};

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

    pub fn install(&self, config: &Path, admin_url: &str) {
        let mut install = Command::new(&self.0);
        install.args(["install", "--admin", admin_url, "--config"]);
        let output = install.arg(config).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }

    /// Runs `gateway check`, which must find no problem.
    pub fn check(&self, config: &Path) {
        let mut check = Command::new(&self.0);
        let output = check
            .args(["check", "--config"])
            .arg(config)
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
    }

    pub fn serve(&self, config: &Path) -> GatewayProcess {
        let mut serve = Command::new(&self.0);
        serve.args(["serve", "--config"]).arg(config);
        start_with(serve)
    }
}
