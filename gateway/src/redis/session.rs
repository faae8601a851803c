//! How Redis identifies a session's writer: by the user as which its connection is logged in. The
//! fence makes one for each registration. Relays nothing.

use std::sync::Arc;

use super::acl::REGISTRATION;
use super::admin::Registering;
use super::hash::Registration;
use super::{Gateway, Redis, hints, resp};
use crate::fence::refusal::Refusal;
use crate::fence::set::TicketSet;
use crate::session;
use crate::upstream::CallError;

/// The fence's side of a connection.
pub(super) type Session = session::Session<Writer>;

/// The connection to the server.
#[derive(Default)]
pub(super) struct Writer {
    /// The server's number for it.
    connection: u64,
    /// As which user it is logged in.
    user: String,
    /// The last registration that it was logged in as.
    current: Option<Registration>,
    /// Whether it carries its tickets still.
    carries: bool,
    /// A registration that it has to be logged in as next.
    next: Option<Registration>,
    /// One of the tickets carried has gone stale. It stays so.
    stale: Option<Refusal>,
}

/// How many guard rules are named in one refusal.
const RULES_NAMED: usize = 4;

impl Writer {
    fn carried(&self) -> Option<&Registration> {
        self.current.as_ref().filter(|_| self.carries)
    }
}

impl session::Writer for Writer {
    type Server = Redis;

    /// Makes a registration. It counts once the connection is logged in as it: see
    /// [`Session::login`].
    async fn register(&mut self, gateway: &Arc<Gateway>, set: &TicketSet) -> Result<(), Refusal> {
        let user = &self.user;
        let app = match &self.current {
            Some(current) if current.name == *user => current.app.clone(),
            _ if user.starts_with(REGISTRATION) || gateway.admin.user(user).is_none() => {
                let reason = "log in as a user that the gateway is configured for";
                return Err(Refusal::Misplaced(reason));
            }
            _ => user.clone(),
        };
        let random = || format!("{:032x}", rand::random::<u128>());
        let new = Registration {
            name: format!("{REGISTRATION}{app}:{}:{}", self.connection, random()),
            password: format!("{}{}", random(), random()),
            app,
            set: set.clone(),
        };
        let fence = Registering {
            admin: &gateway.admin,
            new: Some(&new),
            earlier: self.current.as_ref(),
        };
        let admitted = gateway.admit(&fence, (), set, 0).await;
        match &admitted {
            Ok(()) => self.next = Some(new),
            // It may have been made all the same, if the server's answer was lost.
            Err(_) => forget(gateway, new),
        }
        admitted
    }

    async fn release(&mut self, gateway: &Gateway) -> Result<(), CallError> {
        if let Some(current) = self.carried() {
            gateway.admin.strip(current).await?;
            self.carries = false;
        }
        Ok(())
    }

    async fn forget(self, gateway: &Gateway) -> Result<(), CallError> {
        let mut forgotten = Ok(());
        for registration in [self.current, self.next].into_iter().flatten() {
            forgotten = forgotten.and(gateway.admin.forget(&registration).await);
        }
        forgotten
    }
}

/// Removes a registration that no connection needs any more, in the background.
fn forget(gateway: &Arc<Gateway>, registration: Registration) {
    let gateway = Arc::clone(gateway);
    tokio::spawn(async move {
        if let Err(error) = gateway.admin.forget(&registration).await {
            // Nothing depends on it: leftovers are swept up later.
            tracing::debug!(%error, "an ended registration stays for now");
        }
    });
}

impl Session {
    /// The server knows the connection by this number and as this user.
    pub(super) fn is_known_as(&mut self, connection: u64, user: &str) {
        self.writer.connection = connection;
        user.clone_into(&mut self.writer.user);
    }

    /// What the connection has to send, and nothing of its client before, once it has shown
    /// tickets. [`Session::admitted`] has to be told whether the server took it.
    pub(super) fn login(&self) -> Option<Vec<u8>> {
        let next = self.writer.next.as_ref()?;
        Some(resp::command(&["AUTH", &next.name, &next.password]))
    }

    /// Whether the server took the login as the new registration. If it did not, a newer holder
    /// was faster, or the connection is not on the server where the registration was made.
    pub(super) async fn admitted(&mut self, taken: bool) -> Result<(), Refusal> {
        let writer = &mut self.writer;
        let Some(next) = writer.next.take() else {
            return Ok(());
        };
        writer.carries = taken;
        writer.stale = None;
        if taken {
            if let Some(earlier) = writer.current.replace(next) {
                forget(&self.gateway, earlier);
            }
            return Ok(());
        }
        self.carries_nothing();
        let stale = self.gateway.admin.stale(&next.set).await;
        forget(&self.gateway, next);
        if let Ok(Some(stale)) = stale {
            return Err(stale);
        }
        Err(Refusal::Unavailable(
            "this connection is not on the server that the gateway's own connection reaches \
             (a failover, or an address of several servers); connect again"
                .into(),
        ))
    }

    /// Why does the server refuse a key?
    pub(super) async fn why_denied(&mut self) -> Refusal {
        if let Some(current) = self.writer.carried() {
            if let Some(stale) = &self.writer.stale {
                return stale.clone();
            }
            match self.gateway.admin.stale(&current.set).await {
                Ok(Some(stale)) => {
                    self.writer.stale = Some(stale.clone());
                    return stale;
                }
                Ok(None) => {}
                Err(error) => return error.into(),
            }
        }
        let guards = &self.gateway.server.guards;
        let named: Vec<&str> = guards
            .iter()
            .take(RULES_NAMED)
            .map(String::as_str)
            .collect();
        let more = if guards.len() > named.len() {
            "; ..."
        } else {
            ""
        };
        Refusal::NoTicket {
            resource: "this key".into(),
            wanted: format!(
                "a lock that covers it ({}{more}), unless `free` in [redis] lists the key",
                named.join("; ")
            ),
        }
    }

    /// What to do about a command that the server does not let this user run, which has logged in
    /// under this name.
    pub(super) fn advice_on(&self, refusal: &[u8], user: &[u8]) -> Vec<u8> {
        let name = match self.writer.carried() {
            Some(current) => current.app.as_str(),
            _ if user.is_empty() => "default",
            _ => std::str::from_utf8(user).unwrap_or_default(),
        };
        hints::on(refusal, self.gateway.admin.user(name))
    }
}
