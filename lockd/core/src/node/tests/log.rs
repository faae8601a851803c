//! Captures the log lines of one module.

use std::fmt::{self, Write as _};
use std::sync::{Arc, Mutex};

use tracing::{Event, Metadata, Subscriber, field, span};

/// Returns the fields, other than the message, of each line that `action` logs under `target`.
pub(super) fn capture(target: &'static str, action: impl FnOnce()) -> Vec<String> {
    let new = || Log {
        target,
        lines: Mutex::default(),
    };
    // With only one subscriber, `tracing` decides whether a line is enabled for good by the thread
    // that reaches it first, which may be that of another test.
    let _second = tracing::Dispatch::new(new());
    let log = Arc::new(new());
    tracing::subscriber::with_default(Arc::clone(&log), action);
    log.lines.lock().unwrap().clone()
}

struct Log {
    target: &'static str,
    lines: Mutex<Vec<String>>,
}

impl Subscriber for Log {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.target() == self.target
    }

    fn event(&self, event: &Event<'_>) {
        let mut line = String::new();
        event.record(&mut |field: &field::Field, value: &dyn fmt::Debug| {
            if field.name() != "message" {
                write!(line, "{field}={value:?} ").unwrap();
            }
        });
        self.lines.lock().unwrap().push(line.trim_end().to_owned());
    }

    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }

    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}

    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}

    fn enter(&self, _: &span::Id) {}

    fn exit(&self, _: &span::Id) {}
}
