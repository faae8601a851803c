//! Shared test fixtures: tickets signed with a test key, a private PostgreSQL server, guarded
//! databases, and gateways in front of them.
#![allow(unreachable_pub)]

pub mod etcd;
mod fixture;
pub mod flood;
pub mod haproxy;
pub mod http;
pub(crate) mod jobs;
mod live_cell;
pub mod mysql;
pub mod mysql_raw;
pub mod pgbouncer;
pub mod presenting;
pub mod production;
pub mod raw;
pub mod redis;
pub mod released;
pub mod reordering;
pub mod stall;
pub mod suite;
pub mod tamper;
pub(crate) mod trial;
mod watched;
pub mod zookeeper;

use std::collections::HashSet;
use std::fmt::Display;
use std::net::SocketAddr;
use std::ops::{Deref, DerefMut};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use gateway::backend::postgres::{install, sql};
use gateway::config::{FenceMode, PostgresConfig, TlsFiles};
use gateway::lock_service::StaticCell;
use gateway::rules::{TableLock, TableRule};
use lockd_protocol::ticket::{Signer, Verifier};
use lockd_protocol::types::{CellId, LockName, Mode, SessionId, Token};
use lockd_testbed::Server;
use lockd_testbed::fenced::connect_postgres;
pub use lockd_testbed::fenced::{Connection, Database, Failure, GatewayConfig};
use lockd_testbed::postgres::{self, Options};
use lockd_testbed::process::Process;
use tokio::task::JoinHandle;
use tokio_postgres::Client;

pub(crate) use self::fixture::tests;
pub use self::fixture::{Fixture, serve, start_tls_server, store_settings};
pub use self::live_cell::LiveCell;
pub use self::watched::Watched;

const CELL: CellId = CellId(*b"the test's cell!");

fn signer() -> Signer {
    Signer::from_seed(CELL, &[9; 32]).unwrap()
}

/// Signs a valid ticket.
pub fn ticket(lock: &str, token: u64) -> String {
    let lock = LockName::new(lock).unwrap();
    signer()
        .sign(&lock, Token(token), Mode::Exclusive, SessionId(1))
        .to_string()
}

/// Builds the user name of a fenced login.
pub fn login(locks: &[(&str, u64)], user: &str) -> String {
    let prefix = |(lock, token): &(&str, u64)| {
        lockd_protocol::login::prefix(&LockName::new(lock).unwrap(), Token(*token))
    };
    locks.iter().map(prefix).collect::<String>() + user
}

/// Builds a stub lock service that confirms the tokens below `end` for each of these locks.
pub fn granting(locks: &[&str], end: u64) -> StaticCell {
    let grants = locks
        .iter()
        .flat_map(|lock| (1..end).map(|token| (*lock, token)));
    granted(&Vec::from_iter(grants), 0)
}

/// Signs a valid ticket for each grant, and separates them by spaces.
pub fn ticket_list(tickets: &[(&str, u64)]) -> String {
    let tickets: Vec<_> = tickets
        .iter()
        .map(|(lock, token)| ticket(lock, *token))
        .collect();
    tickets.join(" ")
}

/// Builds the statement that presents tickets for the current transaction.
pub fn present(tickets: &[(&str, u64)]) -> String {
    format!("set local fence.ticket = '{}'", ticket_list(tickets))
}

/// Builds a script that runs `sql` in a transaction of its own, under these tickets.
pub fn under(tickets: &[(&str, u64)], sql: &str) -> String {
    format!("{}; {sql}", present(tickets))
}

/// Adds start-up tickets to a URL that has no parameters.
pub fn with_startup_tickets(url: &str, tickets: &str) -> String {
    format!(
        "{url}?options=-cfence.ticket%3D{}",
        tickets.replace(' ', "%20")
    )
}

/// Returns a verifier for tickets that are signed with the test key.
pub fn verifier() -> Verifier {
    Verifier::new(CELL, [signer().public_key()]).unwrap()
}

/// Writes a client configuration with the test key and no nodes.
pub fn write_client_config(file: &Path) {
    let key: String = signer()
        .public_key()
        .iter()
        .map(|b| format!("{b:02x}"))
        .collect();
    let text = format!("cell = \"{CELL}\"\nnodes = []\nticket_keys = [\"{key}\"]\n");
    std::fs::write(file, text).unwrap();
}

/// The server that all tests share. It stops when its last user drops it.
static SHARED: Mutex<Weak<Server>> = Mutex::new(Weak::new());

/// Serializes installations, because roles belong to the whole server and two sessions cannot
/// change a role at once.
static INSTALLING: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

/// The shared server's database that tests copy, which is much cheaper than installing the fence.
const TEMPLATE: &str = "installed";

/// Logins that need a password, for the tests of authentication.
fn access() -> Vec<String> {
    vec![
        "host all scram_user 127.0.0.1/32 scram-sha-256".into(),
        "host all md5_user 127.0.0.1/32 md5".into(),
    ]
}

/// Starts a private server.
pub fn start_server() -> Server {
    start_server_with(|_| {})
}

/// Starts a private server with changed options.
pub fn start_server_with(change: impl FnOnce(&mut Options)) -> Server {
    let mut options = Options {
        settings: vec![
            "max_prepared_transactions = 5".into(),
            "log_min_messages = fatal".into(),
        ],
        access: access(),
        ..Options::default()
    };
    change(&mut options);
    postgres::start(&options).unwrap_or_else(|error| panic!("{error}"))
}

/// A fixture in PostgreSQL, whose connections are the driver's own.
pub struct Bed(pub Fixture);

impl Deref for Bed {
    type Target = Fixture;

    fn deref(&self) -> &Fixture {
        &self.0
    }
}

impl DerefMut for Bed {
    fn deref_mut(&mut self) -> &mut Fixture {
        &mut self.0
    }
}

/// A gateway that runs inside the test's process.
pub struct Running {
    pub address: SocketAddr,
    pub task: JoinHandle<()>,
}

impl Drop for Running {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// A gateway in a process of its own.
pub struct GatewayProcess {
    pub address: SocketAddr,
    process: Process,
}

impl GatewayProcess {
    pub fn pid(&self) -> rustix::process::Pid {
        rustix::process::Pid::from_raw(self.process.pid().cast_signed()).unwrap()
    }

    pub fn signal(&self, signal: rustix::process::Signal) {
        rustix::process::kill_process(self.pid(), signal).unwrap();
    }

    /// Waits for the process and returns its exit code.
    pub fn wait(&mut self) -> Option<i32> {
        self.process.wait(PATIENCE).unwrap().code()
    }
}

/// A timeout longer than any wait in these tests takes, so that only a hang reaches it.
pub const PATIENCE: Duration = Duration::from_secs(60);

const TABLES: &str = "
    create table orders (id int primary key, v text, hi bigint default 0, bad int default 0,
      n int default 0);
    create table stock (like orders including all);
    create table free (like orders including all);
    insert into orders values (1, 'start'), (2, 'start');
    insert into stock values (1, 'start');
    grant all on orders, stock, free to public;
    grant create on schema public to public;";

impl Bed {
    /// A fresh database on the shared server.
    pub async fn new() -> Bed {
        let server = {
            let mut shared = SHARED.lock().unwrap();
            shared.upgrade().unwrap_or_else(|| {
                let server = Arc::new(start_server());
                *shared = Arc::downgrade(&server);
                server
            })
        };
        let installing = INSTALLING.lock().await;
        let admin = connect(&server.url("postgres", "postgres")).await;
        let find = "select from pg_database where datname = $1";
        if admin.query(find, &[&TEMPLATE]).await.unwrap().is_empty() {
            // The template gets its name only when it is complete, and nobody is connected to it.
            let first = Bed::named(Arc::clone(&server));
            first.create(&admin).await;
            let rename = format!("alter database {} rename to {TEMPLATE}", first.database);
            until(async || admin.batch_execute(&rename).await.is_ok()).await;
        }
        let bed = Bed::named(server);
        let copy = format!("create database {} template {TEMPLATE}", bed.database);
        admin.batch_execute(&copy).await.unwrap();
        drop(installing);
        bed.with_era().await
    }

    /// A fresh database on this server, with the fence installed.
    pub async fn on(server: Arc<Server>) -> Bed {
        let _installing = INSTALLING.lock().await;
        let admin = connect(&server.url("postgres", "postgres")).await;
        let bed = Bed::named(server);
        bed.create(&admin).await;
        bed.with_era().await
    }

    /// Chooses the name of a database that does not exist yet.
    fn named(server: Arc<Server>) -> Bed {
        Bed(Fixture::named(Database::Postgres, server))
    }

    /// Creates the database with its roles and tables, and installs the fence.
    async fn create(&self, admin: &Client) {
        let create = format!("create database {}", self.database);
        admin.batch_execute(&create).await.unwrap();
        let roles = "do $$ begin create role app login;
            create role scram_user login password 'pencil';
            set password_encryption = 'md5'; create role md5_user login password 'pencil';
            exception when duplicate_object then null; end $$;
            reset password_encryption";
        admin.batch_execute(roles).await.unwrap();
        self.admin().await.batch_execute(TABLES).await.unwrap();
        self.install().await;
    }

    /// Begins an era with horizon 0, as a first admission would after asking the cell. All test
    /// tokens are above it.
    async fn with_era(self) -> Bed {
        let begin = "select fence.set_horizon(fence.begin_era(), 0)";
        self.admin().await.batch_execute(begin).await.unwrap();
        self
    }

    pub async fn install(&self) {
        let url = self.server.url("postgres", &self.database);
        install::install(&self.postgres(), Some(&url))
            .await
            .unwrap();
    }

    /// Guards one more table, or changes a table's lock.
    pub async fn guard(&self, table: &str, lock: &str) {
        let rule = TableRule::parse(table, TableLock::parse(lock).unwrap()).unwrap();
        let sql = sql::guard_sql(&rule);
        self.admin().await.batch_execute(&sql).await.unwrap();
    }

    /// Connects directly to the server as the superuser.
    pub async fn admin(&self) -> Client {
        connect(&self.server.url("postgres", &self.database)).await
    }

    /// Connects as the application, bypassing the gateway.
    pub async fn bypass(&self) -> Client {
        connect(&self.server.url("app", &self.database)).await
    }

    pub fn postgres(&self) -> PostgresConfig {
        self.config()
            .upstream
            .get::<PostgresConfig>()
            .unwrap()
            .clone()
    }

    /// A gateway in transaction mode, straight to the server or through a pooler.
    pub async fn transaction_gateway(&self, pooler: Option<&pgbouncer::PrivatePooler>) -> Running {
        self.gateway_with(|config| {
            let postgres = config.upstream.get_mut::<PostgresConfig>().unwrap();
            postgres.mode = FenceMode::Transaction;
            postgres.pooler = pooler.map(pgbouncer::PrivatePooler::config);
        })
        .await
    }

    /// Waits until the admission of `token` for `orders/1` has timed out on an older write, and
    /// waits for that write again. Fails if the admission passes the write.
    pub async fn until_admission_is_blocked(&self, token: i64) {
        let admin = self.admin().await;
        let sql = "select token, drained, exists (select from pg_stat_activity
              where datname = current_database() and (wait_event_type = 'Lock'
                or wait_event = 'PgSleep' and query like '%fence.admit(%'))
            from fence.hw where lock = 'orders/1'";
        let mut has_timed_out = false;
        until(async || {
            let row = admin.query_one(sql, &[]).await.unwrap();
            let (mark, drained, waits): (i64, i64, bool) = (row.get(0), row.get(1), row.get(2));
            assert!(drained < token, "admitted while an older write was pending");
            let waits_again = has_timed_out && waits;
            has_timed_out = mark == token;
            waits_again
        })
        .await;
    }

    /// Connects as the application through a gateway.
    pub async fn app(&self, gateway: &Running) -> Client {
        connect(&self.url("app", gateway.address)).await
    }

    /// Connects as the application, with these tickets in the start-up packet.
    pub async fn holder(&self, address: impl Display, tickets: &[(&str, u64)]) -> Client {
        let holder = self.try_holder(address, tickets).await;
        holder.unwrap_or_else(|error| panic!("{tickets:?}: {error:?}"))
    }

    /// Connects like [`Bed::holder`], or returns the refusal.
    pub async fn try_holder(
        &self,
        address: impl Display,
        tickets: &[(&str, u64)],
    ) -> Result<Client, tokio_postgres::Error> {
        connect_postgres(&self.url("app", address), Some(&ticket_list(tickets))).await
    }

    /// Connects like [`Bed::holder`], with a raw protocol client.
    pub async fn raw_holder(&self, address: impl Display, tickets: &[(&str, u64)]) -> raw::Raw {
        let holder = self.try_raw_holder(address, tickets).await;
        holder.unwrap_or_else(|error| panic!("{tickets:?}: {error}"))
    }

    /// Connects like [`Bed::raw_holder`], or returns the refusal's code and message.
    pub async fn try_raw_holder(
        &self,
        address: impl Display,
        tickets: &[(&str, u64)],
    ) -> Result<raw::Raw, String> {
        let address = address.to_string().parse().unwrap();
        let tickets = ticket_list(tickets);
        let parameters = [
            ("user", "app"),
            ("database", self.database.as_str()),
            ("fence.ticket", tickets.as_str()),
        ];
        raw::Raw::try_connect(address, &parameters).await
    }

    /// Connects as the application with a raw protocol client.
    pub async fn raw(&self, address: impl Display) -> raw::Raw {
        let address = address.to_string().parse().unwrap();
        raw::Raw::connect(address, &[("user", "app"), ("database", &self.database)]).await
    }
}

/// Starts a gateway process, and waits until it listens.
pub fn start_gateway(file: &Path) -> GatewayProcess {
    let mut command = Command::new(env!("CARGO_BIN_EXE_gateway"));
    command.args(["serve", "--config"]).arg(file);
    command.stdin(Stdio::null());
    start_with(command)
}

/// Starts a gateway process from a custom command, and waits until it listens.
pub fn start_with(command: Command) -> GatewayProcess {
    start_logging(command, "warn")
}

fn start_logging(mut command: Command, level: &str) -> GatewayProcess {
    command.env("RUST_LOG", level).stdout(Stdio::piped());
    let mut process = Process::spawn_without_log("the gateway", &mut command).unwrap();
    let line = process.read_line(PATIENCE).unwrap();
    let address = line
        .strip_prefix("listening on ")
        .expect(&line)
        .parse()
        .unwrap();
    GatewayProcess { address, process }
}

/// Runs `gateway`, and returns its exit code and all its output.
pub fn run_gateway(arguments: &[&str], config: &Path) -> (Option<i32>, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_gateway"));
    command.args(arguments).arg("--config").arg(config);
    let output = command.env("RUST_LOG", "error").output().unwrap();
    let text = [output.stdout, output.stderr].concat();
    let text = String::from_utf8_lossy(&text).into_owned();
    (output.status.code(), text)
}

/// Polls until the condition holds. Fails after a minute, with the caller's location.
#[track_caller]
pub fn until(mut holds: impl AsyncFnMut() -> bool) -> impl Future<Output = ()> {
    in_time(async move {
        while !holds().await {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    })
}

/// A timeout that a test can wait out, and that a stall of the machine does not use up.
pub const SHORT_TIMEOUT: Duration = Duration::from_secs(4);

/// Sleeps until the gateway has acted on a [`SHORT_TIMEOUT`] that began earlier. The gateway must
/// run on the caller's thread.
pub async fn outlast_short_timeout() {
    tokio::time::sleep(SHORT_TIMEOUT).await;
    // If the machine stalls, the test's timer and the gateway's fire together. A second sleep lets
    // the gateway's task run first.
    tokio::time::sleep(Duration::from_millis(100)).await;
}

/// Awaits `work`. Fails after a minute, with the caller's location.
#[track_caller]
pub fn in_time<T>(work: impl Future<Output = T>) -> impl Future<Output = T> {
    let caller = std::panic::Location::caller();
    let work = Box::pin(work);
    async move {
        let done = tokio::time::timeout(PATIENCE, work).await;
        done.unwrap_or_else(|_| panic!("timed out after a minute of waiting at {caller}"))
    }
}

pub async fn connect(url: &str) -> Client {
    try_connect(url)
        .await
        .unwrap_or_else(|error| panic!("{url}: {error:?}"))
}

pub async fn try_connect(url: &str) -> Result<Client, tokio_postgres::Error> {
    connect_postgres(url, None).await
}

/// Returns the SQLSTATE and the message of a result that must be an error.
pub fn refused<T>(result: Result<T, tokio_postgres::Error>) -> (String, String) {
    let error = result.err().expect("it was not refused");
    let error = error
        .as_db_error()
        .unwrap_or_else(|| panic!("not from the server: {error:?}"));
    (error.code().code().to_owned(), error.message().to_owned())
}

/// Runs a script. Returns `ok`, `ended` if the connection was terminated, or else the SQLSTATE.
pub async fn attempt(client: &Client, sql: &str) -> String {
    let Err(error) = client.batch_execute(sql).await else {
        return "ok".into();
    };
    match error.code().map(|code| code.code()) {
        Some("57P01") => "ended".into(),
        Some(code) => code.into(),
        None if error.is_closed() => "ended".into(),
        None => panic!("{sql}: {error:?}"),
    }
}

/// Builds a stub lock service that reports these grants and this newest token.
pub fn granted(grants: &[(&str, u64)], newest: u64) -> StaticCell {
    let granted: HashSet<_> = grants
        .iter()
        .map(|(lock, token)| (LockName::new(lock).unwrap(), Token(*token)))
        .collect();
    StaticCell {
        granted,
        newest: Token(newest),
    }
}

/// Creates a certificate for the gateway or the server with `openssl`, as PostgreSQL users do.
pub fn certificate(dir: &Path) -> TlsFiles {
    let (certificate, key) = (dir.join("cert.pem"), dir.join("key.pem"));
    let made = Command::new("openssl")
        .args([
            "req",
            "-x509",
            "-newkey",
            "ec",
            "-pkeyopt",
            "ec_paramgen_curve:prime256v1",
        ])
        .args(["-nodes", "-days", "2", "-subj", "/CN=localhost"])
        .args(["-addext", "subjectAltName=DNS:localhost,IP:127.0.0.1"])
        .args(["-addext", "basicConstraints=critical,CA:FALSE"])
        .arg("-keyout")
        .arg(&key)
        .arg("-out")
        .arg(&certificate)
        .output()
        .expect("openssl is needed: run `apt-get install openssl`");
    assert!(
        made.status.success(),
        "{}",
        String::from_utf8_lossy(&made.stderr)
    );
    TlsFiles { certificate, key }
}
