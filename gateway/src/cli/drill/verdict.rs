//! Turns the drill's observations into its verdict. No I/O.

use std::collections::BTreeSet;

use super::DrillArgs;
use super::census::Allowed;
use super::run::{End, Seen};
use super::tap::Answer;
use crate::cli::dev::directory::State;

/// The SQLSTATE of a stale ticket.
const STALE: &str = "FN001";

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Refused(String),
    NotFenced(String),
    Inconclusive(String),
}

/// Everything that the verdict depends on.
pub(super) struct Evidence {
    /// The verdict on the write that the drill held back, or the reason why it held none.
    pub(super) accident: Verdict,
    /// The observations of both runs.
    pub(super) seen: Seen,
    pub(super) whole_run: Option<WholeRun>,
    /// The number of logins that bypassed the gateway.
    pub(super) direct_logins: i64,
}

/// The run without a pause.
pub(super) struct WholeRun {
    pub(super) end: End,
    /// The number of writes under the lock, and of those that had its ticket.
    pub(super) total: u64,
    pub(super) fenced: u64,
}

impl Verdict {
    /// Judges the answer to the late write. Only the fence's own errors are a refusal.
    pub(super) fn of_answer(statement: &str, answer: Option<Answer>) -> Verdict {
        match answer {
            Some(Answer::Error { code, message }) if code == STALE => {
                let reason = message.split(". ").next().unwrap_or_default();
                Verdict::Refused(format!("{statement} had no effect: {reason}"))
            }
            Some(Answer::Ended) => Verdict::Refused(format!(
                "{statement} had no effect: the database ended the stale holder's session"
            )),
            Some(Answer::Error { message, .. }) => {
                Verdict::Inconclusive(format!("the write failed for another reason: {message}"))
            }
            Some(Answer::Accepted) => Verdict::NotFenced(format!(
                "the database accepted {statement} after the job had lost its lock. Use a login \
                 (lockd lock --login), or wrap its pool and lend it the lock. If that write is \
                 meant to run without the lock, excuse it with --allow"
            )),
            None => Verdict::Inconclusive(
                "the write got no answer; check the data, and try again".to_owned(),
            ),
        }
    }
}

impl Evidence {
    /// Returns the lines that list the findings, and the verdict.
    pub(super) fn judge(self, args: &DrillArgs, gateway: State) -> (Vec<String>, Verdict) {
        let (census, allowed) = (&self.seen.census, Allowed(&args.allow));
        let (mut lines, mut missed) = (Vec::new(), 0);
        // `--skip` exists to pass over writes that have no ticket.
        let findings = census.findings().into_iter();
        for finding in findings.filter(|_| args.skip.unwrap_or(0) == 0) {
            let (count, statement) = (finding.count, finding.statement);
            if allowed.covers(statement) {
                lines.push(format!("excused by --allow: {count} x {statement}"));
            } else {
                missed += count;
                lines.push(format!("without the ticket: {count} x {statement}"));
                lines.push(format!("  remedy: {}", finding.remedy()));
            }
        }
        if self.seen.foreign_connections > 0 {
            lines.push(format!(
                "not checked: {} to the gateway from outside the job's processes",
                counted(self.seen.foreign_connections, "connection")
            ));
        }
        if (self.whole_run.as_ref()).is_some_and(|it| matches!(it.end, End::TimedOut)) {
            lines.push(
                "not checked: the job's writes after --timeout, when the drill stopped it".into(),
            );
        }
        let doubt = self.doubt(args, gateway);
        let verdict = match (self.accident, doubt) {
            (verdict @ Verdict::NotFenced(_), _) if args.runs_once() => verdict,
            _ if missed > 0 => Verdict::NotFenced(format!(
                "{missed} of {} under {} had no ticket",
                counted(census.total(), "write"),
                args.lock
            )),
            (Verdict::Refused(_), Some(doubt)) => {
                Verdict::Inconclusive(format!("the write was refused, but {doubt}"))
            }
            (Verdict::Refused(refusal), None) => Verdict::Refused(match self.whole_run {
                Some(run) => format!("{refusal}, and {}", run.summary()),
                None => format!("{refusal}. Only this one write was tested"),
            }),
            (verdict, _) => verdict,
        };
        (lines, verdict)
    }

    /// Returns the reason why a refused write does not prove that the job is fenced.
    fn doubt(&self, args: &DrillArgs, gateway: State) -> Option<String> {
        let (census, allowed) = (&self.seen.census, Allowed(&args.allow));
        let (later, undecided) = (census.later_writes(allowed), census.undecided(allowed));
        let list = |names: BTreeSet<&str>| Vec::from_iter(names).join(", ");
        Some(match &self.whole_run {
            _ if !later.is_empty() => format!(
                "these later ones were not: {}. If they are meant to run without the lock, as the \
                 record of a failure is, excuse them with --allow",
                list(later)
            ),
            _ if self.seen.is_also_direct => format!(
                "the job is also connected to the database's port {}, where nothing is fenced. Let \
                 all its connections lead to {}",
                gateway.database_port, gateway.listen
            ),
            _ if self.direct_logins > 0 => format!(
                "{} bypassed the gateway during the drill. Let all the job's connections lead to \
                 {}. If other programs use this database, add --shared-database",
                counted(self.direct_logins.unsigned_abs(), "login"),
                gateway.listen
            ),
            Some(run) if run.end.is_failure() => format!(
                "in the run without a pause, {}. The drill may have missed writes: let the job \
                 succeed when it runs twice",
                run.end
            ),
            Some(run) if run.fenced == 0 => format!(
                "the run without a pause wrote nothing with the ticket of {}. Give the job work \
                 that its first run leaves undone",
                args.lock
            ),
            _ if !undecided.is_empty() => format!(
                "the drill stopped the job in transactions that had no ticket so far: {}. Give it \
                 a longer --timeout",
                list(undecided)
            ),
            _ if self.seen.is_incomplete => {
                "a statement of the job was still running at the end. Give a longer --timeout"
                    .to_owned()
            }
            _ => return None,
        })
    }
}

impl WholeRun {
    fn summary(&self) -> String {
        let run = match self.end {
            End::Exited(_) => "a run without a pause",
            End::TimedOut => "a run up to --timeout",
        };
        match (self.fenced, self.total) {
            (1, 1) => format!("the 1 write of {run} had the ticket"),
            (fenced, total) if fenced == total => {
                format!("all {total} writes of {run} had the ticket")
            }
            (fenced, total) => format!(
                "{fenced} of {total} writes of {run} had the ticket; --allow excuses the rest"
            ),
        }
    }
}

fn counted(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}
