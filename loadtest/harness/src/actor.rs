//! Clients that run as separate processes, so that they can really be paused and cut off. The demo
//! and `compare --accident` use them. Each acquires a lock and writes a record on command, and
//! reports the outcome. Commands and answers are lines of JSON.
//!
//! An [`Application`] writes without checking that it still holds the lock, since anything can
//! happen between a check and the write. An [`Actor`] is the parent's handle to such a process.

use std::ffi::OsStr;
use std::path::Path;
use std::time::Duration;

use lockd_testbed::process::{Process, ProcessError, input_lines};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

use crate::record::TargetError;
use crate::terminal::print_line;

/// Timeout for a client process's answer, unless the command has to wait. The data store's own
/// timeout is nearly as long.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(25);

/// A command that the parent sends to a client process.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Order {
    /// Take the lock, waiting as long as it takes.
    Acquire,
    /// Check whether the lock is held.
    Look,
    Read,
    /// Write this value without checking the lock.
    Write(String),
    Release,
}

/// A client process's answer to an [`Order`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Answer {
    /// The client process is connected to the lock service and the data store.
    Ready,
    /// The lock was granted, with its token if the service has tokens.
    Granted(Option<u64>),
    /// Whether the client library considers the lock held.
    Looked {
        held: bool,
        /// The remaining lease, or the reason why the lock is not held.
        detail: String,
    },
    /// The value that was read.
    Read(String),
    /// The data store accepted the client process's write.
    Written,
    /// The gateway or the data store refused the client process's write.
    Refused {
        /// The refusal's error code, such as `FN001`.
        code: String,
        /// The error message of the gateway or the database.
        message: String,
    },
    /// The lock was released, or was no longer held.
    Released,
    /// The client process could not carry out the command, for this reason.
    Failed(String),
}

/// An application's operations on a lock and the record that the lock guards.
#[allow(async_fn_in_trait, reason = "actors run on one thread")]
pub trait Application {
    /// Acquires the lock. Returns the token, if the service has tokens.
    async fn acquire(&mut self) -> Result<Option<u64>, String>;

    /// Returns the remaining lease according to the client library, or why the lock is not held.
    fn look(&self) -> Result<String, String>;

    async fn read(&mut self) -> Result<String, TargetError>;

    async fn write(&mut self, value: &str) -> Result<(), TargetError>;

    async fn release(&mut self) -> Result<(), String>;
}

/// Reads the connection settings from the first line of standard input, and returns them with the
/// remaining lines. They can contain passwords, so they are not passed as arguments.
///
/// # Errors
/// If the first line is missing or malformed.
pub async fn told<T: DeserializeOwned>() -> Result<(T, mpsc::Receiver<String>), String> {
    let mut orders = input_lines();
    let first = orders.recv().await;
    let first = first.ok_or("the first line of standard input must locate the record to write")?;
    Ok((understand(&first)?, orders))
}

/// Executes commands on a connected application until the input ends.
///
/// # Errors
/// If a command is malformed.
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

/// Serializes a value whose serialization cannot fail.
fn json(value: &impl Serialize) -> String {
    serde_json::to_string(value).unwrap_or_default()
}

/// The process of an application.
pub struct Actor(Process);

impl Actor {
    /// Starts `program` and sends `first` as its first line of input. Does not wait until the
    /// client process is ready.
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

    /// Sends a command without waiting for the answer.
    pub fn tell(&mut self, order: &Order) -> Result<(), ProcessError> {
        self.0.tell(&json(order))
    }

    /// Waits for the answer to the oldest unanswered command. Returns `None` on timeout.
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

    /// Waits for the client process's next answer, and fails on timeout.
    pub async fn hear(&mut self) -> Result<Answer, ProcessError> {
        let answer = self.hear_within(ANSWER_TIMEOUT).await?;
        answer.ok_or_else(|| self.0.too_slow("answer", ANSWER_TIMEOUT))
    }

    /// Sends a command and waits for its answer.
    pub async fn order(&mut self, order: &Order) -> Result<Answer, ProcessError> {
        self.tell(order)?;
        self.hear().await
    }

    /// Waits until the client process is connected to the lock service and the data store.
    pub async fn ready(&mut self) -> Result<(), ProcessError> {
        match self.hear().await? {
            Answer::Ready => Ok(()),
            other => Err(self.out_of_place(other)),
        }
    }

    /// Waits until the client process holds the lock, and returns the token.
    pub async fn granted(&mut self) -> Result<Option<u64>, ProcessError> {
        match self.hear().await? {
            Answer::Granted(token) => Ok(token),
            other => Err(self.out_of_place(other)),
        }
    }

    /// Builds the error for an unexpected answer.
    pub fn out_of_place(&self, answer: Answer) -> ProcessError {
        self.0.refused(match answer {
            Answer::Failed(reason) => reason,
            other => format!("{other:?}"),
        })
    }
}
