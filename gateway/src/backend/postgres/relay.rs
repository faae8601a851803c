//! Relays one session in both directions, through fixed buffers, until either side ends. When the
//! client presents a ticket, the relay stops reading, waits until the session is idle, and has the
//! ticket admitted before it continues. In transaction mode it also stops where a transaction may
//! begin, until it knows whether one does, and injects the session's tickets there. `own_messages`
//! contains the messages sent on the client's behalf, and `presenting` the steps for tickets that
//! last one transaction. `opening` saves their round trips.

use std::future::poll_fn;
use std::io;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};

use self::from_client::{Form, FromClient, SessionTickets, Stop};
use self::from_server::{FromServer, Unexpected};
use self::idle::{Idle, Transaction};
use self::own_messages::Turn;
use self::read_only::ReadOnly;
use self::ticket_injection::TicketInjection;
use super::fence::session::Session;
use super::wire::messages::{self, Header, Severity};
use crate::fence::refusal::Refusal;
use crate::limits::{UNBLOCK_PAUSE_MAX, UNBLOCK_PAUSE_MIN};
use crate::net::legs::{Allowed, End, Legs, Silent};
use crate::net::stream::Stream;

pub(super) mod announcement;
pub(super) mod from_client;
pub(super) mod from_server;
pub(super) mod idle;
pub(super) mod local_tickets;
mod opening;
mod own_messages;
pub(super) mod places;
pub(super) mod prepared;
mod presenting;
pub(super) mod progress;
pub(super) mod read_only;
pub(super) mod ticket_injection;

/// The client and server connections of a session, and the protocol state between them.
pub(super) struct Relay {
    legs: Legs,
    from_client: FromClient,
    from_server: FromServer,
    idle: Idle,
    injection: TicketInjection,
    read_only: ReadOnly,
    session: Session,
    /// Whether the gateway has sent a Flush to obtain the answers that the server buffers until a
    /// Sync.
    flushed: bool,
    /// How long the current [`Stall`] may last before the gateway acts on it.
    stall_pause: Duration,
}

/// A state of a holder's session on which the gateway acts if it lasts.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Stall {
    /// A statement is unanswered. It may wait for a stale holder that the admission did not end,
    /// because that holder locked its rows later.
    Unanswered,
    /// The client is idle in a transaction that may hold locks, and has not announced its tickets.
    Unannounced,
}

impl Relay {
    pub(super) fn new(
        client: Stream,
        server: Stream,
        client_ahead: &[u8],
        server_ahead: &[u8],
        session: Session,
    ) -> Relay {
        let mut relay = Relay {
            legs: Legs::new(client, server),
            from_client: FromClient::new(client_ahead).with_login_tickets(&session.carried),
            from_server: FromServer::new(server_ahead),
            idle: Idle::default(),
            injection: TicketInjection::default(),
            read_only: ReadOnly::new(session.is_read_only_without_tickets()),
            session,
            flushed: false,
            stall_pause: UNBLOCK_PAUSE_MIN,
        };
        relay.carry_tickets();
        relay
    }

    /// Relays until the session ends, sends the client any final message, and cleans up.
    pub(super) async fn run(mut self) -> End {
        let end = self.relay().await;
        let over = self.legs.client_ended() || self.idle.is_over();
        let written = match &end {
            End::ServerBroke(error) if Unexpected::NoTransaction.caused(error) => {
                self.retract_begin().await
            }
            End::Server | End::ServerBroke(_) if !over => self.farewell().await,
            End::Server => self.last_answers().await,
            End::Stopping if self.from_server.said_fatal() => self.last_answers().await,
            End::Stopping => self.dismiss().await,
            _ => Ok(()),
        };
        if let Err(error) = written {
            tracing::debug!(%error, "cannot forward the last messages to the client");
        }
        self.legs.close().await;
        self.session.end();
        end
    }

    async fn relay(&mut self) -> End {
        loop {
            if let Err(end) = self.scan() {
                return end;
            }
            if self.needs_recheck() {
                match self.recheck().await {
                    Ok(()) => continue,
                    Err(end) => return end,
                }
            }
            if self.injection.sync_due() && self.from_client.is_between_messages() {
                self.injection.synced();
                if let Err(end) = self.legs.tell_server(&messages::message(b'S', b"")).await {
                    return end;
                }
            }
            if self.from_client.stopped().is_some() {
                match self.handle_stop().await {
                    Ok(true) => continue,
                    Ok(false) => {}
                    Err(end) => return end,
                }
            }
            if let Err(end) = self.move_bytes().await {
                return end;
            }
        }
    }

    /// Whether a holder's input is waiting, and its tickets must be checked against a failback
    /// first. A message that replaces the session's tickets needs no check.
    fn needs_recheck(&self) -> bool {
        let stop = self.from_client.stopped();
        let is_held = stop.is_some_and(|stop| !matches!(stop, Stop::Show(_)));
        let has_input = is_held || !self.from_client.buffer.all_sent();
        has_input && !self.session.observes() && self.session.needs_recheck()
    }

    async fn recheck(&mut self) -> Result<(), End> {
        let Err(refusal) = self.session.recheck().await else {
            return Ok(());
        };
        if self.from_server.is_silent() {
            let error = messages::refusal(Severity::Fatal, &refusal);
            self.tell_fatal(&error).await?;
        }
        Err(End::Dismissed(refusal.to_string()))
    }

    /// Sends the client a fatal error from the gateway. If the server has already sent a fatal
    /// error, returns `End::Server` instead, because some drivers report neither of two errors.
    async fn tell_fatal(&mut self, error: &[u8]) -> Result<(), End> {
        if self.from_server.said_fatal() {
            return Err(End::Server);
        }
        self.legs.tell_client(error).await
    }

    fn scan(&mut self) -> Result<(), End> {
        self.scan_client();
        self.scan_server().map_err(End::ServerBroke)
    }

    fn scan_client(&mut self) {
        let carried = &self.session.carried;
        self.from_client.scan(
            &mut self.idle,
            carried,
            &self.injection,
            &mut self.read_only,
        );
        let control = self.from_client.take_control();
        self.injection.progress.sent(control);
    }

    fn scan_server(&mut self) -> io::Result<()> {
        let (idle, injection) = (&mut self.idle, &mut self.injection);
        let scanned = self.from_server.scan(idle, injection, &mut self.read_only);
        for refused in self.from_server.take_refused() {
            self.session.client.refused_by_server(refused.as_refusal());
        }
        scanned.map_err(io::Error::other)
    }

    /// Forwards bytes between client and server until the gateway has to intervene.
    async fn move_bytes(&mut self) -> Result<(), End> {
        let pause = std::mem::replace(&mut self.stall_pause, UNBLOCK_PAUSE_MIN);
        let stall = self.stall();
        let moving = poll_fn(|cx| self.poll_relay(cx, stall));
        let Some(stall) = stall else {
            return moving.await;
        };
        if let Ok(moved) = tokio::time::timeout(pause, moving).await {
            return moved;
        }
        self.stall_pause = (2 * pause).min(UNBLOCK_PAUSE_MAX);
        match stall {
            Stall::Unanswered => self.session.unblock(),
            Stall::Unannounced if self.from_server.is_silent() => {
                if let Some(statement) = self.from_client.announcer.take_statement() {
                    self.run_aside(&statement).await?;
                }
            }
            Stall::Unannounced => {}
        }
        Ok(())
    }

    fn stall(&self) -> Option<Stall> {
        if !self.session.has_tickets() || self.session.observes() {
            return None;
        }
        if !self.idle.is_idle() {
            return Some(Stall::Unanswered);
        }
        let is_open = self.idle.transaction() == Transaction::Open;
        (is_open && self.from_client.announcer.is_overdue()).then_some(Stall::Unannounced)
    }

    /// Passes the session's new tickets on to the parts of the relay that send them to the server.
    fn carry_tickets(&mut self) {
        self.injection.carry(self.session.passes());
        if !self.session.observes() {
            let (set, is_injected) = (&self.session.set, self.session.injects());
            self.from_client.announcer.carry(set, is_injected);
        }
    }

    fn poll_relay(&mut self, cx: &mut Context<'_>, stall: Option<Stall>) -> Poll<Result<(), End>> {
        let mut silent = Silent::default();
        loop {
            if self.needs_recheck() {
                return Poll::Ready(Ok(()));
            }
            ready!(self.poll_move(cx, &mut silent))?;
            self.scan()?;
            let is_due = self.injection.sync_due() || self.from_client.will_stop();
            if is_due || self.stall() != stall {
                return Poll::Ready(Ok(()));
            }
        }
    }

    fn poll_move(&mut self, cx: &mut Context<'_>, silent: &mut Silent) -> Poll<Result<(), End>> {
        // Delay closing the server connection while answers are outstanding, because a pooler stops
        // answering a client that has closed its sending side.
        let owed = self.session.injects() && self.idle.is_unit_boundary() && !self.idle.is_idle();
        let allowed = Allowed {
            hear_client: self.idle.has_room(),
            // Messages that the client sent before closing its side must still be handled.
            end_server: !self.from_client.will_stop() && self.idle.has_room() && !owed,
            at_rest: self.idle.is_idle()
                && !self.idle.has_hidden_units()
                && self.idle.transaction() == Transaction::None,
        };
        self.session.note_rest(allowed.at_rest);
        let (up, down) = (&mut self.from_client.buffer, &mut self.from_server.buffer);
        self.legs.poll_move(cx, up, down, allowed, silent)
    }

    /// Handles the client's message at which the scan stopped. Returns `false` if the server has to
    /// answer earlier messages first.
    async fn handle_stop(&mut self) -> Result<bool, End> {
        match self.from_client.stopped() {
            None => Ok(false),
            Some(Stop::Violation(reason)) => {
                let reason = reason.clone();
                let error = messages::error(Severity::Fatal, "08P01", &reason, None, None);
                self.tell_fatal(&error).await?;
                Err(End::Dismissed(reason))
            }
            Some(Stop::Refuse(from_client::Refused { why, form, total })) => {
                let (why, form, total) = (*why, form.clone(), *total);
                self.refuse(why, total, &form).await
            }
            Some(&Stop::Inject {
                kind,
                total,
                may_begin,
            }) => self.inject(Header { kind, total }, may_begin).await,
            Some(Stop::Begin(begin)) => self.begin(begin.clone()).await,
            Some(Stop::BehindBegin) => {
                self.hear_hidden_units().await?;
                self.from_client.look_again();
                Ok(true)
            }
            Some(Stop::Settle) => self.settle().await,
            Some(Stop::Reset) => self.reset().await,
            Some(Stop::Present(message)) => self.present(message.clone()).await,
            Some(Stop::Defer(statement, total)) => self.defer(statement.clone(), *total).await,
            Some(Stop::Describe(answer, total)) => {
                let (answer, total) = (answer.clone(), *total);
                self.describe(&answer, total).await
            }
            Some(Stop::Show(SessionTickets { form, tickets, .. })) => {
                let (form, tickets) = (form.clone(), tickets.clone());
                self.show(&form, &tickets).await
            }
        }
    }

    /// Admits the presented session tickets once nothing else is in flight.
    async fn show(&mut self, form: &Form, tickets: &str) -> Result<bool, End> {
        if self.idle.is_unit_unused() {
            // End the open unit before the ticket is admitted. Drivers close unused statements just
            // before their next one, and some prepare a statement without sending a Sync.
            return self.end_unit().await;
        }
        if !self.idle.is_unit_boundary() {
            let reason = if self.idle.is_countable() {
                "other statements precede it in the same pipeline; send SET fence.ticket first \
                 after a Sync, or use SET LOCAL fence.ticket"
            } else {
                "the gateway lost track of this session's requests in flight; connect again"
            };
            return self.refuse_presented(Refusal::Misplaced(reason)).await;
        }
        if let Form::Parse(name) = form
            && !self.from_client.can_remember(name)
        {
            return self.refuse_presented(TOO_MANY_STATEMENTS).await;
        }
        // The server's output must reach the client before our own answer does.
        if !self.idle.is_idle() || !self.from_server.is_silent() {
            return Ok(false);
        }
        if self.idle.transaction() != Transaction::None {
            let reason = "a transaction is open; use SET LOCAL fence.ticket within one";
            return self.refuse_presented(Refusal::Misplaced(reason)).await;
        }
        let presented = self.session.show(tickets).await;
        self.carry_tickets();
        self.read_only.presented();
        match presented {
            Ok(()) => self.admitted().await,
            Err(refusal) => self.refuse_presented(refusal).await,
        }
    }

    /// Sends the gateway's own messages in one write with the client's. They include the session's
    /// tickets if the transaction does not have them yet: `may_begin` is true when a unit begins,
    /// or continues after a `COMMIT` or `ROLLBACK`.
    async fn inject(&mut self, header: Header, may_begin: bool) -> Result<bool, End> {
        let Header { kind, total } = header;
        let transaction = if !may_begin {
            None
        } else if self.idle.is_unit_boundary() {
            if !self.idle.is_idle() {
                return Ok(false);
            }
            Some(self.idle.transaction())
        } else {
            match self.turn().await? {
                Turn::Wait => return Ok(false),
                Turn::Skipping | Turn::Unknown => None,
                Turn::Ready => Some(self.injection.progress.transaction),
            }
        };
        self.from_client.announcer.observe(&self.idle);
        if let Some(query) = self.from_client.query_with_additions(header) {
            return self.present(query).await;
        }
        let front = transaction.and_then(|it| self.injection.put_in_front(it, kind));
        self.from_client.add_in_front(header, &mut self.idle);
        self.from_client.let_through(total, kind, &mut self.idle);
        self.scan_client();
        if let Some(mut bytes) = front {
            // Limit the client's bytes that go into the same write, because a large write could
            // deadlock with a server that answers before it has read everything.
            let cleared = self.from_client.buffer.cleared();
            let along = cleared.len().min(SENT_ALONG_BYTES);
            bytes.extend_from_slice(cleared.get(..along).unwrap_or_default());
            self.legs.tell_server(&bytes).await?;
            self.from_client.buffer.sent(along);
        }
        Ok(true)
    }

    /// Before a unit begins, makes the session writable if its tickets are current, and read-only
    /// otherwise.
    async fn settle(&mut self) -> Result<bool, End> {
        if !self.idle.is_idle() || !self.from_server.is_silent() {
            return Ok(false);
        }
        let transaction = self.idle.transaction();
        if transaction == Transaction::None {
            let mut is_current = self.session.is_current().await;
            if !is_current && self.read_only.stale().is_none() {
                match self.session.renew().await {
                    Ok(renewed) => is_current = renewed,
                    Err(refusal) => self.read_only.lost(refusal),
                }
            }
            self.read_only.decide(is_current);
        }
        let failed = transaction == Transaction::Failed;
        if let Some(statement) = self.read_only.settle(failed) {
            self.run_aside(&statement).await?;
        }
        self.from_client.look_again();
        Ok(true)
    }

    /// Completes the message whose tickets were admitted: answers it, or forwards it to the server.
    async fn admitted(&mut self) -> Result<bool, End> {
        let Some(Stop::Show(SessionTickets {
            tickets,
            form,
            total,
        })) = self.from_client.stopped()
        else {
            return Ok(false);
        };
        let (tickets, form, total) = (tickets.clone(), form.clone(), *total);
        match form {
            Form::Query => {
                self.from_client.take_out(total);
                self.legs.tell_client(&messages::set_done()).await?;
            }
            Form::Parse(name) => {
                if self.session.injects() {
                    // A pooled backend is shared with other sessions, and must not keep the ticket.
                    self.replace(total, &Form::Parse(name.clone()), NOTHING_PRESENTED)
                        .await?;
                } else {
                    self.from_client.let_through(total, b'P', &mut self.idle);
                }
                self.from_client.remember(&name, &tickets);
            }
            Form::Bind(_) => self.from_client.let_through(total, b'B', &mut self.idle),
        }
        Ok(true)
    }

    async fn refuse_presented(&mut self, refusal: Refusal) -> Result<bool, End> {
        let Some(Stop::Show(SessionTickets { form, total, .. })) = self.from_client.stopped()
        else {
            return Ok(false);
        };
        let (form, total) = (form.clone(), *total);
        if self.session.observes() {
            // In observe mode, only record the refusal and forward the statement. The server treats
            // `fence.ticket` like any other setting.
            self.session.client.refused(&refusal, "");
            return Ok(self.pass_on(total, &form));
        }
        let settled = self.idle.is_idle() && self.idle.transaction() == Transaction::None;
        if self.session.is_unsettled() {
            self.session.client.refused(&refusal, "");
            let error = messages::refusal(Severity::Fatal, &refusal);
            self.tell_fatal(&error).await?;
            return Err(End::Dismissed(refusal.to_string()));
        }
        if form == Form::Query && settled && self.from_server.is_silent() {
            self.session.client.refused(&refusal, "");
            self.from_client.take_out(total);
            let mut answer = messages::refusal(Severity::Error, &refusal);
            answer.extend_from_slice(&messages::ready());
            self.legs.tell_client(&answer).await?;
            return Ok(true);
        }
        // Do not count the refusal here: it is counted when the server's error passes through the
        // gateway.
        self.raise(total, &form, &messages::raising_refusal(&refusal))
            .await
    }

    /// Forwards the intercepted message to the server unchanged. Always returns `true`, which means
    /// that the message is handled.
    fn pass_on(&mut self, total: usize, form: &Form) -> bool {
        let kind = match form {
            Form::Query => b'Q',
            Form::Parse(_) => b'P',
            Form::Bind(_) => b'B',
        };
        self.from_client.let_through(total, kind, &mut self.idle);
        true
    }

    /// Forwards the server's remaining output after an expected close.
    async fn last_answers(&mut self) -> io::Result<()> {
        self.scan_server()?;
        self.legs
            .client
            .write_all(self.from_server.buffer.cleared())
            .await?;
        self.legs.client.flush().await
    }

    /// Ends the session with the error that a server sends at shutdown.
    async fn dismiss(&mut self) -> io::Result<()> {
        let text = "the gateway is stopping, or has stopped using this server";
        let error = messages::error(Severity::Fatal, "57P01", text, None, Some("Connect again."));
        self.legs.client.write_all(&error).await?;
        self.legs.client.flush().await
    }

    async fn last_words(&mut self) -> io::Result<()> {
        loop {
            // An invalid message length stops the scan, but the messages before it can still be
            // forwarded.
            if self.scan_server().is_err() {
                return Ok(());
            }
            let sent = self
                .legs
                .client
                .write(self.from_server.buffer.cleared())
                .await?;
            self.from_server.buffer.sent(sent);
            match self.legs.server.read(self.from_server.buffer.room()).await {
                Ok(0) | Err(_) => return Ok(()),
                Ok(read) => self.from_server.buffer.advance(read),
            }
        }
    }

    /// Forwards the server's last messages, and reports the disconnect unless they end in an error.
    async fn farewell(&mut self) -> io::Result<()> {
        // A server sends its reason before it closes, but our write may have failed before we read
        // it.
        let rest = tokio::time::timeout(LAST_WORDS_WAIT, self.last_words()).await;
        rest.unwrap_or(Ok(()))?;
        self.scan_server()?;
        self.legs
            .client
            .write_all(self.from_server.buffer.cleared())
            .await?;
        let has_reason = self.from_server.said_error() || self.from_server.said_fatal();
        if !has_reason && !self.from_server.is_within_message() {
            let text = "the PostgreSQL server closed the connection";
            let hint = "Whether the last transaction was committed is not known. Connect again.";
            let error = messages::error(Severity::Fatal, "08006", text, None, Some(hint));
            self.legs.client.write_all(&error).await?;
        }
        self.legs.client.flush().await
    }
}

const TOO_MANY_STATEMENTS: Refusal = Refusal::Misplaced(
    "too many prepared statements of this session hold tickets; close some, or pass the ticket as \
     a parameter",
);

/// Maximum number of the client's bytes that are sent in the same write as the injected tickets.
const SENT_ALONG_BYTES: usize = 8 * 1024;

/// The text that the server receives in place of a prepared statement that presents a ticket.
const NOTHING_PRESENTED: &str = "set fence.ticket to default";

/// Timeout for reading the server's last messages after its connection has broken.
const LAST_WORDS_WAIT: Duration = Duration::from_secs(2);
