//! The interface between the search and one kind of server.

use std::cell::Cell;
use std::collections::BTreeMap;

use tokio::sync::Mutex;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender};

use super::actors::{Fault, Marks, Scene};
use super::scheduler::Turn;

/// The rows of a result as text, with an empty string for NULL.
pub(super) type Rows = Vec<Vec<String>>;

/// A private server with the fence, the unguarded table `writes`, and a guard rule for the table
/// `free`.
pub(super) trait Dialect {
    /// The start of the statement with which a routine pauses.
    const PAUSE: &str;
    /// Whether a gateway may release a login while one of its statements is still in transit.
    const RELEASES_EARLY: bool;
    /// Whether each attempt of an admission tries a batch, and not only the first.
    const REPEATS_BATCH: bool;
    const MISTAKES: &[Mistake];

    async fn start() -> Self;
    /// Returns the administrator's connection, which never pauses.
    fn control(&self) -> &Link;
    /// Returns the statement that defines each routine, by the routine's name.
    async fn routines(&self) -> BTreeMap<String, String>;
    /// Removes the influence of time from a routine. A wait for a lock has no timeout, and a grace
    /// period is over at once. A connection survives the first attempt to kill it, as a busy one
    /// would, and is gone when the second attempt returns.
    fn without_timing(source: &str) -> String;
    /// Opens a connection of the gateway's role, on which the routines pause.
    async fn gateway(&self) -> Link;
    /// Switches the pauses on or off, also for the calls in progress.
    async fn enable_pauses(&self, are_enabled: bool);
    /// Ends a connection's pause, and prepares its next one.
    async fn resume(&self, gateway: &Link);
    /// Asks the server whether a connection waits for a lock of another gateway.
    async fn is_blocked(&self, gateway: &Link) -> bool;
    /// Removes all writes and registrations, and leaves a mark of an earlier holder and era.
    async fn reset(&self, marks: Marks);
    /// Opens a holder's connection. Unless it `binds`, its writes fail instead of waiting for a
    /// paused call's lock, which would stop the scheduler.
    async fn log_in(&self, token: u64, binds: bool) -> Login;
    /// Ends a login's connection, and waits until the server no longer knows it.
    async fn disconnect(&self, login: &Login);

    /// Builds the statement for one call of a routine, such as `begin_era()`.
    fn statement(call: &str) -> String;
    /// Returns whether a batch of one request has admitted the login.
    async fn admit_in_batch(turn: &Turn, login: &Login) -> Result<bool, Fault>;
    /// Returns the row of `fence.admit`.
    async fn admit(turn: &Turn, login: &Login) -> Result<Vec<String>, Fault>;
    async fn evict(turn: &Turn, login: &Login, is_repeated: bool) -> Result<(), Fault>;
    async fn release(turn: &Turn, login: &Login, is_batched: bool) -> Result<(), Fault>;
    /// Returns whether the mark with this token was removed.
    async fn remove_mark(turn: &Turn, token: u64) -> Result<bool, Fault>;
    /// Runs the calls with which each sweep ends.
    async fn compact(_: &Turn) -> Result<(), Fault> {
        Ok(())
    }

    async fn tables(&self) -> Vec<String> {
        let sql = "select concat('fence.', table_name) from information_schema.tables
                    where table_schema = 'fence'";
        self.control().ask(sql).await.concat()
    }
}

/// A change to one routine that must lead to a stale write.
#[derive(Debug)]
pub(super) struct Mistake {
    pub(super) routine: &'static str,
    pub(super) right: &'static str,
    pub(super) wrong: &'static str,
    pub(super) scene: Scene,
}

impl Mistake {
    pub(super) fn plant(&self, source: &str) -> String {
        assert!(source.contains(self.right), "adapt {self:?} to:\n{source}");
        source.replace(self.right, self.wrong)
    }
}

/// A holder's own connection.
pub(super) struct Login {
    pub(super) link: Link,
    pub(super) token: u64,
    /// Whether its registration fences the whole connection.
    pub(super) binds: bool,
    /// The values by which the fence tells the connection from an earlier one with its number.
    pub(super) identity: Vec<String>,
}

/// A connection whose driver runs in a task of its own, so that a statement can report its pauses.
pub(super) struct Link {
    /// The server's number for the connection.
    pub(super) id: u32,
    pauses: Cell<u32>,
    statements: UnboundedSender<String>,
    reports: Mutex<UnboundedReceiver<Report>>,
}

/// The progress of a statement.
pub(super) enum Report {
    Paused(String),
    Finished(Result<Rows, String>),
}

impl Link {
    pub(super) fn new(
        id: u32,
        statements: UnboundedSender<String>,
        reports: UnboundedReceiver<Report>,
    ) -> Link {
        Link {
            id,
            pauses: Cell::new(0),
            statements,
            reports: Mutex::new(reports),
        }
    }

    pub(super) fn send(&self, sql: &str) {
        self.statements.send(sql.into()).unwrap();
    }

    pub(super) async fn report(&self) -> Report {
        self.reports.lock().await.recv().await.unwrap()
    }

    /// Counts a pause, and returns the numbers of the current one and the next.
    pub(super) fn count_pause(&self) -> (u32, u32) {
        let next = self.pauses.get() + 1;
        (self.pauses.replace(next), next)
    }

    pub(super) async fn try_ask(&self, sql: &str) -> Result<Rows, String> {
        self.send(sql);
        match self.report().await {
            Report::Finished(result) => result,
            Report::Paused(label) => panic!("{sql} has paused at {label}"),
        }
    }

    pub(super) async fn ask(&self, sql: &str) -> Rows {
        let result = self.try_ask(sql).await;
        result.unwrap_or_else(|error| panic!("{sql}: {error}"))
    }
}
