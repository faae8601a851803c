//! Checks that the fence holds in the server that a client has reached. The fence consists of users
//! in the access list, and a server that restarts without having saved them allows everything.
//!
//! So the gateway identifies the server process on each connection before it forwards the client's
//! first byte, and checks a new process first. The result becomes the gateway's `health`, which
//! blocks all traffic while a write could get past the fence.

use std::time::Instant;

use gateway_core::limits::{ADMIN_CALL_TIMEOUT, FENCE_LOOK_TIMEOUT};
use gateway_core::net::stream::Stream;
use gateway_core::net::upstream::CallError;
use lockd_fence::refusal::Refusal;
use tokio::sync::Mutex;
use tokio::time::timeout;

use super::Gateway;
use super::fence::admin::OTHER_SERVER;
use super::fence::hash::Connected;
use super::fence::{acl, history};
use super::setup::check;
use super::setup::report::Report;
use super::wire::link::Link;
use super::wire::{redirect, resp};
use crate::limits::{FENCE_LOOK_PAUSE, FENCE_RETRY_PAUSE};

#[derive(Default)]
pub(crate) struct Monitor {
    /// The result of the last check of the fence. The mutex is held during a check that clients
    /// wait for, so that they share it.
    checked: Mutex<Option<Checked>>,
}

/// The Redis server process whose fence was checked last.
struct Checked {
    run_id: String,
    at: Instant,
    passwordless: Vec<String>,
}

/// The reason why a client is not relayed to the server.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Unserved {
    /// The client could write guarded keys without a ticket.
    #[error("{0}; see `gateway check`, and run `gateway install`")]
    Open(String),
    /// The client's own connection to the server failed.
    #[error(transparent)]
    Link(#[from] CallError),
    #[error("{0}")]
    NoPrimary(String),
    /// The gateway could not complete its check of the server's fence.
    #[error("cannot check the fence: {0}; see `gateway check`")]
    Check(CallError),
}

impl Unserved {
    /// Builds the error reply for the client.
    pub(crate) fn line(&self) -> Vec<u8> {
        match self {
            Unserved::Link(CallError::Server(it)) if redirect::is_order(it.message.as_bytes()) => {
                resp::line('-', redirect::REPLACEMENT)
            }
            // Forward the server's own errors unchanged, because drivers recognise them (LOADING,
            // for example).
            Unserved::Link(CallError::Server(it)) => resp::line('-', &it.message),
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
    pub(crate) async fn connect(&self, gateway: &Gateway) -> Result<(Stream, String), Unserved> {
        let stream = gateway.server.target.dial().await;
        let stream = stream.map_err(CallError::from)?;
        let config = &gateway.admin.config;
        if config.is_in_data() {
            return self
                .check_once(gateway)
                .await
                .map(|()| (stream, String::new()));
        }
        let (stream, run_id) = match identify(stream, &config.user, &config.own_password()).await {
            Err(CallError::NotInstalled { reason, .. }) => {
                let identified = Box::pin(identify_without_password(gateway)).await;
                identified.map_err(|_| {
                    Unserved::Open(format!(
                        "the server refuses the gateway's user ({reason}): has it restarted \
                         without its users, or has the password changed?"
                    ))
                })?
            }
            identified => identified?,
        };
        let mut checked = self.checked.lock().await;
        let is_settled = |checked: &Checked| {
            let is_fresh = checked.at.elapsed() < FENCE_RETRY_PAUSE;
            checked.run_id == run_id && (is_fresh || gateway.health.objection().is_none())
        };
        if !checked.as_ref().is_some_and(is_settled) {
            *checked = Some(apply(gateway, run_check(gateway).await?));
        }
        if let Some(objection) = gateway.health.objection() {
            return Err(Unserved::Open(objection));
        }
        match checked.as_ref() {
            Some(checked) if checked.run_id == run_id => Ok((stream, run_id)),
            _ => Err(CallError::Unsupported(OTHER_SERVER.into()).into()),
        }
    }

    /// Returns the users that needed no password at the last check.
    pub(crate) async fn passwordless(&self) -> Vec<String> {
        let checked = self.checked.lock().await;
        Vec::from_iter(checked.iter().flat_map(|it| it.passwordless.clone()))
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
            *checked = Some(apply(gateway, run_check(gateway).await?));
        }
        let objection = gateway.health.objection();
        objection.map_or(Ok(()), |objection| Err(Unserved::Open(objection)))
    }

    /// Periodically checks the fence and the server's replication history. Never returns.
    pub(crate) async fn run(&self, gateway: &Gateway) {
        let checks = async {
            loop {
                tokio::time::sleep(FENCE_LOOK_PAUSE).await;
                if let Err(error) = self.check_again(gateway).await {
                    tracing::warn!(
                        %error,
                        "the periodic check of the fence in Redis has failed; it will be repeated, \
                         and `gateway check` runs it now"
                    );
                }
            }
        };
        let watch = async {
            loop {
                tokio::time::sleep(history::WATCH_PAUSE).await;
                if let Err(error) = gateway.admin.watch_history().await {
                    tracing::debug!(
                        %error,
                        "cannot check whether Redis has failed over or restarted; retrying"
                    );
                }
            }
        };
        tokio::join!(checks, watch);
    }

    pub(crate) async fn check_again(&self, gateway: &Gateway) -> Result<(), Unserved> {
        // New clients do not wait for this check, which takes long on a slow server.
        let report = run_check(gateway).await?;
        let mut checked = self.checked.lock().await;
        *checked = Some(apply(gateway, report));
        drop(checked);
        Ok(gateway.admin.watch_history().await?)
    }
}

async fn identify(
    stream: Stream,
    user: &str,
    password: &str,
) -> Result<(Stream, String), CallError> {
    let identified = timeout(ADMIN_CALL_TIMEOUT, Link::identify(stream, user, password)).await;
    identified.map_err(|_| CallError::Timeout)?
}

/// Connects and identifies the server while it refuses the gateway's password. One of the gateway's
/// open connections creates a user for this one login, which may only run `INFO`.
async fn identify_without_password(gateway: &Gateway) -> Result<(Stream, String), CallError> {
    // The name is that of a holder's user without a connection, so a leftover gets cleaned up.
    let name = acl::registration_name("", 0);
    let password = format!("{:032x}", rand::random::<u128>());
    let rule = format!(">{password}");
    let create = ["ACL", "SETUSER", &name, "on", &rule, "+info"];
    gateway.admin.command(&create).await?;
    let dialled = gateway.server.target.dial().await;
    let identified = async { identify(dialled?, &name, &password).await }.await;
    gateway.admin.command(&["ACL", "DELUSER", &name]).await?;
    identified
}

/// Checks the fence over a new connection, or over an open one if the server refuses that.
async fn run_check(gateway: &Gateway) -> Result<Report, Unserved> {
    let config = &gateway.admin.config;
    let over_open = async move |c: &mut Connected| {
        let report = Box::pin(check::over(&mut c.link, config)).await?;
        report.if_conclusive()
    };
    let checking = async {
        let report = check::one_server(config).await;
        match report.and_then(Report::if_conclusive) {
            Ok(report) => Ok(report),
            Err(error) => gateway.admin.read(over_open).await.map_err(|_| error),
        }
    };
    let report = timeout(FENCE_LOOK_TIMEOUT, Box::pin(checking)).await;
    let report = report.map_err(|_| CallError::Timeout)?;
    report.map_err(Unserved::Check)
}

fn apply(gateway: &Gateway, report: Report) -> Checked {
    if let Some(profile) = report.profile {
        gateway.admin.learn(profile);
    }
    gateway.health.update(report.findings, &gateway.telemetry);
    Checked {
        run_id: report.run_id,
        at: Instant::now(),
        passwordless: report.passwordless,
    }
}
