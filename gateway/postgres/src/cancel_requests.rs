//! Takes cancel requests to the server, also through a stall.
//!
//! A forwarded statement waits in a stalled server's socket, but its cancel request needs a new
//! connection, and perhaps a TLS handshake. So a task of its own sends the request, and outlives
//! the client. There is at most one such task for each key.
//!
//! A request names only a session, so a late one would cancel the next statement. The session's
//! [`Watch`] therefore drops the request once the earlier statements are answered. If the request
//! has been sent by then, further input waits until the server has handled it. A request for
//! another gateway's session has no such protection, so its client waits for it, as at a server.

use std::io::ErrorKind;
use std::sync::{Arc, LazyLock, Weak};
use std::task::{Context, Waker};
use std::time::Duration;

use dashmap::DashMap;
use gateway_core::limits::{LINGERING_PAUSE, STALL_PATIENCE, UPSTREAM_CONNECT_TIMEOUT};
use gateway_core::net::listen::Peer;
use gateway_core::net::stream::Stream;
use gateway_core::net::tasks;
use gateway_core::net::upstream::{DialError, Target};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::{Semaphore, watch};
use tokio::time::{sleep, timeout};

use super::Gateway;
use super::relay::cancels;
use super::wire::{startup, upstream};
use crate::limits::{CANCEL_REQUESTS_MAX, FOREIGN_CANCEL_REQUESTS_MAX};

/// The keys that have a session or a request. The map belongs to the process, because both outlive
/// the reload that replaces their gateway.
static KEYS: LazyLock<DashMap<Vec<u8>, Weak<Key>>> = LazyLock::new(DashMap::new);

/// A session's view of the cancel requests for its key. `P` is a position among its messages.
pub(super) struct Watch<P> {
    key: Arc<Key>,
    covers: Covers<P>,
}

/// The limits of a gateway's waiting cancel requests.
pub(super) struct Limits {
    connections: Arc<Semaphore>,
    /// Limits the waiting requests whose key matches no session of this gateway. A cancel request
    /// needs no login, so anybody can send these.
    foreign: Arc<Semaphore>,
}

/// The messages that a session's latest request may cancel.
#[derive(Clone, Copy)]
enum Covers<P> {
    Nothing,
    /// All messages so far, of which the last has no position yet.
    Unplaced,
    Before(P),
    /// The messages are answered, and the server may still be handling the request.
    Answered,
}

/// The body of a BackendKeyData, and the state of its requests.
struct Key {
    bytes: Vec<u8>,
    state: watch::Sender<State>,
}

#[derive(Default)]
struct State {
    stage: Stage,
    /// Whether a request has yet to be sent.
    is_due: bool,
    /// Whether the session has yet to notice the latest request.
    is_new: bool,
    has_session: bool,
    /// Whether the session has ended, and left no statement on the server.
    is_finished: bool,
    session: Option<Waker>,
}

/// The progress of a key's task.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Stage {
    #[default]
    Idle,
    Connecting,
    Sent,
    /// The request has been sent, and its statement has been answered since.
    Overtaken,
}

/// Handles a client's cancel request, and closes its connection.
pub(super) async fn take_cancel_request(
    gateway: &Gateway,
    mut client: Stream,
    key: &[u8],
    peer: Peer,
) {
    let (key, limits) = (Key::find(key), &gateway.server.cancel_limits);
    let is_foreign = !key.state.borrow().has_session;
    let place = is_foreign.then(|| Arc::clone(&limits.foreign).try_acquire_owned());
    if matches!(place, Some(Err(_))) {
        let sent = timeout(gateway.handshake_timeout, cancel(gateway, &key.bytes)).await;
        if let Err(error) = sent.unwrap_or_else(|late| Err(late.to_string())) {
            return log_loss(peer, &error);
        }
    } else if !cancels::deliver(&key.bytes) {
        if key.update(State::request) {
            let (key, target) = (Arc::clone(&key), gateway.server.target.clone());
            let (connections, limit) = (Arc::clone(&limits.connections), gateway.longest_wait());
            tasks::spawn(async move {
                let _place = place;
                key.send_all(&target, &connections, limit, peer).await;
            });
        }
        let is_handled = timeout(STALL_PATIENCE, key.until(State::is_idle)).await;
        // Waiting clients must leave connections for the requests of this gateway's sessions.
        if is_handled.is_err()
            && is_foreign
            && let Ok(_place) = limits.foreign.try_acquire()
        {
            drop(client.take_phases());
            tokio::select! {
                () = key.until(State::is_idle) => {}
                _ = client.read_u8() => {}
            }
        }
    }
    // libpq reports success only if the TLS session is closed properly.
    gateway.dismiss(client, &[]).await;
}

/// Makes one attempt to cancel a session's statement, in the gateway or on the server.
pub(super) async fn cancel(gateway: &Gateway, key: &[u8]) -> Result<(), String> {
    if cancels::deliver(key) {
        return Ok(());
    }
    let server = upstream::dial(&gateway.server.target).await;
    send(server.map_err(|error| error.to_string())?, key).await
}

impl Limits {
    pub(super) fn new() -> Limits {
        Limits {
            connections: Arc::new(Semaphore::new(CANCEL_REQUESTS_MAX)),
            foreign: Arc::new(Semaphore::new(FOREIGN_CANCEL_REQUESTS_MAX)),
        }
    }
}

impl<P: Copy + Ord> Watch<P> {
    /// `key` is the body of the server's BackendKeyData, and empty if there was none.
    pub(super) fn new(key: &[u8]) -> Watch<P> {
        let key = Key::new(key);
        key.update(|state| state.has_session = true);
        if !key.bytes.is_empty() {
            KEYS.insert(key.bytes.clone(), Arc::downgrade(&key));
        }
        let covers = Covers::Nothing;
        Watch { key, covers }
    }

    /// Returns whether a new request has arrived. Call this only when no bytes can move, because
    /// the request may be meant for a statement that the session has not read yet.
    pub(super) fn notices_request(&mut self, cx: &Context<'_>) -> bool {
        let mut is_new = false;
        // Notify nobody: no task waits for these fields.
        self.key.state.send_if_modified(|state| {
            state.wake_later(cx);
            is_new = std::mem::take(&mut state.is_new);
            false
        });
        if is_new {
            self.covers = Covers::Unplaced;
        }
        is_new
    }

    /// Records the session's progress, and returns whether further input must wait. All messages
    /// before `answered` are answered. `end` is behind the last message, or `None` if that message
    /// has no position yet.
    pub(super) fn delays_input(&mut self, cx: &Context<'_>, answered: P, end: Option<P>) -> bool {
        if let (Covers::Unplaced, Some(end)) = (self.covers, end) {
            self.covers = Covers::Before(end);
        }
        match self.covers {
            Covers::Nothing => return false,
            Covers::Before(end) if answered >= end => {
                self.key.update(State::answer);
                self.covers = Covers::Answered;
            }
            _ => {}
        }
        let mut is_overtaken = false;
        self.key.state.send_if_modified(|state| {
            state.wake_later(cx);
            is_overtaken = state.stage == Stage::Overtaken;
            false
        });
        if !is_overtaken && matches!(self.covers, Covers::Answered) {
            self.covers = Covers::Nothing;
        }
        is_overtaken
    }

    /// Drops all requests, because the session has ended and left no statement on the server.
    pub(super) fn finish(&self) {
        self.key.update(|state| {
            (state.is_finished, state.is_new) = (true, false);
            state.answer();
        });
    }
}

impl Key {
    fn new(bytes: &[u8]) -> Arc<Key> {
        Arc::new(Key {
            bytes: bytes.to_vec(),
            state: watch::Sender::default(),
        })
    }

    /// Returns the key with these bytes, and adds it if it has neither a session nor a request.
    fn find(bytes: &[u8]) -> Arc<Key> {
        let mut entry = KEYS.entry(bytes.to_vec()).or_default();
        entry.upgrade().unwrap_or_else(|| {
            let key = Key::new(bytes);
            *entry = Arc::downgrade(&key);
            key
        })
    }

    /// Sends requests until none is due. Each has `limit` to reach the server.
    async fn send_all(
        &self,
        target: &Target,
        connections: &Semaphore,
        limit: Duration,
        peer: Peer,
    ) {
        loop {
            let sent = timeout(limit, self.send_if_due(target, connections)).await;
            let late = || format!("the server has not taken it within {} s", limit.as_secs());
            if let Err(error) = sent.unwrap_or_else(|_| Err(late())) {
                log_loss(peer, &error);
                self.update(|state| state.is_due = false);
            }
            if !self.update(State::proceed) {
                return;
            }
        }
    }

    async fn send_if_due(&self, target: &Target, connections: &Semaphore) -> Result<(), String> {
        let connecting = async { (connections.acquire().await, connect(target).await) };
        let (_connection, server) = tokio::select! {
            biased;
            () = self.until(|state| !state.is_due) => return Ok(()),
            connected = connecting => connected,
        };
        let server = server.map_err(|error| error.to_string())?;
        if !self.update(State::send) {
            return Ok(());
        }
        // A server that never closes the connection must not block the session.
        let overdue = async {
            self.until(|state| state.stage == Stage::Overtaken).await;
            sleep(UPSTREAM_CONNECT_TIMEOUT).await;
        };
        tokio::select! {
            sent = send(server, &self.bytes) => sent,
            () = overdue => Ok(()),
        }
    }

    /// Changes the state, and wakes the session and the tasks that wait for it.
    fn update<T: Default>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let (mut result, mut session) = (T::default(), None);
        self.state
            .send_modify(|state| (result, session) = (change(state), state.session.take()));
        if let Some(session) = session {
            session.wake();
        }
        result
    }

    async fn until(&self, holds: impl FnMut(&State) -> bool) {
        // The wait cannot fail, because `self` owns the channel's sender.
        drop(self.state.subscribe().wait_for(holds).await);
    }
}

impl Drop for Key {
    fn drop(&mut self) {
        KEYS.remove_if(&self.bytes, |_, key| key.strong_count() == 0);
    }
}

impl State {
    /// Records a request, and returns whether the caller has to start the key's task.
    fn request(&mut self) -> bool {
        if self.is_finished {
            return false;
        }
        (self.is_due, self.is_new) = (true, true);
        self.is_idle() && self.proceed()
    }

    /// Returns whether the task has another request to send. Otherwise the task must end.
    fn proceed(&mut self) -> bool {
        self.stage = match self.is_due {
            true => Stage::Connecting,
            false => Stage::Idle,
        };
        self.is_due
    }

    /// Returns whether the task may send a request on its new connection.
    fn send(&mut self) -> bool {
        if self.is_due {
            self.stage = Stage::Sent;
        }
        std::mem::take(&mut self.is_due)
    }

    /// Records the answers to the statements before the last request that the session has noticed.
    fn answer(&mut self) {
        self.is_due &= self.is_new;
        if self.stage == Stage::Sent {
            self.stage = Stage::Overtaken;
        }
    }

    fn is_idle(&self) -> bool {
        self.stage == Stage::Idle
    }

    fn wake_later(&mut self, cx: &Context<'_>) {
        match &mut self.session {
            Some(waker) => waker.clone_from(cx.waker()),
            None => self.session = Some(cx.waker().clone()),
        }
    }
}

/// Connects to the server, and waits while it is silent or cannot be reached.
async fn connect(target: &Target) -> Result<Stream, DialError> {
    use ErrorKind::{HostUnreachable, NetworkUnreachable, TimedOut};
    loop {
        match upstream::dial_patiently(target).await {
            Err(DialError::Timeout { .. }) => {}
            Err(DialError::Connect { source, .. })
                if matches!(
                    source.kind(),
                    TimedOut | HostUnreachable | NetworkUnreachable
                ) => {}
            dialled => return dialled,
        }
        sleep(LINGERING_PAUSE).await;
    }
}

/// Sends a request, and waits until the server has handled it and closes the connection.
async fn send(mut server: Stream, key: &[u8]) -> Result<(), String> {
    let sent = async {
        server.write_all(&startup::cancel_request(key)).await?;
        server.flush().await?;
        tokio::io::copy(&mut server, &mut tokio::io::sink()).await
    };
    match sent.await {
        // A pooler or proxy may close the connection without ending its TLS session.
        Err(error) if error.kind() != ErrorKind::UnexpectedEof => Err(error.to_string()),
        _ => Ok(()),
    }
}

fn log_loss(peer: Peer, error: &str) {
    tracing::warn!(
        %peer,
        error,
        "a client's cancel request may be lost, so its statement may still run; end that session \
         on the server"
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    const CX: Context<'static> = Context::from_waker(Waker::noop());

    /// Returns a session that has sent the messages 0 and 1, and has then noticed a cancel request.
    /// Only message 0 is answered.
    fn requested(bytes: &[u8]) -> (Watch<u8>, Arc<Key>) {
        let (mut watch, key) = (Watch::new(bytes), Key::find(bytes));
        assert!(key.update(State::request) && watch.notices_request(&CX));
        assert!(!watch.delays_input(&CX, 1, Some(2)));
        (watch, key)
    }

    #[test]
    fn a_request_is_dropped_once_the_earlier_messages_are_answered() {
        let (mut watch, key) = requested(b"answered");
        assert!(!watch.delays_input(&CX, 2, Some(3)));
        assert!(!key.update(State::send) && !key.update(State::proceed));
    }

    #[test]
    fn a_request_outlasts_the_answer_to_a_pin_in_front_of_its_statement() {
        let (mut watch, key) = (Watch::new(b"pinned"), Key::find(b"pinned"));
        assert!(key.update(State::request) && watch.notices_request(&CX));
        for (answered, end) in [(0, None), (1, None), (1, Some(2))] {
            assert!(!watch.delays_input(&CX, answered, end));
        }
        assert!(key.update(State::send));
    }

    #[test]
    fn input_waits_for_a_request_that_its_answer_has_overtaken() {
        let (mut watch, key) = requested(b"overtaken");
        assert!(key.update(State::send) && !watch.delays_input(&CX, 1, Some(2)));
        assert!(watch.delays_input(&CX, 2, Some(3)));
        assert!(!key.update(State::proceed) && !watch.delays_input(&CX, 2, Some(3)));
    }

    #[test]
    fn a_second_request_shares_the_task_and_covers_later_messages() {
        let (mut watch, key) = requested(b"twice");
        assert!(!key.update(State::request));
        assert!(!watch.delays_input(&CX, 2, Some(3)));
        assert!(key.update(State::send) && !key.update(State::proceed));
    }

    #[test]
    fn a_request_outlives_a_session_whose_statement_is_unanswered() {
        for is_finished in [false, true] {
            let (watch, key) = requested(b"ended");
            if is_finished {
                watch.finish();
            }
            drop(watch);
            assert_eq!(key.update(State::send), !is_finished);
            drop(key);
            assert!(!KEYS.contains_key(&b"ended"[..]));
        }
    }
}
