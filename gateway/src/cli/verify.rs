//! `gateway verify`: shows that a job's URL leads to a working fence, with the job's own rights.
//!
//! A holder logs in, and a successor takes over its lock. A pass needs all of these:
//!
//! 1. The holder's connection worked before the handover, and is refused or ended after it.
//! 2. The successor's connection still works then, so the gateway has not simply gone away.
//! 3. A new login under the old token gets `FN001`. Anything can end a connection, but only a
//!    gateway that enforces the fence sends that code.
//!
//! A driver may choose any of the URL's addresses. So each one has the holder once, with the
//! successor at the next, which also finds gateways that lead to different databases. An
//! address that does not answer prevents a pass, unless it is an unused one on loopback.
//!
//! An obstacle to a later run, such as a certificate that expires, is only a warning.

mod answer;
mod cell;
mod connection;
mod expiry;
mod limits;
mod mysql;
mod postgres;
mod scratch;
mod url;
mod verdict;

use std::fmt::Display;
use std::path::PathBuf;

use gateway_core::config::{Endpoint, variable};
use lockd_client::{Cells, Client, ConfigSource, LockGuard, Mode, Wait, login};
use lockd_protocol::types::LockName;
use lockd_runtime::machine::{JOB_CLIENT_CONFIG, Machine};

use self::answer::{Error, ErrorKind, Server};
use self::connection::Connection;
use self::url::JobUrl;
use super::output::say;
use super::{CONFIG, Failure, UNREACHABLE, runtime};
use crate::cli::verify::limits::{VERIFY_STEP_TIMEOUT, VERIFY_TTL};

#[derive(clap::Args)]
pub(super) struct VerifyArgs {
    /// The environment variable that has the job's URL. Its addresses, user, password, database
    /// and TLS settings are used. A missing password comes from PGPASSWORD, ~/.pgpass, ~/.my.cnf
    /// or MYSQL_PWD.
    #[arg(long, value_name = "VARIABLE")]
    login: String,
    /// The job's client.toml. The default is the same as for `lockd`.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Take this lock for a few seconds, in place of a scratch lock with a random name. Fails if
    /// the lock is held.
    #[arg(long, value_name = "NAME")]
    lock: Option<String>,
}

/// The job's means of access to the cell and the database.
struct Job {
    cells: Cells,
    client: Client,
    lock: LockName,
    url: JobUrl,
}

/// One address of the job's URL.
struct Address {
    endpoint: Endpoint,
    /// The outcome of a login there without a lock.
    without_lock: Result<(), Error>,
}

/// An address of the job's URL at which no server answers.
struct Absent {
    /// The address and its error.
    description: String,
    is_vacant_loopback: bool,
}

impl VerifyArgs {
    pub(super) fn run(self) -> Result<(), Failure> {
        let value = self.value()?;
        let wrong = |reason: &dyn Display| unusable(format!("--login {}: {reason}", self.login));
        let url = JobUrl::parse(&self.login, &value).map_err(|reason| wrong(&reason))?;
        let cells = self.cells()?;
        let lock = match &self.lock {
            Some(name) => LockName::new(name.as_str()).map_err(|error| format!("--lock: {error}")),
            None => scratch::lock(&cells),
        };
        let lock = lock.map_err(unusable)?;
        let locks = std::slice::from_ref(&lock);
        login::check(&value, locks, Mode::Exclusive).map_err(|error| wrong(&error))?;
        runtime()?.block_on(async {
            let builder = Client::builder()
                .leave_lost_sessions()
                .cells(cells.clone())
                .ttl(VERIFY_TTL)
                .connect_timeout(VERIFY_STEP_TIMEOUT)
                .request_timeout(VERIFY_STEP_TIMEOUT);
            let connecting = builder.description("gateway verify").connect();
            let client = Box::pin(connecting).await.map_err(unavailable)?;
            let job = Job {
                cells,
                client,
                lock,
                url,
            };
            let outcome = Box::pin(job.verify()).await;
            job.client.close().await;
            outcome
        })
    }

    fn value(&self) -> Result<String, Failure> {
        let name = &self.login;
        let is_name = |c: char| c.is_ascii_alphanumeric() || "_.-".contains(c);
        if name.is_empty() || !name.chars().all(is_name) {
            return Err(unusable(
                "--login takes the name of an environment variable, not its value: write `--login \
                 DATABASE_URL`, without `$`",
            ));
        }
        let unset = format!("--login: {name} is not set: export it with the job's URL");
        variable(name).ok_or_else(|| unusable(unset))
    }

    fn cells(&self) -> Result<Cells, Failure> {
        if let Some(file) = &self.config {
            return Cells::load(file).map_err(unusable);
        }
        let machine = Machine::from_env(false).map_err(unusable)?;
        let installed = machine.path(JOB_CLIENT_CONFIG);
        let may_fall_back = variable("LOCKD_CONFIG").is_none() && installed.exists();
        let cells = match ConfigSource::from_env().map_err(unusable)? {
            ConfigSource::File(file) if may_fall_back && !file.exists() => Cells::load(installed),
            source => source.load(),
        };
        cells.map_err(unusable)
    }
}

impl Job {
    async fn verify(&self) -> Result<(), Failure> {
        say(format_args!(
            "This check takes the lock {}, and changes none of your data. Its refusals count like \
             any other, so an alert such as LockdStaleWritesRefused may fire.",
            self.lock
        ));
        let (mut addresses, mut absent) = (Vec::new(), Vec::new());
        for host in &self.url.hosts {
            let (answering, others) = self.addresses_of(host).await?;
            addresses.extend(answering);
            absent.extend(others);
        }
        let mut notes = Vec::new();
        for (first, next) in addresses.iter().zip(addresses.iter().cycle().skip(1)) {
            notes.extend(Box::pin(self.hand_over(first, next)).await?);
        }
        // A machine whose job and gateway both use another cell passes every step above.
        for config in self.cells.configs() {
            say(format_args!("cell: {}", config.cell));
        }
        notes.dedup();
        let user = &self.url.user;
        notes.extend(addresses.iter().map(|it| verdict::without_lock(user, it)));
        if self.client.cell_map().prefixes().next().is_some() {
            notes.push(format!(
                "client.toml has `[[prefix]]` tables, and only the cell of {} was checked. For \
                 another one, name a free lock under its prefix in --lock.",
                self.lock
            ));
        }
        for note in notes {
            say(format_args!("note: {note}"));
        }
        for note in verdict::of_absent(&absent)? {
            say(format_args!("note: {note}"));
        }
        say(
            "note: only `gateway drill` checks that a job's own writes use this login; run it \
             on a test database.",
        );
        let mut warnings = Box::pin(cell::warnings(&self.client, &self.cells)).await;
        for address in &addresses {
            warnings.extend(connection::expiries(&self.url, &address.endpoint).await);
        }
        warnings.extend(super::rights::of_job(&self.cells));
        for warning in warnings {
            say(format_args!("warning: {warning}"));
        }
        say("verified: a login with this URL is fenced");
        Ok(())
    }

    /// Tries a login without a lock at each address of a host. Fails if no address answers.
    async fn addresses_of(&self, host: &Endpoint) -> Result<(Vec<Address>, Vec<Absent>), Failure> {
        let (mut addresses, mut absent) = (Vec::new(), Vec::new());
        for endpoint in connection::resolve(host).await {
            let without_lock = match Connection::open(&self.url, &endpoint, "").await {
                Ok(connection) => {
                    connection.close().await;
                    Ok(())
                }
                Err(error) if error.kind == ErrorKind::Unreachable => {
                    absent.push(Absent {
                        description: format!("{endpoint} ({error})"),
                        is_vacant_loopback: connection::is_vacant_loopback(&endpoint).await,
                    });
                    continue;
                }
                Err(error) => Err(error),
            };
            addresses.push(Address {
                endpoint,
                without_lock,
            });
        }
        if addresses.is_empty() {
            return Err(unavailable(format!(
                "cannot reach {}. Start that gateway, as with `gateway setup` or `gateway dev`, or \
                 correct the URL. If the gateway does not start, run `gateway check --config FILE`",
                Vec::from_iter(absent.into_iter().map(|it| it.description)).join(", ")
            )));
        }
        Ok((addresses, absent))
    }

    /// Lets a successor at `next` overtake a holder at `first`. Returns any advice on drivers.
    async fn hand_over(&self, first: &Address, next: &Address) -> Result<Option<String>, Failure> {
        let guard = self.acquire().await?;
        let stale = prefix(&guard);
        let mut holder = self.log_in("a holder", first, &guard).await?;
        print_server(&first.endpoint, holder.server().await);
        let advice = holder.advice(&self.url).await;
        let advice = advice.map_err(|error| verdict::disturbed(first, &error))?;
        guard.release().await.map_err(unavailable)?;

        let guard = self.acquire().await?;
        let mut successor = self.log_in("its successor", next, &guard).await?;
        let late_query = holder.query().await;
        let control = successor.query().await;
        // Close both first, because the user may have a connection limit.
        holder.close().await;
        successor.close().await;
        control.map_err(|error| verdict::disturbed(next, &error))?;
        let late_login = match Connection::open(&self.url, &first.endpoint, &stale).await {
            Ok(connection) => {
                connection.close().await;
                Ok(())
            }
            Err(error) => Err(error),
        };
        let fate = verdict::of_handover(first, next, late_query, late_login)?;
        guard.release().await.map_err(unavailable)?;
        say(format_args!(
            "ok: the old connection is {fate} and cannot log in again, while the new one works"
        ));
        Ok(advice)
    }

    async fn acquire(&self) -> Result<LockGuard, Failure> {
        let acquiring = self.client.lock(self.lock.as_str()).wait(Wait::Try);
        let acquiring = Box::pin(acquiring.acquire());
        let reason = match tokio::time::timeout(VERIFY_STEP_TIMEOUT, acquiring).await {
            Ok(Ok(guard)) => return Ok(guard),
            Ok(Err(error)) => error.to_string(),
            Err(_) => "the cell does not answer; see `lockd status`".to_owned(),
        };
        Err(unavailable(format!("cannot take {}: {reason}", self.lock)))
    }

    /// Logs in under the lock, and checks that the connection works.
    async fn log_in(
        &self,
        role: &str,
        at: &Address,
        guard: &LockGuard,
    ) -> Result<Connection, Failure> {
        let opened = Connection::open(&self.url, &at.endpoint, &prefix(guard)).await;
        let lost = |reason| unavailable(format!("the lock was lost ({reason}); try again"));
        guard.check().map_err(lost)?;
        let mut connection = opened.map_err(|error| verdict::of_failed_login(at, &error))?;
        let worked = connection.query().await;
        worked.map_err(|error| verdict::of_failed_login(at, &error))?;
        let (endpoint, token) = (&at.endpoint, guard.token());
        say(format_args!(
            "ok: {role} logged in at {endpoint} with token {token}, and its connection works"
        ));
        Ok(connection)
    }
}

/// Prints a line to compare between machines. The address has a line of its own, because two
/// gateways may reach one server at different addresses.
fn print_server(gateway: &Endpoint, server: Result<Server, Error>) {
    match server {
        Ok(Server { identity, address }) => {
            say(format_args!("server: {identity}"));
            if let Some(address) = address {
                say(format_args!("    reached at {address}"));
            }
        }
        Err(error) => say(format_args!(
            "warning: cannot tell which server is behind {gateway}: {error}"
        )),
    }
}

fn prefix(guard: &LockGuard) -> String {
    lockd_protocol::login::prefix(guard.name(), guard.token())
}

fn unusable(reason: impl Display) -> Failure {
    Failure {
        code: CONFIG,
        message: reason.to_string(),
    }
}

fn unavailable(reason: impl Display) -> Failure {
    Failure {
        code: UNREACHABLE,
        message: format!("the check could not run: {reason}"),
    }
}
