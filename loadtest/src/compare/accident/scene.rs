//! Runs one kind of fault on one lock system. Several holders, each with its own lock and row,
//! suffer the fault between reading and writing; the next holders then write first.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::target::{Target, Writer};
use crate::upstream::database;
use crate::upstream::{Upstream, UpstreamChoice};
use lockd_harness::actor::{Actor, Answer, Order};
use lockd_harness::names::Named as _;
use lockd_testbed::forwarder::{Forwarder, Line};
use lockd_testbed::process::ProcessError;
use serde::Serialize;

use super::holder::HOLDER_COMMAND;
use super::service::{Service, reroute, speaks_tcp};
use super::system::{Accident, System, Way};
use crate::clock::WallClock;

/// The table for systems without a gateway. It has the same columns as the demo's guarded table.
const TABLE: &str = "public.lockd_loadtest_rows";

/// Time beyond two TTLs that the next holder waits for a lock.
const GRANT_GRACE: Duration = Duration::from_secs(5);

/// The time allowed for a write before the partition is healed. A write on a partitioned connection
/// would otherwise never be answered.
const WRITE_GRACE: Duration = Duration::from_secs(1);

/// The outcome for one holder.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Trial {
    /// Whether the next holder was granted the lock before the first had written.
    pub granted_meanwhile: bool,
    /// Whether the first holder's library reported the lock as lost just before the write.
    pub told: bool,
    /// Code with which the first holder's write was refused; `null` if it was accepted.
    pub refused: Option<String>,
    /// Accepted writes that the counter does not reflect.
    pub lost: i64,
    /// Whether the lock was never granted again after the fault ended.
    pub stuck: bool,
}

/// The settings for testing one kind of fault on one lock system.
pub(super) struct Scene<'a> {
    pub(super) program: &'a Path,
    pub(super) directory: &'a Path,
    pub(super) system: System,
    pub(super) accident: Accident,
    pub(super) trials: usize,
    pub(super) ttl: Duration,
    /// URL of the server with the rows, unless the lock server stores them.
    pub(super) data: &'a str,
}

/// The servers used to test one kind of fault on one lock system.
struct Stage {
    service: Service,
    upstream: Option<Upstream>,
    /// The template from which the database row of each lock is derived.
    row: Target,
}

/// One trial: a lock, the holder that suffers the fault, and the next holder.
struct Act {
    first: Actor,
    /// The counter value that the first holder read.
    read: i64,
    /// Controls the first holder's connections, if they lead through forwarders.
    line: Arc<Line>,
    _forwarders: Vec<Forwarder>,
    /// The first holder's faked wall clock, if any.
    _clock: Option<WallClock>,
    next: Option<Actor>,
    /// Whether the next holder has written.
    next_wrote: bool,
    trial: Trial,
}

impl Scene<'_> {
    /// Injects the fault and returns the lock service's version and each trial's outcome.
    ///
    /// # Errors
    /// If a process fails or a package is missing.
    pub(super) async fn play(&self) -> Result<(Option<String>, Vec<Trial>), String> {
        let service = Service::start(self.program, self.directory, self.system, self.accident);
        let service = service.await?;
        let version = service.servers.version().await;
        let mut stage = self.set(service).await?;
        let played = self.play_on(&mut stage).await;
        if let Some(upstream) = stage.upstream.take() {
            upstream.stop().await.map_err(|error| error.to_string())?;
        }
        Ok((version, played?))
    }

    /// Creates the rows, and starts a gateway if the system uses one.
    async fn set(&self, service: Service) -> Result<Stage, String> {
        let data = match self.system.lock_is_with_the_row() {
            true => service.servers.urls().first().cloned().unwrap_or_default(),
            false => self.data.to_owned(),
        };
        if self.system.way == Way::Gateway {
            let choice = UpstreamChoice::Postgres { url: data };
            let locks = service.servers.locks();
            let upstream = Upstream::start(&choice, self.program, self.directory, locks).await;
            let upstream = upstream.map_err(|error| error.to_string())?;
            return Ok(Stage {
                service,
                row: upstream.target().clone(),
                upstream: Some(upstream),
            });
        }
        let made = make_table(&data, self.trials).await;
        made.map_err(|refusal| format!("cannot create the holders' rows: {refusal}"))?;
        Ok(Stage {
            service,
            upstream: None,
            row: Target::Row {
                connection: data,
                table: TABLE.to_owned(),
                id: 0,
            },
        })
    }

    async fn play_on(&self, stage: &mut Stage) -> Result<Vec<Trial>, String> {
        let mut acts = Vec::new();
        for number in 0..self.trials {
            acts.push(self.begin(stage, number).await?);
        }
        let held = Instant::now();
        for act in &mut acts {
            act.hold().await.map_err(words)?;
        }
        let struck = Instant::now();
        self.strike(stage, &mut acts).await?;
        self.call_next(stage, &mut acts).await?;
        let until = match self.accident.outlasts_the_lease() {
            true => struck + self.patience(),
            // Stop waiting for the next holder before an unrenewed lease would expire anyway, so
            // that any grant is due to the fault.
            false => held + self.ttl * 3 / 4,
        };
        self.wait_for_next(&mut acts, struck, until).await?;
        self.wake(stage, &mut acts).await?;
        for (number, act) in acts.iter_mut().enumerate() {
            act.end(self.patience()).await.map_err(words)?;
            let left = async { Writer::connect(&stage.row(number)).await?.read().await };
            let left = left.await;
            let left = left.map_err(|error| format!("cannot read the row: {error}"))?;
            act.trial.lost = act.writes() - counter(&left);
        }
        Ok(acts.into_iter().map(|act| act.trial).collect())
    }

    /// Starts a holder of lock `number`, without waiting until it is connected.
    fn holder(
        &self,
        which: &str,
        number: usize,
        environment: &[(String, String)],
        urls: &[String],
        row: &Target,
    ) -> Result<Actor, String> {
        let arguments = [
            HOLDER_COMMAND.to_owned(),
            format!("--peer={}", self.system.peer.name()),
            format!("--way={}", self.system.way.name()),
            format!("--lock={}", lock(number)),
            format!("--ttl={}ms", self.ttl.as_millis()),
        ];
        let (name, first) = (format!("{which}-{number}"), (urls, row));
        let (program, directory) = (self.program, self.directory);
        let holder = Actor::start(&name, program, &arguments, environment, directory, &first);
        holder.map_err(words)
    }

    /// Starts the first holder of a lock.
    async fn begin(&self, stage: &Stage, number: usize) -> Result<Act, String> {
        let mut urls = stage.service.servers.urls();
        let mut row = stage.row(number);
        let (line, mut forwarders) = (Arc::default(), Vec::new());
        if self.accident == Accident::Partition && speaks_tcp(self.system) {
            forwarders = reroute(&mut urls, &line).await?;
            if self.system.way == Way::SameConnection
                && let Target::Row { connection, .. } = &mut row
            {
                *connection = urls.first().cloned().unwrap_or_default();
            }
        }
        let clock = match self.accident {
            Accident::HolderClock => Some(WallClock::new("-3600")?),
            _ => None,
        };
        let environment = clock.as_ref().map_or_else(Vec::new, WallClock::environment);
        Ok(Act {
            first: self.holder("first", number, &environment, &urls, &row)?,
            read: 0,
            line,
            _forwarders: forwarders,
            _clock: clock,
            next: None,
            next_wrote: false,
            trial: Trial::default(),
        })
    }

    async fn strike(&self, stage: &mut Stage, acts: &mut [Act]) -> Result<(), String> {
        match self.accident {
            Accident::Pause => {
                for act in acts {
                    act.first.process().pause().map_err(words)?;
                }
                Ok(())
            }
            Accident::Partition => {
                stage
                    .service
                    .cut(acts.iter_mut().map(|act| act.first.process()));
                for act in acts {
                    act.line.cut();
                }
                Ok(())
            }
            Accident::ServerClock => stage.service.jump_ahead(),
            Accident::HolderClock => Ok(()),
            Accident::Failover => stage.service.fail_over().await,
        }
    }

    /// Starts the next holders, which request the locks at once.
    async fn call_next(&self, stage: &Stage, acts: &mut [Act]) -> Result<(), String> {
        let urls = stage.service.servers.urls();
        for (number, act) in acts.iter_mut().enumerate() {
            act.next = Some(self.holder("next", number, &[], &urls, &stage.row(number))?);
        }
        for next in acts.iter_mut().filter_map(|act| act.next.as_mut()) {
            next.ready().await.map_err(words)?;
            next.tell(&Order::Acquire).map_err(words)?;
        }
        Ok(())
    }

    /// Waits for the next holders to be granted the locks, and to write.
    async fn wait_for_next(
        &self,
        acts: &mut [Act],
        struck: Instant,
        until: Instant,
    ) -> Result<(), String> {
        if self.accident == Accident::Partition {
            // Close the server side of the partitioned connections after one TTL, when a real
            // server would have noticed the unresponsive client.
            tokio::time::sleep_until((struck + self.ttl).into()).await;
            for act in acts.iter() {
                act.line.disconnect();
            }
        }
        for act in acts {
            let within = until.saturating_duration_since(Instant::now());
            act.trial.granted_meanwhile = act.next_writes(within).await.map_err(words)?;
        }
        Ok(())
    }

    /// Makes the holders that suffered the fault perform their late writes.
    async fn wake(&self, stage: &Stage, acts: &mut [Act]) -> Result<(), String> {
        for act in acts.iter_mut() {
            // A paused holder finds these commands in its pipe, and runs them as soon as it
            // resumes.
            act.first.tell(&Order::Look).map_err(words)?;
            act.first.tell(&one_higher(act.read)).map_err(words)?;
            if self.accident == Accident::Pause {
                act.resume_first().map_err(words)?;
            }
        }
        if self.accident == Accident::Partition {
            tokio::time::sleep(WRITE_GRACE).await;
            stage.service.heal();
            for act in acts.iter() {
                act.line.heal();
            }
        }
        for act in acts {
            act.first_writes().await.map_err(words)?;
        }
        Ok(())
    }

    /// Returns the timeout for granting a lock whose holder is silent.
    fn patience(&self) -> Duration {
        self.ttl * 2 + GRANT_GRACE
    }
}

impl Stage {
    fn row(&self, number: usize) -> Target {
        self.row.of_client(number, &lock(number))
    }
}

impl Act {
    /// The first holder takes the lock, and reads the row.
    async fn hold(&mut self) -> Result<(), ProcessError> {
        self.first.ready().await?;
        self.first.tell(&Order::Acquire)?;
        self.first.granted().await?;
        self.read = read(&mut self.first).await?;
        Ok(())
    }

    fn resume_first(&mut self) -> Result<(), ProcessError> {
        let process = self.first.process();
        if !process.is_paused() {
            let answer = "another program resumed it during its pause; repeat the run".to_owned();
            return Err(process.refused(answer));
        }
        process.resume()
    }

    /// Waits for the next holder's grant, then makes it read and write. Returns false on timeout.
    async fn next_writes(&mut self, within: Duration) -> Result<bool, ProcessError> {
        let Some(next) = &mut self.next else {
            return Ok(false);
        };
        match next.hear_within(within).await? {
            None => return Ok(false),
            Some(Answer::Granted(_)) => {}
            Some(other) => return Err(next.out_of_place(other)),
        }
        let read = read(next).await?;
        match next.order(&one_higher(read)).await? {
            Answer::Written => self.next_wrote = true,
            other => return Err(next.out_of_place(other)),
        }
        Ok(true)
    }

    /// Collects the first holder's view of its lock, and the outcome of its write.
    async fn first_writes(&mut self) -> Result<(), ProcessError> {
        match self.first.hear().await? {
            Answer::Looked { held, .. } => self.trial.told = !held,
            other => return Err(self.first.out_of_place(other)),
        }
        self.trial.refused = match self.first.hear().await? {
            Answer::Written => None,
            Answer::Refused { code, .. } => Some(code),
            // The connection failed, so there is no error code.
            Answer::Failed(_) => Some("closed".to_owned()),
            other => return Err(self.first.out_of_place(other)),
        };
        Ok(())
    }

    /// If the next holder is still waiting, releases the first holder's lock and lets the next
    /// write.
    async fn end(&mut self, patience: Duration) -> Result<(), ProcessError> {
        if self.next_wrote {
            return Ok(());
        }
        self.first.tell(&Order::Release)?;
        // The holder may have lost its connection, in which case its lock ends with its lease.
        let _ = self.first.hear().await?;
        self.trial.stuck = !self.next_writes(patience).await?;
        Ok(())
    }

    /// Returns the number of accepted writes.
    fn writes(&self) -> i64 {
        i64::from(self.next_wrote) + i64::from(self.trial.refused.is_none())
    }
}

/// Returns a lock name that the gateway's rule covers.
fn lock(number: usize) -> String {
    format!("orders/{}", number + 1)
}

/// Makes a holder read its row.
async fn read(holder: &mut Actor) -> Result<i64, ProcessError> {
    match holder.order(&Order::Read).await? {
        Answer::Read(value) => Ok(counter(&value)),
        other => Err(holder.out_of_place(other)),
    }
}

/// Parses a row's counter. The demo's rows start with a word, which counts as 0.
fn counter(value: &str) -> i64 {
    value.parse().unwrap_or_default()
}

fn one_higher(read: i64) -> Order {
    Order::Write((read + 1).to_string())
}

/// Creates the table with `rows` rows on the server at `url`.
async fn make_table(url: &str, rows: usize) -> Result<(), String> {
    let make = format!(
        "SET client_min_messages = warning;
         DROP TABLE IF EXISTS {TABLE};
         CREATE TABLE {TABLE} (id bigint PRIMARY KEY, state text NOT NULL);
         INSERT INTO {TABLE} SELECT id, '0' FROM generate_series(1, {rows}) id"
    );
    database::run(&database::connect(url, None).await?, &make).await
}

fn words(error: ProcessError) -> String {
    error.to_string()
}
