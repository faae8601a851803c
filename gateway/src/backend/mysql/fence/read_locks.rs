//! Notices a login that waits for its own job's read lock. Safety does not depend on this.
//!
//! A parallel dump takes the server's global read lock, logs its workers in, and only then unlocks.
//! That lock blocks the workers' registrations, so all writers of the server would wait until the
//! admissions time out.
//!
//! The server does not report who holds that lock, but the holder's gateway knows. It tells other
//! gateways through a *marker*: a named lock (`GET_LOCK`) for each of the login's grants, which
//! needs no privilege and no write. It also keeps a list, because a full server refuses the
//! marker's connection.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use lockd_protocol::login::Claim;
use lockd_protocol::types::{LockName, Token};
use tokio::time::sleep;

use super::admin::Admin;
use crate::backend::mysql::wire::connection::{
    ask, connect, disconnect, driver_config, first, server_error,
};
use crate::config::MysqlConfig;
use crate::fence::refusal::Refusal;
use crate::fence::set::TicketSet;
use crate::limits::{MYSQL_MARKER_PAUSE, MYSQL_READ_LOCK_WAIT};
use crate::net::tasks;
use crate::net::topology::Primary;
use crate::net::upstream::CallError;

// MySQL allows 64 characters in a name. Gateways of different releases must derive the same one.
const MARK: &str = "select get_lock(concat('lockd:', sha2(?, 224)), 0)";
const IS_MARKED: &str = "select is_used_lock(concat('lockd:', sha2(?, 224))) is not null";

/// The logins that hold a global read lock.
pub(crate) struct ReadLocks {
    config: Arc<MysqlConfig>,
    /// The tickets of those logins that this gateway serves.
    holders: Mutex<Vec<Weak<TicketSet>>>,
    /// Lets one login at a time ask for markers, so that many waiting ones take one connection.
    turn: tokio::sync::Mutex<()>,
}

impl ReadLocks {
    pub(crate) fn new(config: &MysqlConfig) -> ReadLocks {
        ReadLocks {
            config: Arc::new(config.clone()),
            holders: Mutex::default(),
            turn: tokio::sync::Mutex::default(),
        }
    }

    /// Lists and marks a login's tickets until the returned value is dropped.
    pub(super) fn add(&self, login: &TicketSet) -> Arc<TicketSet> {
        let (entry, mut holders) = (Arc::new(login.clone()), self.holders());
        holders.retain(|it| it.strong_count() > 0);
        holders.push(Arc::downgrade(&entry));
        let (config, login) = (Arc::clone(&self.config), Arc::downgrade(&entry));
        tasks::spawn(async move {
            if let Err(error) = mark(&config, &login).await {
                tracing::warn!(
                    %error,
                    "cannot tell other gateways that a login holds the server's read lock; a \
                     further login of its job may wait for that lock there"
                );
            }
        });
        entry
    }

    /// Returns the refusal for a waiting login once a holder has one of its tokens.
    pub(super) async fn refusal(
        &self,
        claims: &[Claim],
        admin: &Admin,
        primary: &Primary,
    ) -> Refusal {
        // The two searches are independent, because a full server can delay the second one.
        tokio::select! {
            () = self.until_listed(claims) => {}
            () = self.until_marked(claims, admin, primary) => {}
        }
        let reason = "another connection of this job holds the server's read lock (FLUSH TABLES \
                      WITH READ LOCK or BACKUP STAGE), which blocks this login; a job that only \
                      reads needs no `--login`";
        Refusal::Unavailable(reason.into())
    }

    async fn until_listed(&self, claims: &[Claim]) {
        loop {
            sleep(MYSQL_READ_LOCK_WAIT).await;
            if claims.iter().any(|claim| self.is_listed(claim)) {
                return;
            }
        }
    }

    async fn until_marked(&self, claims: &[Claim], admin: &Admin, primary: &Primary) {
        loop {
            sleep(MYSQL_READ_LOCK_WAIT).await;
            for claim in claims {
                let _turn = self.turn.lock().await;
                // A call can open a connection, which a silent server would count as an error.
                if !primary.is_stalled() && Box::pin(is_marked(admin, claim)).await {
                    return;
                }
            }
        }
    }

    fn is_listed(&self, claim: &Claim) -> bool {
        let has_claim = |login: Arc<TicketSet>| {
            let mut tickets = login.tickets().iter();
            tickets.any(|it| it.token == claim.token && it.lock == claim.lock)
        };
        let holders = self.holders();
        holders.iter().filter_map(Weak::upgrade).any(has_claim)
    }

    fn holders(&self) -> MutexGuard<'_, Vec<Weak<TicketSet>>> {
        self.holders.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Holds the markers of a login until its entry is dropped. Takes them repeatedly, because another
/// login of the same grant may have them first, and may end first.
async fn mark(config: &MysqlConfig, login: &Weak<TicketSet>) -> Result<(), CallError> {
    let mut conn = connect(driver_config(config)).await?;
    while let Some(tickets) = login.upgrade().map(|it| it.tickets().to_vec()) {
        for ticket in tickets {
            let marked = ask(&mut conn, MARK, (grant(&ticket.lock, ticket.token),).into()).await;
            marked.map_err(|error| server_error(&error))?;
        }
        sleep(MYSQL_MARKER_PAUSE).await;
    }
    disconnect(conn).await;
    Ok(())
}

/// Whether any gateway has marked this grant. Returns `false` after an error.
async fn is_marked(admin: &Admin, claim: &Claim) -> bool {
    let rows = admin
        .read(IS_MARKED, (grant(&claim.lock, claim.token),).into())
        .await;
    rows.and_then(|rows| first(&rows)).unwrap_or(false)
}

fn grant(lock: &LockName, token: Token) -> String {
    format!("{} {}", token.0, lock.as_str())
}
