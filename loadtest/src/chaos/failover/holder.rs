//! The client process that is paused past its lease while the database fails over.
//!
//! Before each failover it acquires the lock of every `Part` and writes. When it is resumed, it
//! writes again under the same tickets: on its old connections, then through both gateways.

use std::path::Path;
use std::time::Duration;

use lockd_client::Client;
use lockd_harness::actor;
use lockd_harness::terminal::print_line;
use lockd_testbed::process::Process;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use super::database::{LOAD_LANES, Scope};
use super::judge::{Attempt, Outcome};
use super::text;
use super::writer::{Attempts, Grant, RETRY_PAUSE, SERVED_WITHIN, Target, Writer};

/// The hidden subcommand that runs a holder.
const COMMAND: &str = "__paused";

/// The TTL of the paused holder's sessions. Each failover waits for one of them to expire.
const TTL: Duration = Duration::from_secs(1);

/// Timeout for the holder process's answer. It is longer than that process's own timeouts, whose
/// errors are more specific.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(300);

/// Whether the next holder of a lock writes before or after the failover.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Successor {
    /// The next holder writes only on the old primary. If that server is killed, the new primary
    /// never sees the higher token.
    Before,
    /// The next holder writes only after the promotion. The paused holder has a transaction open
    /// meanwhile.
    After,
}

/// One of the paused holder's locks, with its ticket scope and the time at which its next holder
/// writes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Part {
    pub(super) lane: usize,
    pub(super) scope: Scope,
    pub(super) successor: Successor,
}

/// Returns one lock for every combination of a ticket scope and a time at which the next holder
/// writes.
pub(super) fn parts() -> impl Iterator<Item = Part> {
    let combinations = [
        (Scope::Session, Successor::Before),
        (Scope::Transaction, Successor::Before),
        (Scope::Session, Successor::After),
        (Scope::Transaction, Successor::After),
    ];
    let part = |((scope, successor), lane)| Part {
        lane,
        scope,
        successor,
    };
    combinations.into_iter().zip(LOAD_LANES..).map(part)
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) enum Order {
    /// Tells the holder process to acquire all its locks, and to write through this gateway.
    Hold { gateway: usize },
    /// Tells the holder process to write again, until each gateway has refused or acknowledged each
    /// ticket.
    Write,
}

/// The result of a command to the holder process, and the write attempts that it made.
type Answer = (Result<(), String>, Vec<Attempt>);

/// The parent's handle to the lock holder process that is paused during a failover.
pub(super) struct Holder {
    pub(super) process: Process,
}

impl Holder {
    pub(super) fn start(target: &Target, program: &Path, home: &Path) -> Result<Holder, String> {
        let log = home.join("holder.log");
        let mut process = Process::start("the holder", program, &[COMMAND], &log).map_err(text)?;
        let target = serde_json::to_string(target).map_err(text)?;
        process.tell(&target).map_err(text)?;
        Ok(Holder { process })
    }

    /// Returns once the holder process has carried out the command, and adds its write attempts to
    /// `all`.
    pub(super) async fn order(&mut self, order: Order, all: &Attempts) -> Result<(), String> {
        let line = serde_json::to_string(&order).map_err(text)?;
        self.process.tell(&line).map_err(text)?;
        let line = self.process.next_line(ANSWER_TIMEOUT).await.map_err(text)?;
        let (result, attempts): Answer = serde_json::from_str(&line).map_err(text)?;
        all.borrow_mut().extend(attempts);
        result
    }
}

/// Runs the holder process: carries out the commands on standard input until it is closed. The
/// first line has the addresses and settings.
///
/// # Errors
/// If the input is malformed.
pub async fn run() -> Result<(), String> {
    let (target, mut orders) = actor::told::<Target>().await?;
    let attempts = Attempts::default();
    let mut holding = None;
    while let Some(order) = orders.recv().await {
        let result = match serde_json::from_str(&order).map_err(text)? {
            Order::Hold { gateway } => {
                let held = Holding::acquire(&target, gateway, &attempts).await;
                held.map(|held| holding = Some(held))
            }
            Order::Write => match holding.take() {
                Some(holding) => holding.write_late(&target, &attempts).await,
                None => Err("the holder has no locks".to_owned()),
            },
        };
        let answer: Answer = (result, attempts.take());
        print_line(&serde_json::to_string(&answer).map_err(text)?);
    }
    Ok(())
}

/// The holder's locks and connections during one failover.
struct Holding {
    locks: Vec<(Part, Grant, Writer)>,
    _session: Client,
}

impl Holding {
    /// Acquires the locks and writes. Retries, because the short lease can end on a busy machine.
    async fn acquire(target: &Target, gateway: usize, to: &Attempts) -> Result<Holding, String> {
        let deadline = Instant::now() + SERVED_WITHIN;
        loop {
            match Box::pin(Holding::try_acquire(target, gateway, to)).await {
                Err(_) if Instant::now() < deadline => sleep(RETRY_PAUSE).await,
                result => return result,
            }
        }
    }

    async fn try_acquire(
        target: &Target,
        gateway: usize,
        attempts: &Attempts,
    ) -> Result<Holding, String> {
        let session = target.session(TTL).await?;
        let mut locks = Vec::new();
        for part in parts() {
            let grant = Grant::acquire(&session, part.lane).await?;
            let mut writer = Writer::new(target, gateway, part.scope, attempts);
            if writer.insist(&grant).await? == Outcome::Refused {
                return Err(
                    "the holder was refused before its pause, although it had just been granted \
                     the lock"
                        .to_owned(),
                );
            }
            if part.successor == Successor::After {
                writer.begin(&grant).await?;
            }
            locks.push((part, grant, writer));
        }
        Ok(Holding {
            locks,
            _session: session,
        })
    }

    async fn write_late(mut self, target: &Target, attempts: &Attempts) -> Result<(), String> {
        for (_, grant, writer) in &mut self.locks {
            writer.write(grant).await;
        }
        for (part, grant, _) in &self.locks {
            for gateway in 0..target.gateways.len() {
                let mut writer = Writer::new(target, gateway, part.scope, attempts);
                writer.insist(grant).await?;
            }
        }
        Ok(())
    }
}
