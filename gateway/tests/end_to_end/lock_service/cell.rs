//! A real lockd cell, its clients, and gateways that use it.

use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Stdio};

use gateway::config::Config;
use gateway::kinds::KINDS;
use lockd::dev::DevCell;
use lockd_client::{Client, LockGuard, Wait};
use lockd_testbed::process::Process;

use crate::common::{PATIENCE, Running};

/// Starts a cell inside the test's process, and connects a client.
pub(crate) async fn start_cell() -> (DevCell, Client) {
    let cell = lockd_testbed::cell::in_process(None).unwrap();
    let client = client_of(&cell.client_config()).await;
    (cell, client)
}

pub(crate) async fn client_of(config: &Path) -> Client {
    let builder = Client::builder().config_file(config).unwrap();
    builder.connect().await.unwrap()
}

/// Takes a lock that must be free.
pub(crate) async fn acquire(client: &Client, lock: &str) -> LockGuard {
    client.lock(lock).wait(Wait::Try).acquire().await.unwrap()
}

/// Starts a gateway inside the test's process as `gateway serve` does: with the file's own lock
/// service, monitoring, and search for the primary.
pub(crate) async fn bind(file: &Path) -> Running {
    let config = Config::load(file, KINDS).unwrap();
    let (address, serving) = gateway::process::bind(&config).await.unwrap();
    let (address, task) = (address.to_string().parse().unwrap(), tokio::spawn(serving));
    Running { address, task }
}

/// A process of `gateway dev`, which contains its own cell.
pub(crate) struct Dev {
    pub(crate) address: SocketAddr,
    process: Process,
}

impl Dev {
    /// Starts the process, and connects a client to its cell.
    pub(crate) async fn start(flags: &[&str]) -> (Dev, Client) {
        let mut dev = Command::new(env!("CARGO_BIN_EXE_gateway"));
        dev.args(["dev", "--listen", "127.0.0.1:0"]).args(flags);
        dev.env("RUST_LOG", "warn").stdout(Stdio::piped());
        let mut process = Process::spawn_without_log("gateway dev", &mut dev).unwrap();
        let [first, second] = [(); 2].map(|()| process.read_line(PATIENCE).unwrap());
        let config = first.split(' ').find(|it| it.ends_with("client.toml"));
        let client = client_of(Path::new(config.unwrap())).await;
        let address = second.strip_prefix("listening on ").unwrap();
        let address = address.parse().unwrap();
        (Dev { address, process }, client)
    }

    /// Sends SIGTERM, and returns the exit code.
    pub(crate) fn stop(mut self) -> Option<i32> {
        self.process.ask_to_stop().unwrap();
        self.process.wait(PATIENCE).unwrap().code()
    }
}
