//! The tickets that one client's session carries, in front of any server with a fence. Shows
//! tickets to the fence; relays nothing.

use std::sync::Arc;

use crate::admission::gateway::{Fenced, Gateway};
use crate::fence::refusal::Refusal;
use crate::fence::set::TicketSet;
use crate::net::upstream::CallError;
use crate::telemetry::Client;

/// A session's writer, as one kind of server identifies it, and what is registered for it.
pub(crate) trait Writer: Sized + Send + 'static {
    type Server: Fenced;

    /// Registers it under these tickets, of which there is at least one.
    fn register(
        &mut self,
        gateway: &Arc<Gateway<Self::Server>>,
        set: &TicketSet,
    ) -> impl Future<Output = Result<(), Refusal>> + Send;

    /// Takes away what is registered, if anything is.
    fn release(
        &mut self,
        gateway: &Gateway<Self::Server>,
    ) -> impl Future<Output = Result<(), CallError>> + Send;

    /// The same after the client's connection has ended.
    fn forget(
        self,
        gateway: &Gateway<Self::Server>,
    ) -> impl Future<Output = Result<(), CallError>> + Send;
}

/// The fence's side of a session.
pub(crate) struct Session<W: Writer> {
    pub(crate) gateway: Arc<Gateway<W::Server>>,
    pub(crate) writer: W,
    /// The same client, for the log and the metrics.
    pub(crate) client: Client,
    /// The tickets carried, as they were shown. Empty: none.
    pub(crate) carried: String,
    /// The same, verified.
    pub(crate) set: TicketSet,
    /// Tickets could not be taken away: it is not known what this session may still write under.
    unsettled: bool,
}

impl<W: Writer> Session<W> {
    pub(crate) fn new(gateway: Arc<Gateway<W::Server>>, writer: W, client: Client) -> Session<W> {
        Session {
            gateway,
            writer,
            client,
            carried: String::new(),
            set: TicketSet::default(),
            unsettled: false,
        }
    }

    /// Whether the session has to end, because its tickets could not be taken away.
    pub(crate) fn is_unsettled(&self) -> bool {
        self.unsettled
    }

    /// Takes tickets in place of those carried so far. The session has to be idle, and nothing
    /// of it may be forwarded before this has returned. If the tickets are refused, the session
    /// carries none: what it would write now, it would not write under those it had before.
    pub(crate) async fn show(&mut self, text: &str) -> Result<(), Refusal> {
        let refusal = match self.gateway.tickets.read(text).await {
            Ok(set) if set.is_empty() => return self.give_back().await,
            Ok(set) => match self.writer.register(&self.gateway, &set).await {
                Ok(()) => {
                    self.client.carries(&set);
                    text.clone_into(&mut self.carried);
                    self.set = set;
                    return Ok(());
                }
                Err(refusal) => refusal,
            },
            Err(refusal) => refusal,
        };
        self.give_back().await?;
        Err(refusal)
    }

    /// Takes away what the session carries. It has to be idle.
    pub(crate) async fn give_back(&mut self) -> Result<(), Refusal> {
        self.carries_nothing();
        let released = self.writer.release(&self.gateway).await;
        self.unsettled = released.is_err();
        Ok(released?)
    }

    /// What was shown last does not count.
    pub(crate) fn carries_nothing(&mut self) {
        self.client.carries_nothing();
        self.carried.clear();
        self.set = TicketSet::default();
    }

    /// The client's connection has ended: what is registered for it may go.
    pub(crate) fn end(self) {
        tokio::spawn(async move {
            if let Err(error) = self.writer.forget(&self.gateway).await {
                // Nothing depends on it: the next advance of the lock removes them as well.
                tracing::debug!(%error, "the registrations of an ended session stay for now");
            }
        });
    }
}
