//! One connection to one ZooKeeper server. Requests for many clients are pipelined, and the server
//! answers them in order.
//!
//! No client library is used, because they hide the `zxid` of each reply. The gateway needs it to
//! detect an ensemble that was restored from a backup.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::{Buf as _, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _, ReadHalf, WriteHalf};
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use super::message::{self, Opened, PING_XID, Refused, Reply, Request, SessionKey};
use crate::limits::{LOCK_MEMBER_TIMEOUT, ZOOKEEPER_ANSWER_BYTES_MAX, ZOOKEEPER_QUESTIONS_MAX};
use crate::net::stream::Stream;
use crate::net::tasks;

/// The size of a frame's length prefix, in bytes.
const LENGTH_BYTES: usize = 4;

/// Size of one read in bytes. Most replies are shorter.
const READ_BYTES: usize = 4 * 1024;

/// A connection to a ZooKeeper server. It closes when the last clone is dropped, but its ZooKeeper
/// session survives.
#[derive(Clone)]
pub(super) struct Connection(mpsc::Sender<Question>);

/// A batch of requests that are sent back to back.
struct Question {
    requests: Vec<Request>,
    answer: oneshot::Sender<Vec<Reply>>,
}

/// A batch of requests in flight.
struct Pending {
    /// The `xid`s of the unanswered requests.
    xids: VecDeque<i32>,
    replies: Vec<Reply>,
    answer: oneshot::Sender<Vec<Reply>>,
}

/// Why a connection cannot be used.
#[derive(Debug, thiserror::Error)]
pub(super) enum Fault {
    #[error(transparent)]
    Broken(#[from] std::io::Error),
    #[error(transparent)]
    Garbled(#[from] message::Garbled),
    #[error("the connection was lost")]
    Lost,
    #[error("the server's answer of {0} bytes is too long for the gateway")]
    TooLong(usize),
    #[error("the server's replies are out of order, and do not match the gateway's requests")]
    OutOfOrder,
    #[error("the server has sent nothing for {} s", .0.as_secs())]
    Silent(Duration),
}

impl Connection {
    /// Opens a new session at a server, or resumes the given one.
    pub(super) async fn open(
        mut stream: Stream,
        session: Option<&SessionKey>,
        timeout: Duration,
    ) -> Result<(Connection, Opened), Fault> {
        stream.write_all(&message::open(session, timeout)).await?;
        stream.flush().await?;
        let mut frames = Frames::default();
        let opened = Opened::read(&frames.next(&mut stream).await?)?;
        let (questions, receiver) = mpsc::channel(ZOOKEEPER_QUESTIONS_MAX);
        let timeout = opened.timeout;
        tasks::spawn(async move {
            if let Err(fault) = serve(stream, frames, receiver, timeout).await {
                tracing::debug!(
                    %fault,
                    "a connection to ZooKeeper has ended; the gateway connects again when it needs \
                     to"
                );
            }
        });
        Ok((Connection(questions), opened))
    }

    /// Sends the requests, and returns one reply for each.
    pub(super) async fn ask(&self, requests: Vec<Request>) -> Result<Vec<Reply>, Fault> {
        let (answer, answered) = oneshot::channel();
        let question = Question { requests, answer };
        self.0.send(question).await.map_err(|_| Fault::Lost)?;
        answered.await.map_err(|_| Fault::Lost)
    }

    pub(super) fn is_same(&self, other: &Connection) -> bool {
        self.0.same_channel(&other.0)
    }
}

/// Sends requests and dispatches replies until the last [`Connection`] is dropped, or the server
/// times out.
async fn serve(
    stream: Stream,
    mut frames: Frames,
    mut questions: mpsc::Receiver<Question>,
    timeout: Duration,
) -> Result<(), Fault> {
    let (mut reader, mut writer): (ReadHalf<Stream>, WriteHalf<Stream>) = tokio::io::split(stream);
    let mut pending: VecDeque<Pending> = VecDeque::new();
    let mut xid = 0;
    let mut heard = Instant::now();
    // The server expires a session that is silent for its timeout.
    let mut pings = tokio::time::interval((timeout / 3).max(Duration::from_millis(1)));
    loop {
        tokio::select! {
            question = questions.recv(), if pending.len() < ZOOKEEPER_QUESTIONS_MAX => {
                let Some(Question { requests, answer }) = question else {
                    return Ok(());
                };
                let (mut xids, mut bytes) = (VecDeque::new(), Vec::new());
                for request in requests {
                    xid = if xid == i32::MAX { 1 } else { xid + 1 };
                    let (xid, frame) = request.frame(xid);
                    xids.push_back(xid);
                    bytes.extend(frame);
                }
                pending.push_back(Pending { xids, replies: Vec::new(), answer });
                write(&mut writer, &bytes).await?;
            }
            frame = frames.next(&mut reader) => {
                let reply = Reply::read(&frame?)?;
                heard = Instant::now();
                if reply.error == Some(Refused::SessionEnded) {
                    return Err(Fault::Lost);
                }
                if reply.xid != PING_XID {
                    take(&mut pending, reply)?;
                }
            }
            _ = pings.tick() => {
                if heard.elapsed() > timeout * 2 / 3 {
                    return Err(Fault::Silent(heard.elapsed()));
                }
                write(&mut writer, &Request::ping().frame(0).1).await?;
            }
        }
    }
}

async fn write(writer: &mut WriteHalf<Stream>, bytes: &[u8]) -> Result<(), Fault> {
    let written = async {
        writer.write_all(bytes).await?;
        writer.flush().await
    };
    let written = tokio::time::timeout(LOCK_MEMBER_TIMEOUT, written).await;
    Ok(written.map_err(|_| Fault::Silent(LOCK_MEMBER_TIMEOUT))??)
}

/// Adds a reply to the oldest batch, and completes the batch if this was its last reply.
fn take(pending: &mut VecDeque<Pending>, reply: Reply) -> Result<(), Fault> {
    let question = pending.front_mut().ok_or(Fault::OutOfOrder)?;
    if question.xids.pop_front() != Some(reply.xid) {
        return Err(Fault::OutOfOrder);
    }
    question.replies.push(reply);
    if question.xids.is_empty()
        && let Some(Pending {
            replies, answer, ..
        }) = pending.pop_front()
    {
        // Ignore a send error: the caller may have stopped waiting for the replies.
        let _ = answer.send(replies);
    }
    Ok(())
}

/// Bytes that were read from the connection and not yet returned as a frame.
#[derive(Default)]
struct Frames(BytesMut);

impl Frames {
    /// Reads the next frame, without its length prefix. Cancel-safe.
    async fn next(&mut self, stream: &mut (impl AsyncRead + Unpin)) -> Result<BytesMut, Fault> {
        loop {
            if let Some(&length) = self.0.first_chunk::<LENGTH_BYTES>() {
                // Read the length as unsigned, so that a negative one also exceeds the limit.
                let length = u32::from_be_bytes(length) as usize;
                if length > ZOOKEEPER_ANSWER_BYTES_MAX {
                    return Err(Fault::TooLong(length));
                }
                if self.0.len() >= LENGTH_BYTES + length {
                    self.0.advance(LENGTH_BYTES);
                    return Ok(self.0.split_to(length));
                }
            }
            self.0.reserve(READ_BYTES);
            if stream.read_buf(&mut self.0).await? == 0 {
                return Err(Fault::Lost);
            }
        }
    }
}
