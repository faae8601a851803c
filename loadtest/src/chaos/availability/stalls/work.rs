//! The clients of a stall. Each is prepared before the stall, finishes one transaction, and never
//! retries.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use lockd_client::{Background, Client, LockGuard};
use lockd_testbed::fenced::{self, Connection, Driver};
use tokio::time::{Instant, sleep, timeout};

use super::verdict::{Failure, Outcome, Work};
use crate::chaos::availability::stage::{Gateway, JOB_USER, Stage};
use crate::chaos::failover::database::{Database, Scope, lock};
use crate::chaos::reason;

/// TTL of the holders' session, which must outlast a frozen cell.
const TTL: Duration = Duration::from_secs(3600);

/// Timeout for an answer once no stall is in effect.
const SERVED_WITHIN: Duration = Duration::from_secs(60);

/// Pause between two attempts to find the gateway serving.
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// Time from the start of [`Work::EndedJob`]'s login to the release of its lock.
const GRANT_LASTS: Duration = Duration::from_secs(5);

/// The size of a batch, which closes the TCP window of a server that does not read.
const BATCH_BYTES: usize = 1 << 20;

/// The next client's lane, which numbers its lock and its rows in all runs of this process.
static NEXT_LANE: AtomicUsize = AtomicUsize::new(0);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Route {
    Direct,
    Gateway,
}

/// The servers and the session that the clients of one stall use.
#[derive(Clone)]
pub(super) struct Site {
    database: Database,
    server_port: u16,
    gateway_port: u16,
    session: Client,
    /// The stall's length.
    length: Duration,
}

pub(super) struct Worker {
    site: Site,
    work: Work,
    lane: usize,
    url: String,
    guard: Option<LockGuard>,
    connection: Option<Connection>,
    /// The connection of the lock's previous holder, with an uncommitted row in the lane.
    predecessor: Option<Connection>,
}

impl Site {
    pub(super) async fn new(
        stage: &Stage,
        gateway: &Gateway,
        length: Duration,
    ) -> Result<Site, String> {
        let builder = Client::builder().config_file(stage.cell.client_config());
        let builder = builder.map_err(reason)?.ttl(TTL);
        let builder = builder.connect_timeout(SERVED_WITHIN);
        let session = builder.background(Background::CallersRuntime).connect();
        Ok(Site {
            database: stage.database,
            server_port: stage.keeper.ports.primary,
            gateway_port: gateway.port,
            session: session.await.map_err(reason)?,
            length,
        })
    }

    /// Starts jobs until one succeeds.
    pub(super) async fn wait_until_served(&self) -> Result<(), String> {
        let begun = Instant::now();
        loop {
            let job = Box::pin(self.prepare(Work::NewJob, Route::Gateway)).await?;
            match Box::pin(job.finish(begun)).await.result {
                Ok(()) => return Ok(()),
                Err(Failure::Error(_)) if begun.elapsed() < SERVED_WITHIN => {}
                Err(failure) => return Err(format!("the gateway serves no job: {failure:?}")),
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Does the part of a client's work that precedes the stall.
    pub(super) async fn prepare(&self, work: Work, route: Route) -> Result<Worker, String> {
        let mut worker = Worker {
            site: self.clone(),
            work,
            lane: NEXT_LANE.fetch_add(1, Ordering::Relaxed),
            url: self.database.application(match route {
                Route::Direct => self.server_port,
                Route::Gateway => self.gateway_port,
            }),
            guard: None,
            connection: None,
            predecessor: None,
        };
        if route == Route::Gateway && work.has_lock() {
            worker.acquire().await?;
            if work.has_predecessor() {
                let mut predecessor = worker.connect().await?;
                worker.begin(&mut predecessor, "stale").await?;
                worker.predecessor = Some(predecessor);
                worker.release().await?;
                worker.acquire().await?;
            }
        }
        if !work.logs_in() {
            let mut connection = worker.connect().await?;
            if work != Work::NewTicket {
                worker.begin(&mut connection, "").await?;
            }
            worker.connection = Some(connection);
        }
        Ok(worker)
    }

    pub(super) async fn close(self) {
        self.session.close().await;
    }

    fn patience(&self) -> Duration {
        self.length + SERVED_WITHIN
    }
}

impl Worker {
    /// Does the rest of the work, in a stall that started at `begun`.
    pub(super) async fn finish(mut self, begun: Instant) -> Outcome {
        let result = match self.predecessor.take() {
            Some(predecessor) => self.take_over(predecessor).await,
            None if self.work == Work::EndedJob && self.guard.is_some() => {
                self.outlive_grant(begun + self.site.length).await
            }
            None => self.transact().await.map_err(Failure::Error),
        };
        Outcome {
            ended: begun.elapsed(),
            result,
        }
    }

    async fn transact(&mut self) -> Result<(), String> {
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => self.connect().await?,
        };
        if self.work == Work::NewReader {
            self.run(&mut connection, "select lane from heads").await?;
        } else {
            if self.work.logs_in() || self.work == Work::NewTicket {
                self.begin(&mut connection, "").await?;
            }
            self.commit(&mut connection).await?;
        }
        connection.close().await;
        Ok(())
    }

    /// Runs a job, and checks that its predecessor's row does not appear after its login.
    async fn take_over(&self, mut predecessor: Connection) -> Result<(), Failure> {
        let lane = self.lane;
        let read = format!("select entry from log where lane = {lane} and entry = 'stale'");
        let job = async {
            let mut connection = self.connect().await?;
            let seen = self.run(&mut connection, &read).await?;
            self.begin(&mut connection, "").await?;
            self.commit(&mut connection).await?;
            Ok::<_, String>((connection, seen))
        };
        // Only the table tells whether this commit took effect, because its answer may be lost.
        let commit = self.run(&mut predecessor, "commit");
        let (job, _) = match self.work {
            Work::RacingSuccessor => tokio::join!(job, commit),
            _ => (job.await, commit.await),
        };
        let (mut connection, seen) = job?;
        match self.run(&mut connection, &read).await? == seen {
            true => Ok(()),
            false => Err(Failure::Unsafe(
                "a stale write landed after the next holder's login",
            )),
        }
    }

    /// Releases the lock during a login, which must be refused if it waits until `stall_end`.
    async fn outlive_grant(&mut self, stall_end: Instant) -> Result<(), Failure> {
        let (url, patience) = (self.url.clone(), self.site.patience());
        let login = async {
            let opened = Connection::open_within(&url, None, patience).await;
            opened.map(|_| Instant::now())
        };
        let release = async {
            sleep(GRANT_LASTS).await;
            self.release().await.map(|()| Instant::now())
        };
        let (login, released) = tokio::join!(login, release);
        match (login, released? < stall_end) {
            (Ok(at), true) if at >= stall_end => Err(Failure::Unsafe(
                "a login succeeded although its grant ended while it waited",
            )),
            (Err(error), _) if !error.contains("FN001") => Err(error.to_string().into()),
            _ => Ok(()),
        }
    }

    /// Acquires the lane's lock, and adds it to the URL unless the client presents tickets.
    async fn acquire(&mut self) -> Result<(), String> {
        let name = lock(self.lane);
        let request = self.site.session.lock(name.as_str()).acquire();
        let guard = timeout(SERVED_WITHIN, Box::pin(request)).await;
        let guard = guard.map_err(reason)?.map_err(reason)?;
        if self.scope().is_none() {
            let login = format!("{JOB_USER}:{JOB_USER}");
            let url = self.site.database.url(&login, self.site.gateway_port);
            self.url = guard.login(&url).map_err(reason)?;
        }
        self.guard = Some(guard);
        Ok(())
    }

    async fn release(&mut self) -> Result<(), String> {
        if let Some(guard) = self.guard.take() {
            guard.release().await.map_err(reason)?;
        }
        Ok(())
    }

    fn scope(&self) -> Option<Scope> {
        match self.work {
            Work::SessionHolder => Some(Scope::Session),
            Work::TransactionHolder | Work::NewTicket => Some(Scope::Transaction),
            _ => None,
        }
    }

    /// Begins a transaction. A holder also writes `entry` into the guarded log.
    async fn begin(&self, connection: &mut Connection, entry: &str) -> Result<(), String> {
        let mut statements = vec!["begin".to_owned()];
        if let Some(guard) = &self.guard {
            if self.scope() == Some(Scope::Transaction) {
                statements.push(self.site.database.present(&guard.tickets()));
            }
            let (lane, place) = (self.lane, u8::from(entry.is_empty()));
            statements.push(format!(
                "insert into log values ({lane}, {place}, '{entry}')"
            ));
        }
        for statement in statements {
            self.run(connection, &statement).await?;
        }
        Ok(())
    }

    /// Writes a row that is not guarded, commits, and checks that the row exists.
    async fn commit(&self, connection: &mut Connection) -> Result<(), String> {
        let insert = format!("insert into imports values ({})", self.lane);
        match self.work {
            Work::Import | Work::Batch => self.run_in_batch(connection, &insert).await?,
            _ => drop(self.run(connection, &insert).await?),
        }
        self.run(connection, "commit").await?;
        let read = format!("select lane from imports where lane = {}", self.lane);
        match self.run(connection, &read).await?.len() {
            1 => Ok(()),
            _ => Err("its committed row is missing".to_owned()),
        }
    }

    /// Sends a statement and a large query, without waiting in between.
    async fn run_in_batch(&self, connection: &mut Connection, first: &str) -> Result<(), String> {
        let large = format!("select length('{}')", "x".repeat(BATCH_BYTES));
        let Driver::Postgres(client) = &connection.driver else {
            return self
                .run(connection, &format!("{first}; {large}"))
                .await
                .map(drop);
        };
        let both = async {
            tokio::join!(biased; client.batch_execute(first), client.batch_execute(&large))
        };
        let (first, second) = timeout(self.site.patience(), both).await.map_err(reason)?;
        Ok(first.and(second).map_err(fenced::Failure::from)?)
    }

    async fn connect(&self) -> Result<Connection, String> {
        let guard = self
            .guard
            .as_ref()
            .filter(|_| self.scope() == Some(Scope::Session));
        let ticket = guard.map(LockGuard::tickets);
        Ok(Connection::open_within(&self.url, ticket.as_deref(), self.site.patience()).await?)
    }

    async fn run(&self, connection: &mut Connection, sql: &str) -> Result<Vec<String>, String> {
        Ok(connection.try_run(sql).await?)
    }
}
