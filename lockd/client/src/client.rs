//! The `Client` type: one session with a cell, and the methods that use it.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use lockd_protocol::client::{Answer, LockDetail, Query, Wants};
use lockd_protocol::{CellId, CellMap, LockName, SessionId};
use tokio::sync::oneshot;

use crate::ask::{self, Ask, unexpected};
use crate::cells::Cells;
use crate::config::{ClientConfig, field};
use crate::error::{AcquireError, ConfigError, QueryError, WatchError};
use crate::handle::Session;
use crate::handle::command::Command;
use crate::listing;
use crate::name::NameArg;
use crate::routes::Routes;

/// The interval at which the `Close` of an abandoned session is repeated. The cell announces the
/// end to the session's owner, so only a repeated request gets an answer.
const CLOSE_AGAIN: Duration = Duration::from_millis(100);

/// A client of a cell, with a session of its own. Cheap to clone; clones share the session.
///
/// The session is renewed in the background for as long as a clone, a guard or a waiting
/// acquisition is left, and closed when the last of them is dropped. If it is lost, its guards
/// are lost for good, and the next acquisition opens another session.
///
/// If the cell is unreachable at that point, the background task keeps trying to close the session
/// until its lease is over, for a minute at most. The task ends with the program or its runtime,
/// and any locks that it could not release by then become free after the TTL.
///
/// A client with several [`Cells`] opens a session in each when it first needs a lock there. Calls
/// that name no lock, such as [`status`](Client::status), go to the client's own cell.
///
/// The methods that inspect or administer a cell are listed [separately](Client#for-operators).
#[derive(Clone, Debug)]
pub struct Client {
    /// The client's session in its own cell, which has all locks that match no prefix.
    pub(crate) session: Arc<Session>,
    /// Routes lock names to sessions, if there are several cells.
    pub(crate) routes: Option<Arc<Routes>>,
}

impl Client {
    /// Creates a client that uses a single cell.
    pub(crate) fn new(session: Arc<Session>) -> Client {
        Client {
            session,
            routes: None,
        }
    }

    /// Returns the client's session in each of its cells.
    fn each_session(&self) -> &[Arc<Session>] {
        match &self.routes {
            Some(routes) => &routes.sessions,
            None => std::slice::from_ref(&self.session),
        }
    }

    /// Returns the client's session in the cell that owns this lock.
    pub(crate) fn session_of(&self, lock: &LockName) -> &Arc<Session> {
        let routes = self.routes.as_deref();
        routes
            .and_then(|routes| routes.session_of(lock))
            .unwrap_or(&self.session)
    }

    /// Returns the client's session in the cell that owns all of these locks, or an error if they
    /// span cells.
    pub(crate) fn session_of_all(&self, wants: &Wants) -> Result<&Arc<Session>, AcquireError> {
        if let Some(routes) = &self.routes {
            routes.check_one_cell(wants)?;
        }
        let first = wants.each().first();
        Ok(first.map_or(&self.session, |want| self.session_of(&want.lock)))
    }

    /// Returns the client's session in the cell that owns all locks under `prefix`, or an error if
    /// they span cells.
    pub(crate) fn session_under(&self, prefix: &str) -> Result<&Arc<Session>, WatchError> {
        let Some(routes) = &self.routes else {
            return Ok(&self.session);
        };
        match routes.map.cells_under(prefix).as_slice() {
            [cell] => Ok(routes.session_in(*cell).unwrap_or(&self.session)),
            cells => {
                let cells = cells.iter().map(|cell| routes.map.describe(*cell));
                Err(WatchError::SeveralCells {
                    prefix: prefix.to_owned(),
                    cells: cells.collect::<Vec<_>>().join(" and "),
                })
            }
        }
    }

    /// Returns the id of the client's current session, if one is open.
    #[must_use]
    pub fn session_id(&self) -> Option<SessionId> {
        self.session.current.get()
    }

    /// Describes the nodes that have failed since the cell last served this client, with address
    /// and reason. The text is meant for people. Returns `None` if there were no failures. A node
    /// counts as silent until it answers, so a healthy one appears while it is being dialled.
    #[must_use]
    pub fn trouble(&self) -> Option<String> {
        let Some(routes) = &self.routes else {
            return self.session.shared.dial_history.describe();
        };
        let each = routes.sessions.iter().filter_map(|session| {
            let trouble = session.shared.dial_history.describe()?;
            let cell = routes.map.describe(session.shared.cell);
            Some(format!("{cell}: {trouble}"))
        });
        let each: Vec<String> = each.collect();
        (!each.is_empty()).then(|| each.join("; "))
    }

    /// Returns the reason why the nodes refuse this client's certificate, such as revocation or
    /// expiry, or `None` if they do not. The client keeps retrying, and recovers when it is given a
    /// valid certificate.
    #[must_use]
    pub fn certificate_refusal(&self) -> Option<String> {
        let refusal = |session: &Arc<Session>| session.shared.dial_history.refusal();
        match &self.routes {
            Some(routes) => routes.sessions.iter().find_map(refusal),
            None => refusal(&self.session),
        }
    }

    /// Uses another certificate and other addresses from the next connection on, as from a
    /// configuration that was [read](ClientConfig::load) again. Sessions and locks stay. The
    /// client no longer reads the files of its earlier configuration when it reconnects.
    ///
    /// # Errors
    /// [`ConfigError`] if the configuration is invalid or for another cell. Nothing changes then.
    pub fn reload(&self, config: ClientConfig) -> Result<(), ConfigError> {
        self.reload_from(config, None)
    }

    fn reload_from(&self, config: ClientConfig, file: Option<PathBuf>) -> Result<(), ConfigError> {
        config.check()?;
        let sessions = self.each_session().iter();
        let mut cells = sessions.map(|session| &session.shared);
        let Some(shared) = cells.find(|shared| shared.cell == config.cell) else {
            let own = self.session.shared.cell;
            let problem = format!(
                "is {}, but this client is connected to cell {own}: a reload cannot change the \
                 cell, so connect a new client",
                config.cell
            );
            return Err(field("cell", problem));
        };
        // Ignore a failed send: if the background task is gone, no further connection needs the
        // configuration.
        let _ = shared.send(Command::Reload(Box::new(config), file));
        Ok(())
    }

    /// Reloads the configurations of all cells, as [read](Cells::load) again.
    ///
    /// # Errors
    /// [`ConfigError`] if a configuration is invalid, or if names belong to other cells than
    /// before, which could grant held locks a second time. Nothing changes then.
    pub fn reload_cells(&self, cells: Cells) -> Result<(), ConfigError> {
        let is_same = match &self.routes {
            Some(routes) => routes.map == *cells.map(),
            None => cells.configs().len() == 1,
        };
        if !is_same {
            let problem = "now assigns locks to other cells: this takes effect only when the \
                program is started again; until then the previous configuration stays in use";
            return Err(field("prefix", problem));
        }
        cells.configs().iter().try_for_each(ClientConfig::check)?;
        let mut configs = cells.configs().iter().cloned();
        configs.try_for_each(|config| {
            let file = cells.file_of(config.cell);
            self.reload_from(config, file)
        })
    }

    /// Returns the map from lock name prefixes to the cells that own them.
    #[must_use]
    pub fn cell_map(&self) -> CellMap {
        match &self.routes {
            Some(routes) => routes.map.clone(),
            None => CellMap::new(self.session.shared.cell),
        }
    }

    /// Returns this client restricted to one of its [`Cells`](crate::Cells), for example to list
    /// that cell's sessions or watch all of its locks. `None` if the client does not use this cell.
    ///
    /// All requests go to this cell, whatever the names are. Do not use the result to acquire a
    /// lock that [belongs](Client::cell_map) to another cell, which may grant it to another client.
    #[must_use]
    pub fn in_cell(&self, cell: CellId) -> Option<Client> {
        let session = match &self.routes {
            Some(routes) => routes.session_in(cell)?,
            None if self.session.shared.cell == cell => &self.session,
            None => return None,
        };
        Some(Client::new(Arc::clone(session)))
    }

    /// The holders and waiters of a lock, in order; `None` if it has neither.
    ///
    /// # Errors
    /// [`QueryError`].
    pub async fn who(&self, name: impl Into<NameArg>) -> Result<Option<LockDetail>, QueryError> {
        ask::who(self, &name.into().0?).await
    }

    /// Closes a session that another process opened under this identity in the client's own cell,
    /// and so releases its locks. For `lockd agent`, which knows that nobody relies on them.
    ///
    /// # Errors
    /// [`QueryError::Refused`] if the session belongs to another identity.
    #[doc(hidden)]
    pub async fn close_abandoned(&self, session: SessionId) -> Result<(), QueryError> {
        let shared = &self.session.shared;
        let repeating = async {
            loop {
                let (reply, ended) = oneshot::channel();
                let sent = shared.send(Command::CloseAbandoned { session, reply });
                sent.map_err(|_| QueryError::Closed)?;
                if let Some(Ok(ended)) = shared.clock.timeout(CLOSE_AGAIN, ended).await {
                    return ended.map_err(QueryError::Refused);
                }
            }
        };
        let within = shared.request_timeout;
        let ended = shared.clock.timeout(within, repeating).await;
        ended.unwrap_or_else(|| Err(shared.dial_history.unanswered(within)))
    }

    /// Like [`Client::close_abandoned`], but the session expires, and the caller sets the timeout.
    /// For the keeper of `lockd lock`, which has seen the session's processes dead.
    ///
    /// # Errors
    /// [`QueryError::Refused`] if the session belongs to another identity, or the node is older.
    #[doc(hidden)]
    pub async fn expire_abandoned(&self, session: SessionId) -> Result<(), QueryError> {
        loop {
            match self.session.ask(Query::Expire { session }).await? {
                Answer::Expiring { has_ended: true } => return Ok(()),
                Answer::Expiring { has_ended: false } => {}
                Answer::Refused(refusal) if refusal.is_momentary() => {}
                other => return Err(unexpected(other)),
            }
            self.session.shared.clock.sleep(CLOSE_AGAIN).await;
        }
    }

    /// Closes the session and waits for the cell to confirm, up to the request timeout. All of the
    /// session's grants and waits end at once: its guards are lost, and later acquisitions by
    /// clones of this client fail. Stop all work first, because the locks pass on immediately.
    ///
    /// If the cell does not answer, this returns without an error, and the locks stay taken until
    /// the session ends.
    pub async fn close(self) {
        let sessions = self.each_session().iter();
        let closing = sessions.filter_map(|session| {
            let (reply, closed) = oneshot::channel();
            let slot = session.slot();
            let reply = Some(reply);
            let sent = session.send(Command::Close { slot, reply });
            sent.is_ok().then_some(closed)
        });
        let closing: Vec<oneshot::Receiver<()>> = closing.collect();
        let all_closed = async {
            for closed in closing {
                // If the background task drops the reply channel, there was no session to close.
                let _ = closed.await;
            }
        };
        let shared = &self.session.shared;
        // Ignore a timeout of the close: an unreachable cell ends the session when its lease
        // expires.
        let _ = shared
            .clock
            .timeout(shared.request_timeout, all_closed)
            .await;
    }
}

impl Ask for Client {
    async fn ask(&self, query: Query) -> Result<Answer, QueryError> {
        let session = match (&query, &self.routes) {
            (Query::Lock { lock, .. }, _) => self.session_of(lock),
            (
                Query::Locks {
                    prefix,
                    after,
                    limit,
                },
                Some(routes),
            ) => return listing::locks(routes, prefix, after.clone(), *limit).await,
            _ => &self.session,
        };
        session.ask(query).await
    }
}
