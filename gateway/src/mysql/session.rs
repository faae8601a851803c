//! How MariaDB identifies a session's writer, by its thread in the server, and how the fence
//! registers it. Relays nothing.

use std::sync::Arc;

use tokio::task::JoinHandle;

use super::admin::{Identity, Thread};
use super::messages::Unwelcome;
use super::{Gateway, Mysql};
use crate::fence::refusal::Refusal;
use crate::fence::set::TicketSet;
use crate::session;
use crate::upstream::CallError;

/// The fence's side of a session.
pub(super) type Session = session::Session<Writer>;

/// The connection to the server.
pub(super) struct Writer {
    /// The server's number for it.
    connection: u32,
    /// The port from which the gateway has dialled it; none by a Unix socket.
    port: Option<u16>,
    /// `None` if the server does not know it under that number: no ticket can be taken then.
    thread: Option<Thread>,
    /// Number of the last registration that was asked for.
    registration: i64,
    /// Something may be registered.
    carries: bool,
    /// Looks for older holders that hold this one up.
    clearing: Option<JoinHandle<()>>,
}

impl Writer {
    pub(super) fn new(connection: u32, port: Option<u16>) -> Writer {
        Writer {
            connection,
            port,
            thread: None,
            registration: 0,
            carries: false,
            clearing: None,
        }
    }

    /// The thread, if something may be registered for it.
    fn registered(&self) -> Option<Thread> {
        self.thread.filter(|_| self.carries)
    }

    /// Whether the server sees this connection where it is.
    fn is_at(&self, host: &str) -> bool {
        match self.port {
            Some(port) => host.ends_with(&format!(":{port}")),
            None => host == "localhost",
        }
    }
}

impl session::Writer for Writer {
    type Server = Mysql;

    async fn register(&mut self, gateway: &Arc<Gateway>, set: &TicketSet) -> Result<(), Refusal> {
        let Some(thread) = self.thread else {
            return Err(Refusal::Unavailable(
                "the server does not know this session under its number (a proxy in between?)"
                    .into(),
            ));
        };
        self.registration += 1;
        self.carries = true;
        let admitted = gateway.admit(&gateway.admin, thread, set, self.registration);
        admitted.await
    }

    async fn release(&mut self, gateway: &Gateway) -> Result<(), CallError> {
        if let Some(thread) = self.registered() {
            let admin = &gateway.admin;
            admin.give_back(thread, self.registration, false).await?;
            self.carries = false;
        }
        Ok(())
    }

    async fn forget(self, gateway: &Gateway) -> Result<(), CallError> {
        match self.registered() {
            Some(thread) => {
                gateway
                    .admin
                    .give_back(thread, self.registration, true)
                    .await
            }
            None => Ok(()),
        }
    }
}

impl Session {
    /// Whether something may be registered for this session.
    pub(super) fn carries(&self) -> bool {
        self.writer.carries
    }

    /// Ends older holders that hold up a statement of this session, or have until it `gave_up`. In
    /// the background: the answer comes when it comes.
    pub(super) fn clear_way(&mut self, gave_up: bool) {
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
                    gateway.telemetry.figures.evictions.inc();
                    tracing::info!(ended, "ended older holders who held up a newer one");
                }
                Err(error) => tracing::warn!(
                    %error,
                    "a holder's statement waits, and the server could not say for which session"
                ),
            }
        }));
    }

    /// Identifies this session's server thread, and checks that its account may be served. Compares
    /// the result with the gateway's own data, because on another server the same connection number
    /// may belong to another client.
    pub(super) async fn identify(&mut self) -> Result<(), Unwelcome> {
        let Session {
            gateway, writer, ..
        } = self;
        writer.thread = None;
        let identity = gateway.admin.identify(u64::from(writer.connection)).await;
        match identity.map_err(|error| Unwelcome::Refusal(error.into()))? {
            Some(Identity {
                excess: Some(rights),
                ..
            }) if !gateway.server.allow_superusers => Err(Unwelcome::Superuser(rights)),
            Some(identity) if writer.is_at(&identity.host) => {
                writer.thread = Some(identity.thread);
                Ok(())
            }
            _ => {
                tracing::warn!(
                    connection = writer.connection,
                    "a session cannot be identified: it is not on the server that the gateway's \
                     own connections reach, or its port is translated on the way"
                );
                Ok(())
            }
        }
    }
}
