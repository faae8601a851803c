//! A client process: a few tasks, each with its own session, that acquire locks, write the guarded
//! record under one of them, and record every call and answer.
//!
//! The tasks are careless on purpose. They write without checking that they still hold the lock,
//! and sometimes again after releasing it, so that the gateway has to refuse.
//!
//! A write that fails because the next holder has ended its connection counts as unanswered, since
//! a fault looks the same. The task's next login under that ticket must be refused.

use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::Command;
use std::rc::Rc;
use std::time::Duration;

use crate::target::LOCK;
use crate::target::{Target, TargetError, TicketScope, Writer};
use clap::Args;
use lockd_client::LockGuard;
use lockd_harness::actor;
use lockd_harness::terminal::print_line;
use tokio::sync::watch;
use tokio::task::{JoinSet, LocalSet};
use tokio::time::{sleep, timeout};

use super::history::{Recorder, What};
use crate::driver::lockd::{LockdDriver, LockdOptions};
use crate::driver::{Driver as _, Released};

/// The hidden subcommand that runs a client.
pub const WORKER_COMMAND: &str = "__worker";

/// The hidden subcommand that replaces itself with a user-supplied client program.
pub const EXTERNAL_COMMAND: &str = "__external";

/// The line that a client prints once each of its tasks has held a lock.
pub const READY: &str = "ready";

/// The command that ends a client, after each of its tasks has held one more lock.
pub const FINISH: &str = "finish";

/// The line that a client prints once all its tasks have finished.
pub const FINISHED: &str = "finished";

/// The locks that the clients compete for. The first one covers the record behind the gateway.
pub const LOCKS: [&str; 4] = [LOCK, "chaos/1", "chaos/2", "chaos/3"];

/// Error code for a stale ticket.
const STALE: &str = "FN001";

/// How long a client's task pauses after a failed operation.
const AFTER_TROUBLE: Duration = Duration::from_millis(30);

/// Timeout for the gateway, after which a task reconnects.
const PATIENCE: Duration = Duration::from_secs(2);

/// Maximum think time while a task holds a lock.
const THINK_MS: u64 = 12;

/// The maximum timeout of those acquisitions that a task gives up quickly, in milliseconds.
const IMPATIENCE_MS: u64 = 60;

/// Options of the hidden subcommand.
#[derive(Clone, Debug, Args)]
pub struct WorkerArgs {
    /// `client.toml` of the cell.
    #[arg(long)]
    pub config: PathBuf,
    /// The file in which the client records its calls and their answers.
    #[arg(long)]
    pub history: PathBuf,
    /// The TTL of the client's sessions.
    #[arg(long, value_parser = lockd_runtime::durations::parse)]
    pub ttl: Duration,
    /// The number of concurrent tasks in the client.
    #[arg(long)]
    pub tasks: usize,
    /// Whether a ticket is presented for the connection or for one transaction.
    #[arg(long, value_enum, default_value = "session")]
    pub scope: TicketScope,
}

/// Replaces this process with the shell command `command`, followed by `flags`. The worker keeps
/// the process ID, and so gets all signals, including the one at the death of its parent.
///
/// Returns only on failure, with the error message.
#[must_use]
pub fn become_external(command: &str, flags: &[String]) -> String {
    let script = format!("exec env {command} \"$@\"");
    let mut shell = Command::new("sh");
    let error = shell.args(["-c", &script, "sh"]).args(flags).exec();
    format!("cannot start sh for the worker: {error}")
}

/// Runs a client until it receives [`FINISH`]. The first line of input locates the guarded record.
///
/// # Errors
/// If the input is malformed or the history cannot be written.
pub async fn run(arguments: &WorkerArgs) -> Result<(), String> {
    let text = |error: &dyn std::fmt::Display| error.to_string();
    let (target, mut orders) = actor::told::<Target>().await?;
    let recorder = Recorder::create(&arguments.history).map_err(|error| text(&error))?;
    let recorder = Rc::new(recorder);
    let (finish, finishing) = watch::channel(false);
    let (served, mut serving) = watch::channel(0);
    let mut tasks = JoinSet::new();
    let all = LocalSet::new();
    for number in 0..arguments.tasks {
        let task = Task {
            number,
            recorder: Rc::clone(&recorder),
            target: target.clone(),
            scope: arguments.scope,
            writer: None,
        };
        let task = task.work(arguments.clone(), finishing.clone(), served.clone());
        tasks.spawn_local_on(task, &all);
    }
    all.run_until(async {
        let count = arguments.tasks;
        let ready = async {
            if serving.wait_for(|served| *served == count).await.is_ok() {
                print_line(READY);
            }
            std::future::pending::<()>().await;
        };
        let told = async {
            // Wait for the command to finish. A closed standard input also ends this client
            // process.
            let _ = orders.recv().await;
            finish.send_replace(true);
            while let Some(task) = tasks.join_next().await {
                task.map_err(|error| text(&error))??;
            }
            print_line(FINISHED);
            Ok(())
        };
        tokio::select! {
            () = ready => Ok(()),
            result = told => result,
        }
    })
    .await
}

struct Task {
    number: usize,
    recorder: Rc<Recorder>,
    target: Target,
    scope: TicketScope,
    writer: Option<Writer>,
}

impl Task {
    async fn work(
        mut self,
        arguments: WorkerArgs,
        finishing: watch::Receiver<bool>,
        served: watch::Sender<usize>,
    ) -> Result<(), String> {
        let mut driver = connect(&arguments).await;
        let mut is_first = true;
        loop {
            let is_last = *finishing.borrow();
            let lock = match rand::random_range(0..10) {
                0..6 => 0,
                _ => rand::random_range(1..LOCKS.len()),
            };
            // The last cycle takes the lock of the guarded record, so it tests the gateway too.
            let lock = if is_last { 0 } else { lock };
            let patient = is_last || rand::random_range(0..20) > 0;
            if !self.cycle(&mut driver, lock, patient).await? {
                sleep(AFTER_TROUBLE).await;
                continue;
            }
            if std::mem::take(&mut is_first) {
                served.send_modify(|served| *served += 1);
            }
            if is_last {
                driver.close().await;
                return Ok(());
            }
        }
    }

    /// Acquires a lock, works under it, and releases it. Returns whether every step succeeded.
    async fn cycle(
        &mut self,
        driver: &mut LockdDriver,
        lock: usize,
        patient: bool,
    ) -> Result<bool, String> {
        self.note(What::Asks { lock })?;
        let acquire = driver.acquire(LOCKS[lock]);
        let acquired = match patient {
            true => acquire.await.ok(),
            false => {
                let within = Duration::from_millis(rand::random_range(0..IMPATIENCE_MS));
                timeout(within, acquire).await.ok().and_then(Result::ok)
            }
        };
        let Some(guard) = acquired else {
            self.note(What::GivesUp)?;
            return Ok(false);
        };
        let token = guard.token().0;
        let until = deadline(&guard);
        self.note(What::Granted { token, until })?;
        let ticket = guard.ticket().map(|ticket| ticket.as_str().to_owned());
        let mut done = true;
        if lock == 0 {
            let ticket = ticket.as_deref().unwrap_or_default();
            done = self.write(token, ticket, Some(&guard)).await?;
            think().await;
            self.write(token, ticket, Some(&guard)).await?;
            self.read().await?;
        } else {
            think().await;
        }
        let writes_late = lock == 0 && rand::random_range(0..4) == 0;
        if !writes_late {
            self.close_bound_connection().await;
        }
        let until = deadline(&guard);
        self.note(What::LetsGo { until })?;
        let Ok(answer) = driver.release(guard).await else {
            self.close_bound_connection().await;
            self.note(What::GivesUp)?;
            return Ok(false);
        };
        let held = answer == Released::Yes;
        self.note(What::Released { held })?;
        if writes_late {
            let ticket = ticket.unwrap_or_default();
            think().await;
            self.write(token, &ticket, None).await?;
            if self.has_startup_tickets() {
                // The next holder waits for an open connection, so only a new one is refused.
                self.close_bound_connection().await;
                think().await;
                self.write(token, &ticket, None).await?;
                self.close_bound_connection().await;
            }
        }
        Ok(done && held)
    }

    /// Writes the grant's token into the guarded record. Returns whether the write took effect.
    async fn write(
        &mut self,
        token: u64,
        ticket: &str,
        guard: Option<&LockGuard>,
    ) -> Result<bool, String> {
        let written = match self.connected(ticket).await {
            Ok(mut writer) => {
                self.note(What::Writes { token })?;
                let value = token.to_string();
                let ticket = (!self.has_startup_tickets()).then_some(ticket);
                let writing = writer.write_as(self.scope.into(), ticket, &value);
                let written = timeout(PATIENCE, writing).await;
                self.writer = Some(writer);
                written
            }
            Err(TargetError::Refused { code, message }) if code == STALE => {
                self.note(What::Writes { token })?;
                Ok(Err(TargetError::Refused { code, message }))
            }
            Err(_) => return Ok(false),
        };
        match written {
            Ok(Ok(())) => {
                self.note(What::Written { token })?;
                Ok(true)
            }
            Ok(Err(TargetError::Refused { code, .. })) if code == STALE => {
                let until = guard.map_or(0, deadline);
                self.note(What::Refused { token, until })?;
                Ok(false)
            }
            _ => {
                self.writer = None;
                self.note(What::NoAnswer)?;
                Ok(false)
            }
        }
    }

    async fn read(&mut self) -> Result<(), String> {
        let Some(writer) = &mut self.writer else {
            return Ok(());
        };
        note(&self.recorder, self.number, What::Reads)?;
        let read = timeout(PATIENCE, writer.read()).await;
        let token = read.ok().and_then(|read| read.ok()?.parse().ok());
        match token {
            Some(token) => self.note(What::Saw { token }),
            None => {
                self.writer = None;
                self.note(What::NoAnswer)
            }
        }
    }

    /// Takes the task's connection, or opens one that can write under `ticket`.
    async fn connected(&mut self, ticket: &str) -> Result<Writer, TargetError> {
        if let Some(writer) = self.writer.take() {
            return Ok(writer);
        }
        let connected = match self.has_startup_tickets() {
            // This login includes the ticket's admission, and so gets the timeout of a write.
            true => timeout(PATIENCE, Writer::connect_under(&self.target, ticket)).await,
            false => timeout(PATIENCE / 2, Writer::connect(&self.target)).await,
        };
        connected.map_err(|late| TargetError::Broken(late.to_string()))?
    }

    /// Closes a connection that has a start-up ticket, because the next grant cannot use it.
    async fn close_bound_connection(&mut self) {
        if self.has_startup_tickets()
            && let Some(writer) = self.writer.take()
        {
            // After the timeout, the connection is dropped without a logout.
            let _ = timeout(PATIENCE, writer.close()).await;
        }
    }

    fn has_startup_tickets(&self) -> bool {
        self.target.needs_startup_ticket(self.scope)
    }

    fn note(&self, what: What) -> Result<(), String> {
        note(&self.recorder, self.number, what)
    }
}

fn note(recorder: &Recorder, task: usize, what: What) -> Result<(), String> {
    let noted = recorder.note(task, what);
    noted.map_err(|error| format!("cannot write the worker's history file: {error}"))
}

/// The guard's deadline, before which no other client can have the lock, in nanoseconds of the
/// boot-time clock.
fn deadline(guard: &LockGuard) -> u64 {
    guard.deadline().as_micros() * 1000
}

async fn think() {
    sleep(Duration::from_millis(rand::random_range(0..=THINK_MS))).await;
}

/// Connects to the cell, retrying forever.
async fn connect(arguments: &WorkerArgs) -> LockdDriver {
    let options = LockdOptions {
        clients: 1,
        connections: 1,
        ttl: arguments.ttl,
        tickets: true,
        transport: None,
        background: lockd_client::Background::CallersRuntime,
    };
    loop {
        let drivers = LockdDriver::connect_all(&arguments.config, options).await;
        if let Some(driver) = drivers.ok().and_then(|drivers| drivers.into_iter().next()) {
            return driver;
        }
        sleep(AFTER_TROUBLE).await;
    }
}
