//! The demo: the accident that a lock alone cannot prevent, and how the gateway handles it.
//! Three nodes, a gateway and two clients run as real processes. One client is paused past its
//! lease between checking its lock and writing.

pub mod application;
pub mod timeline;

use std::path::Path;
use std::time::{Duration, Instant};

use lockd_harness::actor::{Actor, Answer, Order};
use lockd_harness::record::{LOCK, TargetError};
use lockd_testbed::cell::{CellError, OwnCell};
use lockd_testbed::process::ProcessError;
use serde::Serialize;

use application::ACTOR_COMMAND;
use timeline::{Event, Style, Timeline, Tone, Who};

use crate::stage::{Record, Stage};

/// The version of the JSON report's schema. Under the same version, fields may be added but never
/// changed.
const SCHEMA: u32 = 1;

/// The TTL of the paused client's session. It is short, so that the lease expires quickly.
const TTL_OF_A: Duration = Duration::from_secs(1);

/// The TTL of the next holder's session. It is long, so that a stall of the machine does not end
/// the session while it waits for the lock.
const TTL_OF_B: Duration = Duration::from_secs(60);

/// The values that the demo's two clients write to the record.
const FIRST_WRITE: &str = "packed by A";
const WRITE_OF_B: &str = "shipped by B";
const LATE_WRITE: &str = "cancelled by A";

/// The result of the demo.
#[derive(Clone, Debug, Serialize)]
pub struct Outcome {
    /// The version of this JSON document's schema.
    pub schema: u32,
    /// The kind of data store behind the gateway.
    pub upstream: &'static str,
    pub lock: &'static str,
    /// The token of both writes of client A, which is paused: the timely write and the late one.
    pub token_a: String,
    /// The token under which client B wrote after it took over the lock.
    pub token_b: String,
    /// The error code with which the paused client's late write was refused; `null` if it was
    /// accepted.
    pub late_write_refused_with: Option<String>,
    /// The value that client B wrote after it took over the lock.
    pub written_by_b: &'static str,
    /// The record's final value.
    pub read_back: String,
    /// Whether the paused client's late write was refused as stale, and the next holder's write
    /// survived.
    pub passed: bool,
    /// Total run time, seconds.
    pub took_s: f64,
    pub events: Vec<Event>,
}

/// An error that aborts the demo.
#[derive(Debug, thiserror::Error)]
pub enum DemoError {
    #[error(transparent)]
    Cell(#[from] CellError),
    /// The gateway or its upstream failed.
    #[error("{0}")]
    Stage(String),
    /// A client process failed.
    #[error(transparent)]
    Client(#[from] ProcessError),
    /// The data could not be read back.
    #[error("cannot read the record after the writes: {0}")]
    Target(#[from] TargetError),
    /// A signal ended the demo.
    #[error("interrupted")]
    Interrupted,
    #[error("cannot create a temporary directory: {0}; check TMPDIR")]
    Directory(std::io::Error),
}

/// Runs the demo. `program` is this executable, which is also started for every child process. If
/// `interrupted` completes, the demo stops early but still removes its database objects.
///
/// # Errors
/// [`DemoError`], if the demo was aborted. An accepted late write is a result, not an error.
pub async fn run<S: Stage>(
    choice: &S::Choice,
    is_quiet: bool,
    program: &Path,
    interrupted: impl Future<Output = ()>,
) -> Result<Outcome, DemoError> {
    let style = if is_quiet {
        Style::Quiet
    } else {
        Style::for_people()
    };
    let mut timeline = Timeline::begin(style);
    timeline.say("Client A is paused until its lock expires, and then writes anyway\n");
    let directory = tempfile::Builder::new()
        .prefix("lockd-demo-")
        .tempdir()
        .map_err(DemoError::Directory)?;
    let directory = directory.path();

    let mut cell = OwnCell::start(program, directory).await?;
    let leader = cell.leader().await?;
    let nodes = cell.pids().len();
    let up =
        format!("{nodes} nodes are running as separate processes; node {leader} is the leader");
    timeline.tell(Who::Cell, Tone::Plain, None, up);
    let stage = Box::pin(S::start(choice, program, directory, cell.gateway_config())).await;
    let stage = stage.map_err(DemoError::Stage)?;
    timeline.tell(Who::Gateway, Tone::Plain, None, stage.describe());

    let setting = Setting::<S::Record> {
        program,
        directory,
        config: cell.client_config(),
        location: stage.location(),
    };
    let result = tokio::select! {
        result = accident(&mut timeline, &setting) => result,
        () = interrupted => Err(DemoError::Interrupted),
    };
    stage.stop().await.map_err(DemoError::Stage)?;
    cell.stop();
    let mut outcome = result?;
    outcome.upstream = S::name(choice);
    outcome.took_s = timeline.elapsed().as_secs_f64();
    outcome.events = timeline.events().to_vec();
    Ok(outcome)
}

/// Settings shared by the demo's two clients.
struct Setting<'a, R: Record> {
    program: &'a Path,
    directory: &'a Path,
    /// `client.toml` of the cell.
    config: &'a Path,
    location: &'a R::Location,
}

impl<R: Record> Setting<'_, R> {
    /// Starts a client, and waits until it is connected.
    async fn client(&self, name: &str, ttl: Duration) -> Result<Actor, ProcessError> {
        let arguments = [
            ACTOR_COMMAND.to_owned(),
            format!("--label={name}"),
            format!("--config={}", self.config.display()),
            format!("--lock={LOCK}"),
            format!("--ttl={}ms", ttl.as_millis()),
        ];
        let (program, directory) = (self.program, self.directory);
        let mut client = Actor::start(name, program, &arguments, &[], directory, self.location)?;
        client.ready().await?;
        Ok(client)
    }
}

/// Makes a client acquire the lock, and returns the token.
async fn take(client: &mut Actor) -> Result<u64, ProcessError> {
    client.tell(&Order::Acquire)?;
    let token = client.granted().await?;
    token.ok_or_else(|| client.out_of_place(Answer::Granted(None)))
}

/// Runs the demo's scenario: client A is paused past its lease, client B takes the lock and writes,
/// and A then writes late.
async fn accident<R: Record>(
    timeline: &mut Timeline,
    setting: &Setting<'_, R>,
) -> Result<Outcome, DemoError> {
    let mut a = setting.client("A", TTL_OF_A).await?;
    let token_a = take(&mut a).await?;
    let granted = format!(
        "acquires {LOCK}, and keeps renewing its lease of {} s",
        TTL_OF_A.as_secs()
    );
    timeline.tell(Who::A, Tone::Plain, Some(token_a), granted);
    write(timeline, Who::A, &mut a, token_a, FIRST_WRITE).await?;

    check_lock(timeline, &mut a, token_a, "checks its lock").await?;
    a.process().pause()?;
    let paused = Instant::now();
    timeline.tell(
        Who::A,
        Tone::Fault,
        None,
        format!("is paused (SIGSTOP) just before it writes {LATE_WRITE:?}"),
    );
    // The write command waits in the paused client's input pipe, so the client writes as soon as it
    // resumes.
    a.tell(&Order::Write(LATE_WRITE.to_owned()))?;

    let mut b = setting.client("B", TTL_OF_B).await?;
    timeline.tell(Who::B, Tone::Plain, None, format!("waits for {LOCK}"));
    let token_b = take(&mut b).await?;
    let waited = paused.elapsed().as_secs_f64();
    timeline.tell(
        Who::Cell,
        Tone::Plain,
        None,
        format!("has had no renewal from A for {waited:.1} s, so A's lease has expired"),
    );
    timeline.tell(
        Who::B,
        Tone::Plain,
        Some(token_b),
        format!("acquires {LOCK}"),
    );
    write(timeline, Who::B, &mut b, token_b, WRITE_OF_B).await?;

    a.process().resume()?;
    timeline.tell(
        Who::A,
        Tone::Fault,
        None,
        "resumes (SIGCONT), and still believes that it holds the lock",
    );
    let late = a.hear().await?;
    let refused_with = tell_write(timeline, Who::A, &a, token_a, LATE_WRITE, late)?;
    check_lock(timeline, &mut a, token_a, "checks its lock again").await?;

    let read_back = R::connect(setting.location).await?.read().await?;
    timeline.tell(Who::Data, Tone::Plain, None, format!("is {read_back:?}"));
    Ok(Outcome {
        schema: SCHEMA,
        upstream: "",
        lock: LOCK,
        token_a: token_a.to_string(),
        token_b: token_b.to_string(),
        passed: refused_with.as_deref() == Some("FN001")
            && read_back == WRITE_OF_B
            && token_b > token_a,
        late_write_refused_with: refused_with,
        written_by_b: WRITE_OF_B,
        read_back,
        took_s: 0.0,
        events: Vec::new(),
    })
}

/// Has a client write while its lease is valid. Any answer but acceptance aborts the demo.
async fn write(
    timeline: &mut Timeline,
    who: Who,
    client: &mut Actor,
    token: u64,
    value: &str,
) -> Result<(), ProcessError> {
    let answer = client.order(&Order::Write(value.to_owned())).await?;
    match tell_write(timeline, who, client, token, value, answer.clone())? {
        None => Ok(()),
        Some(_) => Err(client.out_of_place(answer)),
    }
}

/// Adds a write's outcome to the timeline. Returns the error code if the write was refused.
fn tell_write(
    timeline: &mut Timeline,
    who: Who,
    client: &Actor,
    token: u64,
    value: &str,
    answer: Answer,
) -> Result<Option<String>, ProcessError> {
    match answer {
        Answer::Written => {
            let what = format!("writes {value:?}: accepted");
            timeline.tell(who, Tone::Accepted, Some(token), what);
            Ok(None)
        }
        Answer::Refused { code, message } => {
            let what = format!("writes {value:?}: refused, {code}");
            timeline.tell(who, Tone::Refused, Some(token), what);
            timeline.tell(Who::Gateway, Tone::Plain, None, message);
            Ok(Some(code))
        }
        other => Err(client.out_of_place(other)),
    }
}

async fn check_lock(
    timeline: &mut Timeline,
    a: &mut Actor,
    token: u64,
    text: &str,
) -> Result<(), ProcessError> {
    match a.order(&Order::Look).await? {
        Answer::Looked { held, detail } => {
            let state = if held { "held" } else { "lost" };
            let what = format!("{text}: {state} ({detail})");
            timeline.tell(Who::A, Tone::Plain, Some(token), what);
            Ok(())
        }
        other => Err(a.out_of_place(other)),
    }
}

impl Outcome {
    /// Summarizes the result in two lines.
    #[must_use]
    pub fn verdict(&self) -> String {
        let late = match &self.late_write_refused_with {
            Some(code) => format!(
                "A's late write was refused ({code}): token {} is older than B's token {}.",
                self.token_a, self.token_b
            ),
            None => "FAILED: A's late write was accepted.".to_owned(),
        };
        let data = if self.read_back == self.written_by_b {
            format!("B's write is intact: {:?}.", self.read_back)
        } else {
            format!(
                "FAILED: B wrote {:?}, but {:?} is there now.",
                self.written_by_b, self.read_back
            )
        };
        format!("{late}\n{data}")
    }
}
