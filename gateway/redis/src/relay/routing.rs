//! Relays a connection under the data fence: decides for each command whether it is forwarded,
//! refused, or sent in a transaction, and tracks the connection's state in the server.
//!
//! The server answers in order. So the gateway finds the replies to its own commands by counting
//! the client's commands and their replies.

use std::convert::Infallible;
use std::future::poll_fn;
use std::task::Poll;

use gateway_core::limits::RELAY_BUFFER_BYTES;
use gateway_core::net::legs::End;
use gateway_core::telemetry::Refused;
use lockd_fence::refusal::Refusal;

use super::from_server::{Awaited, Stop};
use super::guarded::{Transaction, Watch, out_of_step};
use super::intercept::Intercepted;
use super::{LAST_WORDS_WAIT, Relay, UNFIT, refused, refused_behind};
use crate::fence::data::WATCH_PREFIX;
use crate::fence::data::table::{Effect, blocking_timeout};
use crate::rules::glob;
use crate::wire::redirect;
use crate::wire::request::{Reader, Request, Unreadable};
use crate::wire::resp::{self, Value, status};

/// Most consecutive guarded writes of a pipeline that share one transaction.
const GROUP_WRITES_MAX: usize = 256;

/// The state that the Redis server keeps for this connection, as the gateway tracks it.
#[derive(Debug, Default)]
pub(super) struct Connection {
    /// The selected database, unless it is database 0, which has the watch keys.
    pub(super) database: Option<String>,
    pub(super) watch: Watch,
    /// The client has sent `WATCH`, and no command that ends the watch since.
    pub(super) client_watches: bool,
    pub(super) transaction: Option<Transaction>,
    /// The server has accepted `MULTI` since the last login.
    pub(super) may_begin: bool,
    is_authenticated: bool,
    /// The client has subscribed to a channel. Its replies can then not be counted, because
    /// messages look like replies.
    has_subscribed: bool,
    /// The refusal of the connection's last ticket. The client's scripts are meant to run under
    /// that ticket, and may write keys that they do not name, so they are refused as well.
    pub(super) refusal: Option<Refusal>,
    /// Whether the next command was sent before the client could know of that refusal.
    is_behind_refusal: bool,
    /// The server's replication ID, as read before the last admission: see `full`.
    pub(super) history: String,
}

/// How the gateway handles a command that does not change the connection's state.
enum Route {
    Forward,
    Guarded,
    Uncovered,
    /// The command depends on a ticket that was refused.
    BehindRefusal(Refusal),
    Forbidden(&'static str),
}

const SUBSCRIPTIONS: [&str; 6] = [
    "subscribe",
    "psubscribe",
    "ssubscribe",
    "unsubscribe",
    "punsubscribe",
    "sunsubscribe",
];

/// Commands that end the gateway's `WATCH` or begin a transaction. With arguments they fail, but
/// `EXEC` still ends the transaction.
const WITHOUT_ARGUMENTS: [&str; 5] = ["multi", "exec", "discard", "unwatch", "reset"];

impl Relay {
    pub(super) async fn route_all(&mut self) -> Result<Infallible, End> {
        loop {
            if self.from_client.buffer.is_backlogged() {
                self.flush().await?;
            }
            self.count_memory();
            match self.from_client.next_request() {
                Ok(Some(request)) => self.dispatch(request).await?,
                Ok(None) => self.await_input().await?,
                Err(Unreadable::NeedsRoom(bytes)) => Box::pin(self.await_room(bytes)).await?,
                Err(Unreadable::TooLong) => Box::pin(self.refuse_too_long()).await?,
                Err(Unreadable::NeedsAuthentication) if self.may_send_commands().await? => {
                    self.from_client.resume(Reader::lift_initial_limits);
                }
                Err(error) => return Err(self.refuse_input(error).await),
            }
        }
    }

    /// Whether the client has logged in or needs no login, once its earlier commands have run.
    async fn may_send_commands(&mut self) -> Result<bool, End> {
        if !self.from_server.has_served() {
            self.await_replies().await?;
        }
        if self.from_server.has_served() {
            return Ok(true);
        }
        self.send(&resp::command(&["PING"]));
        let reply = self.own_reply().await?;
        Ok(!matches!(reply, Value::Error(error) if error.starts_with("NOAUTH")))
    }

    /// Whether the client has already sent more than the command that is being handled.
    async fn has_sent_more(&mut self) -> Result<bool, End> {
        if self.from_client.has_more() || !self.backlog.is_empty() {
            return Ok(true);
        }
        let read = poll_fn(|cx| Poll::Ready(self.backlog.read(&mut self.legs.client, cx)));
        read.await.map_err(End::ClientBroke)
    }

    async fn dispatch(&mut self, request: Request) -> Result<(), End> {
        let is_behind_refusal = self.connection.is_behind_refusal;
        if is_behind_refusal {
            self.connection.is_behind_refusal = self.has_sent_more().await?;
        }
        match self.from_client.intercept(&request) {
            Some(Intercepted::Tickets(tickets)) => return self.present(&tickets).await,
            Some(Intercepted::Sentinel(words)) => return self.answer_as_sentinel(&words).await,
            Some(Intercepted::Maintenance) => {
                self.forward(&redirect::refused_subscription());
                return Ok(());
            }
            _ => {}
        }
        let is = |name: &&str| request.is(0, name);
        let in_multi = self.connection.transaction.is_some();
        if WITHOUT_ARGUMENTS.iter().any(is) {
            return self.control(&request).await;
        }
        if is(&"select") || SUBSCRIPTIONS.iter().any(is) {
            if in_multi {
                return self.forbid(&request, "send it outside MULTI").await;
            } else if is(&"select") {
                return self.select(&request).await;
            }
            self.connection.has_subscribed = true;
        } else if is(&"auth") || is(&"hello") {
            self.connection.may_begin = false;
            // The next user may not be allowed to watch the fence's keys.
            self.connection.watch = self.connection.watch.unsure();
        } else if is(&"watch") && !in_multi && !self.connection.client_watches {
            if !self.synchronize().await? {
                return Ok(());
            }
            self.renew_watch().await?;
            self.connection.client_watches = request.len() > 1;
        }
        match self.route(&request, is_behind_refusal) {
            Route::Forward => self.forward(&request),
            Route::Guarded if in_multi => return self.queue_guarded(&request).await,
            Route::Guarded => return self.write(request).await,
            Route::Uncovered => return self.refuse(&self.session.why_uncovered()).await,
            Route::BehindRefusal(refusal) => return self.refuse_behind(&refusal).await,
            Route::Forbidden(reason) => return self.forbid(&request, reason).await,
        }
        Ok(())
    }

    fn route(&self, request: &Request, is_behind_refusal: bool) -> Route {
        let profile = self.session.gateway.admin.known_profile();
        let (keys, is_script) = match profile.commands.effect(request) {
            Effect::None if request.is(0, "publish") || request.is(0, "spublish") => {
                (Vec::new(), false)
            }
            Effect::None => return Route::Forward,
            Effect::Writes(keys) => (keys, false),
            Effect::Script(keys) => (keys, true),
            Effect::Forbidden => {
                return Route::Forbidden("ask an administrator to run it on the server itself");
            }
            Effect::Unknown => {
                return Route::Forbidden(
                    "the gateway does not know this command, so it cannot tell which keys the \
                     command writes",
                );
            }
        };
        let free = &self.session.gateway.admin.config.free_globs;
        // A holder's scripts are always fenced, because they may write keys that they do not name.
        let mut is_guarded = is_script && !self.session.set.is_empty();
        for key in keys {
            let matches = |globs: &[String]| globs.iter().any(|it| glob::matches(it, key));
            if key.starts_with(WATCH_PREFIX.as_bytes()) {
                return Route::Uncovered;
            } else if matches(self.session.covered()) {
                is_guarded = true;
            } else if !matches(free) {
                return Route::Uncovered;
            }
        }
        match &self.connection.refusal {
            _ if is_guarded => Route::Guarded,
            Some(refusal) if is_script || is_behind_refusal => {
                Route::BehindRefusal(refusal.clone())
            }
            _ => Route::Forward,
        }
    }

    /// Handles `MULTI`, `EXEC`, `DISCARD`, `UNWATCH` or `RESET`: see [`WITHOUT_ARGUMENTS`].
    async fn control(&mut self, request: &Request) -> Result<(), End> {
        let in_multi = self.connection.transaction.is_some();
        if request.len() > 1 {
            let name = String::from_utf8_lossy(request.word(0)).to_lowercase();
            let text = format!("ERR wrong number of arguments for '{name}' command");
            return self.fail(&resp::line('-', &text)).await;
        } else if request.is(0, "multi") && !in_multi {
            return self.begin(request).await;
        } else if request.is(0, "exec") && in_multi {
            return self.commit(request).await;
        }
        self.forward(request);
        let connection = &mut self.connection;
        if request.is(0, "reset") {
            // Assume that `RESET` selects database 0. If the server lacks `RESET` and stays in
            // another database, no watch key is found there.
            *connection = Connection {
                watch: connection.watch.unsure(),
                has_subscribed: connection.has_subscribed,
                ..Connection::default()
            };
            return self.unregister().await;
        }
        if request.is(0, if in_multi { "discard" } else { "unwatch" }) {
            (connection.transaction, connection.client_watches) = (None, false);
        }
        connection.watch = connection.watch.unsure();
        Ok(())
    }

    async fn select(&mut self, request: &Request) -> Result<(), End> {
        if !self.synchronize().await? {
            return Ok(());
        }
        self.from_client.buffer.share_ahead(request.bytes());
        let reply = self.own_reply().await?;
        if !matches!(reply, Value::Error(_)) {
            let database = request.number::<u32>(1).filter(|&number| number != 0);
            self.connection.database = database.map(|number| number.to_string());
        }
        self.answer(&status(&reply));
        Ok(())
    }

    /// Sends a guarded write, together with the guarded writes that directly follow it.
    async fn write(&mut self, first: Request) -> Result<(), End> {
        if self.connection.client_watches {
            let reason = "a guarded write would end the WATCH; send it after MULTI";
            return self.forbid(&first, reason).await;
        }
        if let Some(timeout) = blocking_timeout(&first) {
            return self.write_when_ready(&first, timeout).await;
        }
        let (mut bytes, mut group) = (first.bytes().len(), vec![first]);
        let is_lossy = self
            .session
            .gateway
            .admin
            .known_profile()
            .loses_transactions;
        while !is_lossy
            && group.len() < GROUP_WRITES_MAX
            && bytes < RELAY_BUFFER_BYTES
            && let Ok(Some(next)) = self.from_client.next_request()
        {
            if !matches!(self.route(&next, false), Route::Guarded)
                || blocking_timeout(&next).is_some()
            {
                self.from_client.put_back(next);
                break;
            }
            bytes += next.bytes().len();
            group.push(next);
        }
        self.from_client.hold();
        self.write_group(&group).await
    }

    /// Handles `FENCE TICKET`.
    async fn present(&mut self, tickets: &str) -> Result<(), End> {
        // Assume a refusal until the tickets are admitted, so that no early return overlooks it.
        self.connection.refusal = (!tickets.is_empty()).then_some(UNFIT);
        self.connection.is_behind_refusal = false;
        if self.connection.transaction.is_some() {
            self.unregister().await?;
            let misplaced = Refusal::Misplaced("send FENCE TICKET <ticket>.. outside MULTI");
            self.note_refusal(&misplaced).await?;
            return self.refuse(&misplaced).await;
        }
        let (watch, admissions) = (self.connection.watch, self.session.admissions());
        self.connection.watch = watch.unsure();
        if !self.synchronize().await? {
            return self.unregister().await;
        }
        self.await_replies().await?;
        if !self.connection.is_authenticated {
            self.send(&resp::command(&["PING"]));
            if let error @ Value::Error(_) = self.own_reply().await? {
                self.connection.is_behind_refusal = self.has_sent_more().await?;
                self.answer(&status(&error));
                return self.unregister().await;
            }
            self.connection.is_authenticated = true;
        }
        let presented = self.admit(tickets).await;
        if presented.is_ok() && self.session.admissions() == admissions {
            // The admission was kept or reused, so the `WATCH` still guards its tickets.
            self.connection.watch = watch;
        }
        let admitted = match presented {
            // Reading the watch keys proves that this connection has reached the right server.
            Ok(()) if !self.session.set.is_empty() => self.arm().await?,
            presented => presented,
        };
        match admitted {
            Ok(()) => {
                self.connection.refusal = None;
                self.answer(b"+OK\r\n");
            }
            Err(refusal) => {
                self.refused(&refusal);
                self.note_refusal(&refusal).await?;
                self.answer(&refused(&refusal));
                self.unregister().await?;
            }
        }
        Ok(())
    }

    /// Records the refusal of a ticket. Must be called before the client is answered.
    async fn note_refusal(&mut self, refusal: &Refusal) -> Result<(), End> {
        self.connection.refusal = Some(refusal.clone());
        self.connection.is_behind_refusal = self.has_sent_more().await?;
        Ok(())
    }

    async fn refuse_behind(&mut self, refusal: &Refusal) -> Result<(), End> {
        self.refused(refusal);
        self.fail(&refused_behind(refusal)).await
    }

    pub(super) fn forward(&mut self, request: &Request) {
        if let Some(transaction) = &mut self.connection.transaction {
            transaction.record(request);
        }
        self.from_client.buffer.share_ahead(request.bytes());
        self.from_client.count(1);
    }

    pub(super) async fn refuse(&mut self, refusal: &Refusal) -> Result<(), End> {
        self.refused(refusal);
        self.fail(&refused(refusal)).await
    }

    async fn forbid(&mut self, request: &Request, reason: &str) -> Result<(), End> {
        let name = request.word(0).iter().take(64).copied();
        let name = name.collect::<Vec<u8>>().escape_ascii().to_string();
        let text = format!("NOPERM the gateway does not forward '{name}' (lockd: {reason})");
        self.client().refused_by_server(Refused {
            code: "NOPERM",
            resource: "",
            lock: "",
            text: &text,
        });
        self.fail(&resp::line('-', &text)).await
    }

    /// Answers a command with an error, after the replies to the earlier ones. In a transaction,
    /// the server gets an unknown command in its place, so that `EXEC` fails.
    async fn fail(&mut self, error: &[u8]) -> Result<(), End> {
        if self.connection.transaction.is_some() {
            self.send(&resp::command(&["FENCE"]));
            self.own_reply().await?;
        } else if self.synchronize().await? {
            self.await_replies().await?;
        } else {
            return Ok(());
        }
        self.answer(error);
        Ok(())
    }

    /// Refuses a command, and reads its rest, because a client that is still sending would not see
    /// the error on a closed connection.
    async fn refuse_too_long(&mut self) -> Result<(), End> {
        self.from_client.resume(Reader::skip);
        self.count_memory();
        let error = self.log_unreadable(Unreadable::TooLong);
        self.fail(&error).await
    }

    async fn refuse_input(&mut self, error: Unreadable) -> End {
        let line = self.log_unreadable(error);
        self.say_last(&line).await;
        End::Dismissed(error.to_string())
    }

    /// Records the refusal of a command that the gateway cannot read, and returns the reply.
    fn log_unreadable(&mut self, error: Unreadable) -> Vec<u8> {
        let text = format!("ERR {error}");
        self.client().refused_by_server(Refused {
            code: "ERR",
            resource: "",
            lock: "",
            text: &text,
        });
        resp::line('-', &text)
    }

    /// Answers the current command with an error, on a connection that is about to end.
    pub(super) async fn say_last(&mut self, error: &[u8]) {
        let writing = async {
            self.fail(error).await?;
            self.await_replies().await
        };
        // The connection ends whether or not the client reads the error.
        let _ = tokio::time::timeout(LAST_WORDS_WAIT, writing).await;
    }

    /// Whether the gateway can match the server's replies to commands by counting, without calling
    /// [`Relay::synchronize`] first.
    pub(super) fn counts_replies(&self) -> bool {
        !self.connection.has_subscribed
    }

    /// Ensures that the gateway can match the server's replies to commands by counting. Returns
    /// `false` if the connection is subscribed; the client has then received the server's refusal
    /// in place of a reply.
    pub(super) async fn synchronize(&mut self) -> Result<bool, End> {
        if self.counts_replies() {
            return Ok(true);
        }
        self.flush().await?;
        let is_idle = self.becomes_idle().await?;
        self.from_server.recount(self.from_client.commands());
        Ok(is_idle)
    }

    /// Waits until the client has the replies to all forwarded commands.
    async fn await_replies(&mut self) -> Result<(), End> {
        self.from_server.scan();
        while !self.from_server.has_answered(self.from_client.commands()) {
            self.move_once().await?;
        }
        Ok(())
    }

    /// Returns the reply to the gateway's next own command.
    pub(super) async fn own_reply(&mut self) -> Result<Value, End> {
        match self.own(Awaited::Next).await? {
            Stop::Reply(value) => Ok(value),
            _ => Err(out_of_step()),
        }
    }

    pub(super) async fn own(&mut self, awaited: Awaited) -> Result<Stop, End> {
        let due = self.from_client.commands();
        self.from_server.wait_after(due, awaited);
        self.awaited().await
    }

    pub(super) fn send(&mut self, commands: &[u8]) {
        self.from_client.buffer.put_ahead(commands);
    }

    /// Queues a reply for the client, which must have received all earlier replies of the server.
    pub(super) fn answer(&mut self, reply: &[u8]) {
        self.from_server.buffer.put_ahead(reply);
    }

    async fn flush(&mut self) -> Result<(), End> {
        while !self.from_client.buffer.all_sent() {
            self.move_once().await?;
        }
        Ok(())
    }

    pub(super) async fn move_once(&mut self) -> Result<(), End> {
        self.from_server.scan();
        match self.from_server.stopped() {
            Some(Stop::Redirect) => self.replace_redirect(),
            // Discard the server's late reply to an `ECHO` that the gateway no longer waits for.
            Some(_) => drop(self.from_server.take_out()),
            None => poll_fn(|cx| self.poll_relay(cx)).await?,
        }
        Ok(())
    }
}
