//! One run of the drill's job: accepts its connections, starts their taps, and collects the writes.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fmt;
use std::io;
use std::process::ExitStatus;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use gateway_core::net::tasks::SpawnBoxed as _;
use lockd_client::Client;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use super::census::Census;
use super::foreign::ForeignConnections;
use super::job::{GRACE, Job, POLL_INTERVAL};
use super::ledger::{Counts, Lock, add};
use super::sockets::Socket;
use super::tap::{Held, Observer, Report};
use super::{mysql, postgres};
use crate::cli::dev::directory::{Server, State};

/// The longest wait for processes that outlive the command. Harmless ones, such as Python's
/// resource tracker, can take more than a second.
pub(super) const SURVIVOR_WAIT: Duration = Duration::from_secs(5);
const SURVIVOR_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The pause between two samples of the job's connections.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(200);

/// The exit code of `lockd lock` and `lockd once` after a job that has succeeded without its login.
const LOGIN_UNUSED: i32 = 114;

/// The settings and resources that both runs share.
pub(super) struct Stage {
    pub(super) gateway: State,
    pub(super) cell: Client,
    pub(super) lock: Arc<Lock>,
    pub(super) listener: UnixListener,
    /// Absent if connections from outside the job do not affect the verdict.
    pub(super) foreign: Option<RefCell<ForeignConnections>>,
    pub(super) timeout: Duration,
    pub(super) survivor_wait: Duration,
}

pub(super) struct Run<'a> {
    pub(super) job: Job,
    pub(super) seen: Seen,
    stage: &'a Stage,
    observer: Arc<Observer>,
    reports: mpsc::UnboundedReceiver<Report>,
    taps: JoinSet<io::Result<()>>,
    /// Whether the drill has cut the job short, so that its open transactions prove nothing.
    is_stopped: bool,
    exit: Option<Exit>,
    next_sample: Instant,
    /// Whether a sample has shown a connection to the database's own port.
    has_sampled_direct: bool,
}

/// The end of the command, which other processes of the job may have outlived.
#[derive(Clone, Copy)]
struct Exit {
    status: ExitStatus,
    at: Instant,
    next_poll: Instant,
}

/// The observations of a run.
#[derive(Clone, Default)]
pub(super) struct Seen {
    pub(super) census: Census,
    /// The number of the job's connections to the gateway.
    pub(super) connections: u64,
    /// The number of new connections to the gateway from other processes.
    pub(super) foreign_connections: u64,
    /// Whether one of the foreign connections may have sent a statement.
    pub(super) has_unread_work: bool,
    /// The job's processes whose connections the drill may not list.
    pub(super) hidden: BTreeSet<String>,
    /// Whether `--timeout` has ended a run of `lockd once`.
    pub(super) is_cut_short: bool,
    /// Whether the command has succeeded, although a run of `lockd once` in it has not.
    pub(super) hides_bad_run: bool,
    /// Whether the job had a connection to the database's own port.
    pub(super) is_also_direct: bool,
    /// Whether a statement of the job was still running at the end.
    pub(super) is_incomplete: bool,
    /// The statements and logins that the fence has refused although the job was left alone.
    pub(super) refused: Counts,
    /// The processes that outlived the command, and that the drill had to end.
    pub(super) survivors: Counts,
}

pub(super) enum Event {
    Statement(Held),
    End(End),
}

#[derive(Clone, Copy)]
pub(super) enum End {
    Exited(ExitStatus),
    TimedOut,
}

impl<'a> Run<'a> {
    pub(super) async fn start(stage: &'a Stage, command: &[OsString]) -> io::Result<Run<'a>> {
        let mut changes = stage.cell.watch(stage.lock.name.as_str());
        changes.next().await.map_err(io::Error::other)?;
        let (sender, reports) = mpsc::unbounded_channel();
        let observer = Observer {
            lock: Arc::clone(&stage.lock),
            gateway: stage.gateway.inner,
            cell: stage.cell.clone(),
            changes: Mutex::new(changes),
            was_granted: AtomicBool::new(false),
            is_lost: AtomicBool::new(false),
            reports: sender,
        };
        Ok(Run {
            job: Job::start(command)?,
            seen: Seen::default(),
            stage,
            observer: Arc::new(observer),
            reports,
            taps: JoinSet::new(),
            is_stopped: false,
            exit: None,
            next_sample: Instant::now() + SAMPLE_INTERVAL,
            has_sampled_direct: false,
        })
    }

    pub(super) fn deadline(&self) -> Instant {
        // Adding a huge duration to an `Instant` panics, while `sleep` accepts any duration.
        sleep(self.stage.timeout).deadline()
    }

    /// Waits for the job's next statement or its end, and meanwhile accepts its connections.
    pub(super) async fn next(&mut self, deadline: Instant) -> io::Result<Event> {
        loop {
            let alarm = self.exit.map_or(deadline, |it| it.next_poll);
            tokio::select! {
                biased;
                () = sleep_until(alarm) => if let Some(end) = self.end_at_alarm() {
                    return Ok(Event::End(end));
                },
                () = sleep_until(self.next_sample) => self.sample(),
                client = self.stage.listener.accept() => self.claim(client?.0).await,
                Some(report) = self.reports.recv() => if let Some(held) = self.record(report) {
                    return Ok(Event::Statement(held));
                },
                Some(_) = self.taps.join_next() => {}
                status = self.job.wait(), if self.exit.is_none() => {
                    let (status, at) = (status?, Instant::now());
                    self.exit = Some(Exit { status, at, next_poll: at });
                }
            }
        }
    }

    /// Lets the job run to its end or to the timeout.
    pub(super) async fn undisturbed(&mut self) -> io::Result<End> {
        let deadline = self.deadline();
        loop {
            match self.next(deadline).await? {
                Event::Statement(held) => held.delay.release(),
                Event::End(end) => return Ok(end),
            }
        }
    }

    /// Awaits `work` while the job's statements wait. The gateway's other clients can connect.
    pub(super) async fn meanwhile<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = Box::pin(work);
        loop {
            tokio::select! {
                result = &mut work => return result,
                Ok((client, _)) = self.stage.listener.accept() => self.claim(client).await,
            }
        }
    }

    /// Marks the job's further statements as those of a stale holder.
    pub(super) fn lose_lock(&mut self) {
        // If the command has already ended, the pause must not shorten the wait for its survivors.
        self.exit = None;
        self.observer.is_lost.store(true, Ordering::Relaxed);
    }

    /// Returns the local ports of the job's connections to the gateway, and records whether another
    /// connection leads directly to the database.
    pub(super) fn look_at_connections(&mut self) -> Vec<u16> {
        let (ports, is_direct) = self.connections();
        self.seen.is_also_direct |= is_direct;
        ports
    }

    /// Ends the job's remaining processes, and waits for the answers to their last statements.
    pub(super) async fn stop(&mut self) {
        self.is_stopped |= self.job.is_running();
        self.job.terminate();
        let (kill_at, deadline) = (Instant::now() + GRACE, self.deadline());
        while self.job.is_running() || !self.taps.is_empty() || !self.reports.is_empty() {
            if Instant::now() > kill_at {
                self.job.kill();
                if Instant::now() > deadline.max(kill_at + GRACE) {
                    self.seen.is_incomplete = true;
                    break;
                }
            }
            tokio::select! {
                Ok((client, _)) = self.stage.listener.accept() => self.claim(client).await,
                Some(report) = self.reports.recv() => if let Some(held) = self.record(report) {
                    held.delay.release();
                },
                Some(_) = self.taps.join_next() => {}
                () = sleep(POLL_INTERVAL) => {}
            }
        }
    }

    /// Looks for direct connections between the job's logins at the gateway. One sighting is not
    /// enough, or a probe of the database's port would fail a job at random.
    fn sample(&mut self) {
        let (_, is_direct) = self.connections();
        self.seen.is_also_direct |= is_direct && self.has_sampled_direct;
        self.has_sampled_direct |= is_direct;
        self.next_sample = Instant::now() + SAMPLE_INTERVAL;
    }

    /// Returns the local ports of the job's connections to the gateway, and whether the job is
    /// connected to the database's own port.
    fn connections(&mut self) -> (Vec<u16>, bool) {
        let (files, all, gateway) = (self.job.open_files(), Socket::all(), &self.stage.gateway);
        self.seen.hidden.extend(files.hidden);
        let own = all.iter().filter(|it| files.links.contains(&it.link));
        let is_direct = own.clone().any(|it| it.leads_to_database(gateway, &all));
        let fenced = own.filter(|it| it.remote.port() == gateway.listen.port());
        (fenced.map(|it| it.local.port()).collect(), is_direct)
    }

    /// Returns the end of the run, unless processes that outlive the command get more time.
    fn end_at_alarm(&mut self) -> Option<End> {
        let Some(exit) = &mut self.exit else {
            return Some(End::TimedOut);
        };
        // A process that forks and exits, as a daemon does, can hide its child from one look.
        let mut survivors = self.job.names();
        if survivors.is_empty() {
            survivors = self.job.names();
        }
        if !survivors.is_empty() && exit.at.elapsed() < self.stage.survivor_wait {
            exit.next_poll = Instant::now() + SURVIVOR_POLL_INTERVAL;
            return None;
        }
        add(
            &mut self.seen.survivors,
            survivors.into_iter().map(|it| (it, 1)),
        );
        Some(End::Exited(exit.status))
    }

    fn record(&mut self, report: Report) -> Option<Held> {
        match report {
            Report::Statement(held) => return Some(held),
            Report::Committed(writes) => self.seen.census.add_committed(writes),
            Report::Abandoned(writes) if self.is_stopped => self.seen.census.add_undecided(writes),
            Report::Refused(work) if !self.is_stopped => add(&mut self.seen.refused, work),
            Report::Abandoned(_) | Report::Refused(_) => {}
        }
        None
    }

    /// Taps a new connection if the job has opened it, and otherwise treats it as foreign.
    async fn claim(&mut self, mut client: UnixStream) {
        let Ok(port) = client.read_u16().await else {
            return;
        };
        // The kernel's table can omit a socket while others are being closed, so look twice.
        if !(0..2).any(|_| self.look_at_connections().contains(&port)) {
            // A process of the job that is being ended may have gone since it connected.
            let is_ending = self.is_stopped || self.observer.is_lost.load(Ordering::Relaxed);
            self.seen.foreign_connections += u64::from(!is_ending);
            if let Some(foreign) = &self.stage.foreign
                && let Some(relay) = foreign.borrow_mut().watch(client)
            {
                self.job.exclude(relay);
            }
        } else if client.write_u8(1).await.is_ok() {
            self.seen.connections += 1;
            let observer = Arc::clone(&self.observer);
            match self.stage.gateway.server {
                Server::Postgres => self.taps.spawn_boxed(postgres::relay(client, observer)),
                Server::Mysql => self.taps.spawn_boxed(mysql::relay(client, observer)),
            };
        }
    }
}

impl Seen {
    pub(super) fn merge(&mut self, other: Seen) {
        self.census.merge(other.census);
        self.connections += other.connections;
        self.foreign_connections += other.foreign_connections;
        self.has_unread_work |= other.has_unread_work;
        self.hidden.extend(other.hidden);
        self.is_cut_short |= other.is_cut_short;
        self.hides_bad_run |= other.hides_bad_run;
        self.is_also_direct |= other.is_also_direct;
        self.is_incomplete |= other.is_incomplete;
        add(&mut self.refused, other.refused);
        add(&mut self.survivors, other.survivors);
    }
}

impl End {
    pub(super) fn is_failure(self) -> bool {
        matches!(self, End::Exited(status) if !status.success()) && !self.left_login_unused()
    }

    /// Returns whether the job has done its work, so that the drill can judge its writes, although
    /// `lockd` has reported an unused login.
    pub(super) fn left_login_unused(self) -> bool {
        matches!(self, End::Exited(status) if status.code() == Some(LOGIN_UNUSED))
    }
}

impl fmt::Display for End {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            End::Exited(status) => write!(f, "the job ended ({status})"),
            End::TimedOut => f.write_str("--timeout passed, and the drill stopped the job"),
        }
    }
}
