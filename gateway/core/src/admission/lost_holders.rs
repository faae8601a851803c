//! Ends the long transactions of holders that have lost their lock, so that their row locks do not
//! block other programs until a successor arrives. [`Holders`] implements the steps for each kind
//! of server, and `ledger` decides.
//!
//! This changes no mark, so the promise does not depend on it. Each gateway looks at all holders in
//! the fence, because a holder's own gateway may be frozen with it.

mod ledger;

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use lockd_fence::set::VerifiedTicket;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use self::ledger::Ledger;
use crate::limits::{HOLDERS_QUERIES_MAX, HOLDERS_QUERY_TIME, LOST_WORK_TIME};
use crate::lock_service::Cell;
use crate::net::tasks::SpawnBoxed as _;
use crate::net::upstream::CallError;
use crate::telemetry::Telemetry;

/// A grant under which some connection of the server is fenced.
#[derive(Clone, Debug)]
pub struct Holder {
    pub grant: VerifiedTicket,
    /// The age of the grant's oldest transaction or statement, or zero if it has none.
    pub open_for: Duration,
}

/// The calls with which a gateway finds and ends lost holders. They use connections that the
/// gateway keeps anyway.
pub trait Holders: Sync {
    /// Lists up to [`HOLDERS_LISTED_MAX`](crate::limits::HOLDERS_LISTED_MAX) holders, those with
    /// the oldest work first. May leave out a transaction that has only just begun.
    fn holders(&self) -> impl Future<Output = Result<Vec<Holder>, CallError>> + Send;

    /// Ends each connection whose transaction or statement is under this grant, and has been open
    /// for this time. The server checks both, because a gateway may pause at any moment. Returns a
    /// line of JSON for each connection.
    fn end_work(
        &self,
        grant: &VerifiedTicket,
        open_for: Duration,
    ) -> impl Future<Output = Result<String, CallError>> + Send;
}

/// A gateway's knowledge of the holders' grants, which outlasts a reload.
#[derive(Clone, Default)]
pub(super) struct LostHolders(Arc<Mutex<Ledger>>);

impl LostHolders {
    /// Lists the holders, asks the lock service about them, and ends the work that is due.
    pub(super) async fn look(
        &self,
        fence: &impl Holders,
        cell: &Arc<dyn Cell>,
        telemetry: &Arc<Telemetry>,
    ) -> Result<(), CallError> {
        let holders = fence.holders().await?;
        let ledger = || self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let questions = ledger().listed(Instant::now(), &holders);
        let mut due = Vec::new();
        let asking = ask(cell, questions, |holder, is_granted| {
            if ledger().answered(Instant::now(), &holder, is_granted) {
                due.push(holder.grant);
            }
        });
        if timeout(HOLDERS_QUERY_TIME, asking).await.is_err() {
            tracing::debug!("the lock service has not answered for all holders in time");
        }
        for grant in &due {
            let ended = fence.end_work(grant, LOST_WORK_TIME).await?;
            telemetry.count_ended_connections(ended.lines().count() as u64);
            telemetry.ended_by_fence(&ended);
        }
        Ok(())
    }
}

/// Asks about each holder, and passes on the definite answers.
async fn ask(cell: &Arc<dyn Cell>, holders: Vec<Holder>, mut answered: impl FnMut(Holder, bool)) {
    let (mut holders, mut queries) = (holders.into_iter(), JoinSet::new());
    loop {
        for holder in holders.by_ref().take(HOLDERS_QUERIES_MAX - queries.len()) {
            let cell = Arc::clone(cell);
            queries.spawn_boxed(async move {
                let answer = cell.grants(&holder.grant.lock, holder.grant.token).await;
                (holder, answer)
            });
        }
        match queries.join_next().await {
            Some(Ok((holder, Ok(is_granted)))) => answered(holder, is_granted),
            Some(Ok((_, Err(error)))) => tracing::debug!(%error, "cannot ask about a holder"),
            Some(Err(_)) | None => return,
        }
    }
}
