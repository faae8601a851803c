//! A typical lock holder: a process that reads a row and writes it back incremented.

use std::time::Duration;

use crate::target::{Target, TargetError, Writer};
use lockd_harness::actor::{self, Application};

use super::system::Way;
use crate::driver::{AnyDriver, AnyGuard, Driver as _, Guard as _, Start};
use crate::peer::Peer;
use crate::peer::clients::Clients;

/// The hidden subcommand that runs a holder.
pub const HOLDER_COMMAND: &str = "__holder";

/// Options of the hidden subcommand.
#[derive(Clone, Debug, clap::Args)]
pub struct HolderArgs {
    /// The lock implementation that the holder uses.
    #[arg(long, value_enum)]
    pub peer: Peer,
    /// The route by which the holder reaches its database row.
    #[arg(long, value_enum)]
    pub way: Way,
    /// The name of the lock that the holder takes.
    #[arg(long)]
    pub lock: String,
    /// The TTL of the holder's session or lock.
    #[arg(long, value_parser = lockd_runtime::durations::parse)]
    pub ttl: Duration,
}

/// Connects to the lock service and to the row, and executes commands until the input ends.
///
/// # Errors
/// If a connection fails or a command is malformed.
pub async fn run(arguments: &HolderArgs) -> Result<(), String> {
    let ((urls, target), orders) = actor::told::<(Vec<String>, Target)>().await?;
    let writer = Writer::connect(&target).await;
    let writer = writer.map_err(|error| format!("cannot connect to the database: {error}"))?;
    if arguments.way == Way::SameConnection {
        let inside = Inside::new(writer, &target, arguments)?;
        return actor::perform(inside, orders).await;
    }
    let clients = Clients {
        peer: arguments.peer,
        urls: &urls,
        start: Start::Spread,
        count: 1,
        connections: 1,
        ttl: arguments.ttl,
        tickets: arguments.way == Way::Gateway,
        transport: lockd_client::Transport::Quic,
    };
    let connected = clients.connect().await;
    let clients = connected.map_err(|trouble| trouble.to_string())?;
    let apart = Apart {
        driver: clients
            .into_iter()
            .next()
            .ok_or("the holder did not connect to the lock service")?,
        guard: None,
        lock: arguments.lock.clone(),
        shows_tickets: arguments.way == Way::Gateway,
        target,
        writer,
    };
    actor::perform(apart, orders).await
}

/// A holder that reaches its lock and its row over separate connections.
struct Apart {
    driver: AnyDriver,
    guard: Option<AnyGuard>,
    lock: String,
    shows_tickets: bool,
    target: Target,
    writer: Writer,
}

impl Apart {
    /// Reconnects if the connection has ended, as a pool does. The fence ends the connection of a
    /// stale ticket, which a holder that has just resumed notices only by a query.
    async fn reconnect(&mut self) -> Result<(), TargetError> {
        match self.ticket() {
            Some(ticket) if self.writer.read().await.is_err() => {
                self.writer = Writer::connect_under(&self.target, &ticket).await?;
            }
            None if self.writer.is_closed() => self.writer = Writer::connect(&self.target).await?,
            _ => {}
        }
        Ok(())
    }

    /// Returns the ticket with which the holder connects to the gateway.
    fn ticket(&self) -> Option<String> {
        self.guard.as_ref()?.ticket().filter(|_| self.shows_tickets)
    }
}

impl Application for Apart {
    async fn acquire(&mut self) -> Result<Option<u64>, String> {
        let acquired = self.driver.acquire(&self.lock).await;
        let guard = acquired.map_err(|trouble| trouble.to_string())?;
        let token = guard.token();
        self.guard = Some(guard);
        if let Some(ticket) = self.ticket() {
            let connected = Writer::connect_under(&self.target, &ticket).await;
            self.writer = connected.map_err(|error| error.to_string())?;
        }
        Ok(token)
    }

    fn look(&self) -> Result<String, String> {
        let left = self.guard.as_ref().map(AnyGuard::valid_for);
        match left.filter(|left| !left.is_zero()) {
            Some(left) => Ok(format!("for {:.2} s", left.as_secs_f64())),
            None => Err("its lease has ended".to_owned()),
        }
    }

    async fn read(&mut self) -> Result<String, TargetError> {
        self.reconnect().await?;
        self.writer.read().await
    }

    async fn write(&mut self, value: &str) -> Result<(), TargetError> {
        self.reconnect().await?;
        self.writer.write(value).await
    }

    async fn release(&mut self) -> Result<(), String> {
        let guard = self
            .guard
            .take()
            .ok_or("the client never acquired the lock")?;
        let released = self.driver.release(guard).await;
        released.map(drop).map_err(|trouble| trouble.to_string())
    }
}

/// A holder that takes its lock by SQL, on the connection that writes the row.
struct Inside {
    writer: Writer,
    acquire: String,
    /// The statement that commits a write, if one is needed.
    commit: &'static str,
    release: String,
}

impl Inside {
    fn new(writer: Writer, target: &Target, arguments: &HolderArgs) -> Result<Inside, String> {
        let Target::Row { table, id, .. } = target else {
            return Err("a lock on the writing connection needs a PostgreSQL row".to_owned());
        };
        // Use either a row lock, held for one transaction, or an advisory lock.
        let locks_row = arguments.peer == Peer::PostgresForUpdate;
        let key = format!("hashtextextended('{}', 0)", arguments.lock);
        Ok(match locks_row {
            true => Inside {
                writer,
                acquire: format!("BEGIN; SELECT FROM {table} WHERE id = {id} FOR UPDATE"),
                commit: "COMMIT",
                release: String::new(),
            },
            false => Inside {
                writer,
                acquire: format!("SELECT pg_advisory_lock({key})"),
                commit: "",
                release: format!("SELECT pg_advisory_unlock({key})"),
            },
        })
    }
}

impl Application for Inside {
    async fn acquire(&mut self) -> Result<Option<u64>, String> {
        let acquired = self.writer.run(&self.acquire).await;
        acquired.map(|()| None).map_err(|error| error.to_string())
    }

    /// Always reports the lock as held: this holder learns of a loss only when a statement fails.
    fn look(&self) -> Result<String, String> {
        Ok("as long as it is connected".to_owned())
    }

    async fn read(&mut self) -> Result<String, TargetError> {
        self.writer.read().await
    }

    async fn write(&mut self, value: &str) -> Result<(), TargetError> {
        self.writer.write(value).await?;
        self.writer.run(self.commit).await
    }

    async fn release(&mut self) -> Result<(), String> {
        let released = self.writer.run(&self.release).await;
        released.map_err(|error| error.to_string())
    }
}
