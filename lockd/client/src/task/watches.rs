//! All watches of the background task: passes the node's watch messages to them, and restarts them
//! on a new connection.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use lockd_protocol::client::{ClientFrame, News, Refusal, Scope};

use super::sessions::Sessions;
use crate::clock;
use crate::core::{Time, WatchCore};
use crate::error::WatchError;
use crate::handle::command::{WatchCommand, WatchId};
use crate::inbox::Inbox;

/// How long to wait before restarting watches that a busy node refused.
const BUSY_WAIT: Duration = Duration::from_millis(200);

#[derive(Debug, Default)]
pub(crate) struct Watches {
    all: BTreeMap<WatchId, Entry>,
    /// Watches by their number on the connection. Each restart of a watch gets a new number, so
    /// that late messages for the earlier number are ignored.
    by_number: HashMap<u64, WatchId>,
    last_number: u64,
    retry_at: Option<Time>,
}

#[derive(Debug)]
struct Entry {
    core: WatchCore,
    inbox: Arc<Inbox>,
    number: Option<u64>,
    /// True if the watch is paused because its queue of updates overflowed.
    stopped: bool,
}

impl Drop for Entry {
    fn drop(&mut self) {
        self.inbox.end(WatchError::Closed);
    }
}

impl Watches {
    pub(crate) fn command(&mut self, command: WatchCommand, out: &mut Sessions) {
        match command {
            WatchCommand::Begin { id, scope, inbox } => {
                let entry = Entry {
                    core: WatchCore::new(scope),
                    inbox,
                    number: None,
                    stopped: false,
                };
                self.all.insert(id, entry);
                self.start(id, out);
            }
            WatchCommand::Again { id } => {
                if let Some(entry) = self.all.get_mut(&id) {
                    entry.stopped = false;
                    self.start(id, out);
                }
            }
            WatchCommand::End { id } => {
                self.stop(id, out);
                self.all.remove(&id);
            }
        }
    }

    /// Restarts all watches on a new connection.
    pub(crate) fn start_all(&mut self, out: &mut Sessions) {
        self.retry_at = None;
        self.by_number.clear();
        let all: Vec<WatchId> = self.all.keys().copied().collect();
        for id in all {
            self.start(id, out);
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// Returns the scope of one watch, if there is any.
    pub(crate) fn any_scope(&self) -> Option<&Scope> {
        self.all.values().next().map(|entry| entry.core.scope())
    }

    /// Returns the time at which [`Watches::tick`] must be called next.
    pub(crate) fn next_timeout(&self) -> Time {
        self.retry_at.unwrap_or(Time::MAX)
    }

    /// Restarts the watches that a busy node refused, once their delay has passed.
    pub(crate) fn tick(&mut self, out: &mut Sessions) {
        if self.retry_at.is_none_or(|at| clock::now() < at) {
            return;
        }
        self.retry_at = None;
        let idle = self.all.iter().filter(|(_, entry)| entry.number.is_none());
        let idle: Vec<WatchId> = idle.map(|(id, _)| *id).collect();
        for id in idle {
            self.start(id, out);
        }
    }

    /// Passes a node's message to the watch with this number.
    pub(crate) fn take(&mut self, number: u64, news: News, out: &mut Sessions) {
        let Some(&id) = self.by_number.get(&number) else {
            return;
        };
        let Some(entry) = self.all.get_mut(&id) else {
            return;
        };
        match entry.core.take(news) {
            Ok(None) => {}
            Ok(Some(update)) => {
                if !entry.inbox.put(update) {
                    entry.stopped = true;
                    entry.core.forget();
                    self.stop(id, out);
                }
            }
            Err(Refusal::Busy) => {
                entry.number = None;
                self.by_number.remove(&number);
                self.retry_at = Some(clock::now().after(BUSY_WAIT));
            }
            Err(refusal) => {
                entry.inbox.end(WatchError::Refused(refusal));
                self.by_number.remove(&number);
                self.all.remove(&id);
            }
        }
    }

    fn start(&mut self, id: WatchId, out: &mut Sessions) {
        let Some(entry) = self.all.get_mut(&id).filter(|entry| !entry.stopped) else {
            return;
        };
        if let Some(old) = entry.number.take() {
            self.by_number.remove(&old);
        }
        if out.is_up() {
            self.last_number += 1;
            entry.number = Some(self.last_number);
            self.by_number.insert(self.last_number, id);
            out.send(&entry.core.start(self.last_number));
        }
    }

    /// Tells the node to end a watch.
    fn stop(&mut self, id: WatchId, out: &mut Sessions) {
        let number = self.all.get_mut(&id).and_then(|entry| entry.number.take());
        if let Some(watch) = number {
            self.by_number.remove(&watch);
            if out.is_up() {
                out.send(&ClientFrame::Unwatch { watch });
            }
        }
    }
}
