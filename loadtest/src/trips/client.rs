//! The clients whose transactions are measured. Each holds one lock for the whole run.

use std::path::Path;
use std::time::{Duration, Instant};

use crate::target::{LOCK, Manner, TargetError, TicketScope, Writer};
use lockd_client::{LockGuard, Transport};
use lockd_harness::names::Named as _;
use lockd_testbed::process::Process;
use tokio::task::JoinSet;

use super::report::Row;
use super::stage::{Stage, Way, url_of};
use super::{Database, Lock, text};
use crate::chaos::worker::EXTERNAL_COMMAND;

/// Timeout for a worker's start, and for each of its answers.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);

/// TTL of the built-in client's session, long enough for an overloaded machine.
const TTL: Duration = Duration::from_secs(60);

/// The built-in client presents its ticket for each transaction, and awaits each statement.
const MANNER: Manner = Manner {
    scope: TicketScope::Transaction,
    pipelined: false,
};

pub(super) enum Client {
    BuiltIn(Box<Holder>),
    Worker(Box<Worker>),
}

pub(super) struct Holder {
    client: lockd_client::Client,
    guard: Option<LockGuard>,
}

/// A program that uses the client library of another language.
pub(super) struct Worker {
    process: Process,
    /// The worker's first line, which has a word `DATABASE:DRIVER` for each of its drivers.
    drivers: String,
}

/// A client's connections along one [`Way`].
pub(super) struct Session {
    /// `None` for direct transactions.
    pub(super) lock: Option<Lock>,
    /// The built-in client's connections, each of which writes a different record.
    writers: Vec<Writer>,
    /// The line that makes a worker run one transaction.
    command: String,
}

impl Client {
    pub(super) async fn built_in(config: &Path) -> Result<Client, String> {
        let builder = lockd_client::Client::builder().config_file(config);
        let builder = builder.map_err(text)?.transport(Transport::Tcp).ttl(TTL);
        let client = builder.connect().await.map_err(text)?;
        let guard = Some(client.lock(LOCK).acquire().await.map_err(text)?);
        Ok(Client::BuiltIn(Box::new(Holder { client, guard })))
    }

    /// Returns an empty row for each measurement of this client on `database`.
    pub(super) fn rows(&self, database: Database, connections: usize) -> Vec<Row> {
        let Client::Worker(worker) = self else {
            let cases = [(Lock::Kept, 1), (Lock::Kept, connections), (Lock::New, 1)];
            let row = |(lock, connections)| Row::new(database, "built-in", lock, connections);
            return cases.map(row).into();
        };
        let prefix = format!("{}:", database.name());
        let words = worker.drivers.split_whitespace();
        let rows = |name| [Lock::Kept, Lock::New].map(|lock| Row::new(database, name, lock, 1));
        let drivers = words.filter_map(|word| word.strip_prefix(&prefix));
        drivers.flat_map(rows).collect()
    }

    pub(super) fn pid(&self) -> Option<u32> {
        match self {
            Client::BuiltIn(_) => None,
            Client::Worker(worker) => Some(worker.process.pid()),
        }
    }

    pub(super) async fn connect(
        &self,
        row: &Row,
        stage: &Stage,
        way: Way,
    ) -> Result<Session, String> {
        let mut writers = Vec::new();
        if let Client::BuiltIn(holder) = self {
            for number in 0..row.connections {
                let mut target = stage.target(way).of_client(number, LOCK);
                if let (Some(guard), Lock::Login) = (&holder.guard, row.lock)
                    && way != Way::Direct
                {
                    let url = url_of(&mut target);
                    *url = guard.login(url).map_err(text)?;
                }
                writers.push(Writer::connect(&target).await.map_err(text)?);
            }
        }
        let lock = (way != Way::Direct).then_some(row.lock);
        let verb = lock.map_or("direct", |_| "fenced");
        Ok(Session {
            lock,
            writers,
            command: format!("{verb} {} {}", row.client, stage.url(way)),
        })
    }

    /// Releases the lock and acquires it again, if each transaction of `session` needs a new one.
    pub(super) async fn prepare_lock(&mut self, session: &Session) -> Result<(), String> {
        match self {
            _ if session.lock != Some(Lock::New) => Ok(()),
            Client::Worker(worker) => worker.run("relock").await,
            Client::BuiltIn(holder) => {
                if let Some(guard) = holder.guard.take() {
                    guard.release().await.map_err(text)?;
                }
                holder.guard = Some(holder.client.lock(LOCK).acquire().await.map_err(text)?);
                Ok(())
            }
        }
    }

    /// Runs a transaction on each connection at once, and returns the number of commits. The
    /// built-in client's connections repeat theirs independently until `until`.
    pub(super) async fn write(
        &mut self,
        session: &mut Session,
        until: Instant,
    ) -> Result<u64, String> {
        let guard = match self {
            Client::Worker(worker) => return worker.run(&session.command).await.map(|()| 1),
            Client::BuiltIn(holder) => holder.guard.as_ref(),
        };
        let guard = guard.filter(|_| matches!(session.lock, Some(Lock::Kept | Lock::New)));
        let ticket = guard.and_then(LockGuard::ticket).map(|it| it.to_string());
        let mut writing = JoinSet::new();
        for mut writer in session.writers.drain(..) {
            let ticket = ticket.clone();
            writing.spawn_local(async move {
                let mut commits = 0;
                while commits == 0 || Instant::now() < until {
                    writer.write_as(MANNER, ticket.as_deref(), "packed").await?;
                    commits += 1;
                }
                Ok::<_, TargetError>((writer, commits))
            });
        }
        let mut total = 0;
        for written in writing.join_all().await {
            let (writer, commits) = written.map_err(text)?;
            session.writers.push(writer);
            total += commits;
        }
        Ok(total)
    }
}

impl Session {
    pub(super) fn has_one_connection(&self) -> bool {
        self.writers.len() <= 1
    }
}

impl Worker {
    /// Starts a shell command, and waits until it holds its lock.
    pub(super) async fn start(
        program: &Path,
        command: &str,
        config: &Path,
        log: &Path,
    ) -> Result<Worker, String> {
        let (name, config) = (format!("the worker `{command}`"), config.to_string_lossy());
        let arguments = [EXTERNAL_COMMAND, "--", command, &config];
        let environment = [("LOCKD_TRANSPORT".to_owned(), "tcp".to_owned())];
        let process = Process::start_in(&name, program, &arguments, &environment, log);
        let mut process = process.map_err(text)?;
        let drivers = process.first_line(ANSWER_TIMEOUT).await.map_err(text)?;
        if !drivers.split(' ').all(|word| word.contains(':')) {
            return Err(format!(
                "{name} printed {drivers:?}: its first line must list its drivers, such as \
                 `postgres:psycopg`"
            ));
        }
        Ok(Worker { process, drivers })
    }

    async fn run(&mut self, command: &str) -> Result<(), String> {
        self.process.tell(command).map_err(text)?;
        match self.process.next_line(ANSWER_TIMEOUT).await.map_err(text)? {
            answer if answer == "done" => Ok(()),
            answer => Err(text(self.process.refused(answer))),
        }
    }
}
