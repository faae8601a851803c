//! Fencing for an HTTP server that cannot compare tokens: the gateway itself orders the writes.
//!
//! That is weaker than a fence in the server. The gateway checks its own lock before each socket
//! write, but a pause between the two makes that piece late, and the kernel still delivers the
//! bytes that it has accepted. Also, the outcome of a write whose answer is lost is unknown. The
//! only protection in these cases is the settle time, which the operator guarantees. So a lock of
//! the cell lets only one gateway serve writes; a newly active gateway first waits for the settle
//! time; and a lost answer keeps newer holders of the write's lock out for the same time.
//!
//! From the outside in: [`Gateway`] accepts connections. `proxy` decides on each request, using
//! `head` and `path` to reject ambiguous input, `addresses` to translate URLs, and the rules to
//! find the required lock. `lanes` order the requests ([`lockd_fence::order`]) while `active`
//! holds the gateway's own lock. `exchange` forwards one request and relays its answer, over
//! `upstream`, while `sending` supervises a write's socket. `control` serves the operator's
//! commands, and [`check`] tests the server in advance.

use std::sync::Arc;
use std::time::Duration;

use gateway_core::admission::accept;
use gateway_core::admission::eager::EagerFence;
use gateway_core::config::Config;
use gateway_core::limits::FENCES_LISTED_MAX;
use gateway_core::lock_service::Cell;
use gateway_core::lock_service::tickets::Tickets;
use gateway_core::net::h1;
use gateway_core::net::listen::{Entrance, Serving};
use gateway_core::net::tls::{self, TlsError};
use gateway_core::rules::LockPattern;
use gateway_core::telemetry::watched::{Listing, Looking, Watched};
use gateway_core::telemetry::{LockFence, Telemetry};
use lockd_fence::refusal::Refusal;
use lockd_fence::set::{TicketSet, VerifiedTicket};
use lockd_protocol::types::LockName;
use tokio_rustls::TlsAcceptor;

use self::lanes::Lanes;
use self::proxy::Proxy;
pub use self::section::KIND;
use self::upstream::Target;
use crate::config::HttpConfig;

mod active;
mod addresses;
pub mod check;
pub mod config;
pub mod control;
mod exchange;
mod failure;
#[cfg(any(test, feature = "fuzz"))]
pub mod fuzz;
mod head;
mod lanes;
pub mod limits;
mod path;
mod proxy;
pub mod rules;
mod s3;
mod section;
mod sending;
pub mod upstream;

/// A gateway in front of one HTTP server.
pub struct Gateway {
    proxy: Arc<Proxy>,
    cell: Arc<dyn Cell>,
    tickets: Tickets,
    /// The background tasks, set only in the first gateway instance of a process, which also runs
    /// them for its successors after a reload.
    duties: Option<Duties>,
    tls: Option<TlsAcceptor>,
    connections: usize,
    handshake_timeout: Duration,
}

/// Background tasks that continue across configuration reloads.
struct Duties {
    /// The lock that a gateway must hold to be the active one.
    lock: LockName,
    control: Option<control::Control>,
}

/// An error while creating a gateway.
#[derive(Debug, thiserror::Error)]
pub enum MakeError {
    /// Certificates or keys cannot be used.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The control socket cannot be created.
    #[error(transparent)]
    Control(#[from] control::ControlError),
}

impl Gateway {
    /// Creates a gateway that is not yet serving. Must be called on the runtime that will serve it.
    ///
    /// # Errors
    /// [`MakeError`] if a certificate or key, or the control socket, cannot be used.
    pub fn new(
        config: &Config,
        http: &HttpConfig,
        tickets: impl Into<Tickets>,
        cell: Arc<dyn Cell>,
    ) -> Result<Gateway, MakeError> {
        let telemetry = Telemetry::new("http", config.policy, http.rules.in_words());
        let lanes = Lanes::new(http.settle, config.admission_timeout, telemetry);
        let gateway = Gateway::with(config, http, tickets.into(), cell, Arc::new(lanes))?;
        let control = http.control.as_deref().map(control::Control::bind);
        let duties = Some(Duties {
            lock: http.lock.clone(),
            control: control.transpose()?,
        });
        Ok(Gateway { duties, ..gateway })
    }

    /// Builds this gateway's successor, which has a new configuration but shares the state that
    /// orders requests.
    pub(crate) fn successor(
        &self,
        config: &Config,
        http: &HttpConfig,
    ) -> Result<Gateway, TlsError> {
        let (tickets, cell) = (self.tickets.clone(), Arc::clone(&self.cell));
        Gateway::with(config, http, tickets, cell, Arc::clone(self.proxy.lanes()))
    }

    fn with(
        config: &Config,
        http: &HttpConfig,
        tickets: Tickets,
        cell: Arc<dyn Cell>,
        lanes: Arc<Lanes>,
    ) -> Result<Gateway, TlsError> {
        let tls = match &config.tls {
            Some(files) => Some(TlsAcceptor::from(tls::acceptor(files, &[b"http/1.1"])?)),
            None => None,
        };
        let target = Target::new(http)?;
        let proxy = Proxy::new(config, http, target, tickets.clone(), cell.clone(), lanes);
        Ok(Gateway {
            proxy: Arc::new(proxy),
            cell,
            tickets,
            duties: None,
            tls,
            connections: config.connections,
            handshake_timeout: config.handshake_timeout,
        })
    }

    /// Serves clients until the future is dropped.
    pub fn serve(self: Arc<Gateway>, entrance: impl Into<Entrance>) -> Serving {
        self.accept(entrance.into())
    }

    fn accept(self: Arc<Gateway>, entrance: Entrance) -> Serving {
        Box::pin(async move {
            let watched: &dyn Watched = self.as_ref();
            let accept = accept::serve(entrance, self.connections, watched, |mut stream, peer| {
                let phases = stream.take_phases();
                let (proxy, tls) = (Arc::clone(&self.proxy), self.tls.clone());
                let patience = self.handshake_timeout;
                async move {
                    let Some(acceptor) = tls else {
                        return h1::serve(stream, phases, |request| {
                            Arc::clone(&proxy).answer(request, peer)
                        })
                        .await;
                    };
                    match tokio::time::timeout(patience, acceptor.accept(stream)).await {
                        Ok(Ok(stream)) => {
                            let answer = |request| Arc::clone(&proxy).answer(request, peer);
                            h1::serve(stream, phases, answer).await;
                        }
                        Ok(Err(error)) => tracing::debug!(
                            %peer,
                            %error,
                            "the TLS handshake with a client failed"
                        ),
                        Err(_) => tracing::debug!(
                            %peer,
                            "a client's TLS handshake took too long, so its connection was closed"
                        ),
                    }
                }
            });
            tokio::join!(accept, self.keep_order());
        })
    }

    async fn keep_order(&self) {
        let Some(Duties { lock, control }) = &self.duties else {
            return;
        };
        tracing::warn!(
            "the HTTP gateway is experimental: the HTTP server compares no tokens, so one active \
             gateway orders the writes; this is safe only if `settle` in [http] is longer than the \
             server can take to apply a write whose connection has closed (docs/gateway/http.md)"
        );
        let lanes = self.proxy.lanes();
        let control = async {
            if let Some(socket) = control {
                socket.serve(lanes).await;
            }
        };
        tokio::join!(control, active::stay(lanes, self.cell.as_ref(), lock));
    }
}

impl EagerFence for Gateway {
    fn locks(&self) -> Vec<LockPattern> {
        self.proxy.locks()
    }

    async fn is_behind(&self, presented: &VerifiedTicket) -> Result<bool, Refusal> {
        Ok(self.proxy.lanes().is_behind(presented))
    }

    /// Shuts out lower tokens by admitting these tickets as if for a read request.
    async fn close(&self, set: &TicketSet) -> Result<(), Refusal> {
        let admitted = self.proxy.lanes().admit(self.cell.as_ref(), set, false);
        admitted.await.map(drop)
    }
}

impl Watched for Gateway {
    fn telemetry(&self) -> &Arc<Telemetry> {
        self.proxy.telemetry()
    }

    fn fences(&self) -> Listing<'_> {
        let lanes = self.proxy.lanes().list(FENCES_LISTED_MAX);
        let standby = || "this gateway is on standby; ask the active gateway".to_owned();
        let fences = lanes.map(|lanes| lanes.into_iter().map(LockFence::from).collect());
        Box::pin(std::future::ready(fences.ok_or_else(standby)))
    }

    fn look(&self) -> Looking<'_> {
        Box::pin(async {
            let quarantined = i64::try_from(self.proxy.lanes().quarantined());
            let metrics = &self.telemetry().metrics;
            metrics.quarantined.set(quarantined.unwrap_or(i64::MAX));
            self.proxy.look().await
        })
    }
}
