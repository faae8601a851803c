//! Queues the Rust client's log events for Python. The renewing thread emits them, so a full queue
//! drops an event and never waits.

use std::fmt::{Debug, Write as _};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Mutex, OnceLock, PoisonError};
use std::task::Waker;
use std::time::UNIX_EPOCH;

use lockd_client::protocol::spans::CLIENT_EVENTS;
use pyo3::prelude::*;
use tracing::field::Field;
use tracing::level_filters::LevelFilter;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Metadata, Subscriber};

use crate::errors::Exception;
use crate::process::ProcessLocal;
use crate::wakeups::Wakeups;

/// Maximum number of events that wait for Python.
const QUEUED_MAX: usize = 4096;

/// The queues of this process's ancestors, and then its own. This is a list, because a fork could
/// leave a lock around a single queue locked.
static QUEUES: OnceLock<Box<Queue>> = OnceLock::new();

/// An event, which Python receives as a tuple.
#[derive(IntoPyObject)]
struct Queued(
    /// Whether the event is a warning.
    bool,
    /// The event's text.
    String,
    /// The event's time, as `time.time()` would have returned it.
    f64,
);

/// The receiving end of this process's queue. A process creates only one.
#[pyclass(frozen)]
pub(crate) struct Events(ProcessLocal<Mutex<Receiver<Queued>>>);

#[pymethods]
impl Events {
    /// Starts to queue events. Each one makes `wakeups` readable.
    #[new]
    fn new(wakeups: &Wakeups) -> Events {
        let (sender, receiver) = sync_channel(QUEUED_MAX);
        let end = last_queue().map_or(&QUEUES, |queue| &queue.next);
        end.get_or_init(|| {
            Box::new(Queue {
                sender: ProcessLocal::new(sender),
                waker: wakeups.waker(0),
                next: OnceLock::new(),
            })
        });
        // Ignore an error: a forked process already has the subscriber. Other extension modules
        // have their own copies of `tracing`.
        let _ = tracing::subscriber::set_global_default(Forwarder);
        Events(ProcessLocal::new(Mutex::new(receiver)))
    }

    /// Removes the queued events, and returns them.
    fn take(&self) -> Result<Vec<Queued>, Exception> {
        let receiver = self.0.get()?.lock().unwrap_or_else(PoisonError::into_inner);
        Ok(receiver.try_iter().take(QUEUED_MAX).collect())
    }
}

struct Queue {
    sender: ProcessLocal<SyncSender<Queued>>,
    waker: Waker,
    next: OnceLock<Box<Queue>>,
}

fn last_queue() -> Option<&'static Queue> {
    let queues = std::iter::successors(QUEUES.get(), |queue| queue.next.get());
    queues.last().map(Box::as_ref)
}

/// A subscriber that queues the client's events, and ignores spans.
struct Forwarder;

impl Subscriber for Forwarder {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.target() == CLIENT_EVENTS
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::INFO)
    }

    fn event(&self, event: &Event<'_>) {
        let mut text = String::new();
        event.record(&mut |field: &Field, value: &dyn Debug| {
            // Writing to a string cannot fail.
            let _ = match field.name() {
                "message" => write!(text, "{value:?}:"),
                name => write!(text, " {name}={value:?}"),
            };
        });
        let is_warning = *event.metadata().level() <= Level::WARN;
        let time = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs_f64();
        if let Some(queue) = last_queue()
            && let Ok(sender) = queue.sender.get()
            && sender.try_send(Queued(is_warning, text, time)).is_ok()
        {
            queue.waker.wake_by_ref();
        }
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}
