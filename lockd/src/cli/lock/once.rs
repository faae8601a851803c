//! `lockd once`: runs a scheduled job once for each tick, and records the run.
//!
//! [`Once`] makes the decisions. This module carries them out.

mod cron;
mod messages;
mod schedule;

use std::io::IsTerminal as _;
use std::process::ExitCode;
use std::time::{Duration, SystemTime};

use lockd_client::core::once::{ATTEMPTS_MAX, Action, Event, Fault, Once, Tick, Verdict, patience};
use lockd_client::protocol::LockName;
use lockd_client::protocol::client::Outcome;
use lockd_client::protocol::client::runs::{Job, JobChange, LoginUse, Run, RunResult, Timestamp};
use lockd_client::{
    AcquireError, Client, LockGuard, LostReason, Mode, QueryError, Time, Wait, now,
};
use lockd_runtime::durations;
use lockd_runtime::logging::say;

use self::messages::Messages;
use self::schedule::ScheduleArgs;
use super::ancestors::{Ancestors, Nesting};
use super::running::{CommandArgs, Finished, Prepared, host};
use super::signals::Signals;
use super::{End, doubts, environment, margin, waiting, with_client};
use crate::cli::exit::{self, Failure};
use crate::cli::run_async;
use crate::limits::{ONCE_BACKGROUND_WAIT, ONCE_RENEWAL_INTERVAL_MAX, ONCE_TTL};

/// Runs a scheduled job once for each tick, on one of several machines
///
/// Let cron, systemd or Kubernetes start the same command on each machine. One of them runs the job
/// under the lock NAME, and exits with its status. The others wait for the result, and exit with 0
/// only if the tick has succeeded. They exit with 120 if it has not, or when the next tick comes.
/// `lockd runs` shows the results.
///
/// Pipes and `>` belong in a script. After this command, the shell would carry them out on every
/// machine, also where the job does not run.
///
/// While the local gateway of --login reports its database as unavailable, the job waits for up to
/// five minutes.
///
/// After another run's success, a start is silent, so that cron sends no mail. It prints one line
/// if you may have expected it to run: on a terminal, more than --late after the run began, more
/// than 50s after it on the same host, or with --every in another minute.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct Args {
    /// The name of the job and of its lock
    #[arg(value_name = "NAME")]
    name: LockName,
    #[command(flatten)]
    schedule: ScheduleArgs,
    /// If a run fails, times out or is lost, let another start run the job, until the tick has had
    /// N runs; at most 9, and only with --cron. The job must be safe to repeat, and finds its
    /// attempt in LOCKD_ATTEMPT. Each start runs it at most once. SIGTERM and `lockd break` also
    /// lead to another attempt
    #[arg(long, value_name = "N", value_parser = attempts)]
    attempts: Option<u8>,
    /// Run the job once more, whatever runs this tick has had, as after you have mended it
    #[arg(long)]
    again: bool,
    /// How long the lock stays held after its last renewal, if this process dies or is cut off from
    /// the cell. By default 2m, but a killed lockd then frees the lock as soon as the command's
    /// processes are dead
    #[arg(long, value_name = "TIME", value_parser = durations::parse)]
    ttl: Option<Duration>,
    #[command(flatten)]
    job: CommandArgs,
}

fn attempts(text: &str) -> Result<u8, String> {
    let count = text.parse().ok();
    let count = count.filter(|count| (1..=ATTEMPTS_MAX).contains(count));
    count.ok_or_else(|| format!("give a number from 1 to {ATTEMPTS_MAX}"))
}

pub(in crate::cli) fn run(args: &Args) -> Result<ExitCode, Failure> {
    let started = Timestamp::from(SystemTime::now());
    let seed = started.0 ^ u64::from(std::process::id());
    let (tick, zone) = args.schedule.place(started)?;
    let mut once = Once::for_tick(now(), tick.clone(), args.again, seed);
    match args.attempts {
        Some(_) if zone.is_none() => {
            return Err(Failure::usage(
                "--attempts needs --cron, because an interval does not say when a tick ends: \
                 replace --every with the scheduler's expression",
            ));
        }
        attempts => once.allow_attempts(attempts.unwrap_or(1)),
    }
    let (name, tick) = (&args.name, &tick);
    let messages = &Messages { name, tick, zone };
    let names = std::slice::from_ref(name);
    let ttl = args.ttl.unwrap_or(ONCE_TTL);
    let mut command = Prepared {
        args: &args.job,
        logins: args.job.logins(names, Mode::Exclusive, false)?,
        terms: args.job.terms(ttl)?,
        ancestors: Ancestors::inherited(),
        has_explicit_ttl: args.ttl.is_some(),
    };
    command.terms.background = args.job.has_login().then_some(ONCE_BACKGROUND_WAIT);
    command.terms.is_scheduled = true;
    let (command, nesting) = (
        &command,
        &command.ancestors.around(names, Mode::Exclusive, false),
    );
    let end = run_async(async {
        let signals = Signals::catch()?;
        let client = args.job.client("once")?.leave_lost_sessions().ttl(ttl);
        let client = client.keepalive((ttl / 3).min(ONCE_RENEWAL_INTERVAL_MAX));
        let client = client.connect_timeout(patience(tick.every()));
        let mut warned = Vec::new();
        if !args.again && !is_watched() {
            once.yield_if_doubtful(host());
            // The owner should learn of a broken machine even if another one has the run.
            examine_machine(args, messages, &mut warned).await;
        }
        let mut is_connected = false;
        let served = with_client(
            signals,
            client,
            &args.job.config,
            async |client, signals| {
                is_connected = true;
                let driver = Driver {
                    args,
                    tick,
                    messages,
                    command,
                    nesting,
                    compare_at: Some(now().after(nesting.delay())),
                    warned,
                    client,
                    once,
                    guard: None,
                    may_read_lock: true,
                    record: None,
                    obstacle: None,
                    finished: None,
                };
                Box::pin(driver.serve(signals)).await
            },
        );
        let served = served.await;
        match is_connected {
            true => served,
            false => (served.and_then(interrupted)).map_err(|it| messages.not_run(it)),
        }
    });
    end.map(End::exit)
}

/// Checks whether the job could work on this machine. Warns of a fault, unless its kind is among
/// the `warned` ones.
async fn examine_machine(
    args: &Args,
    messages: &Messages<'_>,
    warned: &mut Vec<Fault>,
) -> Option<Fault> {
    let doubt = doubts::of_this_machine(&args.job).await?;
    if !warned.contains(&doubt.fault) {
        warned.push(doubt.fault);
        say(messages.doubt(&doubt));
    }
    Some(doubt.fault)
}

/// Carries out the actions of one command.
struct Driver<'a> {
    args: &'a Args,
    tick: &'a Tick,
    messages: &'a Messages<'a>,
    command: &'a Prepared<'a>,
    nesting: &'a Nesting<'a>,
    /// The time at which to compare the lock's holder with the ancestors, until that has been done.
    compare_at: Option<Time>,
    warned: Vec<Fault>,
    client: &'a Client,
    once: Once,
    guard: Option<LockGuard>,
    /// False after a refusal: an identity's `--read` need not cover the locks that it may take.
    may_read_lock: bool,
    /// The job's record at the last read, which lacks this command's run.
    record: Option<Job>,
    /// The reason why the last try has failed.
    obstacle: Option<Obstacle>,
    finished: Option<Finished>,
}

enum Obstacle {
    Held(AcquireError),
    Other(Failure),
}

impl Driver<'_> {
    async fn serve(mut self, signals: &mut Signals) -> Result<End, Failure> {
        let mut notice_at = is_watched().then(|| now().after(waiting::TELL_AFTER));
        loop {
            let event = match (self.once.action().clone(), &self.guard) {
                (Action::Exit(verdict), _) => return self.conclude(verdict).await,
                (Action::RunJob, Some(guard)) => {
                    self.compare_with_earlier_runs();
                    // An outage may have delayed the cell's answer, or this process was frozen.
                    let held = tokio::select! {
                        biased;
                        result = margin::await_any(guard, self.command.terms) => result,
                        sent = signals.next_to_end() => {
                            return interrupted(End::by(sent)).map_err(|it| self.not_run(it));
                        }
                    };
                    if let Err(reason) = held {
                        let failure = Failure::new(exit::LOST, format!("it was lost: {reason}"));
                        return Err(self.not_run(failure));
                    }
                    let mut variables = environment(guard, true);
                    variables.push(("LOCKD_ATTEMPT", Some(self.once.attempt().to_string())));
                    let running = self.command.run(guard, variables, self.client, signals);
                    self.finished = Some(running.await);
                    Event::Done
                }
                (Action::Pause(_), _) if notice_at.is_some_and(|at| now() >= at) => {
                    notice_at = None;
                    let why = match self.once.awaited() {
                        Some(run) => format!("this tick's run on {} is in progress", run.host),
                        None => self.explain().await.message,
                    };
                    say(format_args!("waiting for {}: {why}", self.args.name));
                    continue;
                }
                // A repeated request to stop must not cost an ended run its record.
                (action, _) if self.finished.is_some() => tokio::select! {
                    event = self.carry_out(action) => event?,
                    _ = async {
                        signals.next_to_end().await;
                        tokio::time::sleep(super::FAREWELL).await;
                    } => return self.conclude(Verdict::Ran).await,
                },
                (action, _) => tokio::select! {
                    event = self.carry_out(action) => event.map_err(|it| self.not_run(it))?,
                    sent = signals.next_to_end() => {
                        return interrupted(End::by(sent)).map_err(|it| self.not_run(it));
                    }
                },
            };
            self.once.handle(now(), event);
        }
    }

    /// Carries out an action that waits for the cell. An error is one that no retry would mend.
    async fn carry_out(&mut self, action: Action) -> Result<Event, Failure> {
        match action {
            Action::Read => return self.read().await,
            Action::Acquire => return self.acquire().await,
            Action::RecordStart => return self.record_start().await,
            Action::Examine => {
                let fault = examine_machine(self.args, self.messages, &mut self.warned).await;
                return Ok(Event::Examined(fault));
            }
            // Nothing writes to the descriptor afterwards, so its number may be used again.
            Action::CloseOutput => {
                let _ = nix::unistd::close(nix::libc::STDOUT_FILENO);
            }
            Action::Pause(until) => self.pause(until).await?,
            Action::RecordEnd => self.record_end().await,
            Action::Release => {
                if let Some(guard) = self.guard.take() {
                    // A release fails only with its session, whose end frees the lock too.
                    let _ = guard.release().await;
                }
            }
            Action::RunJob | Action::Exit(_) => {}
        }
        Ok(Event::Done)
    }

    /// Waits, unless the command turns out to wait for one of its own ancestors.
    async fn pause(&mut self, until: Time) -> Result<(), Failure> {
        if let Some(at) = self.compare_at.filter(|at| *at <= until) {
            tokio::time::sleep(at.since(now())).await;
            match Box::pin(self.nesting.check(self.client)).await {
                Ok(()) => self.compare_at = None,
                Err(failure) => drop(self.unanswered(failure)?),
            }
        }
        tokio::time::sleep(until.since(now())).await;
        Ok(())
    }

    async fn read(&mut self) -> Result<Event, Failure> {
        let (client, name) = (self.client, &self.args.name);
        let (job, ()) = tokio::join!(client.job(name), Box::pin(self.watch_lock()));
        match job {
            Ok(job) => {
                self.record.clone_from(&job);
                Ok(Event::Read(job.map(Box::new)))
            }
            Err(QueryError::Refused(refusal)) if refusal.is_momentary() => {
                self.unanswered(Failure::new(exit::UNREACHABLE, refusal))
            }
            Err(error) => self.unanswered(error.into()),
        }
    }

    /// Looks at the lock without taking it. A failure is ignored, since it must not cost the tick.
    async fn watch_lock(&mut self) {
        if !self.once.watches_lock() || !self.may_read_lock {
            return;
        }
        match self.client.who_page(&self.args.name, 0, 0, 1).await {
            Ok(detail) => self.once.observe_lock(now(), detail.is_some()),
            Err(QueryError::Refused(refusal)) => self.may_read_lock = refusal.is_momentary(),
            Err(_) => {}
        }
    }

    async fn acquire(&mut self) -> Result<Event, Failure> {
        let attempt = self.client.lock(&self.args.name).wait(Wait::Try);
        match attempt.acquire().await {
            Ok(guard) => {
                self.guard = Some(guard);
                Ok(Event::Done)
            }
            Err(error @ (AcquireError::NotAvailable { .. } | AcquireError::Over)) => {
                self.obstacle = Some(Obstacle::Held(error));
                Ok(Event::Declined)
            }
            Err(error) => self.unanswered(error.into()),
        }
    }

    async fn record_start(&mut self) -> Result<Event, Failure> {
        // A loss before the record keeps the tick, so the longer wait for a renewal belongs here.
        let terms = self.command.terms;
        let outcome = match &self.guard {
            Some(guard) if margin::await_ample(guard, terms).await.is_ok() => {
                let at = SystemTime::now().into();
                let start = JobChange::Start {
                    token: guard.token(),
                    schedule: self.tick.schedule(at),
                    tick: self.once.tick(),
                    host: host(),
                    at,
                    has_login: self.args.job.has_login(),
                };
                guard.record(start).await
            }
            _ => Some(Outcome::NotHeld),
        };
        let why = match outcome {
            None => return Ok(Event::NoAnswer),
            Some(Outcome::Recorded) => return Ok(Event::Done),
            Some(Outcome::Refused(refusal)) => return Err(Failure::new(exit::REFUSED, refusal)),
            Some(_) => "the lock was lost before the run could be recorded",
        };
        self.obstacle = Some(Obstacle::Other(Failure::new(exit::UNREACHABLE, why)));
        Ok(Event::Declined)
    }

    async fn record_end(&self) {
        let (Some(guard), Some(finished)) = (&self.guard, &self.finished) else {
            return;
        };
        let end = JobChange::End {
            token: guard.token(),
            at: finished.at.into(),
            result: finished.result,
            login: finished.login,
        };
        let has_session = matches!(guard.check(), Ok(()) | Err(LostReason::Broken { .. }));
        let is_recorded = has_session && guard.record(end).await == Some(Outcome::Recorded);
        if !is_recorded && finished.result != RunResult::Lost {
            say(format_args!(
                "warning: {} has {}, but lost its lock before the cell confirmed that result: \
                 `lockd runs` may show the run as lost",
                self.args.name, finished.result
            ));
        }
    }

    /// Reports a further attempt. Warns of missed, late and close runs, and of a `--login` that has
    /// gone missing, as from one machine's crontab or in a run by hand.
    fn compare_with_earlier_runs(&self) {
        let Some(job) = &self.record else {
            return;
        };
        if let Some(previous) = self.once.latest_run() {
            say(self.messages.further_attempt(self.once.attempt(), previous));
        }
        let at = SystemTime::now().into();
        for notice in self.tick.notices(job, at, self.args.again) {
            say(format_args!("{}", self.messages.warning(&notice)));
        }
        let last_login = job.last_ended().map(|run| run.login);
        if last_login == Some(LoginUse::Used) && !self.args.job.has_login() {
            say(format_args!(
                "warning: {} runs without --login, although its previous run used one: add the \
                 flag, unless the job now presents its ticket itself",
                self.args.name
            ));
        }
    }

    /// Notes a failure to reach the cell, and returns any other failure as an error.
    fn unanswered(&mut self, failure: Failure) -> Result<Event, Failure> {
        if failure.code != exit::UNREACHABLE {
            return Err(failure);
        }
        self.obstacle = Some(Obstacle::Other(failure.having_seen(self.client.trouble())));
        Ok(Event::NoAnswer)
    }

    async fn conclude(&mut self, verdict: Verdict) -> Result<End, Failure> {
        let failure = match (verdict, self.finished.take()) {
            (_, Some(finished)) => return finished.end,
            (Verdict::Succeeded(run), None) => return Ok(self.skipped(&run)),
            (Verdict::Failed(run), None) => {
                let report = self.messages.served(&run, &host());
                return Err(Failure::new(exit::NOT_ACQUIRED, report));
            }
            (Verdict::NextTick, None) => {
                if let Some(run) = self.once.latest_run() {
                    self.messages.overtaken(run)
                } else {
                    let Failure { code, message } = self.explain().await;
                    Failure::new(code, format!("gave up at the next tick: {message}"))
                }
            }
            (Verdict::Forgotten, None) => Failure::new(
                exit::NOT_ACQUIRED,
                "the run that this command has waited for has left the record, so its result is \
                 unknown; check that run's output",
            ),
            (Verdict::Unconfirmed, None) => Failure::new(
                exit::UNREACHABLE,
                "the cell did not confirm the record of this run, which may appear as lost; check \
                 `lockd runs`, and repeat the command with --again",
            ),
            (Verdict::GaveUp | Verdict::Ran, None) => {
                let Failure { code, message } = self.explain().await;
                let waited = humantime::format_duration(patience(self.tick.every()));
                Failure::new(code, format!("gave up after {waited}: {message}"))
            }
        };
        Err(self.not_run(failure))
    }

    fn skipped(&self, success: &Run) -> End {
        let host = host();
        if is_watched() || self.tick.is_apart_from(success, &host) {
            say(self.messages.served(success, &host));
        }
        End::Code(0)
    }

    async fn explain(&self) -> Failure {
        match &self.obstacle {
            Some(Obstacle::Held(error)) => {
                let holder = waiting::describe_holder(error, self.client).await;
                let holder = holder.unwrap_or_default();
                Failure::new(exit::NOT_ACQUIRED, format!("{error}{holder}"))
            }
            Some(Obstacle::Other(failure)) => Failure::new(failure.code, &failure.message),
            None => Failure::new(
                exit::UNREACHABLE,
                "the cell answered too late, or this process was suspended",
            ),
        }
    }

    fn not_run(&self, failure: Failure) -> Failure {
        self.messages.not_run(failure)
    }
}

/// Reports a signal that has come before the job's start, unless a person has typed it.
fn interrupted(end: End) -> Result<End, Failure> {
    match end {
        End::Code(code) => Err(Failure::new(code, "a signal ended the wait")),
        typed @ End::Signal(_) => Ok(typed),
    }
}

/// Returns whether a person reads the messages. Under cron, each one would become a mail.
fn is_watched() -> bool {
    std::io::stderr().is_terminal()
}
