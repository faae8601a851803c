//! Redis behind the gateway, with the fence in its access list.
//!
//! A connection's bytes are relayed as they are, one upstream connection per client connection.
//! Applications log in as users that may read everything and write what is free. For a connection
//! that shows tickets the gateway makes a user of its own, a *registration*, which may write the
//! keys that the tickets cover, and logs the connection in as that user. To keep an older holder
//! out, the gateway revokes the rights of its registrations in the transaction that raises the
//! mark: the server looks at rights before each command, each queued command, each call of a
//! script.
//!
//! From the outside in: [`Gateway`] takes connections, `relay` moves bytes between `from_client`
//! and `from_server`, which walk over commands and replies; `session` shows tickets to the fence
//! through [`admin`], which changes the fence's `hash` over a `link` of the gateway's own. `keys`
//! and `acl` express the fence as access list rules, and `commands` finds the rules that a server's
//! modules need. `mark` is the fence's record of a lock; `module_writes` ends module commands that could
//! still write. [`install`] sets up the fence, [`check`] looks for ways around it, and `monitor`
//! keeps watch while the gateway serves. `hints` suggests remedies when the server refuses a
//! command.

use std::sync::Arc;

use self::admin::{Admin, Registering};
use self::monitor::{Monitor, Unserved};
use self::relay::Relay;
use self::session::{Session, Writer};
use crate::config::{Config, RedisConfig, Upstream};
use crate::fence::refusal::Refusal;
use crate::fence::set::{Shown, TicketSet};
use crate::fenced::{self, Fenced};
use crate::limits::FENCES_LISTED_MAX;
use crate::listen::Peer;
use crate::net::stream::Stream;
use crate::net::wire::Wire;
use crate::rules::Guard;
use crate::telemetry::{Client, LockFence, Telemetry, Who};
use crate::tls::TlsError;
use crate::upstream::{CallError, Target};

pub(crate) mod acl;
pub mod admin;
pub mod check;
mod commands;
mod from_client;
mod from_server;
#[cfg(any(test, feature = "fuzz"))]
pub(crate) mod fuzz;
mod hash;
mod hints;
pub mod install;
pub mod keys;
pub mod link;
mod mark;
mod module_writes;
mod monitor;
mod relay;
mod resp;
mod saved_users;
mod session;
pub mod uninstall;

/// A gateway in front of one Redis server.
pub type Gateway = fenced::Gateway<Redis>;

/// What a gateway keeps for Redis.
pub struct Redis {
    /// None if clients go on to the server whatever is there.
    monitor: Option<Monitor>,
    target: Target,
    /// The guard rules, in words.
    guards: Vec<String>,
}

impl Fenced for Redis {
    type Section = RedisConfig;
    type Admin = Admin;

    const KIND: &'static str = "redis";

    fn section(upstream: &Upstream) -> Option<&RedisConfig> {
        match upstream {
            Upstream::Redis(redis) => Some(redis),
            _ => None,
        }
    }

    fn guards(redis: &RedisConfig) -> Vec<Guard> {
        redis.guards.iter().map(Guard::from).collect()
    }

    fn new(_: &Config, redis: &RedisConfig) -> Result<Redis, TlsError> {
        Ok(Redis {
            monitor: Some(Monitor::new(redis)),
            target: link::target(redis)?,
            guards: redis.guards.iter().map(ToString::to_string).collect(),
        })
    }

    fn admin(redis: &RedisConfig, telemetry: Arc<Telemetry>) -> Result<Admin, TlsError> {
        Ok(Admin::new(redis, link::target(redis)?, telemetry))
    }

    async fn ping(admin: &Admin) -> Result<(), CallError> {
        admin.ping().await
    }

    async fn fences(admin: &Admin) -> Result<Vec<LockFence>, CallError> {
        let marks = admin.marks(FENCES_LISTED_MAX).await?;
        Ok(marks.into_iter().map(LockFence::from).collect())
    }

    async fn is_behind(admin: &Admin, shown: &Shown) -> Result<bool, CallError> {
        admin.is_behind(shown).await
    }

    async fn close(gateway: &Gateway, set: &TicketSet) -> Result<(), Refusal> {
        let closing = Registering {
            admin: &gateway.admin,
            new: None,
            earlier: None,
        };
        gateway.admit(&closing, (), set, 0).await
    }

    async fn converse(gateway: Arc<Gateway>, stream: Wire, peer: Peer) {
        let begun = tokio::time::timeout(gateway.handshake_timeout, gateway.open(stream)).await;
        let client = match begun {
            Ok(Ok(client)) => client,
            Ok(Err(error)) => return tracing::debug!(%peer, %error, "no TLS session"),
            Err(_) => return tracing::debug!(%peer, "the TLS handshake took too long"),
        };
        let server = match gateway.reach().await {
            Ok(server) => server,
            Err(error) => {
                tracing::warn!(%peer, %error, "a client could not be served");
                return gateway.dismiss(client, &error.line()).await;
            }
        };
        // The client's names are unknown until it logs in.
        let who = Who::new(peer, b"", b"");
        let seen = Client::new(Arc::clone(&gateway.telemetry), who);
        let session = Session::new(gateway, Writer::default(), seen);
        let end = Relay::new(client, server, session).run().await;
        tracing::debug!(%peer, %end, "a connection ended");
    }

    async fn look_after(gateway: &Gateway) {
        if let Some(monitor) = &gateway.server.monitor {
            monitor.keep_looking(gateway).await;
        }
    }
}

impl Gateway {
    /// The same without a look at the server, for suites that want to do everything there.
    #[doc(hidden)]
    #[must_use]
    pub fn unchecked(mut self) -> Gateway {
        self.server.monitor = None;
        self
    }

    /// Looks now for what the gateway looks for from time to time.
    ///
    /// # Errors
    /// In words, if it cannot.
    #[doc(hidden)]
    pub async fn look_again(&self) -> Result<(), String> {
        let Some(monitor) = &self.server.monitor else {
            return Ok(());
        };
        let looked = monitor.look_again(self).await;
        looked.map_err(|error| error.to_string())
    }

    /// A connection to the server, if the fence holds there.
    async fn reach(&self) -> Result<Stream, Unserved> {
        let stream = self.server.target.dial().await.map_err(CallError::from)?;
        match &self.server.monitor {
            Some(monitor) => monitor.reach(stream, self).await,
            None => Ok(stream),
        }
    }

    async fn open(&self, stream: Wire) -> std::io::Result<Stream> {
        match &self.tls {
            None => Ok(Stream::Plain(stream)),
            Some(acceptor) => Ok(Stream::Client(Box::new(acceptor.accept(stream).await?))),
        }
    }
}
