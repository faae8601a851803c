//! Leader election: the holder of a lock leads, and publishes a value as the lock's metadata.

use lockd_protocol::client::{Answer, HolderSummary, Query};
use lockd_protocol::ticket::TicketText;
use lockd_protocol::{EventNumber, SessionId, Token};

use crate::ask::Ask as _;
use crate::client::Client;
use crate::core::{Holders, Update};
use crate::error::{
    AcquireError, LostReason, MetadataError, QueryError, ReleaseError, ReleaseOutcome, WatchError,
};
use crate::guard::LockGuard;
use crate::lock::LockBuilder;
use crate::name::NameArg;
use crate::watch::Watch;
use crate::{Holder, Metadata};

/// An election: the holder of the lock of this name is the leader.
#[derive(Clone, Debug)]
pub struct Election {
    client: Client,
    name: NameArg,
}

/// The leader of an election.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LeaderInfo {
    /// The id of the session in which the elected leader holds the election's lock.
    pub session: SessionId,
    /// The fencing token of the leader's term: higher than that of every leader before.
    pub token: Token,
    /// The value that the elected leader publishes, such as its address.
    pub value: Vec<u8>,
    /// The version of the leader's published value; 0 if the leader published nothing.
    pub version: EventNumber,
}

impl Client {
    /// Returns a handle to the leader election that uses the lock of this name.
    ///
    /// ```
    /// use lockd_client::Client;
    ///
    /// async fn lead(client: &Client) -> anyhow::Result<()> {
    ///     let election = client.election("scheduler");
    ///     let term = election.campaign("10.0.0.7:8080").await?; // waits until this client leads
    ///
    ///     let leader = election.leader().await?; // any client can ask
    ///     assert!(leader.is_some_and(|leader| leader.value == b"10.0.0.7:8080"));
    ///     term.resign().await?;
    ///     Ok(())
    /// }
    /// # #[tokio::main]
    /// # async fn main() -> anyhow::Result<()> {
    /// #     let cell = lockd::dev::DevCell::start(None)?;
    /// #     lead(&Client::builder().config_file(cell.client_config())?.connect().await?).await
    /// # }
    /// ```
    #[must_use]
    pub fn election(&self, name: impl Into<NameArg>) -> Election {
        Election {
            client: self.clone(),
            name: name.into(),
        }
    }
}

impl Election {
    /// Waits until this client leads. Candidates are served in the order in which they came;
    /// `value`, at most 4 KiB, is proclaimed in the same step. Dropping the future ends the
    /// candidacy.
    ///
    /// # Errors
    /// [`AcquireError`] if this client did not become the leader.
    pub async fn campaign(&self, value: impl AsRef<[u8]>) -> Result<Leadership, AcquireError> {
        let guard = self.candidacy().metadata(value).acquire().await?;
        Ok(Leadership { guard })
    }

    /// Returns the lock builder that [`Election::campaign`] uses, for callers that want to wait in
    /// another way, or to set an option such as [`at_most`](LockBuilder::at_most). Pass the
    /// resulting guard to [`Leadership::from`].
    pub fn candidacy(&self) -> LockBuilder {
        self.client.lock(self.name.clone())
    }

    /// Asks the cell for the current leader. The leader returned was not deposed before this call
    /// began.
    ///
    /// # Errors
    /// [`QueryError`].
    pub async fn leader(&self) -> Result<Option<LeaderInfo>, QueryError> {
        let query = Query::Lock {
            lock: self.name.0.clone()?,
            skip_holders: 0,
            skip_waiters: 0,
            limit: 1,
        };
        match self.client.ask(query).await? {
            Answer::Lock(detail) => {
                let mut holders = detail.into_iter().flat_map(|detail| detail.holders);
                Ok(holders.next().map(LeaderInfo::from))
            }
            Answer::Refused(refusal) => Err(QueryError::Refused(refusal)),
            _ => Err(QueryError::Unexpected),
        }
    }

    /// Returns an observer that reports the election's changes of leader from now on.
    pub fn observe(&self) -> Observer {
        Observer {
            watch: self.client.watch(self.name.clone()),
            holders: Holders::default(),
            told: None,
        }
    }
}

/// A term as the leader, which lasts until this value is dropped or the lock is lost.
///
/// A leader that is paused past its deadline does not know that its term has ended. So the systems
/// that it leads should check its [ticket](Leadership::ticket) or its [token](Leadership::token).
/// Winning an election fences nobody: the old leader can write to a database until the new one has
/// presented its ticket or [logged in](LockGuard::login) there.
#[derive(Debug)]
#[must_use = "dropping a leadership ends it"]
pub struct Leadership {
    guard: LockGuard,
}

impl Leadership {
    /// Returns the fencing token of this leader's term.
    #[must_use]
    pub fn token(&self) -> Token {
        self.guard.token()
    }

    /// Returns the signed ticket of this term, for gateways.
    #[must_use]
    pub fn ticket(&self) -> Option<&TicketText> {
        self.guard.ticket()
    }

    /// Returns the underlying lock guard, with its state and deadline.
    pub fn guard(&self) -> &LockGuard {
        &self.guard
    }

    /// Publishes a new value as the election's leader, and returns the value's version.
    ///
    /// # Errors
    /// [`MetadataError`].
    pub async fn proclaim(&self, value: impl AsRef<[u8]>) -> Result<EventNumber, MetadataError> {
        self.guard.set_metadata(value).await
    }

    /// Resolves when this client must not act as the leader any more. Cancel-safe.
    pub async fn lost(&self) -> LostReason {
        self.guard.lost().await
    }

    /// Steps down, and waits for the cell to confirm. The next candidate leads.
    ///
    /// # Errors
    /// [`ReleaseError`] if the term had already ended, or the client is closed.
    pub async fn resign(self) -> Result<ReleaseOutcome, ReleaseError> {
        self.guard.release().await
    }
}

impl From<LockGuard> for Leadership {
    fn from(guard: LockGuard) -> Leadership {
        Leadership { guard }
    }
}

/// Follows changes of leader. A caller that polls rarely sees only the present leader, but never an
/// earlier one after a later one.
///
/// While the cell is unavailable, an observer reports nothing, so its last leader may be out of
/// date. [`Election::leader`] returns a current answer or fails.
#[derive(Debug)]
pub struct Observer {
    watch: Watch,
    holders: Holders,
    /// The election leader that `next` returned last, kept so that only changes are reported.
    told: Option<Option<LeaderInfo>>,
}

impl Observer {
    /// Returns the current leader first, then each change of the leader or of its proclaimed value;
    /// `None` while there is no leader. Cancel-safe.
    ///
    /// # Errors
    /// [`WatchError`] if the watch has ended.
    pub async fn next(&mut self) -> Result<Option<LeaderInfo>, WatchError> {
        loop {
            let update = self.watch.next().await?;
            self.note(&update);
            while let Some(update) = self.watch.try_next()? {
                self.note(&update);
            }
            let leader = self.holders.iter().next().map(LeaderInfo::from);
            if self.told.as_ref() != Some(&leader) {
                self.told = Some(leader.clone());
                return Ok(leader);
            }
        }
    }

    fn note(&mut self, update: &Update) {
        self.holders.apply(update);
    }
}

fn leader(session: SessionId, token: Token, metadata: Option<&Metadata>) -> LeaderInfo {
    LeaderInfo {
        session,
        token,
        value: metadata.map_or_else(Vec::new, |it| it.value.as_bytes().to_vec()),
        version: metadata.map_or(EventNumber(0), |it| it.version),
    }
}

impl From<&Holder> for LeaderInfo {
    fn from(holder: &Holder) -> LeaderInfo {
        leader(holder.session, holder.token, holder.metadata.as_ref())
    }
}

impl From<HolderSummary> for LeaderInfo {
    fn from(holder: HolderSummary) -> LeaderInfo {
        leader(holder.session, holder.token, holder.metadata.as_ref())
    }
}
