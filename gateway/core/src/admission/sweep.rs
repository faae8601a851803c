//! Removes the marks of grants that have ended, so that a fence does not grow with every lock name.
//! [`Marks`] implements the steps for each kind of server.
//!
//! Safety rests on the fence alone. A mark from an earlier era whose token is at most the horizon
//! decides nothing: for every ticket up to that token, the gateway asks the lock service, which
//! confirms only the current holder. So a sweep raises the horizon, and removes only such marks. It
//! begins a new era with the horizon, because a paused gateway may still hold a confirmation from
//! before the removed token was granted; confirmations count only in their own era. Raising the
//! floor instead would be simpler, but would refuse a holder that has kept its lock for a long
//! time.
//!
//! Any horizon is safe, so several gateways may sweep at once, and tokens of different cells need
//! not be comparable. The choices made here serve other goals:
//!
//! - The limit of a sweep is the highest token that the previous sweep saw. New tickets stay above
//!   the horizon and need no confirmation, and the highest mark always remains.
//! - The marks of current holders remain, so a sweep never takes away their registrations.
//! - No era begins unless the lock service has just reported that the grant of a mark has ended.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use lockd_fence::set::VerifiedTicket;
use lockd_protocol::types::Token;
use tokio::task::JoinSet;

use crate::limits::{SWEEP_FIRST_PAUSE_MAX, SWEEP_QUERIES_MAX};
use crate::lock_service::{Cell, CellError};
use crate::net::tasks::SpawnBoxed as _;
use crate::net::upstream::CallError;
use crate::telemetry::Telemetry;

/// Some of the marks, and the cursor for the next ones if there are more.
type Page<Cursor> = (Vec<VerifiedTicket>, Option<Cursor>);

/// The operations with which old marks are removed from one fence. Each call is short, and must not
/// delay admissions.
pub trait Marks: Sync {
    /// A cursor for paging through the marks. The default value is the start.
    type Cursor: Default + Send;

    /// Returns about [`SWEEP_PAGE_MARKS`](crate::limits::SWEEP_PAGE_MARKS) marks, and the position
    /// of the next page unless this is the last.
    fn page(
        &self,
        from: Self::Cursor,
    ) -> impl Future<Output = Result<Page<Self::Cursor>, CallError>> + Send;

    /// Atomically begins a new era and raises the horizon to at least `to`. Admitted sessions stay
    /// admitted. Does nothing if the fence has no valid era.
    fn raise_horizon(&self, to: Token) -> impl Future<Output = Result<(), CallError>> + Send;

    /// Removes each of these marks if it still has this token, is from an earlier era, and is not
    /// above the horizon. Returns how many were removed.
    fn remove(
        &self,
        ended: &[VerifiedTicket],
    ) -> impl Future<Output = Result<u64, CallError>> + Send;

    /// Frees unused space in the fence after old marks have been removed.
    fn compact(&self) -> impl Future<Output = Result<(), CallError>> + Send {
        std::future::ready(Ok(()))
    }
}

/// The reason why the removal of old marks stopped early.
#[derive(Debug, thiserror::Error)]
enum SweepError {
    #[error(transparent)]
    Server(#[from] CallError),
    #[error(transparent)]
    Cell(#[from] CellError),
}

/// Removes old marks at every `interval` until the future is dropped. Does nothing without an
/// interval.
pub(crate) async fn run(
    marks: &impl Marks,
    cell: &Arc<dyn Cell>,
    telemetry: &Telemetry,
    interval: Option<Duration>,
) -> Infallible {
    let Some(interval) = interval else {
        std::future::pending::<!>().await
    };
    let mut limit = Token(0);
    // The first sweep removes no marks: it only counts them and finds the highest token.
    tokio::time::sleep(interval.min(SWEEP_FIRST_PAUSE_MAX)).await;
    loop {
        let begun = Instant::now();
        let swept = sweep(marks, cell, telemetry, limit).await;
        telemetry.metrics.sweep(swept.is_ok(), begun.elapsed());
        match swept {
            Ok(highest) => limit = highest,
            Err(error) => tracing::warn!(
                %error,
                "the sweep of old marks failed, so the fence keeps its records of released locks \
                 for now; writes stay safe, and the next sweep will try again"
            ),
        }
        tokio::time::sleep(interval).await;
    }
}

/// Removes the marks below `limit` whose grants have ended. Returns the highest token of all marks.
async fn sweep<M: Marks>(
    marks: &M,
    cell: &Arc<dyn Cell>,
    telemetry: &Telemetry,
    limit: Token,
) -> Result<Token, SweepError> {
    let (mut highest, mut kept, mut has_raised) = (Token(0), 0, false);
    let mut next = Some(M::Cursor::default());
    while let Some(from) = next {
        let begun = Instant::now();
        let mut page;
        (page, next) = marks.page(from).await?;
        highest = page.iter().map(|mark| mark.token).fold(highest, Token::max);
        kept += page.len() as u64;
        page.retain(|mark| mark.token < limit);
        let ended = ended(cell, page).await?;
        if !ended.is_empty() {
            if !std::mem::replace(&mut has_raised, true) {
                marks.raise_horizon(limit).await?;
            }
            let removed = marks.remove(&ended).await?;
            telemetry.metrics.swept_marks.inc_by(removed);
            kept = kept.saturating_sub(removed);
        }
        // Leave the server at least half of the time for other work.
        tokio::time::sleep(begun.elapsed()).await;
    }
    let kept = i64::try_from(kept).unwrap_or(i64::MAX);
    telemetry.metrics.marks.set(kept);
    marks.compact().await?;
    Ok(highest)
}

/// Returns the marks whose tokens the lock service no longer grants.
async fn ended(
    cell: &Arc<dyn Cell>,
    mut marks: Vec<VerifiedTicket>,
) -> Result<Vec<VerifiedTicket>, CellError> {
    if marks.is_empty() {
        return Ok(marks);
    }
    marks.sort_unstable();
    let free = cell.free_among(&marks).await?;
    let (mut ended, mut unsure): (Vec<_>, Vec<_>) = marks
        .into_iter()
        .partition(|mark| free.contains(&mark.lock));
    let mut queries = JoinSet::new();
    loop {
        while queries.len() < SWEEP_QUERIES_MAX
            && let Some(mark) = unsure.pop()
        {
            let cell = Arc::clone(cell);
            queries.spawn_boxed(async move { (cell.grants(&mark.lock, mark.token).await, mark) });
        }
        let Some(answer) = queries.join_next().await else {
            return Ok(ended);
        };
        let (is_granted, mark) = answer.map_err(|error| CellError(error.to_string()))?;
        if !is_granted? {
            ended.push(mark);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::sync::Mutex;

    use lockd_protocol::types::LockName;

    use super::*;
    use crate::config::Policy;
    use crate::lock_service::StaticCell;

    /// A fake fence that returns its marks in pages of two, and records every horizon that was set.
    #[derive(Default)]
    struct Table {
        marks: Mutex<BTreeSet<VerifiedTicket>>,
        horizons: Mutex<Vec<Token>>,
    }

    impl Marks for Table {
        type Cursor = Option<VerifiedTicket>;

        async fn page(
            &self,
            after: Option<VerifiedTicket>,
        ) -> Result<(Vec<VerifiedTicket>, Option<Option<VerifiedTicket>>), CallError> {
            let marks = self.marks.lock().unwrap().clone().into_iter();
            let later = marks.filter(|mark| Some(mark) > after.as_ref());
            let page: Vec<_> = later.take(2).collect();
            let next = page.last().cloned().map(Some);
            Ok((page, next))
        }

        async fn raise_horizon(&self, to: Token) -> Result<(), CallError> {
            self.horizons.lock().unwrap().push(to);
            Ok(())
        }

        async fn remove(&self, ended: &[VerifiedTicket]) -> Result<u64, CallError> {
            assert!(!self.horizons.lock().unwrap().is_empty());
            let mut marks = self.marks.lock().unwrap();
            Ok(ended.iter().filter(|mark| marks.remove(mark)).count() as u64)
        }
    }

    fn mark(token: u64) -> VerifiedTicket {
        VerifiedTicket {
            lock: LockName::new(&format!("orders/{token}")).unwrap(),
            token: Token(token),
        }
    }

    #[tokio::test]
    async fn a_sweep_keeps_held_recent_and_highest_marks() {
        let table = Table::default();
        table.marks.lock().unwrap().extend((1..=6).map(mark));
        let cell: Arc<dyn Cell> = Arc::new(StaticCell {
            granted: [(mark(2).lock, Token(2))].into(),
            ..StaticCell::default()
        });
        let telemetry = Telemetry::new("postgres", Policy::Require, std::iter::empty());
        let sweep = async |limit| sweep(&table, &cell, &telemetry, limit).await.unwrap();

        let limit = sweep(Token(0)).await;
        assert_eq!((limit, telemetry.metrics.marks.get()), (Token(6), 6));
        table.marks.lock().unwrap().insert(mark(7));
        assert_eq!(sweep(limit).await, Token(7));
        assert_eq!(*table.marks.lock().unwrap(), [2, 6, 7].map(mark).into());
        assert_eq!(telemetry.metrics.marks.get(), 3);
        assert_eq!(telemetry.metrics.swept_marks.get(), 4);

        // When no mark is left to remove, a cleanup begins no further era.
        sweep(limit).await;
        assert_eq!(*table.horizons.lock().unwrap(), [Token(6)]);
    }
}
