//! Identifies a PostgreSQL session to the fence, by its backend or by its passes, and admits it.
//! Relays nothing.

use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use gateway_core::admission::login::FencedLogin;
use gateway_core::admission::login::UserName;
use gateway_core::admission::session::{self, Writer as _};
use gateway_core::net::phase::ServerProcess;
use gateway_core::net::upstream::CallError;
use gateway_core::telemetry::Client;
use lockd_fence::continuity::Term;
use lockd_fence::refusal::Refusal;
use lockd_fence::set::TicketSet;

use super::admin::batches::Registration;
use super::identity::Facts;
use super::incarnation::{Backend, Incarnation, Reached};
use super::remembered::Origin;
use super::roster::Handle;
use crate::config::{FenceMode, Unguarded};
use crate::fence::admitting;
use crate::fence::identity;
use crate::limits::{FORGET_PAUSE_FIRST, FORGET_PAUSE_MAX};
use crate::wire::messages::significant;
use crate::{Gateway, Postgres};

/// The fencing state of a client's session in front of PostgreSQL.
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

/// The number from which the registrations of a fenced connection count. Must agree with
/// `fence.covers_connection`.
const FENCED_REGISTRATIONS_FROM: i64 = 1 << 62;

const NO_PIN: &str = "the fence in this database is missing, damaged, or older than that of \
                      release 0.11.0; run `gateway check`, and then `gateway install`";

/// A session's identity, and the state of its tickets in the fence.
pub(crate) struct Writer {
    facts: Facts,
    pub(crate) handle: Arc<Handle>,
    /// Whether the session is known to be one that can be fenced.
    is_identified: bool,
    /// The session's own backend, if it has one.
    backend: Option<Backend>,
    /// The passes to inject before each transaction, in the format of `fence.admit`; may be empty.
    passes: String,
    /// The sequence number of the session's latest request for admission.
    registration: i64,
    /// The sequence number under which this session last registered tickets with the fence
    /// successfully.
    succeeded: i64,
    /// Whether an admission ended without an answer, so that its batch may still register a ticket
    /// for this session's backend.
    is_in_doubt: bool,
}

impl Writer {
    pub(crate) fn new(facts: Facts, cancel_key: Vec<u8>) -> Writer {
        Writer {
            facts,
            handle: Handle::new(cancel_key),
            is_identified: false,
            backend: None,
            passes: String::new(),
            registration: 0,
            succeeded: 0,
            is_in_doubt: false,
        }
    }

    /// Returns the server process that the session has reached, if it is known.
    pub(crate) fn server_process(&self) -> Option<ServerProcess> {
        let server = self.facts.reached?.server;
        Some(ServerProcess::of(&server.to_string()))
    }

    /// Builds the writer of a login that the server has refused, for `Session::make_room`.
    pub(crate) fn without_connection() -> Writer {
        Writer {
            is_identified: true,
            ..Writer::new(Facts::default(), Vec::new())
        }
    }

    /// Fails with the reason if the session cannot be fenced now. Asks the server only until it has
    /// succeeded.
    pub(crate) async fn identify(&mut self, gateway: &Gateway) -> Result<(), Refusal> {
        if !self.is_identified {
            self.backend = Box::pin(identity::identify(gateway, self.facts)).await?;
            self.is_identified = true;
        }
        Ok(())
    }

    /// Fails with the reason if no ticket of this session can be admitted now.
    async fn require_fence(&mut self, gateway: &Gateway) -> Result<(), Refusal> {
        self.identify(gateway).await?;
        match gateway.admin.has_pin().await? {
            true => Ok(()),
            false => Err(Refusal::Unavailable(NO_PIN.into())),
        }
    }

    /// Returns the session's connection as the server saw it at the login.
    pub(crate) fn reached(&self) -> Option<Reached> {
        self.facts.reached
    }

    /// Whether the login reached a backend itself. A pooler announces a process ID of its own.
    pub(crate) fn has_own_backend(&self) -> bool {
        let Facts { reached, pid, .. } = self.facts;
        reached.is_some_and(|it| Some(it.pid) == pid)
    }

    /// Returns the server that the session's connection reached at its login.
    fn server(&self) -> Option<Incarnation> {
        self.facts.reached.map(|reached| reached.server)
    }

    /// Returns the session's backend if the fence may hold tickets for it that must be removed.
    /// Passes are never removed here, because other sessions may have the same ticket.
    fn registered(&self) -> Option<Backend> {
        self.backend.filter(|_| self.registration > 0)
    }

    /// If the session's last admission has an unknown outcome, waits until its batch can no longer
    /// take effect, so that the session's calls stay in order.
    async fn wait_for_last_admission(&mut self, gateway: &Gateway) -> Result<(), CallError> {
        if let Some(backend) = self.registered().filter(|_| self.is_in_doubt) {
            gateway.admin.wait_for_batches(backend.server).await?;
        }
        self.is_in_doubt = false;
        Ok(())
    }
}

impl session::Writer for Writer {
    type Server = Postgres;

    async fn register(&mut self, gateway: &Arc<Gateway>, set: &TicketSet) -> Result<(), Refusal> {
        let server = &gateway.server;
        self.require_fence(gateway).await?;
        if server.mode == FenceMode::Transaction {
            self.passes = admitting::obtain_passes(gateway, self.server(), set).await?;
            return Ok(());
        }
        let Some(backend) = self.backend else {
            return Err(Refusal::Unavailable(
                "the server did not report the process ID of this session's backend; behind a \
                 pooler the gateway needs postgres.mode = \"transaction\""
                    .into(),
            ));
        };
        self.wait_for_last_admission(gateway).await?;
        self.registration = self.registration.max(FENCED_REGISTRATIONS_FROM) + 1;
        let registration = Registration {
            backend,
            number: self.registration,
            first: self.succeeded,
        };
        self.is_in_doubt = true;
        let admitted = admitting::register_backend(gateway, registration, &self.handle, set).await;
        self.is_in_doubt = matches!(admitted, Err(Refusal::Unavailable(_)));
        admitted?;
        self.succeeded = self.registration;
        Ok(())
    }

    async fn release(&mut self, gateway: &Gateway) -> Result<(), CallError> {
        self.passes.clear();
        self.wait_for_last_admission(gateway).await?;
        let Some(backend) = self.registered() else {
            return Ok(());
        };
        // Leave the roster first, or a check could take the release for a loss. The session is
        // idle, and ends if the release fails.
        gateway.admin.roster().remove(backend);
        gateway.admin.unregister(backend, self.registration).await
    }

    async fn forget(mut self, gateway: &Gateway) -> Result<(), CallError> {
        self.wait_for_last_admission(gateway).await?;
        let Some(backend) = self.registered() else {
            return Ok(());
        };
        let mut pause = FORGET_PAUSE_FIRST;
        while !gateway.admin.forget(backend, self.registration).await? && pause < FORGET_PAUSE_MAX {
            tokio::time::sleep(pause).await;
            pause *= 2;
        }
        Ok(())
    }
}

impl FencedLogin for Writer {
    fn is_fenced_user(gateway: &Gateway, user: &[u8]) -> bool {
        let mut listed = gateway.server.fenced_users.iter();
        listed.any(|it| significant(it.as_bytes()) == significant(user))
    }

    async fn bind_connection(&mut self, gateway: &Gateway) -> Result<(), Refusal> {
        self.require_fence(gateway).await
    }

    async fn tickets_grant_rights(&self, gateway: &Gateway) -> Result<bool, Refusal> {
        let is_configured = gateway.has_rules() || gateway.server.unguarded == Unguarded::ReadOnly;
        Ok(is_configured || gateway.admin.has_guards(self.server()).await?)
    }

    fn only_observes_rights(gateway: &Gateway) -> bool {
        gateway.server.observes && gateway.server.unguarded != Unguarded::ReadOnly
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

    /// Returns the passes to inject before each transaction; may be empty.
    pub(crate) fn passes(&self) -> &str {
        &self.writer.passes
    }

    /// Whether the session's tickets are injected before its transactions. If so, the server
    /// connection may be shared through a pooler.
    pub(crate) fn injects(&self) -> bool {
        self.gateway.server.mode == FenceMode::Transaction
    }

    /// Admits tickets for one transaction, and leaves the session's own tickets as they are.
    /// Returns their passes in the format of `fence.admit`, and the verified tickets.
    pub(crate) async fn admit_for_transaction(
        &mut self,
        text: &str,
    ) -> Result<(String, TicketSet), Refusal> {
        let gateway = &self.0.gateway;
        let forget = |_: &Refusal| gateway.admin.passes.remove(text);
        let mut set = gateway.tickets.read(text).await.inspect_err(forget)?;
        if self.adds_login() {
            set = set.with(&self.login)?;
        }
        if set.is_empty() {
            return Ok((String::new(), set));
        }
        self.0.writer.require_fence(gateway).await?;
        // Read the term first: one that begins during the admission has not checked the tickets.
        let origin = self.origin();
        let passes = admitting::obtain_passes(gateway, self.writer.server(), &set);
        let admitted = (passes.await.inspect_err(forget)?, set);
        if let Some(origin) = origin {
            gateway.admin.passes.insert(text, origin, admitted.clone());
        }
        self.note_local(&admitted.1);
        Ok(admitted)
    }

    /// Whether the login's locks must be added to the tickets for one transaction. While a
    /// transaction has tickets of its own, the triggers of guard rules see only those.
    fn adds_login(&self) -> bool {
        self.has_login() && self.gateway.has_rules()
    }

    /// Returns the last result of [`Session::admit_for_transaction`] for this text, in any session,
    /// if its pin is the only check that it needs. A caller that uses it must call `note_local`.
    pub(crate) fn remembered(&self, text: &str) -> Option<Arc<(String, TicketSet)>> {
        let gateway = &self.gateway;
        let admitted = gateway.admin.passes.get(text, self.origin()?)?;
        (gateway.tickets.is_verified(text) && gateway.require_fence().is_ok()).then_some(admitted)
    }

    /// Makes the next presentation of this text take an admission, because its pin has failed.
    pub(crate) fn forget_passes(&self, text: &str) {
        self.gateway.admin.passes.remove(text);
    }

    /// Returns the session's server and the current term, if the session may use remembered passes.
    fn origin(&self) -> Option<Origin> {
        let probe = &self.gateway.primary.primary_probe;
        let term = match probe.is_required() {
            true => probe.term()?,
            false => Term::default(),
        };
        let server = self.writer.server()?;
        let is_usable = self.writer.is_identified && !self.adds_login();
        is_usable.then_some(Origin { server, term })
    }

    /// Whether the session is read-only while it carries no tickets.
    pub(crate) fn is_read_only_without_tickets(&self) -> bool {
        self.gateway.server.unguarded == Unguarded::ReadOnly
    }

    /// Whether the session has tickets and none is stale. Assumes so if the query to the fence
    /// fails.
    pub(crate) async fn is_current(&self) -> bool {
        let backend = self.writer.registered();
        let Some(backend) = backend.filter(|_| !self.set.is_empty()) else {
            return false;
        };
        match self.gateway.admin.is_current(backend).await {
            Ok(current) => current,
            Err(error) => {
                tracing::warn!(
                    %error,
                    "cannot ask PostgreSQL whether a session's tickets are still current; the \
                     session continues, and the database still checks each of its writes"
                );
                true
            }
        }
    }

    /// Admits the login's locks again after the fence has lost their admission. After a refusal the
    /// session has to end.
    pub(crate) async fn renew(&mut self) -> Result<(), Refusal> {
        let registered = self.0.writer.register(&self.0.gateway, &self.0.set).await;
        if registered.is_err() {
            self.carries_nothing();
        }
        registered
    }
}
