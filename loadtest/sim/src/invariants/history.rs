//! Invariant 13: each lock's history is linearizable, as a fenced reentrant lock or as a semaphore.

use super::{Verdict, must};
use crate::history::Histories;
use lockd_models::LockModel;

pub(crate) const NAME: &str = "13 the history of each lock is linearizable";

/// Checks all histories of a finished run. Returns the number of operations checked.
pub(crate) fn judge(histories: &Histories) -> Result<u64, super::Violation> {
    let mut judged = 0;
    for (lock, history) in histories.locks() {
        let model = match history.permits {
            Some(permits) => LockModel::semaphore(permits),
            None => LockModel::REENTRANT_FENCED_MUTEX,
        };
        let (verdict, operations) = lockd_models::check_beginning(model, &history.operations);
        judged += operations as u64;
        if let lockd_models::Verdict::Refused(refusal) = verdict {
            refused(lock.as_str(), &refusal)?;
        }
    }
    Ok(judged)
}

fn refused(lock: &str, refusal: &lockd_models::Refusal) -> Verdict {
    must(false, NAME, || format!("{lock}: {refusal}"))
}
