//! Appends a grant's token to the log through one gateway, and records each attempt.
//!
//! A writer never checks whether its lock is still held, so that the fence has to refuse.

use std::cell::RefCell;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use lockd_client::{Background, Client, LockGuard, Wait};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use super::database::{Database, Entry, Scope, lock};
use super::judge::{Attempt, Outcome};
use super::text;
use crate::chaos::history::now;
use crate::connection::{self, Connection};

/// The error code for a stale ticket.
const STALE: &str = "FN001";

/// How long a writer may keep failing at a gateway before the run is aborted.
pub(super) const SERVED_WITHIN: Duration = Duration::from_secs(60);

/// Pause before a retry.
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// The recorded write attempts of all writers in a process.
pub(super) type Attempts = Rc<RefCell<Vec<Attempt>>>;

/// The addresses and settings that every client needs.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Target {
    pub(super) database: Database,
    /// The ports of the two gateways.
    pub(super) gateways: [u16; 2],
    /// The cell's `client.toml`.
    pub(super) cell: PathBuf,
    /// Whether writers present their tickets.
    pub(super) is_guarded: bool,
}

impl Target {
    /// Opens a session with the cell.
    pub(super) async fn session(&self, ttl: Duration) -> Result<Client, String> {
        let builder = Client::builder().config_file(&self.cell).map_err(text)?;
        let builder = builder.ttl(ttl).background(Background::CallersRuntime);
        // On a busy machine, the default timeouts would end a long run early.
        let builder = builder.connect_timeout(SERVED_WITHIN);
        let builder = builder.request_timeout(SERVED_WITHIN);
        builder.connect().await.map_err(text)
    }
}

/// A lock's token and ticket, which a writer keeps even after the lock is released.
pub(super) struct Grant {
    lane: usize,
    token: u64,
    ticket: String,
    /// The lock guard, or `None` after the lock has been released.
    guard: Option<LockGuard>,
}

impl Grant {
    /// Acquires the lock that covers one lane of the guarded log, waiting if necessary.
    pub(super) async fn acquire(session: &Client, lane: usize) -> Result<Grant, String> {
        let request = session.lock(lock(lane).as_str()).wait(Wait::Forever);
        let guard = request.acquire().await.map_err(text)?;
        Ok(Grant {
            lane,
            token: guard.token().0,
            ticket: guard.tickets(),
            guard: Some(guard),
        })
    }

    pub(super) fn is_held(&self) -> bool {
        self.guard.as_ref().is_some_and(|it| it.check().is_ok())
    }

    /// Releases the lock, and keeps the ticket.
    pub(super) async fn release(&mut self) {
        if let Some(guard) = self.guard.take() {
            // If the release fails, the lock ends with its session.
            let _ = guard.release().await;
        }
    }
}

pub(super) struct Writer {
    target: Target,
    gateway: usize,
    scope: Scope,
    attempts: Attempts,
    connection: Option<Connection>,
    /// The token whose ticket the session has presented.
    presented: Option<u64>,
    /// The log entry that the open transaction has appended but not committed.
    uncommitted: Option<Entry>,
}

impl Writer {
    /// Creates a writer, which connects at its first write and after each failure.
    pub(super) fn new(target: &Target, gateway: usize, scope: Scope, to: &Attempts) -> Writer {
        Writer {
            target: target.clone(),
            gateway,
            scope: target.database.scope(scope),
            attempts: Rc::clone(to),
            connection: None,
            presented: None,
            uncommitted: None,
        }
    }

    /// Writes until a write is acknowledged or refused as stale, and returns that outcome.
    pub(super) async fn insist(&mut self, grant: &Grant) -> Result<Outcome, String> {
        let deadline = Instant::now() + SERVED_WITHIN;
        loop {
            match self.write(grant).await {
                Outcome::Failed(reason) if Instant::now() > deadline => {
                    let (gateway, seconds) = (self.gateway + 1, SERVED_WITHIN.as_secs());
                    return Err(format!(
                        "gateway {gateway} has not served a writer for {seconds} s: {reason}"
                    ));
                }
                Outcome::Failed(_) => sleep(RETRY_PAUSE).await,
                outcome => return Ok(outcome),
            }
        }
    }

    /// Appends an entry in a transaction of its own, or commits the one that [`Writer::begin`] has
    /// left open.
    pub(super) async fn write(&mut self, grant: &Grant) -> Outcome {
        let [_, commit, rollback] = self.target.database.transaction();
        let mut sent = now();
        let (entry, mut result) = match self.uncommitted.take() {
            Some(entry) => (entry, Ok(())),
            None => {
                let entry = new_entry(grant);
                (entry, self.append(entry, &grant.ticket).await)
            }
        };
        if result.is_ok() {
            sent = now();
            result = self.run(commit).await;
        }
        let answered = now();
        let outcome = match result {
            Ok(()) => Outcome::Acknowledged,
            Err(error) if error.contains(STALE) => {
                // Ignore the rollback's result: Redis reports an error if no transaction is open,
                // and a broken connection fails the next write.
                let _ = self.run(rollback).await;
                self.presented = None;
                Outcome::Refused
            }
            Err(error) => {
                self.connection = None;
                Outcome::Failed(error)
            }
        };
        self.attempts.borrow_mut().push(Attempt {
            entry,
            gateway: self.gateway,
            scope: self.scope,
            sent,
            answered,
            is_held: grant.is_held(),
            outcome: outcome.clone(),
        });
        outcome
    }

    /// Appends an entry, and leaves its transaction open.
    pub(super) async fn begin(&mut self, grant: &Grant) -> Result<(), String> {
        let entry = new_entry(grant);
        self.append(entry, &grant.ticket).await?;
        self.uncommitted = Some(entry);
        Ok(())
    }

    /// Closes a connection that has a start-up ticket, so that the next holder need not wait.
    pub(super) async fn close_bound_connection(&mut self) {
        if self.has_startup_tickets()
            && let Some(connection) = self.connection.take()
        {
            connection.close().await;
        }
    }

    fn has_startup_tickets(&self) -> bool {
        self.target.is_guarded && self.target.database.needs_startup_ticket(self.scope)
    }

    async fn append(&mut self, entry: Entry, ticket: &str) -> Result<(), String> {
        let database = self.target.database;
        if self.presented != Some(entry.token) {
            self.close_bound_connection().await;
        }
        if self.connection.is_none() {
            let url = database.application(self.target.gateways[self.gateway]);
            let at_startup = self.has_startup_tickets().then_some(ticket);
            self.connection = Some(connection::open_under(&url, at_startup).await?);
            self.presented = at_startup.map(|_| entry.token);
        }
        let present = database.present(ticket);
        let scope = self.target.is_guarded.then_some(self.scope);
        if scope == Some(Scope::Session) && self.presented != Some(entry.token) {
            self.run(&present).await?;
            self.presented = Some(entry.token);
        }
        let [begin, ..] = database.transaction();
        self.run(begin).await?;
        if scope == Some(Scope::Transaction) {
            self.run(&present).await?;
        }
        for command in database.append(entry) {
            self.run(&command).await?;
        }
        Ok(())
    }

    async fn run(&mut self, command: &str) -> Result<(), String> {
        let connection = self.connection.as_mut().ok_or("not connected")?;
        Ok(connection.try_run(command).await.map(drop)?)
    }
}

fn new_entry(grant: &Grant) -> Entry {
    Entry {
        lane: grant.lane,
        token: grant.token,
        id: rand::random(),
    }
}
