//! Relays one connection in both directions, through fixed buffers, until either side ends. When
//! the client presents a ticket, the relay stops, waits until the server has answered all earlier
//! commands, and has the ticket admitted before it continues.
//!
//! Under the data fence, `routing` and `guarded` take the place of the main loop.
//!
//! The futures of admissions are boxed, so that a client without a login does not pay for them.

use std::future::poll_fn;
use std::io;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use gateway_core::net::buffer::Buffer;
use gateway_core::net::legs::{Allowed, End, Legs, Silent};
use gateway_core::net::stream::Stream;
use gateway_core::telemetry::{Client, Refused};
use lockd_fence::refusal::Refusal;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use self::backlog::Backlog;
use self::from_client::FromClient;
use self::from_server::{Awaited, FromServer, Stop};
use self::intercept::{Filter, Intercepted};
use self::memory::Memory;
use self::routing::Connection;
use super::fence::reuse::KEPT_IDLE_MAX;
use super::fence::session::Session;
use super::wire::redirect;
use super::wire::resp::{self, Value};
use super::wire::sentinel::emulation::Emulation;
use crate::limits::ECHO_PATIENCE;

mod answering;
mod backlog;
pub(super) mod from_client;
pub(super) mod from_server;
mod guarded;
pub(super) mod intercept;
mod memory;
mod redirected;
mod routing;

/// A client's connection, its connection to the server, and a scanner for each direction.
pub(super) struct Relay {
    legs: Legs,
    from_client: FromClient,
    backlog: Backlog,
    memory: Memory,
    from_server: FromServer,
    session: Session,
    sentinel: Option<Emulation>,
    /// Whether, at the last `FENCE TICKET` command, the gateway knew the connection's Redis client
    /// ID and user and had counted its replies.
    is_identified: bool,
    /// The connection's state in the server. The access-list fence tracks only its `refusal`.
    connection: Connection,
    /// Whether the server has redirected a command: see [`redirected`].
    is_redirected: bool,
}

impl Relay {
    pub(super) fn new(
        client: Stream,
        server: Stream,
        session: Session,
        filter: Filter,
        sentinel: Option<Emulation>,
    ) -> Relay {
        Relay {
            legs: Legs::new(client, server),
            from_client: FromClient::new(filter),
            backlog: Backlog::default(),
            memory: Memory::new(session.gateway.share()),
            from_server: FromServer::new(),
            session,
            sentinel,
            is_identified: false,
            connection: Connection::default(),
            is_redirected: false,
        }
    }

    /// Relays until the client or the server ends the connection, then closes both sides and ends
    /// the session.
    pub(super) async fn run(mut self) -> End {
        let end = self.relay().await;
        self.from_client.buffer = Buffer::new(0);
        self.free_memory();
        if matches!(end, End::Server | End::ServerBroke(_)) {
            // Ignore a failure to deliver the server's last replies: the client may be gone as
            // well.
            let _ = tokio::time::timeout(LAST_WORDS_WAIT, self.drain_server()).await;
        }
        self.legs.close().await;
        self.session.end();
        end
    }

    async fn relay(&mut self) -> End {
        if self.session.gateway.admin.config.is_in_data() {
            self.from_client.read_whole();
            self.from_server.keep_refusals();
            let Err(end) = Box::pin(self.route_all()).await;
            return end;
        }
        loop {
            let intercepted = self.from_client.stopped().map(|stop| stop.command.clone());
            let went = match intercepted {
                Some(Intercepted::Tickets(tickets)) => self.show(&tickets).await,
                Some(Intercepted::Sentinel(words)) => self.answer_as_sentinel(&words).await,
                Some(Intercepted::OwnCredentials) => {
                    self.refuse_own_credentials();
                    Ok(())
                }
                Some(Intercepted::Maintenance) => {
                    let refused = redirect::refused_subscription();
                    self.from_client.replace(refused.bytes());
                    Ok(())
                }
                Some(Intercepted::Script(arguments)) => {
                    self.from_client.rename_script(arguments);
                    Ok(())
                }
                Some(Intercepted::Unproven) => Err(self.refuse_unproven().await),
                Some(Intercepted::Unreadable) => Err(self.refuse_unreadable().await),
                None => self.advance().await,
            };
            if let Err(end) = went {
                return end;
            }
        }
    }

    /// Relays bytes between client and server, or rewrites one of the server's refusals.
    async fn advance(&mut self) -> Result<(), End> {
        self.from_client.scan();
        self.from_server.scan();
        match self.from_server.stopped() {
            Some(stop) if stop.is_refusal() => self.reword().await,
            // Discard a late reply to a command of the gateway, which no longer waits for it.
            Some(_) => {
                self.from_server.take_out();
                Ok(())
            }
            None if self.from_client.stopped().is_some() => Ok(()),
            None if self.session.keeps_registration() => Box::pin(self.await_reuse()).await,
            None if self.holds_back() => {
                let confirmed = Box::pin(self.session.confirm()).await;
                confirmed.map_err(|error| End::Dismissed(error.to_string()))
            }
            None => poll_fn(|cx| self.poll_relay(cx)).await,
        }
    }

    /// Waits for the client's next command while the connection keeps a registration. Releases the
    /// registration if that command is for the server, or if none arrives in time.
    async fn await_reuse(&mut self) -> Result<(), End> {
        if !self.holds_back() {
            let moved = poll_fn(|cx| self.poll_relay(cx));
            if let Ok(moved) = tokio::time::timeout(KEPT_IDLE_MAX, moved).await {
                return moved;
            }
        }
        if let Err(error) = self.session.unregister().await {
            tracing::warn!(
                %error,
                "cannot revoke cleared tickets in Redis, so their connection is closed to end its \
                 write rights; the client has to connect again"
            );
            // Deliver the reply to the clearing. The next command gets no error, because drivers
            // repeat a command only after a closed connection.
            let telling = self.legs.tell_client(self.from_server.buffer.cleared());
            let _ = tokio::time::timeout(LAST_WORDS_WAIT, telling).await;
        }
        self.end_if_unsettled()
    }

    /// Whether the client's bytes must wait until the gateway has released a kept registration, or
    /// has checked that the server's replication history is unchanged.
    fn holds_back(&self) -> bool {
        !self.from_client.buffer.all_sent()
            && (self.session.keeps_registration() || self.session.needs_confirmation())
    }

    /// Relays bytes until a scanner finds a command or reply for the gateway, or the client's bytes
    /// must be held back.
    fn poll_relay(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), End>> {
        let mut silent = Silent::default();
        loop {
            if self.holds_back() {
                return Poll::Ready(Ok(()));
            }
            ready!(self.poll_move(cx, &mut silent))?;
            self.from_client.scan();
            self.from_server.scan();
            if self.from_client.will_stop() || self.from_server.will_stop() {
                return Poll::Ready(Ok(()));
            }
        }
    }

    fn poll_move(&mut self, cx: &mut Context<'_>, silent: &mut Silent) -> Poll<Result<(), End>> {
        if self.backlog.refill(&mut self.from_client.buffer) {
            return Poll::Ready(Ok(()));
        }
        let allowed = Allowed {
            hear_client: self.backlog.is_empty(),
            end_server: self.from_client.is_empty(),
            at_rest: self.from_client.is_empty()
                && !self.from_client.in_multi()
                && self.from_server.has_answered(self.from_client.commands()),
        };
        self.session.client.note_rest(allowed.at_rest);
        let (up, down) = (&mut self.from_client.buffer, &mut self.from_server.buffer);
        let before = self.legs.client_ended();
        let went = self.legs.poll_move(cx, up, down, allowed, silent);
        if self.legs.client_ended() && !before {
            self.from_client.end();
        }
        if went.is_pending() && self.is_redirected && allowed.at_rest {
            let reason = "the server has redirected one of its commands";
            return Poll::Ready(Err(End::Dismissed(reason.into())));
        }
        match went {
            Poll::Pending => self.poll_memory(cx),
            went @ Poll::Ready(_) => went,
        }
    }

    /// Whether the relay waits for the client to read, while the client may be waiting to send.
    fn may_deadlock(&self) -> bool {
        let is_full = self.from_client.will_stop() && !self.from_client.buffer.has_room();
        is_full && !self.from_server.buffer.all_sent() && self.from_server.has_served()
    }

    /// Handles `FENCE TICKET`. All earlier commands have been sent to the server.
    async fn show(&mut self, tickets: &str) -> Result<(), End> {
        // Assume a refusal until the tickets are admitted, so that no early return overlooks it.
        self.from_client.refuse_scripts(!tickets.is_empty());
        let unfit = self.from_client.in_multi() || self.from_client.is_muted();
        if unfit || self.from_server.is_blind() {
            self.connection.refusal = Some(MISPLACED);
            self.is_identified = false;
            self.unregister().await?;
            self.from_client.take_out();
            // Send `FENCE` without its tickets. The server refuses it in order with the other
            // replies, which also aborts an open transaction.
            return self.legs.tell_server(&resp::command(&["FENCE"])).await;
        }
        if !self.from_server.buffer.all_sent() {
            // Deliver the reply to a clearing in the same pipeline, so that no `ECHO` is needed.
            poll_fn(|cx| self.poll_relay(cx)).await?;
        }
        // Asking Redis for the connection's ID and user costs a round trip, so skip it if a reused
        // connection is already identified.
        let was_identified = std::mem::take(&mut self.is_identified);
        let is_identified = self.from_client.has_kept_user() && was_identified;
        let commands = self.from_client.commands();
        if !(is_identified && self.from_server.has_answered(commands)) {
            if !self.becomes_idle().await? {
                self.connection.refusal = Some(UNFIT);
                self.unregister().await?;
                self.from_client.take_out();
                return Ok(());
            }
            self.from_server.recount(commands);
        }
        self.is_identified = is_identified || self.identify().await?;
        let admitted = if self.is_identified {
            self.admit(tickets).await
        } else {
            self.unregister().await?;
            let reason = "the gateway cannot identify this connection, because its user may not \
                          run CLIENT ID and ACL WHOAMI";
            Err(Refusal::Misplaced(reason))
        };
        let settled = match (admitted, self.session.authentication()) {
            (Ok(()), Some(auth)) => {
                let taken = self.ask(&auth).await? == Value::Text(b"OK".to_vec());
                Box::pin(self.session.admitted(taken)).await
            }
            (admitted, _) => admitted,
        };
        self.from_client.take_out();
        self.from_client.refuse_scripts(settled.is_err());
        self.connection.refusal = settled.clone().err();
        match settled {
            Ok(()) => self.answer(b"+OK\r\n"),
            Err(refusal) if self.session.is_unsettled() => {
                self.refused(&refusal);
                self.legs.tell_client(&refused(&refusal)).await?;
                return self.end_if_unsettled();
            }
            Err(refusal) => {
                self.refused(&refusal);
                self.answer(&refused(&refusal));
            }
        }
        Ok(())
    }

    /// Admits or clears the tickets, and lists them for operators under the client's current names.
    async fn admit(&mut self, tickets: &str) -> Result<(), Refusal> {
        self.update_client_names();
        if tickets.is_empty() {
            self.session.clear();
            return Ok(());
        }
        Box::pin(self.session.show(tickets)).await
    }

    /// Asks Redis for the connection's client ID and user. Returns `false` if Redis refuses.
    async fn identify(&mut self) -> Result<bool, End> {
        let commands = [["CLIENT", "ID"], ["ACL", "WHOAMI"]].map(|it| resp::command(&it));
        let connection = self.ask(&commands.concat()).await?;
        let user = self.next_reply().await?;
        let (Value::Number(connection), Some(user)) = (connection, user.text()) else {
            return Ok(false);
        };
        let connection = u64::try_from(connection).unwrap_or(0);
        self.session.is_known_as(connection, user);
        Ok(true)
    }

    /// Waits until the server has answered everything sent so far. Returns `false` if the server
    /// refused our `ECHO` because the client is not logged in or is subscribed; the client has then
    /// received that refusal.
    async fn becomes_idle(&mut self) -> Result<bool, End> {
        let text = format!("{:032x}", rand::random::<u128>());
        self.from_server.wait_for(Awaited::Echo(text.clone()));
        self.legs
            .tell_server(&resp::command(&["ECHO", &text]))
            .await?;
        let first = tokio::time::timeout(ECHO_PATIENCE, self.awaited()).await;
        let (stop, twice) = match first {
            Ok(stop) => (stop?, false),
            Err(_)
                if self.from_server.demands_authentication()
                    && self
                        .from_server
                        .has_answered(self.from_client.commands() + 1) =>
            {
                return Ok(false);
            }
            Err(_) => {
                // `ECHO` got no reply, so send an unknown command. The server's error repeats the
                // command's name, even on a subscribed connection.
                let unknown = format!("FENCE-{text}");
                self.legs.tell_server(&resp::command(&[&unknown])).await?;
                (self.awaited().await?, true)
            }
        };
        if stop != Stop::Echoed {
            return Ok(false);
        }
        if twice {
            self.from_server.wait_for(Awaited::Echo(text));
            self.awaited().await?;
        }
        Ok(true)
    }

    /// Sends a command of the gateway's own on this connection, which is idle.
    async fn ask(&mut self, command: &[u8]) -> Result<Value, End> {
        self.legs.tell_server(command).await?;
        self.next_reply().await
    }

    async fn next_reply(&mut self) -> Result<Value, End> {
        self.from_server.wait_for(Awaited::Next);
        match self.awaited().await? {
            Stop::Reply(value) => Ok(value),
            _ => Err(End::ServerBroke(io::Error::other(
                "the gateway cannot match the server's replies to this connection's commands",
            ))),
        }
    }

    /// Relays until the reply to the gateway's own command arrives. Cancel safe.
    async fn awaited(&mut self) -> Result<Stop, End> {
        loop {
            self.from_server.scan();
            match self.from_server.stopped() {
                Some(stop) if stop.is_refusal() => self.reword().await?,
                // The callers repeat the errors of the gateway's own commands to the client.
                Some(Stop::Reply(Value::Error(error))) if redirect::is_order(error.as_bytes()) => {
                    return Ok(self.replace_own_redirect());
                }
                Some(_) => {
                    if let Some(stop) = self.from_server.take_out() {
                        return Ok(stop);
                    }
                }
                None if self.from_server.is_blind() => {
                    let error = io::Error::other("the server's replies cannot be understood");
                    return Err(End::ServerBroke(error));
                }
                None if self.legs.client_ended() => {
                    // The client may be gone, or have half-closed and still wait for replies.
                    let moved = poll_fn(|cx| self.poll_relay(cx));
                    let moved = tokio::time::timeout(ENDED_CLIENT_WAIT, moved).await;
                    moved.map_err(|_| End::Client)??;
                }
                None => poll_fn(|cx| self.poll_relay(cx)).await?,
            }
        }
    }

    /// Rewrites a refusal of the server as a fence error, or appends a hint.
    async fn reword(&mut self) -> Result<(), End> {
        let refusal = match self.from_server.stopped() {
            Some(Stop::Denied) => Box::pin(self.session.why_denied()).await,
            Some(Stop::Forbidden(line)) if self.session.has_lost_command(line) => {
                Box::pin(self.session.why_denied()).await
            }
            Some(Stop::Redirect) => {
                self.replace_redirect();
                return Ok(());
            }
            Some(Stop::RefusedScript) => {
                let refusal = self.connection.refusal.clone().unwrap_or(MISPLACED);
                self.refused(&refusal);
                self.from_server.replace(&refused_behind(&refusal));
                return Ok(());
            }
            Some(Stop::Forbidden(line)) => {
                let line = line.clone();
                self.forbidden(&line);
                let advice = self.session.hint_for(&line, self.from_client.names().0);
                let advised = [line.as_slice(), &advice, b"\r\n"].concat();
                self.from_server.replace(&advised);
                return Ok(());
            }
            _ => MISPLACED,
        };
        self.refused(&refusal);
        // Replace the reply in the buffer: a write could be cancelled while the client does not
        // read.
        self.from_server.replace(&refused(&refusal));
        Ok(())
    }

    fn refused(&mut self, refusal: &Refusal) {
        self.client().refused(refusal, "");
    }

    /// Records a refusal by the server's access list that is not about keys.
    fn forbidden(&mut self, line: &[u8]) {
        let text = String::from_utf8_lossy(line.get(1..).unwrap_or_default());
        self.client().refused_by_server(Refused {
            code: "NOPERM",
            resource: "",
            lock: "",
            text: &text,
        });
    }

    /// Returns the client's telemetry, updated with the names that it has given so far.
    fn client(&mut self) -> &Client {
        self.update_client_names();
        &self.session.client
    }

    fn update_client_names(&mut self) {
        let (user, application) = self.from_client.names();
        let user = if user.is_empty() { b"default" } else { user };
        self.session.client.is_known_as(user, application);
    }

    async fn unregister(&mut self) -> Result<(), End> {
        // The caller answers the client, so the result is not needed here. If releasing the tickets
        // failed, the session must end.
        let _ = Box::pin(self.session.unregister()).await;
        self.end_if_unsettled()
    }

    fn end_if_unsettled(&self) -> Result<(), End> {
        if self.session.is_unsettled() {
            return Err(End::Dismissed(
                "the gateway could not revoke this connection's tickets in Redis; connect again"
                    .into(),
            ));
        }
        Ok(())
    }

    /// Forwards the server's remaining replies. A write may have failed before they were read.
    async fn drain_server(&mut self) -> io::Result<()> {
        loop {
            self.from_server.scan();
            if self.from_server.stopped().is_some_and(Stop::is_refusal) {
                let _ = self.reword().await;
            }
            let cleared = self.from_server.buffer.cleared();
            if !cleared.is_empty() {
                let sent = self.legs.client.write(cleared).await?;
                self.from_server.buffer.sent(sent);
                continue;
            }
            if self.from_server.will_stop() {
                // The remaining bytes begin with a reply to the gateway, and have not been scanned.
                return self.legs.client.flush().await;
            }
            match self.legs.server.read(self.from_server.buffer.room()).await {
                Ok(0) | Err(_) => break,
                Ok(read) => self.from_server.buffer.advance(read),
            }
        }
        self.legs
            .client
            .write_all(self.from_server.buffer.filled())
            .await?;
        self.legs.client.flush().await
    }
}

/// Encodes a refusal as an error reply. The first word is always `FENCED`, so that clients can tell
/// refusals from the server's own errors; the second is the code.
fn refused(refusal: &Refusal) -> Vec<u8> {
    resp::line('-', &format!("FENCED {} {refusal}", refusal.code()))
}

/// Encodes the error for a command that was meant to run under a refused ticket.
fn refused_behind(refusal: &Refusal) -> Vec<u8> {
    let text = format!(
        "FENCED {} this command follows a refused ticket ({refusal}); present another one, or send \
         FENCE TICKET alone to continue without",
        refusal.code()
    );
    resp::line('-', &text)
}

const MISPLACED: Refusal =
    Refusal::Misplaced("send FENCE TICKET <ticket>.. outside MULTI, with replies switched on");

const UNFIT: Refusal = Refusal::Misplaced(
    "the connection was not logged in, or was in subscribe mode; log in or unsubscribe, and send \
     FENCE TICKET again",
);

/// How long a client may take to read the remaining replies after the server has closed.
const LAST_WORDS_WAIT: Duration = Duration::from_secs(2);

/// How long a ticket waits for the replies to earlier commands after its client has half-closed the
/// connection.
const ENDED_CLIENT_WAIT: Duration = Duration::from_secs(2);
