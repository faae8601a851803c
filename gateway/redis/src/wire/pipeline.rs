//! One connection of the gateway that many sessions use at once. Each call is sent immediately, so
//! it takes one round trip however many others are in flight. Knows nothing of the fence.
//!
//! A spawned task owns the connection, so a cancelled call does not affect the others.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use gateway_core::limits::{ADMIN_CALL_TIMEOUT, RECONNECT_PAUSE};
use gateway_core::net::tasks;
use gateway_core::net::upstream::CallError;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout, timeout_at};

use super::link::{Batch, Link};
use super::resp::{Malformed, Value};

/// Most calls in flight. Further ones wait.
const CALLS_MAX: usize = 1024;

/// How long an unused connection stays open. A firewall may silently drop one that idles for long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// A handle to the connection, which closes when the last handle is dropped.
#[derive(Clone)]
pub(crate) struct Pipeline(mpsc::Sender<Call>);

/// The replies to one call.
pub(crate) struct Replies {
    /// The run ID of the server process that has answered.
    pub(crate) run_id: Arc<str>,
    pub(crate) values: Vec<Value>,
}

struct Call {
    commands: Batch,
    deadline: Instant,
    caller: oneshot::Sender<Replies>,
}

impl Pipeline {
    /// Connects in the background. Calls can be made at once.
    pub(crate) fn open(
        connect: impl Future<Output = Result<Link, CallError>> + Send + 'static,
    ) -> Pipeline {
        let (sender, mut calls) = mpsc::channel(CALLS_MAX);
        tasks::spawn(async move {
            let serving = async {
                let link = timeout(ADMIN_CALL_TIMEOUT, connect).await;
                serve(link.map_err(|_| CallError::Timeout)??, &mut calls).await
            };
            if let Err(error) = Box::pin(serving).await {
                tracing::debug!(
                    %error,
                    "the gateway's pipelined connection to Redis has failed; the gateway connects \
                     again after a pause"
                );
                // Fail calls for a while, so that each of them does not try a new connection.
                let failing = async { while calls.recv().await.is_some() {} };
                let _ = timeout(RECONNECT_PAUSE, failing).await;
            }
        });
        Pipeline(sender)
    }

    /// Whether the connection has ended, and a new one may be opened.
    pub(crate) fn is_closed(&self) -> bool {
        self.0.is_closed()
    }

    /// Sends one or more commands, which must neither block nor change the connection's state.
    /// Returns `None` if the connection has failed.
    pub(crate) async fn call(&self, commands: Batch) -> Option<Replies> {
        let (caller, replies) = oneshot::channel();
        let call = Call {
            commands,
            deadline: Instant::now() + ADMIN_CALL_TIMEOUT,
            caller,
        };
        self.0.send(call).await.ok()?;
        replies.await.ok()
    }
}

async fn serve(mut link: Link, calls: &mut mpsc::Receiver<Call>) -> Result<(), CallError> {
    let run_id: Arc<str> = link.run_id.as_str().into();
    let (mut in_flight, mut new, mut values) = (VecDeque::<Call>::new(), Vec::new(), Vec::new());
    loop {
        let oldest = in_flight.front().map(|call| call.deadline);
        let deadline = oldest.unwrap_or_else(|| Instant::now() + IDLE_TIMEOUT);
        let room = CALLS_MAX - in_flight.len();
        tokio::select! {
            count = calls.recv_many(&mut new, room), if room > 0 => {
                if count == 0 {
                    return Ok(());
                }
                let parts: Vec<_> = new.iter().map(|call| call.commands.bytes()).collect();
                let written = timeout(ADMIN_CALL_TIMEOUT, link.write(&parts.concat())).await;
                written.map_err(|_| CallError::Timeout)??;
                in_flight.extend(new.drain(..));
            }
            reply = timeout_at(deadline, link.reply()) => {
                let Ok(reply) = reply else {
                    return oldest.map_or(Ok(()), |_| Err(CallError::Timeout));
                };
                values.push(reply?);
                let due = in_flight.front().ok_or(Malformed)?.commands.len();
                if values.len() == due && let Some(call) = in_flight.pop_front() {
                    let (run_id, values) = (Arc::clone(&run_id), std::mem::take(&mut values));
                    // Ignore a failure to deliver the replies: the caller may have timed out.
                    let _ = call.caller.send(Replies { run_id, values });
                }
            }
        }
    }
}
