//! A bounded queue of watch updates, from the client's background task to the user of the watch.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::task::Waker;

use crate::core::Update;
use crate::error::WatchError;

/// Capacity of a watch's queue of updates. Further updates are dropped, and the watched state is
/// sent again later.
const UPDATES_MAX: usize = 1024;

#[derive(Debug, Default)]
pub(crate) struct Inbox {
    inside: Mutex<Inside>,
}

#[derive(Debug, Default)]
struct Inside {
    updates: VecDeque<Update>,
    /// True if watch updates were dropped, so the watched state must be sent again once the queue
    /// is empty.
    overflown: bool,
    over: Option<WatchError>,
    reader: Option<Waker>,
}

impl Inbox {
    fn inside(&self) -> MutexGuard<'_, Inside> {
        self.inside.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Queues a watch update. Returns `false` if the queue is full and the update was dropped.
    pub(crate) fn put(&self, update: Update) -> bool {
        let mut inside = self.inside();
        let room = inside.updates.len() < UPDATES_MAX;
        match room {
            true => inside.updates.push_back(update),
            false => inside.overflown = true,
        }
        wake_reader(inside);
        room
    }

    /// Ends the watch with an error, which the user receives after the updates that are still
    /// queued.
    pub(crate) fn end(&self, error: WatchError) {
        let mut inside = self.inside();
        inside.over.get_or_insert(error);
        wake_reader(inside);
    }

    /// Registers the task to wake at the next update, or at the end of the watch.
    pub(crate) fn register(&self, reader: &Waker) {
        self.inside().reader = Some(reader.clone());
    }

    /// Removes and returns the watch's next queued update, if there is one.
    pub(crate) fn take(&self) -> Result<Option<Update>, WatchError> {
        let mut inside = self.inside();
        match (inside.updates.pop_front(), &inside.over) {
            (None, Some(error)) => Err(error.clone()),
            (update, _) => Ok(update),
        }
    }

    /// Returns `true`, once, when the watch's queue has been emptied after an overflow.
    pub(crate) fn has_overflown(&self) -> bool {
        let mut inside = self.inside();
        inside.updates.is_empty() && std::mem::take(&mut inside.overflown)
    }
}

/// Unlocks the queue and then wakes its reader, because an executor may poll the reader at once.
fn wake_reader(mut inside: MutexGuard<'_, Inside>) {
    let reader = inside.reader.take();
    drop(inside);
    if let Some(reader) = reader {
        reader.wake();
    }
}
