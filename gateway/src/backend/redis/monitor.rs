//! Checks that the fence holds in the server that a client has reached. The fence consists of users
//! in the access list, and a server that restarts without having saved them allows everything.
//!
//! So the gateway identifies the server process on each connection before it forwards the client's
//! first byte, and checks a new process first. The result becomes the gateway's `health`, which
//! blocks all traffic while a write could get past the fence.

use std::time::Instant;

use tokio::sync::Mutex;

use super::admin::OTHER_SERVER;
use super::link::Link;
use super::{Gateway, check, history, resp};
use crate::fence::refusal::Refusal;
use crate::limits::{ADMIN_CALL_TIMEOUT, FENCE_LOOK_PAUSE, FENCE_LOOK_TIMEOUT, FENCE_RETRY_PAUSE};
use crate::net::stream::Stream;
use crate::net::upstream::CallError;

#[derive(Default)]
pub(super) struct Monitor {
    /// The result of the last check of the fence. The mutex is held during a check, so that all
    /// waiting connections share that check.
    checked: Mutex<Option<Checked>>,
}

/// The Redis server process whose fence was checked last.
struct Checked {
    run_id: String,
    at: Instant,
}

/// The reason why a client is not relayed to the server.
#[derive(Debug, thiserror::Error)]
pub(super) enum Unserved {
    /// The client could write guarded keys without a ticket.
    #[error("{0}; see `gateway check`, and run `gateway install`")]
    Open(String),
    /// The client's own connection to the server failed.
    #[error(transparent)]
    Link(#[from] CallError),
    #[error("{0}")]
    NoPrimary(String),
    /// The gateway could not complete its check of the server's fence.
    #[error(transparent)]
    Check(CallError),
}

impl Unserved {
    /// Builds the error reply for the client.
    pub(super) fn line(&self) -> Vec<u8> {
        match self {
            // Forward the server's own errors unchanged, because drivers recognise them (LOADING,
            // for example).
            Unserved::Link(CallError::Server(text)) => resp::line('-', text),
            Unserved::Link(CallError::Dial(error)) => resp::line('-', &format!("ERR {error}")),
            Unserved::NoPrimary(reason) => resp::line('-', &format!("MASTERDOWN {reason}")),
            other => {
                let refusal = Refusal::Unavailable(other.to_string());
                resp::line('-', &format!("FENCED {} {refusal}", refusal.code()))
            }
        }
    }
}

impl Monitor {
    /// Connects to the server for a client. Returns the connection and the server's run ID, if the
    /// fence holds there.
    pub(super) async fn connect(&self, gateway: &Gateway) -> Result<(Stream, String), Unserved> {
        let stream = gateway.server.target.dial().await;
        let stream = stream.map_err(CallError::from)?;
        let config = &gateway.admin.config;
        if config.is_in_data() {
            return self
                .check_once(gateway)
                .await
                .map(|()| (stream, String::new()));
        }
        let password = config.own_password();
        let identified = Link::identify(stream, &config.user, &password);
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
        let mut checked = self.checked.lock().await;
        let is_settled = |checked: &Checked| {
            let is_fresh = checked.at.elapsed() < FENCE_RETRY_PAUSE;
            checked.run_id == run_id && (is_fresh || gateway.health.objection().is_none())
        };
        if !checked.as_ref().is_some_and(is_settled) {
            *checked = Some(run_check(gateway).await?);
        }
        if let Some(objection) = gateway.health.objection() {
            return Err(Unserved::Open(objection));
        }
        match checked.as_ref() {
            Some(checked) if checked.run_id == run_id => Ok((stream, run_id)),
            _ => Err(CallError::Unsupported(OTHER_SERVER.into()).into()),
        }
    }

    /// Checks a fence that uses watch keys, before the first client and again while it has a
    /// problem. The server behind a connection need not be identified: only the right server has
    /// the watch keys of the connection's tickets.
    async fn check_once(&self, gateway: &Gateway) -> Result<(), Unserved> {
        let mut checked = self.checked.lock().await;
        let is_settled = |checked: &Checked| {
            checked.at.elapsed() < FENCE_RETRY_PAUSE || gateway.health.objection().is_none()
        };
        if !checked.as_ref().is_some_and(is_settled) {
            *checked = Some(run_check(gateway).await?);
        }
        let objection = gateway.health.objection();
        objection.map_or(Ok(()), |objection| Err(Unserved::Open(objection)))
    }

    /// Periodically checks the fence and the server's replication history. Never returns.
    pub(super) async fn run(&self, gateway: &Gateway) {
        let checks = async {
            loop {
                tokio::time::sleep(FENCE_LOOK_PAUSE).await;
                if let Err(error) = self.check_again(gateway).await {
                    tracing::warn!(%error, "cannot check the fence");
                }
            }
        };
        let watch = async {
            loop {
                tokio::time::sleep(history::WATCH_PAUSE).await;
                if let Err(error) = gateway.admin.watch_history().await {
                    tracing::debug!(%error, "cannot confirm the server's history");
                }
            }
        };
        tokio::join!(checks, watch);
    }

    pub(super) async fn check_again(&self, gateway: &Gateway) -> Result<(), Unserved> {
        let mut checked = self.checked.lock().await;
        *checked = Some(run_check(gateway).await?);
        drop(checked);
        Ok(gateway.admin.watch_history().await?)
    }
}

async fn run_check(gateway: &Gateway) -> Result<Checked, Unserved> {
    let report = check::one_server(&gateway.admin.config);
    let report = tokio::time::timeout(FENCE_LOOK_TIMEOUT, report).await;
    let report = report.map_err(|_| CallError::Timeout)?;
    let report = report.map_err(Unserved::Check)?;
    if let Some(profile) = report.profile {
        gateway.admin.learn(profile);
    }
    gateway.health.update(report.findings, &gateway.telemetry);
    Ok(Checked {
        run_id: report.run_id,
        at: Instant::now(),
    })
}
