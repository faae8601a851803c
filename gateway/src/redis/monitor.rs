//! Whether the fence holds in the server that a client has reached. The fence consists of users in
//! the server's access list, and a server that restarts without having saved them lets any client
//! do anything.
//!
//! So the gateway identifies the server process on each connection before it forwards a client's
//! first byte, and checks a new process first. The result becomes the gateway's `standing`, which
//! blocks all traffic while a write could get past the fence.

use std::time::Instant;

use tokio::sync::Mutex;

use super::Gateway;
use super::check;
use super::link::Link;
use super::resp;
use crate::config::RedisConfig;
use crate::fence::refusal::Refusal;
use crate::limits::{ADMIN_CALL_TIMEOUT, FENCE_LOOK_PAUSE, FENCE_LOOK_TIMEOUT, FENCE_RETRY_PAUSE};
use crate::net::stream::Stream;
use crate::upstream::CallError;

/// What is known of the server.
pub(super) struct Monitor {
    config: RedisConfig,
    /// Held while the server is checked, so that all waiting connections share one check.
    known: Mutex<Option<Known>>,
}

/// The process of the server that was looked at last.
struct Known {
    run_id: String,
    at: Instant,
}

/// Why a client's connection does not go on to the server.
#[derive(Debug, thiserror::Error)]
pub(super) enum Unserved {
    /// A client could write there what is under guard.
    #[error("{0}; run `gateway install`")]
    Open(String),
    /// It cannot be asked.
    #[error(transparent)]
    Link(#[from] CallError),
    /// It cannot be looked at.
    #[error(transparent)]
    Check(CallError),
}

impl Unserved {
    /// As a client is told.
    pub(super) fn line(&self) -> Vec<u8> {
        match self {
            // In the server's own words: it loads its data, or has too many clients.
            Unserved::Link(CallError::Server(text)) => resp::line('-', text),
            Unserved::Link(CallError::Dial(error)) => resp::line('-', &format!("ERR {error}")),
            other => {
                let refusal = Refusal::Unavailable(other.to_string());
                resp::line('-', &format!("FENCED {} {refusal}", refusal.code()))
            }
        }
    }
}

impl Monitor {
    pub(super) fn new(config: &RedisConfig) -> Monitor {
        Monitor {
            config: config.clone(),
            known: Mutex::new(None),
        }
    }

    /// Lets a fresh connection go on if the fence holds where it has led.
    pub(super) async fn reach(
        &self,
        stream: Stream,
        gateway: &Gateway,
    ) -> Result<Stream, Unserved> {
        let password = self.config.own_password();
        let identified = Link::identify(stream, &self.config.user, &password);
        let identified = tokio::time::timeout(ADMIN_CALL_TIMEOUT, identified).await;
        let (stream, run_id) = match identified.map_err(|_| CallError::Timeout)? {
            Err(CallError::NotInstalled { reason, .. }) => {
                return Err(Unserved::Open(format!(
                    "the server does not know the gateway's user ({reason}): has it restarted \
                     without its users?"
                )));
            }
            identified => identified?,
        };
        let mut known = self.known.lock().await;
        let is_settled = |known: &Known| {
            let is_fresh = known.at.elapsed() < FENCE_RETRY_PAUSE;
            known.run_id == run_id && (is_fresh || gateway.standing.objection().is_none())
        };
        if !known.as_ref().is_some_and(is_settled) {
            *known = Some(self.look(gateway).await?);
        }
        if let Some(objection) = gateway.standing.objection() {
            return Err(Unserved::Open(objection));
        }
        match known.as_ref() {
            Some(known) if known.run_id == run_id => Ok(stream),
            // It has restarted meanwhile, or one address leads to several servers.
            _ => Err(Unserved::Link(CallError::Broken(
                "this connection is not on the server that the gateway's own connection reaches; \
                 connect again"
                    .into(),
            ))),
        }
    }

    /// Looks again from time to time. Never returns.
    pub(super) async fn keep_looking(&self, gateway: &Gateway) {
        loop {
            tokio::time::sleep(FENCE_LOOK_PAUSE).await;
            if let Err(error) = self.look_again(gateway).await {
                tracing::warn!(%error, "whether the fence holds could not be looked at");
            }
        }
    }

    /// Looks at a server that was looked at before.
    pub(super) async fn look_again(&self, gateway: &Gateway) -> Result<(), Unserved> {
        let mut known = self.known.lock().await;
        *known = Some(self.look(gateway).await?);
        drop(known);
        if gateway.admin.end_what_was_set_back().await? {
            tracing::warn!(
                "the fence's key or the server's users were set back: connections with tickets \
                 were ended"
            );
        }
        Ok(())
    }

    async fn look(&self, gateway: &Gateway) -> Result<Known, Unserved> {
        let looked = tokio::time::timeout(FENCE_LOOK_TIMEOUT, check::look(&self.config)).await;
        let report = looked.map_err(|_| CallError::Timeout)?;
        let report = report.map_err(Unserved::Check)?;
        gateway.admin.learn(report.unusual);
        gateway.standing.update(report.findings, &gateway.telemetry);
        Ok(Known {
            run_id: report.run_id,
            at: Instant::now(),
        })
    }
}
