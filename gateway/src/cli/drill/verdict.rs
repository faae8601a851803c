//! Turns the drill's observations into its verdict. No I/O.

use std::collections::BTreeSet;

use super::DrillArgs;
use super::bypasses::Bypasses;
use super::census::Allowed;
use super::ledger::{Answer, Counts, Period, Ticket};
use super::run::{End, SURVIVOR_WAIT, Seen};
use crate::cli::dev::directory::{Server, State};

/// The SQLSTATE of a stale ticket.
const STALE: &str = "FN001";

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Refused(String),
    NotFenced(String),
    Inconclusive(String),
}

/// Everything that the verdict depends on.
#[derive(Clone)]
pub(super) struct Evidence {
    /// The verdict on the write that the drill held back, or the reason why it held none.
    pub(super) accident: Verdict,
    /// The observations of both runs.
    pub(super) seen: Seen,
    pub(super) whole_run: Option<WholeRun>,
    pub(super) bypasses: Bypasses,
}

/// The run without a pause.
#[derive(Clone)]
pub(super) struct WholeRun {
    pub(super) end: End,
    /// The number of writes under the lock, and of those that had its ticket.
    pub(super) total: u64,
    pub(super) fenced: u64,
}

/// One kind of observation that makes the verdict inconclusive, unless `--allow` excuses it.
struct Concern {
    /// The start of the lines that list the observations.
    label: &'static str,
    observed: Counts,
    /// The verdict's explanation, with the remedy.
    reason: String,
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
    pub(super) fn judge(self, args: &DrillArgs, gateway: &State) -> (Vec<String>, Verdict) {
        let (census, allowed) = (&self.seen.census, Allowed(&args.allow));
        let (mut lines, mut missed) = (Vec::new(), 0);
        let enough = match args.runs_once() {
            true => Ticket::Present,
            false => Ticket::OfOtherLock,
        };
        // `--skip` exists to pass over writes that have no ticket.
        let findings = census.findings(enough).into_iter();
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
        let mut reasons = Vec::new();
        for concern in self.concerns(args) {
            reasons.extend(concern.list(allowed, &mut lines));
        }
        reasons.extend(self.unseen_work(args, gateway));
        lines.extend(self.unchecked(args));
        let is_concerned = !reasons.is_empty();
        let doubt = match is_concerned {
            true => Some(reasons.join(". Also, ")),
            false => self.doubt(args, gateway),
        };
        let scope = self.scope(args, gateway);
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
                Some(run) => format!("{refusal}, and {}{scope}{}", run.summary(), run.limit()),
                None => format!("{refusal}. Only this one write was tested"),
            }),
            (Verdict::Inconclusive(reason), Some(doubt)) if is_concerned => {
                Verdict::Inconclusive(format!("{reason}. Also, {doubt}"))
            }
            (verdict, _) => verdict,
        };
        (lines, verdict)
    }

    fn concerns(&self, args: &DrillArgs) -> Vec<Concern> {
        if args.runs_once() {
            return Vec::new();
        }
        let (census, lock) = (&self.seen.census, &args.lock);
        let late = census.count(|it| it.period == Period::Released && it.ticket <= Ticket::Missing);
        vec![
            Concern {
                label: "after the lock's release",
                observed: late,
                reason: format!(
                    "the job wrote without a ticket after it had released {lock}. If that write \
                     belongs to the job, await it under the lock, or lend it the lock. If it is a \
                     queue's bookkeeping, excuse it with --allow"
                ),
            },
            Concern {
                label: "under another lock",
                observed: census.count(|it| it.ticket == Ticket::OfOtherLock),
                reason: format!(
                    "a write under another lock alone is not fenced against the next holder of \
                     {lock}. Drill one job at a time. If that write belongs to this job, give it \
                     both locks; otherwise --allow excuses it"
                ),
            },
            Concern {
                label: "with the login's prefix",
                observed: census.count(|it| it.has_prefix),
                reason:
                    "a write contains the prefix of the job's user name (lk~..), which changes \
                         at each run. Use current_user in SQL, or a second variable that --login \
                         does not name. If the prefix is harmless there, use --allow"
                        .to_owned(),
            },
            Concern {
                label: "refused without a pause",
                observed: self.seen.refused.clone(),
                reason: "the fence refused work in the run without a pause, so real runs lose it \
                         too. Read the job's error, and let it wait for its background steps under \
                         the lock. If it expects that refusal, use --allow"
                    .to_owned(),
            },
            Concern {
                label: "ended by the drill",
                observed: self.seen.survivors.clone(),
                reason: format!(
                    "the drill had to end processes that outlived the command by {} s, and has not \
                     seen their later writes. Let the job wait for them, or excuse harmless ones \
                     with --allow 'process NAME'",
                    SURVIVOR_WAIT.as_secs()
                ),
            },
        ]
    }

    /// Returns the reasons why the drill may have seen only a part of the job.
    fn unseen_work(&self, args: &DrillArgs, gateway: &State) -> Vec<String> {
        let mut reasons = Vec::new();
        if self.seen.is_cut_short {
            reasons.push(
                "a `lockd once` job was still running at --timeout, so its later steps were not \
                 checked. Raise --timeout above the job's duration"
                    .to_owned(),
            );
        }
        if self.seen.hides_bad_run {
            reasons.push(
                "a `lockd once` job failed or timed out, so its later steps were not checked. A \
                 pipe or a script hides that exit code: mend the job, and repeat the drill"
                    .to_owned(),
            );
        }
        if self.seen.has_unread_work && args.watches_foreign_connections() {
            reasons.push(
                "the drill has not read the statements of a connection to the gateway that it \
                 cannot attribute to the job. Run all steps under the drill's account, and start \
                 the services that they call inside the drilled command. If it is an unrelated \
                 program or a health check, stop it or add --shared-database"
                    .to_owned(),
            );
        }
        if self.bypasses.has_hidden_clients && args.watches_foreign_connections() {
            reasons.push(format!(
                "the gateway had open connections before the drill, which cannot tell whether they \
                 have worked since ({}). Close them, or add --shared-database",
                advice_to_see_more(gateway)
            ));
        }
        reasons
    }

    /// Returns the lines that list work whose writes the drill has not seen.
    fn unchecked(&self, args: &DrillArgs) -> Vec<String> {
        let worked = self
            .bypasses
            .connections
            .iter()
            .filter(|_| !args.runs_once());
        let mut lines = Vec::from_iter(worked.map(|it| format!("worked during the drill: {it}")));
        let are_harmless = args.watches_foreign_connections() && !self.seen.has_unread_work;
        if self.seen.foreign_connections > 0 && !are_harmless {
            lines.push(format!(
                "not checked: {} to the gateway that the drill cannot attribute to the job",
                counted(self.seen.foreign_connections, "connection")
            ));
        }
        let hidden = self.seen.hidden.iter();
        lines.extend(hidden.map(|it| format!("no permission to inspect: {it}")));
        lines
    }

    /// Returns the qualification of a passing verdict, if a bypass may have gone unnoticed.
    fn scope(&self, args: &DrillArgs, gateway: &State) -> String {
        let cause = match self.seen.foreign_connections {
            0 if args.shared_database => "--shared-database",
            _ if args.shared_database => {
                "--shared-database; connections that were not attributed to the job were not read"
            }
            _ if self.bypasses.is_partial => advice_to_see_more(gateway),
            _ => return String::new(),
        };
        format!("; only writes through the gateway were checked ({cause})")
    }

    /// Returns a further reason why a refused write does not prove that the job is fenced.
    fn doubt(&self, args: &DrillArgs, gateway: &State) -> Option<String> {
        let (census, allowed) = (&self.seen.census, Allowed(&args.allow));
        let periods: &[Period] = match args.runs_once() {
            true => &[Period::Held],
            false => &[Period::Held, Period::Released],
        };
        let (later, undecided) = (
            census.later_writes(allowed),
            census.undecided(periods, allowed),
        );
        let bypass = self.bypass(args, gateway);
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
            _ if bypass.is_some() => return bypass,
            Some(run) if run.end.is_failure() => format!(
                "in the run without a pause, {}. The drill may have missed writes: let the job \
                 succeed when it runs twice",
                run.end
            ),
            Some(run) if run.fenced == 0 && matches!(run.end, End::TimedOut) => format!(
                "the run without a pause wrote nothing with the ticket of {} before --timeout. If \
                 the job was still starting, give it more time, and otherwise more work",
                args.lock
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

    /// Describes the server's activity beside the gateway, if it had any.
    fn bypass(&self, args: &DrillArgs, gateway: &State) -> Option<String> {
        let found = &self.bypasses;
        let activity = match found.logins_in_other_databases {
            _ if found.logins > 0 => format!(
                "{} bypassed the gateway during the drill",
                counted(found.logins.unsigned_abs(), "login")
            ),
            _ if args.runs_once() => return None,
            logins @ 1.. => format!(
                "{} to another database of the server bypassed the gateway during the drill",
                counted(logins.unsigned_abs(), "login")
            ),
            _ if !found.connections.is_empty() => format!(
                "{} that the server already had, such as a pooler's, worked during the drill, and \
                 may have bypassed the gateway",
                counted(found.connections.len() as u64, "connection")
            ),
            ..0 => {
                "the server has lost its count of logins to another database, perhaps a dropped \
                    one, and some may have bypassed the gateway"
                    .to_owned()
            }
            0 => return None,
        };
        let health_check = match gateway.server {
            Server::Postgres => "pg_isready",
            Server::Mysql => "`mysqladmin ping`",
        };
        Some(format!(
            "{activity}. Let all the job's connections lead to {}. If other programs use this \
             server, even a health check such as {health_check}, stop them or add \
             --shared-database",
            gateway.listen
        ))
    }
}

impl Concern {
    /// Adds the observations to `lines`. Returns the reason, unless all of them are excused.
    fn list(self, allowed: Allowed<'_>, lines: &mut Vec<String>) -> Option<String> {
        for (name, count) in &self.observed {
            let label = match allowed.covers(name) {
                true => "excused by --allow",
                false => self.label,
            };
            lines.push(format!("{label}: {count} x {name}"));
        }
        let is_excused = self.observed.keys().all(|it| allowed.covers(it));
        (!is_excused).then_some(self.reason)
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

    fn limit(&self) -> &'static str {
        match self.end {
            end if end.left_login_unused() => {
                ". The job left its --login unused, so lockd exited with 114, and steps that need \
                 its success were not checked"
            }
            End::Exited(_) => "",
            End::TimedOut => ". The job was stopped at --timeout, and later steps were not checked",
        }
    }
}

fn advice_to_see_more(gateway: &State) -> &'static str {
    match gateway.server {
        Server::Postgres => "to see more, the administrator needs pg_read_all_stats",
        Server::Mysql => "to see more, the administrator needs PROCESS or performance_schema",
    }
}

fn counted(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

#[cfg(test)]
mod tests;
