//! `loadtest compare --takeover`: the time from `kill -9` of a lock's holder until its waiting
//! successor has the lock. Holder and successor are processes that print a line once they hold it.

pub mod report;

use std::path::Path;
use std::time::{Duration, Instant};

use lockd_harness::keeper::KeepOptions;
use lockd_harness::names::Named as _;
use lockd_harness::terminal::print_line;
use lockd_testbed::process::{self, Process, ProcessError};
use tokio::task::JoinSet;

use super::{CompareArgs, CompareError};
use crate::chaos::operator::link_as_lockd;
use crate::driver::{Driver as _, Start};
use crate::output;
use crate::peer::Peer;
use crate::peer::clients::Clients;
use crate::peer::servers::Servers;
use report::{Row, Takeovers};

/// The time that a holder gets to start and take a free lock.
const START_MAX: Duration = Duration::from_secs(60);

/// The time that a successor gets to join the lock's queue before the holder is killed.
const QUEUE_TIME: Duration = Duration::from_secs(3);

/// The time beyond two TTLs after which a lock counts as never granted.
const GRANT_GRACE: Duration = Duration::from_secs(15);

/// The job of `lockd lock` and `lockd once`. It ends when its input is closed.
const JOB: [&str; 4] = ["--", "sh", "-c", "echo held; exec cat"];

/// A kind of program that holds a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Holder {
    /// `lockd lock` with its default TTL.
    Lock,
    /// `lockd once` with its default TTL.
    Once,
    /// `lockd lock` with an explicit TTL, for which the lock outlives it.
    LockWithTtl,
    /// A program that uses the client library of a lock service.
    Library(Peer),
}

impl Holder {
    fn all_of(peer: Peer) -> Vec<Holder> {
        let commands: &[Holder] = match peer {
            Peer::Lockd => &[Holder::Lock, Holder::Once, Holder::LockWithTtl],
            _ => &[],
        };
        [commands, &[Holder::Library(peer)]].concat()
    }

    fn name(self) -> String {
        match self {
            Holder::Lock => "lockd lock".to_owned(),
            Holder::Once => "lockd once".to_owned(),
            Holder::LockWithTtl => "lockd lock --ttl".to_owned(),
            Holder::Library(peer) => peer.name(),
        }
    }

    /// Returns the program that waits for this holder's lock. A second `lockd once` would find its
    /// tick served.
    fn successor(self) -> Holder {
        match self {
            Holder::Once => Holder::Lock,
            other => other,
        }
    }
}

/// The running servers of one lock service, and what else is needed to start its holders.
struct Stage<'a> {
    program: &'a Path,
    directory: &'a Path,
    urls: Vec<String>,
    ttl: Duration,
}

/// Measures the takeovers of every chosen lock service.
///
/// # Errors
/// [`CompareError`], if nothing could be tried at all. The result contains the reason for each kind
/// of holder that could not be measured.
pub async fn compare(arguments: &CompareArgs, program: &Path) -> Result<Takeovers, CompareError> {
    let directory = output::temporary_directory(None)?;
    let mut rows = Vec::new();
    for peer in arguments.peers() {
        let options = KeepOptions {
            clients: 2 * arguments.trials,
            ..KeepOptions::default()
        };
        let started = Servers::start(peer.service(), program, directory.path(), &options).await;
        for holder in Holder::all_of(peer) {
            eprintln!("killing holders: {}", holder.name());
            let mut row = Row::new(peer, holder.name());
            row.not_measured = match &started {
                Ok(servers) => {
                    row.peer_version = servers.version().await;
                    let stage = Stage {
                        program,
                        directory: directory.path(),
                        urls: servers.urls(),
                        ttl: arguments.ttl,
                    };
                    let measured = stage.measure(holder, arguments.trials, &mut row).await;
                    measured.err().map(|error| error.to_string())
                }
                Err(reason) => Some(reason.clone()),
            };
            rows.push(row);
        }
        if let Ok(servers) = started {
            servers.stop();
        }
    }
    Ok(Takeovers::new(rows, arguments))
}

impl Stage<'_> {
    /// Runs all trials at once, each with its own lock, and records them in `row`. The kills are
    /// spread over one TTL, so that they meet every phase of the holders' renewals.
    async fn measure(
        &self,
        holder: Holder,
        trials: u64,
        row: &mut Row,
    ) -> Result<(), ProcessError> {
        let mut running = JoinSet::new();
        let mut pairs = Vec::new();
        for number in 0..trials {
            let lock = format!("loadtest/{}/{number}", holder.name().replace(' ', "_"));
            let mut first = self.start(holder, &lock)?;
            first.first_line(START_MAX).await?;
            pairs.push((first, self.start(holder.successor(), &lock)?));
        }
        for (number, (first, next)) in pairs.into_iter().enumerate() {
            let delay = QUEUE_TIME + self.ttl.mul_f64(number as f64 / trials as f64);
            running.spawn(trial(first, next, delay, self.ttl * 2 + GRANT_GRACE));
        }
        // Closing a process blocks this thread, so it waits until all times are taken.
        for ended in running.join_all().await {
            let (time, mut successor) = ended?;
            successor.close();
            match time {
                Some(time) => row.times.push(time),
                None => row.violations += 1,
            }
        }
        Ok(())
    }

    fn start(&self, holder: Holder, lock: &str) -> Result<Process, ProcessError> {
        let ttl = format!("--ttl={}ms", self.ttl.as_millis());
        let log = self.directory.join("holders.log");
        let words: &[&str] = match holder {
            Holder::Lock => &["lock"],
            Holder::Once => &["once", "--every=1d"],
            Holder::LockWithTtl => &["lock", &ttl],
            Holder::Library(peer) => {
                let peer = format!("--peer={}", peer.name());
                let mut words = vec!["__waiter", &peer, &ttl, lock];
                words.extend(self.urls.iter().map(String::as_str));
                return Process::start("a holder", self.program, &words, &log);
            }
        };
        let lockd = link_as_lockd(self.program, self.directory)?;
        let config = self.urls.first().map_or("", String::as_str);
        let words = [words, &["--config", config, lock], &JOB].concat();
        Process::start("a holder", &lockd, &words, &log)
    }
}

/// Kills `first` after `delay`. Returns how long `next` then waited for the lock, or `None` if it
/// got the lock while `first` was alive.
async fn trial(
    mut first: Process,
    mut next: Process,
    delay: Duration,
    patience: Duration,
) -> Result<(Option<Duration>, Process), ProcessError> {
    match next.first_line(delay).await {
        Err(ProcessError::TooSlow { .. }) => first.check()?,
        Err(error) => return Err(error),
        Ok(_) => return first.check().map(|()| (None, next)),
    }
    let killed = Instant::now();
    first.kill();
    next.next_line(patience).await?;
    Ok((Some(killed.elapsed()), next))
}

/// Options of the hidden subcommand that waits for a lock through a client library.
#[derive(Clone, Debug, clap::Args)]
pub struct WaiterArgs {
    /// The lock implementation.
    #[arg(long, value_enum)]
    peer: Peer,
    /// The TTL of the session or lock.
    #[arg(long, value_parser = lockd_runtime::durations::parse)]
    ttl: Duration,
    /// The name of the lock.
    lock: String,
    /// The servers of the lock service.
    urls: Vec<String>,
}

/// Acquires the lock, prints a line, and holds the lock until the input ends.
///
/// # Errors
/// If the lock service cannot be reached, or refuses the lock.
pub async fn wait(arguments: &WaiterArgs) -> Result<(), String> {
    process::lifeline();
    let clients = Clients {
        peer: arguments.peer,
        urls: &arguments.urls,
        start: Start::Spread,
        count: 1,
        connections: 1,
        ttl: arguments.ttl,
        tickets: false,
        transport: lockd_client::Transport::Quic,
    };
    let connected = clients.connect().await;
    let mut drivers = connected.map_err(|trouble| trouble.to_string())?;
    let driver = drivers.first_mut().ok_or("no client has connected")?;
    let acquired = driver.acquire(&arguments.lock).await;
    let _guard = acquired.map_err(|trouble| trouble.to_string())?;
    print_line("held");
    std::future::pending().await
}
