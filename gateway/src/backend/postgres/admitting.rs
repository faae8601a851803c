//! Maps each step of a session's admission to a function of the PostgreSQL fence. Converts SQL
//! values; makes no decisions.
//!
//! The fence records the tickets for the session's backend. In transaction mode a session has no
//! backend of its own, so the fence records each lock and token with a pass, and returns the passes
//! to name in each of the session's transactions.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use lockd_protocol::types::{LockName, Token};
use tokio_postgres::Row;

use super::Gateway;
use super::admin::batches::{Registration, Request};
use super::admin::{Admin, Backend, Call, columns, get, signed};
use super::incarnation::Incarnation;
use crate::admission::batch;
use crate::admission::steps::Fence;
use crate::fence::admission::{Admitted, Era};
use crate::fence::set::{Shown, TicketSet};
use crate::limits::{DRAIN_LOCK_TIMEOUT, EVICT_WAIT};
use crate::net::upstream::CallError;
use crate::telemetry::Telemetry;

/// The admission of one session.
pub(super) struct Admitting<'a> {
    admin: &'a Admin,
    /// Selects one of the gateway's own connections. A backend always uses the same one, so that
    /// its calls stay in order.
    link: i32,
    backend: Option<Backend>,
    /// The server that the session is connected to. No other server may admit the session.
    server: Option<Incarnation>,
    told: OnceLock<String>,
    /// Set if the admission may be batched: the gateway that collects the batch, and the sequence
    /// number under which the session last registered tickets successfully.
    batch: Option<(&'a Arc<Gateway>, i64)>,
    is_repeated: AtomicBool,
}

impl<'a> Admitting<'a> {
    pub(super) fn backend(admin: &'a Admin, backend: Backend) -> Admitting<'a> {
        Admitting {
            admin,
            link: backend.pid,
            backend: Some(backend),
            server: Some(backend.server),
            batch: None,
            is_repeated: AtomicBool::new(false),
            told: OnceLock::new(),
        }
    }

    /// Prepares to admit these tickets without a backend, to obtain their passes. No per-session
    /// state depends on the order of the calls, so any connection will do.
    pub(super) fn epoch(admin: &'a Admin, set: &TicketSet) -> Admitting<'a> {
        let first = set.tickets().first().map_or(0, |ticket| ticket.token.0);
        Admitting {
            admin,
            link: i32::try_from(first & 0xffff).unwrap_or(0),
            backend: None,
            server: None,
            batch: None,
            is_repeated: AtomicBool::new(false),
            told: OnceLock::new(),
        }
    }

    /// Restricts the admission to this server, if one is given.
    pub(super) fn on(self, server: Option<Incarnation>) -> Admitting<'a> {
        Admitting { server, ..self }
    }

    /// Makes the admission of a single ticket try a batch before a separate call. `first` is the
    /// sequence number under which the session last registered tickets successfully.
    pub(super) fn batched(self, gateway: &'a Arc<Gateway>, first: i64) -> Admitting<'a> {
        let batch = Some((gateway, first));
        Admitting { batch, ..self }
    }

    /// Returns the passes to send before each transaction of the admitted session; may be empty.
    pub(super) fn told(self) -> String {
        self.told.into_inner().unwrap_or_default()
    }

    /// Tries to admit a ticket as part of a batch. Returns `None` if the admission needs a separate
    /// call to the database.
    async fn admit_in_batch(
        &self,
        set: &TicketSet,
        number: i64,
    ) -> Result<Option<Admitted>, CallError> {
        let (Some((gateway, first)), [shown]) = (self.batch, set.tickets()) else {
            return Ok(None);
        };
        if self.is_repeated.swap(true, Ordering::Relaxed) || !self.admin.takes_batches() {
            return Ok(None);
        }
        let request = Request {
            shown: shown.clone(),
            server: self.server,
            session: self.backend.map(|backend| Registration {
                backend,
                number,
                first,
            }),
        };
        let Some(reply) = batch::submit(gateway, request).await.flatten() else {
            if let Some(backend) = self.backend {
                self.admin.end_broken_batch(backend.server).await?;
            }
            return Ok(None);
        };
        if let Some(told) = reply.told {
            self.told.get_or_init(|| told);
        }
        Ok(Some(match reply.has_advanced {
            true => Admitted::Advanced,
            false => Admitted::Done,
        }))
    }

    fn answer(&self, row: &Row) -> Result<Admitted, CallError> {
        let shown = || -> Result<Shown, CallError> {
            let lock = get::<&str>(row, 1)?;
            let lock = LockName::new(lock).map_err(|e| CallError::Server(e.to_string()))?;
            Ok(Shown {
                lock,
                token: token(get(row, 2)?),
            })
        };
        match get::<&str>(row, 0)? {
            status @ ("ok" | "advanced") => {
                if let Some(told) = get::<Option<String>>(row, 5)? {
                    // Keep the first passes if they are set already: a repeated admission returns
                    // the same ones.
                    let _ = self.told.set(told);
                }
                Ok(match status {
                    "ok" => Admitted::Done,
                    _ => Admitted::Advanced,
                })
            }
            "busy" => Ok(Admitted::Busy),
            "unseeded" => Ok(Admitted::Unseeded),
            "gone" => Ok(Admitted::Gone),
            "unknown" => Ok(Admitted::Unknown(Era(get(row, 4)?), shown()?)),
            "stale" => {
                let Shown { lock, token: shown } = shown()?;
                Ok(Admitted::Stale {
                    lock,
                    shown,
                    needed: token(get(row, 3)?),
                })
            }
            other => Err(CallError::Server(format!("fence.admit answers {other:?}"))),
        }
    }
}

impl Fence for Admitting<'_> {
    type Session = ();
    type Error = CallError;

    fn telemetry(&self) -> &Telemetry {
        self.admin.telemetry()
    }

    async fn admit(
        &self,
        (): (),
        set: &TicketSet,
        registration: i64,
    ) -> Result<Admitted, CallError> {
        if let Some(admitted) = self.admit_in_batch(set, registration).await? {
            return Ok(admitted);
        }
        let (locks, tokens) = columns(set.tickets());
        let wait = millis(DRAIN_LOCK_TIMEOUT);
        let pid = self.backend.map(|backend| backend.pid);
        let started = self.backend.map(|backend| backend.started);
        let port = self.backend.map(|backend| backend.port);
        let row = self
            .admin
            .row_on(
                self.server,
                self.link,
                Call::Admit,
                &[&locks, &tokens, &pid, &started, &port, &registration, &wait],
            )
            .await?;
        self.answer(&row)
    }

    async fn evict(&self, (): (), set: &TicketSet) -> Result<i32, CallError> {
        let (locks, tokens) = columns(set.tickets());
        let pid = self.backend.map(|backend| backend.pid);
        let wait = millis(EVICT_WAIT);
        let parameters: [&(dyn tokio_postgres::types::ToSql + Sync); 4] =
            [&locks, &tokens, &pid, &wait];
        get(
            &self
                .admin
                .row_on(self.server, self.link, Call::Evict, &parameters)
                .await?,
            0,
        )
    }

    async fn begin_era(&self, (): ()) -> Result<Era, CallError> {
        let row = self.admin.row(self.link, Call::BeginEra, &[]).await?;
        Ok(Era(get(&row, 0)?))
    }

    async fn set_horizon(&self, (): (), era: Era, horizon: Token) -> Result<(), CallError> {
        let horizon = signed(horizon);
        self.admin
            .row(self.link, Call::SetHorizon, &[&era.0, &horizon])
            .await
            .map(drop)
    }

    async fn seed(&self, (): (), era: Era, shown: &Shown) -> Result<(), CallError> {
        let (lock, token) = (shown.lock.as_str(), signed(shown.token));
        self.admin
            .row(self.link, Call::Seed, &[&era.0, &lock, &token])
            .await
            .map(drop)
    }
}

fn token(number: i64) -> Token {
    Token(u64::try_from(number).unwrap_or(0))
}

fn millis(time: Duration) -> i32 {
    i32::try_from(time.as_millis()).unwrap_or(i32::MAX)
}
