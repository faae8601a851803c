//! Compares each client of the gateway with a direct client that did the same work at the same
//! time in a stall. Pure.

use std::time::Duration;

use lockd_harness::names::Named as _;

use crate::chaos::availability::judge::{Exception, Judgement};
use crate::chaos::availability::plan::Stall;

/// A client without a ticket was held back if it finished only after the stall, although the
/// direct client had finished at least this long before the stall's end.
const HELD_BACK_FROM: Duration = Duration::from_secs(15);

/// The work of a client. A direct client does it without locks and tickets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Work {
    /// Continues a transaction under a fenced login.
    RunningJob,
    /// Continues a transaction under a start-up ticket.
    SessionHolder,
    /// Continues a transaction under a transaction ticket.
    TransactionHolder,
    /// Continues a transaction without a ticket.
    Unguarded,
    /// A running job that sends more than the server's socket can buffer.
    Import,
    /// An import without a ticket.
    Batch,
    /// Presents a new ticket on an open connection.
    NewTicket,
    NewJob,
    NewUnguarded,
    NewReader,
    /// A new job whose predecessor tries to commit after it.
    Successor,
    /// A new job whose predecessor tries to commit during its login.
    RacingSuccessor,
    /// A new job whose grant ends while its login waits.
    EndedJob,
}

#[derive(Clone, Debug)]
pub(super) struct Outcome {
    /// The time from the stall's start to the client's last answer.
    pub(super) ended: Duration,
    pub(super) result: Result<(), Failure>,
}

#[derive(Clone, Debug)]
pub(super) enum Failure {
    /// The client got an error.
    Error(String),
    /// A guarantee was broken, which nothing excuses.
    Unsafe(&'static str),
}

#[derive(Clone, Debug)]
pub(super) struct Comparison {
    pub(super) work: Work,
    /// The time in the stall at which both clients began.
    pub(super) start: Duration,
    pub(super) direct: Outcome,
    pub(super) gateway: Outcome,
}

impl Work {
    pub(super) fn has_lock(self) -> bool {
        !matches!(
            self,
            Work::Unguarded | Work::Batch | Work::NewUnguarded | Work::NewReader
        )
    }

    pub(super) fn has_predecessor(self) -> bool {
        matches!(self, Work::Successor | Work::RacingSuccessor)
    }

    /// Returns whether the client logs in during the stall.
    pub(super) fn logs_in(self) -> bool {
        self.has_predecessor()
            || matches!(
                self,
                Work::NewJob | Work::NewUnguarded | Work::NewReader | Work::EndedJob
            )
    }
}

impl From<String> for Failure {
    fn from(error: String) -> Failure {
        Failure::Error(error)
    }
}

/// Adds the outcomes of one stall to `judgement`.
///
/// # Errors
/// If the stall was not in effect, so that the comparison proves nothing. That is the case if no
/// direct client waited for the stall's end, or if a direct client committed without the standby.
pub(super) fn judge(
    stall: Stall,
    length: Duration,
    comparisons: &[Comparison],
    judgement: &mut Judgement,
) -> Result<(), String> {
    let mut described = Vec::new();
    for Comparison {
        work,
        start,
        direct,
        gateway,
    } in comparisons
    {
        let is_held_back = direct.ended + HELD_BACK_FROM <= length && gateway.ended >= length;
        let wrong = match (&gateway.result, &direct.result) {
            (Err(Failure::Unsafe(what)), _) => {
                judgement.add_stale_write(format!("fence: in {}, {what}", stall.name()));
                continue;
            }
            (Ok(()), Ok(())) if is_held_back && !work.has_lock() => "was held back".to_owned(),
            (Ok(()), _) => {
                *judgement.served.entry(work.name()).or_default() += 1;
                continue;
            }
            (Err(_), Err(_)) => {
                judgement.shared_failures += 1;
                continue;
            }
            (Err(Failure::Error(error)), Ok(())) => {
                if let Some(exception) = exception(stall, *work, *start >= length, error) {
                    *judgement.excepted.entry(exception.name()).or_default() += 1;
                    continue;
                }
                format!("failed ({error})")
            }
        };
        if described.contains(work) {
            judgement.violations += 1;
            continue;
        }
        described.push(*work);
        judgement.add_violation(format!(
            "in {}, from {}s to {:.1?}, the client {} {wrong}; a direct one succeeded at \
             {:.1?}",
            stall.name(),
            start.as_secs(),
            gateway.ended,
            work.name(),
            direct.ended,
        ));
    }
    let blocks = !matches!(stall, Stall::CellFrozen | Stall::ServerStuttering);
    let has_committed = |it: &Comparison| {
        it.work != Work::NewReader && it.direct.result.is_ok() && it.direct.ended < length
    };
    if stall == Stall::StandbyLost && comparisons.iter().any(has_committed) {
        return Err("a direct client committed during the stall; see servers.log".to_owned());
    }
    let is_control = |it: &Comparison| {
        it.start < length && it.direct.result.is_ok() && (!blocks || it.direct.ended >= length)
    };
    match comparisons.iter().any(is_control) {
        true => Ok(()),
        false => Err("no direct client outwaited the stall; see servers.log".to_owned()),
    }
}

/// Returns the manual's exception that covers an error. `is_after` says whether the client began at
/// the stall's end.
fn exception(stall: Stall, work: Work, is_after: bool, error: &str) -> Option<Exception> {
    let needs_admission = work == Work::NewTicket || (work.logs_in() && work.has_lock());
    match stall {
        _ if !needs_admission || !error.contains("FN004") => None,
        Stall::CellFrozen => Some(Exception::NoLockService),
        // The locked table is not the fence's, and so delays no admission.
        Stall::TableLocked => None,
        Stall::ServerFrozen if is_after => None,
        _ => (work == Work::NewTicket).then_some(Exception::TicketDuringAStall),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LENGTH: Duration = Duration::from_secs(30);

    fn served_at(seconds: u64) -> Outcome {
        Outcome {
            ended: Duration::from_secs(seconds),
            result: Ok(()),
        }
    }

    fn failed(failure: Failure) -> Outcome {
        Outcome {
            ended: LENGTH,
            result: Err(failure),
        }
    }

    /// Returns the number of violations, and whether the stall had an effect.
    fn compare(stall: Stall, work: Work, direct: Outcome, gateway: Outcome) -> (u64, bool) {
        let comparison = Comparison {
            work,
            start: Duration::ZERO,
            direct,
            gateway,
        };
        let mut judgement = Judgement::default();
        let judged = judge(stall, LENGTH, &[comparison], &mut judgement);
        (judgement.violations, judged.is_ok())
    }

    #[test]
    fn only_new_tickets_and_logins_without_the_cell_may_be_refused() {
        for (stall, work, error, violations) in [
            (Stall::ServerFrozen, Work::NewTicket, "FN004", 0),
            (Stall::ServerFrozen, Work::NewTicket, "closed", 1),
            (Stall::ServerFrozen, Work::NewJob, "FN004", 1),
            (Stall::TableLocked, Work::NewTicket, "FN004", 1),
            (Stall::CellFrozen, Work::NewJob, "FN004", 0),
            (Stall::CellFrozen, Work::NewReader, "FN004", 1),
            (Stall::CellFrozen, Work::RunningJob, "FN004", 1),
        ] {
            let found = compare(stall, work, served_at(31), failed(error.to_owned().into()));
            assert_eq!(found, (violations, true), "{stall:?}, {work:?}");
        }
    }

    #[test]
    fn a_ticket_at_the_end_of_a_freeze_may_not_be_refused() {
        assert_eq!(
            exception(Stall::ServerFrozen, Work::NewTicket, true, "FN004"),
            None
        );
    }

    #[test]
    fn a_direct_failure_excuses_no_stale_write() {
        let error = || failed(String::new().into());
        let count = |gateway| compare(Stall::ServerFrozen, Work::Successor, error(), gateway).0;
        assert_eq!(count(error()), 0);
        assert_eq!(count(failed(Failure::Unsafe("stale"))), 1);
    }

    #[test]
    fn only_readers_may_finish_while_the_standby_is_lost() {
        let is_valid = |work| {
            let comparison = |work, ended| Comparison {
                work,
                start: Duration::ZERO,
                direct: served_at(ended),
                gateway: served_at(ended),
            };
            let both = [comparison(Work::RunningJob, 31), comparison(work, 0)];
            judge(Stall::StandbyLost, LENGTH, &both, &mut Judgement::default()).is_ok()
        };
        assert!(is_valid(Work::NewReader));
        assert!(!is_valid(Work::Unguarded));
    }

    #[test]
    fn a_reader_may_wait_only_if_the_direct_reader_waits() {
        let judged = |direct| compare(Stall::BackupLock, Work::NewReader, direct, served_at(31));
        assert_eq!(judged(served_at(31)), (0, true));
        assert_eq!(judged(served_at(1)), (1, false));
    }
}
