//! Clients that are processes of their own, so that they can really be paused and cut off: those of
//! the demo and of `compare --accident`. Each takes a lock and writes a record when it is told to,
//! one line of JSON at a time, and tells what came of it.
//!
//! An [`Application`] is an ordinary one, and slightly careless: it writes without looking whether
//! it still holds the lock, since between the two anything can happen. An [`Actor`] is its process,
//! seen from the one that gives the orders.

use std::ffi::OsStr;
use std::path::Path;
use std::time::Duration;

use lockd_servers::process::{Process, ProcessError, input_lines};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

use crate::story::target::TargetError;
use crate::terminal::print_line;

/// How long an actor may take to answer, unless it is to wait for something. The data may take
/// nearly as long.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(25);

/// What an actor is told to do.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Order {
    /// Take the lock, waiting as long as it takes.
    Acquire,
    /// Look whether the lock is held.
    Look,
    Read,
    /// Write this, without looking.
    Write(String),
    /// Give the lock back.
    Release,
}

/// What an actor tells.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Answer {
    /// It is connected to the locks and to the record.
    Ready,
    /// It has the lock, under this token if there are any.
    Granted(Option<u64>),
    /// Whether its client library says that the lock is held.
    Looked {
        held: bool,
        /// For how much longer, or why not.
        detail: String,
    },
    /// It has read this.
    Read(String),
    /// The write was accepted.
    Written,
    /// The write was refused.
    Refused {
        /// `FN001` and so on.
        code: String,
        /// In the words of the gateway or the database.
        message: String,
    },
    /// The lock was given back, or was not held any more.
    Released,
    /// The order could not be carried out, for this reason.
    Failed(String),
}

/// What an application does with a lock and the record that it guards.
#[allow(async_fn_in_trait, reason = "actors run on one thread")]
pub trait Application {
    /// Takes the lock. Returns its token, if it has one.
    async fn acquire(&mut self) -> Result<Option<u64>, String>;

    /// For how much longer the lock is held, or why it is not, as the client library says it.
    fn look(&self) -> Result<String, String>;

    async fn read(&mut self) -> Result<String, TargetError>;

    async fn write(&mut self, value: &str) -> Result<(), TargetError>;

    async fn release(&mut self) -> Result<(), String>;
}

/// What this process is told first, and then its orders. The first line has what is no argument,
/// since there can be passwords in it.
///
/// # Errors
/// If it is told nothing, or something else.
pub async fn told<T: DeserializeOwned>() -> Result<(T, mpsc::Receiver<String>), String> {
    let mut orders = input_lines();
    let first = orders.recv().await;
    let first = first.ok_or("it was not told where to connect")?;
    Ok((understand(&first)?, orders))
}

/// Has an application that is connected carry out orders until they end.
///
/// # Errors
/// What it did not understand.
pub async fn perform(
    mut application: impl Application,
    mut orders: mpsc::Receiver<String>,
) -> Result<(), String> {
    print_line(&json(&Answer::Ready));
    while let Some(order) = orders.recv().await {
        let answer = match understand(&order)? {
            Order::Acquire => application.acquire().await.map(Answer::Granted),
            Order::Look => {
                let looked = application.look();
                Ok(Answer::Looked {
                    held: looked.is_ok(),
                    detail: looked.unwrap_or_else(|reason| reason),
                })
            }
            Order::Read => {
                let read = application.read().await;
                read.map(Answer::Read).map_err(|error| error.to_string())
            }
            Order::Write(value) => match application.write(&value).await {
                Ok(()) => Ok(Answer::Written),
                Err(TargetError::Refused { code, message }) => {
                    Ok(Answer::Refused { code, message })
                }
                Err(error) => Err(error.to_string()),
            },
            Order::Release => application.release().await.map(|()| Answer::Released),
        };
        print_line(&json(&answer.unwrap_or_else(Answer::Failed)));
    }
    Ok(())
}

fn understand<T: DeserializeOwned>(line: &str) -> Result<T, String> {
    serde_json::from_str(line).map_err(|error| error.to_string())
}

/// Of what can always be written down.
fn json(value: &impl Serialize) -> String {
    serde_json::to_string(value).unwrap_or_default()
}

/// The process of an application.
pub struct Actor(Process);

impl Actor {
    /// Starts `program` with these arguments and this in its environment, and tells it something
    /// first. Does not wait until it is ready.
    pub fn start<S: AsRef<OsStr>>(
        name: &str,
        program: &Path,
        arguments: &[S],
        environment: &[(String, String)],
        directory: &Path,
        first: &impl Serialize,
    ) -> Result<Actor, ProcessError> {
        let log = directory.join(format!("{name}.log"));
        let mut process = Process::start_in(name, program, arguments, environment, &log)?;
        process.tell(&json(first))?;
        Ok(Actor(process))
    }

    pub fn process(&mut self) -> &mut Process {
        &mut self.0
    }

    /// Gives an order, without waiting for what comes of it.
    pub fn tell(&mut self, order: &Order) -> Result<(), ProcessError> {
        self.0.tell(&json(order))
    }

    /// Waits for the answer to the oldest order that has none yet; `None` if it does not come in
    /// time.
    pub async fn hear_within(&mut self, within: Duration) -> Result<Option<Answer>, ProcessError> {
        let line = match self.0.next_line(within).await {
            Ok(line) => line,
            Err(ProcessError::TooSlow { .. }) => return Ok(None),
            Err(error) => return Err(error),
        };
        match serde_json::from_str(&line) {
            Ok(answer) => Ok(Some(answer)),
            Err(_) => Err(self.0.refused(line)),
        }
    }

    /// Waits for an answer.
    pub async fn hear(&mut self) -> Result<Answer, ProcessError> {
        let answer = self.hear_within(ANSWER_TIMEOUT).await?;
        answer.ok_or_else(|| self.0.too_slow("answer", ANSWER_TIMEOUT))
    }

    /// Gives an order and waits for its answer.
    pub async fn order(&mut self, order: &Order) -> Result<Answer, ProcessError> {
        self.tell(order)?;
        self.hear().await
    }

    /// Waits until it is connected.
    pub async fn ready(&mut self) -> Result<(), ProcessError> {
        match self.hear().await? {
            Answer::Ready => Ok(()),
            other => Err(self.out_of_place(other)),
        }
    }

    /// Waits until it has the lock, and tells its token.
    pub async fn granted(&mut self) -> Result<Option<u64>, ProcessError> {
        match self.hear().await? {
            Answer::Granted(token) => Ok(token),
            other => Err(self.out_of_place(other)),
        }
    }

    /// The error of an answer that does not belong here.
    pub fn out_of_place(&self, answer: Answer) -> ProcessError {
        self.0.refused(match answer {
            Answer::Failed(reason) => reason,
            other => format!("{other:?}"),
        })
    }
}
