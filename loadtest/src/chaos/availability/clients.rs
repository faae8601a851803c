//! The clients of an availability run. Each repeats one short piece of work, and records every
//! outcome. None of them retries.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use clap::ValueEnum as _;
use lockd_client::{Background, Client, LockGuard, Wait};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, lookup_host};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::judge::{Attempt, History, Role};
use super::resolver::NAME;
use super::stage::{Gateway, Stage};
use crate::chaos::failover::database::{Database, Scope, lock};
use crate::chaos::reason;
use crate::connection::{self, Connection};

/// TTL of the holders' session, which is not meant to expire.
const TTL: Duration = Duration::from_secs(60);

/// Pause after each attempt on a kept connection, and after each one on a new connection.
const PAUSE: Duration = Duration::from_millis(100);
const LOGIN_PAUSE: Duration = Duration::from_millis(250);

/// The number of attempts after which a holder acquires its lock again, under a higher token. A
/// holder with a start-up ticket keeps its grant for as long as its connection lasts.
const ATTEMPTS_PER_GRANT: u32 = 5;

/// Interval between two requests for the gateway's `/readyz`, and their timeout.
const READINESS_PAUSE: Duration = Duration::from_millis(200);
const READINESS_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout for each client's first success.
const SERVED_WITHIN: Duration = Duration::from_secs(60);

/// The last key that a guarded row has been given, in any run of this process.
static LAST_ROW: AtomicU32 = AtomicU32::new(0);

/// The running clients. Dropping this value aborts them.
pub(super) struct Clients {
    shared: Rc<Shared>,
    tasks: JoinSet<()>,
}

struct Shared {
    database: Database,
    has_rules: bool,
    session: Client,
    begun: Instant,
    history: RefCell<History>,
    is_stopping: Cell<bool>,
}

/// The state of one client between its attempts.
struct Worker {
    shared: Rc<Shared>,
    role: Role,
    url: String,
    connection: Option<Connection>,
    /// The token whose ticket the connection carries.
    presented: Option<u64>,
}

impl Clients {
    /// Starts a client for each role, and returns once each has succeeded. The history begins then.
    pub(super) async fn start(stage: &Stage, gateway: &Gateway) -> Result<Clients, String> {
        let builder = Client::builder().config_file(stage.cell.client_config());
        let builder = builder.map_err(reason)?.ttl(TTL);
        let builder = builder.connect_timeout(SERVED_WITHIN);
        let session = builder.background(Background::CallersRuntime).connect();
        let shared = Rc::new(Shared {
            database: stage.database,
            has_rules: stage.has_rules,
            session: session.await.map_err(reason)?,
            begun: Instant::now(),
            history: RefCell::default(),
            is_stopping: Cell::new(false),
        });
        let direct = stage.database.application(stage.keeper.ports.primary);
        let mut tasks = JoinSet::new();
        for &role in Role::value_variants() {
            let url = match role.is_direct() {
                true => direct.replace("127.0.0.1", NAME),
                false => stage.database.application(gateway.port),
            };
            let worker = Worker {
                shared: Rc::clone(&shared),
                role,
                url,
                connection: None,
                presented: None,
            };
            tasks.spawn_local(worker.work());
        }
        tasks.spawn_local(watch_readiness(Rc::clone(&shared), gateway.metrics_port));
        let clients = Clients { shared, tasks };
        clients.wait_until_served().await?;
        clients.shared.history.take();
        Ok(clients)
    }

    async fn wait_until_served(&self) -> Result<(), String> {
        while !self.all_have(|attempt| attempt.error.is_none()) {
            if self.shared.begun.elapsed() > SERVED_WITHIN {
                let history = self.shared.history.borrow();
                let last = history.attempts.iter().rfind(|it| it.error.is_some());
                return Err(format!(
                    "a client failed before the first fault was injected: {last:?}"
                ));
            }
            sleep(PAUSE).await;
        }
        Ok(())
    }

    /// Returns the seconds since the clients started.
    pub(super) fn now(&self) -> f64 {
        self.shared.now()
    }

    /// Returns whether every client has finished an attempt that it began after `since`.
    pub(super) fn all_tried_since(&self, since: f64) -> bool {
        self.all_have(|attempt| attempt.begun > since)
    }

    fn all_have(&self, matches: impl Fn(&Attempt) -> bool) -> bool {
        let history = self.shared.history.borrow();
        let has = |role: &Role| {
            let mut attempts = history.attempts.iter().rev();
            attempts.any(|attempt| attempt.role == *role && matches(attempt))
        };
        Role::value_variants().iter().all(has)
    }

    /// Waits for the attempts in flight, and returns the history.
    pub(super) async fn stop(mut self) -> History {
        self.shared.is_stopping.set(true);
        while self.tasks.join_next().await.is_some() {}
        self.shared.session.clone().close().await;
        self.shared.history.take()
    }
}

impl Shared {
    fn now(&self) -> f64 {
        self.begun.elapsed().as_secs_f64()
    }
}

impl Worker {
    async fn work(mut self) {
        while !self.shared.is_stopping.get() {
            let guard = self.acquire().await;
            let mut attempts = 0;
            while !self.shared.is_stopping.get()
                && (attempts < ATTEMPTS_PER_GRANT || self.is_bound())
            {
                attempts += 1;
                self.attempt(&guard, attempts == ATTEMPTS_PER_GRANT).await;
            }
            if let Ok(Some(guard)) = guard {
                // If the release fails, the next acquisition reports it.
                let _ = guard.release().await;
            }
        }
    }

    fn has_startup_tickets(&self) -> bool {
        let database = self.shared.database;
        self.role
            .scope()
            .is_some_and(|scope| database.needs_startup_ticket(scope))
    }

    /// Returns whether the client has a connection that serves only its current grant.
    fn is_bound(&self) -> bool {
        self.has_startup_tickets() && self.connection.is_some()
    }

    /// Acquires the client's lock, if it is a holder. No other client wants that lock.
    async fn acquire(&self) -> Result<Option<LockGuard>, String> {
        if self.role.scope().is_none() {
            return Ok(None);
        }
        let name = lock(self.role.lane());
        let request = self.shared.session.lock(name.as_str()).wait(Wait::For(TTL));
        let guard = request.acquire().await;
        guard
            .map(Some)
            .map_err(|error| format!("cannot acquire the lock: {error}"))
    }

    async fn attempt(&mut self, guard: &Result<Option<LockGuard>, String>, is_last: bool) {
        let (begun, needs_login) = (self.shared.now(), self.connection.is_none());
        let result = match guard {
            Ok(guard) => Box::pin(self.write(guard.as_ref(), is_last)).await,
            Err(error) => Err(error.clone()),
        };
        let attempt = Attempt {
            role: self.role,
            begun,
            ended: self.shared.now(),
            failed_at_login: needs_login && self.connection.is_none(),
            error: result.err(),
        };
        let reconnects = self.role.reconnects() || attempt.error.is_some();
        self.shared.history.borrow_mut().attempts.push(attempt);
        if reconnects {
            self.presented = None;
            if let Some(connection) = self.connection.take() {
                connection.close().await;
            }
        }
        sleep(if reconnects { LOGIN_PAUSE } else { PAUSE }).await;
    }

    /// Writes once. After the last write under a grant, clears the ticket of a Redis connection.
    async fn write(&mut self, guard: Option<&LockGuard>, is_last: bool) -> Result<(), String> {
        let (database, mut commands) = (self.shared.database, self.commands(guard));
        if is_last && guard.is_some() && database.is_redis() {
            commands.push(database.present("").trim_end().to_owned());
        }
        let at_startup = guard
            .filter(|_| self.has_startup_tickets())
            .map(LockGuard::tickets);
        let connection = match &mut self.connection {
            Some(connection) => connection,
            none => none.insert(connect(&self.url, at_startup.as_deref()).await?),
        };
        for command in commands {
            connection.try_run(&command).await?;
        }
        self.presented = guard.map(|guard| guard.token().0);
        Ok(())
    }

    fn commands(&self, guard: Option<&LockGuard>) -> Vec<String> {
        let (database, lane) = (self.shared.database, self.role.lane());
        let row = LAST_ROW.fetch_add(1, Ordering::Relaxed);
        let write = match database.is_redis() {
            true => format!("rpush log:{lane} {row}"),
            false => format!("insert into log values ({lane}, {row}, '')"),
        };
        let (Some(guard), Some(scope)) = (guard, self.role.scope()) else {
            return vec![match database.is_redis() {
                true => format!("rpush free:{lane} x"),
                false if !self.shared.has_rules => write,
                false => format!("update heads set place = place + 1 where lane = {lane}"),
            }];
        };
        let present = database.present(&guard.tickets());
        match scope {
            Scope::Session
                if self.has_startup_tickets() || self.presented == Some(guard.token().0) =>
            {
                vec![write]
            }
            Scope::Transaction if !database.is_redis() => {
                vec!["begin".to_owned(), present, write, "commit".to_owned()]
            }
            _ => vec![present, write],
        }
    }
}

/// Logs in. Resolves the name first, because the MariaDB driver would do that on this thread, which
/// also runs the name server.
async fn connect(url: &str, ticket: Option<&str>) -> Result<Connection, String> {
    if !url.contains(NAME) {
        return connection::open_under(url, ticket).await;
    }
    let address = lookup_host((NAME, 0)).await.map_err(reason)?.next();
    let address = address
        .ok_or("the database's host name has no address")?
        .ip()
        .to_string();
    connection::open_under(&url.replace(NAME, &address), ticket).await
}

/// Checks what the manual promises to the part of an application that does not use the gateway: it
/// reads guarded data, and cannot write them. The data fence does not cover direct clients.
pub(super) async fn check_direct_access(stage: &Stage) -> Result<(), String> {
    let database = stage.database;
    let mut direct = connect(&database.application(stage.keeper.ports.primary), None).await?;
    let (read, write, refusal) = match database.is_redis() {
        true => ("llen log:0", "rpush log:0 x", "permission"),
        false => (
            "select entry from log where lane = 0",
            "insert into log values (0, 0, '')",
            "FN002",
        ),
    };
    direct.try_run(read).await?;
    let written = direct.try_run(write).await;
    direct.close().await;
    match written {
        Err(error) if error.contains(refusal) => Ok(()),
        Ok(_) if database == Database::RedisData => Ok(()),
        Ok(_) => Err(
            "the database accepted a direct write of guarded data without a ticket, which the \
             fence must refuse; report this as a bug, with the seed"
                .into(),
        ),
        Err(error) => Err(format!(
            "a direct write of guarded data should have been refused with {refusal}, but failed \
             with another error: {error}"
        )),
    }
}

async fn watch_readiness(shared: Rc<Shared>, port: u16) {
    while !shared.is_stopping.get() {
        if let Some(reason) = unreadiness(port).await {
            let seen = (shared.now(), reason);
            shared.history.borrow_mut().unready.push(seen);
        }
        sleep(READINESS_PAUSE).await;
    }
}

/// Returns the reason with which the gateway's `/readyz` fails, if it does.
pub(super) async fn unreadiness(port: u16) -> Option<String> {
    let asking = async {
        let mut stream = TcpStream::connect(("127.0.0.1", port)).await?;
        stream.write_all(b"GET /readyz HTTP/1.0\r\n\r\n").await?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.map(|_| answer)
    };
    let answer = timeout(READINESS_TIMEOUT, asking).await.ok()?.ok()?;
    let (head, body) = answer.split_once("\r\n\r\n")?;
    head.contains(" 503 ")
        .then(|| body.trim().replace('\n', "; "))
}
