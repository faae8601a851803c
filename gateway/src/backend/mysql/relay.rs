//! Relays one session in both directions, through fixed buffers, until either side ends. When the
//! client presents a ticket, resets its session or changes its account, the server's answer is held
//! until the gateway has updated the session's tickets.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::AsyncWriteExt;
use tokio::time::{Instant, Sleep};

use self::dialog::{Dialog, Held};
use self::loss::{Cause, Loss, Span};
use self::scope::Scope;
use self::tenants::Tenants;
use self::transaction::{Duty, Tickets};
use super::fence::session::{LockWait, Session};
use super::wire::command::{Prepared, Special};
use super::wire::login::LoggedIn;
use super::wire::messages::{self, Refused, Unwelcome};
use super::wire::response::{Violation, report_transaction};
use super::wire::{packet, probe};
use crate::fence::refusal::Refusal;
use crate::limits::{CLEAR_PAUSE_MAX, DRAIN_LOCK_TIMEOUT};
use crate::net::legs::{Allowed, End, Legs, Silent};
use crate::telemetry::health::Changes;

pub(super) mod dialog;
mod keeping;
mod loss;
mod releasing;
mod scope;
pub(super) mod tenants;
mod tickets;
pub(super) mod transaction;

/// The client and server connections of a session, and the protocol state between them.
pub(super) struct Relay {
    legs: Legs,
    dialog: Dialog,
    session: Session,
    patience: Patience,
    findings: Changes,
    /// The session's own tickets, saved while tickets for one transaction replace them.
    suspended: Option<String>,
    /// The outcome of an admission that ran while the server answered its command.
    admitted_early: Option<Result<(), Refusal>>,
    /// The timer after which a kept registration is released.
    kept_until: Option<Pin<Box<Sleep>>>,
    /// Until this time, the session expects successors that would wait for a kept registration.
    contended_until: Option<Instant>,
    /// Whether the triggers have been told to ignore the session's registration.
    is_disowned: bool,
    /// The tickets that a reset restores: those of the login, if they fence the connection.
    login_tickets: String,
}

/// A backoff timer that runs while a holder's statement awaits its answer.
#[derive(Default)]
struct Patience {
    timer: Option<Pin<Box<Sleep>>>,
    pause: Duration,
    /// The sequence number of the server's answer that this timer is waiting for.
    answer: u64,
}

impl Patience {
    /// Becomes ready at exponentially growing intervals while the same answer is awaited.
    fn poll(&mut self, cx: &mut Context<'_>, answer: u64) -> Poll<()> {
        if let Some(timer) = &mut self.timer {
            ready!(timer.as_mut().poll(cx));
            self.timer = None;
            if self.answer == answer {
                self.pause = CLEAR_PAUSE_MAX.min(self.pause * 2);
                return Poll::Ready(());
            }
        }
        if self.answer != answer || self.pause.is_zero() {
            (self.answer, self.pause) = (answer, DRAIN_LOCK_TIMEOUT);
        }
        let timer = self.timer.insert(Box::pin(tokio::time::sleep(self.pause)));
        // Poll the new timer to register this task's waker.
        timer.as_mut().poll(cx)
    }
}

impl Relay {
    pub(super) fn new(login: LoggedIn, session: Session) -> Relay {
        let ahead = [login.done, login.server_ahead].concat();
        let mut dialog = Dialog::new(login.dialect, &login.client_ahead, &ahead);
        dialog.own_account = Some(session.gateway.server.own_account.clone());
        dialog.transaction.is_mariadb = login.is_mariadb;
        dialog.scope = Scope::new(session.can_bind());
        let mut findings = session.gateway.health.changes();
        dialog.tenants = Tenants::new(session.gateway.server.tenants.iter(), &login.schema);
        dialog.tenants.set_unguarded(&findings.open_tenants());
        Relay {
            findings,
            legs: Legs::new(login.client, login.server),
            dialog,
            login_tickets: login
                .tickets
                .filter(|_| session.gateway.server.fences_connections)
                .unwrap_or_default(),
            session,
            patience: Patience::default(),
            suspended: None,
            admitted_early: None,
            kept_until: None,
            contended_until: None,
            is_disowned: false,
        }
    }

    /// Relays until the session ends, forwards the server's last packets, and cleans up.
    pub(super) async fn run(mut self) -> End {
        let end = self.relay().await;
        if matches!(end, End::Server | End::ServerBroke(_))
            && let Err(error) = self.drain_server().await
        {
            tracing::debug!(%error, "cannot forward the server's last packets to the client");
        }
        self.legs.close().await;
        // The server may not have noticed the end yet. A successor needs the registration to end a
        // connection that can still commit, or holds locks.
        let is_done = self.dialog.is_at_rest() && !self.dialog.transaction.locks_tables();
        if is_done || !self.session.is_bound() {
            self.session.end();
        }
        end
    }

    async fn relay(&mut self) -> End {
        loop {
            let scanned = self.scan();
            for refused in self.dialog.take_refusals() {
                self.session.client.refused_by_server(refused.as_refusal());
            }
            if self.dialog.take_gave_up() {
                self.session.end_blockers(LockWait::TimedOut);
            }
            if let Err(violation) = scanned {
                return End::ServerBroke(io::Error::other(violation));
            }
            if let Some((refused, sequence)) = self.dialog.refused() {
                self.note_refused(&refused);
                let answer = messages::refused(sequence, refused);
                if let Err(end) = self.legs.tell_client(&answer).await {
                    return end;
                }
                continue;
            }
            if let Some(tickets) = self.dialog.take_early()
                && let Err(end) = self.admit_early(&tickets).await
            {
                return end;
            }
            if let Some((held, special)) = self.dialog.held() {
                let special = special.clone();
                if let Err(end) = self.finish_command(held, special).await {
                    return end;
                }
                continue;
            }
            if let Some(duty) = self.dialog.take_duty() {
                if let Err(end) = self.perform(duty).await {
                    return end;
                }
                continue;
            }
            if self.needs_recheck()
                && let Err(refusal) = self.session.recheck().await
            {
                return End::Dismissed(refusal.to_string());
            }
            if let Err(end) = poll_fn(|cx| self.poll_relay(cx)).await {
                return end;
            }
        }
    }

    fn note_refused(&mut self, refused: &Refused) {
        let refusal = match refused {
            Refused::Misplaced => {
                let transaction = &self.dialog.transaction;
                let is_manual = self.dialog.answers() > 0 && !transaction.autocommits();
                if (transaction.has_begun() || is_manual) && !self.has_transaction_tickets() {
                    self.lose(Cause::Refused);
                }
                messages::MISPLACED
            }
            Refused::Tickets(refusal) => refusal.clone(),
            Refused::Lost(_) => Refusal::NoTicket {
                resource: "any table".into(),
                wanted: "the lock whose ticket the session has lost".into(),
                presented: Vec::new(),
            },
            Refused::Unguarded(schema) => Refusal::Unavailable(format!(
                "a table of {schema} is not under guard; wait for the end of its restore, or run \
                 `gateway install`"
            )),
            _ => return,
        };
        self.session.client.refused(&refusal, "");
    }

    fn scan(&mut self) -> Result<(), Violation> {
        if self.findings.has_changed() {
            let unguarded = self.findings.open_tenants();
            self.dialog.tenants.set_unguarded(&unguarded);
        }
        let is_fenced = self.session.is_bound() && self.dialog.transaction.tickets != Tickets::Kept;
        self.dialog.allows_xa = !is_fenced && !self.session.gateway.has_rules();
        let scanned = self.dialog.scan();
        // Tickets for one transaction are counted when they are presented.
        if std::mem::take(&mut self.dialog.transaction.has_ended)
            && self.suspended.is_none()
            && !self.session.set.is_empty()
        {
            self.session.gateway.telemetry.count_fenced_transaction();
        }
        scanned
    }

    /// Whether a holder's input is waiting, and its tickets must be checked against a failback
    /// first.
    fn needs_recheck(&self) -> bool {
        !self.dialog.from_client.buffer.all_sent() && self.session.needs_recheck()
    }

    /// Forwards bytes between client and server until the gateway has to intervene.
    fn poll_relay(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), End>> {
        let mut silent = Silent::default();
        loop {
            if self.needs_recheck() {
                return Poll::Ready(Ok(()));
            }
            match self.poll_move(cx, &mut silent) {
                Poll::Ready(moved) => moved?,
                Poll::Pending if !self.dialog.is_answering() => {
                    if self.dialog.is_within_client_packet() {
                        return Poll::Pending;
                    }
                    let duty = ready!(self.poll_release(cx));
                    self.dialog.interpose(duty);
                }
                Poll::Pending => {
                    if !self.session.carries() {
                        return Poll::Pending;
                    }
                    ready!(self.patience.poll(cx, self.dialog.answers()));
                    self.session.end_blockers(LockWait::Ongoing);
                }
            }
            if self.scan().is_err() || self.dialog.has_business() {
                return Poll::Ready(Ok(()));
            }
        }
    }

    fn poll_move(&mut self, cx: &mut Context<'_>, silent: &mut Silent) -> Poll<Result<(), End>> {
        // If the client closes its connection, the server is told only after it has finished its
        // answer.
        let allowed = Allowed {
            hear_client: true,
            end_server: !self.dialog.is_answering(),
            at_rest: self.dialog.is_at_rest(),
        };
        self.session.note_rest(allowed.at_rest);
        let Dialog {
            from_client,
            from_server,
            ..
        } = &mut self.dialog;
        let (up, down) = (&mut from_client.buffer, &mut from_server.buffer);
        let went = self.legs.poll_move(cx, up, down, allowed, silent);
        let nothing_moved = went.is_pending();
        if nothing_moved && self.legs.client_ended() && self.dialog.is_within_client_packet() {
            return Poll::Ready(Err(End::Client));
        }
        went
    }

    /// Updates the session's tickets for a command that the server has executed, and then answers
    /// the client.
    async fn finish_command(&mut self, held: Held, special: Special) -> Result<(), End> {
        let admitted_early = self.admitted_early.take();
        let was_begin = std::mem::take(&mut self.dialog.keeping.is_begin_deferred);
        if held.done.is_none() {
            self.dialog.forward_held();
            self.dialog.keeping.failed();
            if was_begin {
                // The client would take its next statements for a transaction.
                let refused = io::Error::other("the server refused START TRANSACTION");
                return Err(End::ServerBroke(refused));
            }
            if admitted_early.is_some() {
                self.dialog.transaction.tickets = Tickets::Expired;
                self.release().await?;
            }
            match special {
                Special::Show(_) => self.lose_own_tickets(),
                Special::ShowForTransaction(_) => self.lose(Cause::Refused),
                Special::Reset | Special::ChangeUser => {}
            }
            return Ok(());
        }
        let outcome = match special {
            Special::Show(tickets) => self.show_for_connection(&tickets).await,
            Special::ShowForTransaction(tickets) => match admitted_early {
                Some(outcome) => outcome,
                None => self.show_for_transaction(&tickets).await?,
            },
            Special::Reset => {
                self.forget_session().await?;
                match self.dialog.transaction.tickets {
                    Tickets::Kept if self.login_tickets.is_empty() => Ok(()),
                    _ => self.show_for_connection(&self.login_tickets.clone()).await,
                }
            }
            Special::ChangeUser => return self.changed_user(held).await,
        };
        let Err(refusal) = outcome else {
            self.reclaim().await?;
            return self.acknowledge(held).await;
        };
        self.session.client.refused(&refusal, "");
        self.dialog.discard_held();
        self.legs
            .tell_client(&messages::refusal(held.sequence, &refusal))
            .await?;
        if self.session.is_unsettled() {
            return Err(End::Dismissed(refusal.to_string()));
        }
        Ok(())
    }

    /// Answers with the number of tickets as affected rows. The server's own answer has 0 there, so
    /// a client can tell that a gateway has accepted its tickets.
    async fn acknowledge(&mut self, held: Held) -> Result<(), End> {
        let answer = self.dialog.from_server.buffer.filled().get(..held.total);
        let count = self.session.set.tickets().len();
        let mut answer = packet::with_affected_rows(answer.unwrap_or_default(), count);
        if self.dialog.transaction.is_unreported() {
            report_transaction(&mut answer);
        }
        self.dialog.discard_held();
        self.legs.tell_client(&answer).await
    }

    async fn perform(&mut self, duty: Duty) -> Result<(), End> {
        // Flush the server's answer first, so that the client does not wait while the tickets are
        // updated.
        self.legs.tell_client(&[]).await?;
        match duty {
            Duty::Begin => {
                self.execute("start transaction").await?;
                self.dialog.transaction.begun();
                self.dialog.keeping.is_begin_deferred = false;
            }
            Duty::AskStatus => {
                let status = probe::status(&mut self.legs.server, self.dialog.dialect).await;
                let status = status.map_err(End::ServerBroke)?;
                self.dialog.keeping.succeeded(status);
                let had_tickets = self.has_transaction_tickets();
                let transaction = &mut self.dialog.transaction;
                let must_release = transaction.status_after_error(status);
                if had_tickets
                    && transaction.tickets == Tickets::Expired
                    && transaction.may_be_victim
                {
                    self.dialog.loss = Some(Loss::new(Cause::RolledBack, Span::Open));
                }
                if must_release {
                    self.keep_or_release().await?;
                }
            }
            Duty::DeferBegin => {
                let answer = self.dialog.defer_begin();
                self.legs.tell_client(&answer).await?;
            }
            Duty::AnswerRepeated(status) => self.dialog.answer_repeated(status),
            Duty::Release => self.keep_or_release().await?,
            Duty::ReleaseOrRefuse => self.release_for_command().await?,
            Duty::SetMarker => {
                self.execute(probe::SET_MARKER).await?;
                self.dialog.transaction.marker_set();
            }
            Duty::CheckMarker => {
                if self.check_marker().await? {
                    self.keep_or_release().await?;
                }
            }
            Duty::Yield => self.yield_to_successor().await?,
            Duty::Abandon => self.abandon().await?,
            Duty::SetScope => {
                self.execute(scope::SET).await?;
                self.dialog.scope.is_due = false;
            }
        }
        Ok(())
    }

    /// Runs a statement of the gateway's own in the idle session, and returns the status flags.
    async fn execute(&mut self, sql: &str) -> Result<u16, End> {
        let done = probe::execute(&mut self.legs.server, sql, self.dialog.dialect).await;
        done.map_err(End::ServerBroke)
    }

    /// Forgets the state that the server drops when it resets a session.
    async fn forget_session(&mut self) -> Result<(), End> {
        self.dialog.transaction.reset();
        self.dialog.prepared = Prepared::default();
        self.dialog.tenants.reset();
        self.dialog.loss = None;
        self.dialog.scope = Scope::new(self.session.can_bind());
        if self.is_disowned {
            self.execute(releasing::DISOWN).await?;
        }
        Ok(())
    }

    /// Drops the session's tickets after a change of user, and checks that the new account is
    /// allowed.
    async fn changed_user(&mut self, held: Held) -> Result<(), End> {
        self.forget_session().await?;
        self.forget_transaction_tickets();
        let given = self.session.unregister().await;
        // Log the user as unknown, because the gateway has not parsed the name of the new account.
        self.session.client.is_known_as(b"?", b"");
        let welcome = match given {
            Ok(()) => {
                self.session
                    .welcome(&mut self.legs.server, self.dialog.dialect)
                    .await
            }
            Err(refusal) => Err(Unwelcome::Refusal(refusal)),
        };
        self.dialog.scope = Scope::new(self.session.can_bind());
        let welcome = match welcome {
            Ok(()) => self
                .show_for_connection(&self.login_tickets.clone())
                .await
                .map_err(Unwelcome::Refusal),
            refused => refused,
        };
        let Err(unwelcome) = welcome else {
            self.dialog.forward_held();
            return self.reclaim().await;
        };
        self.dialog.discard_held();
        let (answer, reason) = messages::unwelcome(held.sequence, &unwelcome);
        self.legs.tell_client(&answer).await?;
        Err(End::Dismissed(reason))
    }

    /// Forwards the server's last packets, as far as they can be parsed.
    async fn drain_server(&mut self) -> io::Result<()> {
        // Forwarding stops at the first malformed packet.
        let _ = self.dialog.scan();
        self.legs
            .client
            .write_all(self.dialog.from_server.buffer.cleared())
            .await?;
        self.legs.client.flush().await
    }
}
