//! `lockd lock`: runs a command while holding a lock.
//!
//! * `once`: `lockd once`, which does the same for one tick of a schedule.
//! * `doubts`: finds reasons why a job would fail on this machine.
//! * `waiting`: waits for the grant. `running`: the flags and steps that both commands share.
//! * `ancestors`: refuses to wait for a lock of the commands around this one.
//! * `outages`: asks again after an outage, until the deadline of `--wait`.
//! * `margin`: delays the command's start while the lease is nearly spent.
//! * `supervise`: decides when the command has to end. `signals`: handles signals to this process.
//! * `job`: this process's handle of the command. `keeper`: the process between the two.
//! * `exec`: executes the command. `stop`: decides whether a signal has stopped it.
//! * `expiry`: ends the session after this process was killed.
//! * `logins`: adds the locks to the user names in environment variables.
//! * `password_file`: finds a password that such a user name misses.
//! * `ticket_fd`: passes the ticket to a descriptor.

mod ancestors;
mod doubts;
pub(super) mod exec;
mod expiry;
mod job;
pub(super) mod keeper;
mod logins;
mod margin;
pub(super) mod once;
mod outages;
mod password_file;
mod running;
mod signals;
mod stop;
mod supervise;
mod ticket_fd;
mod waiting;

use std::process::ExitCode;
use std::time::{Duration, Instant};

use lockd_client::protocol::LockName;
use lockd_client::protocol::limits::WANTS_MAX;
use lockd_client::{
    AcquireError, Client, ClientBuilder, GuardState, LockGuard, LostReason, Mode, ReleaseError,
    Wait,
};
use lockd_runtime::logging;
use rustix::process::Signal;
use serde_json::Value;

use self::ancestors::{Ancestors, Nesting};
use self::running::{CommandArgs, Prepared};
use self::signals::{Sent, Signals};
use self::supervise::Terms;
use self::ticket_fd::TicketFd;
use self::waiting::Waited;
use super::config::ConfigArgs;
use super::exit::{self, Failure};
use super::output::grant_to_json;
use super::run_async;
use crate::limits::LOCK_TTL;

/// Minimum connect timeout, however short `--wait` is.
const CONNECT_MIN: Duration = Duration::from_secs(1);

/// How much longer than `--wait` to wait for the cell's own report that the wait has timed out.
const ANSWER: Duration = Duration::from_secs(1);

/// Timeout for the cell to confirm a release, or the end of the session.
const FAREWELL: Duration = Duration::from_secs(3);

/// Runs a command while holding a lock, or several
///
/// The command is run without a shell, with LOCKD_LOCK, LOCKD_TOKEN, LOCKD_TICKET, LOCKD_SESSION
/// and LOCKD_GRANTS in its environment. Its clients get this command's identity, in LOCKD_CONFIG or
/// LOCKD_IDENTITY. The locks are released when the command has ended.
///
/// If a `lockd lock` or `lockd once` around this command holds the lock, the wait would never end,
/// so lockd exits with 2. Shared locks nest.
///
/// If an outage has nearly spent the lease when the locks are granted, the command starts only
/// after a renewal. If the lease ends first, lockd exits with 122, or with --wait asks again.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// The name of the lock; if several are given, all are acquired in one step
    #[arg(required_unless_present = "named", value_name = "NAME")]
    names: Vec<LockName>,
    /// A lock whose name begins with `-`, as in --name=-x; may be repeated
    #[arg(long = "name", value_name = "NAME")]
    named: Vec<LockName>,
    /// Acquire only one of the named locks: the first that is free
    #[arg(long)]
    any: bool,
    /// Share the lock with other shared holders
    #[arg(long)]
    shared: bool,
    /// Acquire one permit of a semaphore that has N permits
    #[arg(long, value_name = "N", conflicts_with = "shared")]
    permits: Option<u32>,
    /// The lock's owner, as `lockd who` shows it. Deadlocks are not detected: that works only
    /// within one session, and each command has its own
    #[arg(long, value_name = "TEXT")]
    owner: Option<String>,
    /// Metadata that other clients see on the lock while it is held: at most 4 KiB
    #[arg(long, value_name = "TEXT")]
    metadata: Option<String>,
    /// Do not wait if the lock is taken
    #[arg(long = "try", conflicts_with = "wait")]
    no_wait: bool,
    /// Wait at most this long for the cell and for the lock, such as 5s or 2m, even through an
    /// outage of the cell. By default, wait until the lock is free or an outage outlasts the TTL
    #[arg(long, value_name = "TIME", value_parser = lockd_runtime::durations::parse)]
    wait: Option<Duration>,
    /// How long the lock stays held after its last renewal, if this process dies or is cut off from
    /// the cell. By default 10s, but a killed lockd then frees the lock as soon as the command's
    /// processes are dead
    #[arg(long, value_name = "TIME", value_parser = lockd_runtime::durations::parse)]
    ttl: Option<Duration>,
    /// Write the ticket to this inherited file descriptor, and not into the environment
    #[arg(long, value_name = "N")]
    ticket_fd: Option<i32>,
    /// Exit code if the lock is not acquired
    #[arg(long, value_name = "N", default_value_t = exit::NOT_ACQUIRED)]
    conflict_exit_code: u8,
    #[command(flatten)]
    job: CommandArgs,
}

impl Args {
    #[cfg(test)]
    pub(super) fn command(&self) -> &[std::ffi::OsString] {
        &self.job.command
    }

    fn mode(&self) -> Mode {
        match (self.permits, self.shared) {
            (Some(of), _) => Mode::Permit { of },
            (None, true) => Mode::Shared,
            (None, false) => Mode::Exclusive,
        }
    }

    /// Returns the names of all locks to acquire.
    fn all_names(&self) -> Result<Vec<LockName>, Failure> {
        let names: Vec<LockName> = self.names.iter().chain(&self.named).cloned().collect();
        match names.len() {
            ..=WANTS_MAX => Ok(names),
            many => Err(Failure::usage(format!(
                "{many} locks are named: at most {WANTS_MAX} can be acquired in one step"
            ))),
        }
    }

    /// Acquires the locks, with a lease on which the command can start. `--wait` is counted from
    /// `began`.
    async fn acquire(
        &self,
        names: &[LockName],
        terms: Terms,
        nesting: &Nesting<'_>,
        client: &Client,
        began: Instant,
    ) -> Result<LockGuard, AcquireError> {
        let mode = self.mode();
        let wants = names.iter().map(|name| (name, mode));
        let builder = match self.any {
            true => client.any_of(wants),
            false => client.all_of(wants),
        };
        let builder = match &self.metadata {
            Some(text) => builder.metadata(text),
            None => builder,
        };
        let builder = match &self.owner {
            Some(owner) => builder.owner(owner),
            None => builder,
        };
        // A waiter ahead in the queue may be waiting for the ancestor, and so for this command.
        let builder = match nesting.shares_a_lock(client).await {
            true => builder.barging(),
            false => builder,
        };
        let Some(limit) = self.wait else {
            let wait = if self.no_wait {
                Wait::Try
            } else {
                Wait::Forever
            };
            return await_margin(builder.wait(wait).acquire().await?, terms).await;
        };
        let cell_of = |name: &LockName| client.in_cell(client.cell_map().cell_of(name.as_str()));
        let cell = names.first().and_then(cell_of);
        let cell = cell.as_ref().unwrap_or(client);
        outages::acquire(builder, terms, cell, began, limit).await
    }
}

/// Returns the guard once the command can start under it. A loss before then fails the acquisition.
async fn await_margin(guard: LockGuard, terms: Terms) -> Result<LockGuard, AcquireError> {
    match margin::await_ample(&guard, terms).await {
        Ok(()) => Ok(guard),
        Err(LostReason::CertificateRefused(why)) => Err(AcquireError::CertificateRefused(why)),
        Err(reason) => Err(AcquireError::SessionLost(reason)),
    }
}

/// The way in which `lockd lock` ends: with an exit code, or by a signal.
enum End {
    Code(u8),
    /// End by the same signal that the user typed at the terminal.
    Signal(Signal),
}

impl End {
    /// Chooses how to exit after a signal interrupted the wait or ended the command.
    fn by(Sent { signal, typed }: Sent) -> End {
        match typed {
            true => End::Signal(signal),
            false => End::Code(exit::by_signal(signal.as_raw())),
        }
    }

    fn exit(self) -> ExitCode {
        match self {
            End::Code(code) => ExitCode::from(code),
            End::Signal(signal) => {
                signals::end_by(signal);
                ExitCode::from(exit::by_signal(signal.as_raw()))
            }
        }
    }
}

pub(super) fn run(args: &Args) -> Result<ExitCode, Failure> {
    let names = args.all_names()?;
    let ttl = args.ttl.unwrap_or(LOCK_TTL);
    let command = Prepared {
        args: &args.job,
        logins: args.job.logins(&names, args.mode(), args.any)?,
        terms: args.job.terms(ttl)?,
        ancestors: Ancestors::inherited(),
        has_explicit_ttl: args.ttl.is_some(),
    };
    let ticket_fd = args.ticket_fd.map(TicketFd::claim).transpose()?;
    let end = run_async(async {
        let signals = Signals::catch()?;
        let began = Instant::now();
        let mut client = args.job.client("lock")?.ttl(ttl);
        if let Some(limit) = args.wait {
            client = client.connect_timeout(limit.max(CONNECT_MIN));
            client = client.request_timeout(ANSWER);
        } else {
            client = client.leave_lost_sessions();
        }
        with_client(
            signals,
            client,
            &args.job.config,
            async |client, signals| {
                Box::pin(hold(
                    args, &names, began, &command, ticket_fd, client, signals,
                ))
                .await
            },
        )
        .await
    });
    end.map(End::exit)
}

/// Connects, does the work, and closes the session.
async fn with_client(
    mut signals: Signals,
    client: ClientBuilder,
    config: &ConfigArgs,
    work: impl AsyncFnOnce(&Client, &mut Signals) -> Result<End, Failure>,
) -> Result<End, Failure> {
    let client = tokio::select! {
        client = client.connect() => client?,
        sent = signals.next_to_end() => return Ok(End::by(sent)),
    };
    let result = tokio::select! {
        result = work(&client, &mut signals) => result,
        never = config.keep_reading(&client) => match never {},
    };
    // Close the session whatever the result was, so that the cell knows at once that this client is
    // gone.
    let _ = tokio::time::timeout(FAREWELL, client.close()).await;
    result
}

/// Acquires the lock, runs the command, and releases the lock.
async fn hold(
    args: &Args,
    names: &[LockName],
    began: Instant,
    command: &Prepared<'_>,
    ticket_fd: Option<TicketFd>,
    client: &Client,
    signals: &mut Signals,
) -> Result<End, Failure> {
    // `--try` waits for no holder, even if the cell answers slowly.
    let awaited = if args.no_wait { &[] } else { names };
    let nesting = &command.ancestors.around(names, args.mode(), args.any);
    let acquiring = Box::pin(args.acquire(names, command.terms, nesting, client, began));
    let guard = match waiting::acquire(acquiring, awaited, nesting, client, signals).await {
        Waited::Granted(guard) => guard,
        Waited::Interrupted(sent) => return Ok(End::by(sent)),
        Waited::Nested(failure) => return Err(failure),
        Waited::Refused(error) => {
            let holder = waiting::describe_holder(&error, client).await;
            let holder = holder.unwrap_or_default();
            let failure = Failure::from(error).having_seen(client.trouble());
            let code = match failure.code {
                exit::NOT_ACQUIRED => {
                    Box::pin(nesting.check(client)).await?;
                    args.conflict_exit_code
                }
                code => code,
            };
            let what = in_words(names, if args.any { " or " } else { " and " });
            let message = failure.message;
            return Err(Failure::new(code, format!("{what}: {message}{holder}")));
        }
    };
    let in_environment = ticket_fd.is_none();
    if let Some(ticket_fd) = ticket_fd {
        ticket_fd.write(&guard.all_tickets())?;
    }
    let variables = environment(&guard, in_environment);
    let finished = command.run(&guard, variables, client, signals).await;
    give_back(guard, client).await;
    finished.end
}

/// Joins lock names for a message, and abbreviates a long list.
fn in_words<'a>(names: impl IntoIterator<Item = &'a LockName>, between: &str) -> String {
    const SHOWN: usize = 4;
    let mut names: Vec<String> = names.into_iter().map(ToString::to_string).collect();
    if names.len() > SHOWN {
        let more = names.len() - (SHOWN - 1);
        names.truncate(SHOWN - 1);
        names.push(format!("{more} more"));
    }
    names.join(between)
}

/// Names the held locks for a message.
fn held(guard: &LockGuard) -> String {
    in_words(guard.locks().iter().map(|lock| &lock.name), " and ")
}

async fn give_back(guard: LockGuard, client: &Client) {
    if let GuardState::Lost {
        reason: LostReason::LeaseRanOut | LostReason::CertificateRefused(_),
    } = guard.state()
    {
        // With `--wait`, the client expires a lost session when its last guard is gone. Remote work
        // of the job may still rely on the TTL, so keep the guard until this process exits.
        return std::mem::forget(guard);
    }
    let name = held(&guard);
    let unconfirmed = match tokio::time::timeout(FAREWELL, guard.release()).await {
        Ok(Ok(_) | Err(ReleaseError::SessionLost(_) | ReleaseError::HeldTooLong)) => false,
        Ok(Err(_)) | Err(_) => true,
    };
    if unconfirmed {
        let why = match client.certificate_refusal() {
            Some(_) => "the cell refuses this client's certificate",
            None => "the cell did not answer in time",
        };
        logging::say(format_args!(
            "cannot release {name}: {why}; the lock is free when its TTL ends, at the latest"
        ));
    }
}

/// Returns the variables to set in the command's environment, and with `None` the variables to
/// remove: this process may have inherited them from an outer `lockd lock`.
fn environment(guard: &LockGuard, with_tickets: bool) -> Vec<(&'static str, Option<String>)> {
    let tickets = Some(guard.all_tickets()).filter(|tickets| with_tickets && !tickets.is_empty());
    let grants = guard.locks().iter();
    let grants: Vec<Value> = grants
        .map(|lock| grant_to_json(lock, with_tickets))
        .collect();
    vec![
        ("LOCKD_LOCK", Some(guard.name().to_string())),
        ("LOCKD_TOKEN", Some(guard.token().to_string())),
        ("LOCKD_SESSION", Some(guard.session().to_string())),
        ("LOCKD_TICKET", tickets),
        ("LOCKD_GRANTS", Some(Value::Array(grants).to_string())),
    ]
}
