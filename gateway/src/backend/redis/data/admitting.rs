//! Admits tickets to the fence that lives in Redis's data: raises their marks and writes their
//! watch keys.

use std::sync::{Arc, Mutex, PoisonError};

use lockd_protocol::types::Token;

use super::{watch_key, watch_value};
use crate::admission::steps::Fence;
use crate::backend::redis::admin::Admin;
use crate::backend::redis::batching::Job;
use crate::backend::redis::hash::{Connected, State, locks, mark_field};
use crate::backend::redis::link::Batch;
use crate::backend::redis::mark::Mark;
use crate::fence::admission::{Admitted, Era};
use crate::fence::set::{Shown, TicketSet};
use crate::net::upstream::CallError;
use crate::rules::redis::FENCE_KEY;
use crate::telemetry::Telemetry;

/// Seconds after which a watch key expires, so that keys of finished locks do not pile up. It is
/// never extended, because that would abort the transactions of the connections that watch it.
const WATCH_KEY_SECONDS: &str = "60";

/// One admission to the fence that lives in Redis's data.
pub(in crate::backend::redis) struct Admitting<'a> {
    admin: &'a Arc<Admin>,
    progress: Mutex<Progress>,
}

#[derive(Clone, Default)]
struct Progress {
    /// Tickets that the lock service has confirmed during this admission.
    confirmed: Vec<Shown>,
    era: Option<Era>,
}

impl<'a> Admitting<'a> {
    pub(in crate::backend::redis) fn new(admin: &'a Arc<Admin>) -> Admitting<'a> {
        Admitting {
            admin,
            progress: Mutex::default(),
        }
    }

    /// Returns the era in which the tickets were admitted.
    pub(in crate::backend::redis) fn era(&self) -> Option<Era> {
        self.progress().era
    }

    fn progress(&self) -> std::sync::MutexGuard<'_, Progress> {
        self.progress.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(in crate::backend::redis) async fn admit_over(
        &self,
        c: &mut Connected,
        set: &TicketSet,
    ) -> Result<Admitted, CallError> {
        loop {
            let state = c.look(&locks(set)).await?;
            state.require_rules(&self.admin.config)?;
            let Some((era, _)) = state.era else {
                return Ok(Admitted::Unseeded);
            };
            if let Some(answer) = state.obstacle(set, &state.marks) {
                return Ok(answer);
            }
            if let Some(ticket) = self.unconfirmed(&state, set) {
                return Ok(Admitted::Unknown(era, ticket));
            }
            let mut batch = Batch::default();
            let admitted = raise(&mut batch, set, &state.marks, era);
            if c.transact(&batch).await? {
                self.progress().era = Some(era);
                return Ok(admitted);
            }
        }
    }

    /// Returns a ticket that the lock service must still confirm. This is needed if the server does
    /// not reveal its replication history, so that a failover could lose marks unnoticed.
    fn unconfirmed(&self, state: &State, set: &TicketSet) -> Option<Shown> {
        let progress = self.progress();
        let is_open = |ticket: &&Shown| !state.has_history && !progress.confirmed.contains(ticket);
        set.tickets().iter().find(is_open).cloned()
    }
}

/// Adds the commands that admit a set of tickets, whose current marks are `marks`.
pub(in crate::backend::redis) fn raise(
    batch: &mut Batch,
    set: &TicketSet,
    marks: &[Option<Mark>],
    era: Era,
) -> Admitted {
    let mut admitted = Admitted::Done;
    for (ticket, before) in set.tickets().iter().zip(marks) {
        let (key, value) = (watch_key(&ticket.lock), watch_value(ticket, era));
        let mark = Mark::new(ticket.token, era);
        if before.as_ref() == Some(&mark) {
            // Write the watch key only if it is missing, because a write would abort the
            // transactions of other connections with this ticket.
            batch.add(&["SET", &key, &value, "EX", WATCH_KEY_SECONDS, "NX"]);
            continue;
        }
        batch.add(&["SET", &key, &value, "EX", WATCH_KEY_SECONDS]);
        batch.add(&["HSET", FENCE_KEY, &mark_field(&ticket.lock), &mark.text()]);
        if before.as_ref().is_some_and(|it| it.token < ticket.token) {
            admitted = Admitted::Advanced;
        }
    }
    admitted
}

impl Fence for Admitting<'_> {
    type Session = ();
    type Error = CallError;

    fn telemetry(&self) -> &Telemetry {
        &self.admin.telemetry
    }

    async fn admit(&self, (): (), set: &TicketSet, _: i64) -> Result<Admitted, CallError> {
        let job = Job::AdmitToData(set.clone());
        if let Some((admitted, era)) = self.admin.in_batch(job).await? {
            self.progress().era = Some(era);
            return Ok(admitted);
        }
        self.admin.admit_to_data(self, set).await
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

    async fn seed(&self, (): (), era: Era, shown: &Shown) -> Result<(), CallError> {
        self.progress().confirmed.push(shown.clone());
        self.admin.seed(era, shown).await
    }
}
