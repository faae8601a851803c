//! The client processes of a run: workers of this program on each transport, and workers that the
//! user supplies. Starts and ends them, and checks that each one did real work.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use crate::target::TicketScope;
use lockd_harness::names::Named as _;
use lockd_testbed::process::{Process, ProcessError};
use serde::{Deserialize, Serialize};

use super::history::{self, Event, What};
use super::judge::Account;
use super::network::Network;
use super::network::links::{CLIENTS_MAX, Host};
use super::worker::{EXTERNAL_COMMAND, FINISH, FINISHED, LOCKS, READY, WORKER_COMMAND};

/// Name and `LOCKD_TRANSPORT` of this program's workers, in order of their numbers.
const OWN: [(&str, &str); 3] = [("rust", "auto"), ("rust-quic", "quic"), ("rust-tcp", "tcp")];

/// Number of the client that falls back from QUIC to TCP.
pub(super) const FALLS_BACK: u8 = 1;

/// The number of concurrent tasks in each client process.
const TASKS: &str = "2";

/// How long a client may take at startup until each of its tasks has held a lock once, before any
/// fault is injected.
const START_GRACE: Duration = Duration::from_secs(60);

/// The faults begin after this many grants and writes, so that they meet clients at work however
/// slow the machine is.
const WORK_BEFORE_FAULTS: u64 = 25;

/// Interval at which the histories are read until then.
const LOOK_EVERY: Duration = Duration::from_millis(50);

/// A kind of client program, called a worker. A chaos run has one client of each kind.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Worker {
    /// The worker's name in reports.
    pub(super) name: String,
    /// Arguments of this executable, which precede the flags that all workers take.
    pub(super) arguments: Vec<String>,
    environment: Vec<(String, String)>,
}

/// Counts of the operations that one kind of client program has performed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Work {
    pub grants: u64,
    /// The number of writes that took effect.
    pub writes: u64,
    pub stale_writes_refused: u64,
}

/// The clients' histories, and the results of checking each one by itself.
#[derive(Default)]
pub(super) struct Collected {
    pub(super) accounts: Vec<Account>,
    pub(super) work: BTreeMap<String, Work>,
    pub(super) broken: Vec<String>,
}

/// The settings that all clients of a run share.
pub(super) struct ClientSettings {
    pub(super) directory: PathBuf,
    pub(super) config: PathBuf,
    pub(super) ttl: Duration,
    /// The scope of the tickets of this program's own workers.
    pub(super) scope: TicketScope,
    /// The location of the guarded record, as JSON.
    pub(super) target: String,
}

pub(super) struct Clients {
    settings: ClientSettings,
    clients: Vec<Client>,
}

/// A client, which may have had several processes.
struct Client {
    worker: Worker,
    process: Option<Process>,
    /// The name and start time of each process that this client has had.
    lives: Vec<(String, u64)>,
    /// The time at which the client was told to finish. It is set only if the client then reported
    /// success.
    finished_after: Option<u64>,
}

impl Worker {
    /// Returns this program's workers, followed by one for each of the user's commands.
    ///
    /// # Errors
    /// If a command is empty, or there are too many.
    pub(super) fn all(commands: &[String]) -> Result<Vec<Worker>, String> {
        let most = usize::from(CLIENTS_MAX) - OWN.len();
        if commands.len() > most {
            return Err(format!("--worker can be given at most {most} times"));
        }
        let own = OWN.map(|(name, transport)| Worker {
            name: name.to_owned(),
            arguments: vec![WORKER_COMMAND.to_owned()],
            environment: vec![("LOCKD_TRANSPORT".to_owned(), transport.to_owned())],
        });
        let mut workers = own.to_vec();
        for command in commands {
            let program = command.split_whitespace().find(|word| !word.contains('='));
            let name = program.and_then(|program| Path::new(program).file_name());
            let name = name.ok_or_else(|| format!("--worker {command:?} names no program"))?;
            let mut name = name.to_string_lossy().replace(['\'', '"'], "");
            if workers.iter().any(|worker| worker.name == name) {
                name = format!("{name}-{}", workers.len() + 1);
            }
            workers.push(Worker {
                name,
                arguments: [EXTERNAL_COMMAND, "--", command]
                    .map(str::to_owned)
                    .to_vec(),
                environment: Vec::new(),
            });
        }
        Ok(workers)
    }

    /// Returns only the workers for the user's commands. Fails like [`Worker::all`].
    pub(super) fn external(commands: &[String]) -> Result<Vec<Worker>, String> {
        Ok(Worker::all(commands)?.split_off(OWN.len()))
    }
}

impl Work {
    pub(super) fn add(&mut self, other: Work) {
        self.grants += other.grants;
        self.writes += other.writes;
        self.stale_writes_refused += other.stale_writes_refused;
    }

    /// Counts the operations that were answered at `since` or later.
    fn of(events: &[Event], since: u64) -> Work {
        let mut work = Work::default();
        for event in events.iter().filter(|event| event.at >= since) {
            match event.what {
                What::Granted { .. } => work.grants += 1,
                What::Written { .. } => work.writes += 1,
                What::Refused { .. } => work.stale_writes_refused += 1,
                _ => {}
            }
        }
        work
    }
}

impl Clients {
    /// Starts a client for each worker, and waits until each has had a lock.
    pub(super) async fn start_all(
        settings: ClientSettings,
        workers: &[Worker],
        network: &Network,
    ) -> Result<Clients, ProcessError> {
        let client = |worker: &Worker| Client {
            worker: worker.clone(),
            process: None,
            lives: Vec::new(),
            finished_after: None,
        };
        let clients = workers.iter().map(client).collect();
        let mut clients = Clients { settings, clients };
        for number in clients.numbers() {
            clients.start(number, network)?;
        }
        let all = clients.clients.iter_mut();
        for process in all.filter_map(|client| client.process.as_mut()) {
            let line = process.next_line(START_GRACE).await?;
            if line != READY {
                return Err(process.refused(line));
            }
        }
        let begun = Instant::now();
        while !clients.have_worked() && begun.elapsed() < START_GRACE {
            tokio::time::sleep(LOOK_EVERY).await;
        }
        Ok(clients)
    }

    fn have_worked(&self) -> bool {
        let mut all = Work::default();
        self.collect().work.into_values().for_each(|it| all.add(it));
        all.grants.min(all.writes) >= WORK_BEFORE_FAULTS
    }

    pub(super) fn numbers(&self) -> std::ops::RangeInclusive<u8> {
        1..=self.clients.len() as u8
    }

    /// Returns the process of a client, if it runs.
    pub(super) fn process(&mut self, number: u8) -> Option<&mut Process> {
        self.clients[usize::from(number) - 1].process.as_mut()
    }

    pub(super) fn kill(&mut self, number: u8) {
        self.clients[usize::from(number) - 1].process = None;
    }

    /// Starts a client, unless it runs.
    pub(super) fn start(&mut self, number: u8, network: &Network) -> Result<(), ProcessError> {
        let (settings, client) = (&self.settings, &mut self.clients[usize::from(number) - 1]);
        if client.process.is_some() {
            return Ok(());
        }
        let file = format!("client-{number}.{}", client.lives.len() + 1);
        let name = format!("{file} ({})", client.worker.name);
        let program = network.program(Host::Client(number), &client.worker.environment);
        let program = program.map_err(|source| ProcessError::Start {
            name: name.clone(),
            source,
        })?;
        let history = settings.directory.join(format!("{file}.jsonl"));
        let ttl = format!("{}ms", settings.ttl.as_millis());
        let mut arguments: Vec<&OsStr> = client.worker.arguments.iter().map(OsStr::new).collect();
        arguments.extend(["--config".as_ref(), settings.config.as_os_str()]);
        arguments.extend(["--history".as_ref(), history.as_os_str()]);
        arguments.extend(["--ttl", &ttl, "--tasks", TASKS].map(OsStr::new));
        let scope = format!("--scope={}", settings.scope.name());
        if client.worker.arguments == [WORKER_COMMAND] {
            arguments.push(scope.as_ref());
        }
        let log = settings.directory.join(format!("{file}.log"));
        client.lives.push((file, history::now()));
        let mut process = Process::start(&name, &program, &arguments, &log)?;
        network.belongs(process.pid(), Host::Client(number));
        // Writing fails if the process has already exited, which the next check reports with its
        // log.
        let _ = process.tell(&settings.target);
        client.process = Some(process);
        Ok(())
    }

    /// Reaps the clients that exited by themselves, and returns an error message for each.
    pub(super) fn reap(&mut self) -> Vec<String> {
        let ended = |client: &mut Client| {
            let error = client.process.as_mut()?.check().err()?;
            client.process = None;
            Some(error.to_string())
        };
        self.clients.iter_mut().filter_map(ended).collect()
    }

    /// Makes every task acquire one more lock, write under it, and exit. Returns how long the
    /// slowest took.
    ///
    /// # Errors
    /// Names the clients that were not served within that time.
    pub(super) async fn finish(&mut self, within: Duration) -> Result<Duration, String> {
        let (begun, told) = (Instant::now(), history::now());
        for process in self.clients.iter_mut().flat_map(|it| &mut it.process) {
            // Ignore a failure to send the command: if the client's process has exited, reading its
            // answer fails too.
            let _ = process.tell(FINISH);
        }
        let mut failed = Vec::new();
        for client in &mut self.clients {
            // Dropping the process kills it, so that its history no longer grows.
            let Some(mut process) = client.process.take() else {
                continue;
            };
            while client.finished_after.is_none() {
                match process
                    .next_line(within.saturating_sub(begun.elapsed()))
                    .await
                {
                    Ok(line) if line == FINISHED => client.finished_after = Some(told),
                    Ok(_) if begun.elapsed() < within => {}
                    Ok(line) => {
                        failed.push(process.refused(line).to_string());
                        break;
                    }
                    Err(error) => {
                        failed.push(error.to_string());
                        break;
                    }
                }
            }
        }
        match failed.is_empty() {
            true => Ok(begun.elapsed()),
            false => Err(failed.join("\n")),
        }
    }

    /// Reads all histories, which are complete after [`Clients::finish`].
    pub(super) fn collect(&self) -> Collected {
        let mut collected = Collected::default();
        for client in &self.clients {
            let name = &client.worker.name;
            let (mut all, mut last) = (Work::default(), Work::default());
            for (file, started) in &client.lives {
                let path = self.settings.directory.join(format!("{file}.jsonl"));
                let events = read_checked(&path, *started).unwrap_or_else(|why| {
                    let what = format!("history: {file}.jsonl of the worker {name}: {why}");
                    collected.broken.push(what);
                    Vec::new()
                });
                all.add(Work::of(&events, 0));
                last.add(Work::of(&events, client.finished_after.unwrap_or(0)));
                let client = format!("{file} ({name})");
                collected.accounts.push(Account { client, events });
            }
            if client.finished_after.is_some() && (last.grants == 0 || last.writes == 0) {
                collected.broken.push(format!(
                    "idle: the worker {name} printed `{FINISHED}`, but its history lacks a grant \
                     or an accepted write after `{FINISH}`"
                ));
            }
            collected.work.insert(name.clone(), all);
        }
        collected
    }
}

/// Reads the history of a process that began at `started`, and rejects events that cannot be true.
fn read_checked(path: &Path, started: u64) -> Result<Vec<Event>, String> {
    let events = history::read(path).map_err(|error| error.to_string())?;
    let life = started..=history::now();
    for (line, event) in (1..).zip(&events) {
        if !life.contains(&event.at) {
            return Err(format!(
                "line {line}: `at` is outside the life of the process, {life:?}: use nanoseconds \
                 of CLOCK_BOOTTIME"
            ));
        }
        if matches!(event.what, What::Asks { lock } if lock >= LOCKS.len()) {
            let locks = LOCKS.len();
            return Err(format!("line {line}: `lock` must be below {locks}"));
        }
    }
    Ok(events)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(commands: &[&str]) -> Result<Vec<String>, String> {
        let commands: Vec<String> = commands.iter().map(|it| (*it).to_owned()).collect();
        let workers = Worker::external(&commands)?.into_iter();
        Ok(workers.map(|worker| worker.name).collect())
    }

    #[test]
    fn workers_get_distinct_names_from_their_programs() {
        let commands = [
            "/bin/go-worker -v",
            "A=1 java -cp a Main",
            "java -cp b Main",
        ];
        assert_eq!(names(&commands).unwrap(), ["go-worker", "java", "java-6"]);
    }

    #[test]
    fn empty_and_excess_commands_are_refused() {
        assert!(names(&[" "]).unwrap_err().contains("names no program"));
        assert!(names(&["a"; 9]).unwrap_err().contains("at most"));
    }

    #[test]
    fn history_with_a_bad_clock_or_lock_is_rejected() {
        let directory = tempfile::tempdir().unwrap();
        let (path, started) = (directory.path().join("history"), history::now());
        let read = |at: u64, lock: usize| {
            let line = format!(r#"{{"at":{at},"task":0,"event":"asks","lock":{lock}}}"#);
            std::fs::write(&path, line).unwrap();
            read_checked(&path, started)
        };
        assert_eq!(read(started, 3).unwrap().len(), 1);
        assert!(read(started - 1, 3).unwrap_err().contains("CLOCK_BOOTTIME"));
        assert!(read(started, 4).unwrap_err().contains("`lock`"));
    }
}
