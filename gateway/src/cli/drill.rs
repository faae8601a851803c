//! `gateway drill`: makes the user's job a stale holder, and accounts for all its writes.
//!
//! A pause alone would prove little: a short job ends before the signal arrives, and a client that
//! wakes up notices its loss and sends nothing. So the drill's *accident* holds back a write that
//! the job has already sent. That refusal ends most jobs, so a second run, without a pause, shows
//! the remaining writes.
//!
//! `gateway dev --background` hands the job's connections to the drill, so the relay needs no hook
//! for it. A `run` puts a *tap*, a small proxy for `postgres` or `mysql`, on each connection of the
//! `job`. The tap records that connection's writes in a `ledger`. The `census` adds up all ledgers,
//! and `verdict` judges the result. `scheduled` prepares the cell for a job under `lockd once`.
//! All other new connections to the gateway are `foreign`.
//!
//! To detect `bypasses`, the drill compares the server's open connections before and after the
//! runs, and the server's count of logins with the gateway's own. So each of the gateway's logins
//! at its server must be recorded in `net::authentications`.

mod bypasses;
mod census;
mod foreign;
mod job;
mod ledger;
mod mysql;
mod postgres;
mod prefixes;
mod run;
mod scheduled;
mod sockets;
mod statement;
mod tap;
mod verdict;

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fmt::Display;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use clap::builder::NonEmptyStringValueParser;
use gateway_core::process::Ends;
use lockd_client::{Cells, Client, Update, Wait};
use lockd_protocol::types::Token;
use lockd_runtime::logging::{self, say_as};
use tokio::net::{UnixListener, UnixStream};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;
use tokio::time::{sleep, timeout_at};

use self::bypasses::Bypasses;
use self::census::Allowed;
use self::ledger::{Answer, Lock};
use self::prefixes::Prefixes;
use self::run::{End, Event, Run, SURVIVOR_WAIT, Seen, Stage};
use self::scheduled::Scheduled;
use self::sockets::Socket;
use self::statement::Guess;
use self::tap::{Candidate, Held};
use self::verdict::{Evidence, Verdict, WholeRun};
use super::dev::directory::{CLIENT_CONFIG, DRILL_SOCKET, State};
use super::dev::survey::Survey;
use super::dev::{control, failed};
use super::{CHECK_FAILED, CONFIG, Failure, output, runtime};

/// The most lock names that a message lists.
const NAMES_MAX: usize = 5;

/// The name of the drill in the cell.
const DESCRIPTION: &str = "gateway drill";

const EXPIRY_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Flags of `gateway drill`.
#[derive(clap::Args)]
pub(super) struct DrillArgs {
    /// The exclusive lock that the job takes.
    #[arg(value_name = "LOCK", default_value_if("relay", "true", ""))]
    lock: String,
    /// Excuse the listed statements and processes whose names contain this text, such as a
    /// library's heartbeats.
    #[arg(long, value_name = "TEXT", value_parser = NonEmptyStringValueParser::new())]
    allow: Vec<String>,
    /// Check only the writes through the gateway, because other programs or health checks use the
    /// server too.
    #[arg(long)]
    shared_database: bool,
    /// Run the job only once, and test only its first write under the lock.
    #[arg(long)]
    once: bool,
    /// Like --once, but let this many writes under the lock pass, and test the next one.
    #[arg(long, value_name = "N")]
    skip: Option<u64>,
    /// The longest wait for each step: the job's write, the end of its lease, its exit, and its
    /// second run. A `lockd once` job must finish within it.
    #[arg(long, value_name = "TIME", default_value = "1m")]
    #[arg(value_parser = lockd_runtime::durations::parse)]
    timeout: Duration,
    /// Relay one connection for a running drill.
    #[arg(long, hide = true, exclusive = true)]
    relay: bool,
    /// The job and its arguments. It really runs, twice, and the second run commits. It gets no
    /// standard input.
    #[arg(value_name = "COMMAND", last = true, required = true)]
    command: Vec<OsString>,
}

impl DrillArgs {
    pub(super) fn run(self) -> Result<(), Failure> {
        let gateway = State::read().ok_or_else(|| {
            cannot_start(
                "no gateway runs in this directory; run the drill in the directory in which you \
                 started `gateway dev --background`",
            )
        })?;
        if self.relay {
            return runtime()?
                .block_on(foreign::relay(&gateway))
                .map_err(failed);
        }
        scheduled::check_cell(&self.command)?;
        let verdict = runtime()?.block_on(async {
            let cell = Client::builder()
                .leave_lost_sessions()
                .config_file(CLIENT_CONFIG)
                .map_err(failed)?;
            let cell = cell
                .description(DESCRIPTION)
                .connect()
                .await
                .map_err(failed)?;
            // Catch the signals before the job exists, so that none of them leaves it paused.
            let mut ends = Ends::new().map_err(failed)?;
            let mut hangup = signal(SignalKind::hangup()).map_err(failed)?;
            let mut quit = signal(SignalKind::quit()).map_err(failed)?;
            let scheduled = Scheduled {
                cell: cell.clone(),
                operator: gateway.operator_config.clone(),
            };
            let verdict = tokio::select! {
                verdict = Box::pin(self.drill(gateway, cell.clone(), &scheduled)) => Some(verdict),
                () = ends.next() => None,
                _ = hangup.recv() => None,
                _ = quit.recv() => None,
            };
            if verdict.is_none() {
                // If this fails, the lease ends by itself.
                let _ = scheduled.end_lease(&self.lock).await;
            }
            cell.close().await;
            let interrupted = "the drill was interrupted, and has ended the job";
            verdict.unwrap_or_else(|| Ok(Verdict::Inconclusive(interrupted.to_owned())))
        })?;
        // The verdict must follow the queued lines.
        logging::finish();
        let message = match verdict {
            Verdict::Refused(proof) => {
                output::say(format_args!("REFUSED: {proof}"));
                return Ok(());
            }
            Verdict::NotFenced(finding) => format!("NOT FENCED: {finding}"),
            Verdict::Inconclusive(reason) => format!("INCONCLUSIVE: {reason}"),
        };
        output::warn(message);
        Err(Failure {
            code: CHECK_FAILED,
            message: String::new(),
        })
    }

    fn runs_once(&self) -> bool {
        self.once || self.skip.is_some()
    }

    fn watches_foreign_connections(&self) -> bool {
        !self.shared_database && !self.runs_once()
    }

    async fn drill(
        &self,
        gateway: State,
        cell: Client,
        scheduled: &Scheduled,
    ) -> Result<Verdict, Failure> {
        if UnixStream::connect(DRILL_SOCKET).await.is_ok() {
            return Err(cannot_start(
                "another drill runs in this directory; wait for its end",
            ));
        }
        if holder(&cell, &self.lock).await?.is_some() {
            return Err(cannot_start(format!(
                "{} is already held; stop its holder, or wait until its lease has ended",
                self.lock
            )));
        }
        let config = Cells::load_own(Path::new(CLIENT_CONFIG)).map_err(failed)?;
        let lock = Lock {
            name: self.lock.clone(),
            verifier: config.verifier().map_err(failed)?,
            prefixes: Prefixes::default(),
        };
        let mut grants = cell.watch_prefix("");
        grants.next().await.map_err(failed)?;
        let before = self.survey().await?;
        // An earlier drill may have left its socket.
        let _ = std::fs::remove_file(DRILL_SOCKET);
        let stage = Stage {
            gateway,
            cell,
            lock: Arc::new(lock),
            listener: UnixListener::bind(DRILL_SOCKET).map_err(failed)?,
            foreign: self.watches_foreign_connections().then(RefCell::default),
            timeout: self.timeout,
            survivor_wait: match self.runs_once() {
                true => Duration::ZERO,
                false => SURVIVOR_WAIT,
            },
        };
        let had_clients = Socket::all()
            .iter()
            .any(|it| it.is_accepted_by(&stage.gateway));
        let drill = Drill {
            args: self,
            stage: &stage,
            scheduled,
            grants,
            seen: Seen::default(),
            other_runs: scheduled.runs().await?,
            skipped: 0,
            last_write: None,
        };
        let mut evidence = drill.run().await?;
        drop(stage.listener);
        let after = self.survey().await?;
        evidence.bypasses = Bypasses::between(&before, &after, had_clients);
        evidence.seen.has_unread_work = stage
            .foreign
            .is_some_and(|it| it.into_inner().may_have_worked());
        let (lines, verdict) = evidence.judge(self, &stage.gateway);
        lines.iter().for_each(report);
        Ok(verdict)
    }

    async fn survey(&self) -> Result<Survey, Failure> {
        if self.shared_database {
            return Ok(Survey::default());
        }
        control::survey().await.map_err(|error| {
            failed(format!(
                "cannot count the database's logins: {error}. Restart `gateway dev`, or add \
                 --shared-database"
            ))
        })
    }
}

struct Drill<'a> {
    args: &'a DrillArgs,
    stage: &'a Stage,
    scheduled: &'a Scheduled,
    grants: lockd_client::Watch,
    /// The observations of the finished runs.
    seen: Seen,
    /// The runs of `lockd once` that had started before the drill.
    other_runs: Vec<Token>,
    /// The number of writes that `--skip` has let pass.
    skipped: u64,
    /// The latest write that the drill has let pass, with its answer.
    last_write: Option<(String, oneshot::Receiver<Answer>)>,
}

/// The result of a run in which the drill has tried to hold back a write.
enum Attempt {
    Accident(Verdict),
    NoWrite(WholeRun),
}

impl<'a> Drill<'a> {
    async fn run(mut self) -> Result<Evidence, Failure> {
        if !self.args.runs_once() {
            report("the job will run twice, and the second run commits its writes");
        }
        report("the job gets no standard input");
        let (accident, whole_run) = match self.attempt().await? {
            Attempt::Accident(verdict @ Verdict::Refused(_)) if !self.args.runs_once() => {
                report("running the job again, without a pause");
                let mut run = self.start().await?;
                let end = run.undisturbed().await.map_err(failed)?;
                (verdict, Some(self.finish(run, end).await?))
            }
            Attempt::Accident(verdict) => (verdict, None),
            Attempt::NoWrite(run) if run.fenced > 0 && !self.args.runs_once() => {
                report("only the server recognised the job's writes; running it again to hold one");
                match self.attempt().await? {
                    Attempt::Accident(verdict) => (verdict, Some(run)),
                    Attempt::NoWrite(second) => (self.why_no_write(second.end), None),
                }
            }
            Attempt::NoWrite(run) => (self.why_no_write(run.end), None),
        };
        Ok(Evidence {
            accident,
            seen: self.seen,
            whole_run,
            bypasses: Bypasses::default(),
        })
    }

    /// Runs the job, and makes it a stale holder at its first suitable write.
    async fn attempt(&mut self) -> Result<Attempt, Failure> {
        let mut run = self.start().await?;
        let deadline = run.deadline();
        let (held, token) = loop {
            let held = match run.next(deadline).await.map_err(failed)? {
                Event::Statement(held) => held,
                Event::End(end) => return Ok(Attempt::NoWrite(self.finish(run, end).await?)),
            };
            if self.is_suitable(&held.candidate, &run)
                && let Some(token) = holder(&self.stage.cell, &self.args.lock).await?
            {
                if self.skipped == self.args.skip.unwrap_or(0) {
                    break (held, token);
                }
                self.skipped += 1;
            }
            held.delay.release();
            if held.candidate.summary.guess != Guess::None {
                self.last_write = Some((held.candidate.summary.name, held.answer));
            }
        };
        let verdict = self.accident(&mut run, held, token).await;
        run.stop().await;
        // The ruined run must not serve the tick of the user's next command.
        run.meanwhile(self.scheduled.forget_ticks()).await?;
        // Refusals are the purpose of this run.
        run.seen.refused.clear();
        self.seen.merge(run.seen);
        let verdict = verdict.unwrap_or_else(Verdict::Inconclusive);
        Ok(Attempt::Accident(verdict))
    }

    fn is_suitable(&self, candidate: &Candidate, run: &Run<'_>) -> bool {
        let (name, guess) = (&candidate.summary.name, candidate.summary.guess);
        if self.args.runs_once() {
            let is_excused = !candidate.has_ticket && Allowed(&self.args.allow).covers(name);
            return guess == Guess::Rows && !is_excused;
        }
        let has_written = |seen: &Seen| seen.census.has_written(name);
        candidate.has_ticket
            && (guess != Guess::None || has_written(&self.seen) || has_written(&run.seen))
    }

    /// Pauses the job, takes its lock, delivers the write that was held back, and lets the job run
    /// to its end. Returns an error with the reason if the outcome is inconclusive.
    async fn accident(
        &self,
        run: &mut Run<'_>,
        mut held: Held,
        token: Token,
    ) -> Result<Verdict, String> {
        run.job.pause().map_err(|error| error.to_string())?;
        run.look_at_connections();
        let (lock, statement) = (&self.args.lock, &held.candidate.summary.name);
        report(format!(
            "the job holds {lock} with token {token}, and sends: {statement}"
        ));
        report("held that write back and paused the job; waiting for its lease to end");
        let ended = run.meanwhile(self.scheduled.end_lease(lock)).await;
        ended.map_err(|failure| failure.message)?;
        let request = self.stage.cell.lock(lock.as_str());
        let acquire = request.wait(Wait::For(self.args.timeout)).acquire();
        let successor = run.meanwhile(acquire).await.map_err(|error| {
            format!(
                "cannot take the lock from the paused job: {error}. --timeout must exceed the \
                 job's TTL, and no process outside the job may renew the lock. `lockd agent` \
                 does that for a lasting request, and until a request's `hold` has passed: use a \
                 `hold` below --timeout, or start and stop the agent inside the drilled command"
            )
        })?;
        if held.answer.try_recv() != Err(TryRecvError::Empty) {
            return Err(
                "the write failed before the next holder came. Check the statement, and that the \
                 server's timeouts for idle sessions exceed the job's TTL"
                    .to_owned(),
            );
        }
        let tickets = successor.tickets();
        let admitted = run.meanwhile(control::admit(&tickets)).await;
        admitted.map_err(|error| format!("the next holder was not admitted: {error}"))?;
        report(format!(
            "took {lock} with token {}, and presented its ticket",
            successor.token()
        ));
        report("delivering the write, and resuming the job");
        run.lose_lock();
        held.delay.release();
        run.job.resume();
        let end = run.undisturbed().await;
        report(end.map_err(|error| error.to_string())?);
        let answer = run.meanwhile(timeout_at(run.deadline(), held.answer)).await;
        // A job that still runs must not get the lock again before it is stopped.
        run.stop().await;
        let released = successor.release().await;
        released.map_err(|error| format!("cannot release the lock: {error}"))?;
        Ok(Verdict::of_answer(
            statement,
            answer.ok().and_then(Result::ok),
        ))
    }

    fn why_no_write(&mut self, end: End) -> Verdict {
        let (lock, listen, skipped) = (&self.args.lock, self.stage.gateway.listen, self.skipped);
        let mut taken = BTreeSet::new();
        while let Ok(Some(update)) = self.grants.try_next() {
            if let Update::Event(event) = update {
                taken.insert(event.holder.lock.to_string());
            }
        }
        let last_write = self.last_write.take();
        let last_write = last_write.map(|(name, mut answer)| (name, answer.try_recv()));
        let is_starting = matches!(end, End::TimedOut) && !self.seen.is_also_direct;
        let has_survivors = !self.args.runs_once() && !self.seen.survivors.is_empty();
        let cause = if skipped > 0 {
            format!(
                "Its number of writes under {lock:?} was {skipped}: give a lower --skip, or let \
                 the job do more work and wait for its threads under the lock"
            )
        } else if self.seen.foreign_connections > 0 && !self.seen.hidden.is_empty() {
            "It may have written from a process that the drill may not inspect, such as another \
             account's"
                .to_owned()
        } else if is_starting && self.seen.connections == 0 {
            "It was still starting, or at least had not connected to the gateway yet: give a \
             longer --timeout"
                .to_owned()
        } else if is_starting && taken.is_empty() {
            "It took no lock so far: if it was still starting, give a longer --timeout".to_owned()
        } else if self.seen.connections == 0 && has_survivors {
            "None of its processes had connected to the gateway yet".to_owned()
        } else if self.seen.connections == 0 && end.is_failure() {
            format!("None of its processes connected to the gateway at {listen}: read its error")
        } else if self.seen.connections == 0 {
            format!("None of its processes connected to the gateway: let it use {listen}")
        } else if taken.is_empty() {
            let lock = lockd_runtime::machine::quoted(lock.as_str());
            format!("It took no lock: run it under `lockd lock {lock} --login VARIABLE`")
        } else if !taken.contains(lock) {
            let taken: Vec<_> = taken.iter().take(NAMES_MAX).collect();
            format!("It did not take {lock:?}: check that name. The locks taken were {taken:?}")
        } else if let Some((name, Ok(Answer::Error { message, .. }))) = last_write {
            format!("Its write {name} failed for another reason: {message}")
        } else if self.seen.census.fenced() > 0 && self.args.runs_once() {
            "It wrote, but --once and --skip hold back only statements that plainly change rows: \
             use neither"
                .to_owned()
        } else if self.seen.census.fenced() > 0 {
            "The drill could not hold back any of its writes, because they were hidden in queries. \
             Give the job work for two runs"
                .to_owned()
        } else if is_starting {
            "It sent no write with a ticket so far: if it was still starting, give a longer \
             --timeout, and otherwise work to do"
                .to_owned()
        } else if end.is_failure() {
            "It failed before it sent a write with a ticket: read its error".to_owned()
        } else {
            format!(
                "It sent no write with a ticket through the gateway while it held {lock:?}: check \
                 that it can log in to the database, and that it has work to do"
            )
        };
        Verdict::Inconclusive(format!("{end} before the pause. {cause}"))
    }

    async fn start(&self) -> Result<Run<'a>, Failure> {
        self.scheduled.forget_ticks().await?;
        Run::start(self.stage, &self.args.command)
            .await
            .map_err(cannot_start)
    }

    /// Ends a run in which the job was not paused.
    async fn finish(&mut self, mut run: Run<'_>, end: End) -> Result<WholeRun, Failure> {
        run.look_at_connections();
        if matches!(end, End::TimedOut) {
            let runs = run.meanwhile(self.scheduled.runs()).await?;
            run.seen.is_cut_short = runs.iter().any(|it| !self.other_runs.contains(it));
        } else if !end.is_failure() {
            let runs = run.meanwhile(self.scheduled.bad_runs()).await?;
            run.seen.hides_bad_run = runs.iter().any(|it| !self.other_runs.contains(it));
        }
        run.stop().await;
        // A stopped job may not release its lock, which the next run or drill needs.
        let ending = self.scheduled.end_lease(&self.args.lock);
        if let Err(failure) = run.meanwhile(ending).await {
            report(failure.message);
        }
        if matches!(end, End::TimedOut) || !run.seen.survivors.is_empty() {
            let expiry = async {
                while let Ok(Some(_)) = holder(&self.stage.cell, &self.args.lock).await {
                    sleep(EXPIRY_POLL_INTERVAL).await;
                }
            };
            let _ = run.meanwhile(timeout_at(run.deadline(), expiry)).await;
        }
        let seen = run.seen;
        let (total, fenced) = (seen.census.total(), seen.census.fenced());
        self.seen.merge(seen);
        Ok(WholeRun { end, total, fenced })
    }
}

async fn holder(cell: &Client, lock: &str) -> Result<Option<Token>, Failure> {
    let detail = cell.who(lock).await.map_err(failed)?;
    Ok(detail.and_then(|it| Some(it.holders.first()?.token)))
}

fn report(step: impl Display) {
    say_as("drill", step);
}

fn cannot_start(reason: impl Display) -> Failure {
    Failure {
        code: CONFIG,
        message: format!("cannot start the drill: {reason}"),
    }
}
