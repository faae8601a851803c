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

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use gateway_core::net::tasks;
use gateway_core::net::topology::Primary;
use gateway_core::net::upstream::CallError;
use lockd_fence::refusal::Refusal;
use lockd_fence::set::TicketSet;
use lockd_protocol::login::Claim;
use lockd_protocol::types::{LockName, Token};
use mysql_async::Params;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::admin::Admin;
use crate::config::MysqlConfig;
use crate::limits::{MYSQL_MARKER_PAUSE, MYSQL_READ_LOCK_WAIT};
use crate::wire::connection::{ask, connect, disconnect, driver_config, first, server_error};

// MySQL allows 64 characters in a name. Gateways of different releases must derive the same one.
const MARK: &str = "select get_lock(concat('lockd:', sha2(?, 224)), 0)";
const UNMARK: &str = "select release_all_locks()";
const IS_MARKED: &str = "select is_used_lock(concat('lockd:', sha2(?, 224))) is not null";

/// The logins that hold a global read lock.
pub(crate) struct ReadLocks {
    config: Arc<MysqlConfig>,
    /// The entries of this gateway's logins.
    holders: Mutex<Vec<watch::Receiver<Option<TicketSet>>>>,
    /// Lets one login at a time ask for markers, so that many waiting ones take one connection.
    turn: tokio::sync::Mutex<()>,
}

/// The entry of a login that has taken a read lock. It has the login's tickets while such a lock
/// is held, and lasts until the session ends, so that all its locks share one task and connection.
pub(super) struct Holder(watch::Sender<Option<TicketSet>>);

impl ReadLocks {
    pub(crate) fn new(config: &MysqlConfig) -> ReadLocks {
        ReadLocks {
            config: Arc::new(config.clone()),
            holders: Mutex::default(),
            turn: tokio::sync::Mutex::default(),
        }
    }

    /// Adds an entry for a login, which holds no lock yet.
    pub(super) fn add(&self) -> Holder {
        let (sender, entry) = watch::channel(None);
        let mut holders = self.holders();
        holders.retain(|it| it.has_changed().is_ok());
        holders.push(entry.clone());
        tasks::spawn(keep_marking(Arc::clone(&self.config), entry));
        Holder(sender)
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
        let has_claim = |login: &TicketSet| {
            let mut tickets = login.tickets().iter();
            tickets.any(|it| it.token == claim.token && it.lock == claim.lock)
        };
        let holders = self.holders();
        holders
            .iter()
            .any(|it| it.borrow().as_ref().is_some_and(has_claim))
    }

    fn holders(&self) -> MutexGuard<'_, Vec<watch::Receiver<Option<TicketSet>>>> {
        self.holders.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Holder {
    /// Records the login's tickets if it holds a read lock, and `None` otherwise.
    pub(super) fn set(&self, login: Option<&TicketSet>) {
        if self.0.borrow().as_ref() != login {
            self.0.send_replace(login.cloned());
        }
    }
}

impl Drop for Holder {
    fn drop(&mut self) {
        self.set(None);
    }
}

/// Marks a login's grants whenever it holds a read lock, until its session ends.
async fn keep_marking(config: Arc<MysqlConfig>, mut entry: watch::Receiver<Option<TicketSet>>) {
    while entry.wait_for(Option::is_some).await.is_ok() {
        if let Err(error) = mark(&config, &mut entry).await {
            tracing::warn!(
                %error,
                "cannot tell other gateways that a login holds the server's read lock; a further \
                 login of its job may wait for that lock there"
            );
            if entry.wait_for(Option::is_none).await.is_err() {
                return;
            }
        }
    }
}

/// Takes and releases a login's markers over one connection, until the login has held no read lock
/// for a while. Takes them repeatedly, because another login of the same grant may have them first,
/// and may end first.
async fn mark(
    config: &MysqlConfig,
    entry: &mut watch::Receiver<Option<TicketSet>>,
) -> Result<(), CallError> {
    let mut conn = connect(driver_config(config)).await?;
    loop {
        let login = entry.borrow_and_update().clone();
        for ticket in login.as_ref().map_or(&[][..], TicketSet::tickets) {
            let marked = ask(&mut conn, MARK, (grant(&ticket.lock, ticket.token),).into()).await;
            marked.map_err(|error| server_error(&error))?;
        }
        if login.is_none() {
            let unmarked = ask(&mut conn, UNMARK, Params::Empty).await;
            unmarked.map_err(|error| server_error(&error))?;
        }
        let changed = timeout(MYSQL_MARKER_PAUSE, entry.changed()).await;
        if login.is_none() && !matches!(changed, Ok(Ok(()))) {
            disconnect(conn).await;
            return Ok(());
        }
    }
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
