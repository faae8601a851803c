//! The application of the demo: it takes a lock with the SDK, and writes under its ticket.

use std::path::PathBuf;
use std::time::Duration;

use lockd_client::{Client, LockGuard, Wait};
use lockd_harness::actor::{self, Application};
use lockd_harness::record::TargetError;

use crate::stage::Record;

/// The hidden subcommand that runs the demo's application.
pub const ACTOR_COMMAND: &str = "__actor";

/// Options of the hidden subcommand that runs the demo's application.
#[derive(Clone, Debug, clap::Args)]
pub struct ActorArgs {
    /// The label of the client's session.
    #[arg(long)]
    pub label: String,
    /// `client.toml` of the cell.
    #[arg(long)]
    pub config: PathBuf,
    /// The lock to take.
    #[arg(long)]
    pub lock: String,
    /// TTL of the session.
    #[arg(long, value_parser = humantime::parse_duration)]
    pub ttl: Duration,
}

/// Connects to the cell and the data store, and executes commands until the input ends.
///
/// # Errors
/// If a connection fails or a command is malformed.
pub async fn run<R: Record>(arguments: &ActorArgs) -> Result<(), String> {
    let (location, orders) = actor::told().await?;
    let record = R::connect(&location).await;
    let client = Client::builder()
        .config_file(&arguments.config)
        .map_err(|error| error.to_string())?
        .ttl(arguments.ttl)
        .description(&arguments.label)
        .connect()
        .await;
    let application = Careless {
        client: client.map_err(|error| error.to_string())?,
        lock: arguments.lock.clone(),
        guard: None,
        ticket: String::new(),
        record: record.map_err(|error| error.to_string())?,
    };
    actor::perform(application, orders).await
}

struct Careless<R> {
    client: Client,
    lock: String,
    guard: Option<LockGuard>,
    ticket: String,
    record: R,
}

impl<R: Record> Application for Careless<R> {
    async fn acquire(&mut self) -> Result<Option<u64>, String> {
        let lock = self.client.lock(&self.lock).wait(Wait::Forever);
        let guard = lock.acquire().await.map_err(|error| error.to_string())?;
        let ticket = guard.ticket().ok_or("the grant came without a ticket")?;
        self.ticket = ticket.as_str().to_owned();
        let token = guard.token().0;
        self.guard = Some(guard);
        Ok(Some(token))
    }

    fn look(&self) -> Result<String, String> {
        let guard = self
            .guard
            .as_ref()
            .ok_or("the client never acquired the lock")?;
        guard.check().map_err(|reason| reason.to_string())?;
        let left = guard.remaining().as_secs_f64();
        Ok(format!("{left:.2} s of the lease remain"))
    }

    async fn read(&mut self) -> Result<String, TargetError> {
        self.record.read().await
    }

    async fn write(&mut self, value: &str) -> Result<(), TargetError> {
        self.record.write(&self.ticket, value).await
    }

    async fn release(&mut self) -> Result<(), String> {
        let guard = self
            .guard
            .take()
            .ok_or("the client never acquired the lock")?;
        let released = guard.release().await;
        released.map(drop).map_err(|error| error.to_string())
    }
}
