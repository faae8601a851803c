//! Queries one node, even if it is a follower or the cell has no leader. Opens no session and
//! follows no redirect.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use lockd_protocol::client::{
    Answer, ClientFrame, Labels, LockDetail, LockSummary, NodeFrame, Query, Report, SessionSummary,
    Stale, Status,
};
use lockd_protocol::{LockName, SessionId, frame};
use lockd_runtime::reach::{NO_ANSWER, STAGGER};
use tokio::sync::Mutex;

use crate::ask::{self, Ask, Page};
use crate::config::ClientConfig;
use crate::dial_error::{DialError, classify_gone, classify_write};
use crate::dialer::Dialer;
use crate::error::{ConnectError, QueryError};
use crate::link::{Link, Received};
use crate::lock::NameArg;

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

/// How long to wait before dialling a busy node again.
const BUSY_WAIT: Duration = Duration::from_millis(50);

impl NodeReader {
    /// Connects to the node at `address`, which need not be among `config.nodes`. `within` is the
    /// timeout for connecting and for each query.
    ///
    /// # Errors
    /// [`ConnectError`]; [`ConnectError::Unreachable`] if the node does not answer.
    pub async fn connect(
        config: &ClientConfig,
        address: &str,
        within: Duration,
    ) -> Result<NodeReader, ConnectError> {
        let dialer = Dialer::new(config)?;
        let dialling = async {
            loop {
                match dialer.dial(address).await {
                    Err(DialError::Busy) => tokio::time::sleep(BUSY_WAIT).await,
                    dialled => return dialled,
                }
            }
        };
        let dialled = tokio::time::timeout(within, dialling).await;
        let dialled = dialled.unwrap_or_else(|_| Err(silent()));
        match dialled {
            Ok(link) => Ok(NodeReader::new(dialer, link, within)),
            Err(error) => Err(error.at(address, config.cell, within)),
        }
    }

    /// Connects to the first node of the configuration that answers.
    ///
    /// # Errors
    /// [`ConnectError`], [`ConnectError::Unreachable`] if none does.
    pub async fn connect_any(
        config: &ClientConfig,
        within: Duration,
    ) -> Result<NodeReader, ConnectError> {
        let dialer = Dialer::new(config)?;
        let dial = dialer.clone().dial_any(config.nodes.clone(), STAGGER);
        let tried = match tokio::time::timeout(within, dial).await {
            Ok(Ok(link)) => return Ok(NodeReader::new(dialer, link, within)),
            Ok(Err(mut errors)) => match errors.lasting(config.cell) {
                Some(lasting) => return Err(lasting),
                None => errors.describe(),
            },
            Err(_) => dialer.sightings().describe().unwrap_or_default(),
        };
        Err(ConnectError::Unreachable { within, tried })
    }

    fn new(dialer: Dialer, link: Link, within: Duration) -> NodeReader {
        NodeReader {
            dialer,
            talk: Mutex::new(Talk { link, as_of: None }),
            last_question: AtomicU64::new(0),
            within,
        }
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
    /// [`QueryError`]; a node of an earlier release refuses the query.
    pub async fn report(&self) -> Result<Report, QueryError> {
        match self.ask(Query::Report).await? {
            Answer::Report(report) => Ok(report),
            other => Err(ask::unexpected(other)),
        }
    }

    /// See [`Client::locks`](crate::Client::locks).
    ///
    /// # Errors
    /// [`QueryError`].
    pub async fn locks(&self, prefix: &str) -> Result<Vec<LockSummary>, QueryError> {
        ask::locks(self, prefix).await
    }

    /// See [`Client::locks_page`](crate::Client::locks_page).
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

    /// See [`Client::who`](crate::Client::who).
    ///
    /// # Errors
    /// [`QueryError`].
    pub async fn who(&self, name: impl Into<NameArg>) -> Result<Option<LockDetail>, QueryError> {
        ask::who(self, &name.into().0?).await
    }

    /// See [`Client::who_page`](crate::Client::who_page).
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

    /// See [`Client::sessions_with`](crate::Client::sessions_with).
    ///
    /// # Errors
    /// [`QueryError`].
    pub async fn sessions_with(&self, labels: &Labels) -> Result<Vec<SessionSummary>, QueryError> {
        ask::sessions(self, labels).await
    }

    /// See [`Client::sessions_page`](crate::Client::sessions_page).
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
        match tokio::time::timeout(within, ask(&mut talk.link, id, query)).await {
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
    send.write_all(&bytes).await.map_err(classify_write)?;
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

/// Asks the node at `address` for its status. The node need not be among `config.nodes`.
///
/// # Errors
/// [`ConnectError`], [`ConnectError::Unreachable`] if there is no answer within `within`.
pub async fn probe(
    config: &ClientConfig,
    address: &str,
    within: Duration,
) -> Result<Status, ConnectError> {
    let probed = probe_with_certificate(config, address, within).await;
    probed.map(|(status, _)| status)
}

/// Like [`probe`], but also returns the node's certificate as DER.
///
/// # Errors
/// See [`probe`].
pub async fn probe_with_certificate(
    config: &ClientConfig,
    address: &str,
    within: Duration,
) -> Result<(Status, Vec<u8>), ConnectError> {
    let probed = tokio::time::timeout(within, async {
        let reader = NodeReader::connect(config, address, within).await?;
        let mut talk = reader.talk.lock().await;
        let asked = ask(&mut talk.link, 1, Query::Status).await;
        let certificate = talk.link.certificate();
        drop(talk);
        let at = |error: DialError| error.at(address, config.cell, within);
        let (answer, _) = asked.map_err(at)?;
        reader.close().await;
        match answer {
            Answer::Status(status) => Ok((status, certificate)),
            _ => Err(at(DialError::Rejected(
                "it does not say how it is".to_owned(),
            ))),
        }
    });
    probed
        .await
        .unwrap_or_else(|_| Err(silent().at(address, config.cell, within)))
}

fn silent() -> DialError {
    DialError::Unreachable(NO_ANSWER.to_owned())
}
