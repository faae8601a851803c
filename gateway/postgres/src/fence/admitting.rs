//! The entry points of an admission in PostgreSQL, and the fence's function for each of its steps.
//! Converts SQL values; makes no decisions.
//!
//! The fence records a login's locks for the session's backend. Tickets for one transaction, and
//! those of a session in transaction mode, name no backend: the fence records each with a pass.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use gateway_core::admission::steps::{Answer, Fence};
use gateway_core::admission::{batch, lingering};
use gateway_core::limits::DRAIN_LOCK_TIMEOUT;
use gateway_core::net::upstream::CallError;
use gateway_core::telemetry::Telemetry;
use lockd_fence::admission::{Admitted, Era};
use lockd_fence::refusal::Refusal;
use lockd_fence::set::{TicketSet, VerifiedTicket};
use lockd_protocol::types::{LockName, Token};
use tokio_postgres::Row;

use super::admin::batches::{Registration, Request};
use super::admin::{Admin, Call, columns, get, signed};
use super::incarnation::Incarnation;
use super::replacement::REPLACED;
use super::roster::Handle;
use crate::Gateway;
use crate::fence::replacement;
use crate::limits::EVICT_WAIT;

/// Admits tickets on `server`, and returns their passes: `{pass,..}`, and then ` token:lock`
/// for each ticket, with the lock in hexadecimal.
pub(crate) async fn obtain_passes(
    gateway: &Arc<Gateway>,
    server: Option<Incarnation>,
    set: &TicketSet,
) -> Result<String, Refusal> {
    let admitting = Admitting {
        server,
        batch: Some(gateway),
        ..Admitting::new(&gateway.admin, set)
    };
    let passes = gateway.admit(&admitting, (), set, 0).await?;
    replacement::end_lost_connections(gateway, server).await?;
    Ok(passes)
}

/// Admits tickets, and registers a session's backend under them. `fenced` is the session's
/// handle if the tickets fence its whole connection.
pub(crate) async fn register_backend(
    gateway: &Arc<Gateway>,
    registration: Registration,
    handle: &Arc<Handle>,
    set: &TicketSet,
) -> Result<(), Refusal> {
    let admitting = Admitting {
        link: registration.backend.pid,
        server: Some(registration.backend.server),
        session: Some(registration),
        batch: Some(gateway),
        ..Admitting::new(&gateway.admin, set)
    };
    let (backend, asked_in) = (registration.backend, gateway.admin.roster().generation());
    gateway
        .admit(&admitting, (), set, registration.number)
        .await?;
    gateway
        .admin
        .roster()
        .enter(backend, Arc::clone(handle), asked_in);
    tokio::select! {
        biased;
        // A session must not wait for the end of its own backend.
        () = handle.lost() => Err(Refusal::Unavailable(REPLACED.into())),
        ended = replacement::end_lost_connections(gateway, Some(backend.server)) => ended,
    }
}

/// Shuts out the lower tokens of these locks, on behalf of no session.
pub(crate) async fn shut_out_older(gateway: &Gateway, set: &TicketSet) -> Result<(), Refusal> {
    let admitting = Admitting::new(&gateway.admin, set);
    gateway.admit(&admitting, (), set, 0).await?;
    replacement::end_lost_connections(gateway, None).await
}

/// One admission.
struct Admitting<'a> {
    admin: &'a Admin,
    /// Selects one of the gateway's own connections. A backend always uses the same one, so that
    /// its calls stay in order.
    link: i32,
    /// The session to register, or `None` to obtain passes.
    session: Option<Registration>,
    /// The server that the session is connected to. No other server may admit the session.
    server: Option<Incarnation>,
    /// The gateway that collects batches, if the first attempt may join one.
    batch: Option<&'a Arc<Gateway>>,
    is_repeated: AtomicBool,
}

/// The answer to one attempt, with the passes if it has obtained any.
struct Attempt(Admitted, String);

impl Answer for Attempt {
    type Passes = String;

    fn into_parts(self) -> (Admitted, String) {
        (self.0, self.1)
    }
}

impl<'a> Admitting<'a> {
    /// Prepares an admission without a backend. No session depends on the order of its calls, so
    /// any connection will do.
    fn new(admin: &'a Admin, set: &TicketSet) -> Admitting<'a> {
        let first = set.tickets().first().map_or(0, |ticket| ticket.token.0);
        Admitting {
            admin,
            link: i32::try_from(first & 0xffff).unwrap_or(0),
            session: None,
            server: None,
            batch: None,
            is_repeated: AtomicBool::new(false),
        }
    }

    /// Tries to admit a ticket as part of a batch. Returns `None` if the admission needs a separate
    /// call to the database.
    async fn attempt_in_batch(&self, set: &TicketSet) -> Result<Option<Attempt>, CallError> {
        let (Some(gateway), [presented]) = (self.batch, set.tickets()) else {
            return Ok(None);
        };
        if self.is_repeated.swap(true, Ordering::Relaxed) || !self.admin.takes_batches() {
            return Ok(None);
        }
        let request = Request {
            presented: presented.clone(),
            server: self.server,
            session: self.session,
        };
        let reply = batch::submit(gateway, request).await;
        let Some(reply) = reply.flatten() else {
            if let Some(session) = self.session {
                self.admin.end_broken_batch(session.backend.server).await?;
            }
            return Ok(None);
        };
        let admitted = match reply.has_advanced {
            true => Admitted::Advanced,
            false => Admitted::Done,
        };
        Ok(Some(Attempt(admitted, reply.passes.unwrap_or_default())))
    }

    fn status(row: &Row) -> Result<Admitted, CallError> {
        let presented = || -> Result<VerifiedTicket, CallError> {
            let lock = get::<&str>(row, 1)?;
            let lock = LockName::new(lock).map_err(|e| CallError::Failed(e.to_string()))?;
            Ok(VerifiedTicket {
                lock,
                token: token(get(row, 2)?),
            })
        };
        match get::<&str>(row, 0)? {
            "ok" => Ok(Admitted::Done),
            "advanced" => Ok(Admitted::Advanced),
            "busy" => Ok(Admitted::Busy),
            "unseeded" => Ok(Admitted::Unseeded),
            "gone" => Ok(Admitted::Gone),
            "unknown" => Ok(Admitted::Unknown(Era(get(row, 4)?), presented()?)),
            "stale" => {
                let VerifiedTicket {
                    lock,
                    token: presented,
                } = presented()?;
                Ok(Admitted::Stale {
                    lock,
                    presented,
                    needed: token(get(row, 3)?),
                })
            }
            other => Err(CallError::Failed(format!(
                "the function fence.admit returned the unknown status {other:?}; run `gateway \
                 check`"
            ))),
        }
    }
}

impl Fence<Attempt> for Admitting<'_> {
    type Session = ();
    type Error = CallError;

    fn telemetry(&self) -> &Telemetry {
        self.admin.telemetry()
    }

    async fn attempt(
        &self,
        (): (),
        set: &TicketSet,
        registration: i64,
    ) -> Result<Attempt, CallError> {
        if let Some(attempt) = self.attempt_in_batch(set).await? {
            return Ok(attempt);
        }
        let (locks, tokens) = columns(set.tickets());
        let wait = wait_millis(DRAIN_LOCK_TIMEOUT);
        let pid = self.session.map(|session| session.backend.pid);
        let started = self.session.map(|session| session.backend.started);
        let port = self.session.map(|session| session.backend.port);
        let row = self
            .admin
            .row_on(
                self.server,
                self.link,
                Call::Admit,
                &[&locks, &tokens, &pid, &started, &port, &registration, &wait],
            )
            .await?;
        self.admin.note_stamp(&row)?;
        let passes = get::<Option<String>>(&row, 5)?.unwrap_or_default();
        Ok(Attempt(Self::status(&row)?, passes))
    }

    async fn evict(&self, (): (), set: &TicketSet) -> Result<i32, CallError> {
        let (locks, tokens) = columns(set.tickets());
        let pid = self.session.map(|session| session.backend.pid);
        let wait = wait_millis(EVICT_WAIT);
        let parameters: [&(dyn tokio_postgres::types::ToSql + Sync); 4] =
            [&locks, &tokens, &pid, &wait];
        let evicted = self
            .admin
            .row_on(self.server, self.link, Call::Evict, &parameters);
        let evicted = evicted.await?;
        self.admin.report_ended(&evicted)?;
        get(&evicted, 0)
    }

    async fn begin_era(&self, (): ()) -> Result<Era, CallError> {
        self.admin.begin_era(self.link).await
    }

    async fn set_horizon(&self, (): (), era: Era, horizon: Token) -> Result<(), CallError> {
        let horizon = signed(horizon);
        self.admin
            .row(self.link, Call::SetHorizon, &[&era.0, &horizon])
            .await
            .map(drop)
    }

    async fn seed(&self, (): (), era: Era, presented: &VerifiedTicket) -> Result<(), CallError> {
        let (lock, token) = (presented.lock.as_str(), signed(presented.token));
        self.admin
            .row(self.link, Call::Seed, &[&era.0, &lock, &token])
            .await
            .map(drop)
    }
}

fn token(number: i64) -> Token {
    Token(u64::try_from(number).unwrap_or(0))
}

/// Returns the time for which a call may wait in the server. A login that outwaits a terminated
/// backend pauses in the gateway instead, because other locks share the connection.
fn wait_millis(time: Duration) -> i32 {
    if lingering::is_waiting() {
        return 1;
    }
    i32::try_from(time.as_millis()).unwrap_or(i32::MAX)
}
