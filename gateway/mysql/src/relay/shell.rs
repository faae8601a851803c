//! The I/O around a [`Relay`]: moves its bytes, asks the fence, and runs its timer.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use gateway_core::admission::hold::{Budget, InputHold};
use gateway_core::admission::login::UserName;
use gateway_core::limits::{ADMIN_CALL_TIMEOUT, HOLD_CLOSE_TIMEOUT, HOLD_PAUSE};
use gateway_core::net::legs::{Allowed, End, Legs, Silent};
use gateway_core::telemetry::Consequence;
use gateway_core::telemetry::health::Changes;
use lockd_fence::refusal::Refusal;
use tokio::time::{Instant, Sleep};

use super::lifetime::Input;
use super::tenants::Tenants;
use super::{Answer, Earlier, Event, Options, Phase, Registration, Relay, Request};
use crate::fence::admin::Purpose;
use crate::fence::session::Session;
use crate::limits::{MYSQL_CONTENTION_TIME, MYSQL_KEEP_TIME};
use crate::wire::authentication::Authenticated;
use crate::wire::messages::Unwelcome;
use crate::wire::packet::HEADER_BYTES;
use crate::wire::proof;
use crate::wire::response::ok_status;

/// A session's two connections, and the relay between them.
pub(crate) struct Shell {
    legs: Legs,
    relay: Relay,
    session: Session,
    hold: InputHold,
    /// The limits of the wait for the answer to the gateway's latest own command.
    own_budget: Budget,
    findings: Changes,
    /// The state that the timer measures.
    stall: Option<Stall>,
    timer: Pin<Box<Sleep>>,
    /// The time at which a kept registration is released.
    kept_until: Instant,
    /// Until this time, the session expects successors that would wait for a kept registration.
    contended_until: Option<Instant>,
}

/// A state of a session on which the gateway acts if it lasts.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Stall {
    /// A command of the gateway awaits the answer with this number.
    OwnUnanswered(u64),
    /// A registration is kept until this time.
    Kept(Instant),
}

impl Shell {
    pub(crate) fn new(authenticated: Authenticated, session: Session) -> Shell {
        let server = &session.gateway.server;
        let options = Options {
            dialect: authenticated.dialect,
            is_mariadb: authenticated.is_mariadb,
            has_rules: session.gateway.has_rules(),
            own_account: server.own_account.clone(),
        };
        let status = authenticated.done.get(HEADER_BYTES..).and_then(ok_status);
        let (up, down) = (&authenticated.client_ahead, &authenticated.server_ahead);
        let mut relay = Relay::new(options, status.unwrap_or_default(), up, down);
        relay.down.put_ahead(&authenticated.done);
        relay.proof = authenticated.proof;
        relay.start_with(registration(&session));
        let mut findings = session.gateway.health.changes();
        relay.tenants = Tenants::new(server.tenants.iter(), &authenticated.schema);
        relay.tenants.set_unguarded(&findings.open_tenants());
        Shell {
            legs: Legs::new(authenticated.client, authenticated.server).tolerating_closed_window(),
            hold: InputHold::default(),
            own_budget: Budget::start(),
            relay,
            session,
            findings,
            stall: None,
            timer: Box::pin(tokio::time::sleep(Duration::ZERO)),
            kept_until: Instant::now(),
            contended_until: None,
        }
    }

    /// Relays until the session ends, forwards the last packets, and cleans up.
    pub(crate) async fn run(mut self) -> End {
        let end = loop {
            if let Err(end) = self.step().await {
                break end;
            }
        };
        self.legs.stop_relaying(&end);
        if matches!(end, End::Server | End::ServerBroke(_))
            && !self.legs.client_ended()
            && let Some(outcome) = self.relay.consequence_of_end()
        {
            self.session.report_if_overtaken(outcome);
        }
        // The server may not have noticed the end yet. A successor needs the registration to end a
        // connection that can still commit, or holds locks.
        let is_done = self.relay.is_at_rest() && !self.relay.lifetime.transaction().locks_tables();
        if !is_done {
            self.session.note_unfinished();
        }
        let is_held = self.legs.holds_input;
        tokio::select! {
            () = self.close(&end) => {}
            () = tokio::time::sleep(HOLD_CLOSE_TIMEOUT), if is_held => {}
        }
        if is_done || !self.session.is_bound() {
            self.session.end();
        }
        end
    }

    async fn close(&mut self, end: &End) {
        if let Err(error) = self.finish(end).await {
            tracing::debug!(%error, "cannot forward the last packets to the client");
        }
        self.legs.close().await;
    }

    async fn step(&mut self) -> Result<(), End> {
        let request = poll_fn(|cx| self.poll_relay(cx)).await?;
        self.legs.tell_server(&[]).await?;
        let answer = Box::pin(self.ask(request)).await;
        self.relay.answer(answer, registration(&self.session));
        Ok(())
    }

    /// Moves bytes until the relay has a request for the fence.
    fn poll_relay(&mut self, cx: &mut Context<'_>) -> Poll<Result<Request, End>> {
        let mut silent = Silent::default();
        loop {
            self.advance()?;
            if let Phase::Superseded(_) = self.relay.phase() {
                ready!(self.poll_superseded(cx, &mut silent))?;
                continue;
            }
            let is_held = self.holds_input(cx)?;
            let (relay, session) = (&mut self.relay, &mut self.session);
            let has_input = !relay.up.all_sent();
            let allowed = Allowed {
                hear_client: true,
                end_server: relay.may_close_server(),
                at_rest: !is_held && relay.is_at_rest(),
            };
            self.legs.omits_close_notify = relay.runs_clients_command();
            session.note_rest(allowed.at_rest && !relay.lifetime.transaction().has_valid_tickets());
            let (up, down) = (&mut relay.up, &mut relay.down);
            let moved = self.legs.poll_move(cx, up, down, allowed, &mut silent)?;
            if moved.is_ready() {
                continue;
            }
            if self.legs.client_ended() && relay.awaits_client() {
                return Poll::Ready(Err(End::Client));
            }
            if is_held {
                return Poll::Pending;
            }
            if let Phase::Asking(request) = relay.phase()
                && !has_input
            {
                return Poll::Ready(Ok(request.clone()));
            }
            if relay.may_yield()
                && let Poll::Ready(reason) =
                    session.poll_revocation(cx, relay.lifetime.transaction().is_working())
            {
                relay.yield_to_successor(reason);
                continue;
            }
            ready!(self.poll_timer(cx))?;
        }
    }

    /// Closes the server's connection, and moves the client's commands and their refusals.
    fn poll_superseded(
        &mut self,
        cx: &mut Context<'_>,
        silent: &mut Silent,
    ) -> Poll<Result<(), End>> {
        let relay = &mut self.relay;
        self.session.abandon();
        self.legs.leave_server();
        if (relay.has_quit || self.legs.client_ended()) && relay.down.all_sent() {
            return Poll::Ready(Err(End::Client));
        }
        let allowed = Allowed {
            hear_client: true,
            end_server: false,
            at_rest: relay.is_at_rest(),
        };
        self.session.note_rest(allowed.at_rest);
        self.legs
            .poll_move(cx, &mut relay.up, &mut relay.down, allowed, silent)
    }

    /// Returns whether the client's input must wait until its tickets are checked again.
    fn holds_input(&mut self, cx: &mut Context<'_>) -> Result<bool, End> {
        let has_input = !self.relay.up.all_sent() || self.legs.has_unflushed_input();
        // The gateway's own commands commit nothing, and a successor may wait for their rollback.
        let has_input = has_input && self.relay.expected.own().is_none();
        let is_held = self
            .hold
            .holds_input(cx, &mut self.session, &mut self.legs, has_input);
        is_held.map_err(|refusal| {
            self.relay.refuse_held_input(&refusal);
            End::Dismissed(refusal.to_string())
        })
    }

    /// Advances the relay, and handles the outputs that need no waiting.
    fn advance(&mut self) -> Result<(), End> {
        if self.findings.has_changed() {
            let unguarded = self.findings.open_tenants();
            self.relay.tenants.set_unguarded(&unguarded);
        }
        loop {
            self.relay.advance();
            self.session.note_read_lock(self.relay.read_lock.is_held());
            while let Some(event) = self.relay.poll_event() {
                self.report(event);
            }
            let answer = match self.relay.phase() {
                Phase::Asking(Request::Keep { is_repeated }) => self.keep(*is_repeated),
                Phase::Dismissed(reason) => return Err(End::Dismissed(reason.clone())),
                Phase::Broken(reason) => {
                    return Err(End::ServerBroke(io::Error::other(reason.clone())));
                }
                _ => return Ok(()),
            };
            self.relay.answer(answer, registration(&self.session));
        }
    }

    fn report(&mut self, event: Event) {
        let (client, telemetry) = (&self.session.client, &self.session.gateway.telemetry);
        match event {
            Event::Fenced => telemetry.count_fenced_transaction(),
            Event::Refused(refusal) => client.refused(&refusal, ""),
            Event::RefusedByServer(refused) => client.refused_by_server(refused.as_refusal()),
            Event::Contended => self.contended_until = Some(Instant::now() + MYSQL_CONTENTION_TIME),
            Event::RolledBack(reason) => {
                telemetry.metrics.evictions.inc();
                match reason {
                    Refusal::Stale { .. } => client.fenced_out(&reason, Consequence::RolledBack),
                    _ => tracing::info!(%reason, "rolled back the transaction of a holder"),
                }
            }
            Event::Ended(reason) => {
                telemetry.count_ended_connections(1);
                client.fenced_out(&reason, Consequence::Ended);
            }
            Event::Disconnected(reason) => client.fenced_out(&reason, Consequence::Disconnected),
            Event::Unregistered(lock) => tracing::error!(
                %lock,
                "closed a client's connection, because its statement would have run without the \
                 registration of its lock; nothing was forwarded. This is a bug in the gateway: \
                 please report it"
            ),
            Event::Killed => self.session.report_if_overtaken(Consequence::Ended),
        }
    }

    async fn ask(&mut self, request: Request) -> Answer {
        match request {
            Request::Reset => Answer::Reset(self.session.admit_connection().await),
            Request::Admit {
                tickets,
                earlier,
                is_used,
            } => Answer::Admitted(self.admit(&tickets, earlier, is_used).await),
            Request::Welcome(name) => Answer::Welcomed(self.welcome(&name).await),
            Request::Keep { is_repeated } => self.keep(is_repeated),
            Request::Unbind => Answer::Unbound(self.session.unbind().await),
            Request::Restore => Answer::Restored(self.session.admit_connection().await),
        }
    }

    async fn admit(&mut self, text: &str, earlier: Earlier, is_used: bool) -> Result<(), Refusal> {
        self.identify_for(text).await;
        if is_used && self.session.is_writing().await? {
            return self.session.extend(text, Purpose::Add).await;
        }
        match earlier {
            Earlier::Drop => return self.session.show(text).await,
            Earlier::Retain => {}
            Earlier::Restore => self.session.admit_connection().await?,
        }
        self.session.extend(text, Purpose::Retain).await
    }

    async fn welcome(&mut self, name: &UserName) -> Result<(), Unwelcome> {
        let dialect = self.relay.options.dialect;
        proof::require(self.relay.proof, &mut self.legs.server, dialect).await?;
        self.session.client.is_known_as(&name.user, b"");
        // Some pools reset a connection in this way, and a login's locks outlast that.
        if !self.session.has_login() {
            let unregistered = self.session.unregister().await;
            unregistered.map_err(Unwelcome::Refusal)?;
        }
        let server = &mut self.legs.server;
        self.session.welcome(server, dialect, name, None).await
    }

    /// Identifies the session if its login did not. This uses the server's connection, which is
    /// idle during the requests of a session without a registration.
    async fn identify_for(&mut self, tickets: &str) {
        if !tickets.is_empty() && self.session.needs_identity() {
            let (server, dialect) = (&mut self.legs.server, self.relay.options.dialect);
            // The admission reports a failure.
            let _ = Box::pin(self.session.identify(server, dialect)).await;
        }
    }

    /// Keeps the registration, unless successors in other gateways are likely to wait for it.
    fn keep(&mut self, is_repeated: bool) -> Answer {
        let now = Instant::now();
        let is_contended = self.contended_until.is_some_and(|end| now < end);
        self.kept_until = now + MYSQL_KEEP_TIME;
        Answer::Kept((is_repeated || !is_contended) && self.session.keep())
    }

    /// Becomes ready when a stall has lasted long enough for the gateway to act.
    fn poll_timer(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), End>> {
        let (answer, relay) = (self.relay.expected.completed(), &mut self.relay);
        let (stall, pause) = if relay.expected.own().is_some() {
            (Stall::OwnUnanswered(answer), ADMIN_CALL_TIMEOUT)
        } else if relay.lifetime.is_keeping() && relay.may_yield() {
            let left = self.kept_until.saturating_duration_since(Instant::now());
            (Stall::Kept(self.kept_until), left)
        } else {
            return Poll::Pending;
        };
        if self.stall != Some(stall) {
            if let Stall::OwnUnanswered(_) = stall {
                self.own_budget = Budget::start();
            }
            self.stall = Some(stall);
            self.timer.as_mut().reset(Instant::now() + pause);
        }
        ready!(self.timer.as_mut().poll(cx));
        let (gateway, has_client_left) = (&self.session.gateway, self.legs.client_ended());
        match self.stall.take() {
            Some(Stall::Kept(_)) => relay.handle(Input::KeepingExpired),
            _ => {
                self.own_budget
                    .check(gateway, has_client_left)
                    .map_err(|why| {
                        let text =
                            format!("the gateway has stopped waiting for an answer, because {why}");
                        End::ServerBroke(io::Error::new(io::ErrorKind::TimedOut, text))
                    })?;
                self.stall = Some(stall);
                self.timer.as_mut().reset(Instant::now() + HOLD_PAUSE);
            }
        }
        Poll::Ready(Ok(()))
    }

    /// Forwards the packets that the relay has approved, such as the reason for the end.
    async fn finish(&mut self, end: &End) -> Result<(), End> {
        let is_client_gone = matches!(end, End::Client | End::ClientBroke(_) | End::Stopping);
        let down = &mut self.relay.down;
        while !is_client_gone && !down.all_sent() {
            self.legs.tell_client(down.cleared()).await?;
            down.sent(down.cleared().len());
        }
        Ok(())
    }
}

fn registration(session: &Session) -> Registration {
    Registration {
        carried: session.carried.clone(),
        locks: session.carried_locks.clone(),
        is_in_fence: session.carries(),
        bound: session.bound_locks().to_vec(),
        login: session
            .login
            .tickets()
            .iter()
            .map(|it| it.lock.clone())
            .collect(),
        is_unsettled: session.is_unsettled(),
    }
}
