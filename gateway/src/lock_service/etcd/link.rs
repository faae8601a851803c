//! Sends requests to etcd's JSON gateway, trying each member until one answers. Knows nothing of
//! locks.

use std::fmt;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, PoisonError};

use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::client::conn::http1;
use hyper::{Request, StatusCode, header};
use hyper_util::rt::TokioIo;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::task::JoinSet;

use crate::config::{LockLogin, LockServers};
use crate::limits::{ETCD_ANSWER_BYTES_MAX, LOCK_MEMBER_TIMEOUT};
use crate::lock_service::CellError;
use crate::lock_service::member::{self, Member};
use crate::net::tls::TlsError;

/// The maximum number of characters that an error quotes from a response that did not come from
/// etcd.
const REASON_CHARS_MAX: usize = 200;

/// The error that an etcd learner returns for any linearizable request. Its HTTP status depends on
/// etcd's version.
const LEARNER: &str = "rpc not supported for learner";

/// The error that etcd returns for a login while authentication is not enabled.
const AUTHENTICATION_OFF: &str = "authentication is not enabled";

/// An etcd cluster. Each request uses a new connection.
pub(super) struct Link {
    members: Vec<Member>,
    /// The index of the etcd member that answered the last request.
    current: AtomicUsize,
    login: Option<LockLogin>,
    /// The credential from the last login, cached until etcd rejects it.
    credential: Mutex<Option<Credential>>,
}

#[derive(Clone)]
enum Credential {
    /// Requests to etcd carry no credential: no user is configured, or etcd's authentication is
    /// off.
    Anonymous,
    Token(String),
}

/// The reason why a request to an etcd member failed.
enum NoAnswer {
    /// This etcd member cannot answer the request, but another one may.
    Here(String),
    Refused(StatusCode, String),
}

impl fmt::Display for NoAnswer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            NoAnswer::Here(reason) => write!(f, "no member of etcd answers: {reason}"),
            NoAnswer::Refused(_, reason) => write!(f, "etcd refuses: {reason}"),
        }
    }
}

/// An error as etcd writes it.
#[derive(Deserialize)]
struct Refusal {
    message: String,
}

#[derive(Deserialize)]
struct Authenticated {
    token: String,
}

impl Link {
    /// Builds the client for the configured etcd members, without connecting.
    pub(super) fn new(config: &LockServers) -> Result<Link, TlsError> {
        Ok(Link {
            members: member::all(config)?,
            current: AtomicUsize::new(0),
            login: config.login.clone(),
            credential: Mutex::default(),
        })
    }

    /// Sends a request and returns the response. The request may be executed more than once,
    /// because a member that did not respond may have received it.
    pub(super) async fn ask<A: DeserializeOwned>(
        &self,
        path: &str,
        question: &Value,
    ) -> Result<A, CellError> {
        let failed = |error: NoAnswer| CellError(error.to_string());
        let question = Bytes::from(question.to_string());
        let credential = self.credential().await.map_err(failed)?;
        let mut answer = self.ask_members(path, &question, &credential).await;
        // Log in again after these errors: etcd's auth tokens expire, also when any user's rights
        // change, and `auth enable` ends anonymous access.
        let outdated = [StatusCode::UNAUTHORIZED, StatusCode::BAD_REQUEST];
        if self.login.is_some()
            && matches!(&answer, Err(NoAnswer::Refused(status, _)) if outdated.contains(status))
        {
            *self.cached() = None;
            let credential = self.credential().await.map_err(failed)?;
            answer = self.ask_members(path, &question, &credential).await;
        }
        let answer = answer.map_err(failed)?;
        serde_json::from_slice(&answer)
            .map_err(|error| CellError(format!("etcd's answer cannot be understood: {error}")))
    }

    fn cached(&self) -> std::sync::MutexGuard<'_, Option<Credential>> {
        let credential = self.credential.lock();
        credential.unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the cached credential, or logs in.
    async fn credential(&self) -> Result<Credential, NoAnswer> {
        let Some(login) = &self.login else {
            return Ok(Credential::Anonymous);
        };
        if let Some(credential) = self.cached().clone() {
            return Ok(credential);
        }
        let question = json!({ "name": login.user, "password": login.current_password() });
        let question = Bytes::from(question.to_string());
        let answer = self.ask_members("auth/authenticate", &question, &Credential::Anonymous);
        let credential = match answer.await {
            Err(NoAnswer::Refused(_, reason)) if reason.contains(AUTHENTICATION_OFF) => {
                Credential::Anonymous
            }
            answer => {
                let answer: Authenticated = serde_json::from_slice(&answer?).map_err(|_| {
                    NoAnswer::Refused(
                        StatusCode::OK,
                        "etcd's reply to the login contains no authentication token; check that \
                         the addresses in [locks] are those of etcd"
                            .into(),
                    )
                })?;
                Credential::Token(answer.token)
            }
        };
        *self.cached() = Some(credential.clone());
        Ok(credential)
    }

    async fn ask_members(
        &self,
        path: &str,
        question: &Bytes,
        credential: &Credential,
    ) -> Result<Bytes, NoAnswer> {
        let first = self.current.load(Ordering::Relaxed);
        let mut reasons = Vec::new();
        let members = self.members.iter().enumerate().cycle().skip(first);
        for (index, member) in members.take(self.members.len()) {
            let asked = member.ask(path, question.clone(), credential);
            let answer = tokio::time::timeout(LOCK_MEMBER_TIMEOUT, asked).await;
            let late = || format!("no answer within {} s", LOCK_MEMBER_TIMEOUT.as_secs());
            match answer.unwrap_or_else(|_| Err(NoAnswer::Here(late()))) {
                Err(NoAnswer::Here(reason)) => {
                    reasons.push(format!("{member}: {reason}"));
                }
                answer => {
                    self.current.store(index, Ordering::Relaxed);
                    return answer;
                }
            }
        }
        Err(NoAnswer::Here(reasons.join("; ")))
    }
}

impl Member {
    async fn ask(
        &self,
        path: &str,
        question: Bytes,
        credential: &Credential,
    ) -> Result<Bytes, NoAnswer> {
        let here = |error: &dyn fmt::Display| NoAnswer::Here(error.to_string());
        let mut request = Request::post(format!("/v3/{path}"))
            .header(header::HOST, self.url.authority.clone())
            .header(header::CONTENT_TYPE, "application/json");
        if let Credential::Token(token) = credential {
            request = request.header(header::AUTHORIZATION, token);
        }
        let request = request.body(Full::new(question)).map_err(|e| here(&e))?;
        let stream = self.dial().await.map_err(|e| here(&e))?;
        let (mut sender, connection) = http1::handshake(TokioIo::new(stream))
            .await
            .map_err(|e| here(&e))?;
        // Dropping the `JoinSet` aborts the task that drives the connection and so closes it, also
        // if this future is cancelled.
        let mut driving = JoinSet::new();
        driving.spawn(connection);
        let answer = sender.send_request(request).await.map_err(|e| here(&e))?;
        let status = answer.status();
        let body = Limited::new(answer.into_body(), ETCD_ANSWER_BYTES_MAX).collect();
        let body = body.await.map_err(|e| here(&e))?.to_bytes();
        if status == StatusCode::OK {
            return Ok(body);
        }
        match serde_json::from_slice(&body) {
            Ok(Refusal { message }) if status.is_client_error() && !message.contains(LEARNER) => {
                Err(NoAnswer::Refused(status, message))
            }
            Ok(Refusal { message }) => Err(NoAnswer::Here(message)),
            // A body that is not an etcd error comes from a proxy, or from a server that is not
            // etcd.
            Err(_) => {
                let text = String::from_utf8_lossy(&body);
                let text: String = text.trim().chars().take(REASON_CHARS_MAX).collect();
                Err(NoAnswer::Here(format!("HTTP {status}: {text:?}")))
            }
        }
    }
}
