//! Combines the admissions and releases of many sessions into one read and one transaction.
//!
//! A batch makes the same changes as its jobs would make one after the other, because each job sees
//! the marks as the earlier ones have left them. It handles the usual cases only. A job that gets
//! no answer is repeated alone, which is safe even if the batch's transaction is still on its way:
//! that transaction watches the fence's hash, so any later change aborts it.

use std::collections::{BTreeMap, BTreeSet};

use gateway_core::net::upstream::CallError;
use lockd_fence::admission::{Admitted, Era};
use lockd_fence::set::TicketSet;
use lockd_protocol::types::LockName;

use super::data::admitting;
use super::hash::{Connected, Registration, locks, seal, unlist};
use super::mark::Mark;
use super::profile::Profile;
use super::registering::{self, Admission};
use super::state::State;
use crate::config::RedisConfig;
use crate::wire::link::Batch;

/// A change of the fence that one client session requests, such as an admission or a release.
pub enum Job {
    Admit {
        new: Registration,
        earlier: Option<Registration>,
    },
    Release(Registration),
    Forget(Registration),
    AdmitToData(TicketSet),
}

/// The result of one job in a batch, with the era in which it ran: an admission's outcome, or
/// `Done` for other jobs. `None` if the job must be repeated alone; an error is final.
pub(crate) type Reply = Option<Result<(Admitted, Era), CallError>>;

impl Job {
    /// Returns the locks whose marks this admission or release reads.
    fn locks(&self) -> Vec<&LockName> {
        match self {
            Job::Admit { new, earlier } => registering::locks_of(&new.set, earlier.as_ref()),
            Job::Release(of) | Job::Forget(of) => locks(&of.set),
            Job::AdmitToData(set) => locks(set),
        }
    }

    /// Returns the run ID of the Redis process on which this job must run, or `None` if any process
    /// will do.
    pub(crate) fn run_id(&self) -> Option<&str> {
        match self {
            Job::Admit { new: of, .. } | Job::Release(of) | Job::Forget(of) => Some(&of.run_id),
            Job::AdmitToData(_) => None,
        }
    }
}

pub(crate) async fn run(
    c: &mut Connected,
    config: &RedisConfig,
    profile: &Profile,
    jobs: &[Job],
) -> Result<Vec<Reply>, CallError> {
    let is_in_data = config.is_in_data();
    if !is_in_data {
        c.sweep_if_due().await?;
    }
    let locks: Vec<_> = jobs.iter().map(Job::locks).collect();
    let distinct = Vec::from_iter(BTreeSet::from_iter(locks.concat()));
    loop {
        let mut state = c.look(&distinct).await?;
        let has_own_rules = state.has_rules(config);
        let Some((era, _)) = state.era.filter(|_| has_own_rules && state.has_history) else {
            return Ok(Vec::new());
        };
        let read = std::mem::take(&mut state.marks);
        let mut latest: BTreeMap<_, _> = distinct.iter().zip(read).collect();
        let plan = Plan {
            config,
            profile,
            state: &state,
            era,
        };
        let (mut transaction, mut replies) = (Batch::default(), Vec::new());
        for (job, locks) in jobs.iter().zip(&locks) {
            let mut marks: Vec<_> = locks.iter().map(|it| latest.remove(it).flatten()).collect();
            let answer = plan.add(&mut transaction, job, locks, &mut marks);
            latest.extend(locks.iter().zip(marks));
            replies.push(answer.map(|answer| Ok((answer, era))));
        }
        if transaction.is_empty() {
            return Ok(replies);
        }
        if !is_in_data {
            seal(&mut transaction, &state.rules);
        }
        if c.transact(&transaction).await? {
            let admissions = jobs.iter().filter(|job| matches!(job, Job::Admit { .. }));
            admissions.for_each(|_| c.admitted());
            return Ok(replies);
        }
    }
}

/// The fence's state and the configuration from which the Redis transaction for a batch of jobs is
/// built.
struct Plan<'a> {
    config: &'a RedisConfig,
    profile: &'a Profile,
    state: &'a State,
    era: Era,
}

impl Plan<'_> {
    /// Adds the commands of one admission or release to the batch's transaction, updates `marks`,
    /// and returns the result. Changes nothing if the job cannot be batched.
    fn add(
        &self,
        transaction: &mut Batch,
        job: &Job,
        locks: &[&LockName],
        marks: &mut [Option<Mark>],
    ) -> Option<Admitted> {
        let config = self.config;
        match job {
            Job::Admit { new, earlier } => {
                let admission = Admission {
                    config,
                    profile: self.profile,
                    new: Some(new),
                    earlier: earlier.as_ref(),
                };
                let obstacle = self.state.obstacle(&new.set, marks);
                obstacle.or_else(|| admission.add_to(transaction, &new.set, locks, marks, self.era))
            }
            Job::AdmitToData(set) => {
                let obstacle = self.state.obstacle(set, marks);
                obstacle.or_else(|| Some(admitting::raise(transaction, set, marks, self.era)))
            }
            Job::Release(of) => {
                registering::strip_in(transaction, &of.name, self.profile.reader(config, &of.app)?);
                unlist(transaction, of, marks);
                Some(Admitted::Done)
            }
            Job::Forget(of) => {
                transaction.add(&["ACL", "DELUSER", &of.name]);
                unlist(transaction, of, marks);
                Some(Admitted::Done)
            }
        }
    }
}
