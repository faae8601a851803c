//! The calls that admit tickets and release them, alone or in a batch.

use std::sync::Arc;

use gateway_core::admission::batch::{self, Batching, Queue};
use gateway_core::net::upstream::CallError;
use lockd_fence::admission::{Admitted, Era};
use lockd_fence::set::{TicketSet, VerifiedTicket};
use lockd_protocol::types::Token;

use super::Admin;
use crate::fence::batches::{self, Job, Reply};
use crate::fence::data::admitting;
use crate::fence::hash::{Connected, Registration};
use crate::fence::history;
use crate::fence::registering::{self, Admission};

impl Admin {
    /// Admits tickets to the access-list fence, outside a batch.
    pub(crate) async fn admit(
        &self,
        new: Option<&Registration>,
        earlier: Option<&Registration>,
        set: &TicketSet,
    ) -> Result<Admitted, CallError> {
        let run_id = new.map(|new| new.run_id.as_str());
        self.call(&self.changing, run_id, async move |c| {
            let profile = self.profile(&mut c.link).await?;
            let admission = Admission {
                config: &self.config,
                profile: &profile,
                new,
                earlier,
            };
            admission.admit_over(c, set).await
        })
        .await
    }

    /// Admits tickets to the data fence, outside a batch: see [`admitting::admit`].
    pub(crate) async fn admit_to_data(
        &self,
        set: &TicketSet,
        confirmed: &[VerifiedTicket],
    ) -> Result<(Admitted, Option<Era>), CallError> {
        self.change(async move |c| admitting::admit(c, &self.config, set, confirmed).await)
            .await
    }

    pub(crate) async fn begin_era(&self) -> Result<Era, CallError> {
        self.change(async move |c| {
            if c.look(&[]).await?.is_superseded {
                history::revoke_on_replicas(&mut c.link, &self.config).await?;
            }
            c.begin_era().await
        })
        .await
    }

    pub(crate) async fn set_horizon(&self, era: Era, horizon: Token) -> Result<(), CallError> {
        self.change(async move |c| c.set_horizon(era, horizon).await)
            .await
    }

    pub(crate) async fn seed(&self, era: Era, presented: &VerifiedTicket) -> Result<(), CallError> {
        self.change(async move |c| c.seed(era, presented).await)
            .await
    }

    /// Revokes the write rights that tickets gave to a lock holder's Redis user. Its connection
    /// keeps the application's rights.
    pub(crate) async fn release(self: &Arc<Admin>, of: &Registration) -> Result<(), CallError> {
        self.batch_or_call(Job::Release(of.clone()), &of.run_id, async move |c| {
            let profile = self.profile(&mut c.link).await?;
            registering::release(c, &self.config, &profile, of).await
        })
        .await
    }

    /// Deletes a lock holder's Redis user, which closes any connection that is still logged in as
    /// that user.
    pub(crate) async fn forget(self: &Arc<Admin>, of: &Registration) -> Result<(), CallError> {
        let alone = async move |c: &mut Connected| c.forget(of).await;
        self.batch_or_call(Job::Forget(of.clone()), &of.run_id, alone)
            .await
    }

    /// Runs a change of the fence in the next batch. Returns `None` if the change must be repeated
    /// outside a batch.
    pub(crate) async fn in_batch(
        self: &Arc<Admin>,
        job: Job,
    ) -> Result<Option<(Admitted, Era)>, CallError> {
        batch::submit(self, job).await.flatten().transpose()
    }

    /// Runs a request in a batch or as a single call. Either way one session's requests stay in
    /// order: a batch follows all earlier batches, and a single call waits for the batch in flight,
    /// which may contain a request that has timed out.
    async fn batch_or_call(
        self: &Arc<Admin>,
        job: Job,
        run_id: &str,
        alone: impl AsyncFnOnce(&mut Connected) -> Result<(), CallError> + Copy,
    ) -> Result<(), CallError> {
        if self.in_batch(job).await?.is_none() {
            self.queue.wait_for_calls().await;
            self.call(&self.changing, Some(run_id), alone).await?;
        }
        Ok(())
    }

    async fn run_batch(&self, jobs: &[Job]) -> Result<Vec<Reply>, CallError> {
        let run_id = jobs.first().and_then(Job::run_id);
        self.call(&self.changing, run_id, async move |c| {
            let profile = match self.config.is_in_data() {
                true => self.known_profile(),
                false => self.profile(&mut c.link).await?,
            };
            batches::run(c, &self.config, &profile, jobs).await
        })
        .await
    }
}

impl Batching for Admin {
    type Request = Job;
    type Reply = Reply;

    fn queue(&self) -> &Queue<Job, Reply> {
        &self.queue
    }

    fn conflict(first: &Job, second: &Job) -> bool {
        first.run_id() != second.run_id()
    }

    async fn call(&self, jobs: &[Job]) -> Vec<Reply> {
        match self.run_batch(jobs).await {
            Err(error @ CallError::Malformed(_)) if jobs.len() == 1 => vec![Some(Err(error))],
            // Discard any other error of a batch: each of its jobs is then repeated alone, so that
            // only the job that caused the error fails.
            replies => replies.unwrap_or_default(),
        }
    }
}
