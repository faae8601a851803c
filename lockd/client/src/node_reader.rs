//! Queries one node, even if it is a follower or the cell has no leader. Opens no session and
//! follows no redirect.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use lockd_protocol::client::{
    Answer, ClientFrame, Labels, LockDetail, LockSummary, NodeFrame, Query, Report, SessionSummary,
    Stale, Status,
};
use lockd_protocol::{LockName, SessionId, frame};
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout, timeout_at};

use crate::ask::{self, Ask, Page};
use crate::dial_error::{DialError, classify_dismissal, classify_gone};
use crate::dialer::{Dialer, Route};
use crate::error::QueryError;
use crate::link::{Link, Received};
use crate::name::NameArg;

/// A connection to one node, which answers queries from its own applied state.
///
/// An answer may be **stale**, because the cell may have progressed without this node. In return,
/// it needs neither a leader nor a quorum. [`NodeReader::as_of`] reports the node's progress.
pub struct NodeReader {
    dialer: Dialer,
    talk: Mutex<Talk>,
    last_question: AtomicU64,
    within: Duration,
}

struct Talk {
    link: Link,
    as_of: Option<Stale>,
}

impl std::fmt::Debug for NodeReader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("NodeReader").finish_non_exhaustive()
    }
}

impl NodeReader {
    pub(crate) fn new(dialer: Dialer, link: Link, within: Duration) -> NodeReader {
        NodeReader {
            dialer,
            talk: Mutex::new(Talk { link, as_of: None }),
            last_question: AtomicU64::new(0),
            within,
        }
    }

    /// Asks a newly connected node for its status. A failure is returned as a connection error that
    /// preserves the cause.
    pub(crate) async fn first_status(&self, until: Instant) -> Result<Status, DialError> {
        let link = &mut self.talk.lock().await.link;
        let asked = timeout_at(until, ask(link, 0, Query::Status)).await;
        match asked.map_err(|_| self.dialer.no_answer())?? {
            (Answer::Status(status), _) => Ok(status),
            _ => Err(DialError::Rejected(
                "the node's answer to a status query is not a status; check the versions of client \
                 and node"
                    .to_owned(),
            )),
        }
    }

    /// Returns the node's certificate as DER.
    pub async fn certificate(&self) -> Vec<u8> {
        self.talk.lock().await.link.certificate()
    }

    /// Returns which node gave the last answer, and how much of the log it had applied.
    pub async fn as_of(&self) -> Option<Stale> {
        self.talk.lock().await.as_of
    }

    /// Returns the node's status.
    ///
    /// # Errors
    /// [`QueryError`].
    pub async fn status(&self) -> Result<Status, QueryError> {
        ask::status(self).await
    }

    /// Returns named facts about the node, such as the keys that it uses.
    ///
    /// # Errors
    /// [`QueryError`].
    pub async fn report(&self) -> Result<Report, QueryError> {
        match self.ask(Query::Report).await? {
            Answer::Report(report) => Ok(report),
            other => Err(ask::unexpected(other)),
        }
    }

    /// Returns this node's view of all locks under `prefix`. See
    /// [`Client::locks`](crate::Client::locks).
    ///
    /// # Errors
    /// [`QueryError`].
    pub async fn locks(&self, prefix: &str) -> Result<Vec<LockSummary>, QueryError> {
        ask::locks(self, prefix).await
    }

    /// Returns one page of this node's view of the locks under `prefix`. See
    /// [`Client::locks_page`](crate::Client::locks_page).
    ///
    /// # Errors
    /// [`QueryError`].
    pub async fn locks_page(
        &self,
        prefix: &str,
        after: Option<LockName>,
        limit: u32,
    ) -> Result<Page<LockSummary>, QueryError> {
        ask::locks_page(self, prefix, after, limit).await
    }

    /// Returns this node's view of a lock's holders and waiters. See
    /// [`Client::who`](crate::Client::who).
    ///
    /// # Errors
    /// [`QueryError`].
    pub async fn who(&self, name: impl Into<NameArg>) -> Result<Option<LockDetail>, QueryError> {
        ask::who(self, &name.into().0?).await
    }

    /// Returns one page of this node's view of a lock's holders and waiters. See
    /// [`Client::who_page`](crate::Client::who_page).
    ///
    /// # Errors
    /// [`QueryError`].
    pub async fn who_page(
        &self,
        name: impl Into<NameArg>,
        skip_holders: u32,
        skip_waiters: u32,
        limit: u32,
    ) -> Result<Option<LockDetail>, QueryError> {
        ask::who_page(self, &name.into().0?, (skip_holders, skip_waiters), limit).await
    }

    /// Returns this node's view of the sessions that have these labels. See
    /// [`Client::sessions_with`](crate::Client::sessions_with).
    ///
    /// # Errors
    /// [`QueryError`].
    pub async fn sessions_with(&self, labels: &Labels) -> Result<Vec<SessionSummary>, QueryError> {
        ask::sessions(self, labels).await
    }

    /// Returns one page of this node's view of the sessions. See
    /// [`Client::sessions_page`](crate::Client::sessions_page).
    ///
    /// # Errors
    /// [`QueryError`].
    pub async fn sessions_page(
        &self,
        labels: &Labels,
        after: Option<SessionId>,
        limit: u32,
    ) -> Result<Page<SessionSummary>, QueryError> {
        ask::sessions_page(self, labels, after, limit).await
    }

    /// Closes the connection, and waits briefly for the last packets to be sent.
    pub async fn close(self) {
        self.talk.lock().await.link.close();
        self.dialer.drain().await;
    }
}

impl Ask for NodeReader {
    async fn ask(&self, query: Query) -> Result<Answer, QueryError> {
        let within = self.within;
        let id = self.last_question.fetch_add(1, Ordering::Relaxed) + 1;
        let mut talk = self.talk.lock().await;
        let talk = &mut *talk;
        let asking = async {
            match ask(&mut talk.link, id, query.clone()).await {
                // Reconnect and retry: nodes close idle TCP connections, and no background task
                // keeps this one alive.
                Err(_) if talk.link.is_tcp() => {
                    let route = if talk.link.allows_relay {
                        Route::Relay
                    } else {
                        Route::Node
                    };
                    talk.link = Box::pin(self.dialer.dial(&talk.link.address, route)).await?;
                    ask(&mut talk.link, id, query).await
                }
                asked => asked,
            }
        };
        match timeout(within, asking).await {
            Ok(Ok((answer, stale))) => {
                talk.as_of = stale;
                Ok(answer)
            }
            Ok(Err(error)) => {
                tracing::debug!(?error, "no answer");
                Err(QueryError::Unavailable { within })
            }
            Err(_) => Err(QueryError::Unavailable { within }),
        }
    }
}

async fn ask(link: &mut Link, id: u64, query: Query) -> Result<(Answer, Option<Stale>), DialError> {
    let stale = true;
    let mut bytes = Vec::new();
    let question = ClientFrame::Query { id, query, stale };
    frame::encode(&question, &mut bytes).map_err(|e| DialError::Rejected(e.to_string()))?;
    let (send, _) = link.split();
    send.write_all(&bytes).await.map_err(classify_gone)?;
    loop {
        let frame = link
            .next_frame()
            .map_err(|error| DialError::Version(error.to_string()))?;
        match frame {
            Some(NodeFrame::Answer {
                id: answered,
                answer,
                stale,
            }) if answered == id => return Ok((answer, stale)),
            Some(NodeFrame::Bye { reason }) => return Err(DialError::Rejected(reason)),
            Some(NodeFrame::Dismissed { kind, reason }) => {
                return Err(classify_dismissal(kind, reason));
            }
            // Ignore redirects, membership updates and late answers.
            Some(_) => {}
            None => {
                let (_, receiver) = link.split();
                if let Received::Gone(gone) = receiver.receive().await {
                    return Err(classify_gone(gone));
                }
            }
        }
    }
}
