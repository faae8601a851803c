//! Orders releases before later requests.
//!
//! A program releases a lock by closing a connection, and asks again on another one. The tasks of
//! the two connections run in any order, so the cell could see the request first and refuse it as
//! a deadlock. The kernel knows of the hang-up by then, so each acquisition first asks the kernel
//! for closed connections, and waits until their requests have ended.

#[cfg(target_os = "linux")]
mod epoll;
#[cfg(target_os = "macos")]
mod kqueue;

use std::collections::HashMap;
use std::io;
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::watch;

#[cfg(target_os = "linux")]
use epoll::Sockets;
#[cfg(target_os = "macos")]
use kqueue::Sockets;

/// The timeout for an HTTP request to end after its connection has closed. It is needed because
/// hyper overlooks the end of a stream if the client sent more bytes than its request had.
const SETTLE_MAX: Duration = Duration::from_secs(2);

/// The initial capacity of the event buffer with which the kernel is asked for closed connections.
const EVENTS_AT_FIRST: usize = 64;

/// Tracks the agent's connections, and the requests that hold or wait for locks until their
/// connection closes.
pub(super) struct Hangups {
    sockets: Sockets,
    last: AtomicU64,
    /// A channel for each connection whose request holds or waits for locks. The channel closes
    /// when that request has ended.
    lasting: Mutex<HashMap<ConnectionId, watch::Sender<()>>>,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct ConnectionId(u64);

/// A request that holds locks or waits for them. Drop this after the lock guard or the wait.
pub(super) struct Lasting {
    hangups: Arc<Hangups>,
    connection: ConnectionId,
    _running: watch::Receiver<()>,
}

impl Hangups {
    pub(super) fn new() -> io::Result<Hangups> {
        Ok(Hangups {
            sockets: Sockets::new()?,
            last: AtomicU64::new(0),
            lasting: Mutex::default(),
        })
    }

    /// Monitors a connection for a hang-up by its client, until the agent closes it.
    pub(super) fn watch(&self, socket: impl AsFd) -> io::Result<ConnectionId> {
        let id = self.last.fetch_add(1, Ordering::Relaxed);
        self.sockets.add(socket, id)?;
        Ok(ConnectionId(id))
    }

    /// Marks the request on this connection as one that ends with the connection.
    pub(super) fn lasting(self: &Arc<Hangups>, connection: ConnectionId) -> Lasting {
        let (ended, running) = watch::channel(());
        self.requests().insert(connection, ended);
        Lasting {
            hangups: Arc::clone(self),
            connection,
            _running: running,
        }
    }

    /// Waits until the lock-holding requests on all closed connections have submitted their
    /// releases.
    pub(super) async fn settle(&self) {
        let until = tokio::time::Instant::now() + SETTLE_MAX;
        for connection in self.closed() {
            let ended = tokio::time::timeout_at(until, self.ended(connection));
            if ended.await.is_err() {
                // Forget a request that did not end in time after its connection closed, so that
                // later requests do not wait for it again.
                self.requests().remove(&connection);
            }
        }
    }

    /// Waits until the lock-holding request on this connection has ended, if there is one.
    pub(super) async fn ended(&self, connection: ConnectionId) {
        let ended = self.requests().get(&connection).cloned();
        if let Some(ended) = ended {
            ended.closed().await;
        }
    }

    fn closed(&self) -> Vec<ConnectionId> {
        let mut room = EVENTS_AT_FIRST;
        loop {
            if let Some(ids) = self.sockets.closed(room) {
                return ids.into_iter().map(ConnectionId).collect();
            }
            room *= 2;
        }
    }

    fn requests(&self) -> MutexGuard<'_, HashMap<ConnectionId, watch::Sender<()>>> {
        // Ignore poisoning, because nothing can panic while this mutex is locked.
        self.lasting.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Lasting {
    fn drop(&mut self) {
        self.hangups.requests().remove(&self.connection);
    }
}
