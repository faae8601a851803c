//! A bounded queue of log lines, with a thread that writes them. Adding a line never waits for the
//! log's reader.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use prometheus_client::metrics::counter::Counter;

use crate::limits::LOG_QUEUE_BYTES_MAX;

pub(super) struct Queue {
    state: Mutex<State>,
    added: Condvar,
    drained: Condvar,
    dropped: Counter,
}

#[derive(Default)]
struct State {
    lines: VecDeque<Vec<u8>>,
    bytes: usize,
    /// Whether a line is queued or being written.
    busy: bool,
    /// The number of dropped lines that the log has not mentioned yet.
    unreported: u64,
}

impl Queue {
    /// Starts the thread that writes to `sink` for the rest of the process's life.
    pub(super) fn start(
        sink: impl Write + Send + 'static,
        dropped: Counter,
    ) -> io::Result<Arc<Queue>> {
        let queue = Arc::new(Queue {
            state: Mutex::default(),
            added: Condvar::new(),
            drained: Condvar::new(),
            dropped,
        });
        let shared = Arc::clone(&queue);
        let thread = std::thread::Builder::new().name("lockd-log".to_owned());
        thread.spawn(move || shared.write_to(sink))?;
        Ok(queue)
    }

    /// Adds a line. A full queue drops its oldest lines, because the newest explain an exit.
    pub(super) fn push(&self, line: &[u8]) {
        let mut state = self.state();
        while state.bytes + line.len() > LOG_QUEUE_BYTES_MAX && state.pop().is_some() {
            state.unreported += 1;
            self.dropped.inc();
        }
        state.bytes += line.len();
        state.lines.push_back(line.to_vec());
        state.busy = true;
        self.added.notify_one();
    }

    /// Waits until all lines are written. Returns `false` after `timeout`.
    pub(super) fn flush(&self, timeout: Duration) -> bool {
        let mut state = self.state();
        // Skip the report of dropped lines, so that the reason for an exit stays the last line.
        state.unreported = 0;
        let waited = self
            .drained
            .wait_timeout_while(state, timeout, |it| it.busy);
        !waited.unwrap_or_else(PoisonError::into_inner).0.busy
    }

    fn write_to(&self, mut sink: impl Write) {
        loop {
            let mut state = self.state();
            if let Some(line) = state.pop() {
                drop(state);
                if sink.write_all(&line).is_err() {
                    self.dropped.inc();
                }
            } else if let count @ 1.. = std::mem::take(&mut state.unreported) {
                drop(state);
                tracing::warn!(
                    count,
                    "log lines were dropped; check the program that reads this process's stderr"
                );
            } else {
                state.busy = false;
                self.drained.notify_all();
                drop(self.added.wait(state));
            }
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn pop(&mut self) -> Option<Vec<u8>> {
        let line = self.lines.pop_front()?;
        self.bytes -= line.len();
        Some(line)
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader};

    use super::*;

    #[test]
    fn stalled_reader_gets_the_newest_lines_and_the_others_are_counted() {
        let (reader, writer) = io::pipe().unwrap();
        let dropped = Counter::default();
        let queue = Queue::start(writer, dropped.clone()).unwrap();
        let last = 4 * LOG_QUEUE_BYTES_MAX / 1000;
        for number in 1..=last {
            queue.push(format!("{number:0999}\n").as_bytes());
        }
        assert!(queue.state().bytes <= LOG_QUEUE_BYTES_MAX);
        assert!(!queue.flush(Duration::from_millis(1)));

        let lines = BufReader::new(reader).lines();
        let numbers = lines.map(|line| line.unwrap().parse().unwrap());
        let earlier: Vec<usize> = numbers.take_while(|number| *number != last).collect();
        assert!(earlier.is_sorted());
        assert!(queue.flush(Duration::from_secs(600)));
        assert_eq!(earlier.len() + 1 + dropped.get() as usize, last);
    }
}
