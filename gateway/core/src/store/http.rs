//! HTTP in front of the store: connections, limits, routes. Decides nothing about tokens.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::{HeaderMap, Method, Request, Response, StatusCode, header};
use lockd_fence::refusal::Refusal;
use lockd_fence::set::{TicketSet, VerifiedTicket};
use lockd_origin::TICKET_HEADER;
use lockd_protocol::types::Token;
use rustls::ServerConfig;
use serde_json::json;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsAcceptor;

use super::engine::{Action, Store, StoreError};
use super::key;
use super::problem::NotDone;
use super::sweeping::Sweeping;
use super::values::Values;
use crate::admission::eager::EagerFence;
use crate::admission::{accept, sweep};
use crate::limits::TICKETS_WITHOUT_SQL_MAX;
use crate::lock_service::tickets::Tickets;
use crate::net::buffer::budget::Shortage;
use crate::net::h1;
use crate::net::listen::{Entrance, Peer};
use crate::net::phase::Phases;
use crate::rules::{KeyRules, LockPattern};
use crate::telemetry::watched::{Listing, Looking, Watched};
use crate::telemetry::{LockFence, Telemetry, Who, Work};

type Answer = Response<Full<Bytes>>;

/// The state that all HTTP requests to the embedded store share.
pub struct Service {
    /// The embedded store, which contains the values and each lock's highest admitted token.
    pub store: Store,
    pub tickets: Tickets,
    pub sweeping: Sweeping,
    /// The guard rules, which say which locks cover which keys.
    pub rules: KeyRules,
    /// The TLS configuration for clients, if any.
    pub tls: Option<Arc<ServerConfig>>,
    /// Most connections served at once.
    pub connections: usize,
    /// How long a TLS handshake may take.
    pub handshake_timeout: Duration,
    /// The gateway's metrics and recorded refusals.
    pub telemetry: Arc<Telemetry>,
}

/// Serves the store's HTTP clients until the returned future is dropped.
pub async fn serve(entrance: impl Into<Entrance>, service: Arc<Service>) {
    let acceptor = service.tls.clone().map(TlsAcceptor::from);
    let most = service.connections;
    let accepting = accept::serve(entrance, most, service.as_ref(), |mut stream, peer| {
        let phases = stream.take_phases();
        let (service, acceptor) = (Arc::clone(&service), acceptor.clone());
        async move {
            let Some(acceptor) = acceptor else {
                return serve_client(stream, phases, peer, service).await;
            };
            let handshake = acceptor.accept(stream);
            match tokio::time::timeout(service.handshake_timeout, handshake).await {
                Ok(Ok(stream)) => serve_client(stream, phases, peer, service).await,
                Ok(Err(error)) => tracing::debug!(%error, "TLS handshake failed"),
                Err(_) => tracing::debug!(
                    "a client's TLS handshake took too long, so its connection was closed"
                ),
            }
        }
    });
    let Sweeping { cell, interval, .. } = &service.sweeping;
    tokio::select! {
        () = accepting => {}
        never = sweep::run(&service.store, cell, &service.telemetry, *interval) => match never {}
    }
}

async fn serve_client(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    phases: Option<Phases>,
    peer: Peer,
    service: Arc<Service>,
) {
    let values = Values::new(service.sweeping.timeout);
    let answer = |request| async {
        let answer = service.answer(request, peer, &values).await;
        values.meter(answer).await
    };
    tokio::select! {
        biased;
        () = h1::serve(stream, phases, answer) => {}
        () = values.stalled() => {
            let reason = format!("{}, so its connection is closed", Shortage::Stalled);
            let (who, refusal) = (Who::new(peer, b"", b""), Refusal::Unavailable(reason));
            service.telemetry.refused_by_fence(&who, &refusal, "");
        }
    }
}

impl EagerFence for Service {
    fn locks(&self) -> Vec<LockPattern> {
        self.rules.locks()
    }

    async fn is_behind(&self, presented: &VerifiedTicket) -> Result<bool, Refusal> {
        self.store.is_behind(presented).map_err(refusal)
    }

    async fn close(&self, set: &TicketSet) -> Result<(), Refusal> {
        let admitted = self.perform(set, &Action::Admit).await;
        admitted.map(drop).map_err(refusal)
    }
}

fn refusal(error: StoreError) -> Refusal {
    match error {
        StoreError::Refused(refusal) => refusal,
        failed => Refusal::Unavailable(failed.to_string()),
    }
}

impl Service {
    async fn answer(&self, request: Request<Incoming>, peer: Peer, values: &Values) -> Answer {
        let agent = request.headers().get(header::USER_AGENT);
        let who = Who::new(peer, b"", agent.map_or(b"", |agent| agent.as_bytes()));
        let path = request.uri().path().to_owned();
        let outcome = match request.uri().path().strip_prefix("/kv/").map(str::to_owned) {
            Some(encoded) => self.key_value(&encoded, request, values).await,
            None if request.uri().path() == "/fences" && request.method() == Method::GET => {
                self.fences()
            }
            None => {
                let what = "unknown path: the store serves /kv/<key> and /fences";
                Err(NotDone::Request(StatusCode::NOT_FOUND, what.into()))
            }
        };
        outcome.unwrap_or_else(|not_done| {
            if let NotDone::Store(StoreError::Refused(refusal)) = &not_done {
                self.telemetry.refused_by_fence(&who, refusal, &path);
            }
            not_done.response()
        })
    }

    async fn key_value(
        &self,
        encoded: &str,
        request: Request<Incoming>,
        values: &Values,
    ) -> Result<Answer, NotDone> {
        let key = key::decode(encoded)
            .map_err(|error| NotDone::Request(StatusCode::BAD_REQUEST, error.to_string()))?;
        let presented = self.presented(request.headers()).await?;
        let _span = Work::begin("request", &presented);
        match *request.method() {
            Method::GET => self.get(&key, presented, values).await,
            Method::PUT => {
                self.check_cover(&key, &presented)?;
                let value = values.receive(request.into_body()).await?;
                self.write(presented, Action::Put(key, value)).await
            }
            Method::DELETE => {
                self.check_cover(&key, &presented)?;
                self.write(presented, Action::Delete(key)).await
            }
            _ => {
                let what = "method not allowed: use GET, PUT or DELETE on a key";
                let not_done = NotDone::Request(StatusCode::METHOD_NOT_ALLOWED, what.into());
                let mut answer = not_done.response();
                let allowed = header::HeaderValue::from_static("GET, PUT, DELETE");
                answer.headers_mut().insert(header::ALLOW, allowed);
                Ok(answer)
            }
        }
    }

    async fn presented(&self, headers: &HeaderMap) -> Result<TicketSet, Refusal> {
        let mut text = String::new();
        for value in headers.get_all(TICKET_HEADER) {
            text.push(' ');
            // Replace a non-ASCII ticket header with `?`, which verification refuses as a malformed
            // ticket.
            text.push_str(value.to_str().unwrap_or("?"));
        }
        self.tickets
            .read_at_most(&text, TICKETS_WITHOUT_SQL_MAX)
            .await
    }

    fn check_cover(&self, key: &str, presented: &TicketSet) -> Result<(), Refusal> {
        if presented
            .tickets()
            .iter()
            .any(|ticket| self.rules.covers(key, &ticket.lock))
        {
            return Ok(());
        }
        Err(Refusal::NoTicket {
            resource: format!("key {key:?}"),
            wanted: self.rules.wanted(key),
            presented: presented.tickets().to_vec(),
        })
    }

    async fn get(
        &self,
        key: &str,
        presented: TicketSet,
        values: &Values,
    ) -> Result<Answer, NotDone> {
        let get = || self.store.get(presented.clone(), key);
        let confirmed = || self.sweeping.confirming(&self.store, get);
        match values.fetch(confirmed).await? {
            Some(value) => {
                let mut answer = Response::new(Full::new(value));
                let octets = header::HeaderValue::from_static("application/octet-stream");
                answer.headers_mut().insert(header::CONTENT_TYPE, octets);
                Ok(answer)
            }
            None => Err(NotDone::Request(
                StatusCode::NOT_FOUND,
                format!("no key {key:?}"),
            )),
        }
    }

    async fn write(&self, presented: TicketSet, action: Action) -> Result<Answer, NotDone> {
        let removes = matches!(action, Action::Delete(_));
        let existed = self.perform(&presented, &action).await?;
        if removes && !existed {
            let what = "there was no such key";
            return Err(NotDone::Request(StatusCode::NOT_FOUND, what.into()));
        }
        let mut answer = Response::new(Full::default());
        *answer.status_mut() = StatusCode::NO_CONTENT;
        Ok(answer)
    }

    async fn perform(&self, presented: &TicketSet, action: &Action) -> Result<bool, StoreError> {
        let perform = || self.store.perform(presented.clone(), action.clone());
        self.sweeping.confirming(&self.store, perform).await
    }

    fn fences(&self) -> Result<Answer, NotDone> {
        let marks = self.store.marks()?;
        let fences: Vec<_> = marks
            .into_iter()
            .map(|(lock, token)| json!({ "lock": lock, "token": token.to_string() }))
            .collect();
        let highest = self.store.highest()?.to_string();
        let text = json!({ "fences": fences, "highest": highest }).to_string();
        let mut answer = Response::new(Full::new(Bytes::from(text)));
        let kind = header::HeaderValue::from_static("application/json");
        answer.headers_mut().insert(header::CONTENT_TYPE, kind);
        Ok(answer)
    }
}

impl Watched for Service {
    fn telemetry(&self) -> &Arc<Telemetry> {
        &self.telemetry
    }

    fn fences(&self) -> Listing<'_> {
        let marks = self.store.marks().map_err(|error| error.to_string());
        let fence = |(lock, token): (String, Token)| LockFence {
            lock,
            token: token.to_string(),
            drained: None,
            sessions: None,
        };
        let fences = marks.map(|marks| marks.into_iter().map(fence).collect());
        Box::pin(std::future::ready(fences))
    }

    fn look(&self) -> Looking<'_> {
        Box::pin(async {
            self.store
                .marks()
                .map(drop)
                .map_err(|error| error.to_string())
        })
    }
}
