//! Tracks how Redis identifies a client session as a writer: by the user that its connection is
//! logged in as, which the gateway creates for each connection. Without an access list, the values
//! of its watch keys identify the writer. This module forwards no traffic.

use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use gateway_core::admission::session;
use gateway_core::net::tasks;
use gateway_core::net::upstream::CallError;
use gateway_core::telemetry::Client;
use lockd_client::{Time, now};
use lockd_fence::admission::Era;
use lockd_fence::refusal::Refusal;
use lockd_fence::set::TicketSet;

use super::acl::{self, REGISTRATION};
use super::admin::OTHER_SERVER;
use super::data::watch_value;
use super::hash::Registration;
use super::hints;
use super::profile::Profile;
use super::reuse::{KEPT_IDLE_MAX, Kept, Reuse};
use super::steps::{Admitting, Registering};
use crate::wire::resp::{self, Value};
use crate::{Gateway, Redis};

/// The tickets and admission state of one client connection.
///
/// It wraps the core's session, because a crate cannot add methods to another crate's type.
pub(crate) struct Session(session::Session<Writer>);

impl Deref for Session {
    type Target = session::Session<Writer>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl DerefMut for Session {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.0
    }
}

/// A client's connection, as the server identifies it.
#[derive(Default)]
pub(crate) struct Writer {
    /// The run ID of the server process that the connection has reached.
    run_id: String,
    /// The time until which the last check of the server's replication history is valid.
    confirmed: Option<Time>,
    /// The server's ID of this connection, from `CLIENT ID`.
    connection: u64,
    /// The user as which the connection is logged in, from `ACL WHOAMI`.
    user: String,
    /// The temporary user of the connection's latest admission, as which it has logged in.
    current: Option<Registration>,
    /// Whether the connection's temporary user, `current`, still has the rights of its tickets. It
    /// keeps them after [`Session::clear`].
    carries: bool,
    /// The server's properties before the last admission, which determine the rights of `current`.
    profile: Option<Arc<Profile>>,
    /// A failed admission for the connection's current Redis user, which may nevertheless have
    /// taken effect.
    doubtful: Option<Registration>,
    /// Whether the connection's current Redis user can be reused for other tickets. False after a
    /// failed admission, because marks that still list the user would cause it to be revoked.
    is_reusable: bool,
    /// The temporary user of a new admission, as which the connection has not logged in yet.
    next: Option<Registration>,
    /// The cached refusal for a stale ticket.
    stale: Option<Refusal>,
    /// With watch keys as the fence: the era of the last admission, or `None` if the admission must
    /// be repeated.
    era: Option<Era>,
    /// With watch keys as the fence: the tickets of the last admission, even if they were cleared.
    admitted: TicketSet,
    /// With watch keys as the fence: the number of admissions, without the reused ones.
    admissions: u64,
    /// With watch keys as the fence: the glob patterns of the keys that the tickets cover.
    covered: Vec<String>,
}

/// The maximum number of guard rules that one refusal message names.
const RULES_NAMED: usize = 4;

impl Writer {
    pub(crate) fn new(run_id: String) -> Writer {
        Writer {
            run_id,
            ..Writer::default()
        }
    }

    async fn admit_to_data(&mut self, gateway: &Gateway, set: &TicketSet) -> Result<(), Refusal> {
        let is_recent = self
            .confirmed
            .is_some_and(|it| now() < it.after(KEPT_IDLE_MAX));
        let kept = self.era.filter(|_| is_recent && self.admitted == *set);
        let reuse = kept.map(|era| Reuse::new(Kept::Era(era)));
        let fence = Admitting::new(&gateway.admin, reuse.as_ref());
        (self.era, self.confirmed, self.stale) = (None, None, None);
        gateway.admit(&fence, (), set, 0).await?;
        self.era = fence.era().or(kept);
        self.confirmed = reuse.and_then(Reuse::confirmed);
        if self.confirmed.is_none() {
            self.admitted.clone_from(set);
            self.admissions += 1;
        }
        self.covered.clear();
        for guard in &gateway.admin.config.guards {
            let locks = set.tickets().iter().map(|ticket| &ticket.lock);
            self.covered.extend(locks.flat_map(|it| guard.covered(it)));
        }
        Ok(())
    }

    /// Admits tickets for the Redis user that the connection is already logged in as.
    async fn register_again(
        &mut self,
        gateway: &Gateway,
        new: Registration,
    ) -> Result<(), Refusal> {
        let profile = gateway.admin.known_profile();
        let before = self.profile.replace(Arc::clone(&profile));
        let has_same_rights = before.is_some_and(|it| it.has_same_rights(&profile));
        let kept = self
            .carried()
            .filter(|it| has_same_rights && it.set == new.set);
        let reuse = kept.map(|it| Reuse::new(Kept::Registration(it)));
        let fence = Registering {
            admin: &gateway.admin,
            new: Some(&new),
            earlier: self.carried(),
            reuse: reuse.as_ref(),
        };
        let admitted = gateway.admit(&fence, (), &new.set, 0).await;
        self.confirmed = reuse.and_then(Reuse::confirmed).or(self.confirmed);
        match admitted {
            Ok(()) => (self.current, self.carries, self.stale) = (Some(new), true, None),
            Err(_) => (self.doubtful, self.is_reusable) = (Some(new), false),
        }
        admitted
    }

    fn carried(&self) -> Option<&Registration> {
        self.current.as_ref().filter(|_| self.carries)
    }
}

impl session::Writer for Writer {
    type Server = Redis;

    /// Admits tickets by creating or changing the connection's own Redis user. A new user takes
    /// effect once the connection logs in as it: see [`Session::login`].
    async fn register(&mut self, gateway: &Arc<Gateway>, set: &TicketSet) -> Result<(), Refusal> {
        if gateway.admin.config.is_in_data() {
            return self.admit_to_data(gateway, set).await;
        }
        let user = &self.user;
        let current = self.current.as_ref();
        if let Some(current) = current.filter(|it| it.name == *user && self.is_reusable) {
            let new = Registration {
                set: set.clone(),
                ..current.clone()
            };
            return self.register_again(gateway, new).await;
        }
        let app = match &self.current {
            Some(current) if current.name == *user => current.app.clone(),
            _ if user.starts_with(REGISTRATION) || gateway.admin.config.app(user).is_none() => {
                let reason = "log in as a user that the gateway is configured for";
                return Err(Refusal::Misplaced(reason));
            }
            _ => user.clone(),
        };
        self.profile = Some(gateway.admin.known_profile());
        let random = || format!("{:032x}", rand::random::<u128>());
        let new = Registration {
            name: acl::registration_name(&app, self.connection),
            password: format!("{}{}", random(), random()),
            app,
            set: set.clone(),
            run_id: self.run_id.clone(),
        };
        let fence = Registering {
            admin: &gateway.admin,
            new: Some(&new),
            earlier: self.current.as_ref(),
            reuse: None,
        };
        let admitted = gateway.admit(&fence, (), set, 0).await;
        match &admitted {
            Ok(()) => self.next = Some(new),
            // The holder's temporary user may exist despite the error, if the server's answer was
            // lost.
            Err(_) => forget(gateway, new),
        }
        admitted
    }

    async fn release(&mut self, gateway: &Gateway) -> Result<(), CallError> {
        self.covered.clear();
        self.admitted = TicketSet::default();
        if let Some(doubtful) = &self.doubtful {
            gateway.admin.release(doubtful).await?;
            self.doubtful = None;
        }
        if let Some(current) = self.carried() {
            gateway.admin.release(current).await?;
            self.carries = false;
        }
        Ok(())
    }

    async fn forget(self, gateway: &Gateway) -> Result<(), CallError> {
        let mut forgotten = Ok(());
        for registration in [self.current, self.next, self.doubtful]
            .into_iter()
            .flatten()
        {
            forgotten = forgotten.and(gateway.admin.forget(&registration).await);
        }
        forgotten
    }
}

/// Deletes, in the background, a holder's temporary user that no connection needs any more.
fn forget(gateway: &Arc<Gateway>, registration: Registration) {
    let gateway = Arc::clone(gateway);
    tasks::spawn(async move {
        if let Err(error) = gateway.admin.forget(&registration).await {
            // A failed deletion is harmless: a later cleanup removes holders' leftover users.
            tracing::debug!(
                %error,
                "cannot remove the temporary Redis user of an ended lock holder; a later cleanup \
                 removes it"
            );
        }
    });
}

impl Session {
    pub(crate) fn new(gateway: Arc<Gateway>, writer: Writer, client: Client) -> Session {
        Session(session::Session::new(gateway, writer, client))
    }

    pub(crate) fn end(self) {
        self.0.end();
    }

    /// Clears the session's tickets, but keeps their admission for reuse. The session must be idle.
    pub(crate) fn clear(&mut self) {
        self.carries_nothing();
        self.writer.covered.clear();
    }

    /// Whether the connection's user still has the rights of cleared tickets. None of the client's
    /// bytes may then be forwarded.
    pub(crate) fn keeps_registration(&self) -> bool {
        self.writer.carries && self.set.is_empty()
    }

    /// Whether [`Session::confirm`] must be called before more of the client's bytes are forwarded.
    pub(crate) fn needs_confirmation(&self) -> bool {
        self.writer.carries && self.writer.confirmed.is_none_or(|expiry| expiry <= now())
    }

    /// Ensures that the server has not changed its role or history: see [`super::history`].
    pub(crate) async fn confirm(&mut self) -> Result<(), CallError> {
        let expiry = self.gateway.admin.confirm(&self.writer.run_id).await?;
        self.writer.confirmed = Some(expiry);
        Ok(())
    }

    /// Records the connection's ID and user, as the server reports them.
    pub(crate) fn is_known_as(&mut self, connection: u64, user: &str) {
        self.writer.connection = connection;
        user.clone_into(&mut self.writer.user);
    }

    /// Returns the AUTH command that logs in as a newly admitted holder's temporary user. The relay
    /// must send it before any bytes of the client, and report the result to [`Session::admitted`].
    pub(crate) fn authentication(&self) -> Option<Vec<u8>> {
        let next = self.writer.next.as_ref()?;
        Some(resp::command(&["AUTH", &next.name, &next.password]))
    }

    /// Completes an admission with the result of the login as the holder's temporary user. That
    /// login fails if the user was revoked in the meantime.
    pub(crate) async fn admitted(&mut self, taken: bool) -> Result<(), Refusal> {
        let writer = &mut self.writer;
        let Some(next) = writer.next.take() else {
            return Ok(());
        };
        writer.carries = taken;
        writer.stale = None;
        writer.is_reusable = taken;
        if taken {
            writer.user.clone_from(&next.name);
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
        Err(Refusal::Unavailable(OTHER_SERVER.into()))
    }

    /// Builds the fence error that replaces Redis's `NOPERM` reply to a write: `FN001` if one of
    /// the session's tickets is stale, `FN002` if no ticket covers the key, or `FN004` if the marks
    /// cannot be read.
    pub(crate) async fn why_denied(&mut self) -> Refusal {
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
        self.why_uncovered()
    }

    /// Whether the server's refusal of a command is due to a stale ticket, and not to the
    /// application's configuration.
    pub(crate) fn has_lost_command(&self, refusal: &[u8]) -> bool {
        let config = &self.gateway.admin.config;
        let app = self.writer.carried().and_then(|it| config.app(&it.app));
        let refusal = String::from_utf8_lossy(refusal);
        let denied = app.zip(hints::command(&refusal));
        denied.is_some_and(|(app, command)| acl::is_lost_when_stale(app, command))
    }

    /// Builds the refusal for a key that is neither free nor covered by the session's tickets.
    pub(crate) fn why_uncovered(&self) -> Refusal {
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
        let unusable = self.set.tickets().iter().find_map(|ticket| {
            let mut rules = self.gateway.admin.config.guards.iter();
            let character = rules.find_map(|rule| rule.unusable_in(&ticket.lock))?;
            let lock = &ticket.lock;
            Some(format!(
                "; the {{id}} of lock {lock:?} must not contain `{character}`"
            ))
        });
        let unusable = unusable.unwrap_or_default();
        Refusal::NoTicket {
            resource: "this key".into(),
            wanted: format!(
                "a lock that covers it ({}{more}{unusable}), unless `free` in [redis] lists the \
                 key",
                named.join("; ")
            ),
            presented: self.set.tickets().to_vec(),
        }
    }

    /// Returns a hint for a command that the server has forbidden to `user`.
    pub(crate) fn hint_for(&self, refusal: &[u8], user: &[u8]) -> Vec<u8> {
        let name = match self.writer.carried() {
            Some(current) => current.app.as_str(),
            _ if user.is_empty() => "default",
            _ => std::str::from_utf8(user).unwrap_or_default(),
        };
        hints::on(refusal, self.gateway.admin.config.app(name))
    }
}

/// The admission of a session when the fence uses watch keys instead of the access list.
impl Session {
    /// Returns the globs of the keys that the session's tickets cover.
    pub(crate) fn covered(&self) -> &[String] {
        &self.writer.covered
    }

    /// Whether these values of the watch keys are those of the session's last admission.
    pub(crate) fn is_admitted_as(&self, values: &[Value]) -> bool {
        let (tickets, Some(era)) = (self.set.tickets(), self.writer.era) else {
            return false;
        };
        let expected = tickets.iter().map(|ticket| watch_value(ticket, era));
        values.len() == tickets.len() && expected.zip(values).all(|(a, b)| b.text() == Some(&a))
    }

    /// Returns the era of the session's last admission, unless that must be repeated.
    pub(crate) fn era(&self) -> Option<Era> {
        self.writer.era
    }

    /// Returns a number that changes with each admission, unless the previous one was reused.
    pub(crate) fn admissions(&self) -> u64 {
        self.writer.admissions
    }

    /// Requires a new admission before the next guarded write.
    pub(crate) fn expire_admission(&mut self) {
        self.writer.era = None;
    }

    /// Admits the session's tickets again if their admission has expired. Returns whether it did
    /// so.
    pub(crate) async fn renew_admission(&mut self) -> Result<bool, Refusal> {
        if let Some(stale) = &self.writer.stale {
            return Err(stale.clone());
        }
        if self.writer.era.is_some() {
            return Ok(false);
        }
        let admitted = self
            .0
            .writer
            .admit_to_data(&self.0.gateway, &self.0.set)
            .await;
        if let Err(stale @ Refusal::Stale { .. }) = &admitted {
            self.writer.stale = Some(stale.clone());
        }
        admitted.map(|()| true)
    }

    /// Returns whether the era of the session's last admission is still current. A failover may
    /// bring back an older value of a watch key, but it also ends the era.
    pub(crate) async fn confirm_era(&mut self) -> Result<bool, CallError> {
        let writer = &mut self.0.writer;
        if let Some(era) = writer.era
            && writer.confirmed.is_none_or(|expiry| expiry <= now())
        {
            writer.confirmed = self.0.gateway.admin.confirm_era(era).await?;
            writer.era = writer.confirmed.map(|_| era);
        }
        Ok(writer.era.is_some())
    }
}
