//! Sends requests to etcd's JSON gateway, trying each member until one answers. Knows nothing of
//! locks.

use std::fmt;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use http_body_util::Full;
use hyper::{Request, StatusCode, header};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::sync::OnceCell;

use super::connections::Connections;
use crate::config::{Credentials, LockServers};
use crate::limits::LOCK_MEMBER_TIMEOUT;
use crate::lock_service::CellError;
use crate::lock_service::member;
use crate::net::tls::TlsError;

/// The maximum number of characters that an error quotes from a response that did not come from
/// etcd.
const REASON_CHARS_MAX: usize = 200;

/// The error that an etcd learner returns for any linearizable request. Its HTTP status depends on
/// etcd's version.
const LEARNER: &str = "rpc not supported for learner";

/// The error that etcd returns for a login while authentication is not enabled.
const AUTHENTICATION_OFF: &str = "authentication is not enabled";

/// An etcd cluster.
pub(super) struct Link {
    members: Vec<Connections>,
    /// The index of the etcd member that answered the last request.
    current: AtomicUsize,
    credentials: Option<Credentials>,
    /// The authentication that requests share, until it fails or etcd rejects its token.
    attempt: Mutex<Arc<AuthenticationAttempt>>,
}

/// The outcome of one login. etcd hashes the password for each, so the first request logs in and
/// the others wait. They share a failure too, or their timeouts would add up.
#[derive(Default)]
struct AuthenticationAttempt(OnceCell<Result<Authorization, NoAnswer>>);

enum Authorization {
    /// Requests to etcd carry no authorization: no user is configured, or etcd's authentication is
    /// off.
    Anonymous,
    Token(String),
}

/// The reason why a request to an etcd member failed.
#[derive(Clone)]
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
        let members = member::all(config)?.into_iter();
        Ok(Link {
            members: members.map(Connections::new).collect(),
            current: AtomicUsize::new(0),
            credentials: config.credentials.clone(),
            attempt: Mutex::default(),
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
        let attempt = Arc::clone(&self.attempt());
        let authorization = self.authorization(&attempt).await.map_err(failed)?;
        let mut answer = self.ask_members(path, &question, authorization).await;
        // Log in again after these errors: etcd's auth tokens expire, also when any user's rights
        // change, and `auth enable` ends anonymous access.
        let outdated = [StatusCode::UNAUTHORIZED, StatusCode::BAD_REQUEST];
        if self.credentials.is_some()
            && matches!(&answer, Err(NoAnswer::Refused(status, _)) if outdated.contains(status))
        {
            self.discard(&attempt);
            let attempt = Arc::clone(&self.attempt());
            let authorization = self.authorization(&attempt).await.map_err(failed)?;
            answer = self.ask_members(path, &question, authorization).await;
        }
        let answer = answer.map_err(failed)?;
        serde_json::from_slice(&answer)
            .map_err(|error| CellError(format!("etcd's answer cannot be understood: {error}")))
    }

    fn attempt(&self) -> MutexGuard<'_, Arc<AuthenticationAttempt>> {
        self.attempt.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Makes the next request log in, unless another request has already replaced this attempt.
    fn discard(&self, attempt: &Arc<AuthenticationAttempt>) {
        let mut current = self.attempt();
        if Arc::ptr_eq(&current, attempt) {
            *current = Arc::default();
        }
    }

    /// Returns the attempt's authorization, and logs in unless another request does or did.
    async fn authorization<'a>(
        &self,
        attempt: &'a Arc<AuthenticationAttempt>,
    ) -> Result<&'a Authorization, NoAnswer> {
        let outcome = attempt.0.get_or_init(|| self.authenticate()).await;
        if outcome.is_err() {
            self.discard(attempt);
        }
        outcome.as_ref().map_err(NoAnswer::clone)
    }

    async fn authenticate(&self) -> Result<Authorization, NoAnswer> {
        let Some(credentials) = &self.credentials else {
            return Ok(Authorization::Anonymous);
        };
        let question =
            json!({ "name": credentials.user, "password": credentials.current_password() });
        let question = Bytes::from(question.to_string());
        let answer = self.ask_members("auth/authenticate", &question, &Authorization::Anonymous);
        let authorization = match answer.await {
            Err(NoAnswer::Refused(_, reason)) if reason.contains(AUTHENTICATION_OFF) => {
                Authorization::Anonymous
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
                Authorization::Token(answer.token)
            }
        };
        Ok(authorization)
    }

    async fn ask_members(
        &self,
        path: &str,
        question: &Bytes,
        authorization: &Authorization,
    ) -> Result<Bytes, NoAnswer> {
        let first = self.current.load(Ordering::Relaxed);
        let mut reasons = Vec::new();
        let members = self.members.iter().enumerate().cycle().skip(first);
        for (index, connections) in members.take(self.members.len()) {
            let asked = connections.ask(path, question.clone(), authorization);
            let answer = tokio::time::timeout(LOCK_MEMBER_TIMEOUT, asked).await;
            let late = || format!("no answer within {} s", LOCK_MEMBER_TIMEOUT.as_secs());
            match answer.unwrap_or_else(|_| Err(NoAnswer::Here(late()))) {
                Err(NoAnswer::Here(reason)) => {
                    // The other connections may be dead too, and each would cost a timeout.
                    connections.close_idle();
                    reasons.push(format!("{}: {reason}", connections.member));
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

impl Connections {
    async fn ask(
        &self,
        path: &str,
        question: Bytes,
        authorization: &Authorization,
    ) -> Result<Bytes, NoAnswer> {
        let here = |error: &dyn fmt::Display| NoAnswer::Here(error.to_string());
        let mut request = Request::post(format!("/v3/{path}"))
            .header(header::HOST, self.member.url.authority.clone())
            .header(header::CONTENT_TYPE, "application/json");
        if let Authorization::Token(token) = authorization {
            request = request.header(header::AUTHORIZATION, token);
        }
        let request = request.body(Full::new(question)).map_err(|e| here(&e))?;
        let (status, body) = self.send(request).await.map_err(|e| here(&e))?;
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
