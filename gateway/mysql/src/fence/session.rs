//! Identifies a MariaDB session by its thread in the server, and admits that thread to the fence.
//! Relays nothing.

use std::ops::{Deref, DerefMut};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use gateway_core::admission::login::{FencedLogin, UserName};
use gateway_core::admission::{lingering, session};
use gateway_core::limits::DRAIN_LOCK_TIMEOUT;
use gateway_core::net::stream::Stream;
use gateway_core::net::tasks;
use gateway_core::net::upstream::CallError;
use gateway_core::telemetry::Client;
use lockd_fence::refusal::Refusal;
use lockd_fence::set::TicketSet;
use lockd_protocol::types::LockName;
use tokio::sync::oneshot;
use tokio::time::Sleep;

use super::admin::abandoned::Origin;
use super::admin::{Applicant, Identity, Purpose, Thread, Watch};
use super::read_locks::Holder;
use crate::limits::{MYSQL_BOUND_LOCKS_MAX, MYSQL_RELEASE_GRACE};
use crate::wire::messages::{self, Unwelcome};
use crate::wire::probe;
use crate::wire::response::Dialect;
use crate::{Gateway, Mysql};

/// The sequence numbers of a session's admissions begin above this value. Their lowest bits are
/// flags: see `fence.is_binding` and `fence.retains`. Every registration of a session binds.
const REGISTRATION_BASE: i64 = 3 << 61;
const FLAGS: i64 = 7;
const BINDING: i64 = 2;
const RETAINS: i64 = 4;

/// The fencing state of a client's session in front of MariaDB or MySQL.
///
/// It wraps the core's session, because a crate cannot add methods to another crate's type.
pub(crate) struct Session(session::Session<Writer>);

impl Deref for Session {
    type Target = session::Session<Writer>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl DerefMut for Session {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.0
    }
}

/// A session's connection to the server, and the state of its tickets in the fence.
pub(crate) struct Writer {
    /// The server's connection ID.
    connection: u32,
    /// The gateway's local port for the connection; `None` for a Unix socket.
    port: Option<u16>,
    /// The server thread that serves this connection, or the reason to refuse its tickets.
    thread: Result<Thread, Refusal>,
    origin: Origin,
    /// The sequence number of the session's latest request for admission.
    registration: i64,
    /// Whether the fence may hold tickets for this session.
    carries: bool,
    /// False if no table of the server had a guard when the session was identified for its login.
    may_have_guards: bool,
    /// Whether the user name or the start-up packet has locks.
    is_bound_by_login: bool,
    binding: Option<Binding>,
    /// The result of a release that is still being retried. Dropping it ends the retries.
    releasing: Option<oneshot::Receiver<()>>,
    /// The login's entry in the list of read locks, from its first such lock on.
    read_lock: Option<Holder>,
}

/// A binding registration whose admission has succeeded.
struct Binding {
    watch: Watch,
    /// The locks of all admissions since the last one that replaced the registration.
    locks: Vec<LockName>,
    /// The registered thread and tickets of a login, unless the fence may also hold other tickets.
    of_login: Option<(Thread, TicketSet)>,
    /// The reason to release the registration, and the time that an open transaction has left.
    revocation: Option<(Refusal, Pin<Box<Sleep>>)>,
}

impl Writer {
    pub(crate) fn new(connection: u32, port: Option<u16>) -> Writer {
        Writer {
            connection,
            port,
            thread: Err(unidentified()),
            origin: Origin::default(),
            registration: REGISTRATION_BASE,
            carries: false,
            may_have_guards: true,
            is_bound_by_login: false,
            binding: None,
            releasing: None,
            read_lock: None,
        }
    }

    /// Creates the writer of a login that the server has refused, for [`Session::make_room`].
    pub(crate) fn unconnected() -> Writer {
        Writer::new(0, None)
    }

    /// Returns the session's server thread if the fence may hold tickets for it.
    fn registered(&self) -> Option<Thread> {
        self.thread.as_ref().ok().copied().filter(|_| self.carries)
    }

    /// Whether `identity` describes this session's connection. The connection was opened before the
    /// server identified it and is queried afterwards, so an equal server name also rules out a
    /// restart in between.
    async fn is(&self, identity: &Identity, server: &mut Stream, dialect: Dialect) -> bool {
        match probe::is_at(
            server,
            dialect,
            &identity.server,
            identity.thread.connection,
        )
        .await
        {
            Ok(Some(is_there)) => return is_there,
            Ok(None) => {}
            Err(error) => {
                tracing::debug!(
                    %error,
                    "cannot find out which server a client's session has reached"
                );
                return false;
            }
        }
        // Without a proxy, the server sees the local port from which the gateway has connected.
        match self.port {
            Some(port) => identity.host.ends_with(&format!(":{port}")),
            None => identity.host == "localhost",
        }
    }

    async fn admit(
        &mut self,
        gateway: &Gateway,
        set: &TicketSet,
        purpose: Purpose,
    ) -> Result<(), Refusal> {
        let thread = self.thread.clone()?;
        if gateway.admin.abandoned.blocks(&self.origin, set) {
            gateway.await_fence().await?;
            let ending = Box::pin(gateway.admin.end_abandoned(thread, &self.origin, set));
            let ended = lingering::timeout(gateway.admission_timeout, ending).await;
            let reason = "a holder's connection from before the switchover has not ended yet";
            ended.map_err(|_| Refusal::Unavailable(reason.into()))??;
        }
        let purpose = match self.is_login_registered(set) {
            true => Purpose::Reuse,
            false => purpose,
        };
        if let Some(binding) = &mut self.binding {
            binding.of_login = None;
        }
        let retains = matches!(purpose, Purpose::Add | Purpose::Retain);
        let flags = BINDING + i64::from(retains) * RETAINS;
        self.registration = (self.registration | FLAGS) + 1 + flags;
        self.carries = true;
        let applicant = Applicant { thread, purpose };
        gateway
            .admit(&gateway.admin, applicant, set, self.registration)
            .await?;
        let binding = self.binding.get_or_insert_with(|| Binding {
            watch: gateway.admin.watch(thread),
            locks: Vec::new(),
            of_login: None,
            revocation: None,
        });
        binding.of_login = (self.is_bound_by_login && !retains).then(|| (thread, set.clone()));
        for ticket in set.tickets() {
            if binding.locks.len() < MYSQL_BOUND_LOCKS_MAX && !binding.locks.contains(&ticket.lock)
            {
                binding.locks.push(ticket.lock.clone());
            }
        }
        Ok(())
    }

    /// Whether a login is still bound by exactly these tickets. No successor can then have been
    /// admitted, so they need no call to the fence, which may have to ask the lock service.
    fn is_login_registered(&self, set: &TicketSet) -> bool {
        let known = self.binding.as_ref().and_then(|it| it.of_login.as_ref());
        known.is_some_and(|(thread, tickets)| self.registered() == Some(*thread) && tickets == set)
    }
}

impl session::Writer for Writer {
    type Server = Mysql;

    async fn register(&mut self, gateway: &Arc<Gateway>, set: &TicketSet) -> Result<(), Refusal> {
        if !self.is_login_registered(set) {
            self.binding.take_if(|it| !it.watch.reuse(set));
        }
        let purpose = match self.binding {
            Some(_) => Purpose::Reuse,
            None => Purpose::Replace,
        };
        self.admit(gateway, set, purpose).await
    }

    async fn release(&mut self, gateway: &Gateway) -> Result<(), CallError> {
        self.binding = None;
        if let Some(thread) = self.registered() {
            let admin = &gateway.admin;
            admin.unregister(thread, self.registration, false).await?;
            self.carries = false;
        }
        Ok(())
    }

    async fn forget(self, gateway: &Gateway) -> Result<(), CallError> {
        let Some(thread) = self.registered() else {
            return Ok(());
        };
        // A bound connection gets here only if it was idle, so no lock of it can fail a batch.
        let may_defer = self.is_bound_by_login && self.binding.is_some();
        let (admin, registration) = (&gateway.admin, self.registration);
        // End the watch now, because it polls the server.
        drop(self);
        if may_defer && admin.defer_release(thread, registration).await {
            return Ok(());
        }
        admin.unregister(thread, registration, true).await
    }
}

impl FencedLogin for Writer {
    fn is_fenced_user(gateway: &Gateway, user: &[u8]) -> bool {
        // The server removes single quotes around a name.
        let unquoted = user.strip_prefix(b"'").and_then(|it| it.strip_suffix(b"'"));
        let mut listed = gateway.server.fenced_users.iter();
        listed.any(|it| it.as_bytes() == unquoted.unwrap_or(user))
    }

    async fn bind_connection(&mut self, _: &Gateway) -> Result<(), Refusal> {
        self.is_bound_by_login = true;
        Ok(())
    }

    async fn tickets_grant_rights(&self, gateway: &Gateway) -> Result<bool, Refusal> {
        let connection = u64::from(self.connection);
        Ok(gateway.has_rules()
            || self.may_have_guards && gateway.admin.has_guards(connection).await?)
    }
}

impl Session {
    pub(crate) fn new(gateway: Arc<Gateway>, writer: Writer, client: Client) -> Session {
        Session(session::Session::new(gateway, writer, client))
    }

    pub(crate) async fn make_room(self, name: &UserName, tickets: Option<&str>) -> bool {
        self.0.make_room(name, tickets).await
    }

    pub(crate) fn end(self) {
        self.0.end();
    }

    /// Whether the fence may hold tickets for this session.
    pub(crate) fn carries(&self) -> bool {
        self.writer.carries
    }

    /// Whether a successor waits for this session's release, or ends its connection.
    pub(crate) fn is_bound(&self) -> bool {
        self.writer.binding.is_some()
    }

    /// Returns the locks whose successors wait for this session.
    pub(crate) fn bound_locks(&self) -> &[LockName] {
        self.writer.binding.as_ref().map_or(&[], |it| &it.locks)
    }

    /// Records whether this session's connection holds a global read lock.
    pub(crate) fn note_read_lock(&mut self, is_held: bool) {
        if is_held && self.writer.read_lock.is_none() {
            self.writer.read_lock = Some(self.gateway.server.read_locks.add());
        }
        if let Some(holder) = &self.writer.read_lock {
            holder.set(is_held.then_some(&self.login));
        }
    }

    /// Ends the session's tickets, and leaves their registration in the fence, unless it cannot be
    /// reused. Returns whether it did. The caller must then forward no statement that uses a table
    /// until it has presented tickets or unregistered.
    pub(crate) fn keep(&mut self) -> bool {
        let registration = self.writer.registration;
        let Some(binding) = self
            .0
            .writer
            .binding
            .as_ref()
            .filter(|_| registration & RETAINS == 0)
        else {
            return false;
        };
        binding
            .watch
            .keep(std::mem::take(&mut self.0.set), registration);
        self.carries_nothing();
        true
    }

    /// Releases the binding registration of a session that is idle and has no uncommitted work.
    /// Returns `false` if that takes too long, and continues in the background.
    pub(crate) async fn unbind(&mut self) -> bool {
        self.carries_nothing();
        self.writer.binding = None;
        let Some(thread) = self.writer.registered() else {
            return true;
        };
        self.writer.carries = false;
        let (gateway, registration) = (Arc::clone(&self.gateway), self.writer.registration);
        let (done, released) = oneshot::channel();
        tasks::spawn(async move {
            while !gateway.admin.try_release(thread, registration).await && !done.is_closed() {}
            // The session may have ended.
            let _ = done.send(());
        });
        let released = self.writer.releasing.insert(released);
        tokio::time::timeout(MYSQL_RELEASE_GRACE, released).await == Ok(Ok(()))
    }

    /// Stops watching the registration of a connection that is being closed, and never releases it.
    /// The successor removes it once the server has ended that connection.
    pub(crate) fn abandon(&mut self) {
        if std::mem::take(&mut self.writer.carries) {
            self.writer.binding = None;
            self.carries_nothing();
        }
    }

    /// Remembers a bound connection that is being closed with unfinished work, in case a switchover
    /// deletes its registration.
    pub(crate) fn note_unfinished(&self) {
        if let Some(thread) = self.writer.registered().filter(|_| self.is_bound()) {
            let (origin, locks) = (self.writer.origin.clone(), self.bound_locks().to_vec());
            self.gateway.admin.abandoned.add(thread, origin, locks);
        }
    }

    /// Becomes ready when the session must give up its registration, and returns the reason. Stays
    /// ready until the registration is released. If the session `is_working`, it first gets a grace
    /// period in which it can commit.
    pub(crate) fn poll_revocation(
        &mut self,
        cx: &mut Context<'_>,
        is_working: bool,
    ) -> Poll<Refusal> {
        let Some(Binding {
            watch, revocation, ..
        }) = &mut self.writer.binding
        else {
            return Poll::Pending;
        };
        let (reason, grace) = match revocation {
            Some(known) => known,
            None => {
                let reason = ready!(watch.poll_notice(cx));
                revocation.insert((reason, Box::pin(tokio::time::sleep(DRAIN_LOCK_TIMEOUT))))
            }
        };
        if is_working {
            ready!(grace.as_mut().poll(cx));
        }
        Poll::Ready(reason.clone())
    }

    /// Whether the open transaction has written, which locks the session's row in the fence so that
    /// its tickets cannot be replaced.
    pub(crate) async fn is_writing(&mut self) -> Result<bool, Refusal> {
        match self.writer.registered() {
            Some(thread) => Ok(self.gateway.admin.is_writing(thread).await?),
            None => Ok(false),
        }
    }

    /// Admits tickets beside the session's earlier ones, which stay even if this fails.
    pub(crate) async fn extend(&mut self, text: &str, purpose: Purpose) -> Result<(), Refusal> {
        let (locks, set) = self.read(text).await?;
        let is_kept = |old| set.tickets().contains(old);
        if purpose == Purpose::Add && !self.set.tickets().iter().all(is_kept) {
            return Err(messages::AFTER_WRITE);
        }
        self.0.writer.admit(&self.0.gateway, &set, purpose).await?;
        let earlier = self.now_carries(text, locks, set);
        self.note_local(&earlier);
        Ok(())
    }

    /// Accepts or refuses a session after a login or a change of user. Admits the locks in its user
    /// name, and `tickets`. A session without locks, tickets and guard rules needs no call to the
    /// fence until it presents a ticket.
    pub(crate) async fn welcome(
        &mut self,
        server: &mut Stream,
        dialect: Dialect,
        name: &UserName,
        tickets: Option<&str>,
    ) -> Result<(), Unwelcome> {
        self.writer.thread = Err(unidentified());
        let is_under_lock = name.claims_locks() || self.has_login();
        let gateway = Arc::clone(&self.gateway);
        let admitting = async {
            if is_under_lock || tickets.is_some() || self.gateway.has_rules() {
                self.identify(server, dialect).await?;
            }
            let shown = match self.log_in(name, tickets).await {
                Ok(()) => self.admit_connection().await,
                refused => refused,
            };
            shown.map_err(match is_under_lock || tickets.is_none() {
                true => Unwelcome::Login,
                false => Unwelcome::Refusal,
            })
        };
        // Every refusal ends the session, so the admission may be cancelled at any point.
        let (read_locks, admin) = (&gateway.server.read_locks, &gateway.admin);
        let behind_itself = read_locks.refusal(&name.claims, admin, &gateway.primary);
        let welcome = tokio::select! {
            biased;
            welcome = admitting => welcome,
            why = behind_itself => Err(Unwelcome::Login(why)),
        };
        if let Err(Unwelcome::Refusal(refusal) | Unwelcome::Login(refusal)) = &welcome {
            self.client.refused_login(refusal, &name.claims);
        }
        welcome
    }

    /// Whether [`Session::identify`] should precede the next admission.
    pub(crate) fn needs_identity(&self) -> bool {
        self.writer.thread.is_err() && !self.writer.carries
    }

    /// Identifies this session's server thread, and checks that its account may be served. Asks on
    /// the session's own connection too, because on another server the same connection number may
    /// belong to another client.
    pub(crate) async fn identify(
        &mut self,
        server: &mut Stream,
        dialect: Dialect,
    ) -> Result<(), Unwelcome> {
        let identity = self.identity(server, dialect).await;
        self.writer.may_have_guards = identity.as_ref().map_or(true, |it| it.may_have_guards);
        self.writer.thread = match &identity {
            Ok(identity) => Ok(identity.thread),
            Err(Unwelcome::Refusal(refusal)) => Err(refusal.clone()),
            Err(_) => Err(Refusal::SUPERUSER),
        };
        identity.map(drop)
    }

    async fn identity(
        &mut self,
        server: &mut Stream,
        dialect: Dialect,
    ) -> Result<Identity, Unwelcome> {
        let session::Session {
            gateway, writer, ..
        } = &mut self.0;
        let connection = u64::from(writer.connection);
        let identity = match writer.registration {
            REGISTRATION_BASE => gateway.admin.identify_newcomer(connection).await,
            _ => gateway.admin.identify(connection).await,
        };
        let identity = identity.map_err(|error| Unwelcome::Refusal(error.into()))?;
        let identity = match identity {
            Some(identity) if writer.is(&identity, server, dialect).await => identity,
            _ => {
                gateway.primary.suspect();
                return Err(Unwelcome::Refusal(Refusal::Unavailable(
                    "this session is not on the server that the gateway's own connections reach \
                     (a failover, or a proxy that shares connections?); connect again"
                        .into(),
                )));
            }
        };
        if identity.user == gateway.server.own_account {
            return Err(Unwelcome::OwnAccount);
        }
        if let Some(rights) = identity
            .excess
            .clone()
            .filter(|_| !gateway.server.allow_superusers)
        {
            return Err(Unwelcome::Superuser(rights));
        }
        writer.origin = Origin {
            server: identity.server.clone(),
            changes: gateway.primary.changes(),
        };
        Ok(identity)
    }
}

fn unidentified() -> Refusal {
    Refusal::Unavailable(
        "the gateway could not identify this session on the server; connect again".into(),
    )
}
