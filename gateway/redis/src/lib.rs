//! Redis behind the gateway, with the fence in its access list or, as `data` explains, in its data.
//!
//! A connection's bytes are relayed unchanged, one upstream connection per client connection.
//! Applications log in as users that may read all keys and write the free ones. For a connection
//! that presents tickets, the gateway creates a dedicated user, a *registration*, which may write
//! the keys that the tickets cover, and logs the connection in as that user. To keep an older
//! holder out, the gateway revokes the rights of its registrations in the transaction that raises
//! the mark. The server checks rights before each command, each queued command and each call of a
//! script. A revoked registration also loses `EXEC` and scripts, so that neither runs halfway.
//!
//! A connection that clears its tickets keeps its registration for the same tickets. The relay
//! releases it before it forwards any other command.
//!
//! | modules | job |
//! |---|---|
//! | `relay`, `from_client`, `from_server`, `request` | move a client's bytes |
//! | `intercept`, `hints` | answer some commands, and explain refusals |
//! | `redirect` | keep clients from being sent to another address |
//! | `session`, `steps`, [`admin`], `batches`, `registering`, `module_writes` | admit tickets |
//! | `reuse`, `state` | read the fence, and find admissions that need not be repeated |
//! | `hash`, `mark`, `seal_user`, `history`, `rule_change`, `sweeping` | keep the fence's state |
//! | [`crate::rules`], `acl`, `commands`, `profile` | express guard rules as access rules |
//! | [`install`], `preflight`, [`uninstall`], `saved_users` | create and remove the fence |
//! | `gains`, `persistence` | widen no user's rights, and save the users |
//! | `replay` | keep the append-only file replayable |
//! | [`check`], `report`, `support`, `monitor` | find ways around the fence |
//! | `primary`, `nodes`, `sentinel` | find the primary and its replicas |
//! | [`link`], `pipeline`, `administrator`, `resp` | the gateway's own connections |

use std::sync::Arc;

use gateway_core::admission::gateway::{self, Backend};
use gateway_core::config::{Config, Endpoint};
use gateway_core::limits::{ADMIN_CALL_TIMEOUT, FENCES_LISTED_MAX};
use gateway_core::net::listen::Peer;
use gateway_core::net::locality::{self, UNPROVEN};
use gateway_core::net::stream::Stream;
use gateway_core::net::tls::TlsError;
use gateway_core::net::upstream::{CallError, Target};
use gateway_core::net::wire::Wire;
use gateway_core::rules::Guard;
use gateway_core::telemetry::{Client, LockFence, Selection, Telemetry, Who};
use lockd_fence::refusal::Refusal;
use lockd_fence::set::{TicketSet, VerifiedTicket};
use tokio::time::Instant;

pub use self::fence::admin;
use self::fence::admin::Admin;
pub use self::fence::primary;
use self::fence::session::{Session, Writer};
use self::fence::steps::{Admitting, Registering};
use self::monitor::{Monitor, Unserved};
use self::relay::Relay;
use self::relay::intercept::Filter;
pub use self::section::KIND;
pub use self::setup::support;
pub use self::setup::{check, install, uninstall};
pub use self::wire::link;
use self::wire::sentinel::emulation::Emulation;
use crate::config::RedisConfig;

pub mod config;
mod fence;
#[cfg(any(test, feature = "fuzz"))]
pub mod fuzz;
pub mod limits;
mod monitor;
mod relay;
pub mod rules;
mod section;
mod setup;
mod wire;

/// A gateway in front of one Redis server.
pub type Gateway = gateway::Gateway<Redis>;

/// The Redis-specific state of a gateway.
pub struct Redis {
    monitor: Monitor,
    target: Target,
    /// The guard rules, as human-readable text.
    guards: Vec<String>,
}

impl Backend for Redis {
    type Section = RedisConfig;
    type Admin = Arc<Admin>;

    const KIND: &'static str = "redis";
    const TICKETS_MAX: usize = gateway_core::limits::TICKETS_WITHOUT_SQL_MAX;

    fn guards(redis: &RedisConfig) -> Vec<Guard> {
        redis.guards.iter().map(Guard::from).collect()
    }

    fn new(_: &Config, redis: &RedisConfig) -> Result<Redis, TlsError> {
        Ok(Redis {
            monitor: Monitor::default(),
            target: link::target(redis)?,
            guards: redis.guards.iter().map(ToString::to_string).collect(),
        })
    }

    fn admin(redis: &RedisConfig, telemetry: Arc<Telemetry>) -> Result<Arc<Admin>, TlsError> {
        Ok(Arc::new(Admin::new(redis, link::target(redis)?, telemetry)))
    }

    async fn close_idle(admin: &Arc<Admin>, newest: &Arc<Admin>) {
        admin.close_idle(Arc::ptr_eq(admin, newest));
    }

    async fn ping(admin: &Arc<Admin>) -> Result<(), CallError> {
        admin.ping().await
    }

    fn why_not_ready(admin: &Arc<Admin>) -> Option<String> {
        admin.lateness.why_not_ready()
    }

    async fn fences(admin: &Arc<Admin>) -> Result<Vec<LockFence>, CallError> {
        let marks = admin.marks(FENCES_LISTED_MAX).await?;
        let mut fences: Vec<_> = marks.into_iter().map(LockFence::from).collect();
        if admin.config.is_in_data() {
            // A fence that lives in Redis's data keeps no record of sessions, so they cannot be
            // counted.
            fences.iter_mut().for_each(|fence| fence.sessions = None);
        }
        Ok(fences)
    }

    async fn select(
        admin: &Arc<Admin>,
        selection: &Selection,
    ) -> Result<Option<Vec<LockFence>>, CallError> {
        let Selection::Named(locks) = selection else {
            return Ok(None);
        };
        let marks = admin.marks_of(locks).await?;
        Ok(Some(marks.into_iter().map(LockFence::from).collect()))
    }

    async fn is_behind(admin: &Arc<Admin>, presented: &VerifiedTicket) -> Result<bool, CallError> {
        admin.is_behind(presented).await
    }

    async fn close(gateway: &Gateway, set: &TicketSet) -> Result<(), Refusal> {
        if gateway.admin.config.is_in_data() {
            let closing = Admitting::new(&gateway.admin, None);
            return gateway.admit(&closing, (), set, 0).await;
        }
        let closing = Registering {
            admin: &gateway.admin,
            new: None,
            earlier: None,
            reuse: None,
        };
        gateway.admit(&closing, (), set, 0).await
    }

    async fn serve_client(gateway: Arc<Gateway>, mut stream: Wire, peer: Peer) {
        let (gateway, no_primary) = match gateway.at_primary(&mut stream).await {
            Ok(newest) => (newest, None),
            Err(reason) => (gateway, Some(Unserved::NoPrimary(reason))),
        };
        let sentinel = emulation(&gateway, &stream);
        let begun = tokio::time::timeout(gateway.handshake_timeout, open(&gateway, stream)).await;
        let mut client = match begun {
            Ok(Ok(client)) => client,
            Ok(Err(error)) => {
                return tracing::debug!(
                    %peer,
                    %error,
                    "the TLS handshake with a client failed"
                );
            }
            Err(_) => {
                return tracing::debug!(
                    %peer,
                    "a client's TLS handshake took too long, so its connection was closed"
                );
            }
        };
        let connected = match no_primary {
            None => Box::pin(reach(Arc::clone(&gateway), &mut client)).await,
            Some(error) => Err(error),
        };
        let (gateway, server, run_id) = match connected {
            Ok(connected) => connected,
            Err(error) => {
                tracing::warn!(
                    %peer,
                    %error,
                    "a client could not be served, because Redis or its fence is not available; \
                     see `gateway check`"
                );
                gateway.primary.suspect();
                return gateway.dismiss(client, &error.line()).await;
            }
        };
        let server = match Box::pin(require_login(server, &mut client, peer)).await {
            Ok(server) => server,
            Err(refusal) => return gateway.dismiss(client, &refusal).await,
        };
        // The client's user name and application name are unknown until it logs in.
        let who = Who::new(peer, b"", b"");
        let seen = Client::new(Arc::clone(&gateway.telemetry), who);
        let mut filter = Filter::of(&gateway.admin.config);
        if locality::is_remote(client.wire_mut(), peer) {
            filter.passwordless = gateway.server.monitor.passwordless().await;
        }
        let session = Session::new(gateway, Writer::new(run_id), seen);
        let end = Relay::new(client, server, session, filter, sentinel)
            .run()
            .await;
        tracing::debug!(%peer, %end, "a connection ended");
    }

    async fn maintain(gateway: &Gateway) {
        let (checks, marks) = (gateway.server.monitor.run(gateway), &*gateway.admin);
        tokio::join!(checks, gateway.sweep(marks));
    }
}

/// Connects to the primary for a client. Returns the gateway instance that serves that server,
/// the connection, and the server's run ID.
async fn reach(
    mut gateway: Arc<Gateway>,
    client: &mut Stream,
) -> Result<(Arc<Gateway>, Stream, String), Unserved> {
    let begun = Instant::now();
    loop {
        let error = match gateway.server.monitor.connect(&gateway).await {
            Ok((server, run_id)) => return Ok((gateway, server, run_id)),
            Err(error) => error,
        };
        let is_unreachable = matches!(error, Unserved::Link(CallError::Dial(_)));
        if !(is_unreachable && gateway.primary.is_worth_redial(begun).await) {
            return Err(error);
        }
        let newest = gateway.at_primary(client.wire_mut()).await;
        gateway = newest.map_err(Unserved::NoPrimary)?;
    }
}

/// Runs the periodic check of the fence now.
///
/// # Errors
/// A message, if the server cannot be asked.
#[doc(hidden)]
pub async fn look_again(gateway: &Gateway) -> Result<(), String> {
    let checked = gateway.server.monitor.check_again(gateway).await;
    checked.map_err(|error| error.to_string())
}

/// If Sentinel is configured, builds the emulation with which the gateway answers a client as
/// if it were a Redis Sentinel.
fn emulation(gateway: &Gateway, client: &Wire) -> Option<Emulation> {
    let sentinel = gateway.admin.config.sentinel.as_ref()?;
    let local = client.tcp().and_then(|tcp| tcp.local_addr().ok());
    let local = local.map(|it| Endpoint::new(it.ip().to_canonical().to_string(), it.port()));
    let address = sentinel.announce.clone().or(local);
    Some(Emulation::new(&sentinel.master, address))
}

async fn open(gateway: &Gateway, stream: Wire) -> std::io::Result<Stream> {
    match &gateway.tls {
        None => Ok(Stream::Plain(stream)),
        Some(acceptor) => Ok(Stream::Client(Box::new(acceptor.accept(stream).await?))),
    }
}

/// Returns the error for a remote client if the server needs no login. Redis's protected mode would
/// refuse that client too, but sees only the gateway's address.
async fn require_login(server: Stream, client: &mut Stream, peer: Peer) -> Result<Stream, Vec<u8>> {
    if !locality::is_remote(client.wire_mut(), peer) {
        return Ok(server);
    }
    let asked = tokio::time::timeout(ADMIN_CALL_TIMEOUT, link::Link::if_login_is_needed(server));
    let (reason, line) = match asked.await.unwrap_or(Err(CallError::Timeout)) {
        Ok(Some(server)) => return Ok(server),
        Ok(None) => {
            let text = format!(
                "DENIED {UNPROVEN}. Give the user `default` a password or turn it off, or run a \
                 gateway on the client's machine."
            );
            (UNPROVEN.to_owned(), wire::resp::line('-', &text))
        }
        Err(error) => (error.to_string(), Unserved::Link(error).line()),
    };
    tracing::info!(%peer, reason, "a client was refused");
    Err(line)
}
