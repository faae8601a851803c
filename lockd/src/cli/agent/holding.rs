//! The answer that lasts as long as the lock: a JSON object on each line.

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
use super::figures::Figures;
use super::hangups::Lasting;

/// Tells what was granted, then every so often that it is still held, and at last that it is lost.
/// When the client has hung up, it is given back.
pub(super) fn answer(
    guard: LockGuard,
    lasting: Lasting,
    tell_every: Duration,
    figures: Figures,
) -> Response<Answer> {
    let (lines, body) = mpsc::channel(1);
    // There is room for it, and so it leaves with the head.
    let _ = lines.try_send(to_line(&answer::granted(&guard, guard.deadline())));
    let held = figures.held();
    tokio::spawn(async move {
        let _held = held;
        hold(guard, tell_every, lines, figures).await;
        drop(lasting);
    });
    let body = ReceiverStream::new(body).map(|line| Ok(Frame::data(line)));
    answer::lasting(StreamBody::new(body).boxed())
}

async fn hold(
    guard: LockGuard,
    tell_every: Duration,
    lines: mpsc::Sender<Bytes>,
    figures: Figures,
) {
    loop {
        let lost = tokio::select! {
            () = lines.closed() => return,
            why = guard.lost() => Some(why),
            () = tokio::time::sleep(tell_every) => None,
        };
        if let Some(why) = &lost {
            figures.lost();
            tracing::warn!(lock = %guard.name(), %why, "a lock is lost that a program held");
        }
        // What is said is true when it leaves, not when there was no room for it yet.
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

/// A lock that is broken moves on when its guard is dropped. The program still works under it, and
/// was told that it may until the deadline: so this waits until it has hung up, or until then.
async fn let_it_stop(guard: &LockGuard, lines: &mpsc::Sender<Bytes>) {
    let left = guard.deadline().since(now());
    // Late means that the program has used all of its time.
    let _ = tokio::time::timeout(left, lines.closed()).await;
}

fn to_line(line: &Value) -> Bytes {
    format!("{line}\n").into()
}
