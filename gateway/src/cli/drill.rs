//! `gateway drill`: makes the user's job a stale holder, and reports the database's answer.
//!
//! A pause alone would prove little: a short job ends before the signal arrives, and a client that
//! wakes up notices its loss and sends nothing. So the drill holds back a write that the job has
//! already sent. The verdict depends on the answer to that write, never on the job's exit code.

mod job;
mod tap;

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fmt::Display;
use std::process::ExitStatus;
use std::time::Duration;

use lockd_client::{Client, LockGuard, Update, Wait};
use lockd_protocol::types::Token;
use lockd_runtime::logging::say_as;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{UnixListener, UnixStream};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio::sync::oneshot::error::TryRecvError;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout_at};

use self::job::Job;
use self::tap::{Answer, Write};
use super::dev::directory::{ADMIT_SOCKET, ADMITTED, CLIENT_CONFIG, DRILL_SOCKET, State};
use super::dev::failed;
use super::{CHECK_FAILED, CONFIG, Failure, runtime};
use crate::process::Ends;

/// The SQLSTATE of a stale ticket.
const STALE: &str = "FN001";
/// The SQLSTATE of a session that was terminated, as an admission does to older holders.
const TERMINATED: &str = "57P01";

/// The most lock names that a message lists.
const NAMES_MAX: usize = 5;

/// Flags of `gateway drill`.
#[derive(clap::Args)]
pub(super) struct DrillArgs {
    /// The exclusive lock that the job takes.
    #[arg(value_name = "LOCK")]
    lock: String,
    /// Let this many writes under the lock pass, and test the next one.
    #[arg(long, value_name = "N", default_value_t = 0)]
    skip: u64,
    /// The longest wait for each step: the job's write, the end of its lease, and its exit.
    #[arg(long, value_name = "TIME", default_value = "1m")]
    #[arg(value_parser = humantime::parse_duration)]
    timeout: Duration,
    /// The job and its arguments. It really runs, and an unfenced write takes effect.
    #[arg(value_name = "COMMAND", last = true, required = true)]
    command: Vec<OsString>,
}

impl DrillArgs {
    pub(super) fn run(self) -> Result<(), Failure> {
        let gateway = State::read().ok_or_else(|| {
            cannot_start(
                "no gateway runs in this directory; run the drill in the directory in which you \
                 started `gateway dev --postgres URL --background`",
            )
        })?;
        runtime()?.block_on(async {
            let cell = Client::builder()
                .config_file(CLIENT_CONFIG)
                .map_err(failed)?;
            let cell = cell
                .description("gateway drill")
                .connect()
                .await
                .map_err(failed)?;
            // Catch the signals before the job exists, so that none of them leaves it paused.
            let mut ends = Ends::new().map_err(failed)?;
            let mut hangup = signal(SignalKind::hangup()).map_err(failed)?;
            let mut quit = signal(SignalKind::quit()).map_err(failed)?;
            let drill = async { Drill::start(self, gateway, &cell).await?.run().await };
            let verdict = tokio::select! {
                verdict = Box::pin(drill) => Some(verdict),
                () = ends.next() => None,
                _ = hangup.recv() => None,
                _ = quit.recv() => None,
            };
            cell.close().await;
            let interrupted = || inconclusive("the drill was interrupted, and has ended the job");
            println!("{}", verdict.ok_or_else(interrupted)??);
            Ok(())
        })
    }
}

struct Drill<'a> {
    args: DrillArgs,
    gateway: State,
    cell: &'a Client,
    grants: lockd_client::Watch,
    job: Job,
    listener: UnixListener,
    taps: JoinSet<std::io::Result<()>>,
    writes: mpsc::UnboundedReceiver<Write>,
    writes_sender: mpsc::UnboundedSender<Write>,
}

enum Event {
    Write(Write),
    Ended(ExitStatus),
    TimedOut,
}

impl<'a> Drill<'a> {
    async fn start(args: DrillArgs, gateway: State, cell: &'a Client) -> Result<Self, Failure> {
        if UnixStream::connect(DRILL_SOCKET).await.is_ok() {
            return Err(cannot_start(
                "another drill runs in this directory; wait for its end",
            ));
        }
        if holder(cell, &args.lock).await?.is_some() {
            return Err(cannot_start(format!(
                "{} is already held; stop its holder, or wait until its lease has ended",
                args.lock
            )));
        }
        // An earlier drill may have left its socket.
        let _ = std::fs::remove_file(DRILL_SOCKET);
        let listener = UnixListener::bind(DRILL_SOCKET).map_err(failed)?;
        let mut grants = cell.watch_prefix("");
        grants.next().await.map_err(failed)?;
        let job = Job::start(&args.command).map_err(cannot_start)?;
        let (writes_sender, writes) = mpsc::unbounded_channel();
        let taps = JoinSet::new();
        Ok(Drill {
            args,
            gateway,
            cell,
            grants,
            job,
            listener,
            taps,
            writes,
            writes_sender,
        })
    }

    /// Returns the verdict if the write was refused. All other results are failures.
    async fn run(mut self) -> Result<String, Failure> {
        let (
            Write {
                statement,
                hold,
                mut answer,
            },
            token,
        ) = self.write_under_lock().await?;
        self.job.pause().map_err(inconclusive)?;
        let port = self.gateway.database_port;
        let is_also_direct = self.job.connections().iter().any(|it| it.remote == port);
        let lock = self.args.lock.clone();
        report(format!(
            "the job holds {lock} with token {token}, and sends: {statement}"
        ));
        report("held that write back and paused the job; waiting for its lease to end");
        let successor = self.take_over().await?;
        if answer.try_recv() != Err(TryRecvError::Empty) {
            return Err(inconclusive(
                "the write failed before the next holder came. Check the statement, and that the \
                 server's timeouts for idle sessions exceed the job's TTL",
            ));
        }
        admit(&successor).await?;
        report(format!(
            "took {lock} with token {}, and presented its ticket",
            successor.token()
        ));
        report("delivering the write, and resuming the job");
        hold.release();
        self.job.resume();
        let later = self.later_writes().await?;
        let answer = timeout_at(self.deadline(), answer).await;
        let verdict = judge(&statement, answer.ok().and_then(Result::ok))?;
        if !later.is_empty() {
            return Err(inconclusive(format!(
                "the write was refused, but these later ones were not: {}. That is right only if \
                 they are meant to run without the lock, as the record of a failure is",
                Vec::from_iter(later).join(", ")
            )));
        }
        if is_also_direct {
            return Err(inconclusive(format!(
                "the write was refused, but the job is also connected to the database's port \
                 {port}, where nothing is fenced. Let all its connections lead to {}",
                self.gateway.listen
            )));
        }
        Ok(verdict)
    }

    /// Lets the job run until it sends the write to test. Also returns the job's token.
    async fn write_under_lock(&mut self) -> Result<(Write, Token), Failure> {
        let deadline = self.deadline();
        let mut skipped = 0;
        let end = loop {
            match self.next(deadline).await? {
                Event::Write(write) => match holder(self.cell, &self.args.lock).await? {
                    Some(token) if skipped == self.args.skip => return Ok((write, token)),
                    token => {
                        skipped += u64::from(token.is_some());
                        write.hold.release();
                    }
                },
                Event::Ended(status) => break format!("the job ended ({status})"),
                Event::TimedOut => break "--timeout passed".to_owned(),
            }
        };
        let cause = self.why_no_write(skipped);
        Err(inconclusive(format!("{end} before the pause. {cause}")))
    }

    fn why_no_write(&mut self, skipped: u64) -> String {
        let (lock, listen) = (&self.args.lock, self.gateway.listen);
        let mut taken = BTreeSet::new();
        while let Ok(Some(update)) = self.grants.try_next() {
            if let Update::Event(event) = update {
                taken.insert(event.holder.lock.to_string());
            }
        }
        if skipped > 0 {
            format!(
                "Its number of writes under {lock:?} was {skipped}: give a lower --skip, or let \
                 the job do more work and wait for its threads under the lock"
            )
        } else if self.taps.is_empty() {
            format!("None of its processes connected to the gateway: let it use {listen}")
        } else if taken.contains(lock) {
            format!(
                "It sent no write through the gateway while it held {lock:?}: check that it can \
                 log in to the database, and that it has work to do. The drill cannot see a write \
                 in a function that a SELECT calls"
            )
        } else {
            let taken: Vec<_> = taken.iter().take(NAMES_MAX).collect();
            format!("It did not take {lock:?}: check that name. The locks taken were {taken:?}")
        }
    }

    /// Waits for the paused job's lock. The gateway's other clients can connect meanwhile.
    async fn take_over(&mut self) -> Result<LockGuard, Failure> {
        let lock = self.cell.lock(self.args.lock.as_str());
        let mut acquire = Box::pin(lock.wait(Wait::For(self.args.timeout)).acquire());
        let acquired = loop {
            tokio::select! {
                acquired = &mut acquire => break acquired,
                Ok((client, _)) = self.listener.accept() => self.claim(client).await,
            }
        };
        acquired.map_err(|error| {
            inconclusive(format!(
                "cannot take the lock from the paused job: {error}. --timeout must exceed the \
                 job's TTL, and no process outside the job may renew the lock"
            ))
        })
    }

    /// Lets the resumed job run to its end, and returns its writes that were not refused.
    async fn later_writes(&mut self) -> Result<BTreeSet<String>, Failure> {
        let deadline = self.deadline();
        let mut writes = Vec::new();
        let end = loop {
            match self.next(deadline).await? {
                Event::Write(write) => {
                    write.hold.release();
                    writes.push((write.statement, write.answer));
                }
                Event::Ended(status) => break format!("the job ended ({status})"),
                Event::TimedOut => {
                    break "the job still runs after --timeout; ending it".to_owned();
                }
            }
        };
        report(end);
        let deadline = self.deadline();
        let mut not_refused = BTreeSet::new();
        for (statement, answer) in writes {
            if !matches!(
                timeout_at(deadline, answer).await,
                Ok(Ok(Answer::Error { .. }))
            ) {
                not_refused.insert(statement);
            }
        }
        Ok(not_refused)
    }

    /// Waits for the job's next write or its end, and meanwhile accepts its connections.
    async fn next(&mut self, deadline: Instant) -> Result<Event, Failure> {
        loop {
            let (client, _) = tokio::select! {
                biased;
                () = sleep_until(deadline) => return Ok(Event::TimedOut),
                Some(write) = self.writes.recv() => return Ok(Event::Write(write)),
                status = self.job.wait() => return Ok(Event::Ended(status.map_err(failed)?)),
                client = self.listener.accept() => client.map_err(failed)?,
            };
            self.claim(client).await;
        }
    }

    /// Relays a new connection if the job has opened it, and otherwise leaves it to the gateway.
    async fn claim(&mut self, mut client: UnixStream) {
        if let Ok(port) = client.read_u16().await
            && self.job.connections().iter().any(|it| it.local == port)
            && client.write_u8(1).await.is_ok()
        {
            let writes = self.writes_sender.clone();
            self.taps
                .spawn(tap::relay(client, self.gateway.inner, writes));
        }
    }

    fn deadline(&self) -> Instant {
        // Unlike an addition, `sleep` accepts any duration.
        tokio::time::sleep(self.args.timeout).deadline()
    }
}

/// Turns the answer to the late write into a verdict. Only the fence's own errors are a refusal.
fn judge(statement: &str, answer: Option<Answer>) -> Result<String, Failure> {
    match answer {
        Some(Answer::Error { code, message }) => match code.as_str() {
            STALE => Ok(format!("REFUSED: {statement} had no effect: {message}")),
            TERMINATED => Ok(format!(
                "REFUSED: {statement} had no effect: the database ended the stale holder's session"
            )),
            _ => Err(inconclusive(format!(
                "the write failed for another reason: {message}"
            ))),
        },
        Some(Answer::Accepted) => Err(Failure {
            code: CHECK_FAILED,
            message: format!(
                "NOT FENCED: the database accepted {statement} after the job had lost its lock. \
                 Wrap the pool that sends it, and lend the lock to other threads; or give `lockd \
                 lock` the flag --pgoptions. If that write is meant to run without the lock, test \
                 a later one with --skip"
            ),
        }),
        None => Err(inconclusive(
            "the write got no answer; check the data, and try again",
        )),
    }
}

async fn holder(cell: &Client, lock: &str) -> Result<Option<Token>, Failure> {
    let detail = cell.who(lock).await.map_err(failed)?;
    Ok(detail.and_then(|it| Some(it.holders.first()?.token)))
}

/// Has the background gateway present the successor's ticket to the database.
async fn admit(successor: &LockGuard) -> Result<(), Failure> {
    let mut answer = String::new();
    let ask = async {
        let mut gateway = UnixStream::connect(ADMIT_SOCKET).await?;
        gateway.write_all(successor.tickets().as_bytes()).await?;
        gateway.shutdown().await?;
        gateway.read_to_string(&mut answer).await
    };
    match ask.await {
        Ok(_) if answer == ADMITTED => Ok(()),
        Ok(_) => Err(inconclusive(format!(
            "the next holder was not admitted: {answer}"
        ))),
        Err(error) => Err(failed(format!(
            "cannot reach the gateway at {ADMIT_SOCKET}: {error}"
        ))),
    }
}

fn report(step: impl Display) {
    say_as("drill", step);
}

fn inconclusive(reason: impl Display) -> Failure {
    Failure {
        code: CHECK_FAILED,
        message: format!("INCONCLUSIVE: {reason}"),
    }
}

fn cannot_start(reason: impl Display) -> Failure {
    Failure {
        code: CONFIG,
        message: format!("cannot start the drill: {reason}"),
    }
}
