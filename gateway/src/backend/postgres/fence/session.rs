//! Identifies a PostgreSQL session to the fence, by its backend or by its passes, and admits it.
//! Relays nothing.

use std::sync::Arc;

use super::admin::Backend;
use super::admin::batches::Registration;
use super::incarnation::Incarnation;
use crate::admission::session::{self, Writer as _};
use crate::backend::postgres::{Gateway, Postgres};
use crate::config::Unguarded;
use crate::fence::refusal::Refusal;
use crate::fence::set::TicketSet;
use crate::limits::{FORGET_PAUSE_FIRST, FORGET_PAUSE_MAX};
use crate::net::upstream::CallError;

/// The fencing state of a client's session in front of PostgreSQL.
pub(crate) type Session = session::Session<Writer>;

/// The way in which the fence in the database recognises a session's writes.
#[derive(Clone, Copy, Debug)]
pub(crate) enum WriterIdentity {
    /// The fence recognises the session by its backend. `None` if the backend is unknown, in which
    /// case no ticket can be admitted.
    Backend(Option<Backend>),
    /// The fence recognises the session by the tickets that the gateway sends in front of each
    /// transaction.
    Injected,
}

/// A session's identity, and the state of its tickets in the fence.
pub(crate) struct Writer {
    identity: WriterIdentity,
    /// The server that the session's connection reached at its login.
    server: Option<Incarnation>,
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
    pub(crate) fn new(identity: WriterIdentity, server: Option<Incarnation>) -> Writer {
        Writer {
            identity,
            server,
            passes: String::new(),
            registration: 0,
            succeeded: 0,
            is_in_doubt: false,
        }
    }

    /// Returns the session's backend if the fence may hold tickets for it that must be removed.
    /// Passes are never removed here, because other sessions may have the same ticket.
    fn registered(&self) -> Option<Backend> {
        match self.identity {
            WriterIdentity::Backend(backend) => backend.filter(|_| self.registration > 0),
            WriterIdentity::Injected => None,
        }
    }

    /// If the session's last admission has an unknown outcome, waits until its batch can no longer
    /// take effect, so that the session's calls stay in order.
    async fn settle(&mut self, gateway: &Gateway) -> Result<(), CallError> {
        if let Some(backend) = self.registered().filter(|_| self.is_in_doubt) {
            gateway.admin.settle_batches(backend.server).await?;
        }
        self.is_in_doubt = false;
        Ok(())
    }
}

impl session::Writer for Writer {
    type Server = Postgres;

    async fn register(&mut self, gateway: &Arc<Gateway>, set: &TicketSet) -> Result<(), Refusal> {
        let backend = match self.identity {
            WriterIdentity::Backend(Some(backend)) => backend,
            WriterIdentity::Injected => {
                self.passes = gateway.obtain_passes(self.server, set, false).await?;
                return Ok(());
            }
            WriterIdentity::Backend(None) => {
                return Err(Refusal::Unavailable(
                    "the server did not report the process ID of this session's backend; behind a \
                     pooler the gateway needs postgres.mode = \"transaction\""
                        .into(),
                ));
            }
        };
        self.settle(gateway).await?;
        self.registration += 1;
        let registration = Registration {
            backend,
            number: self.registration,
            first: self.succeeded,
        };
        self.is_in_doubt = true;
        let admitted = gateway.register_backend(registration, set).await;
        self.is_in_doubt = matches!(admitted, Err(Refusal::Unavailable(_)));
        admitted?;
        self.succeeded = self.registration;
        Ok(())
    }

    async fn release(&mut self, gateway: &Gateway) -> Result<(), CallError> {
        self.passes.clear();
        self.settle(gateway).await?;
        match self.registered() {
            Some(backend) => gateway.admin.unregister(backend, self.registration).await,
            None => Ok(()),
        }
    }

    async fn forget(mut self, gateway: &Gateway) -> Result<(), CallError> {
        self.settle(gateway).await?;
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

impl Session {
    /// Whether refusals are only recorded, not enforced.
    pub(crate) fn observes(&self) -> bool {
        self.gateway.server.observes
    }

    /// Returns the passes to inject before each transaction; may be empty.
    pub(crate) fn passes(&self) -> &str {
        &self.writer.passes
    }

    /// Whether the session's tickets are injected before its transactions. If so, the server
    /// connection may be shared through a pooler.
    pub(crate) fn injects(&self) -> bool {
        matches!(self.writer.identity, WriterIdentity::Injected)
    }

    /// Admits tickets for one transaction, and leaves the session's own tickets as they are.
    /// Returns their passes in the format of `fence.admit`, and the verified tickets.
    pub(crate) async fn admit_for_transaction(
        &mut self,
        text: &str,
    ) -> Result<(String, TicketSet), Refusal> {
        let (gateway, earlier) = (&self.gateway, self.remembered(text));
        let forget = |_: &Refusal| gateway.server.passes.remove(text);
        let set = gateway.tickets.read(text).await.inspect_err(forget)?;
        if set.is_empty() {
            return Ok((String::new(), set));
        }
        let passes = gateway.obtain_passes(self.writer.server, &set, earlier.is_some());
        let admitted = (passes.await.inspect_err(forget)?, set);
        if earlier.as_deref() != Some(&admitted) {
            gateway.server.passes.insert(text, admitted.clone());
        }
        self.note_local(&admitted.1);
        Ok(admitted)
    }

    /// Returns the last result of [`Session::admit_for_transaction`] for this text, in any session.
    pub(crate) fn remembered(&self, text: &str) -> Option<Arc<(String, TicketSet)>> {
        self.gateway.server.passes.get(text)
    }

    /// Whether the session is read-only while it carries no tickets.
    pub(crate) fn is_read_only_without_tickets(&self) -> bool {
        self.gateway.server.unguarded == Unguarded::ReadOnly && !self.observes()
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

    /// Admits the session's tickets again after the fence has lost their admission. Returns `false`
    /// if there are none. A refusal changes nothing for the client.
    pub(crate) async fn renew(&mut self) -> Result<bool, Refusal> {
        if self.set.is_empty() {
            return Ok(false);
        }
        let registered = self.writer.register(&self.gateway, &self.set);
        registered.await.map(|()| true)
    }

    /// Has the fence end the stale holders of this session's locks that have rows locked, in the
    /// background.
    pub(crate) fn unblock(&self) {
        let (gateway, tickets) = (Arc::clone(&self.gateway), self.tickets());
        let (server, own) = (self.writer.server, self.writer.registered());
        tokio::spawn(async move {
            if let Err(error) = gateway.admin.unblock(server, own, &tickets).await {
                tracing::debug!(
                    %error,
                    "cannot check whether an old holder blocks a lock holder's waiting statement; \
                     writes stay safe, but the statement may wait longer"
                );
            }
        });
    }
}
