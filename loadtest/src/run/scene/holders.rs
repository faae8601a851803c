//! A process whose sessions hold locks, and die with it.

use std::path::Path;
use std::time::Duration;

use lockd_harness::actor;
use lockd_harness::names::Named as _;
use lockd_harness::terminal::print_line;
use lockd_testbed::process::{Process, ProcessError};
use tokio::task::{JoinSet, LocalSet};

use crate::driver::{AnyDriver, Driver as _, DriverError, Start};
use crate::peer::Peer;
use crate::peer::clients::Clients;

/// The name of the hidden subcommand that runs the lock-holding child process.
pub const HOLDERS_COMMAND: &str = "__holders";

/// The line that the child process prints once its sessions hold their locks.
const HELD: &str = "held";

/// Timeout for the child process to acquire all its locks.
const START_GRACE: Duration = Duration::from_secs(120);

/// Options of the hidden subcommand that runs the lock-holding child process.
#[derive(Clone, Debug, clap::Args)]
pub struct HoldersArgs {
    /// The lock service that the clients connect to.
    #[arg(long, value_enum)]
    pub peer: Peer,
    /// Number of lock-holding clients.
    #[arg(long)]
    pub clients: usize,
    /// Number of connections that the clients share.
    #[arg(long)]
    pub connections: usize,
    /// TTL of the clients' sessions.
    #[arg(long, value_parser = lockd_runtime::durations::parse)]
    pub ttl: Duration,
    /// Prefix of the names of the clients' locks.
    #[arg(long)]
    pub prefix: String,
    /// The number in the name of the first client's lock.
    #[arg(long)]
    pub first: usize,
}

impl HoldersArgs {
    /// Starts `program` as the holder process, and waits until all locks are held.
    ///
    /// # Errors
    /// [`ProcessError`].
    pub async fn start(
        &self,
        program: &Path,
        directory: &Path,
        urls: &[String],
    ) -> Result<Process, ProcessError> {
        let arguments = [
            HOLDERS_COMMAND.to_owned(),
            format!("--peer={}", self.peer.name()),
            format!("--clients={}", self.clients),
            format!("--connections={}", self.connections),
            format!("--ttl={}ms", self.ttl.as_millis()),
            format!("--prefix={}", self.prefix),
            format!("--first={}", self.first),
        ];
        let log = directory.join("holders.log");
        let mut process = Process::start("the process of holders", program, &arguments, &log)?;
        // The URLs can contain passwords, so they go to the child's standard input, not its
        // arguments.
        process.tell(&serde_json::json!(urls).to_string())?;
        match process.first_line(START_GRACE).await? {
            held if held == HELD => Ok(process),
            other => Err(process.refused(other)),
        }
    }
}

/// Acquires the locks and holds them until the process is killed.
///
/// # Errors
/// If a connection or an acquisition fails.
pub async fn run(arguments: &HoldersArgs) -> Result<(), String> {
    let (urls, _input) = actor::told::<Vec<String>>().await?;
    let clients = Clients {
        peer: arguments.peer,
        urls: &urls,
        start: Start::First,
        count: arguments.clients,
        connections: arguments.connections,
        ttl: arguments.ttl,
        tickets: false,
        transport: lockd_client::Transport::Quic,
    };
    let held = async { hold(arguments, clients.connect().await?).await };
    held.await.map_err(|trouble| trouble.to_string())
}

async fn hold(arguments: &HoldersArgs, clients: Vec<AnyDriver>) -> Result<(), DriverError> {
    let tasks = LocalSet::new();
    let mut holding = JoinSet::new();
    for (number, mut client) in clients.into_iter().enumerate() {
        let lock = format!("{}/{}", arguments.prefix, arguments.first + number);
        let take = async move {
            let guard = client.acquire(&lock).await;
            guard.map(|guard| (client, guard))
        };
        holding.spawn_local_on(take, &tasks);
    }
    let hold = async {
        let mut held = Vec::new();
        while let Some(taken) = holding.join_next().await {
            held.push(taken.map_err(DriverError::new)??);
        }
        print_line(HELD);
        std::future::pending::<()>().await;
        Ok(())
    };
    tasks.run_until(hold).await
}
