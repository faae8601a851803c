//! The records of scheduled jobs, and the receipts of fenced logins.
//!
//! These calls serve lockd's own programs, and are not part of the client's stable API.

use lockd_protocol::client::runs::{Job, JobChange, LoginUse};
use lockd_protocol::client::{Answer, LockDetail, Operation, Outcome, Query};
use lockd_protocol::{LockName, Token};
use tokio::sync::oneshot;

use crate::ask::{Ask as _, unexpected};
use crate::client::Client;
use crate::error::QueryError;
use crate::guard::LockGuard;
use crate::handle::Session;
use crate::handle::command::{Command, Waiter};

#[doc(hidden)]
impl Client {
    /// Returns a job's record, if it has one.
    pub async fn job(&self, name: &LockName) -> Result<Option<Job>, QueryError> {
        let query = Query::Job { lock: name.clone() };
        match self.session_of(name).ask(query).await? {
            Answer::Jobs { mut jobs, .. } => Ok(jobs.pop()),
            other => Err(unexpected(other)),
        }
    }

    /// Returns the jobs of all cells whose names begin with `prefix`, in order of name.
    pub async fn jobs(&self, prefix: &str) -> Result<Vec<Job>, QueryError> {
        let map = self.cell_map();
        let mut all = Vec::new();
        for id in map.cells_under(prefix) {
            if let Some(cell) = self.in_cell(id) {
                let jobs = jobs_of(&cell.session, prefix).await?.into_iter();
                all.extend(jobs.filter(|job| map.cell_of(job.name.as_str()) == id));
            }
        }
        all.sort_by(|one, other| one.name.cmp(&other.name));
        Ok(all)
    }

    /// Deletes a job's record, as an operator.
    pub async fn forget_job(&self, name: &LockName) -> Result<(), QueryError> {
        let session = self.session_of(name);
        let shared = &session.shared;
        let within = shared.request_timeout;
        let outcome = submit(session, name, JobChange::Forget);
        match shared.clock.timeout(within, outcome).await.flatten() {
            Some(Outcome::Recorded) => Ok(()),
            Some(Outcome::Refused(refusal)) => Err(QueryError::Refused(refusal)),
            Some(_) => Err(QueryError::Unexpected),
            None => Err(shared.dial_history.unanswered(within)),
        }
    }

    /// Like [`Client::who`], for a gateway that confirms a fenced login. The cell notes that the
    /// login was used, and may leave out the holders of other tokens.
    pub async fn who_logs_in(
        &self,
        name: &LockName,
        token: Token,
    ) -> Result<Option<LockDetail>, QueryError> {
        let (session, lock) = (self.session_of(name), name.clone());
        match session.ask(Query::Login { lock, token }).await? {
            Answer::Lock(detail) => Ok(detail),
            other => Err(unexpected(other)),
        }
    }
}

#[doc(hidden)]
impl LockGuard {
    /// Changes the record of the job that has this lock's name. Returns `None` if the session ends
    /// before the answer, so that the outcome is unknown.
    pub async fn record(&self, change: JobChange) -> Option<Outcome> {
        submit(&self.handle.session, self.name(), change).await
    }

    /// Asks whether a gateway has seen a login under this grant. Retries while the lock is held.
    pub async fn login_use(&self) -> LoginUse {
        let asking = async {
            loop {
                let (lock, token) = (self.name().clone(), self.token());
                match self
                    .handle
                    .session
                    .ask(Query::Receipt { lock, token })
                    .await
                {
                    Ok(Answer::Receipt(receipt)) => return receipt,
                    Err(QueryError::Unavailable { .. }) => {}
                    _ => return LoginUse::Unknown,
                }
            }
        };
        tokio::select! {
            receipt = asking => receipt,
            _ = self.lost() => LoginUse::Unknown,
        }
    }
}

async fn jobs_of(cell: &Session, prefix: &str) -> Result<Vec<Job>, QueryError> {
    let mut all: Vec<Job> = Vec::new();
    loop {
        let (prefix, after) = (prefix.to_owned(), all.last().map(|it| it.name.clone()));
        let (jobs, more) = match cell.ask(Query::Jobs { prefix, after }).await? {
            Answer::Jobs { jobs, more } => (jobs, more),
            other => return Err(unexpected(other)),
        };
        let advances = jobs.last().map(|it| &it.name) > all.last().map(|it| &it.name);
        all.extend(jobs);
        if !more || !advances {
            return Ok(all);
        }
    }
}

async fn submit(session: &Session, name: &LockName, change: JobChange) -> Option<Outcome> {
    let (reply, outcome) = oneshot::channel();
    let (lock, change) = (name.clone(), Box::new(change));
    let command = Command::Submit {
        slot: session.slot(),
        request: session.shared.next_request(),
        operation: Operation::Job { lock, change },
        waiter: Waiter::Job(reply),
    };
    session.send(command).ok()?;
    outcome.await.ok()
}
