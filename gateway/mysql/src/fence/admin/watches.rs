//! Watches this gateway's binding registrations, and tells a session when a successor waits for
//! its release. Safety does not depend on this: the successor ends a connection that stays bound.
//!
//! One periodic query looks for the successors of all sessions. A session that is told releases its
//! registration, after a rollback if necessary. Idle sessions must do so too, because the fence
//! cannot know whether a statement is in transit.
//!
//! A session reuses a kept registration without calling the fence: no successor can have been
//! admitted while the registration exists and its connection lives.

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};

use gateway_core::net::tasks;
use gateway_core::net::upstream::CallError;
use lockd_fence::refusal::Refusal;
use lockd_fence::set::{TicketSet, VerifiedTicket};
use lockd_protocol::types::LockName;
use mysql_async::Row;
use tokio::sync::{Notify, oneshot};

use super::{Links, Thread, token};
use crate::limits::{MYSQL_POLL_PAUSE, MYSQL_RETRY_PAUSE};
use crate::wire::connection::field;

pub(super) struct Watches {
    links: Arc<Links>,
    state: Mutex<State>,
    hurry: Notify,
}

#[derive(Default)]
struct State {
    entries: HashMap<u64, Entry>,
    next_key: u64,
    is_polling: bool,
}

struct Entry {
    thread: Thread,
    /// The tickets and the sequence number of a registration that no transaction is using.
    kept: Option<(TicketSet, i64)>,
    /// Whether the tickets need an admission when they are presented again.
    is_doubtful: bool,
    notice: Option<oneshot::Sender<Refusal>>,
}

/// A session's handle on its binding registration. Dropping it releases nothing.
pub(crate) struct Watch {
    watches: Arc<Watches>,
    key: u64,
    notice: Option<oneshot::Receiver<Refusal>>,
}

impl Watch {
    /// Offers the registration to successors in this gateway, until [`Watch::reuse`].
    pub(crate) fn keep(&self, set: TicketSet, registration: i64) {
        if let Some(entry) = self.watches.state().entries.get_mut(&self.key) {
            entry.kept = Some((set, registration));
        }
    }

    /// Takes a kept registration back, and returns whether it serves these tickets.
    pub(crate) fn reuse(&self, set: &TicketSet) -> bool {
        let mut state = self.watches.state();
        state.entries.get_mut(&self.key).is_some_and(|entry| {
            entry.kept.take().is_some_and(|kept| kept.0 == *set) && !entry.is_doubtful
        })
    }

    /// Becomes ready once, with the reason why the registration must be released.
    pub(crate) fn poll_notice(&mut self, cx: &mut Context<'_>) -> Poll<Refusal> {
        let Some(notice) = &mut self.notice else {
            return Poll::Pending;
        };
        let reason = ready!(Pin::new(notice).poll(cx));
        self.notice = None;
        reason.map_or(Poll::Pending, Poll::Ready)
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.watches.state().entries.remove(&self.key);
    }
}

impl Watches {
    pub(super) fn new(links: Arc<Links>) -> Watches {
        Watches {
            links,
            state: Mutex::default(),
            hurry: Notify::new(),
        }
    }

    pub(super) fn add(self: &Arc<Watches>, thread: Thread) -> Watch {
        let (sender, notice) = oneshot::channel();
        let entry = Entry {
            thread,
            kept: None,
            is_doubtful: false,
            notice: Some(sender),
        };
        let mut state = self.state();
        let key = state.next_key;
        state.next_key += 1;
        state.entries.insert(key, entry);
        if !std::mem::replace(&mut state.is_polling, true) {
            tasks::spawn(Arc::clone(self).poll_until_empty());
        }
        Watch {
            watches: Arc::clone(self),
            key,
            notice: Some(notice),
        }
    }

    /// Takes the kept registrations with lower tokens from their sessions, for the caller to
    /// release.
    pub(super) fn displace(&self, set: &TicketSet) -> Vec<(Thread, i64)> {
        let is_lower = |old: &VerifiedTicket| {
            let mut tickets = set.tickets().iter();
            tickets.any(|new| old.token < new.token && old.lock == new.lock)
        };
        let take = |entry: &mut Entry| {
            let kept = entry.kept.take_if(|it| it.0.tickets().iter().any(is_lower));
            kept.map(|(_, registration)| (entry.thread, registration))
        };
        self.state().entries.values_mut().filter_map(take).collect()
    }

    /// Polls at once, because this gateway has raised a mark.
    pub(super) fn hurry(&self) {
        self.hurry.notify_one();
    }

    async fn poll_until_empty(self: Arc<Watches>) {
        let mut pause = MYSQL_POLL_PAUSE;
        loop {
            let _ = tokio::time::timeout(pause, self.hurry.notified()).await;
            let watched: Vec<_> = {
                let mut state = self.state();
                state.is_polling = !state.entries.is_empty();
                let entries = state.entries.iter();
                entries.map(|(key, entry)| (*key, entry.thread)).collect()
            };
            if watched.is_empty() {
                return;
            }
            pause = MYSQL_POLL_PAUSE;
            if let Err(error) = self.poll(&watched).await {
                tracing::debug!(
                    %error,
                    "cannot ask whether newer holders are waiting; writes stay safe, but those \
                     holders may end connections of this gateway"
                );
                for entry in self.state().entries.values_mut() {
                    entry.is_doubtful = true;
                }
                pause = MYSQL_RETRY_PAUSE;
            }
        }
    }

    async fn poll(&self, watched: &[(u64, Thread)]) -> Result<(), CallError> {
        let one = |(_, it): &(u64, Thread)| format!("[{},{}]", it.connection, it.boot);
        let list = watched.iter().map(one).collect::<Vec<_>>().join(",");
        let (sql, parameters) = ("call fence.overtaken(?)", (format!("[{list}]"),).into());
        let rows = self.links.poll(sql, parameters).await?;
        let mut state = self.state();
        for row in &rows {
            let asked = watched.get(field::<usize>(row, 0)?.wrapping_sub(1));
            let Some(entry) = asked.and_then(|(key, _)| state.entries.get_mut(key)) else {
                continue;
            };
            entry.is_doubtful = true;
            if let Some(reason) = reason_to_release(row)?
                && let Some(notice) = entry.notice.take()
            {
                // The session may be ending.
                let _ = notice.send(reason);
            }
        }
        Ok(())
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Reads a row of `fence.overtaken`. Returns `None` if the registration is still valid, as it is
/// after a sweep.
fn reason_to_release(row: &Row) -> Result<Option<Refusal>, CallError> {
    let Some(lock) = field::<Option<Vec<u8>>>(row, 1)? else {
        let reason = "the fence has lost this session's tickets; present them again";
        return Ok(Some(Refusal::Unavailable(reason.into())));
    };
    let lock = LockName::from_bytes(&lock).map_err(|error| CallError::Failed(error.to_string()))?;
    let presented = token(field(row, 2)?);
    let needed = field::<Option<i64>>(row, 3)?.map(token);
    Ok((needed > Some(presented)).then_some(Refusal::Stale {
        lock,
        presented,
        needed,
    }))
}
