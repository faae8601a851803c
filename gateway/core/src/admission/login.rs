//! Fenced logins: binds a session for its whole life to the locks that it has logged in with.
//!
//! For example, the user name `lk~42~billing~app` *claims* token 42 of the lock `billing`. The
//! gateway forwards the login as `app`. Once the database has accepted the password, the gateway
//! asks the cell whether that token is still granted. The answer replaces the signature of a
//! ticket, which would not fit into MySQL's 96 bytes for a user name.
//!
//! A session may also log in with *initial* tickets, in its start-up packet. These are verified
//! like any other ticket, and then count as locks of the login.
//!
//! The usual admission follows, and fences all work of the connection. [`Session`] adds the login's
//! locks to the tickets of each transaction, so no statement can remove them. If such an admission
//! fails and the login's locks cannot be admitted again, the session ends.
//!
//! Anybody can guess a claim. Without guard rules that gains nothing, because the same user may
//! write without a ticket. With guard rules or `unguarded = "read-only"` a ticket allows further
//! writes, so only `fenced_users` may claim a lock.

use lockd_fence::refusal::{BadTicket, Refusal};
use lockd_fence::set::{TicketSet, VerifiedTicket};
use lockd_protocol::login;
use tokio::time::timeout;

use crate::admission::gateway::{Backend, Gateway};
use crate::admission::lingering;
use crate::admission::session::{Session, Writer};
use crate::admission::unconfirmed::Unconfirmed;
use crate::telemetry::Refused;

/// The user name that a client has sent, split into its parts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UserName {
    /// The user name without the locks, as the database knows it.
    pub user: Vec<u8>,
    /// The locks and tokens in the user name, which the cell has not confirmed yet.
    pub claims: Vec<login::Claim>,
}

impl UserName {
    pub fn parse(name: &[u8]) -> Result<UserName, Refusal> {
        let split = login::split(name).map_err(|error| Refusal::BadTicket(error.into()));
        let (claims, user) = split?;
        let user = user.to_vec();
        Ok(UserName { user, claims })
    }

    pub fn claims_locks(&self) -> bool {
        !self.claims.is_empty()
    }
}

/// A session's connection to a database whose logins can be fenced.
pub trait FencedLogin: Writer {
    /// Whether `fenced_users` lists this user.
    fn is_fenced_user(gateway: &Gateway<Self::Server>, user: &[u8]) -> bool;

    /// Makes all later registrations fence the whole connection, or fails if the fence cannot.
    fn bind_connection(
        &mut self,
        gateway: &Gateway<Self::Server>,
    ) -> impl Future<Output = Result<(), Refusal>> + Send;

    /// Whether a ticket allows any write in this database that is refused without one.
    fn tickets_grant_rights(
        &self,
        gateway: &Gateway<Self::Server>,
    ) -> impl Future<Output = Result<bool, Refusal>> + Send;

    /// Whether those writes pass without a ticket for now, because the guard rules only observe.
    fn only_observes_rights(_gateway: &Gateway<Self::Server>) -> bool {
        false
    }
}

impl<W: FencedLogin> Session<W> {
    /// Checks that the user may log in with the locks in its name, or without any. Has the cell
    /// confirm those locks, verifies the initial `tickets`, and adds both to the session. The locks
    /// from before a change of user stay.
    ///
    /// The database must already have accepted the password. The caller must call
    /// [`Session::admit_connection`] before it forwards any input.
    pub async fn log_in(&mut self, name: &UserName, tickets: Option<&str>) -> Result<(), Refusal> {
        let is_listed = W::is_fenced_user(&self.gateway, &name.user);
        let user = || String::from_utf8_lossy(&name.user).into_owned();
        let claimed = name.claims.iter().map(|claim| VerifiedTicket {
            lock: claim.lock.clone(),
            token: claim.token,
        });
        let claimed = TicketSet::new(claimed.collect())?.with(&self.claims)?;
        if claimed.is_empty() && is_listed {
            return Err(Refusal::NoLogin(user()));
        }
        let (locks, login) = self.read(tickets.unwrap_or_default()).await?;
        if tickets.is_some() && locks.is_empty() {
            return Err(Refusal::EMPTY_TICKET);
        }
        let login = login.with(&claimed)?;
        if login.is_empty() {
            return Ok(());
        }
        self.writer.bind_connection(&self.gateway).await?;
        let needs_listing = !claimed.is_empty() && !is_listed;
        if needs_listing && self.writer.tickets_grant_rights(&self.gateway).await? {
            let refusal = Refusal::BadTicket(BadTicket::Unsigned(user()));
            if !W::only_observes_rights(&self.gateway) {
                return Err(refusal);
            }
            self.client.observed(Refused {
                code: refusal.code(),
                resource: "",
                lock: "",
                text: &refusal.to_string(),
            });
        }
        let known = self.claims.tickets();
        for claim in claimed.tickets().iter().filter(|it| !known.contains(it)) {
            self.gateway.confirm(claim).await?;
        }
        (self.login, self.claims) = (login, claimed);
        if let Some(tickets) = tickets {
            tickets.clone_into(&mut self.initial);
        }
        Ok(())
    }

    /// Admits the locks of the login, if it has any, in place of all other tickets of the session.
    pub async fn admit_connection(&mut self) -> Result<(), Refusal> {
        self.show("").await
    }

    /// Repeats the checks of an admitted login if it has had to wait, because its grant may have
    /// ended meanwhile. After a refusal the session must end.
    pub async fn confirm_after_wait(&mut self) -> Result<(), Refusal> {
        let Some(waited) = lingering::waited().filter(|_| !self.set.is_empty()) else {
            return Ok(());
        };
        // Without the cell, its first answer stands after a rollback or a short wait. The relay
        // still forwards nothing in a term in which the tickets have not been checked.
        let needs_cell = !lingering::is_waiting() && waited > self.gateway.admission_timeout;
        match Box::pin(self.confirm_again()).await {
            Err(Unconfirmed::SilentCell(_)) if !needs_cell => Ok(()),
            confirmed => Ok(confirmed?),
        }
    }

    async fn confirm_again(&mut self) -> Result<(), Unconfirmed> {
        let gateway = &self.gateway;
        gateway.await_fence().await.map_err(Unconfirmed::Refused)?;
        if gateway.may_have_failed_back() {
            gateway.await_failback_check(&self.set).await?;
        }
        let of_cell = |refusal| match refusal {
            Refusal::Unavailable(reason) => Unconfirmed::SilentCell(reason),
            refusal => Unconfirmed::Refused(refusal),
        };
        for claim in self.claims.tickets() {
            gateway.confirm(claim).await.map_err(of_cell)?;
        }
        // Like a claim, a ticket of etcd or ZooKeeper is valid only while its lock is held.
        gateway
            .tickets
            .read(&self.initial)
            .await
            .map(drop)
            .map_err(of_cell)
    }
}

impl<S: Backend> Gateway<S> {
    async fn confirm(&self, claim: &VerifiedTicket) -> Result<(), Refusal> {
        let confirmed = timeout(self.admission_timeout, self.cell.confirm_claim(claim)).await;
        confirmed.unwrap_or_else(|_| {
            let reason = "the lock service does not answer, and has to confirm each fenced login";
            Err(Refusal::Unavailable(reason.into()))
        })
    }
}

/// Returns the message and the hint for a refused fenced login. The usual hints advise presenting a
/// ticket in SQL, which an unchanged program cannot do.
pub fn explain(refusal: &Refusal) -> (String, &'static str) {
    let hint = match refusal {
        // Another cell's token can also be below this cell's latest.
        Refusal::Stale { needed: None, .. } => {
            "The connection's lock is no longer held. Stop, acquire it again, and log in with the \
             new user name or ticket. If that fails too, compare `cell` and the `[[prefix]]` \
             tables in the job's client.toml (LOCKD_CONFIG) with the gateway's, and run \
             `gateway check`."
        }
        Refusal::Stale { .. } => {
            "The connection's lock is no longer held. Stop, acquire it again, and log in with the \
             new user name or ticket. If that fails too, run `gateway check`: the fence may have \
             the tokens of a second cell."
        }
        Refusal::UnreachedToken { .. } | Refusal::NoLogin(_) | Refusal::Unavailable(_) => {
            refusal.hint()
        }
        _ => "The login was refused, and nothing has run.",
    };
    let text = match refusal {
        Refusal::Misplaced(reason) => format!("cannot log in under a lock: {reason}"),
        Refusal::BadTicket(reason) => format!("cannot log in under a lock: {reason}"),
        _ => refusal.to_string(),
    };
    (text, hint)
}
