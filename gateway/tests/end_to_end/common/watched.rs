//! A gateway process whose log and monitoring pages a test can read.

use std::fs::{self, File};
use std::ops::{Deref, DerefMut};
use std::path::PathBuf;
use std::process::{Command, Stdio};

use rustix::process::Signal;
use tempfile::TempDir;

use super::{
    GatewayConfig, GatewayProcess, run_gateway, start_logging, until, write_client_config,
};
use crate::monitoring::{get, metric};

const METRICS: &str = "metrics = 'unix:metrics'";

/// A gateway process with a directory of its own, for its configuration, log and metrics socket.
pub struct Watched {
    process: GatewayProcess,
    pub dir: TempDir,
}

impl Watched {
    /// Starts the gateway. The test's tasks, such as forwarders, keep running meanwhile.
    pub async fn start(settings: GatewayConfig) -> Watched {
        Watched::start_in(tempfile::tempdir().unwrap(), settings).await
    }

    /// Like [`Watched::start`], but the log has more than warnings.
    pub async fn start_verbose(settings: GatewayConfig) -> Watched {
        Watched::spawn(tempfile::tempdir().unwrap(), settings, "info").await
    }

    /// Starts the gateway in a directory that already has the files which `settings` names.
    pub async fn start_in(dir: TempDir, settings: GatewayConfig) -> Watched {
        Watched::spawn(dir, settings, "warn").await
    }

    async fn spawn(dir: TempDir, settings: GatewayConfig, level: &'static str) -> Watched {
        write_client_config(&dir.path().join("client.toml"));
        let mut command = Command::new(env!("CARGO_BIN_EXE_gateway"));
        command.args(["serve", "--config"]);
        command.arg(settings.with(METRICS).write(&dir));
        let log = dir.path().join("log");
        command.stdin(Stdio::null());
        command.stderr(File::create(&log).unwrap());
        let process = tokio::task::spawn_blocking(|| start_logging(command, level)).await;
        let process = process.unwrap_or_else(|_| panic!("{}", fs::read_to_string(log).unwrap()));
        Watched { process, dir }
    }

    pub fn file(&self) -> PathBuf {
        self.dir.path().join("gateway.toml")
    }

    /// Replaces the configuration, and asks the gateway to read it.
    pub fn reload(&self, settings: GatewayConfig) {
        settings.with(METRICS).write(&self.dir);
        self.signal(Signal::HUP);
    }

    /// Runs a subcommand that must succeed with this gateway's file, and returns its output.
    pub fn command(&self, arguments: &[&str]) -> String {
        let (code, said) = run_gateway(arguments, &self.file());
        assert_eq!(code, Some(0), "{said}");
        said
    }

    pub async fn page(&self, path: &str) -> String {
        get(self.dir.path(), path).await
    }

    pub async fn is_ready(&self) -> bool {
        self.page("/readyz").await.starts_with("HTTP/1.1 200 OK")
    }

    /// Returns the value of a metric, whose name is given without `lockd_gateway_`.
    pub async fn metric(&self, name: &str) -> f64 {
        let metrics = self.page("/metrics").await;
        metric(&metrics, &format!("lockd_gateway_{name}"), "")
    }

    pub fn log(&self) -> String {
        fs::read_to_string(self.dir.path().join("log")).unwrap()
    }

    /// Waits for a line of the log that contains all these parts.
    pub async fn until_logged(&self, parts: &[&str]) {
        let has_all = |line: &str| parts.iter().all(|part| line.contains(part));
        until(async || self.log().lines().any(has_all)).await;
    }
}

impl Deref for Watched {
    type Target = GatewayProcess;

    fn deref(&self) -> &GatewayProcess {
        &self.process
    }
}

impl DerefMut for Watched {
    fn deref_mut(&mut self) -> &mut GatewayProcess {
        &mut self.process
    }
}

impl Drop for Watched {
    fn drop(&mut self) {
        // The harness shows this output only for a failed test.
        let log = fs::read_to_string(self.dir.path().join("log")).unwrap_or_default();
        print!("log of the gateway at {}:\n{log}", self.address);
    }
}
