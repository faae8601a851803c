//! Fenced logins: binds a session for its whole life to the locks that its user name claims.
//!
//! A claim is not signed, so the cell confirms it. That replaces only the check of a signature: the
//! session's usual admission follows. [`Session`] adds the login's locks to every set of tickets
//! that the client presents later, so no statement can remove them.
//!
//! Anybody can guess a claim. Without guard rules that gains nothing, because the same user may
//! write without a ticket. Where a ticket grants rights, only `fenced_users` may claim a lock.

use lockd_protocol::login;
use tokio::time::timeout;

use crate::admission::gateway::{Backend, Gateway};
use crate::admission::session::{Session, Writer};
use crate::fence::refusal::{BadTicket, Refusal};
use crate::fence::set::{TicketSet, VerifiedTicket};

/// The user name that a client has sent, split into its parts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct UserName {
    /// The database's own user.
    pub(crate) user: Vec<u8>,
    /// The grants that the name claims. They are unconfirmed.
    claims: Vec<login::Claim>,
}

impl UserName {
    pub(crate) fn parse(name: &[u8]) -> Result<UserName, Refusal> {
        let split = login::split(name).map_err(|error| Refusal::BadTicket(error.into()));
        let (claims, user) = split?;
        let user = user.to_vec();
        Ok(UserName { user, claims })
    }

    pub(crate) fn claims_locks(&self) -> bool {
        !self.claims.is_empty()
    }
}

/// A session's connection to a database whose logins can be fenced.
pub(crate) trait FencedLogin: Writer {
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
}

impl<W: FencedLogin> Session<W> {
    /// Checks a user whose password the server has accepted, and adds its claims to the session's
    /// login. The caller must then call [`Session::show`] before it forwards any input.
    pub(crate) async fn log_in(&mut self, name: &UserName) -> Result<(), Refusal> {
        let is_listed = W::is_fenced_user(&self.gateway, &name.user);
        let user = || String::from_utf8_lossy(&name.user).into_owned();
        if !name.claims_locks() && self.login.is_empty() {
            return match is_listed {
                true => Err(Refusal::NoLogin(user())),
                false => Ok(()),
            };
        }
        let claimed = name.claims.iter().map(|claim| VerifiedTicket {
            lock: claim.lock.clone(),
            token: claim.token,
        });
        let claimed = TicketSet::new(claimed.collect())?.with(&self.login)?;
        self.writer.bind_connection(&self.gateway).await?;
        if !is_listed && self.writer.tickets_grant_rights(&self.gateway).await? {
            return Err(Refusal::BadTicket(BadTicket::Unsigned(user())));
        }
        let known = self.login.tickets();
        for claim in claimed.tickets().iter().filter(|it| !known.contains(it)) {
            self.gateway.confirm(claim).await?;
        }
        self.login = claimed;
        Ok(())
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

/// Returns the message and the hint for a refused login with a lock. The usual hints speak of
/// statements, which such a client does not send.
pub(crate) fn explain(refusal: &Refusal) -> (String, &'static str) {
    let hint = match refusal {
        Refusal::Stale { .. } => {
            "The lock in the user name is no longer held. Stop, acquire it again, and log in with \
             the new user name."
        }
        Refusal::NoLogin(_) | Refusal::Unavailable(_) => refusal.hint(),
        _ => "The login was refused, and nothing has run.",
    };
    let text = match refusal {
        Refusal::Misplaced(reason) => format!("cannot log in under a lock: {reason}"),
        Refusal::BadTicket(reason) => format!("cannot log in under a lock: {reason}"),
        _ => refusal.to_string(),
    };
    (text, hint)
}
