//! The streaming response that lasts as long as the lock: a JSON object on each line.

use std::time::Duration;

use http_body_util::{BodyExt as _, StreamBody};
use hyper::Response;
use hyper::body::{Bytes, Frame};
use lockd_client::{LockGuard, LostReason, now};
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;

use super::answer::{self, Answer};
use super::hangups::Lasting;
use super::metrics::Metrics;

/// Streams the grant, then periodic confirmations, and finally the loss of the lock, if any.
/// Releases the lock when the client hangs up.
pub(super) fn answer(
    guard: LockGuard,
    lasting: Lasting,
    tell_every: Duration,
    metrics: Metrics,
) -> Response<Answer> {
    let (lines, body) = mpsc::channel(1);
    // Queue the line that reports the grant now, while the channel is empty, so that it is sent
    // together with the response's headers.
    let _ = lines.try_send(to_line(&answer::granted(&guard, guard.deadline())));
    let held = metrics.held();
    tokio::spawn(async move {
        let _held = held;
        hold(guard, tell_every, lines, metrics).await;
        drop(lasting);
    });
    let body = ReceiverStream::new(body).map(|line| Ok(Frame::data(line)));
    answer::lasting(StreamBody::new(body).boxed())
}

async fn hold(
    guard: LockGuard,
    tell_every: Duration,
    lines: mpsc::Sender<Bytes>,
    metrics: Metrics,
) {
    loop {
        let lost = tokio::select! {
            () = lines.closed() => return,
            why = guard.lost() => Some(why),
            () = tokio::time::sleep(tell_every) => None,
        };
        if let Some(why) = &lost {
            metrics.lost();
            tracing::warn!(
                lock = %guard.name(),
                %why,
                "a lock was lost while a program held it through this agent; the program must stop \
                 its work under that lock"
            );
        }
        // Reserve room in the response's channel before building the lock's status line, so that
        // the line is current when it is sent.
        let Ok(room) = lines.reserve().await else {
            return;
        };
        if let Some(why) = lost {
            let line = json!({ "held": false, "why": why.to_string() });
            room.send(to_line(&line));
            if matches!(why, LostReason::Broken { .. }) {
                let_it_stop(&guard, &lines).await;
            }
            return;
        }
        room.send(to_line(&answer::held(&guard, guard.deadline())));
    }
}

/// Waits until the program hangs up or its lock's deadline passes. A broken lock passes to the next
/// holder when its guard is dropped, but the program was told that it may work until the deadline.
async fn let_it_stop(guard: &LockGuard, lines: &mpsc::Sender<Bytes>) {
    let left = guard.deadline().since(now());
    // Ignore the timeout: it means that the lock's deadline has passed, so the program that held
    // the lock has had all its promised time to stop.
    let _ = tokio::time::timeout(left, lines.closed()).await;
}

fn to_line(line: &Value) -> Bytes {
    format!("{line}\n").into()
}
