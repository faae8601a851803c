//! The history of recent lock events, such as grants and releases. Every node keeps it, so that a
//! watch can resume after a change of leader. The history is a ring buffer, and a watch is a
//! position in it.

use std::collections::VecDeque;

use lockd_protocol::EventNumber;
use lockd_protocol::client::Event;

use crate::limits::{HISTORY_BYTES_MAX, HISTORY_EVENTS_MAX};

/// Limits on the size of the history of lock events that a node keeps for watches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HistoryBounds {
    pub events: usize,
    /// The maximum total bytes of the kept events, including lock names and metadata.
    pub bytes: usize,
}

impl Default for HistoryBounds {
    fn default() -> HistoryBounds {
        HistoryBounds {
            events: HISTORY_EVENTS_MAX,
            bytes: HISTORY_BYTES_MAX,
        }
    }
}

/// The most recent lock events, without gaps, kept so that watches can catch up.
#[derive(Debug)]
#[cfg_attr(feature = "model", derive(Clone))]
pub(super) struct History {
    bounds: HistoryBounds,
    events: VecDeque<Event>,
    bytes: usize,
    last: EventNumber,
}

impl History {
    /// Creates an empty history that starts after event `last`.
    pub(super) fn new(bounds: HistoryBounds, last: EventNumber) -> History {
        History {
            bounds,
            events: VecDeque::new(),
            bytes: 0,
            last,
        }
    }

    /// Clears the event history after a snapshot replaced the lock state; the history restarts
    /// after event `last`.
    pub(super) fn start_fresh(&mut self, last: EventNumber) {
        *self = History::new(self.bounds, last);
    }

    /// Returns the number of the newest lock event.
    pub(super) fn last(&self) -> EventNumber {
        self.last
    }

    /// Returns the number of events after which an idle watch gets a progress report, so that it
    /// can still resume.
    pub(super) fn reminder(&self) -> u64 {
        (self.bounds.events as u64 / 4).max(1)
    }

    /// Appends the next lock event to the history, and evicts the oldest ones if the history is
    /// full.
    pub(super) fn push(&mut self, event: Event) {
        debug_assert_eq!(event.number, self.last.next(), "events are numbered");
        self.last = event.number;
        self.bytes += bytes_of(&event);
        self.events.push_back(event);
        while self.events.len() > self.bounds.events || self.bytes > self.bounds.bytes {
            let Some(oldest) = self.events.pop_front() else {
                return;
            };
            self.bytes -= bytes_of(&oldest);
        }
    }

    /// Returns the number of the oldest lock event in the history, or of the next event if the
    /// history is empty.
    pub(super) fn first(&self) -> EventNumber {
        let first = self.events.front();
        first.map_or(self.last.next(), |event| event.number)
    }

    /// Returns the events from `number` on, or `None` if some were evicted or `number` lies beyond
    /// the next event.
    pub(super) fn from(&self, number: EventNumber) -> Option<impl Iterator<Item = &Event>> {
        let (first, next) = (self.first(), self.last.next());
        let known = number >= first && number <= next;
        known.then(|| self.events.range((number.0 - first.0) as usize..))
    }
}

fn bytes_of(event: &Event) -> usize {
    let holder = &event.holder;
    let metadata = holder.metadata.as_ref();
    let value = metadata.map_or(0, |metadata| metadata.value.as_bytes().len());
    size_of::<Event>() + holder.lock.as_str().len() + value
}

#[cfg(test)]
mod tests {
    use super::*;
    use lockd_protocol::client::{Change, Holder, Metadata, Value};
    use lockd_protocol::{LockName, Mode, SessionId, Token};

    fn event(number: u64, bytes: usize) -> Event {
        let number = EventNumber(number);
        Event {
            number,
            change: Change::Granted,
            holder: Holder {
                lock: LockName::new("a").expect("a name"),
                token: Token(1),
                session: SessionId(1),
                mode: Mode::Exclusive,
                slot: 0,
                metadata: Some(Metadata {
                    version: number,
                    value: Value::new(&vec![0; bytes]).expect("short"),
                }),
            },
        }
    }

    fn numbers(history: &History, from: u64) -> Option<Vec<u64>> {
        let events = history.from(EventNumber(from))?;
        Some(events.map(|event| event.number.0).collect())
    }

    #[test]
    fn history_is_contiguous_and_bounded() {
        let bounds = HistoryBounds {
            events: 3,
            bytes: 3 * 1000,
        };
        let mut history = History::new(bounds, EventNumber(5));
        assert_eq!(numbers(&history, 6), Some(vec![]));
        assert_eq!(numbers(&history, 5), None, "nobody knows what 5 was");
        (6..=9).for_each(|number| history.push(event(number, 0)));
        assert_eq!(numbers(&history, 7), Some(vec![7, 8, 9]));
        assert_eq!(numbers(&history, 10), Some(vec![]));
        assert_eq!(numbers(&history, 6), None, "forgotten");
        assert_eq!(numbers(&history, 11), None, "it cannot have been seen");
        history.push(event(10, 2500));
        assert_eq!(numbers(&history, 9), Some(vec![9, 10]), "too many bytes");
        history.push(event(11, 4000));
        assert_eq!((history.first(), history.bytes), (EventNumber(12), 0));
        history.start_fresh(EventNumber(99));
        assert_eq!(numbers(&history, 100), Some(vec![]));
    }
}
