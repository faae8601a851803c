//! MariaDB behind the gateway, with its fence.
//!
//! Each client connection has one connection to the server, and the relay follows its transactions.
//! When the client presents a ticket, the gateway registers the session under that
//! ticket, over its own connections. A successor is admitted only when that registration has been
//! released or its connection is gone (`sql/binding.sql`), and a trigger on each guarded table
//! refuses writers without a current one. A paused or killed gateway can do no harm, provided that
//! it keeps two rules: input after a ticket is held until the ticket is registered, and a
//! registration is released only when its session is idle and has no uncommitted work under it.
//!
//! From the outside in: [`Gateway`] accepts connections, and `authentication` connects them to the
//! server, using `handshake`. `relay` is the state machine of a session, which keeps those
//! two rules; it reads the packets of both sides with `command` and `response`. Its shell presents
//! tickets to the fence through `session` and [`admin`]. The files in `sql/` are the fence
//! itself, which `script` and `guard` assemble for [`install`].

use std::sync::Arc;

use gateway_core::admission::gateway::{self, Backend, NoSession};
use gateway_core::admission::lingering;
use gateway_core::config::{Config, UpstreamTls};
use gateway_core::limits::{FENCES_LISTED_MAX, SURVEY_PAUSE_MIN};
use gateway_core::net::listen::Peer;
use gateway_core::net::locality;
use gateway_core::net::stream::Stream;
use gateway_core::net::tls::{OwnCertificate, TlsError};
use gateway_core::net::upstream::{CallError, DialError, Target};
use gateway_core::net::wire::Wire;
use gateway_core::rules::Guard;
use gateway_core::telemetry::{Client, LockFence, Selection, Telemetry, Who};
use lockd_fence::refusal::Refusal;
use lockd_fence::set::{TicketSet, VerifiedTicket};
use tokio::time::Instant;
use tokio_rustls::TlsAcceptor;

pub use self::fence::admin;
use self::fence::admin::{Admin, Applicant, Purpose};
use self::fence::read_locks::ReadLocks;
use self::fence::session::{Session, Writer};
use self::fence::vouching;
use self::relay::shell::Shell;
pub use self::section::KIND;
pub use self::setup::{administrator, cells, replicas, survey};
pub use self::setup::{check, install, uninstall};
use self::wire::authentication::{AtLimit, Authenticated, AuthenticationError, Greeted};
pub use self::wire::connection;
use self::wire::handshake::Greeting;
use self::wire::messages::Unwelcome;
use self::wire::{authentication, messages, proof};
use crate::config::MysqlConfig;

pub mod config;
mod fence;
#[cfg(any(test, feature = "fuzz"))]
pub mod fuzz;
pub mod limits;
mod relay;
mod section;
mod setup;
pub mod wire;

/// A gateway in front of one server.
pub type Gateway = gateway::Gateway<Mysql>;

/// The MariaDB-specific state of a gateway.
pub struct Mysql {
    allow_superusers: bool,
    fenced_users: Vec<String>,
    /// The name of the gateway's own account. No client may log in under it.
    own_account: String,
    /// The guard rules' patterns of schemas.
    tenants: Vec<String>,
    target: Target,
    /// The server with TLS, for single sessions, if the configuration leaves encryption open.
    encrypted: Option<Target>,
    /// The gateway's self-signed certificate, used if none is configured, because MariaDB's clients
    /// insist on TLS.
    own_certificate: Option<OwnCertificate>,
    read_locks: ReadLocks,
}

impl Backend for Mysql {
    type Section = MysqlConfig;
    type Admin = Admin;

    const KIND: &'static str = "mysql";

    fn guards(mysql: &MysqlConfig) -> Vec<Guard> {
        mysql.guards.iter().flat_map(Guard::of_table).collect()
    }

    fn new(config: &Config, mysql: &MysqlConfig) -> Result<Mysql, TlsError> {
        let of_tenants = mysql.guards.iter().filter(|it| it.has_schema_pattern());
        Ok(Mysql {
            tenants: of_tenants.map(|rule| rule.schema.clone()).collect(),
            allow_superusers: mysql.allow_superusers,
            fenced_users: mysql.fenced_users.clone(),
            own_account: mysql.user.clone(),
            target: authentication::target(mysql, mysql.tls)?,
            encrypted: match mysql.tls == UpstreamTls::Disable && !mysql.forbids_tls {
                // A Unix socket has no host name for TLS, and counts as secure without it.
                true => authentication::target(mysql, UpstreamTls::Require).ok(),
                false => None,
            },
            own_certificate: match config.tls {
                None => Some(OwnCertificate::new()?),
                Some(_) => None,
            },
            read_locks: ReadLocks::new(mysql),
        })
    }

    fn admin(mysql: &MysqlConfig, telemetry: Arc<Telemetry>) -> Result<Admin, TlsError> {
        Ok(Admin::new(mysql, telemetry))
    }

    fn inherit(admin: &mut Admin, earlier: &Admin) {
        admin.abandoned = earlier.abandoned.clone();
    }

    fn share_connections(admin: &Admin, earlier: &Admin) {
        admin.share_connections(earlier);
    }

    async fn close_idle(admin: &Admin, newest: &Admin) {
        admin.close_idle(newest);
    }

    async fn ping(admin: &Admin) -> Result<(), CallError> {
        admin.ping().await
    }

    fn reader(mysql: &MysqlConfig, telemetry: Arc<Telemetry>) -> Result<Admin, TlsError> {
        Ok(Admin::for_reading(mysql, telemetry))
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
        // Admit the tickets for one of the gateway's own connections with the sequence number 0,
        // which shuts out lower tokens but admits no session.
        let (admin, purpose) = (&gateway.admin, Purpose::Replace);
        let admit = |thread| gateway.admit(admin, Applicant { thread, purpose }, set, 0);
        let thread = admin.own_thread().await?;
        let admitted = admit(thread).await;
        // The fence may have lost its marks, and so changed its nonce, since the connection opened.
        if let Err(Refusal::Unavailable(_)) = admitted
            && let Ok(Some(identity)) = admin.identify(thread.connection).await
            && identity.thread != thread
        {
            return admit(identity.thread).await;
        }
        admitted
    }

    async fn maintain(gateway: &Gateway) {
        let admin = &gateway.admin;
        tokio::join!(gateway.sweep(admin), gateway.end_lost_holders(admin));
    }

    async fn serve_client(gateway: Arc<Gateway>, stream: Wire, peer: Peer) {
        let beginning = Box::pin(begin(Arc::clone(&gateway), stream, peer));
        if let Some(shell) = gateway.begun(peer, beginning).await {
            Box::pin(shell.run()).await.log(peer);
        }
    }
}

impl Mysql {
    /// Returns the settings for one session's connection to the server.
    fn target_for(&self, greeting: &Greeting, wishes_tls: bool) -> &Target {
        let is_wanted = wishes_tls && greeting.offers_tls() && !greeting.is_of_mariadb();
        let encrypted = self.encrypted.as_ref().filter(|_| is_wanted);
        encrypted.unwrap_or(&self.target)
    }
}

/// Handles a connection from its first byte until the session is ready to be relayed.
#[expect(clippy::result_large_err, reason = "it returns the client's stream")]
async fn begin(gateway: Arc<Gateway>, mut client: Wire, peer: Peer) -> Result<Shell, NoSession> {
    let (begun, mut early) = (Instant::now(), Vec::new());
    loop {
        let newest = match gateway.after_stall(&mut client, &mut early).await {
            Ok(newest) => newest,
            Err(reason) => return Err(no_server(client, format!("FN004: {reason}"))),
        };
        if let Some(objection) = newest.health.objection() {
            return Err(no_server(client, format!("FN004: {objection}")));
        }
        let changes = gateway.primary.changes();
        let dialling = Box::pin(async {
            let (mut server, port) = authentication::dial(&newest.server.target).await?;
            Ok::<_, DialError>((authentication::greeting(&mut server).await, server, port))
        });
        let error = match lingering::attend(&mut client, &mut early, dialling).await {
            _ if !early.is_empty() => {
                let reason = "the client has sent data before the server's greeting";
                return Err(no_server(client, reason.into()));
            }
            Ok(Ok((greeted, server, port))) => {
                return authenticate(newest, client, peer, greeted, server, port).await;
            }
            Ok(Err(error)) => error.to_string(),
            // The client has seen nothing of the former primary, so the new one can serve it.
            Err(_) if gateway.primary.changes() != changes => continue,
            Err(why) => return Err(no_server(client, format!("FN004: {why}"))),
        };
        // The listen queue of a stalled server may be full.
        if gateway.primary.is_stalled() && lingering::extend() {
            tokio::time::sleep(SURVEY_PAUSE_MIN).await;
        } else if !gateway.primary.is_worth_redial(begun).await {
            return Err(no_server(client, error));
        }
    }
}

#[expect(clippy::result_large_err, reason = "it returns the client's stream")]
async fn authenticate(
    gateway: Arc<Gateway>,
    client: Wire,
    peer: Peer,
    greeted: Result<Greeted, String>,
    server: Wire,
    port: Option<u16>,
) -> Result<Shell, NoSession> {
    let greeting = match greeted {
        Ok(Greeted::Hello(greeting)) => greeting,
        Ok(Greeted::No(message)) => {
            let reason = "the database server refuses new logins".to_owned();
            return Err(NoSession::Tell(Stream::Plain(client), message, reason));
        }
        Err(reason) => return Err(no_server(client, reason)),
    };
    let own = gateway.server.own_certificate.as_ref();
    // Some of MySQL's authentication methods need the client's and the server's connection to
    // be both secure, or neither.
    let protected = gateway.server.target_for(&greeting, true).wants_tls() || port.is_none();
    let own = own.filter(|_| greeting.is_of_mariadb() || protected);
    let acceptor = match own {
        Some(own) => Some(TlsAcceptor::from(Arc::clone(&own.config))),
        None => gateway.tls.clone(),
    };
    let is_remote = locality::is_remote(&client, peer);
    let relaying = authentication::relay(client, server, &greeting, &gateway, acceptor, is_remote);
    let mut authenticated = match relaying.await {
        Ok(authenticated) => authenticated,
        Err(error) => return Err(Box::pin(refuse(gateway, error, peer)).await),
    };
    let who = Who::new(peer, &authenticated.name.user, &authenticated.application);
    let client = Client::new(Arc::clone(&gateway.telemetry), who);
    let writer = Writer::new(authenticated.connection, port);
    let mut session = Session::new(Arc::clone(&gateway), writer, client);
    if let Err(unwelcome) = welcome(&gateway, &mut session, &mut authenticated, own).await {
        session.end();
        let (message, reason) = messages::unwelcome(authenticated.sequence, &unwelcome);
        return Err(NoSession::Tell(authenticated.client, message, reason));
    }
    Ok(Shell::new(authenticated, session))
}

/// Admits an authenticated login. `own` is the self-signed certificate that it was offered.
async fn welcome(
    gateway: &Gateway,
    session: &mut Session,
    login: &mut Authenticated,
    own: Option<&OwnCertificate>,
) -> Result<(), Unwelcome> {
    let own = own.filter(|_| login.by_mariadb && matches!(login.client, Stream::Client(_)));
    let welcome = Box::pin(async {
        let (server, tickets) = (&mut login.server, login.tickets.as_deref());
        proof::require(login.proof, server, login.dialect).await?;
        session
            .welcome(server, login.dialect, &login.name, tickets)
            .await?;
        let proof = match own {
            Some(own) => {
                let vouched = vouching::Login {
                    connection: login.connection,
                    scramble: &login.scramble,
                    certificate: &own.der,
                };
                vouched.proof(&gateway.admin, server, login.dialect).await?
            }
            None => None,
        };
        if let Err(refusal) = session.confirm_after_wait().await {
            session.client.refused_login(&refusal, &login.name.claims);
            return Err(Unwelcome::Login(refusal));
        }
        Ok(proof)
    });
    let welcome = lingering::attend(&mut login.client, &mut login.client_ahead, welcome).await;
    if let Some(proof) = welcome.map_err(|why| Unwelcome::Login(Refusal::Unavailable(why)))?? {
        login.prove(&proof);
    }
    Ok(())
}

/// Builds the answer to a failed login.
async fn refuse(gateway: Arc<Gateway>, error: AuthenticationError, peer: Peer) -> NoSession {
    match error {
        AuthenticationError::Quiet(reason) => NoSession::Quiet(reason),
        AuthenticationError::Unwelcome(client, sequence, why) => {
            let (message, reason) = messages::unwelcome(sequence, &why);
            NoSession::Tell(client, message, reason)
        }
        AuthenticationError::Tell(client, sequence, reason) => {
            NoSession::Tell(client, messages::no_session(sequence, &reason), reason)
        }
        AuthenticationError::AtLimit(refused) => refuse_at_limit(gateway, *refused, peer).await,
    }
}

/// Ends the connections of earlier holders, so that the client's next login finds room.
///
/// The gateway does not repeat the login itself. The client has the refused connection's ID
/// from the greeting, so its `KILL QUERY` for a timeout or Ctrl-C would cancel nothing.
async fn refuse_at_limit(gateway: Arc<Gateway>, mut refused: AtLimit, peer: Peer) -> NoSession {
    let who = Who::new(peer, &refused.name.user, &refused.application);
    let client = Client::new(Arc::clone(&gateway.telemetry), who);
    let session = Session::new(gateway, Writer::unconnected(), client);
    let mut reason = "the account has reached a limit of the database server".to_owned();
    let tickets = refused.tickets.as_deref();
    let making_room = Box::pin(session.make_room(&refused.name, tickets));
    if lingering::attend(&mut refused.client, &mut Vec::new(), making_room).await == Ok(true) {
        reason += "; earlier holders of its locks are now shut out, so it can try again";
        refused.error = messages::with_room_made(&refused.error);
    }
    NoSession::Tell(refused.client, refused.error, reason)
}

/// Refuses a client with an error packet in place of the server's greeting.
fn no_server(client: Wire, reason: String) -> NoSession {
    let message = messages::no_session(0, &reason);
    NoSession::Tell(Stream::Plain(client), message, reason)
}
