//! The calls that read marks outside an admission, and those with which the sweep removes old ones.

use gateway_core::admission::sweep::Marks;
use gateway_core::net::upstream::CallError;
use lockd_fence::refusal::Refusal;
use lockd_fence::set::{TicketSet, VerifiedTicket};
use lockd_fence::{TokenOrder, standing};
use lockd_protocol::types::{LockName, Token};

use super::{Admin, LockMark};
use crate::fence::hash::locks;
use crate::fence::mark::Mark;
use crate::fence::sweeping::{self, STEP_MARKS, Step};

impl Admin {
    /// Returns the marks, ordered by lock.
    ///
    /// # Errors
    /// [`CallError`] if the server cannot be asked.
    pub async fn marks(&self, most: usize) -> Result<Vec<LockMark>, CallError> {
        let mut marks = self.read(async move |c| c.marks(most).await).await?;
        marks.sort_by(|a, b| a.lock.cmp(&b.lock));
        Ok(marks)
    }

    /// Returns the highest token that was ever admitted.
    ///
    /// # Errors
    /// [`CallError`] if the server cannot be asked.
    pub async fn highest(&self) -> Result<Token, CallError> {
        self.read(async |c| c.highest().await).await
    }

    /// Returns the marks of these locks, as far as they have any.
    pub(crate) async fn marks_of(&self, locks: &[LockName]) -> Result<Vec<LockMark>, CallError> {
        let names: Vec<_> = locks.iter().collect();
        let state = self.look(&names).await?;
        let listed = |(lock, mark): (&LockName, Option<Mark>)| {
            mark.map(|mark| LockMark {
                lock: lock.to_string(),
                token: mark.token,
                sessions: mark.registered.len(),
            })
        };
        Ok(locks.iter().zip(state.marks).filter_map(listed).collect())
    }

    /// Returns the refusal for the first stale ticket of a set, if there is one.
    pub(crate) async fn stale(&self, set: &TicketSet) -> Result<Option<Refusal>, CallError> {
        let state = self.look(&locks(set)).await?;
        let mut tickets = set.tickets().iter().zip(state.marks);
        Ok(tickets.find_map(
            |(ticket, mark)| match standing(Some(mark?.token), ticket.token) {
                TokenOrder::Stale { needed } => Some(Refusal::Stale {
                    lock: ticket.lock.clone(),
                    presented: ticket.token,
                    needed: Some(needed),
                }),
                TokenOrder::Current | TokenOrder::Newer => None,
            },
        ))
    }

    /// Whether any session may still write under a lower token of this lock.
    pub(crate) async fn is_behind(&self, presented: &VerifiedTicket) -> Result<bool, CallError> {
        let state = self.look(&[&presented.lock]).await?;
        let mark = state.marks.into_iter().flatten().next();
        let has_lower = |mark: &Mark| {
            mark.registered
                .iter()
                .any(|one| one.token < presented.token)
        };
        Ok(mark.is_some_and(|mark| mark.token < presented.token || has_lower(&mark)))
    }

    /// Performs one step of the sweep that removes old marks from Redis, and returns the number of
    /// removed marks.
    async fn sweep(&self, step: Step<'_>) -> Result<u64, CallError> {
        self.change(async move |c| sweeping::perform(c, &self.config, step).await)
            .await
    }
}

impl Marks for Admin {
    type Cursor = u64;

    async fn page(&self, from: u64) -> Result<(Vec<VerifiedTicket>, Option<u64>), CallError> {
        let (marks, next) = self.read(async move |c| c.page(from).await).await?;
        let presented = |(lock, mark): (String, Mark)| {
            let (lock, token) = (LockName::new(&lock).ok()?, mark.token);
            Some(VerifiedTicket { lock, token })
        };
        Ok((marks.into_iter().filter_map(presented).collect(), next))
    }

    async fn raise_horizon(&self, to: Token) -> Result<(), CallError> {
        self.sweep(Step::RaiseHorizon(to)).await.map(drop)
    }

    async fn remove(&self, ended: &[VerifiedTicket]) -> Result<u64, CallError> {
        let mut removed = 0;
        for some in ended.chunks(STEP_MARKS) {
            removed += self.sweep(Step::Remove(some)).await?;
        }
        Ok(removed)
    }

    async fn compact(&self) -> Result<(), CallError> {
        self.sweep(Step::RemoveUsers).await.map(drop)
    }
}
