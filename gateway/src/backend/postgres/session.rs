//! How PostgreSQL identifies a session's writer, and how the fence registers it. Relays nothing.

use std::sync::Arc;

use super::admin::Backend;
use super::admitting::Admitting;
use super::incarnation::Incarnation;
use super::{Gateway, Postgres};
use crate::admission::session::{self, Writer as _};
use crate::config::Unguarded;
use crate::fence::refusal::Refusal;
use crate::fence::set::TicketSet;
use crate::limits::OVERTAKEN_PAUSE;
use crate::net::upstream::CallError;

/// The fence's side of a session.
pub(super) type Session = session::Session<Writer>;

/// How the database identifies the writer.
#[derive(Clone, Copy, Debug)]
pub(super) enum WriterIdentity {
    /// By the backend that serves the session. `None` if the server has not told which one does:
    /// no ticket can be taken then.
    Backend(Option<Backend>),
    /// By the tickets that the gateway puts in front of each transaction.
    Injected,
}

/// The writer, and what is registered for it.
pub(super) struct Writer {
    identity: WriterIdentity,
    /// The server that the session's connection reached at its login.
    server: Option<Incarnation>,
    /// What goes in front of each transaction, in the words of `fence.admit`. Empty: nothing.
    told: String,
    /// Number of the last registration that was asked for.
    registration: i64,
}

impl Writer {
    pub(super) fn new(identity: WriterIdentity, server: Option<Incarnation>) -> Writer {
        Writer {
            identity,
            server,
            told: String::new(),
            registration: 0,
        }
    }

    /// The backend, if something may be registered for it. An epoch stays: other sessions may have
    /// the same ticket.
    fn registered(&self) -> Option<Backend> {
        match self.identity {
            WriterIdentity::Backend(backend) => backend.filter(|_| self.registration > 0),
            WriterIdentity::Injected => None,
        }
    }
}

impl session::Writer for Writer {
    type Server = Postgres;

    async fn register(&mut self, gateway: &Arc<Gateway>, set: &TicketSet) -> Result<(), Refusal> {
        let admitting = match self.identity {
            WriterIdentity::Backend(Some(backend)) => Admitting::backend(&gateway.admin, backend),
            WriterIdentity::Injected => Admitting::epoch(&gateway.admin, set).on(self.server),
            WriterIdentity::Backend(None) => {
                return Err(Refusal::Unavailable(
                    "the server has not told the number of this session's backend; behind a \
                     pooler the gateway needs postgres.mode = \"transaction\""
                        .into(),
                ));
            }
        };
        self.registration += 1;
        gateway
            .admit(&admitting, (), set, self.registration)
            .await?;
        self.told = admitting.told();
        Ok(())
    }

    async fn release(&mut self, gateway: &Gateway) -> Result<(), CallError> {
        self.told.clear();
        match self.registered() {
            Some(backend) => gateway.admin.give_back(backend, self.registration).await,
            None => Ok(()),
        }
    }

    async fn forget(self, gateway: &Gateway) -> Result<(), CallError> {
        match self.registered() {
            Some(backend) => gateway.admin.forget(backend, self.registration).await,
            None => Ok(()),
        }
    }
}

impl Session {
    /// Whether refusals are only noted.
    pub(super) fn observes(&self) -> bool {
        self.gateway.server.observes
    }

    /// What goes in front of each of its transactions. Empty: nothing.
    pub(super) fn told(&self) -> &str {
        &self.writer.told
    }

    /// Whether its tickets go in front of its transactions: then the connection to the server may
    /// be a pooler's, and shared.
    pub(super) fn injects(&self) -> bool {
        matches!(self.writer.identity, WriterIdentity::Injected)
    }

    /// Admits tickets for one transaction, and leaves the session's own tickets as they are.
    /// Returns their passes in the format of `fence.admit`, and the verified tickets.
    pub(super) async fn admit_for_transaction(
        &mut self,
        text: &str,
    ) -> Result<(String, TicketSet), Refusal> {
        let set = self.gateway.tickets.read(text).await?;
        let mut writer = Writer::new(WriterIdentity::Injected, self.writer.server);
        if !set.is_empty() {
            writer.register(&self.gateway, &set).await?;
        }
        Ok((writer.told, set))
    }

    /// Whether it may only read as long as it carries no tickets.
    pub(super) fn is_read_only_without_tickets(&self) -> bool {
        self.gateway.server.unguarded == Unguarded::ReadOnly && !self.observes()
    }

    /// Whether it carries tickets and all of them are current, as far as the fence can be asked.
    pub(super) async fn is_current(&self) -> bool {
        let backend = self.writer.registered();
        let Some(backend) = backend.filter(|_| !self.set.is_empty()) else {
            return false;
        };
        match self.gateway.admin.is_current(backend).await {
            Ok(current) => current,
            Err(error) => {
                tracing::warn!(%error, "cannot ask whether a session's tickets are current");
                true
            }
        }
    }

    /// Shows again what is carried, because it does not count any more. `false`: nothing is
    /// carried. The refusal says why, and changes nothing for the client.
    pub(super) async fn renew(&mut self) -> Result<bool, Refusal> {
        if self.set.is_empty() {
            return Ok(false);
        }
        let registered = self.writer.register(&self.gateway, &self.set);
        registered.await.map(|()| true)
    }

    /// Returns once a newer holder has been admitted for one of these tickets' locks.
    pub(super) fn overtaken(&self, set: &TicketSet) -> impl Future<Output = ()> + Send + use<> {
        let (gateway, set) = (Arc::clone(&self.gateway), set.clone());
        async move {
            loop {
                tokio::time::sleep(OVERTAKEN_PAUSE).await;
                match gateway.admin.is_overtaken(&set).await {
                    Ok(true) => return,
                    Ok(false) => {}
                    Err(error) => tracing::debug!(%error, "cannot ask for newer holders"),
                }
            }
        }
    }
}
