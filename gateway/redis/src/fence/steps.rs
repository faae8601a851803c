//! Maps each step of an admission to a call of the gateway's own connections, for the access-list
//! fence and for the data fence. Each tries the connection's kept admission, then a batch, and then
//! a call of its own.

use std::sync::{Arc, Mutex, PoisonError};

use gateway_core::admission::steps::Fence;
use gateway_core::net::upstream::CallError;
use gateway_core::telemetry::Telemetry;
use lockd_fence::admission::{Admitted, Era};
use lockd_fence::set::{TicketSet, VerifiedTicket};
use lockd_protocol::types::Token;

use super::admin::Admin;
use super::batches::Job;
use super::hash::Registration;
use super::reuse::Reuse;

/// One admission in Redis. Without a `new` user for the holder, it only shuts out lower tokens.
pub(crate) struct Registering<'a> {
    pub(crate) admin: &'a Arc<Admin>,
    pub(crate) new: Option<&'a Registration>,
    /// The Redis user and tickets from this connection's previous admission, which the new
    /// admission replaces. Both admissions may use the same user.
    pub(crate) earlier: Option<&'a Registration>,
    pub(crate) reuse: Option<&'a Reuse<'a>>,
}

impl Fence for Registering<'_> {
    type Session = ();
    type Error = CallError;

    fn telemetry(&self) -> &Telemetry {
        &self.admin.telemetry
    }

    async fn attempt(&self, (): (), set: &TicketSet, _: i64) -> Result<Admitted, CallError> {
        if let Some(reuse) = self.reuse
            && reuse.succeeds(self.admin, set).await
        {
            return Ok(Admitted::Done);
        }
        if let Some(new) = self.new {
            let (new, earlier) = (new.clone(), self.earlier.cloned());
            let job = Job::Admit { new, earlier };
            if let Some((admitted, _)) = self.admin.in_batch(job).await? {
                return Ok(admitted);
            }
        }
        self.admin.admit(self.new, self.earlier, set).await
    }

    /// There are no writers to terminate, because an admission in Redis shuts out older ones at
    /// once.
    async fn evict(&self, (): (), _: &TicketSet) -> Result<i32, CallError> {
        Ok(0)
    }

    async fn begin_era(&self, (): ()) -> Result<Era, CallError> {
        self.admin.begin_era().await
    }

    async fn set_horizon(&self, (): (), era: Era, horizon: Token) -> Result<(), CallError> {
        self.admin.set_horizon(era, horizon).await
    }

    async fn seed(&self, (): (), era: Era, presented: &VerifiedTicket) -> Result<(), CallError> {
        self.admin.seed(era, presented).await
    }
}

/// One admission to the fence that lives in Redis's data.
pub(crate) struct Admitting<'a> {
    admin: &'a Arc<Admin>,
    reuse: Option<&'a Reuse<'a>>,
    progress: Mutex<Progress>,
}

#[derive(Clone, Default)]
struct Progress {
    /// Tickets that the lock service has confirmed during this admission.
    confirmed: Vec<VerifiedTicket>,
    era: Option<Era>,
}

impl<'a> Admitting<'a> {
    pub(crate) fn new(admin: &'a Arc<Admin>, reuse: Option<&'a Reuse<'a>>) -> Admitting<'a> {
        Admitting {
            admin,
            reuse,
            progress: Mutex::default(),
        }
    }

    /// Returns the era in which the tickets were admitted, unless an admission was reused.
    pub(crate) fn era(&self) -> Option<Era> {
        self.progress().era
    }

    fn progress(&self) -> std::sync::MutexGuard<'_, Progress> {
        self.progress.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Fence for Admitting<'_> {
    type Session = ();
    type Error = CallError;

    fn telemetry(&self) -> &Telemetry {
        &self.admin.telemetry
    }

    async fn attempt(&self, (): (), set: &TicketSet, _: i64) -> Result<Admitted, CallError> {
        if let Some(reuse) = self.reuse
            && reuse.succeeds(self.admin, set).await
        {
            return Ok(Admitted::Done);
        }
        let job = Job::AdmitToData(set.clone());
        if let Some((admitted, era)) = self.admin.in_batch(job).await? {
            self.progress().era = Some(era);
            return Ok(admitted);
        }
        let confirmed = self.progress().confirmed.clone();
        let (admitted, era) = self.admin.admit_to_data(set, &confirmed).await?;
        self.progress().era = era;
        Ok(admitted)
    }

    /// There are no writers to terminate, because an admission in Redis shuts out older ones at
    /// once.
    async fn evict(&self, (): (), _: &TicketSet) -> Result<i32, CallError> {
        Ok(0)
    }

    async fn begin_era(&self, (): ()) -> Result<Era, CallError> {
        self.admin.begin_era().await
    }

    async fn set_horizon(&self, (): (), era: Era, horizon: Token) -> Result<(), CallError> {
        self.admin.set_horizon(era, horizon).await
    }

    async fn seed(&self, (): (), era: Era, presented: &VerifiedTicket) -> Result<(), CallError> {
        self.progress().confirmed.push(presented.clone());
        self.admin.seed(era, presented).await
    }
}
