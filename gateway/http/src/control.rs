//! The control socket: how `gateway fences` and `gateway settle` reach a running gateway, whose
//! state is only in its memory. The request and the reply are one line of JSON each. Any process
//! that can open the socket file may send requests.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use gateway_core::limits::FENCES_LISTED_MAX;
use gateway_core::net::listen::Socket;
use gateway_core::telemetry::LockFence;
use lockd_protocol::types::LockName;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;

use super::lanes::{LaneState, Lanes};
use crate::limits::{CONTROL_LINE_BYTES_MAX, CONTROL_TIMEOUT};

/// An error on the control socket.
#[derive(Debug, thiserror::Error)]
#[error("cannot use the control socket {}: {reason}", .path.display())]
pub struct ControlError {
    path: PathBuf,
    reason: String,
}

/// A request to a running gateway.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Question {
    Fences,
    /// Declares that no write with an unknown outcome can still take effect, for this lock or for
    /// all locks.
    Settle(Option<String>),
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Reply {
    /// The marks and unfinished writes of the locks, sorted by lock name.
    Fences(Vec<Lane>),
    /// The number of writes with an unknown outcome that no longer block newer holders.
    Settled(usize),
    /// This gateway is not the active one, and has no state to report.
    Standby,
    /// The request on the control socket is invalid.
    Wrong(String),
}

/// The ordering state of one lock's requests.
#[derive(Debug, Serialize, Deserialize)]
pub struct Lane {
    pub lock: String,
    /// The highest token admitted.
    pub token: String,
    /// Number of this lock's writes that have no final answer yet.
    pub unanswered: u32,
    /// Number of tokens under which a write's outcome is unknown.
    pub doubts: usize,
}

impl From<LaneState> for LockFence {
    fn from(lane: LaneState) -> LockFence {
        Lane::from(lane).into()
    }
}

impl From<LaneState> for Lane {
    fn from(lane: LaneState) -> Lane {
        Lane {
            lock: lane.lock,
            token: lane.mark.to_string(),
            unanswered: lane.unanswered,
            doubts: lane.doubts,
        }
    }
}

impl From<Lane> for LockFence {
    fn from(lane: Lane) -> LockFence {
        LockFence {
            lock: lane.lock,
            token: lane.token,
            drained: Some(lane.doubts == 0),
            sessions: Some((
                i64::from(lane.unanswered),
                i64::try_from(lane.doubts).unwrap_or(i64::MAX),
            )),
        }
    }
}

/// The control socket, accessible only to the gateway's own user.
pub struct Control(Socket);

impl Control {
    pub(super) fn bind(path: &Path) -> Result<Control, ControlError> {
        let bound = Socket::bind(path, 0o600);
        bound.map(Control).map_err(|error| ControlError {
            path: path.to_path_buf(),
            reason: error.to_string(),
        })
    }

    /// Serves requests one at a time, until the future is dropped.
    pub(super) async fn serve(&self, lanes: &Arc<Lanes>) {
        loop {
            let served = match self.0.accept().await {
                Ok(stream) => {
                    let answered = tokio::time::timeout(CONTROL_TIMEOUT, answer(stream, lanes));
                    answered
                        .await
                        .unwrap_or(Err(io::ErrorKind::TimedOut.into()))
                }
                Err(error) => {
                    tokio::time::sleep(std::time::Duration::from_millis(50)).await;
                    Err(error)
                }
            };
            if let Err(error) = served {
                tracing::debug!(%error, "a request on the control socket failed");
            }
        }
    }
}

async fn answer(stream: UnixStream, lanes: &Lanes) -> io::Result<()> {
    let (from, mut to) = stream.into_split();
    let mut line = String::new();
    let mut limited = BufReader::new(from.take(CONTROL_LINE_BYTES_MAX as u64));
    limited.read_line(&mut line).await?;
    let reply = match serde_json::from_str(&line) {
        Ok(question) => reply(question, lanes),
        Err(error) => Reply::Wrong(error.to_string()),
    };
    let mut text = serde_json::to_vec(&reply)?;
    text.push(b'\n');
    to.write_all(&text).await
}

fn reply(question: Question, lanes: &Lanes) -> Reply {
    match question {
        Question::Fences => lanes
            .list(FENCES_LISTED_MAX)
            .map_or(Reply::Standby, |lanes| {
                Reply::Fences(lanes.into_iter().map(Lane::from).collect())
            }),
        Question::Settle(lock) => {
            let lock = match lock.as_deref().map(LockName::new).transpose() {
                Ok(lock) => lock,
                Err(error) => return Reply::Wrong(error.to_string()),
            };
            let Some(ended) = lanes.settle(lock.as_ref()) else {
                return Reply::Standby;
            };
            let of = lock.map_or_else(|| "all locks".to_owned(), |lock| lock.to_string());
            tracing::warn!(
                target: lockd_runtime::logging::AUDIT,
                ended,
                of,
                "`gateway settle`: an operator vouches that no write with an unknown outcome is in \
                 flight, so newer lock holders may write again"
            );
            Reply::Settled(ended)
        }
    }
}

/// Sends a request to the gateway that listens on `path`.
///
/// # Errors
/// [`ControlError`] if no gateway listens there, or it does not answer.
pub async fn ask(path: &Path, question: &Question) -> Result<Reply, ControlError> {
    let failed = |reason: String| ControlError {
        path: path.to_path_buf(),
        reason,
    };
    let asked = async {
        let mut stream = UnixStream::connect(path).await?;
        let mut text = serde_json::to_vec(question)?;
        text.push(b'\n');
        stream.write_all(&text).await?;
        let mut answer = Vec::new();
        stream.read_to_end(&mut answer).await?;
        Ok::<_, io::Error>(serde_json::from_slice(&answer)?)
    };
    match tokio::time::timeout(CONTROL_TIMEOUT, asked).await {
        Ok(Ok(reply)) => Ok(reply),
        Ok(Err(error)) => Err(failed(format!(
            "{error} (check that the gateway is running)"
        ))),
        Err(_) => Err(failed("the gateway does not answer".into())),
    }
}
