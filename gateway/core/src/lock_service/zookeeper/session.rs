//! A ZooKeeper session, which moves to another server of the ensemble if it loses its own. Knows
//! nothing of locks.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use lockd_protocol::types::Token;
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::connection::{Connection, Fault};
use super::message::{Refused, Reply, Request, SessionKey};
use crate::config::{Credentials, LockServers};
use crate::limits::LOCK_MEMBER_TIMEOUT;
use crate::lock_service::CellError;
use crate::lock_service::member::{self, Member};
use crate::net::tls::TlsError;

/// A node that never exists. Deleting it changes nothing, yet ZooKeeper commits the failure through
/// a quorum like any transaction. Its parent is missing too, so no ACL applies.
const NO_NODE: &str = "/lockd/gateway/none/none";

/// The bit position of the leader's epoch, which is the upper half of a `zxid`.
const EPOCH_SHIFT: u32 = 32;

/// The ZooKeeper servers, and the state that all sessions with them share.
pub(super) struct Ensemble {
    members: Vec<Member>,
    /// Index of the server that the next connection tries first.
    next: AtomicUsize,
    credentials: Option<Credentials>,
    /// The highest `zxid` that was ever seen.
    newest: AtomicU64,
}

/// A ZooKeeper session, which is opened when its first request is sent.
pub(super) struct Session {
    ensemble: Arc<Ensemble>,
    timeout: Duration,
    /// Whether a new session may replace this one after it expires.
    is_replaceable: bool,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    connection: Option<Connection>,
    key: Option<SessionKey>,
    /// The negotiated session timeout.
    lasts: Duration,
    /// The password that the connection logged in with.
    password: Option<String>,
    /// When the last attempt to connect failed, and why.
    failed: Option<(Instant, CellError)>,
}

/// The reason why a ZooKeeper server did not open or resume the session.
enum NoSession {
    Here(Fault),
    /// The session failed for a reason that would be the same at every other server.
    Nowhere(CellError),
}

impl<F: Into<Fault>> From<F> for NoSession {
    fn from(fault: F) -> NoSession {
        NoSession::Here(fault.into())
    }
}

impl Ensemble {
    /// Builds the list of ZooKeeper servers from the configuration, without connecting.
    pub(super) fn new(config: &LockServers) -> Result<Ensemble, TlsError> {
        Ok(Ensemble {
            members: member::all(config)?,
            next: AtomicUsize::new(0),
            credentials: config.credentials.clone(),
            newest: AtomicU64::new(0),
        })
    }

    pub(super) fn has_credentials(&self) -> bool {
        self.credentials.is_some()
    }

    /// An ensemble that was rolled back is not trusted: it may reuse transaction numbers.
    fn check(&self, before: u64, now: Token) -> Result<(), CellError> {
        if now.0 >= before {
            return Ok(());
        }
        let epoch = before >> EPOCH_SHIFT;
        Err(CellError(format!(
            "ZooKeeper's zxid went back from {before:#x} to {now:#x}, so tokens could repeat: \
             raise its epoch above {epoch}, see docs/gateway/zookeeper.md",
            now = now.0
        )))
    }
}

/// Builds a request whose reply has a `zxid` at least as high as every transaction committed before
/// it was sent. Reads pipelined after it are at least as recent.
pub(super) fn barrier() -> Request {
    Request::delete(NO_NODE)
}

impl Session {
    pub(super) fn new(ensemble: Arc<Ensemble>, timeout: Duration, is_replaceable: bool) -> Session {
        Session {
            ensemble,
            timeout,
            is_replaceable,
            state: Mutex::default(),
        }
    }

    pub(super) fn ensemble(&self) -> &Arc<Ensemble> {
        &self.ensemble
    }

    /// Sends the requests, and returns one reply for each. They may be executed more than once,
    /// because a server that did not respond may have received them.
    pub(super) async fn ask(&self, requests: &[Request]) -> Result<Vec<Reply>, CellError> {
        let mut is_second = false;
        loop {
            let connection = self.connection().await?;
            let answer = connection.ask(requests.to_vec());
            let answer = tokio::time::timeout(LOCK_MEMBER_TIMEOUT, answer).await;
            let fault = match answer.unwrap_or(Err(Fault::Silent(LOCK_MEMBER_TIMEOUT))) {
                Ok(replies) if is_second || !self.has_old_password(&replies).await => {
                    for reply in &replies {
                        self.ensemble
                            .newest
                            .fetch_max(reply.zxid.0, Ordering::SeqCst);
                    }
                    return accepted(&replies).map(|()| replies);
                }
                Ok(_) => Fault::Lost,
                Err(fault) => fault,
            };
            let mut state = self.state.lock().await;
            state.connection.take_if(|other| other.is_same(&connection));
            if is_second {
                return Err(CellError(format!("no answer from ZooKeeper: {fault}")));
            }
            is_second = true;
        }
    }

    /// Returns the negotiated session timeout.
    pub(super) async fn lasts(&self) -> Duration {
        self.state.lock().await.lasts
    }

    /// Whether a refusal may be due to a password change since the login. ZooKeeper accepts a login
    /// with any password, and then permits nothing.
    async fn has_old_password(&self, replies: &[Reply]) -> bool {
        let is_refused = |reply: &Reply| reply.error == Some(Refused::NoPermission);
        let Some(credentials) = &self.ensemble.credentials else {
            return false;
        };
        replies.iter().any(is_refused)
            && self.state.lock().await.password != Some(credentials.current_password())
    }

    /// Returns the current connection, or connects to the first server that accepts the session.
    async fn connection(&self) -> Result<Connection, CellError> {
        let asked = Instant::now();
        let mut state = self.state.lock().await;
        if let Some(connection) = &state.connection {
            return Ok(connection.clone());
        }
        // All callers that waited for the same attempt get its error.
        if let Some((failed, error)) = &state.failed
            && *failed >= asked
        {
            return Err(error.clone());
        }
        let connected = self.connect(&mut state).await;
        state.failed = connected
            .as_ref()
            .err()
            .map(|e| (Instant::now(), e.clone()));
        state.connection = connected.as_ref().ok().cloned();
        connected
    }

    async fn connect(&self, state: &mut State) -> Result<Connection, CellError> {
        let members = &self.ensemble.members;
        let first = self.ensemble.next.load(Ordering::Relaxed);
        let mut reasons = Vec::new();
        let all = members.iter().enumerate().cycle().skip(first);
        for (index, member) in all.take(members.len()) {
            let opened = tokio::time::timeout(LOCK_MEMBER_TIMEOUT, self.open(member, state)).await;
            match opened.unwrap_or(Err(Fault::Silent(LOCK_MEMBER_TIMEOUT).into())) {
                Ok(connection) => {
                    // Try the next server first when reconnecting: if this connection is lost,
                    // another server is more likely to be up.
                    let next = (index + 1) % members.len();
                    self.ensemble.next.store(next, Ordering::Relaxed);
                    return Ok(connection);
                }
                Err(NoSession::Here(fault)) => reasons.push(format!("{member}: {fault}")),
                Err(NoSession::Nowhere(error)) => return Err(error),
            }
        }
        let reasons = reasons.join("; ");
        Err(CellError(format!(
            "no server of ZooKeeper answers: {reasons}"
        )))
    }

    /// Opens the session at a server, or resumes it.
    async fn open(&self, member: &Member, state: &mut State) -> Result<Connection, NoSession> {
        let before = self.ensemble.newest.load(Ordering::SeqCst);
        let connection = loop {
            let stream = member.dial().await.map_err(Fault::from)?;
            let (connection, opened) =
                Connection::open(stream, state.key.as_ref(), self.timeout).await?;
            match (opened.session, state.key.take()) {
                (Some(key), _) => {
                    state.key = Some(key);
                    state.lasts = opened.timeout;
                    break connection;
                }
                (None, Some(_)) if self.is_replaceable => {}
                (None, _) => {
                    let reason = "the gateway's session in ZooKeeper has expired";
                    return Err(NoSession::Nowhere(CellError(reason.into())));
                }
            }
        };
        if let Some(credentials) = &self.ensemble.credentials {
            let password = credentials.current_password();
            let requests = vec![Request::authentication(&credentials.user, &password)];
            accepted(&connection.ask(requests).await?).map_err(NoSession::Nowhere)?;
            state.password = Some(password);
        }
        let replies = connection.ask(vec![barrier()]).await?;
        accepted(&replies).map_err(NoSession::Nowhere)?;
        let now = replies.first().map_or(Token(0), |reply| reply.zxid);
        self.ensemble
            .check(before, now)
            .map_err(NoSession::Nowhere)?;
        Ok(connection)
    }
}

/// Fails if a reply is an error, other than a missing or already existing node.
fn accepted(replies: &[Reply]) -> Result<(), CellError> {
    for reply in replies {
        match reply.error {
            None | Some(Refused::NoNode | Refused::NodeExists) => {}
            Some(refused) => return Err(CellError(format!("ZooKeeper refuses: {refused}"))),
        }
    }
    Ok(())
}
