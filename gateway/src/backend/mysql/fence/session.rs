//! Identifies a MariaDB session by its thread in the server, and admits that thread to the fence.
//! Relays nothing.

use std::sync::Arc;

use tokio::task::JoinHandle;

use super::admin::{Applicant, Identity, Purpose, Thread};
use crate::admission::session;
use crate::backend::mysql::wire::messages::{self, Unwelcome};
use crate::backend::mysql::wire::probe;
use crate::backend::mysql::wire::response::Dialect;
use crate::backend::mysql::{Gateway, Mysql};
use crate::fence::refusal::Refusal;
use crate::fence::set::TicketSet;
use crate::net::stream::Stream;
use crate::net::upstream::CallError;

/// The sequence numbers of a session's admissions begin above this value. An odd number tells the
/// fence that the registration may be kept after its transaction: see `fence.is_keepable`.
const REGISTRATION_BASE: i64 = 1 << 62;

/// The fencing state of a client's session in front of MariaDB or MySQL.
pub(crate) type Session = session::Session<Writer>;

/// A session's connection to the server, and the state of its tickets in the fence.
pub(crate) struct Writer {
    /// The server's connection ID.
    connection: u32,
    /// The gateway's local port for the connection; `None` for a Unix socket.
    port: Option<u16>,
    /// The server thread that serves this connection; `None` until it is identified.
    thread: Option<Thread>,
    /// The sequence number of the session's latest request for admission.
    registration: i64,
    /// Whether the fence may hold tickets for this session.
    carries: bool,
    /// Whether the installed fence supports kept registrations.
    allows_keeping: bool,
    /// Whether the admission in progress asks for a registration that may be kept.
    wants_to_keep: bool,
    /// The tickets of an ended transaction that are still registered.
    kept: Option<TicketSet>,
    /// The task that kills older holders that block this session.
    clearing: Option<JoinHandle<()>>,
}

impl Writer {
    pub(crate) fn new(connection: u32, port: Option<u16>) -> Writer {
        Writer {
            connection,
            port,
            thread: None,
            registration: REGISTRATION_BASE,
            carries: false,
            allows_keeping: false,
            wants_to_keep: false,
            kept: None,
            clearing: None,
        }
    }

    /// Returns the session's server thread if the fence may hold tickets for it.
    fn registered(&self) -> Option<Thread> {
        self.thread.filter(|_| self.carries)
    }

    /// Whether `identity` describes this session's connection. The connection was opened before the
    /// server identified it and is queried afterwards, so an equal server name also rules out a
    /// restart in between.
    async fn is(&self, identity: &Identity, server: &mut Stream, dialect: Dialect) -> bool {
        if let Some(name) = &identity.server {
            match probe::is_at(server, dialect, name, identity.thread.connection).await {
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
        let Some(thread) = self.thread else {
            return Err(Refusal::Unavailable(
                "the gateway could not identify this session on the server; connect again".into(),
            ));
        };
        let next_even = (self.registration | 1) + 1;
        self.registration = next_even + i64::from(self.wants_to_keep);
        self.carries = true;
        let applicant = Applicant { thread, purpose };
        gateway
            .admit(&gateway.admin, applicant, set, self.registration)
            .await
    }
}

impl session::Writer for Writer {
    type Server = Mysql;

    async fn register(&mut self, gateway: &Arc<Gateway>, set: &TicketSet) -> Result<(), Refusal> {
        let purpose = match self.kept.take() {
            Some(kept) if kept == *set && self.wants_to_keep => Purpose::Reuse,
            _ => Purpose::Replace,
        };
        self.admit(gateway, set, purpose).await
    }

    async fn release(&mut self, gateway: &Gateway) -> Result<(), CallError> {
        self.kept = None;
        if let Some(thread) = self.registered() {
            let admin = &gateway.admin;
            admin.unregister(thread, self.registration, false).await?;
            self.carries = false;
        }
        Ok(())
    }

    async fn forget(self, gateway: &Gateway) -> Result<(), CallError> {
        match self.registered() {
            Some(thread) => {
                gateway
                    .admin
                    .unregister(thread, self.registration, true)
                    .await
            }
            None => Ok(()),
        }
    }
}

impl Session {
    /// Whether the fence may hold tickets for this session.
    pub(crate) fn carries(&self) -> bool {
        self.writer.carries
    }

    /// Like [`Session::show`], but reuses a kept registration of the same tickets, and allows
    /// [`Session::keep`] afterwards.
    pub(crate) async fn show_to_keep(&mut self, text: &str) -> Result<(), Refusal> {
        self.writer.wants_to_keep = self.writer.allows_keeping;
        let presented = self.show(text).await;
        self.writer.wants_to_keep = false;
        presented
    }

    /// Whether the registration of the current tickets may stay after their transaction.
    pub(crate) fn is_keepable(&self) -> bool {
        self.writer.registration % 2 == 1 && !self.set.is_empty()
    }

    /// Ends the session's tickets, and leaves their registration in the fence. The caller must
    /// forward no statement that uses a table until it has presented tickets or unregistered.
    pub(crate) fn keep(&mut self) {
        self.writer.kept = Some(std::mem::take(&mut self.set));
        self.carries_nothing();
    }

    /// Whether the open transaction has written, which locks the session's row in the fence so that
    /// its tickets cannot be replaced.
    pub(crate) async fn is_writing(&mut self) -> Result<bool, Refusal> {
        match self.writer.registered() {
            Some(thread) => Ok(self.gateway.admin.is_writing(thread).await?),
            None => Ok(false),
        }
    }

    /// Adds tickets to a transaction that has already written. If this fails, the transaction keeps
    /// its earlier tickets.
    pub(crate) async fn add(&mut self, text: &str) -> Result<(), Refusal> {
        let set = self.gateway.tickets.read(text).await?;
        let is_kept = |old| set.tickets().contains(old);
        if !self.set.tickets().iter().all(is_kept) {
            return Err(messages::AFTER_WRITE);
        }
        self.writer.admit(&self.gateway, &set, Purpose::Add).await?;
        self.client.carries(&set);
        text.clone_into(&mut self.carried);
        self.set = set;
        Ok(())
    }

    /// Kills older holders that block a statement of this session, or blocked it until it
    /// `gave_up`. Runs in the background, so that the statement's answer is not delayed.
    pub(crate) fn clear_way(&mut self, gave_up: bool) {
        let Some(thread) = self.writer.registered() else {
            return;
        };
        let clearing = self.writer.clearing.as_ref();
        if clearing.is_some_and(|task| !task.is_finished()) {
            return;
        }
        let gateway = Arc::clone(&self.gateway);
        self.writer.clearing = Some(tokio::spawn(async move {
            match gateway.admin.clear_way(thread, gave_up).await {
                Ok(0) => {}
                Ok(ended) => {
                    gateway.telemetry.metrics.evictions.inc();
                    tracing::info!(
                        ended,
                        "terminated the sessions of old holders that blocked a newer holder's \
                         statement"
                    );
                }
                Err(error) => tracing::warn!(
                    %error,
                    "cannot check whether an old holder blocks a lock holder's waiting statement; \
                     writes stay safe, but the statement may wait until that holder's transaction \
                     ends"
                ),
            }
        }));
    }

    /// Identifies this session's server thread, and checks that its account may be served. Asks on
    /// the session's own connection too, because on another server the same connection number may
    /// belong to another client.
    pub(crate) async fn identify(
        &mut self,
        server: &mut Stream,
        dialect: Dialect,
    ) -> Result<(), Unwelcome> {
        let Session {
            gateway, writer, ..
        } = self;
        writer.thread = None;
        let identity = gateway.admin.identify(u64::from(writer.connection)).await;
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
        if identity.user.as_ref() == Some(&gateway.server.own_account) {
            return Err(Unwelcome::OwnAccount);
        }
        if let Some(rights) = identity.excess.filter(|_| !gateway.server.allow_superusers) {
            return Err(Unwelcome::Superuser(rights));
        }
        writer.thread = Some(identity.thread);
        writer.allows_keeping = identity.allows_keeping;
        Ok(())
    }
}
