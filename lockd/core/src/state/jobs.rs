//! The record of each scheduled job's last runs.
//!
//! Only the exclusive holder of the job's lock writes it. A run is *lost* if its token no longer
//! holds the lock and it has recorded no end. That is derived whenever the record is read, so the
//! end of an ordinary grant costs nothing here.

use std::ops::Bound;

use lockd_protocol::client::runs::{Job, JobChange, LoginUse, Run, RunResult};
use lockd_protocol::client::{Answer, Outcome, Refusal};
use lockd_protocol::limits::{JOBS_MAX, PAGE_ITEMS_MAX, RUNS_KEPT};
use lockd_protocol::{LockName, Mode, SessionId, Token};

use super::listing::page;
use super::lock::Hold;
use super::{State, check_text};

/// A job in its encoded form, which takes a third of the memory of its structs and strings.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Packed(Box<[u8]>);

impl Packed {
    pub(super) fn new(job: &Job) -> Packed {
        let bytes = postcard::to_vec(job).expect("numbers and texts have an encoding");
        Packed(bytes.as_slice().into())
    }

    pub(super) fn unpack(&self) -> Job {
        postcard::from_bytes(&self.0).expect("this process has encoded the job")
    }
}

impl State {
    /// Returns the number of jobs on record.
    #[must_use]
    pub fn job_count(&self) -> usize {
        self.jobs.len()
    }

    /// Returns a job's record.
    #[must_use]
    pub fn job(&self, name: &LockName) -> Option<Job> {
        self.jobs.get(name).map(|packed| self.read_job(packed))
    }

    /// Returns a page of the jobs whose names begin with `prefix`, as an [`Answer::Jobs`].
    #[must_use]
    pub fn list_jobs(&self, prefix: &str, after: Option<&LockName>) -> Answer {
        let from = match after {
            Some(name) if name.as_str() >= prefix => Bound::Excluded(name.as_str()),
            _ => Bound::Included(prefix),
        };
        let range = self.jobs.range::<str, _>((from, Bound::Unbounded));
        let matching = range.take_while(|(name, _)| name.as_str().starts_with(prefix));
        let sized = matching.map(|(_, packed)| (packed.0.len(), self.read_job(packed)));
        let (jobs, more) = page(sized, PAGE_ITEMS_MAX);
        Answer::Jobs { jobs, more }
    }

    /// Returns a grant's index among the holders of its lock, while the grant lasts.
    #[must_use]
    pub fn holder_index(&self, name: &LockName, token: Token) -> Option<usize> {
        let holds = &self.locks.get(name)?.holds;
        holds.get(token)?;
        holds.count_through(token).checked_sub(1)
    }

    /// Returns whether a session holds the lock exclusively, under this token.
    fn may_record(&self, id: SessionId, name: &LockName, token: Token) -> bool {
        let is_own = |it: &Hold| (it.session, it.token, it.mode) == (id, token, Mode::Exclusive);
        let lock = self.locks.get(name);
        lock.and_then(|lock| lock.holds.first()).is_some_and(is_own)
    }

    pub(super) fn change_job(
        &mut self,
        id: SessionId,
        name: LockName,
        change: JobChange,
    ) -> Result<Outcome, Refusal> {
        check(&change)?;
        let known = self.job(&name);
        let job = match change {
            JobChange::Forget => return self.forget_job(known, name),
            JobChange::Start { token, .. } | JobChange::End { token, .. }
                if !self.may_record(id, &name, token) =>
            {
                return Ok(Outcome::NotHeld);
            }
            JobChange::Start { .. } if known.is_none() && self.jobs.len() >= JOBS_MAX => {
                return Err(Refusal::TooManyJobs(JOBS_MAX as u64));
            }
            JobChange::Start {
                token,
                schedule,
                tick,
                host,
                at,
                has_login,
            } => {
                let run = Run {
                    tick,
                    host,
                    identity: self.identity_of(id).unwrap_or_default().to_owned(),
                    token,
                    start: at,
                    end: None,
                    result: RunResult::Running,
                    login: match has_login {
                        true => LoginUse::Unknown,
                        false => LoginUse::NotGiven,
                    },
                };
                let (mut runs, last_success) = known
                    .map(|it| (it.runs, it.last_success))
                    .unwrap_or_default();
                if runs.first().is_some_and(|last| last.token >= token) {
                    return Err(Refusal::RunOutOfOrder);
                }
                runs.insert(0, run);
                runs.truncate(RUNS_KEPT);
                Job {
                    name,
                    schedule,
                    runs,
                    last_success,
                }
            }
            JobChange::End {
                at, result, login, ..
            } => {
                let mut job = known.ok_or(Refusal::RunOutOfOrder)?;
                // Only the holder's own run can be running: any other reads as lost.
                let run = job.runs.first_mut().filter(|run| is_running(run));
                let run = run.ok_or(Refusal::RunOutOfOrder)?;
                (run.end, run.result, run.login) = (Some(at), result, login);
                if result == RunResult::Succeeded {
                    job.last_success = Some(run.clone());
                }
                job
            }
        };
        self.jobs.insert(job.name.clone(), Packed::new(&job));
        Ok(Outcome::Recorded)
    }

    fn forget_job(&mut self, known: Option<Job>, name: LockName) -> Result<Outcome, Refusal> {
        match known {
            None => Err(Refusal::NoJob(name)),
            Some(job) if job.runs.iter().any(is_running) => Err(Refusal::JobRunning(name)),
            Some(_) => {
                self.jobs.remove(&name);
                Ok(Outcome::Recorded)
            }
        }
    }

    fn read_job(&self, packed: &Packed) -> Job {
        let mut job = packed.unpack();
        for run in job.runs.iter_mut().filter(|run| is_running(run)) {
            if self.holder_index(&job.name, run.token).is_none() {
                run.result = RunResult::Lost;
            }
        }
        job
    }
}

/// Checks a change against the limits that do not depend on the state. Its refusal goes into the
/// log, so it must be one that earlier releases know.
pub(super) fn check(change: &JobChange) -> Result<(), Refusal> {
    match change {
        JobChange::Start { host, .. } => check_text("the host", host),
        JobChange::End { .. } | JobChange::Forget => Ok(()),
    }
}

fn is_running(run: &Run) -> bool {
    run.result == RunResult::Running
}
