//! Values and marks in one redb database, and the one thread that writes it. Knows locks and
//! tokens; knows nothing of HTTP or of how tickets are printed.
//!
//! Writes queue up while a transaction is being synced, and together form the next transaction, so
//! concurrent writers share one sync.

use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::JoinHandle;

use bytes::Bytes;
use lockd_fence::admission::Era;
use lockd_fence::refusal::Refusal;
use lockd_fence::set::{TicketSet, VerifiedTicket};
use lockd_protocol::types::Token;
use redb::{ReadableTable, TableDefinition, WriteTransaction};
use tokio::sync::{mpsc, oneshot};

use super::database::Reopenable;
use super::fence::{self, Rejection};
use crate::limits::{
    FENCES_LISTED_MAX, STORE_BATCH_BYTES_MAX, STORE_BATCH_MAX, STORE_QUEUE_MAX, STORE_REOPEN_PAUSE,
};

const VALUES: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("values-1");

/// An error while opening the store.
#[derive(Debug, thiserror::Error)]
#[error("cannot open the store in {}: {reason}", .dir.display())]
pub struct OpenError {
    dir: PathBuf,
    reason: String,
}

/// An error of a store operation.
#[derive(Clone, Debug, thiserror::Error)]
pub enum StoreError {
    /// The fence refused the operation, which had no effect.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// The operation had no effect, because a sweep may have removed its tickets' marks. The lock
    /// service must confirm the tickets first.
    #[error(
        "nothing was done yet: the lock service has to confirm the tickets {1:?}, because the \
         store may have removed its record of their locks"
    )]
    Unconfirmed(Era, Vec<VerifiedTicket>),
    /// The disk failed, and the operation had no effect.
    #[error("the store's disk failed, and nothing was done: {0}")]
    Disk(String),
    /// The disk failed during the commit, so the outcome is unknown.
    #[error("the store's disk failed: {0}; whether the write took effect is not known")]
    Unknown(String),
}

impl From<Rejection> for StoreError {
    fn from(rejection: Rejection) -> StoreError {
        match rejection {
            Rejection::Stale(refusal) => StoreError::Refused(refusal),
            Rejection::Unconfirmed(era, tickets) => StoreError::Unconfirmed(era, tickets),
        }
    }
}

/// An operation that runs in the same transaction as the admission of its tickets.
#[derive(Clone, Debug)]
pub enum Action {
    /// Admits the tickets without changing any value.
    Admit,
    Put(String, Bytes),
    Delete(String),
}

/// A maintenance operation that changes only the store's fence, and no stored value.
pub(super) enum Chore {
    /// Sets the marks for tickets that the lock service confirmed as still granted during the given
    /// era.
    Seed(Era, Vec<VerifiedTicket>),
    RaiseHorizon(Token),
    /// Removes the marks of grants that have ended.
    Remove(Vec<VerifiedTicket>),
}

enum Job {
    Act(TicketSet, Action),
    Chore(Chore),
}

impl Job {
    fn bytes(&self) -> usize {
        match self {
            Job::Act(_, Action::Put(key, value)) => key.len() + value.len(),
            _ => 0,
        }
    }
}

struct Request {
    job: Job,
    /// Receives the number of values or marks that this write to the store replaced or removed.
    done: oneshot::Sender<Result<u64, StoreError>>,
}

/// A handle to the store. Cheap to clone; dropping the last clone stops the writer thread.
#[derive(Clone, Debug)]
pub struct Store {
    database: Arc<Reopenable>,
    queue: mpsc::Sender<Request>,
}

impl Store {
    /// Opens the store in a directory, creating it if necessary, and starts the writer thread. The
    /// thread ends when the last clone of the store is dropped.
    ///
    /// # Errors
    /// [`OpenError`] if the directory or its database cannot be used.
    pub fn open(dir: &Path) -> Result<(Store, JoinHandle<()>), OpenError> {
        let failed = |reason: String| OpenError {
            dir: dir.to_path_buf(),
            reason,
        };
        std::fs::create_dir_all(dir).map_err(|e| failed(e.to_string()))?;
        let database =
            Reopenable::create(dir.join("store.redb")).map_err(|e| failed(e.to_string()))?;
        create_tables(&database).map_err(|e| failed(e.to_string()))?;
        let database = Arc::new(database);
        let (queue, requests) = mpsc::channel(STORE_QUEUE_MAX);
        let writer = std::thread::Builder::new()
            .name("store-writer".into())
            .spawn({
                let database = Arc::clone(&database);
                move || write_batches(&database, requests)
            });
        let writer = writer.map_err(|e| failed(e.to_string()))?;
        Ok((Store { database, queue }, writer))
    }

    /// Admits the tickets and performs the action, durably and in one transaction. Returns whether
    /// the key had a value before.
    ///
    /// # Errors
    /// [`StoreError::Refused`] if a ticket is stale: nothing was done then.
    pub async fn perform(&self, tickets: TicketSet, action: Action) -> Result<bool, StoreError> {
        Ok(self.submit(Job::Act(tickets, action)).await? > 0)
    }

    /// Applies a maintenance operation to the store's fence durably. Returns the number of removed
    /// marks.
    pub(super) async fn chore(&self, chore: Chore) -> Result<u64, StoreError> {
        self.submit(Job::Chore(chore)).await
    }

    async fn submit(&self, job: Job) -> Result<u64, StoreError> {
        let closed = || "the embedded store is closed, and accepts no more requests".to_owned();
        let (done, outcome) = oneshot::channel();
        let request = Request { job, done };
        let sent = self.queue.send(request).await;
        sent.map_err(|_| StoreError::Disk(closed()))?;
        outcome.await.map_err(|_| StoreError::Unknown(closed()))?
    }

    /// Reads a value. A reader with tickets is admitted first, so that no older holder can change
    /// the value afterwards.
    ///
    /// # Errors
    /// [`StoreError::Refused`] if a ticket is stale.
    pub async fn get(&self, tickets: TicketSet, key: &str) -> Result<Option<Bytes>, StoreError> {
        if !tickets.is_empty() && !self.all_current(&tickets).map_err(disk)? {
            self.perform(tickets.clone(), Action::Admit).await?;
        }
        self.read(&tickets, key)
    }

    /// Returns at most [`FENCES_LISTED_MAX`] marks, ordered by lock.
    ///
    /// # Errors
    /// [`StoreError::Disk`].
    pub fn marks(&self) -> Result<Vec<(String, Token)>, StoreError> {
        self.marks_after("", FENCES_LISTED_MAX)
    }

    /// Returns up to `most` marks, ordered by lock name and starting after the given name.
    pub(super) fn marks_after(
        &self,
        lock: &str,
        most: usize,
    ) -> Result<Vec<(String, Token)>, StoreError> {
        let read = || -> Result<Vec<_>, redb::Error> {
            let marks = fence::for_reading(&self.database.begin_read()?)?.marks;
            let later = marks.range((Bound::Excluded(lock), Bound::Unbounded))?;
            later
                .take(most)
                .map(|entry| {
                    let (lock, token) = entry?;
                    Ok((lock.value().to_owned(), Token(token.value())))
                })
                .collect()
        };
        read().map_err(disk)
    }

    /// Returns the highest token that was ever admitted.
    ///
    /// # Errors
    /// [`StoreError::Disk`].
    pub fn highest(&self) -> Result<Token, StoreError> {
        let read = || -> Result<_, redb::Error> {
            let marks = fence::for_reading(&self.database.begin_read()?)?.marks;
            marks.iter()?.try_fold(Token(0), |highest, entry| {
                Ok(highest.max(Token(entry?.1.value())))
            })
        };
        read().map_err(disk)
    }

    /// Whether a lower token of this lock has been admitted.
    ///
    /// # Errors
    /// [`StoreError::Disk`].
    pub fn is_behind(&self, presented: &VerifiedTicket) -> Result<bool, StoreError> {
        let read = || -> Result<_, redb::Error> {
            let mark = fence::for_reading(&self.database.begin_read()?)?.mark(presented)?;
            Ok(mark.is_some_and(|mark| mark < presented.token))
        };
        read().map_err(disk)
    }

    fn all_current(&self, tickets: &TicketSet) -> Result<bool, redb::Error> {
        let fence = fence::for_reading(&self.database.begin_read()?)?;
        for ticket in tickets.tickets() {
            if fence.mark(ticket)? != Some(ticket.token) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Value and marks come from one snapshot: a reader whose ticket went stale meanwhile must
    /// not be given a value as if it still held the lock.
    fn read(&self, tickets: &TicketSet, key: &str) -> Result<Option<Bytes>, StoreError> {
        let snapshot = self.database.begin_read().map_err(disk)?;
        let fence = fence::for_reading(&snapshot).map_err(disk)?;
        fence.check(tickets).map_err(disk)??;
        let values = snapshot.open_table(VALUES).map_err(disk)?;
        let value = values.get(key).map_err(disk)?;
        Ok(value.map(|value| Bytes::copy_from_slice(value.value())))
    }
}

fn disk(error: impl Into<redb::Error>) -> StoreError {
    StoreError::Disk(error.into().to_string())
}

fn create_tables(database: &Reopenable) -> Result<(), redb::Error> {
    let transaction = database.begin_write()?;
    transaction.open_table(VALUES)?;
    fence::create(&transaction)?;
    transaction.commit()?;
    Ok(())
}

/// Runs the writer thread: one transaction per batch, answered after its sync.
fn write_batches(database: &Reopenable, mut requests: mpsc::Receiver<Request>) {
    while let Some(first) = requests.blocking_recv() {
        let mut bytes = first.job.bytes();
        let mut batch = vec![first];
        while batch.len() < STORE_BATCH_MAX && bytes < STORE_BATCH_BYTES_MAX {
            let Ok(next) = requests.try_recv() else { break };
            bytes += next.job.bytes();
            batch.push(next);
        }
        if !write_batch(database, batch) {
            recover(database, &mut requests);
        }
    }
}

/// Writes a batch and answers each request. Returns `false` if the disk failed.
fn write_batch(database: &Reopenable, batch: Vec<Request>) -> bool {
    let apart = |request: Request| (request.done, request.job);
    let (waiting, writes): (Vec<_>, Vec<_>) = batch.into_iter().map(apart).unzip();
    // If the client has gone, no answer is needed.
    match write(database, writes) {
        Ok(outcomes) => {
            for (done, outcome) in waiting.into_iter().zip(outcomes) {
                let _ = done.send(outcome.map_err(StoreError::from));
            }
            true
        }
        Err(error) => {
            tracing::error!(
                %error,
                "the embedded store could not commit a batch of writes, and their clients get an \
                 error; check the disk"
            );
            for done in waiting {
                let _ = done.send(Err(error.clone()));
            }
            false
        }
    }
}

/// Applies all writes in one transaction.
fn write(
    database: &Reopenable,
    writes: Vec<Job>,
) -> Result<Vec<Result<u64, Rejection>>, StoreError> {
    let transaction = database.begin_write().map_err(disk)?;
    let mut outcomes = Vec::with_capacity(writes.len());
    for job in writes {
        let outcome = match job {
            Job::Act(tickets, action) => apply(&transaction, &tickets, action),
            Job::Chore(chore) => do_chore(&transaction, chore).map(Ok),
        };
        outcomes.push(outcome.map_err(disk)?);
    }
    let committed = transaction.commit();
    committed.map_err(|error| StoreError::Unknown(error.to_string()))?;
    Ok(outcomes)
}

/// Retries reopening the database until it succeeds. Requests that queue meanwhile fail.
fn recover(database: &Reopenable, requests: &mut mpsc::Receiver<Request>) {
    while !requests.is_closed() {
        let reopened = database.reopen();
        std::thread::sleep(STORE_REOPEN_PAUSE);
        let Err(error) = reopened else {
            return tracing::info!("the store was opened again after its disk had failed");
        };
        tracing::error!(
            %error,
            "the embedded store cannot be opened again after a disk error; requests fail until a \
             retry succeeds, so check the disk"
        );
        while let Ok(request) = requests.try_recv() {
            let _ = request.done.send(Err(StoreError::Disk(error.to_string())));
        }
    }
}

/// Admits a request's tickets by checking and raising their marks, then performs its operation. A
/// refused request changes nothing.
fn apply(
    transaction: &WriteTransaction,
    tickets: &TicketSet,
    action: Action,
) -> Result<Result<u64, Rejection>, redb::Error> {
    let mut fence = fence::for_writing(transaction)?;
    if let Err(rejection) = fence.check(tickets)? {
        return Ok(Err(rejection));
    }
    fence.raise(transaction, tickets.tickets())?;
    let mut values = transaction.open_table(VALUES)?;
    let existed = match action {
        Action::Admit => false,
        Action::Put(key, value) => values.insert(key.as_str(), value.as_ref())?.is_some(),
        Action::Delete(key) => values.remove(key.as_str())?.is_some(),
    };
    Ok(Ok(u64::from(existed)))
}

/// Applies a maintenance operation to the fence within `transaction`. Returns the number of removed
/// marks.
fn do_chore(transaction: &WriteTransaction, chore: Chore) -> Result<u64, redb::Error> {
    match chore {
        Chore::Seed(era, confirmed) => {
            fence::for_writing(transaction)?.seed(transaction, era, &confirmed)?;
        }
        Chore::RaiseHorizon(to) => fence::raise_horizon(transaction, to)?,
        Chore::Remove(ended) => {
            return fence::for_writing(transaction)?.remove(transaction, &ended);
        }
    }
    Ok(0)
}

#[cfg(test)]
mod tests {
    use lockd_protocol::types::LockName;

    use super::*;

    fn tickets(presented: &[(&str, u64)]) -> TicketSet {
        let presented = presented
            .iter()
            .map(|(lock, token)| VerifiedTicket {
                lock: LockName::new(lock).unwrap(),
                token: Token(*token),
            })
            .collect();
        TicketSet::new(presented).unwrap()
    }

    fn put(key: &str, value: &str) -> Action {
        Action::Put(key.into(), Bytes::copy_from_slice(value.as_bytes()))
    }

    fn stale_by(error: &StoreError) -> Option<Token> {
        match error {
            StoreError::Refused(Refusal::Stale { needed, .. }) => *needed,
            _ => None,
        }
    }

    #[tokio::test]
    async fn a_lower_token_cannot_write_and_changes_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let (store, _) = Store::open(dir.path()).unwrap();
        store
            .perform(tickets(&[("a", 5)]), put("a", "five"))
            .await
            .unwrap();
        store
            .perform(tickets(&[("a", 7)]), put("a", "seven"))
            .await
            .unwrap();
        let refused = store
            .perform(tickets(&[("a", 5)]), put("a", "late"))
            .await
            .unwrap_err();
        assert_eq!(stale_by(&refused), Some(Token(7)));
        let refused = store
            .perform(tickets(&[("a", 6)]), Action::Delete("a".into()))
            .await;
        assert!(refused.is_err());
        let value = store.get(TicketSet::default(), "a").await.unwrap();
        assert_eq!(value.as_deref(), Some(&b"seven"[..]));
    }

    #[tokio::test]
    async fn a_read_with_a_ticket_shuts_out_older_writers() {
        let dir = tempfile::tempdir().unwrap();
        let (store, _) = Store::open(dir.path()).unwrap();
        store
            .perform(tickets(&[("a", 5)]), put("a", "five"))
            .await
            .unwrap();
        store.get(tickets(&[("a", 6)]), "a").await.unwrap();
        let refused = store
            .perform(tickets(&[("a", 5)]), put("a", "late"))
            .await
            .unwrap_err();
        assert_eq!(stale_by(&refused), Some(Token(6)));
        assert!(store.get(tickets(&[("a", 5)]), "a").await.is_err());
    }

    #[tokio::test]
    async fn a_set_with_one_stale_ticket_raises_no_mark() {
        let dir = tempfile::tempdir().unwrap();
        let (store, _) = Store::open(dir.path()).unwrap();
        store
            .perform(tickets(&[("a", 5), ("b", 6)]), put("k", "1"))
            .await
            .unwrap();
        store
            .perform(tickets(&[("a", 7)]), Action::Admit)
            .await
            .unwrap();
        let both = tickets(&[("a", 5), ("b", 9)]);
        assert!(store.perform(both, put("k", "2")).await.is_err());
        let marks = store.marks().unwrap();
        assert_eq!(
            marks,
            [("a".to_owned(), Token(7)), ("b".to_owned(), Token(6))]
        );
    }

    #[tokio::test]
    async fn values_and_marks_survive_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let (store, writer) = Store::open(dir.path()).unwrap();
        store
            .perform(tickets(&[("a", 5)]), put("a", "five"))
            .await
            .unwrap();
        drop(store);
        writer.join().unwrap();
        let (store, _) = Store::open(dir.path()).unwrap();
        assert!(
            store
                .perform(tickets(&[("a", 4)]), put("a", "four"))
                .await
                .is_err()
        );
        let value = store.get(TicketSet::default(), "a").await.unwrap();
        assert_eq!(value.as_deref(), Some(&b"five"[..]));
    }

    #[tokio::test]
    async fn concurrent_writers_each_get_their_own_result() {
        let dir = tempfile::tempdir().unwrap();
        let (store, _) = Store::open(dir.path()).unwrap();
        let writers: Vec<_> = (1..=200_u64)
            .map(|token| {
                let store = store.clone();
                tokio::spawn(async move {
                    let write = put("k", &token.to_string());
                    (
                        token,
                        store.perform(tickets(&[("k", token)]), write).await.is_ok(),
                    )
                })
            })
            .collect();
        let mut highest = 0;
        for writer in writers {
            let (token, done) = writer.await.unwrap();
            highest = if done { highest.max(token) } else { highest };
        }
        let value = store.get(TicketSet::default(), "k").await.unwrap().unwrap();
        assert_eq!(value, highest.to_string());
        assert_eq!(highest, 200);
    }
}
