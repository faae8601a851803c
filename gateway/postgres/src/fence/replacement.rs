//! Ends the fenced connections that a replaced fence does not know, before anybody is admitted to
//! that fence. `roster` explains how a replacement is noticed.
//!
//! The fence terminates only registered backends. So the gateway closes each lost connection,
//! cancels its statement, and waits until its backend has ended. That also works if the new fence
//! is of an earlier release. A call that fails or times out ends no connection.

use std::sync::Arc;

use gateway_core::limits::RECHECK_PAUSE;
use gateway_core::net::upstream::CallError;
use lockd_fence::refusal::Refusal;
use tokio::time::{sleep, timeout};

use super::admin::{Admin, Call, get};
use super::incarnation::{Backend, Incarnation};
use super::roster::Handle;
use crate::Gateway;
use crate::cancel_requests;
use crate::limits::BACKEND_EXIT_PAUSE;

/// The reason for closing a fenced connection that the fence no longer knows.
pub(crate) const REPLACED: &str = "the fence was replaced or emptied, as by a restore, and no \
                                   longer covers this connection";

/// Looks for a replaced fence periodically, because a successor may use another gateway.
pub(crate) async fn watch_for_replacement(gateway: &Gateway) {
    loop {
        sleep(RECHECK_PAUSE).await;
        let checking = async {
            gateway.admin.remove_ended_backends().await?;
            end_lost_connections(gateway, None).await
        };
        if let Err(error) = checking.await {
            tracing::warn!(
                %error,
                "cannot confirm that the fence still knows all fenced connections; the \
                 gateway tries again"
            );
        }
    }
}

/// Waits until each fenced connection to `server` is known to the fence, or has ended. `None`
/// stands for the server that has answered last. Makes no call unless the stamp has changed.
pub(super) async fn end_lost_connections(
    gateway: &Gateway,
    server: Option<Incarnation>,
) -> Result<(), Refusal> {
    let Some(server) = server.or_else(|| gateway.admin.roster().server()) else {
        return Ok(());
    };
    let doubted = || gateway.admin.roster().doubted(server).next();
    if doubted().is_none() {
        return Ok(());
    }
    let ending = timeout(
        gateway.admission_timeout,
        Box::pin(resolve_doubts(gateway, server)),
    );
    match (ending.await, doubted()) {
        (Ok(resolved), _) => Ok(resolved?),
        (Err(_), None) => Ok(()),
        (Err(_), Some(Backend { pid, .. })) => Err(Refusal::Unavailable(format!(
            "the fence may have been replaced, and a connection from before is still running; \
             if this persists, run pg_terminate_backend({pid}) as an administrator"
        ))),
    }
}

async fn resolve_doubts(gateway: &Gateway, server: Incarnation) -> Result<(), CallError> {
    let _turn = gateway.server.resolving.lock().await;
    while gateway.admin.roster().doubted(server).next().is_some() {
        gateway.admin.remove_ended_backends().await?;
        let lost = gateway.admin.find_lost(server).await?;
        for (backend, handle) in &lost {
            let identity = gateway.admin.identify(server, backend.pid).await?;
            if identity.is_none_or(|it| it.backend != *backend) {
                gateway.admin.roster().remove(*backend);
            } else if let Err(error) = cancel_requests::cancel(gateway, &handle.cancel_key).await {
                tracing::debug!(error, "cannot cancel the statement of a lost connection");
            }
        }
        if !lost.is_empty() {
            sleep(BACKEND_EXIT_PAUSE).await;
        }
    }
    Ok(())
}

impl Admin {
    /// Reads the stamp, and removes the backends that have ended from the roster.
    async fn remove_ended_backends(&self) -> Result<(), CallError> {
        let listed = self.roster().all();
        if listed.is_empty() {
            return Ok(());
        }
        let row = self.row(0, Call::Backends, &[]).await?;
        let running: Vec<i32> = get(&row, 0)?;
        let server = self.note_stamp(&row)?;
        let mut roster = self.roster();
        roster.abandon_all_but(server);
        for backend in listed {
            if backend.server == server && running.binary_search(&backend.pid).is_err() {
                roster.remove(backend);
            }
        }
        Ok(())
    }

    /// Asks the fence about the doubted connections. Tells the sessions of the lost ones to close,
    /// and returns those connections.
    async fn find_lost(
        &self,
        server: Incarnation,
    ) -> Result<Vec<(Backend, Arc<Handle>)>, CallError> {
        let asked_in = self.roster().generation();
        let doubted: Vec<_> = self.roster().doubted(server).collect();
        let (pids, starts): (Vec<_>, Vec<_>) =
            doubted.iter().map(|it| (it.pid, it.started)).unzip();
        let row = self
            .row_on(Some(server), 0, Call::AreCurrent, &[&pids, &starts])
            .await?;
        self.note_stamp(&row)?;
        let answers = doubted.into_iter().zip(get::<Vec<bool>>(&row, 0)?);
        let mut roster = self.roster();
        let lost = answers.filter_map(|(backend, is_registered)| {
            Some((backend, roster.resolve(backend, is_registered, asked_in)?))
        });
        Ok(lost.collect())
    }
}
