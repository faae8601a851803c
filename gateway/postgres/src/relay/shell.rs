//! The I/O around a [`Relay`]: moves its bytes, asks the fence, and runs its timer.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use gateway_core::admission::hold::InputHold;
use gateway_core::limits::{HOLD_CLOSE_TIMEOUT, RELAY_BUFFER_BYTES, TRANSACTION_TICKETS_MAX};
use gateway_core::net::buffer::Buffer;
use gateway_core::net::buffer::budget::{Claim, Need, Share, Shortage};
use gateway_core::net::legs::{Allowed, End, Legs, Silent};
use gateway_core::net::stream::Stream;
use gateway_core::telemetry::Consequence;
use lockd_fence::refusal::Refusal;
use tokio::io::AsyncReadExt;
use tokio::time::{Instant, Sleep};

use super::audit::MISSING_PIN;
use super::cancels::{Cause, Waiting};
use super::expected::Position;
use super::own_messages::TWO_PHASE;
use super::{Answer, CANCELLED, Event, Options, Passes, Phase, Relay, Request, Route};
use crate::cancel_requests::Watch;
use crate::fence::replacement::REPLACED;
use crate::fence::session::Session;
use crate::limits::IDLE_TRANSACTION_PAUSE;
use crate::wire::authentication::Authenticated;
use crate::wire::messages;

/// Timeout for reading the server's last messages after its connection has broken.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// A session's two connections, and the relay between them.
pub(crate) struct Shell {
    legs: Legs,
    relay: Relay,
    session: Session,
    input_hold: InputHold,
    /// The memory for a message that is read whole.
    share: Share,
    cancel_key: Vec<u8>,
    /// Follows the cancel requests that are on their way to the server.
    cancels: Watch<Position>,
    /// Receives cancel requests while the input is held, or waits for memory. No request to the
    /// fence begins meanwhile.
    cancellable: Option<Waiting>,
    /// The tickets whose remembered passes the session has used since it was last at rest.
    recalled: Vec<String>,
    /// Whether the timer of [`Relay::is_pausing`] runs.
    is_pausing: bool,
    timer: Pin<Box<Sleep>>,
}

impl Shell {
    pub(crate) fn new(
        client: Stream,
        mut server: Stream,
        authenticated: Authenticated,
        session: Session,
    ) -> Shell {
        let options = Options {
            has_rules: session.gateway.has_rules(),
            observes: session.gateway.server.observes,
            read_only: session.is_read_only_without_tickets(),
            shares_backend: session.injects(),
            route: route(&session, server.wire_mut().own_port().ok().flatten()),
            allows_two_phase: session
                .writer
                .reached()
                .is_none_or(|it| it.allows_two_phase),
            has_login: session.has_login(),
        };
        let down = [messages::ready(), authenticated.server_ahead].concat();
        let mut relay = Relay::new(
            options,
            authenticated.quoting,
            &authenticated.client_ahead,
            &down,
        );
        relay.start_with(passes(session.passes()));
        relay.up.ration();
        Shell {
            legs: Legs::new(client, server).tolerating_closed_window(),
            input_hold: InputHold::default(),
            share: session.gateway.share(),
            relay,
            session,
            cancels: Watch::new(&authenticated.cancel_key),
            cancel_key: authenticated.cancel_key,
            cancellable: None,
            recalled: Vec::new(),
            is_pausing: false,
            timer: Box::pin(tokio::time::sleep(Duration::ZERO)),
        }
    }

    /// Relays until the session ends, sends the client any final message, and cleans up.
    pub(crate) async fn run(mut self) -> End {
        let handle = Arc::clone(&self.session.writer.handle);
        let end = tokio::select! {
            biased;
            () = handle.lost() => self.dismiss_as_lost(),
            end = self.relay_to_end() => end,
        };
        if !self.relay.expected.may_have_run() {
            self.cancels.finish();
        }
        self.legs.stop_relaying(&end);
        // Other sessions must not wait for memory while this client reads its last messages.
        self.relay.up = Buffer::lazy(RELAY_BUFFER_BYTES);
        self.share.shrink_to(0);
        let is_held = self.legs.holds_input;
        // Admissions wait for a lost connection, so a client that does not read cannot keep it.
        let overdue = async {
            handle.lost().await;
            tokio::time::sleep(DRAIN_TIMEOUT).await;
        };
        tokio::select! {
            () = self.close(&end) => {}
            () = overdue => {}
            () = tokio::time::sleep(HOLD_CLOSE_TIMEOUT), if is_held => {}
        }
        self.session.end();
        end
    }

    async fn relay_to_end(&mut self) -> End {
        if let Err(end) = self.legs.reach(self.session.writer.server_process()) {
            return end;
        }
        loop {
            match poll_fn(|cx| self.poll_relay(cx)).await {
                Ok(request) => Box::pin(self.ask(request)).await,
                Err(End::ClientBroke(_)) if self.relay.outlasts_client() => {
                    self.legs.leave_client()
                }
                Err(end) => break end,
            }
        }
    }

    /// Ends a session that the fence no longer knows. The error is that of a terminated backend,
    /// because the outcome of a statement in flight is unknown.
    fn dismiss_as_lost(&mut self) -> End {
        let (peer, tickets) = (self.session.client.who().peer, &self.session.set);
        tracing::warn!(%peer, ?tickets, "{REPLACED}, so the gateway closes it");
        let hint = Some("Connect again.");
        let error = messages::fatal("57P01", REPLACED, None, hint);
        self.relay.dismiss(&error, REPLACED.to_owned());
        End::Dismissed(REPLACED.to_owned())
    }

    async fn close(&mut self, end: &End) {
        if let Err(error) = self.finish(end).await {
            tracing::debug!(%error, "cannot forward the last messages to the client");
        }
        while let Some(event) = self.relay.poll_event() {
            self.report(event);
        }
        self.legs.close().await;
    }

    /// Moves bytes until the relay has a request for the fence.
    fn poll_relay(&mut self, cx: &mut Context<'_>) -> Poll<Result<Request, End>> {
        let mut silent = Silent::default();
        loop {
            self.advance()?;
            let wanted = self.relay.up.take_wanted();
            let has_input = !self.relay.up.all_sent();
            let is_delayed = self.awaits_cancel_request(cx) && has_input;
            let is_held = self.holds_input(cx, wanted > 0)? || is_delayed;
            self.legs.holds_input = is_held;
            if has_input && !is_held {
                self.relay.note_write();
            }
            let allowed = Allowed {
                hear_client: true,
                end_server: self.relay.may_close_server(),
                at_rest: !is_held && self.relay.is_at_rest(),
            };
            self.session.note_rest(allowed.at_rest);
            if allowed.at_rest {
                self.recalled.clear();
            }
            self.set_timer();
            let (up, down) = (&mut self.relay.up, &mut self.relay.down);
            if self
                .legs
                .poll_move(cx, up, down, allowed, &mut silent)?
                .is_ready()
                || self.cancels.notices_request(cx)
                || self.settles_room(cx, wanted)?
            {
                continue;
            }
            match self.relay.phase() {
                _ if is_held => return Poll::Pending,
                Phase::Asking(request) if !has_input => {
                    return Poll::Ready(Ok(request.clone()));
                }
                _ => ready!(self.poll_timer(cx)),
            }
        }
    }

    /// Adjusts the session's share of memory. Returns whether the message of `wanted` bytes has
    /// just got its room, or has been refused.
    fn settles_room(&mut self, cx: &mut Context<'_>, wanted: usize) -> Result<bool, End> {
        let is_in_transaction = self.relay.keeps_backend();
        let Relay { up, down, .. } = &mut self.relay;
        if !up.exceeds_capacity() && self.share.granted() > 0 {
            self.share.shrink_to(0);
        }
        let need = Need {
            claim: Claim {
                is_in_transaction,
                ..Claim::whole(wanted.max(self.share.granted()))
            },
            is_held: self.legs.holds_input,
            awaits_client: up.is_enlarged() && up.has_room() || !down.all_sent(),
            transferred: self.legs.transferred(),
        };
        match self.share.poll(cx, need) {
            Poll::Pending => return Ok(false),
            Poll::Ready(Ok(())) => up.enlarge(wanted),
            Poll::Ready(Err(Shortage::NoRoom)) => {
                self.relay.refuse_large_message(Shortage::NoRoom.refusal());
            }
            Poll::Ready(Err(stalled)) => {
                let refusal = Refusal::Unavailable(format!("{stalled}, so its session is closed"));
                self.session.client.refused(&refusal, "");
                self.legs.holds_input = true;
                self.relay.refuse_held_input(&refusal);
                return Err(End::Dismissed(refusal.to_string()));
            }
        }
        Ok(true)
    }

    /// Returns whether a cancel request for an answered statement could still hit the next one.
    fn awaits_cancel_request(&mut self, cx: &Context<'_>) -> bool {
        let Relay { expected, up, .. } = &self.relay;
        let end = up.rest().is_empty().then(|| expected.back());
        self.cancels.delays_input(cx, expected.answered(), end)
    }

    /// Returns whether the client's input must wait until its tickets are checked again. A
    /// cancel request ends the session during that wait, and during a wait for memory.
    fn holds_input(&mut self, cx: &mut Context<'_>, awaits_room: bool) -> Result<bool, End> {
        let has_input = !self.relay.up.all_sent() || self.legs.has_unflushed_input();
        let is_held = self
            .input_hold
            .holds_input(cx, &mut self.session, &mut self.legs, has_input);
        if self.is_cancelled(cx, is_held == Ok(true) || awaits_room) {
            let peer = self.session.client.who().peer;
            tracing::info!(%peer, "closed a held session, because its statement was cancelled");
            self.legs.holds_input = true;
            self.relay.cancel_held_input();
            return Err(End::Dismissed(CANCELLED.to_owned()));
        }
        is_held.map_err(|refusal| {
            self.relay.refuse_held_input(&refusal);
            End::Dismissed(refusal.to_string())
        })
    }

    /// Returns whether a cancel request has arrived during the hold, even if that has just ended.
    fn is_cancelled(&mut self, cx: &mut Context<'_>, is_held: bool) -> bool {
        if !is_held {
            return self.cancellable.take().is_some_and(Waiting::finish);
        }
        let register = || Waiting::new(&self.cancel_key, Cause::Hold);
        self.cancellable
            .get_or_insert_with(register)
            .poll_cancelled(cx)
            .is_ready()
    }

    /// Advances the relay, and handles the outputs that need no waiting.
    fn advance(&mut self) -> Result<(), End> {
        loop {
            self.relay.advance();
            while let Some(event) = self.relay.poll_event() {
                self.report(event);
            }
            let answer = match self.relay.phase() {
                Phase::Asking(Request::Recall(tickets)) => self.recall(tickets.clone()),
                Phase::Dismissed(reason) => return Err(End::Dismissed(reason.clone())),
                Phase::Broken(error) => return Err(End::ServerBroke(io::Error::other(*error))),
                _ => return Ok(()),
            };
            self.relay.answer(answer);
        }
    }

    fn report(&mut self, event: Event) {
        if matches!(event, Event::RefusedByServer(_) | Event::Conflict { .. }) {
            for tickets in self.recalled.drain(..) {
                self.session.forget_passes(&tickets);
            }
        }
        let client = &self.session.client;
        match event {
            Event::Fenced => self.session.gateway.telemetry.count_fenced_transaction(),
            Event::Refused(refusal) => client.refused(&refusal, ""),
            Event::RefusedTwoPhase => client.refused_by_server(TWO_PHASE),
            Event::ObservedTwoPhase => client.observed(TWO_PHASE),
            Event::MissingPin => tracing::error!(
                client = %client.who().peer,
                user = client.who().user,
                "{MISSING_PIN}; it has closed the connection instead; please report this"
            ),
            Event::RefusedByServer(refused) => client.refused_by_server(refused.as_refusal()),
            Event::Conflict { is_of_pin: true } => {
                self.session.report_if_overtaken(Consequence::Refused)
            }
            Event::Ended { was_at_rest: false } => {
                self.session.report_if_overtaken(Consequence::Ended)
            }
            // The fence ends an idle session only if its tickets bind the connection.
            Event::Ended { .. } if self.relay.has_fenced_backend() => {
                self.session.report_if_overtaken(Consequence::Disconnected);
            }
            Event::Conflict { .. } | Event::Ended { .. } => {}
        }
    }

    fn recall(&mut self, tickets: String) -> Answer {
        let has_room = self.recalled.len() < TRANSACTION_TICKETS_MAX;
        let Some(remembered) = self.session.remembered(&tickets).filter(|_| has_room) else {
            return Answer::Recalled(None);
        };
        self.session.note_local(&remembered.1);
        if !self.recalled.contains(&tickets) {
            self.recalled.push(tickets);
        }
        Answer::Recalled(Some(passes(&remembered.0)))
    }

    async fn ask(&mut self, request: Request) {
        let mut waiting = Waiting::new(&self.cancel_key, Cause::Admission);
        let answer = match request {
            Request::Recall(tickets) => self.recall(tickets),
            Request::Admit(tickets) => tokio::select! {
                answer = admit(&mut self.session, &tickets) => answer,
                () = waiting.cancelled() => {
                    self.relay.cancel();
                    Answer::Admitted(Vec::new(), None)
                }
            },
            Request::Check if self.session.is_current().await => Answer::Checked,
            Request::Check => match self.session.renew().await {
                Ok(()) => Answer::Checked,
                Err(refusal) => {
                    self.session.client.refused(&refusal, "");
                    return self.relay.refuse_held_input(&refusal);
                }
            },
        };
        if waiting.finish() {
            self.relay.cancel();
        }
        self.relay.answer(answer);
    }

    fn set_timer(&mut self) {
        let idles = self.relay.is_pausing();
        if idles && !self.is_pausing {
            self.timer
                .as_mut()
                .reset(Instant::now() + IDLE_TRANSACTION_PAUSE);
        }
        self.is_pausing = idles;
    }

    fn poll_timer(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if !self.is_pausing {
            return Poll::Pending;
        }
        ready!(self.timer.as_mut().poll(cx));
        self.is_pausing = false;
        self.relay.end_pause();
        Poll::Ready(())
    }

    /// Forwards the last messages to the client, with the reason for an end that it does not
    /// expect.
    async fn finish(&mut self, end: &End) -> Result<(), End> {
        let is_expected = self.legs.client_ended() || *self.relay.phase() == Phase::Terminated;
        match end {
            End::Client | End::ClientBroke(_) => return Ok(()),
            End::Server | End::ServerBroke(_) => {
                self.drain_server().await?;
                if !is_expected {
                    self.relay.server_closed();
                }
            }
            End::Stopping => {
                let text = "the gateway is stopping, or has stopped using this server";
                let hint = Some("Connect again.");
                let error = messages::fatal("57P01", text, None, hint);
                self.relay.dismiss(&error, text.to_owned());
            }
            End::Dismissed(_) => {}
        }
        self.flush_to_client().await
    }

    /// Forwards the server's remaining output. A server sends its reason before it closes, but the
    /// gateway's write may have failed before it read that.
    async fn drain_server(&mut self) -> Result<(), End> {
        let deadline = Instant::now() + DRAIN_TIMEOUT;
        while self.relay.read_server().is_ok() {
            if !self.relay.down.all_sent() {
                self.flush_to_client().await?;
                continue;
            }
            let read = self.legs.server.read(self.relay.down.room());
            match tokio::time::timeout_at(deadline, read).await {
                Ok(Ok(count)) if count > 0 => self.relay.down.advance(count),
                _ => break,
            }
        }
        Ok(())
    }

    async fn flush_to_client(&mut self) -> Result<(), End> {
        let down = &mut self.relay.down;
        while !down.all_sent() {
            self.legs.tell_client(down.cleared()).await?;
            down.sent(down.cleared().len());
        }
        Ok(())
    }
}

/// Finds out how a session reaches its backend. `own_port` is the gateway's port of that
/// connection, which the server sees only if no program is in between. A Unix socket has none.
fn route(session: &Session, own_port: Option<u16>) -> Route {
    let server_sees = session.writer.reached().map(|it| it.port);
    if session.injects() || !session.writer.has_own_backend() {
        Route::Pooler
    } else if own_port.is_some_and(|it| server_sees == Some(it.into())) {
        Route::Direct
    } else {
        Route::Proxy
    }
}

async fn admit(session: &mut Session, tickets: &[String]) -> Answer {
    let mut admitted = Vec::new();
    for text in tickets {
        match session.admit_for_transaction(text).await {
            Ok((text, _)) => admitted.push(passes(&text)),
            Err(refusal) => return Answer::Admitted(admitted, Some(refusal)),
        }
    }
    Answer::Admitted(admitted, None)
}

fn passes(text: &str) -> Passes {
    Passes {
        text: text.to_owned(),
    }
}
