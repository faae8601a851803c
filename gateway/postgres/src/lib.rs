//! PostgreSQL behind the gateway, with its fence.
//!
//! Each client connection has one connection to the server. The gateway admits a ticket over its
//! own connections, and the relay replaces it in the client's statement by a pass. The relay also
//! adds statements of its own, and may answer a holder's `BEGIN` itself. A paused or killed gateway
//! can do no harm, because the database enforces the rest.
//!
//! # Passes
//!
//! For a transaction's tickets, `fence.epoch` has one row for each lock and token, with a *pass*
//! that cannot be guessed. The relay replaces the tickets by their passes, and has the transaction
//! *pin* them (`sql/pin.sql`). An admission deletes the passes of lower tokens, and for that waits
//! for their pins, or ends their backends.
//!
//! # Logins
//!
//! The locks of a user name or a start-up packet are registered for the session's backend, and an
//! admission ends the backends of lower tokens. Behind a pooler a session has no backend of its
//! own, so in transaction mode the relay pins its passes in front of each transaction.
//!
//! # Guard rules
//!
//! The trigger of a guarded table refuses a write without a pass or registration that covers it. It
//! locks that row until the writer's transaction ends, so an admission waits for writes in flight.
//!
//! # How to read the code
//!
//! From the outside in: [`Gateway`] accepts connections, and [`wire`] connects them to the
//! server. `relay` is the session's protocol without I/O, and `relay::shell` moves its bytes.
//! `session` presents tickets through `admitting` and `admin`. `sql/fence.sql` is the fence itself;
//! `sql/batches.sql` has the usual case of an admission, and `sql/sweep.sql` removes old marks.

use std::sync::Arc;

use gateway_core::admission::gateway::{self, Backend, NoSession};
use gateway_core::admission::lingering::{self, ServerTurn};
use gateway_core::config::{Config, Policy};
use gateway_core::limits::{FENCES_LISTED_MAX, PRIMARY_WAIT, SURVEY_PAUSE_MIN};
use gateway_core::net::listen::Peer;
use gateway_core::net::locality::{self, UNPROVEN_REMEDY};
use gateway_core::net::stream::Stream;
use gateway_core::net::tls::TlsError;
use gateway_core::net::upstream::{CallError, Target};
use gateway_core::net::wire::Wire;
use gateway_core::rules::Guard;
use gateway_core::telemetry::{Client, LockFence, Refused, Selection, Telemetry, Who};
use lockd_fence::refusal::Refusal;
use lockd_fence::set::{TicketSet, VerifiedTicket};
use tokio::time::Instant;

pub use self::fence::admin;
use self::fence::admin::Admin;
use self::fence::identity::Facts;
use self::fence::incarnation;
use self::fence::incarnation::Reached;
use self::fence::session::{Session, Writer};
use self::fence::{admitting, identity, replacement};
use self::relay::places::Places;
use self::relay::shell::Shell;
pub use self::section::KIND;
pub use self::setup::{cells, encryption, survey};
pub use self::setup::{check, install, sql, uninstall};
use self::wire::authentication::{Authenticated, Authentication, AuthenticationError};
use self::wire::messages::significant;
use self::wire::startup::{Opening, Startup};
use self::wire::{authentication, messages, startup, upstream};
use crate::config::{FenceMode, PostgresConfig, Unguarded};
use crate::limits::{
    CANCEL_REQUESTS_MAX, CLIENTS_WAITING_MAX, IDENTIFY_PATIENCE, OBSERVED_FOLD_PAUSE,
};

mod cancel_requests;
pub mod config;
mod connection_limit;
mod fence;
#[cfg(any(test, feature = "fuzz"))]
pub mod fuzz;
pub mod limits;
mod relay;
mod section;
mod setup;
pub mod wire;

/// A gateway in front of one database.
pub type Gateway = gateway::Gateway<Postgres>;

/// The PostgreSQL-specific state of a gateway.
pub struct Postgres {
    database: String,
    /// The gateway's own role, which a client may log in as only with `shares_role`.
    role: String,
    shares_role: bool,
    /// Whether guard rules only record the writes that they would refuse.
    observes: bool,
    allow_superusers: bool,
    /// The address to which client sessions connect: the server, or a pooler.
    target: Target,
    mode: FenceMode,
    unguarded: Unguarded,
    /// Whether a pooler sits between the gateway and the server, so that sessions have no dedicated
    /// backend.
    pooled: bool,
    places: Places,
    cancel_limits: cancel_requests::Limits,
    fenced_users: Vec<String>,
    /// Lets one task at a time look for the connections that a replaced fence has lost.
    resolving: tokio::sync::Mutex<()>,
}

impl Backend for Postgres {
    type Section = PostgresConfig;
    type Admin = Admin;

    const KIND: &'static str = "postgres";
    const ALPN: &'static [&'static [u8]] = &[upstream::ALPN];
    const SPARE_CONNECTIONS: usize = CLIENTS_WAITING_MAX + CANCEL_REQUESTS_MAX;

    fn guards(postgres: &PostgresConfig) -> Vec<Guard> {
        postgres.guards.iter().flat_map(Guard::of_table).collect()
    }

    fn new(config: &Config, postgres: &PostgresConfig) -> Result<Postgres, TlsError> {
        Ok(Postgres {
            database: postgres.database.clone(),
            role: postgres.user.clone(),
            shares_role: postgres.shares_role,
            observes: postgres.policy == Policy::Observe,
            allow_superusers: postgres.allow_superusers,
            target: upstream::for_clients(postgres)?,
            mode: postgres.mode,
            unguarded: postgres.unguarded,
            pooled: postgres.pooler.is_some(),
            places: Places::new(config.connections),
            cancel_limits: cancel_requests::Limits::new(),
            fenced_users: postgres.fenced_users.clone(),
            resolving: tokio::sync::Mutex::default(),
        })
    }

    fn admin(postgres: &PostgresConfig, telemetry: Arc<Telemetry>) -> Result<Admin, TlsError> {
        Ok(Admin::new(postgres, upstream::server(postgres)?, telemetry))
    }

    fn inherit(admin: &mut Admin, earlier: &Admin) {
        admin.inherit(earlier);
    }

    fn share_connections(admin: &Admin, earlier: &Admin) {
        admin.share_connections(earlier);
    }

    async fn close_idle(admin: &Admin, newest: &Admin) {
        admin.close_idle(newest).await;
    }

    async fn ping(admin: &Admin) -> Result<(), CallError> {
        admin.ping().await
    }

    fn max_connections(admin: &Admin) -> Option<usize> {
        admin.max_connections()
    }

    async fn fences(admin: &Admin) -> Result<Vec<LockFence>, CallError> {
        let marks = admin.marks(FENCES_LISTED_MAX as i32).await?;
        Ok(marks.into_iter().map(LockFence::from).collect())
    }

    async fn select(
        admin: &Admin,
        selection: &Selection,
    ) -> Result<Option<Vec<LockFence>>, CallError> {
        let marks = admin.select(selection).await?;
        Ok(Some(marks.into_iter().map(LockFence::from).collect()))
    }

    async fn is_behind(admin: &Admin, presented: &VerifiedTicket) -> Result<bool, CallError> {
        admin.is_behind(presented).await
    }

    async fn close(gateway: &Gateway, set: &TicketSet) -> Result<(), Refusal> {
        admitting::shut_out_older(gateway, set).await
    }

    async fn serve_client(gateway: Arc<Gateway>, stream: Wire, peer: Peer) {
        let opening = Box::pin(async {
            let opened = startup::open(stream, gateway.tls.as_ref()).await;
            opened.map_err(|error| NoSession::Quiet(error.to_string()))
        });
        let (client, startup) = match gateway.begun(peer, opening).await {
            Some(Opening::Startup(client, startup)) => (client, startup),
            Some(Opening::Cancel(client, key)) => {
                return Box::pin(cancel_requests::take_cancel_request(
                    &gateway, client, &key, peer,
                ))
                .await;
            }
            None => return,
        };
        let place = gateway.server.places.take(gateway.handshake_timeout).await;
        let beginning = Box::pin(async {
            match place.is_some() {
                true => begin(&gateway, client, startup, peer).await,
                false => Err(too_many_clients(client)),
            }
        });
        if let Some(relay) = gateway.begun(peer, beginning).await.flatten() {
            relay.run().await.log(peer);
        }
    }

    async fn maintain(gateway: &Gateway) {
        tokio::join!(
            gateway.sweep(&gateway.admin),
            gateway.end_lost_holders(&gateway.admin),
            fold_observed(gateway),
            replacement::watch_for_replacement(gateway)
        );
    }
}

/// Periodically folds the refusals recorded in observe mode into counts, to save space.
async fn fold_observed(gateway: &Gateway) {
    if !gateway.server.observes {
        return;
    }
    loop {
        tokio::time::sleep(OBSERVED_FOLD_PAUSE).await;
        if let Err(error) = gateway.admin.refusals(0).await {
            tracing::warn!(
                %error,
                "cannot aggregate the writes that policy = \"observe\" has recorded for \
                 `gateway refusals`; clients are not affected, and the gateway retries later"
            );
        }
    }
}

/// Handles a connection from its start-up packet until the session is ready to be relayed.
#[expect(clippy::result_large_err, reason = "it returns the client's stream")]
async fn begin(
    gateway: &Arc<Gateway>,
    mut client: Stream,
    mut startup: Startup,
    peer: Peer,
) -> Result<Option<Shell>, NoSession> {
    // Whichever database pg_isready names, answer for the one that this gateway serves.
    let is_probe = startup.asks_for_readiness();
    if is_probe {
        startup.set_database(&gateway.server.database);
        lingering::give_up();
    }
    let mut ahead = Vec::new();
    let (newest, server) = match reach(gateway, &mut client, &mut ahead, is_probe).await {
        Ok(reached) => reached,
        Err(reason) => return Err(cannot_connect_now(client, &reason)),
    };
    open_session(&newest, client, ahead, server, &startup, peer).await
}

/// Connects to the primary, and returns the gateway instance that serves it. Waits for a
/// stall or a failover in progress, unless the client is a readiness probe.
async fn reach(
    gateway: &Arc<Gateway>,
    client: &mut Stream,
    ahead: &mut Vec<u8>,
    is_probe: bool,
) -> Result<(Arc<Gateway>, Stream), String> {
    let deadline = Instant::now() + PRIMARY_WAIT;
    if is_probe
        && !gateway.primary.is_assumed()
        && let Some(reason) = gateway.primary.absence()
    {
        return Err(reason);
    }
    loop {
        let newest = gateway.after_stall(client, ahead).await?;
        let dialling = Box::pin(upstream::dial_for(&newest.server.target, client));
        let dialled = tokio::select! {
            biased;
            () = gateway.primary.changed() => continue,
            dialled = lingering::attend(client, ahead, dialling) => dialled?,
        };
        match dialled {
            Ok(server) => return Ok((newest, server)),
            // The listen queue of a stalled server may be full.
            Err(_) if gateway.primary.is_stalled() && lingering::extend() => {}
            Err(error) if is_probe || newest.server.pooled || Instant::now() > deadline => {
                return Err(error.to_string());
            }
            Err(_) => gateway.primary.suspect(),
        }
        tokio::time::sleep(SURVEY_PAUSE_MIN).await;
    }
}

/// Relays the login, and admits the tickets in the start-up packet.
#[expect(clippy::result_large_err, reason = "it returns the client's stream")]
async fn open_session(
    gateway: &Arc<Gateway>,
    mut client: Stream,
    ahead: Vec<u8>,
    mut server: Stream,
    startup: &Startup,
    peer: Peer,
) -> Result<Option<Shell>, NoSession> {
    if let Some((text, hint)) = forbids(gateway, &client, startup) {
        return Err(refused(client, "28000", text, hint));
    }
    let is_in_other_database = startup.database() != gateway.server.database.as_bytes();
    if is_in_other_database && gateway.has_rules() {
        let text = format!(
            "this gateway serves the database {:?} only, not {:?}",
            gateway.server.database,
            String::from_utf8_lossy(startup.database())
        );
        let hint = "Name that database in the connection.";
        return Err(refused(client, "3D000", &text, hint));
    }
    if let Some(objection) = gateway.health.objection() {
        let hint = "Ask the operator of the gateway to run `gateway check`.";
        return Err(refused(
            client,
            "FN004",
            &format!("{objection} (FN004)"),
            hint,
        ));
    }
    let who = Who::new(peer, startup.user(), startup.application());
    let (mut authenticated, reached) =
        match relay_authentication(gateway, &mut client, ahead, &mut server, startup, &who).await {
            Ok(authenticated) => authenticated,
            Err(AuthenticationError::OverLimit(refused)) => {
                let message = messages::message(messages::backend::ERROR, &refused.fields);
                let text = String::from_utf8_lossy(messages::error_field(&refused.fields, b'M'));
                return Err(NoSession::Tell(client, message, text.into_owned()));
            }
            Err(AuthenticationError::Server(error)) => {
                // Suspect the primary: a load balancer that has no server accepts the connection,
                // and then closes it.
                gateway.primary.suspect();
                let text = format!("the PostgreSQL server broke off the login: {error}");
                return Err(cannot_connect_now(client, &text));
            }
            Err(AuthenticationError::Interrupted(why)) => {
                return Err(cannot_connect_now(client, &why));
            }
            Err(AuthenticationError::Violation(text)) => {
                return Err(refused(
                    client,
                    "08P01",
                    &text,
                    "Check that [postgres] in the gateway's configuration names a PostgreSQL \
                 server.",
                ));
            }
            Err(error @ AuthenticationError::Binding) => {
                let hint = "Programs with libpq also take PGCHANNELBINDING=disable. Or put the \
                        server's certificate and key in the gateway's [tls].";
                return Err(refused(client, "28000", &error.to_string(), hint));
            }
            Err(error @ AuthenticationError::Md5) => {
                let hint = "Set the role's password again with password_encryption = \
                        'scram-sha-256'. In PgBouncer, set auth_type = scram-sha-256.";
                return Err(refused(client, "FN005", &error.to_string(), hint));
            }
            Err(error @ AuthenticationError::Unproven) => {
                return Err(refused(
                    client,
                    "28000",
                    &error.to_string(),
                    UNPROVEN_REMEDY,
                ));
            }
            Err(error) => return Err(NoSession::Quiet(error.to_string())),
        };
    match is_in_other_database {
        true => gateway_core::net::authentications::record_in_other_database(),
        false => gateway_core::net::authentications::record(),
    }
    let facts = Facts {
        reached,
        pid: authenticated.pid,
        is_superuser: authenticated.superuser,
        is_in_other_database,
    };
    let mut writer = Writer::new(facts, authenticated.cancel_key.clone());
    let ahead = &mut authenticated.client_ahead;
    if !startup.name.claims_locks()
        && let Err((code, text)) = identify_at_start(gateway, &mut client, ahead, &mut writer).await
    {
        let record = Refused {
            code,
            resource: "",
            lock: "",
            text: &text,
        };
        gateway.telemetry.refused(&who, record, None);
        let hint = "Ask the operator of the gateway.";
        return Err(refused(client, code, &text, hint));
    }
    let seen = Client::new(Arc::clone(&gateway.telemetry), who);
    let mut session = Session::new(Arc::clone(gateway), writer, seen);
    let has_setup = setup_query(gateway, startup, authenticated.pid).is_some();
    let admitting = Box::pin(async {
        let tickets = startup.tickets.as_deref();
        session.log_in(&startup.name, tickets).await?;
        session.admit_connection().await?;
        // The backend has run the slow `setup_query` during the admission.
        if has_setup {
            incarnation::skip_answer(&mut server, &mut authenticated.server_ahead).await?;
        }
        session.confirm_after_wait().await
    });
    let admitted = lingering::attend(&mut client, ahead, admitting).await;
    if let Err(refusal) = admitted.unwrap_or_else(|why| Err(Refusal::Unavailable(why))) {
        session.client.refused_login(&refusal, &startup.name.claims);
        session.end();
        let message = match startup.name.claims_locks() {
            true => messages::login_refusal(&refusal),
            false => messages::refusal(&refusal),
        };
        return Err(NoSession::Tell(client, message, refusal.to_string()));
    }
    Ok(Some(Shell::new(client, server, authenticated, session)))
}

/// Returns the message and hint for a login that must not reach the server.
fn forbids(
    gateway: &Gateway,
    client: &Stream,
    startup: &Startup,
) -> Option<(&'static str, &'static str)> {
    if gateway.lacks_tls(client) {
        let hint = "Connect with sslmode=require or stronger.";
        return Some(("this gateway accepts only connections with TLS", hint));
    }
    // Refuse the gateway's own role: `pg_hba.conf` sees the gateway's address, and may admit
    // that role without a password.
    let is_own = significant(startup.user()) == significant(gateway.server.role.as_bytes());
    (is_own && !gateway.server.shares_role).then_some((
        "the gateway's own role cannot log in through the gateway",
        "Log in as the application's role.",
    ))
}

/// Relays the authentication, and asks which server the connection has reached.
async fn relay_authentication(
    gateway: &Arc<Gateway>,
    client: &mut Stream,
    mut ahead: Vec<u8>,
    server: &mut Stream,
    startup: &Startup,
    who: &Who,
) -> Result<(Authenticated, Option<Reached>), AuthenticationError> {
    let packet = startup.encode();
    let starting = upstream::start_authentication(&gateway.server.target, server, &packet);
    let answer = lingering::attend(client, &mut ahead, Box::pin(starting)).await;
    let answer = answer.map_err(AuthenticationError::Interrupted)?;
    let answer = answer.map_err(AuthenticationError::Server)?;
    let is_remote = locality::is_remote(client.wire_mut(), who.peer);
    let state = Authentication::new(startup.name.claims_locks()).needing_proof(is_remote);
    let mut authenticated = match authentication::relay(client, server, ahead, answer, state).await
    {
        Err(AuthenticationError::OverLimit(refused)) => {
            Box::pin(connection_limit::authenticate_over_limit(
                gateway, client, server, startup, who, refused,
            ))
            .await?
        }
        outcome => outcome?,
    };
    let setup = setup_query(gateway, startup, authenticated.pid);
    let ahead = &mut authenticated.server_ahead;
    let _turn = ServerTurn::begin();
    let asking = incarnation::ask(server, ahead, setup.as_deref());
    let reached = lingering::attend(client, &mut authenticated.client_ahead, asking).await;
    let reached = reached.map_err(AuthenticationError::Interrupted)??;
    Ok((authenticated, reached))
}

/// Returns the query that a login under a lock runs first, if the backend `pid` is its own.
fn setup_query(gateway: &Gateway, startup: &Startup, pid: Option<i32>) -> Option<String> {
    let has_locks = startup.name.claims_locks() || startup.tickets.is_some();
    pid.filter(|_| has_locks && gateway.server.mode != FenceMode::Transaction)
        .map(connection_check)
}

/// Identifies a new session. With guard rules, fails with a code and a message if the session
/// cannot be fenced. Without them only its tickets are refused, and each ticket tries again.
async fn identify_at_start(
    gateway: &Gateway,
    client: &mut Stream,
    ahead: &mut Vec<u8>,
    writer: &mut Writer,
) -> Result<(), (&'static str, String)> {
    if !identity::enforces_rules(gateway) {
        drop(tokio::time::timeout(IDENTIFY_PATIENCE, writer.identify(gateway)).await);
        return Ok(());
    }
    let identified = lingering::attend(client, ahead, Box::pin(writer.identify(gateway))).await;
    match identified.unwrap_or_else(|why| Err(Refusal::Unavailable(why))) {
        Err(refusal) if refusal == Refusal::SUPERUSER => {
            let text = "superusers are refused here: they could switch the fence off; log in \
                        as an ordinary role, or connect to the server itself";
            Err(("28000", text.to_owned()))
        }
        Err(refusal) => Err((refusal.code(), refusal.with_code())),
        Ok(()) => Ok(()),
    }
}

/// Builds the query that makes a backend end soon after its client, even during a statement. A
/// cancel request would instead let the rest of a pipeline run.
///
/// The query keeps any configured value, and fails on servers that cannot check, as on Windows. It
/// skips a pooler's backend, whose process ID differs from the announced `pid`.
fn connection_check(pid: i32) -> String {
    format!(
        "select pg_catalog.set_config(name, '1s', false) from pg_catalog.pg_settings \
         where name = 'client_connection_check_interval' and source = 'default' \
         and pg_catalog.pg_backend_pid() = {pid}"
    )
}

/// Refuses a client with `cannot_connect_now`, the only error code after which libpq tries its next
/// host and `pg_isready` fails.
fn cannot_connect_now(client: Stream, text: &str) -> NoSession {
    refused(client, "57P03", text, "Try again later.")
}

fn too_many_clients(client: Stream) -> NoSession {
    let text = "the gateway already serves as many clients as `connections` allows";
    let hint =
        "Try again later. The operator can raise `connections` in the gateway's configuration.";
    refused(client, "53300", text, hint)
}

fn refused(client: Stream, code: &str, text: &str, hint: &str) -> NoSession {
    let message = messages::fatal(code, text, None, Some(hint));
    NoSession::Tell(client, message, text.to_owned())
}
