//! A gateway in front of a server that has a fence of its own: the code shared by PostgreSQL,
//! MariaDB and Redis. Their differences are behind [`Backend`].

use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::{Duration, Instant};

use lockd_fence::continuity::Term;
use lockd_fence::limits::TICKETS_PER_SESSION_MAX;
use lockd_fence::refusal::Refusal;
use lockd_fence::set::{TicketSet, VerifiedTicket};
use tokio::io::AsyncWriteExt;
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;

use crate::admission::eager::EagerFence;
use crate::admission::failback::Failback;
use crate::admission::lingering::{self, Attended, Bounds, ServerTurn, Waiting};
use crate::admission::lost_holders::{Holders, LostHolders};
use crate::admission::patience::Patience;
use crate::admission::steps::{self, Answer, Fence};
use crate::admission::sweep::{self, Marks};
use crate::admission::unconfirmed::Unconfirmed;
use crate::admission::{accept, stalled_ticket};
use crate::config::{Config, Policy};
use crate::limits::{
    HOLDERS_PAUSE, HOLDERS_PAUSE_MAX, IDLE_SEARCH_PAUSE, PRIMARY_WAIT, SERVER_CONNECTIONS_ASSUMED,
};
use crate::lock_service::Cell;
use crate::lock_service::tickets::Tickets;
use crate::net::buffer::budget::Share;
use crate::net::listen::{Entrance, Peer, Serving};
use crate::net::phase::Phase;
use crate::net::stream::Stream;
use crate::net::tls::{self, TlsError};
use crate::net::topology::Primary;
use crate::net::upstream::CallError;
use crate::net::wire::Wire;
use crate::rules::{Guard, LockPattern};
use crate::section::Section;
use crate::telemetry::health::FenceHealth;
use crate::telemetry::watched::{Listing, Looking, Watched};
use crate::telemetry::{LockFence, Outcome, Report, Selection, Telemetry, sort_newest_first};

/// A kind of server that has a fence, with the gateway's state for that kind.
pub trait Backend: Sized + Send + Sync + 'static {
    /// The type of the configuration section for this kind of server.
    type Section: Section;
    /// The gateway's own connections to the server.
    type Admin: Send + Sync;

    /// The backend's name in metrics.
    const KIND: &'static str;
    /// Protocols that clients may ask for in a TLS handshake.
    const ALPN: &'static [&'static [u8]] = &[];
    /// How many connections are accepted beyond `connections`. If there are any, the backend has to
    /// limit its sessions itself.
    const SPARE_CONNECTIONS: usize = 0;
    /// Most tickets that one session may carry.
    const TICKETS_MAX: usize = TICKETS_PER_SESSION_MAX;

    fn guards(section: &Self::Section) -> Vec<Guard>;

    fn new(config: &Config, section: &Self::Section) -> Result<Self, TlsError>;

    /// Builds the gateway's own connections, which are opened on first use.
    fn admin(section: &Self::Section, telemetry: Arc<Telemetry>) -> Result<Self::Admin, TlsError>;

    /// Like [`Backend::admin`], for a command that only reads the fence.
    fn reader(section: &Self::Section, telemetry: Arc<Telemetry>) -> Result<Self::Admin, TlsError> {
        Self::admin(section, telemetry)
    }

    /// Takes over the state that must outlast a configuration reload or a change of the primary.
    fn inherit(_admin: &mut Self::Admin, _earlier: &Self::Admin) {}

    /// Shares the connections of a predecessor whose sessions continue on the same server, if both
    /// log in alike. Otherwise each reload would add a set of connections.
    fn share_connections(_admin: &Self::Admin, _earlier: &Self::Admin) {}

    /// Closes idle connections. Only the instance `newest`, which serves new clients, and those
    /// instances that share its connections keep a reserve.
    fn close_idle(admin: &Self::Admin, newest: &Self::Admin) -> impl Future<Output = ()> + Send;

    /// Checks that the server is reachable and its fence is usable.
    fn ping(admin: &Self::Admin) -> impl Future<Output = Result<(), CallError>> + Send;

    /// Returns the reason why holders have been waiting for a check that is specific to this kind
    /// of server, if they have.
    fn why_not_ready(_admin: &Self::Admin) -> Option<String> {
        None
    }

    /// Returns the server's connection limit, if the gateway has read it.
    fn max_connections(_admin: &Self::Admin) -> Option<usize> {
        None
    }

    /// Returns the highest token admitted for each lock, sorted by lock.
    fn fences(
        admin: &Self::Admin,
    ) -> impl Future<Output = Result<Vec<LockFence>, CallError>> + Send;

    /// Has the server select marks, in any order. Returns `None` if it cannot do that.
    fn select(
        admin: &Self::Admin,
        selection: &Selection,
    ) -> impl Future<Output = Result<Option<Vec<LockFence>>, CallError>> + Send;

    fn is_behind(
        admin: &Self::Admin,
        presented: &VerifiedTicket,
    ) -> impl Future<Output = Result<bool, CallError>> + Send;

    fn close(
        gateway: &Gateway<Self>,
        set: &TicketSet,
    ) -> impl Future<Output = Result<(), Refusal>> + Send;

    /// Serves one client, from its first byte to the end of its session.
    fn serve_client(
        gateway: Arc<Gateway<Self>>,
        stream: Wire,
        peer: Peer,
    ) -> impl Future<Output = ()> + Send;

    /// Runs periodic maintenance while the gateway serves.
    fn maintain(_gateway: &Gateway<Self>) -> impl Future<Output = ()> + Send {
        std::future::ready(())
    }
}

/// A gateway in front of one server.
pub struct Gateway<S: Backend> {
    pub server: S,
    pub admin: S::Admin,
    pub tickets: Tickets,
    pub(super) cell: Arc<dyn Cell>,
    /// The lock patterns of all guard rules.
    locks: Vec<LockPattern>,
    pub tls: Option<TlsAcceptor>,
    pub(crate) requires_tls: bool,
    connections: usize,
    pub handshake_timeout: Duration,
    pub admission_timeout: Duration,
    stall_timeout: Duration,
    sweep_interval: Option<Duration>,
    waiting: Waiting,
    lost_holders: LostHolders,
    pub telemetry: Arc<Telemetry>,
    pub health: Arc<FenceHealth>,
    pub primary: Arc<Primary>,
    /// The gateway's own horizon, and the term in which it applies.
    failback: Mutex<(Term, Arc<Failback>)>,
    newest: Arc<Mutex<Option<Newest<S>>>>,
}

/// The gateway instance that takes new clients. A configuration reload or a new primary starts
/// another instance.
struct Newest<S: Backend> {
    gateway: Weak<Gateway<S>>,
    phase: watch::Sender<Phase>,
}

/// Why a client got no session.
pub enum NoSession {
    /// The client gets no further message: it has been notified already, or cannot be. Contains the
    /// reason for the log.
    Quiet(String),
    /// The client is refused with this message. Also contains the reason for the log.
    Tell(Stream, Vec<u8>, String),
}

impl<S: Backend> Gateway<S> {
    /// Builds a gateway that is not yet serving.
    ///
    /// # Errors
    /// [`TlsError`] if a certificate or key cannot be used.
    pub fn new(
        config: &Config,
        section: &S::Section,
        tickets: impl Into<Tickets>,
        cell: Arc<dyn Cell>,
    ) -> Result<Gateway<S>, TlsError> {
        let seen = (telemetry::<S>(config.policy, section), Arc::default());
        Gateway::with(config, section, tickets.into(), cell, seen)
    }

    /// Builds this gateway's successor for a new configuration.
    pub(crate) fn successor(
        &self,
        config: &Config,
        section: &S::Section,
    ) -> Result<Gateway<S>, TlsError> {
        let seen = (Arc::clone(&self.telemetry), Arc::clone(&self.health));
        let (tickets, cell) = (self.tickets.clone(), Arc::clone(&self.cell));
        let mut next = Gateway {
            primary: Arc::clone(&self.primary),
            waiting: self.waiting.clone(),
            lost_holders: self.lost_holders.clone(),
            newest: Arc::clone(&self.newest),
            ..Gateway::with(config, section, tickets, cell, seen)?
        };
        S::inherit(&mut next.admin, &self.admin);
        self.telemetry.count_by(in_words::<S>(section));
        Ok(next)
    }

    fn with(
        config: &Config,
        section: &S::Section,
        tickets: Tickets,
        cell: Arc<dyn Cell>,
        (telemetry, health): (Arc<Telemetry>, Arc<FenceHealth>),
    ) -> Result<Gateway<S>, TlsError> {
        let tls = match &config.tls {
            Some(files) => Some(TlsAcceptor::from(tls::acceptor(files, S::ALPN)?)),
            None => None,
        };
        let guards = S::guards(section).into_iter();
        Ok(Gateway {
            server: S::new(config, section)?,
            admin: S::admin(section, Arc::clone(&telemetry))?,
            tickets,
            cell,
            locks: guards.map(|guard| guard.pattern).collect(),
            tls,
            requires_tls: config.requires_tls,
            connections: config.connections,
            handshake_timeout: config.handshake_timeout,
            admission_timeout: config.admission_timeout,
            stall_timeout: config.stall_timeout,
            sweep_interval: config.sweep_interval,
            telemetry,
            health,
            primary: Arc::default(),
            failback: Mutex::default(),
            waiting: Waiting::default(),
            lost_holders: LostHolders::default(),
            newest: Arc::default(),
        })
    }

    /// Returns the gateway's own connections to the server.
    #[must_use]
    pub fn admin(&self) -> &S::Admin {
        &self.admin
    }

    /// Returns the gateway's clients, its refusals, and the holders that were fenced out.
    #[must_use]
    pub fn report(&self) -> Report {
        self.telemetry.report()
    }

    /// Whether the configuration has any guard rule.
    #[must_use]
    pub fn has_rules(&self) -> bool {
        !self.locks.is_empty()
    }

    /// Serves clients until the future is dropped.
    pub fn serve(self: Arc<Gateway<S>>, entrance: impl Into<Entrance>) -> Serving {
        self.accept(entrance.into())
    }

    fn accept(self: Arc<Gateway<S>>, entrance: Entrance) -> Serving {
        self.become_newest(entrance.phase.clone());
        Box::pin(async move {
            let serve_client = |stream, peer| S::serve_client(Arc::clone(&self), stream, peer);
            let most = self.connections + S::SPARE_CONNECTIONS;
            let accept = accept::serve(entrance, most, self.as_ref(), serve_client);
            let chores = async {
                tokio::join!(S::maintain(&self), self.keep_closing_idle());
            };
            tokio::select! {
                () = accept => {}
                () = chores => {}
            }
        })
    }

    fn become_newest(self: &Arc<Gateway<S>>, phase: watch::Sender<Phase>) {
        let mut newest = self.newest.lock().unwrap_or_else(PoisonError::into_inner);
        // If the server has changed, the process has stopped the predecessor instead.
        if let Some(earlier) = newest.as_ref()
            && matches!(*earlier.phase.borrow(), Phase::Replaced)
            && let Some(earlier) = earlier.gateway.upgrade()
        {
            S::share_connections(&self.admin, &earlier.admin);
        }
        let gateway = Arc::downgrade(self);
        *newest = Some(Newest { gateway, phase });
    }

    /// Closes this instance's idle connections to the server, until the future is dropped.
    async fn keep_closing_idle(&self) {
        loop {
            tokio::time::sleep(IDLE_SEARCH_PAUSE).await;
            let newest = self.newest_instance();
            S::close_idle(&self.admin, &newest.as_deref().unwrap_or(self).admin).await;
        }
    }

    fn newest_instance(&self) -> Option<Arc<Gateway<S>>> {
        let newest = self.newest.lock().unwrap_or_else(PoisonError::into_inner);
        newest.as_ref().and_then(|it| it.gateway.upgrade())
    }

    /// Holds a new client until there is a primary server, and returns the gateway instance for
    /// that primary. Fails with the reason if no primary appears in time.
    pub async fn at_primary(
        self: &Arc<Gateway<S>>,
        client: &mut Wire,
    ) -> Result<Arc<Gateway<S>>, String> {
        self.primary.present(PRIMARY_WAIT).await?;
        let newest = self.newest.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(newest) = newest.as_ref()
            && let Some(gateway) = newest.gateway.upgrade()
        {
            client.set_phases(newest.phase.subscribe());
            return Ok(gateway);
        }
        Ok(Arc::clone(self))
    }

    /// Like [`Gateway::at_primary`], but first outwaits a stall. Appends the client's early input
    /// to `ahead`.
    pub async fn after_stall(
        self: &Arc<Gateway<S>>,
        client: &mut impl Attended,
        ahead: &mut Vec<u8>,
    ) -> Result<Arc<Gateway<S>>, String> {
        let (changes, outwait) = (self.primary.changes(), || lingering::outwait(&self.primary));
        match lingering::attend(client, ahead, outwait()).await {
            Ok(()) => {}
            Err(why) if self.primary.changes() == changes => return Err(why),
            // A failover stops this instance, and the client moves to the next one.
            Err(_) => drop(timeout(PRIMARY_WAIT, outwait()).await),
        }
        self.at_primary(client.wire()).await
    }

    /// Returns whether a client must be refused because it came over TCP without TLS.
    pub fn lacks_tls(&self, client: &Stream) -> bool {
        self.requires_tls && matches!(client, Stream::Plain(wire) if wire.tcp().is_some())
    }

    /// Waits for a session to begin, up to the handshake timeout, which [`lingering`] can extend.
    /// Sends a refused client the reason.
    pub async fn begun<T>(
        &self,
        peer: Peer,
        beginning: impl Future<Output = Result<T, NoSession>> + Unpin,
    ) -> Option<T> {
        let beginning = async {
            let begun = lingering::timeout(self.handshake_timeout, beginning).await;
            if !matches!(begun, Ok(Ok(_)))
                && let Some(why) = lingering::why_not_extended()
            {
                self.waiting.log_failure(peer, why);
            }
            begun
        };
        let bounds = Bounds {
            peer,
            patience: self.patience(),
            primary: Arc::clone(&self.primary),
            waiting: self.waiting.clone(),
            connections: self.connections,
            server_connections: S::max_connections(&self.admin)
                .unwrap_or(SERVER_CONNECTIONS_ASSUMED),
        };
        match Box::pin(lingering::scope(bounds, beginning)).await {
            Ok(Ok(session)) => return Some(session),
            Ok(Err(NoSession::Quiet(reason))) => tracing::debug!(
                %peer,
                reason,
                "a client's connection ended before its session began"
            ),
            Ok(Err(NoSession::Tell(client, message, reason))) => {
                tracing::info!(%peer, reason, "a client was refused");
                self.dismiss(client, &message).await;
            }
            Err(_) => tracing::debug!(
                %peer,
                "a client's login took too long, so its connection was closed"
            ),
        }
        None
    }

    /// Returns how long a client's request may wait for a stalled server.
    pub fn longest_wait(&self) -> Duration {
        self.stall_timeout.max(self.handshake_timeout)
    }

    /// Returns a new session's share of the memory for large messages.
    pub fn share(&self) -> Share {
        Share::new(self.admission_timeout).outwaiting(&self.primary, self.stall_timeout)
    }

    pub(super) fn patience(&self) -> Patience {
        Patience {
            handshake_timeout: self.handshake_timeout,
            admission_timeout: self.admission_timeout,
            stall_timeout: self.stall_timeout,
        }
    }

    /// Ends a client's connection with this message.
    pub async fn dismiss(&self, mut client: Stream, message: &[u8]) {
        let writing = async {
            client.write_all(message).await?;
            client.shutdown().await
        };
        // The connection ends whether or not the client reads the message.
        let _ = timeout(self.handshake_timeout, writing).await;
    }

    /// Fails while there is no primary, or its fence cannot take tickets.
    pub fn require_fence(&self) -> Result<(), Refusal> {
        let reason = self.primary.absence();
        let reason = reason.or_else(|| self.health.ticket_objection());
        reason.map_or(Ok(()), |reason| Err(Refusal::Unavailable(reason)))
    }

    /// Like [`Gateway::require_fence`], but first outwaits a stall.
    pub async fn await_fence(&self) -> Result<(), Refusal> {
        if self.primary.absence().is_some() {
            if lingering::is_login() {
                Box::pin(lingering::outwait(&self.primary)).await;
            } else if self.primary.is_stalled() {
                Box::pin(stalled_ticket::outwait(&self.primary, self.patience())).await?;
            }
        }
        self.require_fence()
    }

    /// Checks the tickets against a failback, and then admits them with [`steps::run`].
    pub async fn admit<A: Answer, F: Fence<A> + Sync>(
        &self,
        fence: &F,
        session: F::Session,
        set: &TicketSet,
        registration: i64,
    ) -> Result<A::Passes, Refusal> {
        let (cell, timeout) = (self.cell.as_ref(), self.admission_timeout);
        self.await_fence().await?;
        let mut failback = None;
        if self.may_have_failed_back() {
            let begun = Instant::now();
            let checked = Box::pin(self.await_failback_check(set)).await;
            let (_, checked) = checked.map_err(Refusal::from).inspect_err(|refusal| {
                let outcome = Outcome::Refused(refusal.code());
                self.telemetry.metrics.admission(outcome, begun.elapsed());
            })?;
            failback = Some(checked);
        }
        let admitted = steps::run(fence, cell, session, set, registration, timeout).await;
        match (&admitted, failback) {
            (Ok(_), Some(failback)) => failback.note_admitted(set),
            (Err(Refusal::Unavailable(_)), _) => self.primary.suspect(),
            _ => {}
        }
        admitted.inspect(|_| self.health.admitted.notify_one())
    }

    pub(super) fn may_have_failed_back(&self) -> bool {
        self.primary.primary_probe.is_required() || self.primary.has_returned()
    }

    /// Like [`Gateway::check_for_failback`], but a login outwaits a stall.
    pub(super) async fn await_failback_check(
        &self,
        set: &TicketSet,
    ) -> Result<(Term, Arc<Failback>), Unconfirmed> {
        let probe = &self.primary.primary_probe;
        loop {
            let _turn = probe.is_late().then(ServerTurn::begin);
            match self.check_for_failback(set.tickets()).await {
                Err(Unconfirmed::SilentServer(_)) if probe.is_late() && lingering::extend() => {}
                checked => return checked,
            }
        }
    }

    /// Waits for a term if one is required, and runs [`Failback::check`] in it. Each of the two
    /// steps has the timeout of an admission.
    pub(super) async fn check_for_failback(
        &self,
        tickets: &[VerifiedTicket],
    ) -> Result<(Term, Arc<Failback>), Unconfirmed> {
        let (primary_probe, patience) = (&self.primary.primary_probe, self.admission_timeout);
        let term = timeout(patience, primary_probe.wait_for_term()).await;
        let term = term.map_err(|_| Unconfirmed::SilentServer(primary_probe.why_no_term()))?;
        let failback = {
            let mut current = self.failback.lock().unwrap_or_else(PoisonError::into_inner);
            if current.0 != term {
                *current = (term, Arc::default());
            }
            Arc::clone(&current.1)
        };
        let checked = timeout(patience, failback.check(self.cell.as_ref(), tickets)).await;
        match checked {
            Ok(Ok(())) => Ok((term, failback)),
            Ok(Err(Refusal::Unavailable(reason))) => Err(Unconfirmed::SilentCell(reason)),
            Ok(Err(refusal)) => Err(Unconfirmed::Refused(refusal)),
            Err(_) => Err(Unconfirmed::SilentCell(
                "the lock service does not answer".into(),
            )),
        }
    }

    /// Removes old marks periodically, until the future is dropped.
    pub async fn sweep(&self, marks: &impl Marks) {
        sweep::run(marks, &self.cell, &self.telemetry, self.sweep_interval).await;
    }

    /// Ends the long transactions of lost holders, until the future is dropped.
    pub async fn end_lost_holders(&self, fence: &impl Holders) {
        let mut pause = HOLDERS_PAUSE;
        loop {
            tokio::time::sleep(pause).await;
            let newest = self.newest_instance();
            let is_replaced = newest.is_some_and(|it| !std::ptr::eq(&raw const *it, self));
            if is_replaced || self.require_fence().is_err() {
                continue;
            }
            let looking = self.lost_holders.look(fence, &self.cell, &self.telemetry);
            pause = match Box::pin(looking).await {
                Ok(()) => HOLDERS_PAUSE,
                Err(error) => {
                    tracing::debug!(%error, "cannot look for the transactions of lost holders");
                    HOLDERS_PAUSE_MAX.min(2 * pause)
                }
            };
        }
    }
}

/// Builds the telemetry of a gateway in front of this server.
pub fn telemetry<S: Backend>(policy: Policy, section: &S::Section) -> Arc<Telemetry> {
    Telemetry::new(S::KIND, policy, in_words::<S>(section))
}

/// Returns the selected marks, newest first.
pub async fn select<S: Backend>(
    admin: &S::Admin,
    selection: &Selection,
) -> Result<Vec<LockFence>, CallError> {
    if let Some(mut fences) = S::select(admin, selection).await? {
        sort_newest_first(&mut fences);
        return Ok(fences);
    }
    let listed = S::fences(admin).await?;
    selection.among(listed).map_err(CallError::Unsupported)
}

/// Returns each guarded resource and its locks, as text.
fn in_words<S: Backend>(section: &S::Section) -> impl Iterator<Item = (String, String)> {
    let guards = S::guards(section).into_iter();
    guards.map(|guard| (guard.resource, guard.locks))
}

impl<S: Backend> EagerFence for Gateway<S> {
    fn locks(&self) -> Vec<LockPattern> {
        match self.has_rules() {
            true => self.locks.clone(),
            false => vec![LockPattern::Prefix(String::new())],
        }
    }

    async fn is_behind(&self, presented: &VerifiedTicket) -> Result<bool, Refusal> {
        Ok(S::is_behind(&self.admin, presented).await?)
    }

    async fn close(&self, set: &TicketSet) -> Result<(), Refusal> {
        S::close(self, set).await
    }
}

impl<S: Backend> Watched for Gateway<S> {
    fn telemetry(&self) -> &Arc<Telemetry> {
        &self.telemetry
    }

    fn fences(&self) -> Listing<'_> {
        Box::pin(async {
            S::fences(&self.admin)
                .await
                .map_err(|error| error.to_string())
        })
    }

    fn select<'a>(&'a self, selection: &'a Selection) -> Listing<'a> {
        Box::pin(async {
            let selected = select::<S>(&self.admin, selection).await;
            selected.map_err(|error| error.to_string())
        })
    }

    fn look(&self) -> Looking<'_> {
        Box::pin(async {
            match S::ping(&self.admin).await {
                // The server is up, and work without a ticket needs no fence.
                Err(error) if error.is_refusal() && !self.has_rules() => Ok(()),
                answer => answer.map_err(|error| error.to_string()),
            }
        })
    }

    fn why_not_ready(&self) -> Option<String> {
        let for_all = self.primary.primary_probe.why_not_ready();
        for_all.or_else(|| S::why_not_ready(&self.admin))
    }

    fn health(&self) -> Option<&Arc<FenceHealth>> {
        Some(&self.health)
    }

    fn primary(&self) -> Option<&Arc<Primary>> {
        Some(&self.primary)
    }
}
